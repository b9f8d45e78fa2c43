"""What figures and measures are made of, collected from a tape in one pass.

The curves of a long run are downsampled. Totals, means and the longest round stay exact.
"""

from __future__ import annotations

import copy
from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple

from dd_lightning.records.bounded import (
    MOST_OWN_ROWS,
    MOST_ROWS,
    Curve,
    Downsampled,
    retimed,
    retimed_each,
)
from dd_lightning.records.faults import Faults
from dd_lightning.records.follower import savable
from dd_lightning.records.lanes import AWAY, HANDING_IN, PAUSED, STEPPING, Lanes, Span
from dd_lightning.records.lives import unpaused_s
from dd_lightning.records.merge_curves import MergeCurves
from dd_lightning.records.quality import EXAMPLES, losses_by_set, own_metric
from dd_lightning.records.run_steps import RunSteps
from dd_lightning.records.tape import Event, Observer, finite
from dd_lightning.records.traffic import Traffic

__all__ = ["AWAY", "HANDING_IN", "PAUSED", "STEPPING", "Evaluated", "Series", "Span"]

MOST_SETS = 16  # validation sets with a curve of their own
MOST_WARNINGS = 1000  # different texts
# `feed` gives every event to the parts of a series. These reach them through `Series.on_*` instead,
# which a subclass may override.
HANDED_ON = frozenset({"round_open", "merge", "all_reduce", "state", "dead", "leave"})
CODEC_BITS = {"none": 32, "bf16": 16, "int8": 8, "int4": 4, "int2": 2, "int1": 1}
CODEC_BITS |= {"auto": 4, "auto_int2": 2}  # on a good link


@savable
class Evaluated(NamedTuple):
    """Validation loss of the global parameters as they were `at_s` seconds into the run."""

    at_s: float
    tokens: float | None  # merged until then
    loss: float


