"""What a faulty learner costs: the final loss beside that of the run without this learner.

    python scripts/studies/study_guard.py --learners 2 3 8

A tiny GPT with AdamW and a cosine schedule, in virtual time. The last learner goes wrong at 40 % of
the steps, once or for good, and is not started again. Further arguments are Hydra's overrides.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import tempfile
from pathlib import Path
from typing import Any

from dd_lightning.lab.api import compose, simulate
from dd_lightning.records import read_tape
from dd_lightning.records.tape import TAPE

FAULTS = ("huge", "bit", "rate", "nan")
SETTINGS = (
    "mode=simulate",
    "logger=csv",
    "launcher.max_restarts=0",
    "evaluate.every_s=1000",
    "task.data.batch_size=4",
    "task.module.gpt.width=32",
    "task.module.gpt.depth=1",
    "task.module.gpt.heads=2",
    "task.module.optimizer.lr=6e-3",
)


def play(*overrides: str) -> tuple[dict[str, Any], list[str]]:
    """Return the summary and the warnings of one run."""
    with tempfile.TemporaryDirectory() as folder:
        summary = simulate(compose(*overrides, "hydra.mode=RUN"), folder, allow_problems=True)
        events = read_tape(Path(folder, TAPE))
        return summary, [event["text"] for event in events if event["event"] == "warning"]


def main() -> None:
    """Print a row for each number of learners and fault."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--learners", type=int, nargs="+", default=[2, 3, 8])
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    parser.add_argument("--steps", type=int, default=300)
    options, overrides = parser.parse_known_args()
    logging.disable(logging.WARNING)
    common = (*SETTINGS, f"trainer.max_steps={options.steps}", *overrides)
    print("| learners | fault | loss | to the run without | named first | guard |")
    print("|---" * 6 + "|")
    for learners in options.learners:
        last = learners - 1
        without = play(*common, f"learners={last}")[0]["loss"]["validation"]
        for fault, lasts in itertools.product(options.faults, ("once", "for good")):
            summary, warnings = play(
                *common,
                f"learners={learners}",
                f"chaos=poison_{fault}",
                "++chaos.factor=100",
                "chaos.not_before=start",
                f"chaos.target={last}",
                f"chaos.at_step={int(0.4 * options.steps)}",
                f"chaos.steps={1 if lasts == 'once' else options.steps}",
            )
            loss = summary["loss"]["validation"]
            is_named = bool(warnings) and f"learner {last} " in warnings[0]
            print(
                f"| {learners} | {fault}, {lasts} | {loss:.3f} | {loss / without - 1:+.1%} | "
                f"{is_named} | {summary.get('guard')} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
