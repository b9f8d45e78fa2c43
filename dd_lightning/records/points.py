"""What loggers show of a run: points of curves, notes in words, settings and tags.

All of it is made from tape events and the run's configuration; nothing here knows a logger.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Any

from dd_lightning.records.faults import describe_fault
from dd_lightning.records.follower import savable
from dd_lightning.records.lives import times
from dd_lightning.records.record import RunRecord
from dd_lightning.records.tape import Event, Observer, finite

# What the steps of a curve count
INNER_STEP, ROUND, SECOND, TOKENS = "inner_step", "round", "second", "tokens_merged"

EXPERIMENT = "dd_lightning"  # name of the experiment where none is given
SWEPT = "swept"  # among a logger's settings: the launcher adds what a sweep has varied
LEAST_INTERVAL_S = 2.0
TOGETHER_S = 0.5  # the syncer writes the figures of all learners within this time

Context = Mapping[str, str | int]  # tells curves of one name apart: {"learner": "0"}
VALIDATION: Context = {"subset": "validation"}
TRAIN: Context = {"subset": "train"}  # of what a learner's module logs
# Each evaluation also has these points, which a dashboard can take as its x axis.
SECONDS_AXIS, BYTES_AXIS = "run_seconds", "bytes_sent"
SYNCER: Context = {"process": "syncer"}


@dataclass(frozen=True, slots=True)
class Point:
    """One point of a curve."""

    name: str
    value: float
    step: int
    axis: str  # what `step` counts
    context: Context = field(default_factory=dict)
    run_step: int = 0  # for a logger whose charts all have the same x axis


@savable
class Points(Observer):
    """Turns the events of a run, in their order, into points.

    A curve gets at most one point per `LEAST_INTERVAL_S` of the run's own time, so that a dashboard
    costs the same however fast rounds are. Evaluations and faults are always shown.

    Args:
        record: what came before, if the first event is not the run's first.
        thins: False gives every point.
    """

    def __init__(self, record: RunRecord | None = None, thins: bool = True) -> None:
        self.record = record or RunRecord()
        self.now_s = 0.0  # time of the newest event
        self._thins = thins
        self._found: list[Point] = []  # by the present event
        self._drawn_s: dict[tuple[Any, ...], float] = {}  # when a curve got its last point
        self._progress: dict[str, Event] = {}  # by learner: stats of its newest step
        self._training: set[str] = set()
        self._stats_s = -inf
        self._run_step = 0  # of the present event

    def of(self, event: Event) -> list[Point]:
        """The points that `event` adds."""
        self.now_s = max(self.now_s, event["t_s"])
        if event["event"] == "learner_stats":
            self._before_stats(event["t_s"])
        self.record.feed(event)
        self._run_step = self.record.series.run_steps.of(event)
        self.feed(event)
        is_shown = not self._thins or event["event"] in ("evaluation", "fault", "run_end")
        found, self._found = self._found, []
        return [point for point in found if is_shown or self._is_due(point)]

    def _is_due(self, point: Point) -> bool:
        curve = (point.name, *point.context.items())
        last_s = self._drawn_s.get(curve)
        if last_s is not None and self.now_s - last_s < LEAST_INTERVAL_S:
            return False
        self._drawn_s[curve] = self.now_s
        return True

    def _add(self, axis: str, step: float, context: Context, /, **values: Any) -> None:
        """A point for each value that is a finite number."""
        for name, value in values.items():
            if (number := finite(value)) is not None:
                self._found.append(Point(name, number, int(step), axis, context, self._run_step))

    def on_run_end(self, event: Event) -> None:
        self._add_goodput()

    def _before_stats(self, t_s: float) -> None:
        """Add the goodput between two rounds of reports: within one, the others would seem idle."""
        is_first, self._stats_s = t_s - self._stats_s > TOGETHER_S, t_s
        drawn_s = self._drawn_s.get(("goodput", *SYNCER.items()), -inf)
        if is_first and self.now_s - drawn_s >= LEAST_INTERVAL_S:
            self._add_goodput()  # only when it is due: it looks at all learners

    def _add_goodput(self) -> None:
        """Of the run so far, as the summary defines it."""
        reader = self.record.reader
        clock = times(reader.lives, reader.config.get("learners"))
        if clock.allocated > 0 and clock.stepping > 0:
            self._add(
                SECOND, self.now_s, SYNCER, goodput=min(1.0, clock.stepping / clock.allocated)
            )

    def on_learner_stats(self, event: Event) -> None:
        learner = event["learner"]
        before = self._progress.get(learner)
        if before is None or before["step"] != event["step"]:  # nothing new while it makes no step
            self._progress[learner] = event
            self._add(
                INNER_STEP,
                event["step"],
                {"learner": learner},
                train_loss=event.get("loss"),
                tokens_per_s=_rate(before or event, event),
                rtt_ms=event.get("rtt_ms_p50"),
                step_seconds=event.get("step_seconds_p50"),
                version_gap=event.get("version_gap"),
                learning_rate=event.get("learning_rate"),
            )
            logged = event.get("logged") or {}
            self._add(INNER_STEP, event["step"], {"learner": learner, **TRAIN}, **logged)
        lives = self.record.reader.lives
        for way, total in lives.wire_bytes.items():
            own = lives.learners[learner].wire_bytes[way]
            self._add(SECOND, self.now_s, {"learner": learner}, **{f"bytes_{way}": own})
            self._add(SECOND, self.now_s, SYNCER, **{f"bytes_{way}": total})

    def on_forgotten(self, event: Event) -> None:
        learner = event["learner"]
        self._progress.pop(learner, None)
        self._training.discard(learner)
        for curve in [one for one in self._drawn_s if ("learner", learner) in one]:
            del self._drawn_s[curve]

    def on_contribution(self, event: Event) -> None:
        if event["verdict"] == "accepted":
            context = {"learner": event["learner"]}
            self._add(ROUND, event["round"], context, staleness=event.get("staleness"))

    def on_merge(self, event: Event) -> None:
        number, members = event["round"], event["contributors"]
        names = ("grace_s", "quorum_s", "merge_s", "agreement", "cosine", "outer_norm")
        values = {name: event.get(name) for name in names}
        self._add(
            ROUND, number, {"fragment": event["fragment"]}, contributors=len(members), **values
        )
        tokens = event.get("tokens_merged")
        self._add(ROUND, number, SYNCER, tokens_merged=tokens, run_seconds=event["t_s"])
        weights = event.get("weights") or ()
        for learner, weight in zip(members, weights, strict=False):
            share = weight / sum(weights) if sum(weights) > 0 else None
            self._add(ROUND, number, {"learner": learner}, weight=weight, weight_share=share)
        for learner, norm in (event.get("norms") or {}).items():
            self._add(ROUND, number, {"learner": learner}, contribution_norm=norm)
        self._add(ROUND, number, {"subset": "merge"}, **event.get("logged", {}))

    def on_state(self, event: Event) -> None:
        self._count_training(event, event["state"] in ("training", "finishing"))

    def on_dead(self, event: Event) -> None:
        self._count_training(event, False)

    on_leave = on_dead

    def _count_training(self, event: Event, is_training: bool) -> None:
        (self._training.add if is_training else self._training.discard)(event["learner"])
        self._add(SECOND, self.now_s, SYNCER, learners_training=len(self._training))

    def on_fault(self, event: Event) -> None:
        if event["fired"] is not None:
            self._add(SECOND, event["t_s"], SYNCER, faults=self.record.series.faults.num_fired)

    def on_all_reduce(self, event: Event) -> None:
        """A step of a data-parallel run."""
        times = {name: event[name] for name in ("compute_s", "reduce_s")}
        self._add(INNER_STEP, event["step"], SYNCER, members=len(event["members"]), **times)

    def on_evaluation(self, event: Event) -> None:
        tokens = 0 if event.get("initial") else event.get("tokens_merged") or 0
        self._add(TOKENS, tokens, VALIDATION, validation_loss=event["loss"], **event["metrics"])
        at_s = finite(event.get("checkpoint_t_s"))
        if at_s is not None:
            import numpy as np

            series = self.record.series
            sent = float(np.sum(series.traffic.sent(np.array([at_s]))))
            axes = {SECONDS_AXIS: series.running_s(at_s), BYTES_AXIS: sent}
            self._add(TOKENS, tokens, VALIDATION, **axes)


def flat_name(name: str, context: Context) -> str:
    """A curve's name where there are no contexts: `bytes_up/learner 0`."""
    parts = [
        str(value) if key in ("subset", "process") else f"{key} {value}"
        for key, value in context.items()
    ]
    return "/".join((name, *parts))


