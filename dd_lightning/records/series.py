"""What figures and measures are made of, collected from a tape in one pass.

The curves of a long run are downsampled. Totals, means and the longest round stay exact.
"""

from __future__ import annotations

import copy
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Mapping
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

from dd_lightning.records.bounded import Downsampled, drop_oldest
from dd_lightning.records.faults import Faults
from dd_lightning.records.follower import savable
from dd_lightning.records.lives import MOST_PROCESSES, unpaused_s
from dd_lightning.records.quality import EXAMPLES, own_metric
from dd_lightning.records.run_steps import RunSteps
from dd_lightning.records.tape import Event, Observer, finite

if TYPE_CHECKING:
    from numpy import ndarray

STEPPING, PAUSED, HANDING_IN, AWAY = "stepping", "paused", "last upload", "away"
MOST_BINS, LEAST_BIN_S = 120, 2.0  # of the figure of bytes per second
MOST_ROWS = 2048  # of a curve of the whole run
MOST_OWN_ROWS = 256  # of a learner's own curve, and of the spans in its lane
MOST_MARKED = 120  # rounds whose contributions are kept
MOST_WARNINGS = 1000  # different texts
MOST_LOGGED = 4096  # names under which a merge rule logs
FORGOTTEN = ""  # in `Series.shares`: all learners that are gone for good
CODEC_BITS = {"none": 32, "bf16": 16, "int8": 8, "auto": 4, "int4": 4, "int2": 2, "int1": 1}
Curve = Downsampled[tuple[float, float]]  # time and value
SHOWN_AS = {"training": STEPPING, "paused": PAUSED, "finishing": HANDING_IN, "lost": AWAY}


@savable
class Evaluated(NamedTuple):
    """Validation loss of the global parameters as they were `at_s` seconds into the run."""

    at_s: float
    tokens: float | None  # merged until then
    loss: float


class Span(NamedTuple):
    """A time that a learner spent in one way."""

    began_s: float
    ended_s: float
    state: str


def _numbers_first(lane: tuple[str, Any]) -> tuple[float, str]:
    return int(lane[0]) if lane[0].isdecimal() else float("inf"), lane[0]


