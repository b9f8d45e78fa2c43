"""The learners of a run: their processes, steps, times and bytes.

All times are in seconds since the run's start, by the syncer's clock. Of a learner's old processes,
and of learners that are gone for good, only sums are kept.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

from dd_lightning.records.bounded import drop_oldest
from dd_lightning.records.follower import savable
from dd_lightning.records.tape import Event, Observer, finite

MEASURED = (  # by each learner itself; the newest value stands in the summary
    "step_seconds_p50",
    "step_seconds_p99",
    "rtt_ms_p50",
    "rho",
    "boundary_ms_p50",
    "boundary_ms_p99",
)
MOST_PROCESSES = 16  # of a learner that are kept one by one, and as many connections
Interval = tuple[float, float]


@savable
@dataclass(slots=True)
class Incarnation:
    """One process of a learner, from its start to its end."""

    first_step_s: float | None = None  # when its first step began; None: it finished none
    last_step: int = 0  # the learner's own count, which goes on from its checkpoint, if any
    uncounted: int = 0  # steps of earlier processes that this count lacks, less those it skipped
    last_step_s: float | None = None  # the earliest time at which the tape knows of `last_step`
    last_sign_s: float = 0.0  # when the process was last heard of
    seconds_stepping: float = 0.0
    odometer: int = 0  # tokens processed
    finished: bool = False

    @property
    def interval(self) -> Interval:
        """From its first step to its last. Only a process that finished a step has one."""
        assert self.first_step_s is not None and self.last_step_s is not None
        return self.first_step_s, self.last_step_s


@savable
@dataclass(slots=True)
class Life:
    """What the tape says of one learner, over all its processes and connections."""

    joins: int = 0
    first_join_s: float = 0.0
    planned: bool = True
    strategy: str = "unknown"
    ranks: int = 1
    steps_unreported_max: int = 0
    loss: float | None = None  # mean of its last 20 steps
    measured: dict[str, float | None] = field(default_factory=lambda: dict.fromkeys(MEASURED))
    incarnations: dict[str, Incarnation] = field(default_factory=dict)
    earlier: Incarnation = field(default_factory=Incarnation)  # sums of the processes before those
    earlier_alive_s: float = 0.0
    wire_bytes: dict[str, int] = field(default_factory=lambda: {"up": 0, "down": 0})
    # by connection (epoch of the syncer, generation of the learner):
    names: dict[tuple[int, int], str] = field(default_factory=dict)  # of the incarnation
    wire: dict[tuple[int, int], dict[str, int]] = field(default_factory=dict)  # bytes up, down

    @property
    def stepped(self) -> list[Incarnation]:
        """The processes that finished a step, in order."""
        return [
            process for process in self.incarnations.values() if process.first_step_s is not None
        ]

    @property
    def steps(self) -> int:
        """Inner steps made, also those after the last checkpoint of a process that was killed."""
        return self.newest.last_step + self.newest.uncounted

    @property
    def newest(self) -> Incarnation:
        """The last process that finished a step."""
        return self.stepped[-1] if self.stepped else self.earlier

    @property
    def odometer(self) -> int:
        """Tokens processed, repeated ones included."""
        return sum(process.odometer for process in (self.earlier, *self.incarnations.values()))

    @property
    def seconds_stepping(self) -> float:
        """Time spent in inner steps."""
        return sum(
            process.seconds_stepping for process in (self.earlier, *self.incarnations.values())
        )

    def allocated_s(self, start_s: float, end_s: float, pauses: Iterable[Interval] = ()) -> float:
        """Return the time in which it could have made steps, as `Times.allocated` defines it."""
        if self.stepped and list(self.incarnations.values())[-1].finished:
            _, end_s = self.stepped[-1].interval
        return unpaused_s(max(start_s, self.first_join_s), end_s, pauses)


@savable
@dataclass(slots=True)
class Forgotten:
    """Sums over the learners that are gone for good."""

    learners: int = 0
    joins: int = 0
    steps: int = 0
    seconds_stepping: float = 0.0
    planned: int = 0  # these and their times count for the goodput
    planned_stepping_s: float = 0.0
    planned_allocated_s: float = 0.0


@savable
class Lives(Observer):
    """Follows every learner of a run."""

    def __init__(self) -> None:
        self.learners = defaultdict[str, Life](Life)
        self.forgotten = Forgotten()
        self.wire_bytes = {"up": 0, "down": 0}  # of all learners
        self._trained: list[Interval] = []  # by processes that are no longer kept
        self._ends_s: list[float] = []  # when the run has ended; a resume may have followed
        self._epoch = 0

    def trained(self) -> list[Interval]:
        """Return the disjoint intervals in which at least one learner was training, in order."""
        kept = [process.interval for life in self.learners.values() for process in life.stepped]
        return _union([*self._trained, *kept])

    def pauses(self) -> list[Interval]:
        """Return the times from the last step before an end to the first step after its resume."""
        gaps = [(before[1], after[0]) for before, after in pairwise(self.trained())]
        return [gap for gap in gaps if any(gap[0] <= end_s <= gap[1] for end_s in self._ends_s)]

    def on_run_end(self, event: Event) -> None:
        self._ends_s.append(event["t_s"])

    def on_syncer_start(self, event: Event) -> None:
        self._epoch = event["epoch"]

    def on_join(self, event: Event) -> None:
        life = self.learners[event["learner"]]
        if not life.joins:
            life.first_join_s = event["t_s"]
        life.joins += 1
        life.planned = bool(event.get("planned", life.planned))
        life.strategy = event.get("strategy", life.strategy)
        life.ranks = event.get("ranks", life.ranks)
        process = self._process(event)
        if process.first_step_s is None:
            # A cut (`former`) and a data-parallel run (no `step`) go back as a whole.
            process.uncounted = life.newest.uncounted
            if "step" in event and not event.get("former"):
                process.uncounted += max(0, life.newest.last_step - event["step"])
            elif "step" not in event:  # an elastic one went on without this member
                process.uncounted -= max(0, event.get("state_step", 0) - life.newest.last_step)
        if event.get("former") in life.incarnations:
            # restored from a cut: the new process carries the count of the former one on
            life.incarnations[event["former"]].odometer = 0
        self._sum_old_processes(life, MOST_PROCESSES)

    def on_forgotten(self, event: Event) -> None:
        if (life := self.learners.get(event["learner"])) is None:
            return  # a restarted syncer forgets it a second time
        total = self.forgotten
        total.learners += 1
        total.joins += life.joins
        total.steps += life.steps
        total.seconds_stepping += life.seconds_stepping
        if life.planned:
            total.planned += 1
        if life.planned and (trained := self.trained()):
            last_sign_s = max(process.last_sign_s for process in life.incarnations.values())
            total.planned_stepping_s += life.seconds_stepping
            total.planned_allocated_s += life.allocated_s(trained[0][0], last_sign_s, self.pauses())
        self._sum_old_processes(life, keep=0)
        del self.learners[event["learner"]]

    def _sum_old_processes(self, life: Life, keep: int) -> None:
        """Fold all but a learner's newest `keep` processes into its sums."""
        drop_oldest(life.names, keep)
        drop_oldest(life.wire, keep)
        for process in drop_oldest(life.incarnations, keep):
            life.earlier.odometer += process.odometer
            life.earlier.seconds_stepping += process.seconds_stepping
            if process.first_step_s is not None:
                life.earlier.last_step = process.last_step
                life.earlier.uncounted = process.uncounted
                life.earlier_alive_s += max(0.0, process.last_sign_s - process.first_step_s)
                self._trained = _union([*self._trained, process.interval])

    def on_state(self, event: Event) -> None:
        process = self._process(event)
        if event["state"] == "training" and process.first_step_s is None:
            began_s = finite(event.get("first_step_started_s"))
            process.first_step_s = event["t_s"] if began_s is None else began_s
            process.last_step_s = event["t_s"]
        if event["state"] == "finishing":
            process.finished = True
        if event["state"] not in ("lost", "paused"):  # the syncer may have set these by itself
            self._made_steps(event, event["t_s"])

    def on_learner_stats(self, event: Event) -> None:
        life = self.learners[event["learner"]]
        reported_s = finite(event.get("last_report_s"))
        process = self._made_steps(event, event["t_s"] if reported_s is None else reported_s)
        process.seconds_stepping = max(
            process.seconds_stepping, event.get("seconds_stepping") or 0.0
        )
        unreported = event.get("steps_unreported_max", 0)
        life.steps_unreported_max = max(life.steps_unreported_max, unreported)
        for name in MEASURED:
            if (value := finite(event.get(name))) is not None:
                life.measured[name] = value
        if (loss := finite(event.get("loss"))) is not None:
            life.loss = loss
        wire = life.wire.setdefault((self._epoch, event["generation"]), {"up": 0, "down": 0})
        for way, before in wire.items():
            wire[way] = max(before, event.get(f"bytes_{way}") or 0)
            life.wire_bytes[way] += wire[way] - before
            self.wire_bytes[way] += wire[way] - before

    def on_contribution(self, event: Event) -> None:
        self._heard(event, event["t_s"])

    on_apply = on_learner_checkpoint = on_contribution

    def on_leave(self, event: Event) -> None:
        process = self._heard(event, event["t_s"])
        process.finished = process.finished or event["cause"] == "finished"

    def _process(self, event: Event) -> Incarnation:
        """The process that an event is about."""
        life = self.learners[event["learner"]]
        connection = (self._epoch, event["generation"])
        # members of a data-parallel run have no names: each process is a generation
        name = event.get("incarnation") or life.names.get(connection) or str(connection)
        life.names[connection] = name
        if name not in life.incarnations:
            life.incarnations[name] = Incarnation(uncounted=life.newest.uncounted)
        return life.incarnations[name]

    def _heard(self, event: Event, at_s: float) -> Incarnation:
        process = self._process(event)
        process.last_sign_s = max(process.last_sign_s, at_s)
        process.odometer = max(process.odometer, event.get("odometer") or 0)
        return process

    def _made_steps(self, event: Event, at_s: float) -> Incarnation:
        """The learner has said at `at_s` how many steps it had done."""
        process = self._heard(event, at_s)
        step = event.get("step")
        if step is not None and process.last_step_s is not None:
            if step > process.last_step:
                process.last_step = step
                process.last_step_s = at_s
            elif step == process.last_step:
                process.last_step_s = min(process.last_step_s, at_s)
        return process


