"""What a faulty learner costs: the final loss beside that of the run without this learner.

    python scripts/studies/study_guard.py --learners 2 3 8

A tiny GPT with AdamW and a cosine schedule, in virtual time. The last learner goes wrong at 40 % of
the steps, once or for good, and is not started again. Further arguments are Hydra's overrides.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import itertools
import json
import logging
import tempfile
from pathlib import Path
from typing import Any

from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.lab.launch import View, check_settings, check_task
from dd_lightning.lab.simulate import SimulatedRun
from dd_lightning.records import SUMMARY, TAPE, read_tape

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
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        values: Any = OmegaConf.to_container(compose("config", list(overrides)), resolve=True)
    settings = check_settings(values)
    with tempfile.TemporaryDirectory() as name, contextlib.redirect_stdout(io.StringIO()):
        folder, data = Path(name), check_task(settings.values, settings.syncer.num_data_slots)
        outcome = SimulatedRun(settings, folder, data, View(folder), draw=False).execute()
        if outcome.status != "finished":
            raise RuntimeError(f"the run with {overrides} has failed: {outcome.problems}")
        warnings = [row["text"] for row in read_tape(folder / TAPE) if row["event"] == "warning"]
        return json.loads((folder / SUMMARY).read_text()), warnings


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
