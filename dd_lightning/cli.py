"""`dd-lightning COMMAND`: one module each, imported only when its command is called."""

from __future__ import annotations

import importlib
import sys
import warnings
from pathlib import Path
from typing import Any

from dd_lightning.algorithm.checks import check_choice
from dd_lightning.errors import ExitCode, SettingError, report_error
from dd_lightning.settings.masking import mask_output
from dd_lightning.version import __version__

COMMANDS = {
    "doctor": (
        "dd_lightning.commands.doctor",
        "Check the installation, the GPUs or the connection to a syncer.",
    ),
    "launch": (
        "dd_lightning.launch.commands.launch",
        "Train a task from a Hydra config, or sweep its settings.",
    ),
    "run": ("dd_lightning.launch.commands.run", "Train with your own script."),
    "join": ("dd_lightning.launch.commands.join", "Start a site's learner from its site file."),
    "add-site": ("dd_lightning.launch.commands.add_site", "Add a site to a run."),
    "syncer": ("dd_lightning.syncer.command", "Start a syncer, to which learners connect."),
    "learner": (
        "dd_lightning.experiment.training.learner",
        "Start one more learner of a launched task.",
    ),
    "prepare": ("dd_lightning.lab.commands.prepare", "Prepare the data of a small built-in task."),
    "status": ("dd_lightning.commands.status", "Show a run's progress, learners and problems."),
    "checkpoint": (
        "dd_lightning.commands.checkpoint",
        "Save the syncer and all learners at one moment.",
    ),
    "rollback": ("dd_lightning.commands.rollback", "Take a run back to an earlier checkpoint."),
    "stop": ("dd_lightning.commands.stop", "Save a run and stop it."),
    "report": ("dd_lightning.lab.commands.report", "Write the report of a run or a sweep."),
    "dashboard": ("dd_lightning.lab.commands.dashboard", "Show the curves of runs in Aim."),
    "evaluate": (
        "dd_lightning.lab.commands.evaluate",
        "Run a task's validation on a trained model.",
    ),
    "estimate": (
        "dd_lightning.lab.commands.estimate",
        "Predict a run's duration, cost, bandwidth and memory.",
    ),
    "replay": ("dd_lightning.lab.commands.replay", "Compute a run again from its event log."),
    "goodput": (
        "dd_lightning.lab.commands.goodput",
        "Simulate how much time a large fleet loses to failures.",
    ),
    "keys": ("dd_lightning.commands.keys", "Create or revoke the keys of an encrypted run."),
    "export": ("dd_lightning.commands.export", "Write the trained model as a file or folder."),
}
GROUPS = {
    "Get ready": ("doctor", "estimate", "prepare"),
    "Train": ("run", "launch", "join", "add-site"),
    "Watch and control a run": ("status", "checkpoint", "rollback", "stop"),
    "Use the results": ("export", "evaluate", "report", "dashboard"),
    "Start the processes yourself": ("keys", "syncer", "learner"),
    "Study the method": ("replay", "goodput"),
}
# These commands' modules import torch, so their help comes from a module with `make_parser`.
FLAGS = {
    "syncer": "dd_lightning.syncer.flags",
    "learner": "dd_lightning.experiment.training.learner_flags",
    "estimate": "dd_lightning.lab.commands.estimate_flags",
    "export": "dd_lightning.commands.export_flags",
}
HELP = {"-h", "--help"}


def usage() -> str:
    """What `dd-lightning --help` prints."""
    lines = [
        "usage: dd-lightning COMMAND [ARGUMENTS] | --version",
        "",
        "Train one model on several machines or clusters that never wait for each other.",
        "`dd-lightning COMMAND --help` explains a command.",
    ]
    for title, names in GROUPS.items():
        lines += ["", f"{title}:"]
        lines += [f"  {name:<11} {COMMANDS[name][1]}" for name in names]
    lines += ["", "Example:", "  dd-lightning run --learners 2 train.py"]
    return "\n".join(lines)


def show_own_warnings_plainly() -> None:
    """Print our warnings as `warning: TEXT`. They are about the user's settings, not our source."""
    show_usually = warnings.showwarning

    def show(message: Any, category: type[Warning], filename: str, *rest: Any, **more: Any) -> None:
        if category is UserWarning and Path(filename).is_relative_to(Path(__file__).parent):
            print(f"warning: {message}", file=sys.stderr, flush=True)
        else:
            show_usually(message, category, filename, *rest, **more)

    warnings.showwarning = show  # Lightning replaces `formatwarning` when it is imported


def main(argv: list[str] | None = None) -> int:
    """Run a command; its exit code, 2 for a wrong setting (one line on stderr)."""
    arguments = sys.argv[1:] if argv is None else argv
    if not arguments or arguments[0] in HELP:
        print(usage())
        return 0 if arguments else ExitCode.WRONG_SETTING
    name, *rest = arguments
    if name == "--version":
        print(f"dd-lightning {__version__}")
        return 0
    mask_output()
    if argv is None:  # a caller in Python keeps its own handling of warnings
        show_own_warnings_plainly()
    try:
        if name not in COMMANDS:
            from dd_lightning.settings.reading import did_you_mean

            check_choice("command", name, COMMANDS, did_you_mean(name, COMMANDS).strip())
        if sys.platform == "win32":
            raise SettingError("dd-lightning needs Linux, and this is Windows: run it in WSL 2.")
        if name in FLAGS and HELP & {*rest}:
            importlib.import_module(FLAGS[name]).make_parser().parse_args(rest)  # prints and exits
        return importlib.import_module(COMMANDS[name][0]).main(rest) or 0
    except Exception as error:
        return report_error(error)


if __name__ == "__main__":
    sys.exit(main())
