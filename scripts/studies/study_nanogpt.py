"""How do four learners compare with one machine and with data-parallel training on nanoGPT's model?

python scripts/studies/study_nanogpt.py [--optimizers adamw] [--arms learners] [--show] [--publish]

Each machine has 3 of the recipe's 12 sequences a step. So data-parallel training is the recipe
itself, and runs as one process. Every side gets its best learning rate, in factors of two and on
the first seed. New runs need tiny Shakespeare as input.txt in the current folder, and all of them
take a core about five hours. Stored runs are not made again, so it can be interrupted.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd
import stored_runs
import tuning
from benchmark_tables import HOME, NOT_RUN, RESULTS_PAGE, publish, seeds_cell
from stored_runs import Overrides, StoredRuns
from study_long_runs import gap_cell
from study_rates import PLAIN, TUNING_SEED, parser_of
from tuning import RATE

from dd_lightning.lab.report import style
from dd_lightning.lab.report.study import markdown
from dd_lightning.lab.report.study_speed_up import seconds_for
from dd_lightning.version import __version__

RESULTS = tuning.RESULTS.with_name("nanogpt_runs.jsonl")
STEPS = 2000
SEEDS = (TUNING_SEED, 1, 2)
OPTIMIZERS = {"muon": "Muon", "adamw": "AdamW"}
FIRST_RATE = 0.004
RECIPE = {
    "experiment": "nanogpt",
    "hydra.mode": "RUN",
    "task.data.path": "input.txt",
    "simulate.distribution": "constant",
    "simulate.jitter": 0,
}


class Arm(NamedTuple):
    """One way to train.

    Attributes:
        rate_of: an arm whose best learning rate it tries with each of `factors`, without a search.
        seeds: the only ones that it runs with; None stands for all.
    """

    title: str
    settings: Overrides
    rate_of: str | None = None
    factors: Sequence[float] = (1,)
    optimizers: Sequence[str] = tuple(OPTIMIZERS)
    seeds: Sequence[int] | None = None


def _alone(length: int) -> Overrides:
    return {**PLAIN, "task.data.global_batch_size": 3, "trainer.max_steps": length * STEPS}


def _longer(length: int, *optimizers: str) -> Arm:
    """A longer run's best learning rate is no higher, so only half of it is tried too."""
    title = f"one machine, {length * STEPS:,} steps"
    return Arm(title, _alone(length), "alone", (1, 0.5), optimizers, [TUNING_SEED])


def _variant(name: str, value: object, seeds: Sequence[int]) -> Arm:
    return Arm(f"`{name}={value}`", {name: value}, "learners", optimizers=["adamw"], seeds=seeds)


LENGTHS = {"alone": 1, "alone_2x": 2, "alone_4x": 4}  # in multiples of the others' steps
METHODS = {
    "alone": Arm("one machine", _alone(1)),
    "learners": Arm("four learners", {}),
    "data_parallel": Arm("data-parallel on four", PLAIN),
}
LONGER = {"alone_2x": _longer(2, "muon"), "alone_4x": _longer(4, *OPTIMIZERS)}
VARIANTS = {
    "two_bits": _variant("algorithm.codec", "int2", SEEDS[:2]),
    "twice_h": _variant("algorithm.sync_every", 48, SEEDS[:2]),
    "former_rule": _variant("algorithm.auto_version", 1, seeds=[1]),
}
ARMS = METHODS | LONGER | VARIANTS


class VersionedRuns(StoredRuns):
    """Also stores each run's traffic, and the release that has made it."""

    def measure(self, command: str) -> dict[str, Any]:
        summary = stored_runs.summary_of(command)
        traffic = summary["bytes"]["up"] + summary["bytes"]["down"]
        loss = round(stored_runs.loss_in(summary), 4)
        return {"loss": loss, "bytes": traffic, "version": __version__}


def settings_of(optimizer: str, arm: str) -> dict[str, object]:
    return {**RECIPE, "task.module.optimizer.kind": optimizer, **ARMS[arm].settings}


def best_rate(runs: StoredRuns, optimizer: str, name: str) -> float | None:
    """Return the best of the learning rates that an arm tries; None until those are stored."""
    arm = ARMS[name]
    if optimizer not in arm.optimizers:
        return None
    tuned = settings_of(optimizer, name) | {"seed": TUNING_SEED}
    if arm.rate_of is None:
        trials = tuning.search(lambda point: runs.loss(tuned | point), {RATE: FIRST_RATE})
        return trials[0][1][RATE] if trials else None
    rate = best_rate(runs, optimizer, arm.rate_of)
    if rate is None or len(arm.factors) == 1:
        return rate
    rates = [factor * rate for factor in arm.factors]
    losses = pd.Series({tried: runs.loss(tuned | {RATE: tried}) for tried in rates}, dtype=float)
    return None if losses.hasnans else float(losses.idxmin())


def losses_of(
    runs: StoredRuns, optimizer: str, arm: str, seeds: Sequence[int] = SEEDS
) -> pd.Series:
    """Return the arm's loss at its best learning rate, for each seed that is stored or made."""
    rate = best_rate(runs, optimizer, arm)
    seeds = ARMS[arm].seeds or seeds
    return runs.by_seed(settings_of(optimizer, arm) | {RATE: rate}, seeds if rate else ())


def one_machine(runs: StoredRuns, optimizer: str) -> pd.Series:
    """Return the mean loss of one machine for each of the `LENGTHS` that is stored."""
    means = {length: losses_of(runs, optimizer, arm).mean() for arm, length in LENGTHS.items()}
    return pd.Series(means).dropna()


