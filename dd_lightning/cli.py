"""`dd-lightning COMMAND`: one module each, imported only when its command is called."""

from __future__ import annotations

import importlib
import sys

from dd_lightning.algorithm import check_choice
from dd_lightning.errors import ExitCode, report_error
from dd_lightning.version import __version__

COMMANDS = {
    "doctor": ("dd_lightning.commands.doctor", "what this machine has, and what is missing"),
    "launch": (
        "dd_lightning.lab.commands.launch",
        "run one experiment (or a sweep, -m) on this machine",
    ),
    "run": (
        "dd_lightning.lab.commands.run",
        "train with any Lightning program, once for each learner, on this machine",
    ),
    "join": ("dd_lightning.lab.commands.join", "run one site's learner, from that site's file"),
    "add-site": ("dd_lightning.lab.commands.add_site", "one more site for a run at several sites"),
    "syncer": ("dd_lightning.syncer.command", "run the syncer alone; learners dial in"),
    "learner": ("dd_lightning.lab.launch.learner", "one more learner of an experiment"),
    "prepare": ("dd_lightning.lab.commands.prepare", "prepare a task's data before a run"),
    "status": ("dd_lightning.commands.status", "a running run, live, from any machine"),
    "checkpoint": ("dd_lightning.commands.checkpoint", "a distributed checkpoint of a run"),
    "stop": ("dd_lightning.commands.stop", "end a running run; its learners leave"),
    "report": ("dd_lightning.lab.commands.report", "summary, figures and report.html from a tape"),
    "dashboard": ("dd_lightning.lab.commands.dashboard", "Aim's pages of runs with logger=aim"),
    "evaluate": ("dd_lightning.lab.commands.evaluate", "measure a trained model of a task"),
    "estimate": (
        "dd_lightning.lab.commands.estimate",
        "bytes, times and memory of a run beforehand",
    ),
    "replay": ("dd_lightning.lab.commands.replay", "a run played again from its tape, bit for bit"),
    "goodput": (
        "dd_lightning.lab.commands.goodput",
        "share of a fleet's time that trains, by size",
    ),
    "keys": ("dd_lightning.commands.keys", "key files for an encrypted run"),
    "export": ("dd_lightning.commands.export", "a syncer checkpoint as a Lightning checkpoint"),
}


def usage() -> str:
    """What `dd-lightning --help` prints."""
    lines = [f"  {name:<10} {about}" for name, (_, about) in COMMANDS.items()]
    return "\n".join(
        [
            "usage: dd-lightning COMMAND [ARGUMENTS] | --version",
            "",
            "commands (each with --help):",
            *lines,
        ]
    )


def main(argv: list[str] | None = None) -> int:
    """Run a command; its exit code, 2 for a wrong setting (one line on stderr)."""
    arguments = sys.argv[1:] if argv is None else argv
    if not arguments or arguments[0] in ("-h", "--help"):
        print(usage())
        return 0 if arguments else ExitCode.WRONG_SETTING
    name, *rest = arguments
    if name == "--version":
        print(f"dd-lightning {__version__}")
        return 0
    try:
        check_choice("command", name, COMMANDS)
        return importlib.import_module(COMMANDS[name][0]).main(rest) or 0
    except Exception as error:
        return report_error(error)


if __name__ == "__main__":
    sys.exit(main())
