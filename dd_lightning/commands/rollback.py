"""Take a run back to an earlier checkpoint, live or stopped, or branch a new run from one.

Example:
  dd-lightning rollback tcp://syncer.example:29400 --to-step 4000 --key operator-me.key
"""

from __future__ import annotations

import contextlib
import shlex
import shutil
import sys
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.commands.status import TIMEOUT_S, UNREACHABLE, Asker, add_arguments
from dd_lightning.errors import OutageError, SettingError
from dd_lightning.files import local_path
from dd_lightning.protocol.saving.saved_steps import SavedStep, are_of_one_step
from dd_lightning.syncer.folder import RunLock, RunLocked
from dd_lightning.syncer.parts import choose_common
from dd_lightning.transport import Declined, each_syncer

WAIT_S = 3600.0  # for a syncer to write two checkpoints and read one
LOOK_S = 0.5
MOST_STEP = 2**62
Rows = Sequence[Mapping[str, Any]]  # one for each syncer


@dataclass(frozen=True, slots=True)
class _Goal:
    """Where the operator wants the run to go: a step, or the name of each syncer's checkpoint."""

    to: int | list[str]
    allows_mixed: bool

    def plans(self, syncers: int, plan: Callable[[Sequence[int | str]], Rows]) -> Rows:
        """Return each syncer's plan. Raises SettingError unless they lead to one step."""
        plans = plan(_each(self.to, syncers))
        if syncers == 1 or self.allows_mixed:
            return plans
        histories = [
            {name: SavedStep(**saved) for name, saved in one["history"].items()} for one in plans
        ]
        if isinstance(self.to, int):
            return plan(choose_common(histories, self.to))
        if not are_of_one_step([histories[index][one["file"]] for index, one in enumerate(plans)]):
            raise SettingError(
                f"--to-checkpoint names parts of the steps {[one['step'] for one in plans]}, which "
                "were not saved together; allowed: parts of one step, as --to-step finds them. To "
                "combine these all the same, add --allow-mixed."
            )
        return plans


def _parser() -> OneLineParser:
    parser = OneLineParser(prog="dd-lightning rollback", description=__doc__)
    add_arguments(parser, WAIT_S)
    to = parser.add_mutually_exclusive_group(required=True).add_argument
    to(
        "--to-step",
        type=int,
        metavar="N",
        help="Go back to the newest checkpoint at or before this step.",
    )
    to(
        "--to-checkpoint",
        nargs="+",
        metavar="NAME",
        help="Go to the checkpoint with this name, even if an earlier rollback has undone "
        "it. Give one name for each syncer.",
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
        help="With several syncers, accept checkpoints from different steps.",
    )
    return parser


def main(argv: list[str]) -> int:
    """Run the command. Exit code 1: a syncer does not answer, or declines."""
    arguments = _parser().parse_args(argv)
    target, to = arguments.target, arguments.to_checkpoint or arguments.to_step
    if isinstance(to, int) and not 0 <= to <= MOST_STEP:
        raise SettingError(f"--to-step is {to}; allowed: a step of the run, from 0.")
    goal = _Goal(to, arguments.allow_mixed)
    if arguments.into is not None:
        _branch(target, goal, local_path("--into", arguments.into))
        return 0
    if "://" in target or any(map(_is_running, _folders(target))):
        with Asker(target, min(arguments.timeout, TIMEOUT_S), arguments.key) as asker:
            if asker.ask_or_tell("status") is None:
                return UNREACHABLE
            try:
                done = _of_live_run(asker, goal, arguments.timeout)
            except OSError as error:
                raise OutageError(str(error)) from error
        print("the run goes on from there; its learners reload")
    else:
        done = _of_stopped_run(target, goal)
        print(_how_to_resume(Path(target)))
    undo = ["dd-lightning", "rollback", target, *(["--key", arguments.key] * bool(arguments.key))]
    if len({row["from_step"] for row in done}) > 1:
        undo.append("--allow-mixed")
    print("to undo it:", shlex.join([*undo, "--to-checkpoint", *(row["left"] for row in done)]))
    return 0