@savable
class Series(Observer):
    """Collects a run in the order of its tape."""

    def __init__(self) -> None:
        self.config: Mapping[str, Any] = {}  # of the run
        self.elements: list[int] = []  # of each fragment
        self.evaluated: list[Evaluated] = []  # by time
        self.metric: str | None = None  # the task's own, and its value by an evaluation's time
        self.metric_at: dict[float, float] = {}
        self.examples: list[dict[str, str]] = []  # of the last evaluation that had any
        self.lost_in_faults = 0.0  # tokens; the other causes also occur without any fault
        self._uploads: Counter[int] = Counter()  # by their bits; 0: those of the run's codec
        # Of merges, or of the steps of a data-parallel run. Each row begins with its time.
        self.contributors: Curve = Downsampled(MOST_ROWS, "last")
        # seconds until the quorum and of grace; of the slowest member and of the all-reduce
        self.durations: Downsampled[tuple[float, float, float]] = Downsampled(MOST_ROWS, "longest")
        # the lowest and the highest version among the fragments
        self.versions: Downsampled[tuple[float, int, int]] = Downsampled(MOST_ROWS, "last")
        self.agreements: Curve = Downsampled(MOST_ROWS, "last")  # where several contributed
        self.round_gaps: Curve = Downsampled(MOST_ROWS, "last")  # seconds between two openings
        self.train_losses: dict[str, Curve] = {}
        self.mean_train_loss: Curve = Downsampled(MOST_ROWS, "mean")  # also of forgotten learners
        self.first_train_loss: tuple[float, float] | None = None
        self.shares = defaultdict[str, float](float)  # of merges' weight, by learner, summed
        # time and round of contributions, to one round in `marked_every`
        self.contributed = defaultdict[str, list[tuple[float, int]]](list)
        self.marked_every = 1
        # from, to (s), bytes up, down
        self.transfers: Downsampled[tuple[float, float, int, int]] = Downsampled(MOST_ROWS, "sum")
        self.first_step_s: float | None = None
        self.faults = Faults()
        self.warnings: Counter[str] = Counter()
        self.more_warnings = 0  # beyond `MOST_WARNINGS`
        self.end_s = 0.0
        self.links: dict[str, Event] = {}  # by learner: its last choice of bits and turns
        self.stops: list[tuple[float, float]] = []  # from the run's end to its resume (s)
        self.evaluated_steps: dict[float, int] = {}  # the run's step, by an evaluation's time
        self.run_steps = RunSteps()
        self._stopped_s: float | None = None
        self._is_resuming = False  # nobody has joined since the last of `stops`
        self._logged: dict[str, tuple[float, int]] = {}  # by the merge rule: sum and count
        # by learner: since when it was in which state; None: nothing is shown
        self._states = defaultdict[str, list[tuple[float, str | None]]](list)
        # by learner and connection: time, bytes up, down
        self._wire = defaultdict[str, dict[tuple[int, int], tuple[float, int, int]]](dict)
        self._versions: dict[int, int] = {}  # by fragment
        self._agreement_sum = 0.0
        self._opened_s: float | None = None  # of the newest round
        self._steps: dict[str, int] = {}  # by learner, at its newest training loss
        self._epoch = 0

    def feed(self, event: Event) -> None:
        if event["event"] not in ("evaluation", "run_end", "ledger"):
            self.end_s = max(self.end_s, event.get("t_s", 0.0))
        super().feed(event)
        self.faults.feed(event)
        self.run_steps.feed(event)

    @property
    def is_data_parallel(self) -> bool:
        """Whether this is a run of the baseline, which has no syncer and no contributions."""
        return (self.config.get("algorithm") or {}).get("preset") == "data_parallel"

    @property
    def mean_agreement(self) -> float | None:
        """The mean over all merges that had more than one contribution."""
        return self._agreement_sum / self.agreements.added if self.agreements else None

    @property
    def upload_bits(self) -> float | None:
        """The mean bits of a weight in the contributions; None if the codec has no such number."""
        codec = CODEC_BITS.get(str((self.config.get("algorithm") or {}).get("codec")))
        if not self._uploads or codec is None:
            return None
        total = sum((bits or codec) * count for bits, count in self._uploads.items())
        return total / self._uploads.total()

    @property
    def has_forgotten(self) -> bool:
        """Whether learners are gone for good, which have no lane and no curve any more."""
        return FORGOTTEN in self.shares

    @property
    def merge_means(self) -> dict[str, float]:
        """The mean over all merges of each number that the merge rule has logged."""
        return {name: total / count for name, (total, count) in self._logged.items()}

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

        def retimed(rows: Any, columns: int = 1) -> Any:
            result = copy.copy(rows)
            result[:] = [(*map(clock, row[:columns]), *row[columns:]) for row in rows]
            return result

        for name in ("contributors", "durations", "versions", "agreements", "mean_train_loss"):
            setattr(moved, name, retimed(getattr(self, name)))
        for name in ("train_losses", "contributed", "_states"):
            by_learner = copy.copy(getattr(self, name))
            by_learner.update({learner: retimed(rows) for learner, rows in by_learner.items()})
            setattr(moved, name, by_learner)
        moved.transfers = retimed(self.transfers, columns=2)
        moved.evaluated = [Evaluated(*row) for row in retimed(self.evaluated)]
        moved.metric_at = dict(retimed(list(self.metric_at.items())))
        moved.evaluated_steps = dict(retimed(list(self.evaluated_steps.items())))
        moved.first_step_s = self.first_step_s and clock(self.first_step_s)
        moved.end_s = clock(self.end_s)
        return moved

    def on_run(self, event: Event) -> None:
        self.config = event["config"]

    def on_layout(self, event: Event) -> None:
        self.elements = event["elements"]

    def on_syncer_start(self, event: Event) -> None:
        self._epoch = event["epoch"]
        if self._stopped_s is not None:
            self.stops.append((self._stopped_s, event["t_s"]))
            self._stopped_s = None
            self._is_resuming = True

    def on_run_end(self, event: Event) -> None:
        if self._stopped_s is None:
            self._stopped_s = self.end_s
        for learner in self._states:
            self._enter(learner, self._stopped_s, None)

    def on_evaluation(self, event: Event) -> None:
        loss, at_s = finite(event["loss"]), finite(event.get("checkpoint_t_s"))
        if loss is None or at_s is None:
            return
        tokens = 0.0 if event.get("initial") else finite(event.get("tokens_merged"))
        if event.get("final"):  # the last checkpoint may have been evaluated before
            self.evaluated = [one for one in self.evaluated if one.at_s != at_s]
        self.evaluated_steps[at_s] = self.run_steps.of(event)
        metrics = event.get("metrics") or {}
        self.metric = self.metric or own_metric(metrics)
        if (value := finite(metrics.get(self.metric))) is not None:
            self.metric_at[at_s] = value
        if event.get(EXAMPLES) and not (self.examples and event.get("initial")):
            self.examples = event[EXAMPLES]
        index = bisect_right(self.evaluated, at_s, key=lambda one: one.at_s)
        self.evaluated.insert(index, Evaluated(at_s, tokens, loss))

    def on_round_open(self, event: Event) -> None:
        if self._opened_s is not None:
            self.round_gaps.add((event["t_s"], event["t_s"] - self._opened_s))
        self._opened_s = event["t_s"]

    def on_merge(self, event: Event) -> None:
        at_s, members, weights = event["t_s"], event["contributors"], event.get("weights") or ()
        self._versions[event["fragment"]] = event["version"][1]
        lowest = min(self._versions.values()) if len(self._versions) >= len(self.elements) else 0
        self.versions.add((at_s, lowest, max(self._versions.values())))
        self.contributors.add((at_s, len(members)))
        self.durations.add((at_s, event["quorum_s"] or 0.0, event["grace_s"] or 0.0))
        if self.contributors.added > MOST_MARKED * self.marked_every:
            self.marked_every *= 2
            for marks in self.contributed.values():
                marks[:] = [mark for mark in marks if mark[1] % self.marked_every == 0]
        total = sum(weights)
        for learner, weight in zip(members, weights, strict=False):
            self.shares[learner] += weight / total if weight else 0.0
        agreement = finite(event["agreement"])
        if agreement is not None and len(members) > 1:
            self.agreements.add((at_s, agreement))
            self._agreement_sum += agreement
        for name, value in event.get("logged", {}).items():
            if finite(value) is not None:
                logged_sum, count = self._logged.get(name, (0.0, 0))
                self._logged[name] = (logged_sum + value, count + 1)
        drop_oldest(self._logged, MOST_LOGGED)

    def on_all_reduce(self, event: Event) -> None:
        self.versions.add((event["t_s"], event["step"], event["step"]))
        self.contributors.add((event["t_s"], len(event["members"])))
        self.durations.add((event["t_s"], event["compute_s"], event["reduce_s"]))

    def on_contribution(self, event: Event) -> None:
        self._uploads[event.get("bits") or 0] += 1
        if event["verdict"] == "accepted" and event["round"] % self.marked_every == 0:
            self.contributed[event["learner"]].append((event["t_s"], event["round"]))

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
        learner = event["learner"]
        self.shares[FORGOTTEN] += self.shares.pop(learner, 0.0)
        shown = (self.train_losses, self.contributed, self.links)
        for kept in (*shown, self._states, self._wire, self._steps):
            kept.pop(learner, None)

    # ------------------------------------------------------------------ what learners did

    def lanes(self) -> dict[str, list[Span]]:
        """The spans of each learner; the last one lasts until the end of the tape."""
        return {
            learner: [
                Span(since_s, max(since_s, until_s), state)
                for (since_s, state), (until_s, _) in pairwise([*states, (self.end_s, None)])
                if state is not None
            ]
            for learner, states in sorted(self._states.items(), key=_numbers_first)
        }

    def on_state(self, event: Event) -> None:
        state, states = SHOWN_AS.get(event["state"]), self._states[event["learner"]]
        since_s, present = states[-1] if states else (0.0, None)
        if present == AWAY and state is None:
            return  # a learner that was lost is away until its next step
        at_s, began_s = event["t_s"], finite(event.get("first_step_started_s"))
        if state == STEPPING and began_s is not None and began_s >= since_s:
            at_s = began_s  # of its first step; after a pause that lies further back
        self._enter(event["learner"], at_s, state)

    def on_dead(self, event: Event) -> None:
        self._enter(event["learner"], event["t_s"], AWAY)

    def on_leave(self, event: Event) -> None:
        self._enter(event["learner"], event["t_s"], None)

    def _enter(self, learner: str, at_s: float, state: str | None) -> None:
        states = self._states[learner]
        if not states or states[-1][1] != state:
            states.append((at_s, state))
        if state == STEPPING and (self.first_step_s is None or at_s < self.first_step_s):
            self.first_step_s = at_s
        if len(states) > MOST_OWN_ROWS:  # the shortest span is too thin to be drawn anyway
            index = min(range(1, len(states) - 1), key=lambda i: states[i + 1][0] - states[i][0])
            del states[index]
            if states[index][1] == states[index - 1][1]:
                del states[index]

    # ------------------------------------------------------------------ bytes

    def on_join(self, event: Event) -> None:
        learner = event["learner"]
        if self._is_resuming and event.get("cause") == "re-attach" and not event.get("former"):
            self.stops.pop()  # The learners have trained on, so only the syncer was away.
        self._is_resuming = False
        _ = self._states[learner]  # it has a lane, also if it never makes a step
        self._wire[learner][self._epoch, event["generation"]] = (event["t_s"], 0, 0)
        drop_oldest(self._wire[learner], MOST_PROCESSES)

    def on_learner_stats(self, event: Event) -> None:
        learner, loss = event["learner"], finite(event.get("loss"))
        if loss is not None and self._steps.get(learner) != event["step"]:
            self._steps[learner] = event["step"]
            if learner not in self.train_losses:
                self.train_losses[learner] = Downsampled(MOST_OWN_ROWS, "mean")
            point = event["t_s"], loss
            self.train_losses[learner].add(point)
            self.mean_train_loss.add(point)
            self.first_train_loss = min(point, self.first_train_loss or point)
        wire, connection = self._wire[learner], (self._epoch, event["generation"])
        up, down = event.get("bytes_up") or 0, event.get("bytes_down") or 0
        since_s, up_before, down_before = wire.get(connection, (event["t_s"], 0, 0))
        wire[connection] = (event["t_s"], up, down)
        if up > up_before or down > down_before:
            self.transfers.add((since_s, event["t_s"], up - up_before, down - down_before))

    def sent(self, times_s: ndarray) -> tuple[ndarray, ndarray]:
        """Bytes that all learners had sent (up) and received (down) at these times.

        Learners report theirs about every two seconds; what was sent between two reports is spread
        evenly.
        """
        import numpy as np

        up, down = np.zeros(len(times_s)), np.zeros(len(times_s))
        for from_s, to_s, more_up, more_down in self.transfers:
            share = np.interp(times_s, (from_s, to_s), (0.0, 1.0))
            up += share * more_up
            down += share * more_down
        return up, down

    def byte_rates(self) -> tuple[ndarray, ...]:
        """Edges of bins in s, and the bytes per second up and down in each."""
        import numpy as np

        last_s = max((to_s for _, to_s, *_ in self.transfers), default=0.0)
        width_s = max(LEAST_BIN_S, last_s / MOST_BINS)
        edges = np.arange(0.0, last_s + width_s, width_s)
        return edges, *(np.diff(count) / width_s for count in self.sent(edges))
