"""Two sites have a corpus each, and one is half as fast. Do equal shares give DDP's losses?

python scripts/studies/study_shares.py FAST SLOW [--seeds 1 2 3] [SETTING ...]

FAST and SLOW are folders of text with `train/` and `val/`. Data-parallel training reads both in
equal parts, and gets as many tokens as the two sites together. Settings are those of a launch.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

import pandas as pd

from dd_lightning.lab.api import compose, launch, load_results
from dd_lightning.lab.report.study import markdown

COMMON = (
    "task=causal_lm mode=simulate learners=2 evaluate.points=0 evaluate.every_s=1e6 "
    "task.data.sequence_length=64 task.module.optimizer.lr=3e-3 "
    "task.module.optimizer.warmup_steps=30"
)
DDP = "data_parallel"
ARMS = (DDP, "proportional", "uniform")


def settings_of(arm: str, fast: Path, slow: Path, steps: int) -> list[str]:
    """Return the settings of an arm, in which the fast site makes so many steps."""
    validation = f"task.data.validation={{fast:{fast}/val,slow:{slow}/val}}"
    if arm == DDP:
        mixture = f"[{{path:{fast}/train,weight:1}},{{path:{slow}/train,weight:1}}]"
        own = f"algorithm={DDP} task.data.train={mixture} trainer.max_steps={steps * 3 // 4}"
    else:
        own = (
            f"algorithm.weights={arm} simulate.speeds=[1,0.5] trainer.max_steps={steps} "
            f"task.data.train={fast}/train "
            f"learner.overrides={{1:{{task:{{data:{{train:{slow}/train}}}}}}}}"
        )
    return [*COMMON.split(), validation, *own.split()]


def losses_of(settings: list[str]) -> dict[str, float]:
    """Train, and return the validation loss on each corpus."""
    with tempfile.TemporaryDirectory() as folder:
        runs, _ = load_results(launch(compose(*settings), Path(folder, "run")))
    return {name: runs[f"metrics.validation_loss_{name}"].item() for name in ("fast", "slow")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("fast", type=Path)
    parser.add_argument("slow", type=Path)
    parser.add_argument("settings", nargs="*")
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS)
    given = parser.parse_intermixed_args()
    rows = []
    for arm in given.arms:
        settings = [*settings_of(arm, given.fast, given.slow, given.steps), *given.settings]
        losses = pd.DataFrame(losses_of([*settings, f"seed={seed}"]) for seed in given.seeds)
        cells = {name: f"{own.mean():.3f} ± {own.std():.3f}" for name, own in losses.items()}
        rows.append({"run": arm, **cells})
    print(markdown(rows))


if __name__ == "__main__":
    main()
