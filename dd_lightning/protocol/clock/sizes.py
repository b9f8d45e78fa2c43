"""Tracks each learner's *size*: its tokens in a step and in a second, also while it is away.

So the run can tell whether those who are present bring most of its tokens. If they do not, their
steps count only by their tokens, and small sites do not use up the schedule of an absent large one.

A checkpoint may be older than any measurement. So learners are told the largest sizes, and repeat
them to a restarted syncer.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Protocol

from dd_lightning.protocol.bandwidth.links import LinkedRun
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import MOST_SIZES, Size
from dd_lightning.protocol.run_parts import Exits

MAJORITY = 0.45  # of the tokens; just under half, so that either of two equal halves is enough
SMALL = 0.5  # of the run's batch: a step with fewer tokens counts only as its share of a step
MEASURE_EVERY_S = 0.5


class SizedRun(LinkedRun, Protocol):
    """What `Sizes` uses of the `RunState` that holds it."""

    started: bool
    exits: Exits


def size_of(member: Member) -> Size:
    """Return the learner's size since its join. Its speed has to be known."""
    tokens = max(1, member.account.odometer - member.join.odometer)
    batch = tokens / max(1, member.step - member.join.step)
    return Size(member.data_slot, member.learner, batch, batch / member.pace.step_s)


def reached_by_most(sizes: Iterable[Size], value: Callable[[Size], float]) -> float:
    """Return the median of a value, weighted by the learners' tokens per second."""
    ranked = sorted(((value(size), size.tokens_per_s) for size in sizes), reverse=True)
    missing = MAJORITY * sum(weight for _, weight in ranked)
    for reached, weight in ranked:
        missing -= weight
        if missing <= 0:
            return reached
    return ranked[-1][0]


def _absent_majority(sizes: Collection[Size], present_slots: set[int]) -> list[str]:
    """Return the absent learners, the largest first; none if the present ones bring enough."""
    here = sum(size.tokens_per_s for size in sizes if size.slot in present_slots)
    if here >= MAJORITY * sum(size.tokens_per_s for size in sizes):
        return []
    ranked = sorted(sizes, key=lambda size: -size.tokens_per_s)
    return [size.learner for size in ranked if size.slot not in present_slots]