def _rate(before: Event, now: Event) -> float | None:
    """Tokens a second; a learner that was started again counts its tokens from 0."""
    then_s, now_s = (one.get("last_report_s") or one["t_s"] for one in (before, now))
    elapsed_s, tokens = now_s - then_s, now["odometer"] - before["odometer"]
    return tokens / elapsed_s if elapsed_s > 0 and tokens >= 0 else None


# --- Notes ----------------------------------------------------------------------------------------


def describe(event: Event) -> str:
    """What a reader of the curves should know of `event`, or ""."""
    make = _DESCRIPTIONS.get(event["event"])
    return make(event) if make else ""


_DESCRIPTIONS = {
    "join": lambda e: f"learner {e['learner']} joined ({e['state_from']})",
    "dead": lambda e: f"learner {e['learner']} lost ({e['cause']})",
    "leave": lambda e: f"learner {e['learner']} left ({e['cause']})",
    "syncer_start": lambda e: f"syncer restarted (start {e['epoch']})" if e["epoch"] > 1 else "",
    "rewind": lambda e: f"back to step {e['step']}, {e['steps_lost']} lost ({e['cause']})",
    "fault": describe_fault,
    "warning": lambda e: e["text"],
    "note": lambda e: e["text"],
    "run_end": lambda e: f"run {e['status']}",
}


