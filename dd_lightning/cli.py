"""`dd-lightning COMMAND`: one module each, imported only when its command is called."""

from __future__ import annotations

import importlib
import sys

from dd_lightning.algorithm import check_choice
from dd_lightning.errors import ExitCode, SettingError, report_error
from dd_lightning.masking import mask_output
from dd_lightning.version import __version__

COMMANDS = {
    "doctor": ("dd_lightning.commands.doctor", "check this machine, or a learner's job"),
    "launch": (
        "dd_lightning.lab.commands.launch",
        "train a task, or sweep over it (-m)",
    ),
    "run": (
        "dd_lightning.lab.commands.run",
        "train with your own script",
    ),
    "join": ("dd_lightning.lab.commands.join", "run one site's learner, from that site's file"),
    "add-site": ("dd_lightning.lab.commands.add_site", "one more site for a run at several sites"),
    "syncer": ("dd_lightning.syncer.command", "run the syncer alone; learners dial in"),
    "learner": ("dd_lightning.lab.launch.learner", "start one more learner of an experiment"),
    "prepare": ("dd_lightning.lab.commands.prepare", "prepare a task's data before a run"),
    "status": ("dd_lightning.commands.status", "show a running run, from any machine"),
    "checkpoint": ("dd_lightning.commands.checkpoint", "save a whole run at one moment"),
    "rollback": ("dd_lightning.commands.rollback", "take a run back to an earlier checkpoint"),
    "stop": ("dd_lightning.commands.stop", "end a running run; its learners leave"),
    "report": ("dd_lightning.lab.commands.report", "write the report of a run or a sweep"),
    "dashboard": ("dd_lightning.lab.commands.dashboard", "show runs in Aim"),
    "evaluate": ("dd_lightning.lab.commands.evaluate", "measure a trained model of a task"),
    "estimate": (
        "dd_lightning.lab.commands.estimate",
        "predict traffic, times and memory",
    ),
    "replay": ("dd_lightning.lab.commands.replay", "compute a run again from its event log"),
    "goodput": (
        "dd_lightning.lab.commands.goodput",
        "simulate failures of a large fleet",
    ),
    "keys": ("dd_lightning.commands.keys", "make key files for an encrypted run"),
    "export": ("dd_lightning.commands.export", "write the global model as a file or folder"),
}
# These commands' modules import torch, so their help comes from a module with `make_parser`.
FLAGS = {
    "syncer": "dd_lightning.syncer.flags",
    "learner": "dd_lightning.lab.launch.jobs.learner_flags",
    "estimate": "dd_lightning.lab.commands.estimate_flags",
    "export": "dd_lightning.commands.export_flags",
}
HELP = {"-h", "--help"}


def usage() -> str:
    """What `dd-lightning --help` prints."""
    lines = [f"  {name:<10} {about}" for name, (_, about) in COMMANDS.items()]
    return "\n".join(
        [
            "usage: dd-lightning COMMAND [ARGUMENTS] | --version",
            "",
            "commands (each with --help):",
            *lines,
            "",
            "Example:\n  dd-lightning run --learners 2 train.py",
        ]
    )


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
    try:
        if name not in COMMANDS:
            from dd_lightning.protocol import did_you_mean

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