def speed_up_cell(losses: pd.Series, alone: pd.Series) -> str:
    """Return how many times as many steps one machine needs for the worst and the best loss."""
    if losses.empty or len(alone) < 2:
        return NOT_RUN
    ends = []
    for loss in (losses.max(), losses.min()):
        length = seconds_for(loss, alone.items())
        bound = f"above {alone.index.max()}" if loss < alone.min() else "below 1"
        ends.append(bound if length is None else f"{length:.1f}")
    return " to ".join(dict.fromkeys(ends))


def headline(runs: StoredRuns, seeds: Sequence[int]) -> str:
    """Return a row for each optimizer, with the three methods side by side."""
    rows = []
    for optimizer, title in OPTIMIZERS.items():
        losses = {name: losses_of(runs, optimizer, name, seeds) for name in METHODS}
        row = {"optimizer": title} | {ARMS[name].title: seeds_cell(losses[name]) for name in losses}
        row["our gap to it"] = gap_cell(losses["learners"], losses["data_parallel"])
        row["our speed-up"] = speed_up_cell(losses["learners"], one_machine(runs, optimizer))
        rows.append(row)
    return markdown(rows)


def rates(runs: StoredRuns) -> str:
    """Return the tuning seed's loss at each learning rate that was tried, with the best in bold."""
    rows = []
    for optimizer, title in OPTIMIZERS.items():
        for name, arm in (METHODS | LONGER).items():
            if (best := best_rate(runs, optimizer, name)) is None:
                continue
            row = {"run": f"{title}, {arm.title}"}
            for rate in tuning.SPACE[RATE]:
                loss = runs.loss(settings_of(optimizer, name) | {RATE: rate, "seed": TUNING_SEED})
                bold = "**" if rate == best else ""
                row[str(rate)] = "" if loss is None else f"{bold}{loss:.3f}{bold}"
            rows.append(row)
    used = {column for row in rows for column in row if row[column]}
    shown = [{column: row[column] for column in row if column in used} for row in rows]
    return markdown(shown) if rows else NOT_RUN


def variants(runs: StoredRuns, seeds: Sequence[int]) -> str:
    """Return a row for each change to the default algorithm."""
    usual = losses_of(runs, "adamw", "learners", seeds)
    rows = []
    for name in ("learners", *VARIANTS):
        losses = losses_of(runs, "adamw", name, seeds)
        run = settings_of("adamw", name) | {RATE: best_rate(runs, "adamw", name)}
        sent = [runs.figures(run | {"seed": seed})["bytes"] for seed in losses.index]
        row = {
            "setting": ARMS[name].title if name in VARIANTS else "the default",
            "traffic": f"{max(sent) / 1e6:.0f} MB" if sent else NOT_RUN,
            "loss": seeds_cell(losses),
            "gap to the default": gap_cell(losses, usual) if name in VARIANTS else "",
        }
        rows.append(row)
    return markdown(rows)


def published(runs: StoredRuns, seeds: Sequence[int] = SEEDS) -> dict[tuple[Path, str], str]:
    """Return the manual's tables, by their page and their mark on it."""
    return {
        (HOME / "README.md", "nanogpt"): headline(runs, seeds),
        (RESULTS_PAGE, "nanogpt"): headline(runs, seeds),
        (RESULTS_PAGE, "learning rates"): rates(runs),
        (RESULTS_PAGE, "variants"): variants(runs, seeds),
    }


def draw(runs: StoredRuns, seeds: Sequence[int], file: Path) -> None:
    """Draw one machine's loss by its length, and where it meets that of four machines."""
    with style.house_style():
        figure, panels = style.new_figure([1, 1], height=5.6)
        for axes, (optimizer, title) in zip(panels, OPTIMIZERS.items(), strict=True):
            alone = one_machine(runs, optimizer)
            axes.plot(STEPS * alone.index, alone, "o-", color=style.GREY, label="one machine")
            for name, (colour, marker) in zip(list(METHODS)[1:], style.LINES, strict=False):
                losses = losses_of(runs, optimizer, name, seeds)
                label = ARMS[name].title
                axes.plot([STEPS] * len(losses), losses, marker, color=colour, label=label)
                axes.axhline(losses.mean(), color=colour, linestyle=":")
            axes.set(ylabel=f"loss with {title}")
        steps = [STEPS * length for length in LENGTHS.values()]
        panels[-1].semilogx(base=2)
        panels[-1].set_xticks(steps, [f"{count:,}" for count in steps])
        panels[-1].set(xlabel="length of the run, in steps")
        panels[0].legend()
        figure.savefig(file, dpi=90)


def main() -> None:
    parser = parser_of(__doc__, SEEDS)
    parser.add_argument("--optimizers", nargs="+", choices=OPTIMIZERS, default=list(OPTIMIZERS))
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS), help="to train")
    parser.add_argument("--publish", action="store_true", help="write the pages and the picture")
    given = parser.parse_args()
    runs = VersionedRuns(given.folder / RESULTS.name, trains=not given.show)
    for optimizer in given.optimizers:
        for arm in given.arms:
            losses_of(runs, optimizer, arm, given.seeds)
    runs.trains = False
    tables = published(runs, given.seeds)
    print(*dict.fromkeys(tables.values()), sep="\n")
    if given.publish:
        publish(tables)
        draw(runs, given.seeds, RESULTS.with_name("nanogpt.png"))


if __name__ == "__main__":
    main()
