"""Compares learning alone, data-parallel and decoupled, each with AdamW and with Muon.

python scripts/studies/compare_optimizers.py compare_text [compare_vision ...]
    [--folder runs/optimizers]

The learning rate of each row is chosen by the loss on one half of the validation samples, with a
seed of its own; the table has the losses on the other half. Runs that have finished are not made
again, so it goes on where it was stopped. All are in virtual time.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from dd_lightning.lab.api import compose, simulate

RATES = {"adamw": "task.module.optimizer.lr", "muon": "task.module.optimizer.muon_lr"}
TUNING_SEED = 11
SEEDS = (1, 2, 3)
MOST_FACTORS = 6  # of the usual rate, that are tried for one row


@dataclass(frozen=True, slots=True)
class Row:
    """One kind of training on one task."""

    experiment: str
    arm: str
    optimizer: str
    folder: Path
    changed: tuple[str, ...] = ()  # settings of the experiment

    def run(self, factor: float, seed: int, half: str) -> tuple[float, float]:
        """Validation loss at the end, and CPU milliseconds of one learner's step.

        Args:
            factor: of the task's usual learning rate.
            half: of the validation samples: tune or report.
        """
        folder = self.folder / self.experiment / f"{self.arm}_{self.optimizer}"
        file = folder / f"{half}_{seed}_{factor:g}.json"
        if not file.exists():
            found = self._train(folder / file.stem, factor, seed, half)
            file.write_text(json.dumps(found))
            print(f"{file.relative_to(self.folder)}: {found[0]:.4f}", file=sys.stderr, flush=True)
        loss, step_ms = json.loads(file.read_text())
        return loss, step_ms

    def _train(self, folder: Path, factor: float, seed: int, half: str) -> tuple[float, float]:
        given = [
            f"experiment={self.experiment}",
            f"arm={self.arm}",
            f"seed={seed}",
            f"task.module.optimizer.kind={self.optimizer}",
            f"task.data.validation_half={half}",
            "logger=csv",
            *self.changed,
        ]
        config = compose(*given, "hydra.mode=RUN")
        name = RATES[self.optimizer].rpartition(".")[2]
        config.task.module.optimizer[name] *= factor
        shutil.rmtree(folder, ignore_errors=True)  # of a run that did not end
        began = time.process_time()
        try:
            summary = simulate(config, folder, allow_problems=True)
        except KeyboardInterrupt:
            raise SystemExit(
                f"{folder} was interrupted; the same command goes on with it"
            ) from None
        used = time.process_time() - began
        steps = config.learners * config.trainer.max_steps
        return summary["loss"]["validation"], 1e3 * used / steps

    def tuned(self) -> float:
        """The best factor of the usual learning rate: doubled or halved as long as it helps."""
        tried = {factor: self.run(factor, TUNING_SEED, "tune")[0] for factor in (1.0, 2.0, 0.5)}
        while len(tried) < MOST_FACTORS:
            best = min(tried, key=lambda factor: tried[factor])
            if min(tried) < best < max(tried):
                break
            further = best * 2 if best == max(tried) else best / 2
            tried[further] = self.run(further, TUNING_SEED, "tune")[0]
        return min(tried, key=lambda factor: tried[factor])


def compare(experiment: str, folder: Path) -> None:
    """Print the table of one task."""
    print(f"\n{experiment}\n")
    print(
        "| | learning rate | loss | to data-parallel, same optimizer | to it with AdamW | CPU ms |"
    )
    print("|---|---|---|---|---|---|", flush=True)
    found = {}
    for arm in ("data_parallel", "decoupled", "alone"):
        for optimizer in RATES:
            row = Row(experiment, arm, optimizer, folder)
            factor = row.tuned()
            runs = [row.run(factor, seed, "report") for seed in SEEDS]
            losses = [loss for loss, _ in runs]
            found[arm, optimizer] = statistics.mean(losses)
            gaps = [
                f"{found[arm, optimizer] / found['data_parallel', other] - 1:+.1%}"
                if ("data_parallel", other) in found
                else "–"
                for other in (optimizer, "adamw")
            ]
            print(
                f"| {arm}, {optimizer} | × {factor:g} | {found[arm, optimizer]:.4f} ± "
                f"{statistics.stdev(losses):.4f} | {gaps[0]} | {gaps[1]} | "
                f"{statistics.median(ms for _, ms in runs):.1f} |",
                flush=True,
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("experiments", nargs="+", metavar="EXPERIMENT")
    parser.add_argument("--folder", type=Path, default=Path("runs/optimizers"))
    arguments = parser.parse_args()
    for experiment in arguments.experiments:
        compare(experiment, arguments.folder)


if __name__ == "__main__":
    main()
