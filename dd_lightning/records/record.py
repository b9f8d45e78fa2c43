"""The one reader of a run's event log. Summaries, reports, loggers and tables all ask it.

    RunRecord
      reader    exact totals for the summary: rounds, tokens, lives, incidents (`summary.py`)
      series    downsampled curves for figures: losses, merges, lanes, traffic (`series.py`)

Each part is an `Observer` with one subject. `points.py` makes the loggers' points from an event
and the record, and `running_summary.py` saves the record, so that no row is read twice.
"""

from __future__ import annotations

from pathlib import Path

from dd_lightning.records.follower import savable
from dd_lightning.records.series import Series
from dd_lightning.records.summary import RunReader
from dd_lightning.records.tape import Event, Observer, occasion_of, read_evaluations

RECENT_CHECKPOINTS = 256  # that may still be evaluated


@savable
class RunRecord(Observer):
    """What is kept of a run's tape. It grows neither with rounds nor with forgotten learners."""

    def __init__(self) -> None:
        self.reader = RunReader()
        self.series = Series()
        self.last_s = 0.0
        self.end: Event | None = None  # the `run_end` row, unless the run was resumed after it
        self.evaluated: set[tuple[str, bool, bool]] = set()  # as `occasion_of` names them
        self.checkpoints: dict[str, tuple[float, float]] = {}  # time and tokens merged, by file
        self._checkpoints_kept = 0

    def feed(self, event: Event) -> None:
        self.last_s = max(self.last_s, event["t_s"])
        super().feed(event)
        self.reader.feed(event)
        self.series.feed(event)

    def on_syncer_start(self, event: Event) -> None:
        self.end = None

    def on_run_end(self, event: Event) -> None:
        self.end = event

    def on_checkpoint(self, event: Event) -> None:
        self.checkpoints[event["file"]] = event["t_s"], event["tokens_merged"]

    def on_rollback(self, event: Event) -> None:
        self.on_checkpoint(event)  # the one that it has written

    def on_evaluation(self, event: Event) -> None:
        self.evaluated.add(occasion_of(event))

    def position_of(self, checkpoint: str) -> dict[str, float | None]:
        """Return the fields that place an evaluation of this file in the run; None if unknown."""
        at_s, tokens = self.checkpoints.get(checkpoint, (None, None))
        return {"checkpoint_t_s": at_s, "tokens_merged": tokens}

    def new_evaluations(self, run_dir: Path) -> list[Event]:
        """Return the evaluator's rows that the tape lacks, with their checkpoints' positions."""
        found: list[Event] = []
        for row in read_evaluations(run_dir):
            if occasion_of(row) not in self.evaluated:
                found.append({**self.position_of(row["file"]), **row, "t_s": self.last_s})
        return found

    def drop_old_checkpoints(self, run_dir: Path) -> None:
        """Keep only the recent checkpoints, and those that `new_evaluations` needs."""
        if len(self.checkpoints) > self._checkpoints_kept + RECENT_CHECKPOINTS:
            needed = {row["file"] for row in self.new_evaluations(run_dir)}
            for file in set(list(self.checkpoints)[:-RECENT_CHECKPOINTS]) - needed:
                del self.checkpoints[file]
            self._checkpoints_kept = len(self.checkpoints)
