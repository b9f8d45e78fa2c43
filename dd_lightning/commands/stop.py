"""Stop a run. The syncer saves a checkpoint, updates the mirror, and tells the learners to exit.

If the run cannot be saved, it goes on. The exit code is 1 then, and also if no syncer answers or
the mirror lacks the last checkpoint.

Example:
  dd-lightning stop tcp://HOST:29400 --key keys/operator-operator.key
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.commands.status import TIMEOUT_S, UNREACHABLE, Answer, Asker, add_arguments
from dd_lightning.errors import ExitCode
from dd_lightning.transport import Declined

SAVE_S = 86400.0  # a syncer itself gives up on a disk or a mirror that makes no progress


def main(argv: list[str]) -> int:
    """End the run, and print what is saved. What is missing goes to stderr."""
    parser = OneLineParser(prog="dd-lightning stop", description=__doc__)
    add_arguments(parser, TIMEOUT_S)
    arguments = parser.parse_args(argv)
    with Asker(arguments.target, arguments.timeout, arguments.key) as asker:
        if asker.ask_or_tell("status") is None:
            return UNREACHABLE
        if reason := _objection(asker.ask_all("stop", {"phase": "save"}, SAVE_S)):
            print(f"the run is not stopped, and goes on: {reason}", file=sys.stderr)
            return ExitCode.FAILED
        print(
            "the run ends: its learners leave, and the syncer writes a last checkpoint", flush=True
        )
        return _report(asker.ask_all("stop", {"phase": "end"}, SAVE_S))


def _objection(answers: Sequence[Answer]) -> str:
    """Return why a stop would lose training, given each syncer's answer to a save; or ""."""
    errors = [one for one in answers if isinstance(one, OSError)]
    learners = [one["learners"] for one in answers if not isinstance(one, OSError)]
    said = " ".join("; ".join(map(str, errors)).split())
    if not learners or any(isinstance(one, Declined) for one in errors):
        return said
    if errors and any(learners):
        return (
            f"only {len(learners)} of its {len(answers)} syncers have saved it ({said}). Resume "
            "the others first, because the learners hold what their checkpoints lack."
        )
    return ""


def _report(answers: Sequence[Answer]) -> int:
    code = ExitCode.FINISHED
    for index, answer in enumerate(answers):
        who = f"syncer {index}: " if len(answers) > 1 else ""
        if isinstance(answer, OSError):
            answer = {"saved": [], "missing": [f"the last checkpoint is not confirmed: {answer}"]}
        for line in answer["saved"]:
            print(who + line, flush=True)
        for line in answer["missing"]:
            print(who + line, file=sys.stderr)
            code = ExitCode.FAILED
    return code
