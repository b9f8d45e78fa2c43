"""Compares what the codecs of `algorithm.codec` cost in loss, and save in bytes.

python scripts/studies/compare_codecs.py [compare_text ...] [--folder runs/codecs]

Four learners with Muon, in virtual time, three seeds. Runs that have finished are not made again.
"""

from __future__ import annotations

import argparse
import json
import statistics
from pathlib import Path

from compare_optimizers import SEEDS, Row

TASKS = ("compare_text", "compare_moe", "compare_vision", "compare_vision_language")
CODECS = ("none", "bf16", "int8", "int4")


def megabytes(folder: Path) -> float:
    """That all learners of the runs in that folder sent and received, on average."""
    sent = []
    for file in folder.rglob("summary.json"):
        learners = json.loads(file.read_text())["per_learner"].values()
        sent.append(sum(sum(learner["wire_bytes"].values()) for learner in learners) / 1e6)
    return statistics.mean(sent)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("experiments", nargs="*", default=TASKS, metavar="EXPERIMENT")
    parser.add_argument("--folder", type=Path, default=Path("runs/codecs"))
    arguments = parser.parse_args()
    print("| task | codec | loss | to `none` | MB |\n|---|---|---|---|---|", flush=True)
    for experiment in arguments.experiments:
        base = 0.0
        for codec in CODECS:
            folder = arguments.folder / codec
            row = Row(experiment, "decoupled", "muon", folder, (f"algorithm.codec={codec}",))
            losses = [row.run(1.0, seed, "report")[0] for seed in SEEDS]
            mean = statistics.mean(losses)
            base = base or mean
            print(
                f"| {experiment} | `{codec}` | {mean:.4f} ± {statistics.stdev(losses):.4f} | "
                f"{mean / base - 1:+.1%} | {megabytes(folder / experiment):.1f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
