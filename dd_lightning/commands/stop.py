"""End a running run: its learners leave, and the syncer writes a last checkpoint.

Example:
  dd-lightning stop tcp://HOST:29400 --key keys/operator-operator.key
"""

from __future__ import annotations

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.commands.status import TIMEOUT_S, UNREACHABLE, Asker, add_arguments


def main(argv: list[str]) -> int:
    """Ask the syncer to end the run. Exit code 1, with the reason on stderr: no answer."""
    parser = OneLineParser(prog="dd-lightning stop", description=__doc__)
    add_arguments(parser, TIMEOUT_S)
    arguments = parser.parse_args(argv)
    with Asker(arguments.target, arguments.timeout, arguments.key) as asker:
        answer = asker.ask_or_tell("stop")
    if answer is None:
        return UNREACHABLE
    print("the run ends: its learners leave, and the syncer writes a last checkpoint")
    return 0
