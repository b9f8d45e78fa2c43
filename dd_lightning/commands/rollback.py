"""Take a run back to an earlier checkpoint, live or stopped, or branch a new run from one.

Example:
  dd-lightning rollback tcp://syncer.example:29400 --to-step 4000 --key operator-me.key
"""

from __future__ import annotations

import shlex
import sys
import time
import uuid
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.commands.status import TIMEOUT_S, UNREACHABLE, Asker, add_arguments
from dd_lightning.errors import OutageError, SettingError
from dd_lightning.files import appearing, local_path, naming_errors, taking_turns
from dd_lightning.host.users import writing_privately
from dd_lightning.settings.overrides import setting_as_typed
from dd_lightning.syncer.folder import RunLock, RunLocked
from dd_lightning.syncer.opening import StoredRun, open_run
from dd_lightning.transport.addresses import part_name
from dd_lightning.transport.learner_channel import Declined

WAIT_S = 3600.0  # for a syncer to write two checkpoints and read one
LOOK_S = 0.5
MOST_STEP = 2**62


def _parser() -> OneLineParser:
    parser = OneLineParser(prog="dd-lightning rollback", description=__doc__)
    add_arguments(parser, WAIT_S)
    to = parser.add_mutually_exclusive_group(required=True).add_argument
    to(
        "--to-step",
        type=int,
        metavar="N",
        help="Go back to the checkpoint that was asked for at this step, or else to the newest one "
        "before it.",
    )
    to(
        "--to-checkpoint",
        nargs="+",
        metavar="NAME",
        help="Go to the checkpoint with this name, even if an earlier rollback has undone it.",
    )
    parser.add_argument(
        "--into",
        metavar="FOLDER",
        help="Start a new run in this folder, and leave the old run unchanged. The target "
        "must then be a folder.",
    )
    parser.add_argument(
        "--allow-mixed",
        action="store_true",
        help="Accept parts of different steps, where several syncers have saved by themselves. "
        "--to-checkpoint then takes one name for each syncer.",
    )
    return parser


def main(argv: list[str]) -> int:
    """Run the command. Exit code 1: a syncer does not answer, or declines."""
    arguments = _parser().parse_args(argv)
    target = arguments.target
    to = arguments.to_checkpoint or arguments.to_step
    if isinstance(to, int) and not 0 <= to <= MOST_STEP:
        raise SettingError(f"--to-step is {to}; allowed: a step of the run, from 0.")
    if arguments.into is not None:
        _branch(_open(target), to, arguments.allow_mixed, local_path("--into", arguments.into))
        return 0
    if "://" in target or _is_running(_open(target)):
        with Asker(target, min(arguments.timeout, TIMEOUT_S), arguments.key) as asker:
            if asker.ask_or_tell("status") is None:
                return UNREACHABLE
            try:
                done = _of_live_run(asker, to if isinstance(to, int) else to[0], arguments.timeout)
            except OSError as error:
                raise OutageError(str(error)) from error
        print("the run goes on from there; its learners reload")
    else:
        done = _of_stopped_run(_open(target), to, arguments.allow_mixed)
        print(_how_to_resume(_open(target)))
    undo = ["dd-lightning", "rollback", target]
    if arguments.key:
        undo += ["--key", arguments.key]
    print("to undo it:", shlex.join([*undo, "--to-checkpoint", done["left"]]))
    return 0


def _of_live_run(asker: Asker, to: int | str, wait_s: float) -> dict[str, Any]:
    asker.timeout_s = wait_s
    until_s = time.monotonic() + wait_s
    found = asker.ask("rollback_plan", {"to": to})
    asker.ask("rollback", {"to": found["file"], "number": _announce(found)})
    asker.timeout_s = TIMEOUT_S
    while time.monotonic() < until_s:
        time.sleep(LOOK_S)
        try:
            if done := asker.ask("rollback_result"):
                return done
        except Declined:
            raise
        except OSError:  # it is between two starts
            continue
    raise TimeoutError(f"the syncer is not back within --timeout = {wait_s:g} s; see its log.")


def _of_stopped_run(run: StoredRun, to: int | list[str], allows_mixed: bool) -> dict[str, Any]:
    from dd_lightning.syncer.rollback import choice_of, plan, roll_back

    choice = choice_of(to, allows_mixed)
    found = plan(run.checkpoints, choice)
    with writing_privately(run.first):
        return roll_back(run.first, choice, _announce(asdict(found)))


def _branch(run: StoredRun, to: int | list[str], allows_mixed: bool, into: Path) -> None:
    from dd_lightning.syncer.rollback import branch, choice_of, plan, separate_branch

    _check_free(into)
    choice = choice_of(to, allows_mixed)
    found = plan(run.checkpoints, choice)
    number = _announce(asdict(found))
    run_id = uuid.uuid4().hex[:12]
    place = into.resolve()
    with naming_errors(place.parent):
        place.parent.mkdir(parents=True, exist_ok=True)
    with taking_turns(place), appearing(place) as new:
        _check_free(into)  # another command may have had its turn first
        new.mkdir(mode=0o700)
        branch(run.first, choice, number, new / run.first.relative_to(run.folder), run_id)
        for index in range(1, run.syncers):
            (new / part_name(index, run.syncers) / "syncer").mkdir(parents=True)
        said = separate_branch(run.folder, new, run_id)
    print(*said, _how_to_resume(open_run(into)), sep="\n")


def _check_free(into: Path) -> None:
    """Refuse a place that the finished branch cannot take in one rename."""
    if into.exists() and not (into.is_dir() and not any(into.iterdir())):
        raise SettingError(f"--into is {str(into)!r}; allowed: a new or empty folder.")
    if into.resolve().is_mount() or into.resolve() == Path.cwd():
        raise SettingError(
            f"--into is {str(into)!r}, a mount point or the working folder; allowed: a folder that "
            f"can be replaced as a whole, such as {into / 'branch'}."
        )


def _open(target: str) -> StoredRun:
    run = None if "://" in target else open_run(local_path("target", target))
    if run is None or not run.checkpoints.is_dir():
        raise SettingError(
            f"target is {target!r}; allowed: a run's folder or, without --into, tcp://HOST:PORT."
        )
    return run


def _is_running(run: StoredRun) -> bool:
    try:
        RunLock(run.checkpoints, claim=False).release()
    except RunLocked:
        return True
    return False


def _announce(plan: Mapping[str, Any]) -> int:
    """Print where the run goes, and return this rollback's number."""
    print(f"going back to step {plan['step']} ({plan['file']})", flush=True)
    if unfrozen := plan["unfrozen"]:
        print(
            f"warning: {len(unfrozen)} tensors, such as {unfrozen[0]}, were still frozen then, so "
            "learners keep their own values of them. To take those back too, stop the run, roll "
            "its folder back, and start the learners without their checkpoints.",
            file=sys.stderr,
        )
    return 1 + int(plan["rollbacks"])


def _how_to_resume(run: StoredRun) -> str:
    if run.settings:
        where = setting_as_typed("hydra.run.dir", run.folder)
        return f"to go on from there: dd-lightning launch launcher.resume=last {where}"
    words = ["syncer", "--resume", "--run-dir", str(run.folder)]
    if run.syncers > 1:
        words += ["--shard", f"0/{run.syncers}"]
        return f"to go on from there, and likewise for each shard: dd-lightning {shlex.join(words)}"
    return f"to go on from there: dd-lightning {shlex.join(words)}"