class Times(NamedTuple):
    """How a run used its time, in seconds, from the first step's start to the last one's end."""

    window: float  # its length, without the pauses before resumes, which are allocated to nobody
    alive: dict[str, float]  # by learner, from each process's first step to its last sign of life
    # Sum over planned learners. Each is allocated from the window's start, or from its join if that
    # was later, to its own last step if it finished, else to the window's end. One that never came
    # is allocated all of it, and one that was forgotten only until its last sign of life.
    allocated: float
    stepping: float  # time that planned learners spent in steps, added up
    covered: float  # in which at least one learner was training


def times(lives: Lives, planned: int | None) -> Times:
    """The times of a run that was planned with so many learners; None: with those that came."""
    trained = lives.trained()
    gone = lives.forgotten
    start, end = (trained[0][0], trained[-1][1]) if trained else (0.0, 0.0)
    alive = {
        name: life.earlier_alive_s
        + sum(
            max(0.0, min(process.last_sign_s, end) - process.interval[0])
            for process in life.stepped
        )
        for name, life in lives.learners.items()
    }
    counted = [life for life in lives.learners.values() if life.planned]
    never_came = max(0, (planned or 0) - len(counted) - gone.planned)
    pauses = lives.pauses()
    window = unpaused_s(start, end, pauses)
    allocated = gone.planned_allocated_s + never_came * window
    for life in counted:
        allocated += life.allocated_s(start, end, pauses)
    covered = sum(until_s - since_s for since_s, until_s in trained)
    stepping = gone.planned_stepping_s + sum(life.seconds_stepping for life in counted)
    return Times(window, alive, allocated, stepping, covered)


def unpaused_s(start_s: float, end_s: float, pauses: Iterable[Interval]) -> float:
    """Return the seconds between two moments that lie in no pause."""
    overlaps = (min(end_s, until_s) - max(start_s, since_s) for since_s, until_s in pauses)
    return max(0.0, end_s - start_s - sum(overlap for overlap in overlaps if overlap > 0))


def _union(intervals: Iterable[Interval]) -> list[Interval]:
    united: list[Interval] = []
    for since_s, until_s in sorted(intervals):
        if united and since_s <= united[-1][1]:
            united[-1] = united[-1][0], max(until_s, united[-1][1])
        else:
            united.append((since_s, max(since_s, until_s)))
    return united
