"""The search that tunes every method of the benchmark: one space, and one limit on the trials."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from stored_runs import Overrides, StoredRuns

RESULTS = Path(__file__).resolve().parents[2] / "docs" / "results" / "tuning_runs.jsonl"
TRIALS = 8
TUNING = {"condition": "good_links", "seed": 11, "task.data.validation_half": "tune"}
RATE = "task.module.optimizer.lr"
MUON_MOMENTUM = "task.module.optimizer.muon_momentum"
OUTER_RATE = "algorithm.outer.lr"
OUTER_MOMENTUM = "algorithm.outer.momentum"
SPACE: dict[str, Sequence[float]] = {
    RATE: (0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256),
    OUTER_RATE: (0.2, 0.3, 0.45, 0.67, 1.0, 1.5, 2.25, 3.4),
    OUTER_MOMENTUM: (0.0, 0.2, 0.44, 0.6, 0.75, 0.9),
    MUON_MOMENTUM: (0.0, 0.3, 0.6, 0.8, 0.95, 0.98),
}
Point = dict[str, float]


def search(
    loss_at: Callable[[Point], float | None],
    start: Point,
    trials: int = TRIALS,
    space: Mapping[str, Sequence[float]] = SPACE,
) -> list[tuple[float, Point]]:
    """Return the trials of a coordinate search, best first; none if `loss_at` lacks one of them.

    The settings take turns, and each trial moves one of them from the best point to its next
    value. The search ends early if all neighbours of the best point are worse. A search with more
    trials begins with the same ones, so it can continue from stored runs.
    """
    found: list[tuple[float, Point]] = []
    names = list(start)
    point = start
    for _ in range(trials):
        if (loss := loss_at(point)) is None:
            return []
        found = sorted([*found, (loss, point)], key=lambda trial: trial[0])
        tried = [point for _, point in found]
        untried = [
            (name, neighbour)
            for name in names
            for neighbour in _neighbours(tried[0], name, space[name])
            if neighbour not in tried
        ]
        if not untried:
            break
        # values that a setting has not had yet come before those that have lost elsewhere
        name, point = min(untried, key=lambda n: any(trial[n[0]] == n[1][n[0]] for trial in tried))
        names.append(names.pop(names.index(name)))
    return found


def _neighbours(point: Point, name: str, values: Sequence[float]) -> Iterator[Point]:
    place = values.index(point[name])
    return (
        point | {name: values[neighbour]}
        for neighbour in (place + 1, place - 1)
        if 0 <= neighbour < len(values)
    )


@dataclass(frozen=True)
class Method:
    """A file of `conf/method`: where its search starts, and what is set to compare it fairly."""

    start: Point
    fixed: Overrides


# The rivals' outer step starts at one for a short run: the papers' suit far longer runs.
OUTER = {OUTER_RATE: 0.67, OUTER_MOMENTUM: 0.44}
ADAMW = {RATE: 0.008}
MUON = {RATE: 0.032, MUON_MOMENTUM: 0.8}
LOW_DECAY = {"task.module.optimizer.weight_decay": 0.025}  # a quarter of the task's
_SAME_H: dict[str, object] = {"algorithm.sync_every": 12}
_STREAMED = _SAME_H | {"algorithm.fragments": 12}  # their presets have 4 bits already
METHODS = {
    "one_machine": Method(MUON | {RATE: 0.064}, LOW_DECAY),
    "one_machine_2x": Method(MUON | {RATE: 0.064}, LOW_DECAY),
    "one_machine_4x": Method(MUON, LOW_DECAY),
    "one_machine_8x": Method({RATE: 0.016, MUON_MOMENTUM: 0.95}, LOW_DECAY),
    "data_parallel_muon": Method(MUON, {}),
    "decoupled_muon": Method(MUON, {}),
    "muloco": Method(MUON | OUTER, _SAME_H | {"algorithm.codec": "int4"}),
    "data_parallel": Method(ADAMW, {}),
    "decoupled": Method(ADAMW, {}),
    "paper": Method(ADAMW | OUTER, _STREAMED),
    "streaming": Method(ADAMW | OUTER, _STREAMED),
    "diloco": Method(ADAMW | OUTER, _SAME_H),
    "isoloco": Method(ADAMW | OUTER | {OUTER_RATE: 1.5}, _SAME_H),  # its merge shortens updates
    "sparseloco": Method(ADAMW | {OUTER_RATE: 1.0, OUTER_MOMENTUM: 0.0}, _SAME_H),
    "local_sgd": Method(ADAMW, _SAME_H),  # with a tuned outer step it would be `diloco`
}


def trials_of(
    name: str, runs: StoredRuns, method: Method | None = None
) -> list[tuple[float, Point]]:
    """Return a method's trials, best first; none if `runs` lacks one and does not make it.

    Args:
        method: another search than the benchmark's.
    """
    method = method or METHODS[name]
    common = {"experiment": "benchmark", "method": name, "evaluate.points": 0, **TUNING}
    return search(lambda point: runs.loss({**common, **method.fixed, **point}), method.start)