class Sizes:
    """Keeps one size for each data slot, so that a successor takes the place of a lost machine.

    Attributes:
        batch: the tokens in a step of the learners that bring most of the tokens; 0 if unknown.
        small: the learners whose steps have far fewer tokens.
        largest: what learners are told.
        step_s, step_tokens: the time and the tokens of one step of the run, if all were present.
    """

    def __init__(self, run: SizedRun) -> None:
        self.run = run
        self.batch = 0.0
        self.small: frozenset[str] = frozenset()
        self.largest: tuple[Size, ...] = ()
        self.step_s = 0.0
        self.step_tokens = 0.0
        self._known: dict[int, Size] = {}
        self._expected: dict[str, Size] = {}  # the known ones whose keys are not revoked
        self._sizes: dict[int, Size] = {}  # the expected ones for which the run's clock still waits
        self._tokens_per_s = 0.0  # of the expected ones
        self._present: set[int] = set()  # slots of the last measurement
        self._measured_s = 0.0

    def measure(self, present: Sequence[Size], now: float) -> None:
        """Take the sizes of the learners that train now. All others are away."""
        slots = {size.slot for size in present}
        passed_s = now - self._measured_s
        if slots == self._present and passed_s < MEASURE_EVERY_S:
            return
        # Only time in which the run merges without them counts as away.
        if not (self.run.started and slots == self._present):
            passed_s = 0.0
        away = [size._replace(away_s=size.away_s + passed_s) for size in self._known.values()]
        self._present = slots
        self._measured_s = now
        self._keep([*away, *present])

    def learn(self, sizes: Iterable[Sequence[Any]]) -> None:
        """Take sizes from a checkpoint or a learner, except for those measured here."""
        told = [Size(*fields) for fields in sizes if fields[0] not in self._present]
        told = [size for size in told if size.learner not in self.run.exits.finished]
        self._keep([*self._known.values(), *told])

    def forget(self, learner: str) -> None:
        """Expect no more tokens of this learner."""
        self._keep([size for size in self._known.values() if size.learner != learner])

    def _keep(self, sizes: Sequence[Size]) -> None:
        """Keep the last of these sizes for each slot, and of those the last for each learner."""
        by_slot = {size.slot: size for size in sizes}
        newest = {size.learner: size for size in by_slot.values()}
        self._known = {size.slot: size for size in newest.values()}
        self.recount()

    def recount(self) -> None:
        """Derive all figures from the known sizes, as is needed after a key was revoked."""
        expected = [
            size for size in self._known.values() if size.learner not in self.run.exits.revoked
        ]
        self._expected = {size.learner: size for size in expected}
        self._tokens_per_s = sum(size.tokens_per_s for size in expected)
        if self._tokens_per_s:
            self.step_s = 1 / reached_by_most(expected, lambda size: size.tokens_per_s / size.batch)
        self.step_tokens = self._tokens_per_s * self.step_s
        kept = [size for size in expected if not size.away_s or size.away_s < self.patience_s]
        self._sizes = {size.slot: size for size in kept}
        # Negated twice, so that of two equal halves the smaller batch counts.
        self.batch = -reached_by_most(kept, lambda size: -size.batch) if kept else 0.0
        self.small = frozenset(size.learner for size in kept if self.worth(size.batch) < 1)
        self.largest = tuple(sorted(kept, key=lambda size: -size.tokens_per_s)[:MOST_SIZES])

    @property
    def patience_s(self) -> float:
        """For how long the run's clock waits for an absent learner.

        Nobody may be there to revoke its key, and yet the run has to end. So the clock waits until
        the run would have ended with that learner, unless no learner is expected back from a queue.
        """
        run = self.run
        timeouts = run.config.timeouts
        steps_left = (run.max_steps or 0) - run.progress if timeouts.queue_s else 0
        return max(timeouts.absence_s, steps_left * self.step_s)

    def share_of(self, learner: str) -> float | None:
        """Return the learner's share of the expected tokens; None if its size is unknown."""
        size = self._expected.get(learner)
        return size.tokens_per_s / self._tokens_per_s if size and self._tokens_per_s else None

    @property
    def are_all_present(self) -> bool:
        return all(size.slot in self._present for size in self._expected.values())

    def batch_of(self, member: Member) -> float:
        """Return the tokens in one of the learner's steps, or the run's batch if unknown."""
        steps, tokens = max(map(member.work, range(len(member.versions))), default=(0, 0))
        known = self._sizes.get(member.data_slot)
        if steps and tokens:
            return tokens / steps
        return known.batch if known else self.batch

    def run_steps_in_one_of(self, member: Member) -> float:
        """Return how many steps the whole run makes in one of this learner; 1 if unknown."""
        size = self._expected.get(member.learner)
        step_s = (
            size.batch / size.tokens_per_s if size and size.tokens_per_s else member.steps.value
        )
        return step_s / self.step_s if step_s and self.step_s else 1.0

    def worth(self, tokens: float) -> float:
        """Return how far a step with so many tokens moves the run."""
        return tokens / self.batch if tokens < SMALL * self.batch else 1.0

    def away(self, present_slots: set[int], within_s: float) -> list[Size]:
        """Return the sizes of the other slots' learners that have trained within that time."""
        others = (size for size in self._sizes.values() if size.slot not in present_slots)
        return [size for size in others if size.away_s <= within_s]

    def missing(self, present: Iterable[Member], within_s: float) -> list[str]:
        """Return those who have trained within that time and are away, the largest first.

        The list is empty if the learners that are present bring most of the tokens.
        """
        slots = {member.data_slot for member in present}
        here = [size for size in self._sizes.values() if size.slot in slots]
        return _absent_majority([*here, *self.away(slots, within_s)], slots)

    def lacking(self, present: Iterable[Member]) -> list[str]:
        """Return the same as `missing`, however long those learners have been away."""
        return _absent_majority(self._expected.values(), {member.data_slot for member in present})

    def state(self) -> list[list[Any]]:
        """Return plain values for a checkpoint."""
        return [list(size) for size in self._known.values()]
