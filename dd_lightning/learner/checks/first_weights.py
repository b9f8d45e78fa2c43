"""Says at the start of a run that its first weights have replaced other ones at this learner."""

from __future__ import annotations

from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.errors import some_names
from dd_lightning.learner.state.entries import is_plain
from dd_lightning.learner.state.sample import SAMPLE, copied_sample
from dd_lightning.protocol.messages import MOST_REMARK_CHARACTERS, Remark

ELEMENTS = 256  # of each tensor
ROUNDING = 0.25  # a relative difference that a download in few bits may cause
OTHER_SCALE = 2.0  # two random initializations of one tensor differ by less in size
PARTLY = (
    "its own first values of {names} were replaced by those of the learner that joined first. If "
    "they were pretrained, they are lost: load them at every site, or start this learner first. If "
    "they are random, call `torch.manual_seed(0)` before the model is built."
)
WHOLLY = (
    "the learners' models begin with different weights, which those of the first learner replace. "
    "Load pretrained weights at every site, or start the site that has them first"
)


def sample_weights(module: nn.Module) -> dict[str, Tensor]:
    """Return a few elements of each parameter, in host memory."""
    return {
        canonical_name(name): copied_sample(parameter, ELEMENTS).cpu()
        for name, parameter in module.named_parameters()
        if not nn.parameter.is_lazy(parameter) and is_plain(parameter) and not parameter.is_meta
    }


def replacement_remark(own: dict[str, Tensor], loaded: dict[str, Tensor]) -> Remark | None:
    """Compare samples from before and after the first download.

    A model that merely has another seed gets a note. The remark is a warning if the models agree
    in some tensors only, or if a tensor has another scale.
    """
    replaced = []
    rescaled = []
    has_equal = False
    for name, before in own.items():
        if (after := loaded.get(name)) is None or after.shape != before.shape:
            continue
        if before.equal(after):  # the usual case, in fewer operations
            has_equal = has_equal or _is_telling(before)
            continue
        small, large = sorted([float(before.norm()), float(after.norm())])
        distance = (after - before).norm()
        if distance > ROUNDING * large:
            replaced.append(name)
            if len(before) >= SAMPLE and large > OTHER_SCALE * small:
                rescaled.append(name)
        elif distance <= ROUNDING * (before - before.mean()).norm():
            has_equal = has_equal or _is_telling(before)
    names = replaced if has_equal else rescaled
    if names:
        text = PARTLY.format(names=some_names(names))
        return Remark(generation=0, text=text[:MOST_REMARK_CHARACTERS])
    return Remark(generation=0, text=WHOLLY, is_note=True) if replaced else None


def _is_telling(sample: Tensor) -> bool:
    """Values near a constant, such as a norm's ones, are alike under any seed."""
    return len(sample.unique()) >= SAMPLE // 4
