"""The settings `simulate.*`: how long steps take in virtual time."""

from __future__ import annotations

import csv
import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from dd_lightning.errors import SettingError
from dd_lightning.settings.fields import Positive, Seconds
from dd_lightning.settings.yaml_files import read_text

Times = dict[int | str, Seconds | tuple[Seconds, ...]]  # by learner: a moment, or several


class Simulate(Struct, frozen=True, kw_only=True):
    """These settings say how long things take under `mode=simulate`."""

    step_s: Positive = 0.05
    """The mean seconds of a step, for a learner of speed 1."""
    parameters: Annotated[int, Meta(ge=1, le=10**13)] | None = None
    """Transfers and merges take as long as for a model with this many parameters, such as 1e9. With
    `null`, the task's own size counts, and merges take no time."""
    syncer_cores: Annotated[int, Meta(ge=1, le=256)] = 16
    """The number of cores with which the syncer merges that model."""
    start: Literal["together", "when_ready"] = "together"
    """The planned learners make their first step `together`, or each `when_ready`, as real ones
    do."""
    distribution: Literal["constant", "normal", "lognormal", "exponential"] = "constant"
    """The distribution of the step times: `constant`, `normal`, `lognormal` or `exponential`."""
    jitter: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """The standard deviation of the step times, as a share of their mean."""
    speeds: Annotated[tuple[Positive, ...], Meta(min_length=1)] | None = None
    """The learners' relative speeds, such as `[1, 1, 0.85]`. The list repeats for further
    learners."""
    trace: str | None = None
    """Use measured step times from this file, which has one number of seconds on each line, or from
    the folder of a run with `launcher.step_log=true`."""
    restart_s: Seconds = 4.0
    """A killed learner or syncer is back after this many seconds."""
    joins: Times | None = None
    """Short for faults of the kind `join`: `{4: [60, 300]}` has the seconds at which learner 4
    joins."""
    leaves: Times | None = None
    """Short for faults of the kind `leave`, in the same form."""

    def as_faults(self) -> list[dict[str, Any]]:
        """Return `joins` and `leaves` as entries of `chaos.faults`."""
        return [
            {"kind": kind, "target": learner, "at_s": at_s}
            for kind, by_learner in (("join", self.joins), ("leave", self.leaves))
            for learner, times in (by_learner or {}).items()
            for at_s in (times if isinstance(times, tuple) else [times])
        ]


# -------------------------------------------------------------------------------------------------
# The step log: what each step of a real learner took. A simulated run can replay it.


STEPS = "steps.csv"  # in the learner's folder


@dataclass(frozen=True, slots=True)
class Step:
    """One inner step, from the end of the one before to its own end, boundary included."""

    seconds: float
    boundary_s: float


def read_steps(folder: Path) -> list[list[Step]]:
    """The logged steps of a learner, one list for each process it had; no half-written line."""
    processes: dict[str, list[Step]] = defaultdict(list)
    with open(folder / STEPS, newline="") as file:
        for row in csv.reader(file):
            if len(row) == 3 and row[2]:
                processes[row[0]].append(Step(float(row[1]), float(row[2])))
    return list(processes.values())


# -------------------------------------------------------------------------------------------------
# How long each step of a simulated learner takes.


LEAST_SHARE = 0.05  # of the mean: no drawn step is shorter


@dataclass(frozen=True, slots=True)
class StepTimes:
    """Durations of the steps of all learners, drawn or measured.

    Args:
        trace: measured seconds, which all learners repeat, each from another place on.
        traces: measured seconds, a row for each learner, which it repeats from the start.
    """

    settings: Simulate
    trace: tuple[float, ...] = ()
    traces: tuple[tuple[float, ...], ...] = ()

    @classmethod
    def of_settings(cls, given: Simulate) -> StepTimes:
        """Read the trace, if there is one. Raises SettingError for a wrong one."""
        if given.trace is None:
            if given.distribution == "constant" and given.jitter:
                raise SettingError(
                    f"simulate.jitter is {given.jitter}, which has no effect under "
                    "distribution=constant; choose normal, lognormal or exponential."
                )
            return cls(given)
        path = Path(given.trace)
        return cls(given, traces=_read_run(path)) if path.is_dir() else cls(given, _read_file(path))

    def _speed(self, learner: int) -> float:
        speeds = self.settings.speeds or (1.0,)
        return speeds[learner % len(speeds)]

    def of(self, learner: int, seed: int) -> Iterator[float]:
        """Durations of one learner's steps, without end; the same for the same seed."""
        speed, rng = self._speed(learner), Random(f"{seed}:step:{learner}")
        measured = self.traces[learner % len(self.traces)] if self.traces else self.trace
        position = rng.randrange(len(measured)) if self.trace else 0
        while True:
            if measured:
                yield measured[position] / speed
                position = (position + 1) % len(measured)
            else:
                yield max(LEAST_SHARE, self._draw(rng)) * self.settings.step_s / speed

    def least_s(self, learners: int) -> float:
        """The shortest step of so many learners; 0 where steps are drawn or measured."""
        if self.settings.trace is not None or self.settings.distribution != "constant":
            return 0.0
        return self.settings.step_s / max(map(self._speed, range(learners)))

    def _draw(self, rng: Random) -> float:
        """One duration, as a share of the mean."""
        distribution, jitter = self.settings.distribution, self.settings.jitter
        if distribution == "normal":
            return rng.gauss(1.0, jitter)
        if distribution == "lognormal":
            sigma = math.sqrt(math.log1p(jitter**2))
            return rng.lognormvariate(-(sigma**2) / 2, sigma)
        if distribution == "exponential":  # a fixed part, and a tail that gives the deviation
            return 1 - jitter + (rng.expovariate(1 / jitter) if jitter else 0.0)
        return 1.0


def _read_file(file: Path) -> tuple[float, ...]:
    """Seconds, one a line."""
    if not file.is_file():
        raise SettingError(
            f"simulate.trace is {str(file)!r}; allowed: a file of seconds, one a line, or the "
            "folder of a run with launcher.step_log=true."
        )
    text = read_text(file, 2**26, "seconds")
    try:
        found = tuple(float(line) for line in text.splitlines() if line.strip())
    except ValueError as error:
        raise SettingError(
            f"simulate.trace {file.name}: {error}; give seconds, one a line."
        ) from None
    if not found or not all(0 < value < math.inf for value in found):
        raise SettingError(
            f"simulate.trace {file.name}: allowed: at least one, all seconds above 0."
        )
    return found


def _read_run(folder: Path) -> tuple[tuple[float, ...], ...]:
    """The logged steps of each learner of a run."""
    files = list((folder / "learners").glob(f"*/{STEPS}"))
    if not files:
        raise SettingError(
            f"simulate.trace is {str(folder)!r}, a folder without learners/*/{STEPS}; allowed: "
            "that of a run with launcher.step_log=true, or a file of seconds, one a line."
        )
    files.sort(key=lambda file: (len(file.parent.name), file.parent.name))  # 2 before 10
    found = tuple(
        tuple(step.seconds for process in read_steps(file.parent) for step in process)
        for file in files
    )
    if not all(found):
        raise SettingError(f"simulate.trace {folder.name}: a learner has logged no step.")
    return found
