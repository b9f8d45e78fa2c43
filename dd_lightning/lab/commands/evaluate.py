"""Run a task's validation on a trained model.

Settings of task.data score it on other data.

Examples:
  dd-lightning evaluate runs/a task.data.validation=books
"""

from __future__ import annotations

import argparse
import json
import logging
from pathlib import Path
from typing import Any

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import report_error

# The accuracy of simple methods on the data of task=vision, measured over five folds.
REFERENCES = {
    "digits": {"majority": 0.102, "logistic regression on pixels": 0.919},
    "openmoji": {"majority": 0.203, "nearest neighbour on pixels": 0.597},
}


def parse(argv: list[str] | None) -> argparse.Namespace:
    parser = OneLineParser(prog="dd-lightning evaluate", description=__doc__)
    parser.add_argument(
        "model",
        type=Path,
        help="Give a run's folder, a checkpoint, or an export of the whole module as one file.",
    )
    parser.add_argument(
        "settings",
        nargs="*",
        metavar="task.data.KEY=VALUE",
        help="Change the data on which the model is scored.",
    )
    parser.add_argument(
        "--run",
        type=Path,
        help="Take the task from this run's folder (default: the run that contains the file).",
    )
    parser.add_argument("--untrained", action="store_true", help="Evaluate the initial weights.")
    parser.add_argument(
        "--test", action="store_true", help="Run the task's test_step on its test set instead."
    )
    parser.add_argument("--json", action="store_true", help="Print the result as one JSON object.")
    return parser.parse_intermixed_args(argv)


def table(answers: dict[str, Any]) -> str:
    """Return a line for each figure."""
    rows = {"model": f"{answers['model']} ({answers['parameters']:,} parameters)"}
    for stage in ("validation", "test"):
        for name, value in answers.get(stage, {}).items():
            rows[f"{stage}: {name.replace('_', ' ')}"] = f"{value:.4f}"
    for source, accuracies in answers.get("references", {}).items():
        for method, value in accuracies.items():
            rows[f"for comparison, {source}: {method}"] = f"{value:.3f}"
    width = max(map(len, rows))
    return "\n".join(f"{name:<{width}}  {value}" for name, value in rows.items())


def main(argv: list[str] | None = None) -> int:
    """Evaluate the model and print its metrics. A wrong setting gives exit code 2."""
    arguments = parse(argv)  # before torch is imported
    from dd_lightning.experiment.training.other_data import on_other_data
    from dd_lightning.experiment.training.trained import load_trained, untrained

    logging.getLogger("lightning.pytorch.utilities.rank_zero").setLevel(logging.WARNING)
    try:
        trained = load_trained(arguments.model, arguments.run)
        if arguments.untrained:
            trained = untrained(trained.values, Path("untrained"))
        if arguments.settings:
            trained = on_other_data(trained, arguments.settings)
        task = {"name": type(trained.module).__name__} | trained.values["task"]
        answers = {
            "model": str(trained.file),
            "task": task["name"],
            "parameters": sum(parameter.numel() for parameter in trained.module.parameters()),
            **({"test": trained.test()} if arguments.test else {"validation": trained.validate()}),
        }
    except ValueError as error:
        return report_error(error, "evaluate: ")
    if task["name"] == "vision" and (source := task["data"].get("source")) in REFERENCES:
        answers["references"] = {source: REFERENCES[source]}
    print(json.dumps(answers, indent=1) if arguments.json else table(answers))
    return 0
