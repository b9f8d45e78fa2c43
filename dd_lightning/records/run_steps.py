"""How many steps a run had made at each moment: the x axis that all its curves can share."""

from __future__ import annotations

from bisect import bisect_right

from dd_lightning.records.bounded import Downsampled
from dd_lightning.records.follower import savable
from dd_lightning.records.tape import Event, Observer

MOST_MARKS = 8192


@savable
class RunSteps(Observer):
    """Follows the run's step and its merged tokens through its tape.

    Steps that a rollback has undone stay counted, so that a curve never goes back over itself.
    """

    def __init__(self) -> None:
        self.step = 0
        self._tokens_merged = 0.0
        self._undone = 0
        # when a step was first reported
        self._marks: Downsampled[tuple[float, int]] = Downsampled(MOST_MARKS, "last")

    def at(self, t_s: float) -> int:
        """Return the run's step at an earlier time, interpolated between two reports."""
        index = bisect_right(self._marks, t_s, key=lambda mark: mark[0])
        if index == len(self._marks):
            return self.step
        before_s, before = self._marks[index - 1] if index else (0.0, 0)
        after_s, after = self._marks[index]
        return before + int((after - before) * (t_s - before_s) / (after_s - before_s))

    def of(self, event: Event) -> int:
        """Return the step that an event belongs to. Faults and evaluations reach the tape late."""
        if event.get("initial"):
            return 0
        if event.get("run_step") is not None:
            return int(event["run_step"])
        if event["event"] in ("fault", "evaluation") and not event.get("final"):
            return self.at(event.get("checkpoint_t_s") or event["t_s"])
        return self.step

    def tokens_of(self, event: Event) -> float | None:
        """Return the tokens that were merged at the moment that an event belongs to."""
        return 0.0 if event.get("initial") else event.get("tokens_merged", self._tokens_merged)

    def on_learner_stats(self, event: Event) -> None:
        self._reach(event, event["progress"])

    def on_merge(self, event: Event) -> None:
        self._reach(event, event.get("progress", 0))
        self._tokens_merged = event.get("tokens_merged", self._tokens_merged)

    def on_all_reduce(self, event: Event) -> None:
        self._reach(event, event["step"])
        self._tokens_merged += sum(event["tokens"])

    def on_rollback(self, event: Event) -> None:
        if event.get("is_branch"):  # It undoes nothing, whatever the learners last reported.
            self.step = event["to_step"] + self._undone
            self._marks[:] = [mark for mark in self._marks if mark[1] < self.step]
            self._marks.add((event["t_s"], self.step))
        self._undone = self.step - event["to_step"]

    def _reach(self, event: Event, progress: int) -> None:
        if progress + self._undone > self.step:
            self.step = progress + self._undone
            self._marks.add((event["t_s"], self.step))
