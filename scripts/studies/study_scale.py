"""How far do learners end behind data-parallel training, by the size of the model?

python scripts/studies/study_scale.py [--show] [--seeds 1 2 3] [--figure docs/results/scale.png]

The regime of the scaling laws for DiLoCo (arXiv 2503.09799): every arm has the same tokens, more
than 20 a parameter, and the same global batch, which the learners divide among them. The rate
decays, each fragment is merged 250 times, and each arm has the best of its inner rates. All use
`study_lean.py`, and AdamW except in the last table. Runs in the results file are not made again.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from study_lean import RESULTS, TUNING_SEED, Results, Run, with_default_outer

WIDTHS = {16: 8_288, 32: 22_720, 48: 43_296}  # to parameters
LEARNERS = (1, 2, 4, 8)
STEPS, SYNC_EVERY, GLOBAL_BATCH = 3000, 12, 8  # sequences of 64 bytes
RATES = (0.25, 0.5, 1.0, 2.0, 4.0)
PUBLISHED = {  # parameters: percent behind data-parallel for each of LEARNERS; the paper's table 4
    35e6: (-0.1, 0.7, 2.0, 3.9),
    180e6: (-0.2, 0.3, 1.1, 2.3),
    550e6: (-0.3, 0.2, 0.7, 1.7),
    2.4e9: (-0.4, -0.1, 0.3, 1.1),
}
IDEAS = {  # for four learners of the middle size
    "isotropic merge": {"idea": "isotropic"},
    "average of the global weights": {"idea": "averaged"},
    "weight decay divided by the learners": {"weight_decay": 0.025},
}
OPTIMIZERS = ("adamw", "muon", "splus")  # for the same learners, and for their baseline


def arm(width: int, learners: int | None, optimizer: str = "adamw") -> Run:
    """`learners` None: data-parallel training."""
    batch = GLOBAL_BATCH // (learners or 1)
    changed = (f"task.module.gpt.width={width}", f"task.data.batch_size={batch}")
    run = Run("text", optimizer, STEPS, learners or 1, TUNING_SEED, changed=changed)
    return with_default_outer(run, SYNC_EVERY) if learners else run


def tuned(results: Results, run: Run) -> Run | None:
    """With the best of the rates that have been run."""
    runs = [replace(run, rate=rate) for rate in RATES]
    return min((one for one in runs if one.key in results.losses), key=results.loss, default=None)


def with_idea(run: Run, idea: str = "", weight_decay: float | None = None) -> Run:
    more = [] if weight_decay is None else [f"task.module.optimizer.weight_decay={weight_decay}"]
    return replace(run, idea=idea, changed=(*run.changed, *more))


def design(results: Results, seeds: list[int]) -> Iterator[Run]:
    arms = [arm(width, learners) for width in WIDTHS for learners in (None, *LEARNERS)]
    arms += [arm(32, learners, one) for one in OPTIMIZERS[1:] for learners in (None, 4)]
    for run in arms:
        yield from (replace(run, rate=rate) for rate in RATES)
        best = tuned(results, run)
        assert best is not None
        for seed in seeds:
            yield replace(best, seed=seed)
            if run == arm(32, 4):
                yield from (with_idea(replace(best, seed=seed), **idea) for idea in IDEAS.values())


def gaps(results: Results, run: Run | None, baseline: Run | None) -> list[float]:
    """Percent above the baseline, for each seed that both have been run with."""
    if run is None or baseline is None:
        return []
    pairs = [(replace(run, seed=s).key, replace(baseline, seed=s).key) for s in range(TUNING_SEED)]
    known = results.losses
    return [100 * (known[a] / known[b] - 1) for a, b in pairs if a in known and b in known]


def in_words(values: list[float]) -> str:
    spread = f" ± {statistics.stdev(values):.1f}" if len(values) > 1 else ""
    return f"{statistics.mean(values):+.1f}{spread} %" if values else "not run"


def show(results: Results, figure: Path) -> None:
    import matplotlib.pyplot as plt

    shown, axis = plt.subplots(figsize=(6, 3.2), layout="constrained")
    print("| parameters | " + " | ".join(f"M = {count}" for count in LEARNERS) + " |")
    print("|---" * (1 + len(LEARNERS)) + "|")
    found = {
        size: [
            gaps(results, tuned(results, arm(width, count)), tuned(results, arm(width, None)))
            for count in LEARNERS
        ]
        for width, size in WIDTHS.items()
    }
    for size, row in found.items():
        print(f"| {size:,} | " + " | ".join(map(in_words, row)) + " |")
    for index, count in enumerate(LEARNERS):
        ours = {size: statistics.mean(row[index]) for size, row in found.items() if row[index]}
        axis.plot(list(ours), list(ours.values()), f"C{index}o-", label=f"M = {count}")
        axis.plot(list(PUBLISHED), [row[index] for row in PUBLISHED.values()], f"C{index}s--")
    axis.set(xscale="log", xlabel="parameters (circles: measured here; squares: published)")
    axis.set_ylabel("loss above data-parallel (%)")
    axis.legend()
    shown.savefig(figure, dpi=110)
    if best := tuned(results, arm(32, 4)):
        print("\n| idea | loss relative to the default |\n|---|---|")
        for name, idea in IDEAS.items():
            print(f"| {name} | {in_words(gaps(results, with_idea(best, **idea), best))} |")
        print("\n| inner optimizer | loss relative to AdamW | above data-parallel |\n|---|---|---|")
        for name in OPTIMIZERS:
            ours, baseline = (tuned(results, arm(32, count, name)) for count in (4, None))
            cells = (in_words(gaps(results, ours, other)) for other in (best, baseline))
            print(f"| {name} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--show", action="store_true", help="run nothing")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--folder", type=Path, default=RESULTS.parent, help="of the results file")
    parser.add_argument("--figure", type=Path, default=RESULTS.with_name("scale.png"))
    arguments = parser.parse_args()
    results = Results(arguments.folder / RESULTS.name)
    if not arguments.show:
        for run in design(results, arguments.seeds):
            results.loss(run)
    show(results, arguments.figure)


if __name__ == "__main__":
    main()
