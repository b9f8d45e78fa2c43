"""Simulate how much of a fleet's time is training, by its size and its failure rate.

Nothing is trained: failures, returns and rounds of up to millions of chips are simulated. Without
arguments it shows every size of the paper's table.

Example:
  dd-lightning goodput --chips 150000 --learners 1,8
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from dd_lightning.commands.parsing import OneLineParser, integers
from dd_lightning.errors import SettingError
from dd_lightning.files import replacing
from dd_lightning.lab.simulate.goodput import (
    ExponentiatedWeibull,
    FailureTrace,
    FleetParameters,
    FleetRow,
    RoundRules,
    simulate_fleet,
)
from dd_lightning.lab.simulate.goodput_paper import (
    CHIPS,
    data_parallel_slowdown,
    errors,
    other_results,
    paper_rows,
    paper_value,
    read_capacity,
    wall_time,
)

LEARNERS = (1, 2, 4, 8, 16)
PLOTS = (".png", ".pdf", ".svg")
# Flags, by the names that argparse gives them.
FLEET = {  # fields of `FleetParameters`, which has the defaults
    "mtbi_years": "Set the mean time between two failures of a chip",
    "slice_chips": "Set the number of chips in a slice, which fail together",
    "downscale_s": "Set how long training stalls when a slice fails",
    "upscale_s": "Set how long training stalls when a slice returns",
    "upscale_batch_s": "Set how long a repaired slice waits to return together with others",
    "step_s": "Set the duration of a step. A failure loses the step in progress",
    "days": "Simulate this many days",
    "speed_jitter": "Set the relative standard deviation of a round's training time",
}
ROUNDS = ("wait", "quorum", "grace_s", "round_s", "speeds")  # fields of `RoundRules`
NOT_WITH_TABLE = ("trace", "learners", "chips", *ROUNDS)
REPLACED_BY_TRACE = ("mtbi_years", "recovery_s", "recovery_a", "recovery_c")


def main(argv: list[str] | None = None) -> int:
    """Simulate and print; exit 0. Raises ValueError for a wrong setting."""
    parser = _parser()
    arguments = parser.parse_args(argv)
    given = {k: v for k, v in vars(arguments).items() if v != parser.get_default(k)}
    if arguments.seed < 0:
        raise SettingError(f"--seed is {arguments.seed}; allowed: an integer >= 0.")
    if arguments.table and (wrong := _flags(given, NOT_WITH_TABLE)):
        raise SettingError(f"{wrong}: no effect with --table paper; leave one of them out.")
    if arguments.plot:
        check_plot(arguments.plot)
    recovery = (arguments.recovery_s, arguments.recovery_a, arguments.recovery_c)
    own = {name: getattr(arguments, name) for name in FLEET}
    parameters = FleetParameters(**own, recovery=ExponentiatedWeibull(*recovery))
    scavenged = {}
    if arguments.scavenge:
        capacity = read_capacity(arguments.scavenge)
        scavenged["decoupled"] = wall_time(capacity)
        scavenged["data_parallel"] = wall_time(capacity, data_parallel_slowdown)
    found: dict[str, Any] = {}
    if arguments.table:
        rows = paper_rows(parameters, arguments.seed)
        found = other_results(parameters, arguments.seed)
    else:
        rows = _rows(arguments, parameters, _rules(given))
    if scavenged:
        found["scavenged"] = scavenged
    for sentence in _without_effect(given):
        print(f"warning: {sentence}", file=sys.stderr)
    if arguments.plot:
        plot(rows, arguments.plot)
    if arguments.json:
        print(json.dumps(_as_json(rows, parameters, arguments.seed, found)))
    else:
        show(rows, found, bool(arguments.table))
    return 0


def _flags(given: Mapping[str, Any], names: Collection[str]) -> str:
    """Those of these flags that were given, as on the command line."""
    return ", ".join("--" + name.replace("_", "-") for name in given if name in names)


def _rules(given: Mapping[str, Any]) -> RoundRules | None:
    """None: no flag of the rounds was given, and they need not be played."""
    own = {name: value for name, value in given.items() if name in ROUNDS}
    if "quorum" in own:
        is_all = own["quorum"] == "all"
        own["quorum"] = None if is_all else integers("--quorum", own["quorum"])[0]
    if "speeds" in own:
        try:
            own["speeds"] = tuple(float(part) for part in own["speeds"].split(","))
        except ValueError:
            raise SettingError(
                f"--speeds is {own['speeds']!r}; allowed: numbers, as 1,0.85."
            ) from None
    return RoundRules(**own) if own else None


def _rows(
    arguments: argparse.Namespace, parameters: FleetParameters, rules: RoundRules | None
) -> list[FleetRow]:
    trace = FailureTrace.read(arguments.trace) if arguments.trace else None
    return [
        simulate_fleet(learners, chips, elastic, parameters, arguments.seed, trace, rules)
        for learners in integers("--learners", arguments.learners or ",".join(map(str, LEARNERS)))
        for elastic in ((False, True) if learners == 1 else (True,))
        for chips in integers("--chips", arguments.chips or ",".join(map(str, CHIPS)))
    ]


def _without_effect(given: Mapping[str, Any]) -> Iterator[str]:
    """What was given for nothing, in sentences."""
    if "trace" in given and (replaced := _flags(given, REPLACED_BY_TRACE)):
        yield f"{replaced}: no effect with --trace, which says when what fails for how long."
    rounds = _flags(given, ROUNDS)
    if "table" not in given and not rounds and "speed_jitter" in given:
        yield "--speed-jitter: no effect where no rounds are played; give --wait overlap, say."
    if rounds and given.get("wait") != "overlap":
        yield (
            "--wait never: nobody waits, so goodput is that without rounds; contributors follow "
            "from the other flags."
        )


# -------------------------------------------------------------------------------------------------
# What it prints and draws.


def _as_json(
    rows: Sequence[FleetRow], parameters: FleetParameters, seed: int, found: Mapping[str, Any]
) -> dict[str, Any]:
    plain = [asdict(row) for row in rows]
    played = [
        {name: row[name] for name in ("learners", "elastic", "chips")} | rounds
        for row in plain
        if (rounds := row.pop("rounds")) is not None
    ]
    for one in played:
        del one["stepping"]
    shown = {"rows": plain, "parameters": asdict(parameters) | {"seed": seed}, **found}
    return shown | ({"rounds": played} if played else {})


def show(rows: Sequence[FleetRow], found: Mapping[str, Any], with_paper: bool) -> None:
    """Goodput and uptime, a line for each number of learners; then all else that was asked for."""
    chips = sorted({row.chips for row in rows})
    beside = "; the paper's goodput after |" if with_paper else ""
    print(f"goodput in % (uptime in %{beside})")
    print("learners".ljust(20) + "".join(f"{count:>20,}" for count in chips))
    for learners, elastic in dict.fromkeys((row.learners, row.elastic) for row in rows):
        name = str(learners) + (
            "" if learners > 1 else ", elastic" if elastic else ", no elasticity"
        )
        cells = {
            row.chips: row for row in rows if (row.learners, row.elastic) == (learners, elastic)
        }
        print(name.ljust(20) + "".join(_cell(cells[count], with_paper) for count in chips))
    for row in rows:
        if row.rounds is not None:
            print(
                f"{row.learners} learners, {row.chips:,} chips: {row.rounds.rounds} rounds, "
                f"{row.rounds.contributors:.2f} contributors on average"
            )
    if with_paper:
        mean, largest = errors(rows)
        print(f"difference to the paper: mean {mean:.2f} points, largest {largest:.2f}")
        _show_others(found)
    if scavenged := found.get("scavenged"):
        print(
            f"wall time with temporary chips: decoupled {scavenged['decoupled']:.3f}, "
            f"data-parallel {scavenged['data_parallel']:.3f} of that without"
        )


def _cell(row: FleetRow, with_paper: bool) -> str:
    text = f"{row.goodput:.1f} ({row.uptime:.1f})"
    return (f"{text} | {paper_value(row)}" if with_paper else text).rjust(20)


def _show_others(found: Mapping[str, Any]) -> None:
    """The paper's heterogeneous and scavenging results beside ours."""
    print(
        "\nfour learners, and four 18% slower with 10% jitter: goodput in %, contributors a round"
    )
    for name, row in found["heterogeneous"].items():
        print(
            f"  {name:<24} {row['goodput']:>6.1f} (paper: {row['paper']})"
            f"{row['contributors']:>6.1f}"
        )
    print("\ntemporary chips from the middle of the run on: wall time, decoupled and data-parallel")
    for extra, row in found["scavenging"].items():
        print(
            f"  +{100 * float(extra):.0f}%".ljust(10)
            + f"{row['decoupled']:.2f} (paper: {row['paper']:.2f})   "
            f"{row['data_parallel']:.2f} (paper: {row['paper_data_parallel']:.2f})"
        )


