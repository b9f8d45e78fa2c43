"""Finds a model's output heads from its structure, without running it and whatever their names.

Each row of a head belongs to one token or class and moves by itself, as the rows of an embedding
do. So heads are merged by the plain average, and Muon leaves them to AdamW.
"""

from __future__ import annotations

from collections.abc import Iterator

from torch import nn

from dd_lightning.algorithm.fragments import canonical_name

_CONTAINERS = (nn.ModuleList, nn.ModuleDict, nn.Sequential)
_CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)


def head_names(module: nn.Module) -> set[str]:
    """Return the canonical names of the weights of output heads; tied ones under each name.

    A head is a linear layer that

    - a model declares, by `get_output_embeddings()` as in transformers; or
    - is outside the repeated blocks, and has an output for each token of the largest embedding; or
    - is outside the repeated blocks, and the last layer of several in a model without such a head:
      a classifier's.

    Only the layers' attributes are read, so weights may be sharded or on the meta device.
    """
    layers = [one for one in module.modules() if isinstance(one, (nn.Linear, *_CONVOLUTIONS))]
    in_blocks = {inner for block in _blocks(module) for inner in block.modules()}
    candidates = [one for one in layers if isinstance(one, nn.Linear) and one not in in_blocks]
    embeddings = [one for one in module.modules() if isinstance(one, nn.Embedding)]
    vocabulary = max((one.num_embeddings for one in embeddings), default=None)
    heads = set(_declared(module)) | {one for one in candidates if one.out_features == vocabulary}
    if not heads and len(layers) > 1 and layers[-1] in candidates:
        heads = {layers[-1]}
    named = module.named_modules(remove_duplicate=False)
    return {canonical_name(f"{name}.weight") for name, layer in named if layer in heads}


def _declared(module: nn.Module) -> Iterator[nn.Module]:
    for model in module.modules():
        if hasattr(type(model), "get_output_embeddings"):
            try:
                head = model.get_output_embeddings()  # type: ignore[operator]
            except (AttributeError, NotImplementedError):  # a backbone, which inherits the method
                continue
            if isinstance(head, nn.Linear):
                yield head


def _blocks(module: nn.Module) -> Iterator[nn.Module]:
    """Members of a container that have several layers: transformer blocks, stages, experts.

    What ends an `nn.Sequential` is a block only where it repeats its predecessor's class: in
    `Sequential(backbone, classifier)` it is not.
    """
    for container in module.modules():
        if isinstance(container, _CONTAINERS):
            members = list(container.children())
            repeats = len(members) > 1 and type(members[-1]) is type(members[-2])
            if isinstance(container, nn.Sequential) and not repeats:
                members = members[:-1]
            yield from (one for one in members if _count_layers(one) > 1)


def _count_layers(module: nn.Module) -> int:
    return sum(isinstance(one, (nn.Linear, *_CONVOLUTIONS)) for one in module.modules())
