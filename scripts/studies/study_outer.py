"""Is the outer step of `algorithm=auto` better than one learner alone, and near the best of a grid?

python scripts/studies/study_outer.py run|show|check [--seeds 1 2 3] [--results FILE]

`run` makes the runs that the results file lacks, the most telling first. `show` prints the tables
of what is there. `check` compares the lean harness with the product on one run. The rule was
fitted on text with the seed that also tunes the inner rates; the tables have other seeds.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from study_lean import RESULTS, TASKS, TUNING_SEED, Results, Run, with_default_outer

OPTIMIZERS = ("adamw", "muon")
STEPS = (500, 2000, 7500)
LEARNERS = (4, 2)
RATES = (0.25, 0.5, 1.0, 2.0)  # factors on the task's inner learning rates
GRID = ((0.15, 0.9), (0.7, 0.3), (0.6, 0.6), (0.4, 0.8))  # outer lr, momentum


def tuning(task: str, optimizer: str, steps: int) -> list[Run]:
    return [Run(task, optimizer, steps, 1, TUNING_SEED, rate) for rate in RATES]


def cells(results: Results) -> Iterator[Run]:
    """The default settings in each cell, with the inner rate that suits one learner."""
    for task, steps, optimizer in itertools.product(TASKS, STEPS, OPTIMIZERS):
        alone = min(tuning(task, optimizer, steps), key=results.loss)
        yield from (with_default_outer(replace(alone, learners=count)) for count in LEARNERS)


def alone(cell: Run) -> Run:
    return replace(cell, learners=1, outer=None, sync_every=0)


def data_parallel(cell: Run, factor: float = 1.0) -> Run:
    return replace(cell, outer=None, sync_every=0, rate=cell.rate * factor)


def is_headline(cell: Run) -> bool:
    return (cell.steps, cell.learners) == (max(STEPS), max(LEARNERS))


def design(results: Results, seed: int) -> Iterator[Run]:
    seeded = [replace(cell, seed=seed) for cell in cells(results)]
    for cell in seeded:
        yield from (alone(cell), cell)
    yield from map(data_parallel, filter(is_headline, seeded))
    for is_long, outer in itertools.product((False, True), GRID):
        yield from (replace(c, outer=outer) for c in seeded if (c.steps == max(STEPS)) == is_long)
    for factor in (2.0, 0.5):
        yield from (data_parallel(cell, factor) for cell in filter(is_headline, seeded))


def mean_of(results: Results, run: Run, seeds: Sequence[int]) -> float | None:
    """Over these seeds; None unless all of them have been run."""
    losses = [results.losses.get(replace(run, seed=seed).key) for seed in seeds]
    return None if None in losses else statistics.fmean(one or 0.0 for one in losses)


def in_words(results: Results, run: Run, seeds: Sequence[int]) -> str:
    if (mean := mean_of(results, run, seeds)) is None:
        return "not run"
    losses = [results.loss(replace(run, seed=seed)) for seed in seeds]
    return f"{mean:.3f}" + (f" ± {statistics.stdev(losses):.3f}" if len(seeds) > 1 else "")


def show(results: Results) -> None:
    """Both tables; a row has the seeds with which its default settings were run."""
    rows, headlines = [], []
    for cell in cells(results):
        seeds = [s for s in range(TUNING_SEED) if replace(cell, seed=s).key in results.losses]
        if not seeds:
            continue
        ours = mean_of(results, cell, seeds) or 0.0
        grid = {one: mean_of(results, replace(cell, outer=one), seeds) for one in GRID}
        known = {one: loss for one, loss in grid.items() if loss is not None}
        best = "not run | "
        if known:
            lr, momentum = min(known, key=known.__getitem__)
            best = f"{lr} / {momentum}, of {len(known)} | {ours / known[lr, momentum] - 1:+.1%}"
        losses = " | ".join(in_words(results, run, seeds) for run in (alone(cell), cell))
        name = f"| {cell.task} | {cell.optimizer}"
        rows.append(f"{name} | {cell.steps} | {cell.learners} | {len(seeds)} | {losses} | {best} |")
        same, one = (mean_of(results, f(cell), seeds) for f in (data_parallel, alone))
        if is_headline(cell) and same and one:
            tried = [mean_of(results, data_parallel(cell, f), seeds) for f in (0.5, 1.0, 2.0)]
            tuned = [loss for loss in tried if loss is not None]
            headlines.append(
                f"{name} | {one:.3f} | {ours:.3f} | {same:.3f} | {(one - ours) / (one - same):.0%} "
                f"| {min(tuned):.3f}, of {len(tuned)} | {ours / min(tuned) - 1:+.1%} |"
            )
    above = "`auto` above it |"
    print(
        f"| task | optimizer | steps | learners | seeds | alone | `auto` | best of grid | {above}"
    )
    print("|---" * 9 + "|", *rows, "", sep="\n")
    share = "share of its lead over alone | data-parallel, tuned"
    print(f"| task | optimizer | alone | `auto` | data-parallel | {share} | {above}")
    print("|---" * 8 + "|", *headlines, sep="\n")


def check(results: Results, seeds: Sequence[int]) -> None:
    """The product draws other batches, so the losses agree only within the spread of seeds."""
    from compare_optimizers import Row

    cell = with_default_outer(Run("text", "muon", min(STEPS), max(LEARNERS), 0))
    changed = (*TASKS["text"][1:], f"trainer.max_steps={cell.steps}")
    with tempfile.TemporaryDirectory() as folder:
        row = Row("compare_text", "decoupled", cell.optimizer, Path(folder), changed)
        for seed in seeds:
            lean = results.loss(replace(cell, seed=seed))
            print(f"seed {seed}: product {row.run(1.0, seed, 'all')[0]:.4f}, lean {lean:.4f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=("run", "show", "check"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--results", type=Path, default=RESULTS)
    arguments = parser.parse_args()
    results = Results(arguments.results)
    if arguments.action == "check":
        return check(results, arguments.seeds)
    if arguments.action == "run":
        for seed in arguments.seeds:
            for run in design(results, seed):
                results.loss(run)
    return show(results)


if __name__ == "__main__":
    main()