def check_plot(path: Path) -> None:
    """Raise ValueError for a figure that could not be written, before anything is simulated."""
    if path.suffix not in PLOTS or not path.parent.is_dir():
        raise SettingError(
            f"--plot is {str(path)!r}; allowed: a file in an existing folder, named "
            f"{' | '.join('*' + suffix for suffix in PLOTS)}."
        )
    try:
        import matplotlib  # noqa: F401 (whether it is there)
    except ImportError:
        raise SettingError(
            "--plot needs matplotlib; install it with `pip install 'dd-lightning[kit]'`."
        ) from None


def plot(rows: Sequence[FleetRow], path: Path) -> None:
    """Goodput over chips, a line for each number of learners."""
    import matplotlib.pyplot as plt

    figure, axes = plt.subplots(figsize=(6, 4))
    for learners, elastic in dict.fromkeys((row.learners, row.elastic) for row in rows):
        own = [row for row in rows if (row.learners, row.elastic) == (learners, elastic)]
        name = f"{learners} learner" + ("s" if learners > 1 else "" if elastic else ", rigid")
        axes.plot([row.chips for row in own], [row.goodput for row in own], "o-", label=name)
    axes.set(xscale="log", xlabel="chips", ylabel="goodput, %", ylim=(0, 101))
    axes.legend()
    with replacing(path) as file:
        figure.savefig(file, format=Path(path).suffix[1:] or None, dpi=150, bbox_inches="tight")
    plt.close(figure)
    print(f"figure: {path}", file=sys.stderr)