def _of_live_run(asker: Asker, goal: _Goal, wait_s: float) -> Rows:
    """Roll a live run back. No syncer gets the order before all have found their checkpoint."""
    syncers = asker.count_syncers()
    asker.timeout_s, until_s = wait_s, time.monotonic() + wait_s

    def plan(wanted: Sequence[int | str]) -> Rows:
        return asker.ask_each("rollback_plan", [{"to": one} for one in wanted])

    plans = goal.plans(syncers, plan)
    number, step = _announce(plans)
    orders = [{"to": one["file"], "number": number, "step": step} for one in plans]
    asker.ask_each("rollback", orders)
    asker.timeout_s = TIMEOUT_S
    while time.monotonic() < until_s:
        time.sleep(LOOK_S)
        try:
            done = asker.ask_each("rollback_result", [{}] * len(plans))
        except Declined:
            raise
        except OSError:  # it is between two starts
            continue
        if all(done):
            return done
    raise TimeoutError(f"the syncer is not back within --timeout = {wait_s:g} s; see its log.")


def _of_stopped_run(target: str, goal: _Goal) -> Rows:
    from dd_lightning.syncer.rollback import roll_back

    plans = _plans(target, goal)
    number, step = _announce(list(plans.values()))
    return [roll_back(folder, one["file"], number, step) for folder, one in plans.items()]


def _branch(target: str, goal: _Goal, into: Path) -> None:
    from dd_lightning.syncer.rollback import branch, separate_branch

    if into.exists() and not (into.is_dir() and not any(into.iterdir())):
        raise SettingError(f"--into is {str(into)!r}; allowed: a new or empty folder.")
    plans, run = _plans(target, goal), local_path("target", target)
    (number, step), first_run = _announce(list(plans.values())), ""
    with contextlib.ExitStack() as on_error:
        on_error.callback(shutil.rmtree, into, ignore_errors=True)
        for folder, one in plans.items():
            ids = {"run_id": uuid.uuid4().hex[:12], "first_run": first_run}
            branch(folder, one["file"], number, into / folder.relative_to(run), ids, step)
            first_run = first_run or ids["run_id"]
        said = separate_branch(run, into, first_run)
        on_error.pop_all()
    print(*said, _how_to_resume(into), sep="\n")


def _folders(target: str) -> list[Path]:
    """Return the run folder of each syncer."""
    found = [] if "://" in target else each_syncer(str(local_path("target", target)))
    if not found or not all(Path(one, "syncer").is_dir() for one in found):
        raise SettingError(
            f"target is {target!r}; allowed: a run's folder or, without --into, tcp://HOST:PORT."
        )
    return list(map(Path, found))


def _is_running(folder: Path) -> bool:
    try:
        RunLock(folder / "syncer", claim=False).release()
    except RunLocked:
        return True
    return False


def _each(to: int | list[str], syncers: int) -> Sequence[int | str]:
    if isinstance(to, list) and len(to) != syncers:
        raise SettingError(f"--to-checkpoint has {len(to)} names; allowed: {syncers}, in order.")
    return [to] * syncers if isinstance(to, int) else to


def _plans(target: str, goal: _Goal) -> dict[Path, dict[str, Any]]:
    from dd_lightning.syncer.rollback import plan

    folders = _folders(target)

    def plan_each(wanted: Sequence[int | str]) -> Rows:
        pairs = zip(folders, wanted, strict=True)
        return [asdict(plan(folder / "syncer", one)) for folder, one in pairs]

    return dict(zip(folders, map(dict, goal.plans(len(folders), plan_each)), strict=True))


def _announce(plans: Rows) -> tuple[int, int]:
    """Print where each syncer goes. Return this rollback's number, and the run's step after it."""
    for index, one in enumerate(plans):
        who = f"syncer {index}: " if len(plans) > 1 else ""
        print(f"{who}going back to step {one['step']} ({one['file']})", flush=True)
    if unfrozen := [name for one in plans for name in one["unfrozen"]]:
        print(
            f"warning: {len(unfrozen)} tensors, such as {unfrozen[0]}, were still frozen then, so "
            "learners keep their own values of them. To take those back too, stop the run, roll "
            "its folder back, and start the learners without their checkpoints.",
            file=sys.stderr,
        )
    return 1 + max(int(one["rollbacks"]) for one in plans), min(one["step"] for one in plans)


def _how_to_resume(run: Path) -> str:
    words = ["syncer", "--resume", "--run-dir", str(run)]
    if (run / "config.yaml").exists():
        words = ["launch", "launcher.resume=last", f"hydra.run.dir={run}"]
    elif (count := len(each_syncer(str(run)))) > 1:
        words += ["--shard", f"0/{count}"]
        return f"to go on from there, and likewise for each shard: dd-lightning {shlex.join(words)}"
    return f"to go on from there: dd-lightning {shlex.join(words)}"
