"""The paper's system results (arXiv 2604.21428), simulated: goodput under failures, learners of
unequal speed, and temporary chips."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.lab.simulate.goodput import (
    INFINITY,
    FleetParameters,
    FleetRow,
    RoundRules,
    simulate_fleet,
    simulate_rounds,
)

# -------------------------------------------------------------------------------------------------
# Goodput under failures.


CHIPS = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
# Goodput in percent, by (learners, elastic) and CHIPS.
PAPER: dict[tuple[int, bool], tuple[int, ...]] = {
    (1, False): (72, 57, 38, 27, 18),
    (1, True): (88, 80, 69, 58, 40),
    (2, True): (94, 88, 80, 70, 54),
    (4, True): (96, 93, 89, 82, 73),
    (8, True): (98, 96, 94, 88, 80),
    (16, True): (99, 98, 96, 93, 86),
}


def paper_rows(parameters: FleetParameters, seed: int) -> list[FleetRow]:
    """The paper's whole table, simulated."""
    return [
        simulate_fleet(learners, chips, elastic, parameters, seed)
        for learners, elastic in PAPER
        for chips in CHIPS
    ]


def paper_value(row: FleetRow) -> int:
    """What the paper has for this row."""
    return PAPER[row.learners, row.elastic][CHIPS.index(row.chips)]


def errors(rows: list[FleetRow]) -> tuple[float, float]:
    """(mean, largest) absolute difference to the paper, in points."""
    found = [abs(row.goodput - paper_value(row)) for row in rows]
    return sum(found) / len(found), max(found)


# -------------------------------------------------------------------------------------------------
# Learners of unequal speed.


SPEEDS = (1.0,) * 4 + (1 / 1.18,) * 4  # four learners, and four that are 18% slower
UNEQUAL_ROUNDS = 5_000
ROUND_GRACE = 0.5  # of a round


def heterogeneous(jitter: float, seed: int) -> dict[str, dict[str, float]]:
    """Goodput in percent and contributors of a round, by quorum and grace."""
    cases = {  # and the paper's goodput
        "K=8, wait: overlap": (RoundRules(None, "overlap", 0.0, 1.0, SPEEDS), 84),
        "K=1, wait: never": (RoundRules(1, "never", 0.0, 1.0, SPEEDS), 100),
        "K=1, grace, wait: never": (RoundRules(1, "never", ROUND_GRACE, 1.0, SPEEDS), 100),
    }
    found = {}
    for name, (rules, paper) in cases.items():
        rounds = simulate_rounds([()] * len(SPEEDS), rules, jitter, UNEQUAL_ROUNDS, seed)
        found[name] = {
            "goodput": 100 * sum(rounds.stepping) / len(SPEEDS),
            "contributors": rounds.contributors,
            "paper": paper,
        }
    return found


# -------------------------------------------------------------------------------------------------
# Temporary chips: how long a fixed amount of work takes as capacity comes and goes.
#
# Decoupled, temporary chips are learners of their own: they add their rate, and lose only their own
# work when they are taken away. Data-parallel, every chip takes part in every step.


# (from when on, temporary chips as a share of the permanent ones); times are relative to the run
# without temporary chips.
Capacity = Sequence[tuple[float, float]]
SCAVENGED_FROM = 0.5
# Wall time (decoupled, data-parallel) by temporary chips, relative to the run without them.
SCAVENGING = {
    0.0: (1.00, 1.00),
    0.25: (0.90, 1.07),
    0.5: (0.83, 1.09),
    1.0: (0.75, 1.02),
    3.0: (0.62, 0.80),
}
# Work that data-parallel repeats per unit of work and temporary share: fitted to the paper's +25%
# alone, so that its other three capacities are predictions.
REPEATED = 2.125


def data_parallel_slowdown(extra: float, repeated: float = REPEATED) -> float:
    """Of a step of elastic data-parallel with temporary chips, relative to their number.

    Temporary chips are preempted at a rate that grows with their number, r·extra. Each time all
    chips stop, reconfigure and repeat the c steps since the last checkpoint. The global batch is
    fixed (the rule that keeps the loss curve), so that a step, and with it what is repeated, takes
    1/(1 + extra) of its time without them: slowdown 1 + r·c·extra/(1 + extra).
    """
    return 1 + repeated * extra / (1 + extra)


def wall_time(capacity: Capacity, slowdown: Callable[[float], float] = lambda extra: 1.0) -> float:
    """Wall time of the work that takes 1 without temporary chips.

    Raises:
        ValueError: a share below 0, or times that do not rise from 0.
    """
    times = [at for at, _ in capacity]
    rising = all(before < after for before, after in pairwise((*times, INFINITY)))
    extras = all(0 <= extra < INFINITY for _, extra in capacity)
    if not extras or not rising or min(times, default=0.0) < 0:
        raise SettingError(
            f"capacity is {list(capacity)}; allowed: (time, extra) with rising times and extra "
            "from 0."
        )
    now, left, rate = 0.0, 1.0, 1.0
    for at, extra in capacity:
        if left <= (at - now) * rate:
            break
        left -= (at - now) * rate
        now, rate = at, (1 + extra) / slowdown(extra)
    return now + left / rate


def read_capacity(text: str) -> list[tuple[float, float]]:
    """From `0.5:1,0.8:0`: all chips again from the middle on, gone at 0.8.

    Raises:
        ValueError: not of this form.
    """
    try:
        pairs = [part.split(":") for part in text.split(",")]
        return [(float(at), float(extra)) for at, extra in pairs]
    except ValueError:
        raise SettingError(
            f"--scavenge is {text!r}; allowed: time:extra,..., as 0.5:1,0.8:0 (times as a share of "
            "the run without temporary chips, chips as a share of the permanent ones)."
        ) from None


def other_results(parameters: FleetParameters, seed: int) -> dict[str, Any]:
    """Goodput of unequal learners, and wall times with temporary chips, beside the paper's."""
    scavenging = {}
    for extra, (decoupled, data_parallel) in SCAVENGING.items():
        capacity = [(SCAVENGED_FROM, extra)]
        scavenging[f"{extra:g}"] = {
            "decoupled": wall_time(capacity),
            "paper": decoupled,
            "data_parallel": wall_time(capacity, data_parallel_slowdown),
            "paper_data_parallel": data_parallel,
        }
    return {
        "heterogeneous": heterogeneous(parameters.speed_jitter, seed),
        "scavenging": scavenging,
    }
