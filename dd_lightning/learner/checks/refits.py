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
from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.checks.last_weights import Trail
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
NEW_TRIAL = (
    "learner {learner!r} has trained in run {run}, and now begins again with untrained weights and "
    "a new optimizer. The run would merge its earlier training into them: give each model (fold, "
    "trial, stage) a run of its own."
)


@dataclass(slots=True)
class Finished:
    """Samples of the weights with which an earlier training in this process ended.

    Attributes:
        was_replaced: the script had put other weights in the place of the trained ones by then.
        trail: it stands in for the samples if these could not be read.
    """

    welcome: Welcome
    module: weakref.ref[nn.Module]
    samples: list[Mapping[str, Tensor]] = field(default_factory=list)
    was_replaced: bool = False
    trail: Trail | None = None

    def add(self, module: nn.Module) -> None:
        """Remember a sample of the module's weights as a result of the finished training."""
        trained = [(n, p) for n, p in module.named_parameters() if p.requires_grad]
        chosen = spread(trained, TENSORS)
        self.samples.append(
            {canonical_name(name): rounded_sample(tensor) for name, tensor in chosen}
        )

    def has_left(self, module: nn.Module, bare: nn.Module) -> bool:
        """Return whether the module holds weights with which this training ended."""
        if not self.samples:
            return self.module() is bare and not (self.trail and self.trail.is_replaced)
        own = {canonical_name(name): parameter for name, parameter in module.named_parameters()}
        return not self.was_replaced and any(
            all(
                name in own and torch.equal(rounded_sample(own[name]), was)
                for name, was in earlier.items()
            )
            for earlier in self.samples
        )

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


class Refits:
    """Relates one training to the earlier ones of its process, and leaves a record for the next.

    Attributes:
        earlier: a training in the same run, after which this one begins a schedule of its own.
        broken_off: a training in the same run that did not finish.
    """

    def __init__(self, adapter: Adapter, module: nn.Module, bare: nn.Module) -> None:
        self.earlier: Finished | None = None
        self.broken_off: Finished | None = None
        self._to_compare: Finished | None = None  # the later of the two
        self._adapter = adapter
        self._module = module
        self._bare = bare

    @property
    def _identity(self) -> Identity:
        return self._adapter.options.identity

    @property
    def has_finished_before(self) -> bool:
        """Whether this process has finished a training as the same learner, in any run."""
        return self._identity in FINISHED

    @property
    def is_same_module(self) -> bool:
        """Whether that training was of this very module."""
        return self.has_finished_before and FINISHED[self._identity].module() is self._bare

    def joined(
        self, welcome: Welcome, *, is_resumed: bool, was_interrupted: bool, is_alone: bool
    ) -> None:
        """Find the earlier trainings in this run.

        Args:
            is_resumed: the training goes on from a checkpoint, so none of them matters.
            was_interrupted: it goes on with the optimizer of the one that was broken off.
            is_alone: no other learner goes on with the schedule of that one.
        """
        records = FINISHED.get(self._identity), BROKEN_OFF.trainings.get(self._identity)
        self.earlier, self.broken_off = (
            record if record and not is_resumed and record.is_before(welcome) else None
            for record in records
        )
        if self.broken_off and is_alone and not was_interrupted:
            self.earlier = self.broken_off
        self._to_compare = self.broken_off or (None if was_interrupted else self.earlier)
        if self.earlier is None:
            FINISHED.pop(self._identity, None)

    def require_same_model(self, group: Group | None) -> None:
        """Raise CannotTakePart on every rank if an earlier training has left other weights on any.

        Only the first call compares.
        """
        if (left := self._to_compare) is not None:
            is_same = guarded(SAME_MODEL, True, left.has_left, self._module, self._bare)
            if not _holds_on_all_ranks(is_same, group):
                raise self._refusal(NEW_MODEL, left.welcome)
        self._to_compare = None

    def require_same_trial(self, trail: Trail, welcome: Welcome, group: Group | None) -> None:
        """Raise CannotTakePart on every rank if a new optimizer is to train untrained weights."""
        if _holds_on_all_ranks(trail.is_untrained, group):
            raise self._refusal(NEW_TRIAL, welcome)

    def _refusal(self, text: str, welcome: Welcome) -> CannotTakePart:
        return CannotTakePart(text.format(learner=self._identity.learner, run=welcome.run_id))

    def note_finish(self, welcome: Welcome, group: Group | None) -> None:
        """Record that this training has finished."""
        FINISHED[self._identity] = Finished(welcome, weakref.ref(self._bare))
        self.note_weights(self._module, group)

    def note_weights(self, module: nn.Module, group: Group | None) -> None:
        """Record further weights of the finished training, with which the next may begin."""
        if not self.has_finished_before:
            return
        if group is not None and dist.is_initialized():
            reshard(module)
        guarded(SAME_MODEL, None, FINISHED[self._identity].add, module)

    def note_break(self, welcome: Welcome, trail: Trail, is_group: bool, has_run_on: bool) -> None:
        """Record the weights of a training that has not finished.

        Args:
            has_run_on: the script has run on since the last step, and may have replaced them.
        """
        left = BROKEN_OFF.trainings[self._identity] = Finished(welcome, weakref.ref(self._bare))
        if is_group:  # the device may be stuck in a collective, so nothing is read now
            left.trail = trail
        else:
            left.was_replaced = has_run_on and trail.is_replaced
            guarded(SAME_MODEL, None, left.add, self._module)

    def forget_break(self) -> None:
        """Drop that record, since a later training has finished."""
        BROKEN_OFF.trainings.pop(self._identity, None)


def _holds_on_all_ranks(holds: bool, group: Group | None) -> bool:
    return holds if group is None else all(row[0] for row in group.all_gather([holds]))
