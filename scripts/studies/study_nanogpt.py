"""How do four learners compare with one machine and with data-parallel training on nanoGPT's model?

python scripts/studies/study_nanogpt.py [--optimizers adamw] [--arms learners] [--show] [--publish]

Each machine has 3 of the recipe's 12 sequences a step. So data-parallel training is the recipe
itself, and runs as one process. Every side gets its best learning rate, in factors of two and on
the first seed. At that rate, the two baselines also get Muon's best momentum. New runs need tiny
Shakespeare as input.txt in the current folder, and all of them take a core about five hours. Stored
runs are not made again, so it can be interrupted. With --renew, those of an earlier release are.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import pandas as pd
import tuning
from benchmark_tables import ABLATIONS_PAGE, NOT_RUN, RESULTS_PAGE, publish, seeds_cell
from stored_runs import Overrides, StoredRuns, VersionedRuns
from study_long_runs import gap_cell
from study_rates import PLAIN, TUNING_SEED, parser_of
from tuning import MUON_MOMENTUM, RATE

from dd_lightning.lab.report import style
from dd_lightning.lab.report.study import markdown
from dd_lightning.lab.report.study_speed_up import seconds_for

RESULTS = tuning.RESULTS.with_name("nanogpt_runs.jsonl")
STEPS = 2000
SEEDS = (TUNING_SEED, 1, 2)
OPTIMIZERS = {"muon": "Muon", "adamw": "AdamW"}
FIRST_RATE = 0.004
MOMENTA = (0.6, 0.8, 0.9, 0.95, 0.98)  # of Muon
USUAL_MOMENTUM = 0.95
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


LENGTHS = {"alone": 1, "alone_2x": 2, "alone_4x": 4}  # in multiples of the others' steps
METHODS = {
    "alone": Arm("one machine", _alone(1)),
    "learners": Arm("four learners", {}),
    "data_parallel": Arm("data-parallel on four", PLAIN),
}
BASELINES = ("alone", "data_parallel")
LONGER = {"alone_2x": _longer(2, "muon"), "alone_4x": _longer(4, *OPTIMIZERS)}
TWO_BITS = {"algorithm.codec": "int2"}
EVERY_24 = {"algorithm.sync_every": 24, "algorithm.fragments": 24, "algorithm.codec": "int4"}
VARIANTS = {
    "four_bits": Arm("4 bits", EVERY_24, "learners", optimizers=["adamw"]),
    "two_bits": Arm(
        "`algorithm.codec=int2`", TWO_BITS, "learners", optimizers=["adamw"], seeds=[1]
    ),
}
ARMS = METHODS | LONGER | VARIANTS


def settings_of(optimizer: str, arm: str) -> dict[str, object]:
    return {**RECIPE, "task.module.optimizer.kind": optimizer, **ARMS[arm].settings}


def best_rate(runs: StoredRuns, optimizer: str, name: str) -> float | None:
    """Return the best of the learning rates that an arm tries; None until those are stored."""
    arm = ARMS[name]
    if optimizer not in arm.optimizers:
        return None
    if (optimizer, name) == ("adamw", "learners"):  # they are not tuned
        return best_rate(runs, optimizer, "data_parallel")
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


def with_momentum(momentum: float) -> dict[str, object]:
    return {} if momentum == USUAL_MOMENTUM else {MUON_MOMENTUM: momentum}


def momentum_trials(runs: StoredRuns, name: str) -> dict[float, float]:
    """Return a baseline's loss at each momentum that its search tries, with the best first."""
    if (rate := best_rate(runs, "muon", name)) is None:
        return {}
    tuned = settings_of("muon", name) | {"seed": TUNING_SEED, RATE: rate}
    trials = tuning.search(
        lambda point: runs.loss(tuned | with_momentum(point[MUON_MOMENTUM])),
        {MUON_MOMENTUM: 0.9},
        space={MUON_MOMENTUM: MOMENTA},
    )
    return {point[MUON_MOMENTUM]: loss for loss, point in trials}