@savable
class Series(Observer):
    """A run's losses, stops and warnings, with a part for each other subject of its figures."""

    def __init__(self) -> None:
        self.merges = MergeCurves()
        self.timeline = Lanes()
        self.traffic = Traffic()
        self.faults = Faults()
        self.run_steps = RunSteps()
        self.config: Mapping[str, Any] = {}  # of the run
        self.elements: list[int] = []  # of each fragment
        self.evaluated: list[Evaluated] = []  # by time
        self.metric: str | None = None  # the task's own, and its value by an evaluation's time
        self.metric_at: dict[float, float] = {}
        self.set_losses: dict[str, dict[float, float]] = {}  # by validation set, and by that time
        self.examples: list[dict[str, str]] = []  # of the last evaluation that had any
        self.lost_in_faults = 0.0  # tokens; the other causes also occur without any fault
        self._uploads: Counter[int] = Counter()  # by their bits; 0: those of the run's codec
        self.train_losses: dict[str, Curve] = {}
        self.mean_train_loss: Curve = Downsampled(MOST_ROWS, "mean")  # also of forgotten learners
        self.first_train_loss: tuple[float, float] | None = None
        self.warnings: Counter[str] = Counter()
        self.more_warnings = 0  # beyond `MOST_WARNINGS`
        self.end_s = 0.0
        self.links: dict[str, Event] = {}  # by learner: its last choice of bits and turns
        self.stops: list[tuple[float, float]] = []  # from the run's end to its resume (s)
        self.evaluated_steps: dict[float, int] = {}  # the run's step, by an evaluation's time
        self._stopped_s: float | None = None
        self._is_resuming = False  # nobody has joined since the last of `stops`
        self._steps: dict[str, int] = {}  # by learner, at its newest training loss

    def feed(self, event: Event) -> None:
        if event["event"] not in ("evaluation", "run_end", "ledger"):
            self.end_s = max(self.end_s, event.get("t_s", 0.0))
        super().feed(event)
        if event["event"] not in HANDED_ON:
            self._hand_on(event["event"], event)

    def _hand_on(self, kind: str, event: Event) -> None:
        for part in (self.merges, self.timeline, self.traffic, self.faults, self.run_steps):
            if handler := getattr(part, f"on_{kind}", None):
                handler(event)

    def lanes(self) -> dict[str, list[Span]]:
        """Return the spans of each learner. The last one lasts until the end of the event log."""
        return self.timeline.spans(self.end_s)

    @property
    def is_data_parallel(self) -> bool:
        """Whether this is a run of the baseline, which has no syncer and no contributions."""
        return (self.config.get("algorithm") or {}).get("preset") == "data_parallel"

    @property
    def is_simulated(self) -> bool:
        """Whether its times are those of a simulated clock."""
        return self.config.get("mode") == "simulate"

    @property
    def upload_bits(self) -> float | None:
        """The mean bits of a weight in the contributions; None if the codec has no such number."""
        codec = CODEC_BITS.get(str((self.config.get("algorithm") or {}).get("codec")))
        if not self._uploads or codec is None:
            return None
        total = sum((bits or codec) * count for bits, count in self._uploads.items())
        return total / self._uploads.total()

    def running_s(self, at_s: float) -> float:
        """Convert a time of the event log to a clock that stands still while the run is stopped."""
        return unpaused_s(0.0, at_s, self.stops)

    def without_stops(self) -> Series:
        """Return the series with its curves and lanes on the clock of `running_s`.

        `stops` and `faults` keep the times of the event log, by which a reader finds them there.
        """
        if not self.stops:
            return self
        clock = self.running_s
        moved = copy.copy(self)
        moved.merges = self.merges.with_clock(clock)
        moved.timeline = self.timeline.with_clock(clock)
        moved.traffic = self.traffic.with_clock(clock)
        moved.mean_train_loss = retimed(self.mean_train_loss, clock)
        moved.train_losses = retimed_each(self.train_losses, clock)
        moved.evaluated = [row._replace(at_s=clock(row.at_s)) for row in self.evaluated]
        moved.metric_at = {clock(at_s): value for at_s, value in self.metric_at.items()}
        moved.set_losses = {
            name: {clock(at_s): loss for at_s, loss in losses.items()}
            for name, losses in self.set_losses.items()
        }
        moved.evaluated_steps = {clock(at_s): step for at_s, step in self.evaluated_steps.items()}
        moved.end_s = clock(self.end_s)
        return moved

    def on_run(self, event: Event) -> None:
        self.config = event["config"]

    def on_layout(self, event: Event) -> None:
        self.elements = event["elements"]

    def on_syncer_start(self, event: Event) -> None:
        if self._stopped_s is not None:
            self.stops.append((self._stopped_s, event["t_s"]))
            self._stopped_s = None
            self._is_resuming = True

    def on_run_end(self, event: Event) -> None:
        if self._stopped_s is None:
            self._stopped_s = self.end_s
        self.timeline.close(self._stopped_s)

    def on_evaluation(self, event: Event) -> None:
        loss = finite(event["loss"])
        at_s = finite(event.get("checkpoint_t_s"))
        if loss is None or at_s is None:
            return
        tokens = 0.0 if event.get("initial") else finite(event.get("tokens_merged"))
        if event.get("final"):  # the last checkpoint may have been evaluated before
            self.evaluated = [
                evaluation for evaluation in self.evaluated if evaluation.at_s != at_s
            ]
        self.evaluated_steps[at_s] = self.run_steps.of(event)
        metrics = event.get("metrics") or {}
        self.metric = self.metric or own_metric(metrics)
        if (value := finite(metrics.get(self.metric))) is not None:
            self.metric_at[at_s] = value
        for name, own in losses_by_set(loss, metrics).items():
            if name in self.set_losses or len(self.set_losses) < MOST_SETS:
                self.set_losses.setdefault(name, {})[at_s] = own
        if event.get(EXAMPLES) and not (self.examples and event.get("initial")):
            self.examples = event[EXAMPLES]
        index = bisect_right(self.evaluated, at_s, key=lambda evaluation: evaluation.at_s)
        self.evaluated.insert(index, Evaluated(at_s, tokens, loss))

    def on_round_open(self, event: Event) -> None:
        self._hand_on("round_open", event)

    def on_merge(self, event: Event) -> None:
        self._hand_on("merge", event)

    def on_all_reduce(self, event: Event) -> None:
        self._hand_on("all_reduce", event)

    def on_state(self, event: Event) -> None:
        self._hand_on("state", event)

    def on_dead(self, event: Event) -> None:
        self._hand_on("dead", event)

    def on_leave(self, event: Event) -> None:
        self._hand_on("leave", event)

    def on_lost(self, event: Event) -> None:
        whole = sum(self.elements)
        if event["cause"] in ("dead", "rollback", "unrecorded") and whole:
            self.lost_in_faults += event["tokens"] * self.elements[event["fragment"]] / whole

    def on_link(self, event: Event) -> None:
        self.links[event["learner"]] = event

    def on_warning(self, event: Event) -> None:
        self._warn(event["text"], 1)

    def on_refused(self, event: Event) -> None:
        self._warn(f"refused: {event['reason']}", event["count"])

    def _warn(self, text: str, count: int) -> None:
        if text in self.warnings or len(self.warnings) < MOST_WARNINGS:
            self.warnings[text] += count
        else:
            self.more_warnings += 1

    def on_forgotten(self, event: Event) -> None:
        for kept in (self.train_losses, self.links, self._steps):
            kept.pop(event["learner"], None)

    def on_join(self, event: Event) -> None:
        if self._is_resuming and event.get("cause") == "re-attach" and not event.get("former"):
            self.stops.pop()  # The learners have trained on, so only the syncer was away.
        self._is_resuming = False

    def on_contribution(self, event: Event) -> None:
        self._uploads[event.get("bits") or 0] += 1

    def on_learner_stats(self, event: Event) -> None:
        learner = event["learner"]
        loss = finite(event.get("loss"))
        if loss is None or self._steps.get(learner) == event["step"]:
            return
        self._steps[learner] = event["step"]
        if learner not in self.train_losses:
            self.train_losses[learner] = Downsampled(MOST_OWN_ROWS, "mean")
        point = event["t_s"], loss
        self.train_losses[learner].add(point)
        self.mean_train_loss.add(point)
        self.first_train_loss = min(point, self.first_train_loss or point)
