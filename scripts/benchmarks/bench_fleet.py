"""What a large fleet of preemptible machines costs its syncer, and how much of its work is merged.

    python scripts/benchmarks/bench_fleet.py [sites] [age] [goodput] [--seed N]

Every replacement has a new id. `virtual_fleet.py` says what is real and what is modelled.
"""

from __future__ import annotations

import argparse
import gc
import sys
import types
from dataclasses import replace

from virtual_fleet import Fleet, Setting

REPLACEMENTS = 2000
SHORT_LIFE_S = 600.0
LONG_LIFE_S = 8 * 3600.0


def bytes_held(root: object) -> int:
    """Return the size of all the data that can be reached from an object."""
    seen = set()
    waiting = [root]
    total = 0
    while waiting:
        held = waiting.pop()
        if id(held) not in seen and not isinstance(held, type | types.FunctionType):
            seen.add(id(held))
            total += sys.getsizeof(held)
            waiting += gc.get_referents(held)
    return total


def started(setting: Setting) -> Fleet:
    """Return a fleet that has merged each fragment twice."""
    fleet = Fleet(setting)
    fleet.run_until(lambda: fleet.core.run.merges >= 2 * fleet.core.config.algorithm.fragments)
    return fleet


def measure(fleet: Fleet, seconds: float = 0.0, replacements: int = 0) -> tuple[float, float]:
    """Play on. Return the core's CPU milliseconds a step, and the merged share of the paid time."""
    began_s = fleet.now
    core_s = fleet.core_s
    merged = fleet.core.run.tokens_merged
    fleet.run_until(lambda: fleet.now >= began_s + seconds and fleet.replacements >= replacements)
    steps = (fleet.now - began_s) / fleet.setting.step_s
    share = (fleet.core.run.tokens_merged - merged) / (steps * fleet.setting.sites)
    return 1000 * (fleet.core_s - core_s) / steps, share


def sites(setting: Setting) -> None:
    """Compare the CPU time of fleets of several sizes, without replacements."""
    for count in (8, 16, 64):
        step_ms, share = measure(started(replace(setting, sites=count)), 96 * setting.step_s)
        print(f"{count} sites: {step_ms:.1f} ms a step, {share:.1%} merged")


def age(setting: Setting) -> None:
    """Compare the tenths of a run with many replacements."""
    fleet = started(replace(setting, lifetime_s=SHORT_LIFE_S))
    before = fleet.replacements
    for tenth in range(1, 11):
        step_ms, share = measure(fleet, replacements=before + tenth * REPLACEMENTS // 10)
        print(
            f"tenth {tenth}: {step_ms:.1f} ms a step, {bytes_held(fleet.core) / 1e6:.2f} MB, "
            f"{len(repr(fleet.core.state())) / 1e3:.0f} kB in a checkpoint, {share:.1%} merged"
        )


def goodput(setting: Setting) -> None:
    """Measure the merged share of the paid time, with realistic lifetimes."""
    fleet = started(replace(setting, lifetime_s=LONG_LIFE_S))
    _, share = measure(fleet, LONG_LIFE_S / 2)
    print(f"lifetimes of 8 hours: {share:.1%} merged, with {fleet.replacements} replacements")


def main() -> None:
    parts = {function.__name__: function for function in (sites, age, goodput)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"some of {', '.join(parts)}; by default all")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - parts.keys():
        parser.error(f"{', '.join(sorted(unknown))}: the parts are {', '.join(parts)}")
    for name in arguments.parts or parts:
        parts[name](Setting(seed=arguments.seed))


if __name__ == "__main__":
    main()
