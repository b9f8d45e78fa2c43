"""Stop a run. The syncer saves a checkpoint, updates the mirror, and tells the learners to exit.

If the run cannot be saved, it goes on. The exit code is 1 then, and also if no syncer answers or
the mirror lacks the last checkpoint.

Example:
  dd-lightning stop tcp://HOST:29400 --key keys/operator-operator.key
"""

from __future__ import annotations

import sys

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.commands.status import TIMEOUT_S, UNREACHABLE, Asker, add_arguments
from dd_lightning.errors import ExitCode

SAVE_S = 86400.0  # a syncer itself gives up on a disk or a mirror that makes no progress


def main(argv: list[str]) -> int:
    """End the run, and print what is saved. What is missing goes to stderr."""
    parser = OneLineParser(prog="dd-lightning stop", description=__doc__)
    add_arguments(parser, TIMEOUT_S)
    arguments = parser.parse_args(argv)
    with Asker(arguments.target, arguments.timeout, arguments.key) as asker:
        if asker.ask_or_tell("status") is None:
            return UNREACHABLE
        asker.timeout_s = SAVE_S
        try:
            asker.ask("stop", {"phase": "save"})
        except OSError as error:
            reason = " ".join(str(error).split())
            print(f"the run is not stopped, and goes on: {reason}", file=sys.stderr)
            return ExitCode.FAILED
        print(
            "the run ends: its learners leave, and the syncer writes a last checkpoint", flush=True
        )
        try:
            answer = asker.ask("stop", {"phase": "end"})
        except OSError as error:
            answer = {"saved": [], "missing": [f"the last checkpoint is not confirmed: {error}"]}
    for line in answer["saved"]:
        print(line, flush=True)
    for line in answer["missing"]:
        print(line, file=sys.stderr)
    return ExitCode.FAILED if answer["missing"] else ExitCode.FINISHED