# --- Settings and tags ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RunInfo:
    """What a writer is told of the run before its first point."""

    run_id: str
    folder: Path
    began_wall_s: float  # with it a run in virtual time gets plausible dates
    config: Mapping[str, Any] = field(default_factory=dict)
    settings: Mapping[str, Any] = field(default_factory=dict)  # of the logger itself

    @property
    def name(self) -> str:
        """What the logger calls the run."""
        return str(self.settings.get("name") or f"{self.folder.name} {self.run_id}")

    @property
    def hparams(self) -> dict[str, Any]:
        """The settings by which it is compared with other runs."""
        return hparams_of(self.config, self.settings.get(SWEPT))

    @property
    def tags(self) -> list[str]:
        """By which runs that belong together are found."""
        own = self.settings.get("experiment") or self.settings.get("project")
        return tags_of(self.config, own or EXPERIMENT)


def hparams_of(config: Mapping[str, Any], swept: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """The settings by which runs are compared in a logger's table, without those that are null.

    Args:
        swept: the settings that a sweep has varied, by their short names.
    """
    algorithm = config.get("algorithm") or {}
    names = ("preset", "merge", "codec", "sync_every", "fragments", "quorum", "grace_cap", "outer")
    found = {name: config.get(name) for name in ("mode", "learners", "seed")}
    found |= {name: _name(config.get(name)) for name in ("task", "network", "chaos")}
    found |= {name: _name(algorithm.get(name)) for name in names}
    trainer, budget = config.get("trainer") or config, config.get("budget") or {}
    found |= {"max_steps": trainer.get("max_steps"), "budget_tokens": budget.get("tokens")}
    found |= swept or {}
    return {name: value for name, value in found.items() if value is not None}


def tags_of(config: Mapping[str, Any], experiment: str) -> list[str]:
    """Tags such as `network=us_eu`, the same for runs that belong together."""
    found = {"experiment": experiment}
    found |= {name: _name(config.get(name)) for name in ("task", "algorithm", "network", "chaos")}
    found["mode"] = config.get("mode")
    return [f"{name}={value}" for name, value in found.items() if value is not None]


def site_of(config: Mapping[str, Any], learner: str) -> str | None:
    """Return a learner's region in an emulated network; None if all are in one place.

    At real sites a learner has its site's name already.
    """
    network, launcher = config.get("network") or {}, config.get("launcher") or {}
    regions = network.get("regions") or ()
    if len(regions) < 2 or not learner.isdecimal() or launcher.get("name", "local") != "local":
        return None
    regions = network.get("learner_regions") or regions
    return str(regions[int(learner) % len(regions)])


def _name(value: Any) -> Any:
    """What a setting is called in a table: a class by its name, a group by its own `name`."""
    if not isinstance(value, Mapping):
        return value
    if "_target_" in value:
        return value["_target_"].rpartition(".")[2]
    return value.get("name", value.get("preset"))
