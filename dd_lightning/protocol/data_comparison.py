"""Warns at the start of a run if the learners' data would spoil the model or its validation."""

from __future__ import annotations

from collections import deque
from typing import Any

from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import BY_STEPS, DataSummary
from dd_lightning.protocol.run_state import SyncerPlugin

COMPARED = 8  # earlier learners with which each one is compared
MOST_RATIO = 1.25  # between the lengths of two trainings
LEAST_LEAKED, LEAST_SHARE = 5, 0.25  # of the compared samples; fewer may be duplicates in the data
UNEQUAL = (
    "learner {0} trains for {1} {unit}, and learner {2} for {3}. The longer training ends alone, "
    "and the model then forgets the other learner's data. Bound all by the same steps instead of "
    "epochs: `Trainer(max_steps={steps}, max_epochs=-1)`, or `max_steps={steps}` in other loops"
)
LEAKED = (
    "learner {0} seems to hold out samples that learner {1} trains on ({2} of {3} compared), so "
    "its validation will look too good. Unless their data sets differ, give the split a seed: "
    "`random_split(data, lengths, generator=torch.Generator().manual_seed(0))`"
)


class DataComparison(SyncerPlugin):
    """Compares the lengths of the learners' trainings, and their training and validation sets."""

    def __init__(self) -> None:
        self.handlers = {DataSummary: self._compare}
        self._earlier: deque[tuple[str, bool, DataSummary]] = deque(maxlen=COMPARED)

    def _compare(self, member: Member, own: DataSummary, _: Any, now: float) -> None:
        name, by_steps = member.learner, member.bound == BY_STEPS and not own.steps
        if by_steps:
            own = DataSummary(0, member.join.max_steps or 0, 0, own.trained, own.held_out)
        for other, other_by_steps, theirs in self._earlier:
            if other == name:
                continue
            if not (by_steps and other_by_steps):  # their `max_steps` were compared at the join
                self._compare_lengths(name, own, other, theirs)
            self._find_leak(name, own, other, theirs)
            self._find_leak(other, theirs, name, own)
        self._earlier.append((name, by_steps, own))

    def _compare_lengths(
        self, name: str, own: DataSummary, other: str, theirs: DataSummary
    ) -> None:
        a, b = own.steps, theirs.steps
        words = {"unit": "steps", "steps": max(a, b)}
        if not (a and b):
            a, b, words = own.batches, theirs.batches, {"unit": "batches an epoch", "steps": "N"}
        if 0 < MOST_RATIO * min(a, b) < max(a, b):
            self.run.warn_once("unequal lengths", UNEQUAL.format(name, a, other, b, **words))

    def _find_leak(self, name: str, own: DataSummary, other: str, theirs: DataSummary) -> None:
        known_upto = max(theirs.trained, default=-1)
        compared = {key for key in own.held_out if key <= known_upto}
        leaked = len(compared.intersection(theirs.trained))
        if leaked >= max(LEAST_LEAKED, LEAST_SHARE * len(compared)):
            self.run.warn_once("leaked split", LEAKED.format(name, other, leaked, len(compared)))
