"""Save the syncer and all learners at one moment, as a distributed checkpoint, and print its id.

Example:
  dd-lightning checkpoint runs/a
"""

from __future__ import annotations

import json

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.commands.status import UNREACHABLE, Asker, add_arguments

TIMEOUT_S = 3600.0  # the syncer gives up before, after a time that follows the size of the model


def main(argv: list[str]) -> int:
    """Print the cut's id and files; exit code 1 with the reason on stderr when there is none."""
    parser = OneLineParser(prog="dd-lightning checkpoint", description=__doc__)
    add_arguments(parser, TIMEOUT_S)
    parser.add_argument(
        "--json", action="store_true", help="Print the checkpoint's manifest as JSON."
    )
    arguments = parser.parse_args(argv)
    with Asker(arguments.target, arguments.timeout, arguments.key) as asker:
        done = asker.ask_or_tell("checkpoint")
    if done is None:
        return UNREACHABLE
    if arguments.json:
        print(json.dumps(done, indent=1))
        return 0
    print(f"checkpoint {done['cut']}")
    print(f"cut {done['cut']}")  # as `--cut` names it; users' scripts search for either line
    for file in done.get("files", ()):
        print(f"  {file}")
    return 0
