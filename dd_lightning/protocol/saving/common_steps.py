"""Keeps the checkpoints of a run's syncers at common steps.

The syncers do not talk to each other, but they count the same steps (`progress.py`). Each saves
when the run passes a multiple of its *stride*: the power of two that is nearest to its interval
between checkpoints. Where their strides differ, as with one slow disk, the steps of the longest
stride are still common to all.

The first syncer decides on snapshots, since the syncers' counts of tokens drift apart. It names a
step a little ahead, and repeats that with every `Pong`. Learners pass the word on.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import astuple
from typing import Any

from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import SnapshotTaken, TakeSnapshot
from dd_lightning.protocol.run_state import RunState, SyncerPlugin
from dd_lightning.protocol.saving.saved_steps import SavedStep

ORDER_SPREAD_S = 0.5  # a stop or a rollback reaches all syncers within this time
KEPT_SNAPSHOTS = 4  # whose steps are remembered, since the word of each comes many times
SNAPSHOT_APART = (
    "the snapshot of step {step} is not of one step: this syncer was away or was writing another "
    "checkpoint, so its part is of step {saved}. `dd-lightning export` takes it only with "
    "--allow-mixed"
)


class CommonSteps(SyncerPlugin):
    """Tells one of several syncers when to save, and of which step its weights are.

    Attributes:
        snapshot_at: the step of the snapshot that is still to be saved, if there is one.
    """

    def __init__(self, run: RunState, restored: Mapping[str, Any] | None) -> None:
        self.run = run
        self.handlers = {TakeSnapshot: self._take_snapshot}
        self.snapshot_at: int | None = None
        self._snapshots: list[int] = list((restored or {}).get("snapshot_steps", ()))
        self._step = self._looked_at = run.progress
        self._timed_from: tuple[float, int] | None = None  # a time, and the run's step then
        self._steps_per_s = 0.0
        # Until training goes on. The parts of a cut belong together whatever their steps say.
        self._resumed_from = SavedStep.of(restored) if restored and "cut" not in restored else None
        self._has_survivor = False

    def admitted(self, member: Member) -> Mapping[str, Any]:
        """Tell the learner from which step this syncer was resumed, so that it compares them."""
        self._has_survivor |= member.join.continues
        if self._resumed_from is None or self._has_survivor or self.run.shortfalls.is_recovering:
            return {"reached": self.run.progress, "has_merged": bool(self.run.merges)}
        return {"resumed_from": astuple(self._resumed_from), "has_merged": bool(self.run.merges)}

    def after_event(self, now: float) -> None:
        """Measure the run's speed. Its step jumps when learners return after an outage."""
        run = self.run
        if run.progress == self._step:
            return
        self._step = run.progress
        if not self._timed_from or self._step < self._timed_from[1] or run.shortfalls.is_recovering:
            self._timed_from = (now, self._step)
        elif now > self._timed_from[0]:
            since_s, step = self._timed_from
            self._steps_per_s = (self._step - step) / (now - since_s)
            self._resumed_from = None

    @property
    def tolerance(self) -> int:
        """`SavedStep.tolerance` of a checkpoint that is written between two common steps."""
        return max(self.run.config.algorithm.sync_every, int(ORDER_SPREAD_S * self._steps_per_s))

    def interval_s(self, every_s: float) -> float:
        """Return at least the time of two merges, since only a new merge is saved."""
        steps = 2 * self.run.clock.value / max(1, self.run.merges)
        return max(every_s, steps / (self._steps_per_s or math.inf))

    def stride(self, every_s: float) -> int:
        """Return the power of two that is nearest to the run's steps in this interval."""
        steps = self.interval_s(every_s) * self._steps_per_s
        return 1 << round(math.log2(min(max(1.0, steps), 2.0**62)))

    def passed(self, every_s: float, now: float) -> int | None:
        """Return the common step that the run has passed since the last call, if it has."""
        before = self._looked_at
        self._looked_at = self._step
        common = self._step - self._step % self.stride(every_s)
        if common <= before or not self._steps_per_s:
            return None
        self._timed_from = (now, self._step)
        return common

    def label(self, step: int, is_common: bool) -> dict[str, Any]:
        """Return what a checkpoint that was asked for at this step says of its weights."""
        tolerance = 0 if is_common else self.tolerance
        return {"progress": step, "step_tolerance": tolerance, "snapshot_steps": self._snapshots}

    def plan_snapshot(self, write_s: float) -> None:
        """Choose a snapshot's step, so far ahead that a write of this length ends before it."""
        if self.snapshot_at is None:
            self._expect(self.run.progress + self.tolerance + int(write_s * self._steps_per_s))
            for member in self.run.live:
                self.tell_snapshot(member)

    def tell_snapshot(self, member: Member) -> None:
        """Tell a learner the step of the first syncer's latest snapshot."""
        if self._snapshots and self.run.config.part[0] == 0:
            word = SnapshotTaken(generation=member.generation, step=self._snapshots[-1])
            self.run.say(member.session, word)

    def begin_snapshot(self) -> int:
        """Return the step under which the snapshot is saved now; warn if that is not its own."""
        step = self.snapshot_at or 0
        saved = self.run.progress
        self.snapshot_at = None
        if abs(saved - step) <= self.tolerance:
            return min(step, saved)
        if saved > step or self.run.training:  # else the run has ended before, at all syncers
            self.run.warn_once(f"snapshot {step}", SNAPSHOT_APART.format(step=step, saved=saved))
        return saved

    def _take_snapshot(self, member: Member, message: TakeSnapshot, _: Any, now: float) -> None:
        if message.step not in self._snapshots:
            self._expect(message.step)

    def _expect(self, step: int) -> None:
        self.snapshot_at, self._snapshots = step, [*self._snapshots, step][-KEPT_SNAPSHOTS:]