def best_settings(runs: StoredRuns, optimizer: str, name: str) -> Overrides | None:
    """Return an arm's settings after its tuning; None until the trials are stored."""
    if (rate := best_rate(runs, optimizer, name)) is None:
        return None
    settings = settings_of(optimizer, name) | {RATE: rate}
    baseline = ARMS[name].rate_of or name
    if optimizer != "muon" or baseline not in BASELINES:
        return settings
    trials = momentum_trials(runs, baseline)
    return settings | with_momentum(next(iter(trials))) if trials else None


def losses_of(
    runs: StoredRuns, optimizer: str, arm: str, seeds: Sequence[int] = SEEDS
) -> pd.Series:
    """Return the tuned arm's loss, for each seed that is stored or made."""
    settings = best_settings(runs, optimizer, arm)
    return runs.by_seed(settings or {}, (ARMS[arm].seeds or seeds) if settings else ())


def one_machine(runs: StoredRuns, optimizer: str) -> pd.Series:
    """Return the mean loss of one machine for each of the `LENGTHS` that is stored."""
    means = {length: losses_of(runs, optimizer, arm).mean() for arm, length in LENGTHS.items()}
    return pd.Series(means).dropna()


def speed_up_cell(losses: pd.Series, alone: pd.Series, time: float = 1) -> str:
    """Return how many times as long one machine needs for the worst and the best loss.

    Args:
        time: of the runs, in multiples of one machine's shortest run.
    """
    if losses.empty or len(alone) < 2:
        return NOT_RUN
    ends = []
    for loss in (losses.max(), losses.min()):
        length = seconds_for(loss, alone.items())
        bound = f"above {alone.index.max()}" if loss < alone.min() else "below 1"
        ends.append(bound if length is None else f"{length / time:.1f}")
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


def momenta(runs: StoredRuns) -> str:
    """Return the tuning seed's loss at each of Muon's momenta that a baseline has tried."""
    trials = {name: momentum_trials(runs, name) for name in BASELINES}
    if not all(trials.values()):
        return NOT_RUN
    tried = sorted({momentum for losses in trials.values() for momentum in losses})
    rows = []
    for name, losses in trials.items():
        cells = {momentum: f"{loss:.3f}" for momentum, loss in losses.items()}
        best = next(iter(cells))
        cells[best] = f"**{cells[best]}**"
        rows.append({"run": ARMS[name].title} | {str(at): cells.get(at, "") for at in tried})
    return markdown(rows)


def variants(runs: StoredRuns, seeds: Sequence[int], names: Sequence[str] = tuple(VARIANTS)) -> str:
    """Return a row for each of these arms with AdamW, beside the first."""
    usual = losses_of(runs, "adamw", names[0], seeds)
    rows = []
    for name in names:
        losses = losses_of(runs, "adamw", name, seeds)
        run = settings_of("adamw", name) | {RATE: best_rate(runs, "adamw", name)}
        sent = [runs.figures(run | {"seed": seed})["bytes"] for seed in losses.index]
        row = {
            "setting": ARMS[name].title,
            "traffic": f"{max(sent) / 1e6:.0f} MB" if sent else NOT_RUN,
            "loss": seeds_cell(losses),
            "gap to the first": "" if name == names[0] else gap_cell(losses, usual),
        }
        rows.append(row)
    return markdown(rows)


def published(runs: StoredRuns, seeds: Sequence[int] = SEEDS) -> dict[tuple[Path, str], str]:
    """Return the manual's tables, by their page and their mark on it."""
    return {
        (RESULTS_PAGE, "nanogpt"): headline(runs, seeds),
        (ABLATIONS_PAGE, "momenta"): momenta(runs),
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
    parser.add_argument("--renew", action="store_true", help="repeat the runs of earlier releases")
    given = parser.parse_args()
    runs = VersionedRuns(given.folder / RESULTS.name, trains=not given.show)
    runs.renews = given.renew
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
