"""A teacher or an EMA beside the model begins with the run's first weights, as the model does."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor, nn

from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.group import Group
from dd_lightning.learner.shards import local_part

TOO_LATE = (
    "a copy of the model was set up beside it, and the run has merged before this learner began, "
    "so the copy keeps this learner's own first weights. That is right for a fixed reference "
    "model. Make an EMA or a teacher a submodule of the model: it is then averaged and exported."
)


@contextlib.contextmanager
def following(
    model: nn.Module,
    others: Sequence[nn.Module],
    syncers: Sequence[Attachment],
    group: Group | None,
    warn: Callable[[str], None],
) -> Iterator[None]:
    """Keep copies of the model equal to it while a `with` block loads the run's initial weights.

    A copy is a module in `others` that equals the model or one of its children. If the block loads
    weights that were already merged, the copies stay unchanged and a warning is given. Every rank
    must call this.
    """

    def everywhere(holds: bool) -> bool:
        return holds if group is None else all(row[0] for row in group.all_gather([holds]))

    pairs = [
        (other, source)
        for other in others
        for source in (model, *model.children())
        if everywhere(_are_equal(other, source))
    ]
    yield
    if not pairs:
        return
    fragments = (fragment for syncer in syncers for fragment in syncer.core.fragments)
    is_before_first_merge = all(fragment.version[1] == 0 for fragment in fragments)
    if not everywhere(is_before_first_merge):
        warn(TOO_LATE)
        return
    for other, source in pairs:
        for own, first in zip(_weights(other), _weights(source), strict=True):
            own.copy_(first)


def _weights(module: nn.Module) -> list[Tensor]:
    return [
        local_part(parameter.detach())
        for parameter in module.parameters()
        if not nn.parameter.is_lazy(parameter)
    ]


def _are_equal(module: nn.Module, other: nn.Module) -> bool:
    ours = _weights(module)
    theirs = _weights(other)
    return 0 < len(ours) == len(theirs) and all(
        torch.equal(own, its.to(own)) for own, its in zip(ours, theirs, strict=True)
    )
