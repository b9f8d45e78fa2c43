"""A script that trains twice: does the second training go on with the model of the first?

A learner takes over the run's global weights before its first step. That is right for the model
that it has just trained, and would silently replace any other (the next fold, trial or stage).
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.group import Group
from dd_lightning.learner.options import Identity
from dd_lightning.learner.shards import reshard
from dd_lightning.learner.state.sample import rounded_sample, spread
from dd_lightning.protocol.messages import Welcome

TENSORS = 16  # that are compared
SAME_MODEL = "whether a second training has the same model"
NEW_MODEL = (
    "learner {learner!r} has trained in run {run}, and now begins another training with other "
    "weights, which the run's would replace: give each model (fold, trial, stage) a run of its "
    "own, or go on with the weights as the first training left them, or from its checkpoint."
)


@dataclass(slots=True)
class Finished:
    """Samples of the weights with which an earlier training in this process ended.

    Attributes:
        was_replaced: the script had put other weights in the place of the trained ones by then.
    """

    welcome: Welcome
    module: weakref.ref[nn.Module]
    samples: list[Mapping[str, Tensor]] = field(default_factory=list)
    was_replaced: bool = False

    def add(self, module: nn.Module) -> None:
        """Remember a sample of the module's weights as a result of the finished training."""
        trained = [(n, p) for n, p in module.named_parameters() if p.requires_grad]
        chosen = spread(trained, TENSORS)
        self.samples.append(
            {canonical_name(name): rounded_sample(tensor) for name, tensor in chosen}
        )

    def has_left(self, module: nn.Module, bare: nn.Module) -> bool:
        """Return whether the module holds weights with which this training ended.

        Without samples, that is assumed of the same `bare` module.
        """
        if not self.samples:
            return self.module() is bare
        own = {canonical_name(name): parameter for name, parameter in module.named_parameters()}
        return not self.was_replaced and any(
            all(
                name in own and torch.equal(rounded_sample(own[name]), was)
                for name, was in earlier.items()
            )
            for earlier in self.samples
        )

    def require_same_model(
        self, module: nn.Module, bare: nn.Module, group: Group | None, learner: str
    ) -> None:
        """Raise CannotTakePart on every rank if the module holds other weights on any."""
        is_same = guarded(SAME_MODEL, True, self.has_left, module, bare)
        if group is not None:
            is_same = all(row[0] for row in group.all_gather([is_same]))
        if not is_same:
            raise CannotTakePart(NEW_MODEL.format(learner=learner, run=self.welcome.run_id))

    def is_before(self, welcome: Welcome) -> bool:
        """Return whether the finished training was part of the run that sent this welcome.

        The answer is False if the syncer was resumed since, because a resumed run may get new
        modules.
        """
        own = self.welcome
        is_same = (own.run_id, own.epoch) == (welcome.run_id, welcome.epoch)
        return is_same and own.generation < welcome.generation


FINISHED: dict[Identity, Finished] = {}  # the last of each learner of this process


class _BrokenOff(threading.local):
    """Each learner's last training, if it did not finish. A new thread is a restarted learner."""

    def __init__(self) -> None:
        self.trainings: dict[Identity, Finished] = {}


BROKEN_OFF = _BrokenOff()


def remember_weights(identity: Identity, module: nn.Module, group: Group | None) -> None:
    """Remember a sample of a finished learner's weights, with which a later training may begin."""
    if identity not in FINISHED:
        return
    if group is not None and dist.is_initialized():
        reshard(module)
    guarded(SAME_MODEL, None, FINISHED[identity].add, module)
