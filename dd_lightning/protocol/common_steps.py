"""Keeps the checkpoints of a run's syncers at common steps.

The syncers do not talk to each other, but they count the same steps (`progress.py`). Each saves
when the run passes a multiple of its *stride*: the power of two that is nearest to its interval
between checkpoints. Where their strides differ, as with one slow disk, the steps of the longest
stride are still common to all.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import astuple
from typing import Any

from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import SnapshotTaken, TakeSnapshot, Version
from dd_lightning.protocol.run_state import RunState, SyncerPlugin
from dd_lightning.protocol.saved_steps import SavedStep

ORDER_SPREAD_S = 0.5  # a stop or a rollback reaches all syncers within this time
PART_LOST = (
    "this syncer's part of the model lacks the steps from {lost} to {reached}: no learner that "
    "trained them has come back to it. The other parts have them. To repeat them for the whole "
    "model, run `dd-lightning rollback` with --to-step {lost}"
)


class CommonSteps(SyncerPlugin):
    """Tells one of several syncers when to save, and of which step its weights are.

    Attributes:
        is_snapshot_asked: the first syncer has just taken a snapshot, and this one is to follow.
    """

    def __init__(self, run: RunState, restored: Mapping[str, Any] | None) -> None:
        self.run = run
        self.handlers = {TakeSnapshot: self._take_snapshot}
        self.is_snapshot_asked = False
        self._step = self._looked_at = run.progress
        self._timed_from: tuple[float, int] | None = None  # a time, and the run's step then
        self._steps_per_s = 0.0
        self._snapshot_step = -1
        # Until training goes on. The parts of a cut belong together whatever their steps say.
        self._resumed_from = SavedStep.of(restored) if restored and "cut" not in restored else None
        self._has_new_member = self._has_survivor = False
        # After an outage: the step of the weights, and the versions that have not caught up.
        self._stale_step = 0
        self._stale: dict[int, Version] = {}

    def admitted(self, member: Member) -> Mapping[str, Any]:
        """Tell the learner from which step this syncer was resumed, so that it compares them."""
        self._has_new_member = True
        self._has_survivor |= member.join.continues
        if self._resumed_from is None or self._stale or self._has_survivor:
            return {"reached": self.run.progress}
        return {"resumed_from": astuple(self._resumed_from)}

    def after_event(self, now: float) -> None:
        """Follow the run's step. It jumps when learners return that trained without this syncer."""
        run = self.run
        if run.progress != self._step:
            has_jumped = self._has_new_member and run.progress > self._step + self.tolerance
            if has_jumped and (run.merges or self._resumed_from):
                self._stale_step = self._stale_step if self._stale else self._step
                self._stale, self._timed_from = dict(enumerate(run.versions)), None
            if self._timed_from is None or run.progress < self._timed_from[1]:
                self._timed_from = (now, run.progress)
            elif now > self._timed_from[0]:
                since_s, step = self._timed_from
                self._steps_per_s = (run.progress - step) / (now - since_s)
            self._step, self._has_new_member = run.progress, False
        if self._stale:
            self._stale = {p: old for p, old in self._stale.items() if run.versions[p] == old}
            if not self._stale and self._resumed_from and not self._has_survivor:
                text = PART_LOST.format(lost=self._stale_step, reached=run.progress)
                run.warn_once("part lost", text)
        if self._steps_per_s and not self._stale:
            self._resumed_from = None

    @property
    def tolerance(self) -> int:
        """`SavedStep.tolerance` of a checkpoint that is written between two common steps."""
        return max(self.run.config.algorithm.sync_every, int(ORDER_SPREAD_S * self._steps_per_s))

    def stride(self, every_s: float) -> int:
        """Return the power of two that is nearest to the run's steps in this time."""
        return 1 << round(math.log2(min(max(1.0, every_s * self._steps_per_s), 2.0**62)))

    def passed(self, every_s: float, now: float) -> int | None:
        """Return the common step that the run has passed since the last call, if it has."""
        before, self._looked_at = self._looked_at, self._step
        common = self._step - self._step % self.stride(every_s)
        if common <= before or self._stale or not self._steps_per_s:
            return None
        self._timed_from = (now, self._step)
        return common

    def label(self, step: int, is_common: bool) -> dict[str, Any]:
        """Return what a checkpoint that was asked for at this step says of its weights."""
        if self._stale:
            is_mixed = len(self._stale) < len(self.run.versions)
            return {"progress": self._stale_step, "is_mixed": is_mixed}
        return {"progress": step, "step_tolerance": 0 if is_common else self.tolerance}

    def snapshot_taken(self) -> None:
        """Have the other syncers take one too. Their own counts of tokens drift from ours."""
        run, self.is_snapshot_asked = self.run, False
        for member in run.live if run.config.part[0] == 0 else ():
            run.say(member.session, SnapshotTaken(generation=member.generation, step=run.progress))

    def _take_snapshot(self, member: Member, message: TakeSnapshot, _: Any, now: float) -> None:
        is_recent = abs(message.step - self.run.progress) <= self.tolerance
        if is_recent and message.step > self._snapshot_step:  # every learner passes it on
            self._snapshot_step, self.is_snapshot_asked = message.step, True
