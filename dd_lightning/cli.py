"""`dd-lightning COMMAND`: one module each, imported only when its command is called."""

from __future__ import annotations

import importlib
import sys

from dd_lightning.algorithm import wants_traceback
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
    "syncer": ("dd_lightning.syncer.command", "run the syncer alone; learners dial in"),
    "status": ("dd_lightning.commands.status", "a running run, live, from any machine"),
    "checkpoint": ("dd_lightning.commands.checkpoint", "a consistent cut of a running run"),
    "stop": ("dd_lightning.commands.stop", "end a running run; its learners leave"),
    "report": ("dd_lightning.lab.commands.report", "summary, figures and report.html from a tape"),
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
WRONG_SETTING = 2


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
        return 0 if arguments else WRONG_SETTING
    name, *rest = arguments
    if name == "--version":
        print(f"dd-lightning {__version__}")
        return 0
    if name not in COMMANDS:
        return _refuse(f"command is {name!r}; allowed: {' | '.join(COMMANDS)}.")
    module = importlib.import_module(COMMANDS[name][0])
    try:
        return module.main(rest) or 0
    except ValueError as error:
        if wants_traceback():
            raise
        return _refuse(" ".join(str(error).split()))


def _refuse(text: str) -> int:
    print(text, file=sys.stderr, flush=True)
    return WRONG_SETTING


if __name__ == "__main__":
    sys.exit(main())