# -------------------------------------------------------------------------------------------------
# The command line.


def _parser() -> argparse.ArgumentParser:
    fleet, rules = FleetParameters(), RoundRules()
    recovery = fleet.recovery
    parser = OneLineParser(
        prog="dd-lightning goodput",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    def number(group: argparse._ArgumentGroup, name: str, default: float, about: str) -> None:
        flag = "--" + name.replace("_", "-")
        group.add_argument(
            flag, type=type(default), default=default, help=f"{about} (default: %(default)s)."
        )

    add = parser.add_argument
    add(
        "--table",
        choices=["paper"],
        help="Print the paper's results beside ours, including those for unequal and "
        "temporary chips.",
    )
    add(
        "--learners",
        metavar="M,...",
        help="List the numbers of learners. 1 is data-parallel training, with and without "
        "elasticity (default: 1,2,4,8,16).",
    )
    add("--chips", metavar="N,...", help="List the sizes of the fleet (default: 150k to 2.4M).")
    add("--seed", type=int, default=1, help="Seed the random failures (default: %(default)s).")
    failures = parser.add_argument_group("the fleet and its failures")
    for name, about in FLEET.items():
        number(failures, name, getattr(fleet, name), about)
    number(failures, "recovery_s", recovery.mean_s,
           "Set the mean repair time, which is exponentiated Weibull")  # fmt: skip
    number(failures, "recovery_a", recovery.a, "Set the exponent of that distribution")
    number(failures, "recovery_c", recovery.c, "Set the shape of that distribution")
    failures.add_argument(
        "--trace",
        type=Path,
        metavar="CSV",
        help="Read the failures from this file, whose columns are time,component,seconds_down.",
    )
    add = parser.add_argument_group("rounds (simulated only with one of these)").add_argument
    add(
        "--wait",
        choices=["never", "overlap"],
        help=f"Choose whether learners wait for merges (default: {rules.wait}).",
    )
    add(
        "--quorum",
        metavar="K|all",
        help=f"Set how many learners a round needs (default: {rules.quorum}).",
    )
    add(
        "--grace-s",
        type=float,
        help=f"Wait this long for stragglers after the quorum (default: {rules.grace_s:g}).",
    )
    add(
        "--round-s",
        type=float,
        help=f"Set the training time between two rounds (default: {rules.round_s:g}).",
    )
    add("--speeds", metavar="V,...", help="List the learners' relative speeds (default: 1).")
    add = parser.add_argument_group("output").add_argument
    add(
        "--scavenge",
        metavar="T:X,...",
        help="Print the run's duration if X times the chips are added from time T on, as in "
        "0.5:1,0.8:0. T is a share of the duration without them.",
    )
    add("--plot", type=Path, metavar="FILE", help="Write a figure as .png, .pdf or .svg.")
    add("--json", action="store_true", help="Print the result as one JSON object.")
    return parser
