"""Finds a model's blocks, output heads and hidden matrices, without running it.

The merge, Muon and the tasks all ask here. A hidden matrix maps features to features, so its
update can be orthogonalized. Each row of a head or an embedding belongs to one token or class, and
moves by itself.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from torch import nn

from dd_lightning.algorithm.fragments import canonical_name, embedding_names, split_name

_LISTS = (nn.ModuleList, nn.Sequential)
_LAYERS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)


def blocks_of(network: nn.Module) -> list[nn.Module]:
    """Return the repeated parts of a network, such as transformer layers and residual blocks: the
    outermost members of its lists that consist of layers."""
    found = []
    for child in network.children():
        is_member = isinstance(network, _LISTS) and not isinstance(child, _LISTS)
        if is_member and any(list(layer.parameters()) for layer in child.children()):
            found.append(child)
        else:
            found += blocks_of(child)
    return found


def matrix_shape(name: str, shape: Sequence[int]) -> tuple[int, int, int] | None:
    """Return (matrices, rows, columns) of a weight, or of a part of one; None if it is no matrix.

    Stacked experts are several matrices, and a 2D convolution's flattened kernels are one. Tables
    of biases and Mamba's decay rates are none.
    """
    name = split_name(name)[0]
    if "bias" in name or name.endswith("A_log"):
        return None
    if len(shape) == 3 and "experts" in name:
        return shape[0], shape[1], shape[2]
    return (1, shape[0], math.prod(shape[1:])) if len(shape) in (2, 4) else None


def fused_matrix_shape(name: str, shape: Sequence[int]) -> tuple[int, int, int] | None:
    """As `matrix_shape`, but the gate and up projections in torchtitan's `w13` are matrices too.

    That weight has the shape [2, rows, columns], or [experts, 2, rows, columns].
    """
    is_fused = any(part.startswith("w13") for part in name.split("."))
    if is_fused and len(shape) > 2 and "bias" not in name:
        return math.prod(shape[:-2]), shape[-2], shape[-1]
    return matrix_shape(name, shape)


def hidden_matrices(network: nn.Module) -> list[nn.Parameter]:
    """Return the weights that Muon trains: all trainable matrices but embeddings and heads.

    Of a network with blocks, the kernels and bare parameters outside them are left out too: they
    are its stem and its tables of positions.
    """
    by_row = embedding_names(network) | head_names(network)
    inside = {
        id(parameter)
        for block in blocks_of(network) or [network]
        for parameter in block.parameters()
    }
    return [
        weight
        for name, weight in network.named_parameters()
        if weight.requires_grad and canonical_name(name) not in by_row
        if matrix_shape(name, weight.shape)
        if id(weight) in inside or (weight.ndim == 2 and "weight" in name.rpartition(".")[2])
    ]


def head_names(module: nn.Module, *, by_order: bool = False) -> set[str]:
    """Return the canonical names of the weights of output heads; tied ones under each name.

    A head is a linear layer that

    - a model declares, by `get_output_embeddings()` as in transformers; or
    - is outside the repeated blocks, and has an output for each token of the largest embedding; or
    - is outside the repeated blocks, and the last layer of several in a model without such a head:
      a classifier's.

    Only the layers' attributes are read, so weights may be sharded or on the meta device.

    Args:
        by_order: the last layer is the one that was assigned last, even where the layers'
            sizes show that another one follows it.
    """
    layers = [layer for layer in module.modules() if isinstance(layer, _LAYERS)]
    in_body = {inner for part in _body(module) for inner in part.modules()}
    candidates = [
        layer for layer in layers if isinstance(layer, nn.Linear) and layer not in in_body
    ]
    embeddings = [layer for layer in module.modules() if isinstance(layer, nn.Embedding)]
    vocabulary = max((embedding.num_embeddings for embedding in embeddings), default=None)
    heads = set(_declared(module)) | {
        layer for layer in candidates if layer.out_features == vocabulary
    }
    if not heads and len(layers) > 1:
        heads = {layers[-1] if by_order else _last(layers, candidates)} & set(candidates)
    named = module.named_modules(remove_duplicate=False)
    return {canonical_name(f"{name}.weight") for name, layer in named if layer in heads}


def _last(layers: Sequence[nn.Module], candidates: Sequence[nn.Linear]) -> nn.Module:
    """Return the layer that probably runs last, which is usually the last in `layers`.

    But `self.head` may be assigned before `self.body`. So the first layer is returned if it is a
    candidate, and narrows the last layer's output to a size that no layer takes as input.
    """
    first = layers[0]
    last = layers[-1]
    if not candidates or candidates[0] is not first:
        return last
    taken = {_features(layer, "in") for layer in layers}
    narrows = _features(last, "out") == _features(first, "in") > _features(first, "out")
    return first if narrows and _features(first, "out") not in taken else last


def _features(layer: nn.Module, side: str) -> int:
    return int(
        getattr(layer, f"{side}_{'features' if isinstance(layer, nn.Linear) else 'channels'}")
    )


def _declared(module: nn.Module) -> Iterator[nn.Module]:
    for model in module.modules():
        if hasattr(type(model), "get_output_embeddings"):
            try:
                head = model.get_output_embeddings()  # type: ignore[operator]
            except (AttributeError, NotImplementedError):  # a backbone, which inherits the method
                continue
            if isinstance(head, nn.Linear):
                yield head


def _body(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the model's blocks, which are not searched for an output head.

    A block has several layers and is a member of a container such as `nn.ModuleList`. The last
    member of an `nn.Sequential` is a block only if it has the class of the member before it. So
    the classifier in `Sequential(backbone, classifier)` can still hold the head.
    """
    for container in module.modules():
        if isinstance(container, (*_LISTS, nn.ModuleDict)):
            members = list(container.children())
            repeats = len(members) > 1 and type(members[-1]) is type(members[-2])
            if isinstance(container, nn.Sequential) and not repeats:
                members = members[:-1]
            yield from (member for member in members if _count_layers(member) > 1)


def _count_layers(module: nn.Module) -> int:
    return sum(isinstance(layer, _LAYERS) for layer in module.modules())
