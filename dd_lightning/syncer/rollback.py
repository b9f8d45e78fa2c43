"""Takes a run's folder back to an earlier checkpoint, or branches a new run from one.

Either writes one new checkpoint that holds the old weights, so a rollback happens in one rename.
An ordinary `--resume` goes on from it, and makes every learner reload.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.checksums import DamagedFile, is_sound
from dd_lightning.errors import SettingError
from dd_lightning.files import copy_atomically
from dd_lightning.protocol.recovery.rollback import rolled_back
from dd_lightning.records.forks import fork_tape
from dd_lightning.records.tape import SUMMARY, TAPE, TapeWriter, last_second
from dd_lightning.settings.masking import bare_url
from dd_lightning.settings.yaml_files import write_stored
from dd_lightning.stored.checkpoint import (
    STATE_KEY,
    WholeCheckpoint,
    load_checkpoint,
)
from dd_lightning.syncer.folder import (
    CONFIG,
    SYNCER_CONFIG,
    RunLock,
    list_checkpoints,
    number_of,
    read_started,
)
from dd_lightning.syncer.history import UNDONE, read_history
from dd_lightning.syncer.opening import open_run
from dd_lightning.syncer.parts import Choice, find_checkpoint
from dd_lightning.transport.keys import ALLOWED_FILE, LEARNER, OPERATOR, new_keys, read_allowed

log = logging.getLogger(__name__)
BRANCHED = (CONFIG, SYNCER_CONFIG)  # files of a run that a branch begins with


class Order(msgspec.Struct, frozen=True):
    """The body of an operator's query."""

    to: int | str  # a step, or a checkpoint's name
    number: int = 0  # of this rollback


@dataclass(frozen=True, slots=True)
class Plan:
    """Describes the checkpoint to which a rollback would return the run.

    Attributes:
        file: the checkpoint's name.
        rollbacks: the number of rollbacks that the run has had so far.
        unfrozen: the names of tensors that the checkpoint lacks, because their training began
            after it was written.
    """

    file: str
    step: int
    rollbacks: int
    unfrozen: list[str]


def choice_of(to: int | str | Sequence[str], allows_mixed: bool = False) -> Choice:
    """Return the choice of a checkpoint by its step, or by the names of its files."""
    if isinstance(to, int):
        return Choice(step=to, allows_mixed=allows_mixed)
    return Choice(names=[to] if isinstance(to, str) else to, allows_mixed=allows_mixed)


def plan(folder: Path, to: Choice, progress: int = 0) -> Plan:
    """Check that a run's `syncer/` can go back to this checkpoint. Raises SettingError.

    Args:
        progress: the step of a live run, which is further than its checkpoints.
    """
    target, newest = _target_and_newest(folder, to)
    known = (*read_history(folder), *read_history(folder / UNDONE))
    reached = max([progress, *(info.step for info in known)])
    if to.step is not None and to.step > reached:
        raise SettingError(
            f"--to-step is {to.step}, which the run has not reached; allowed: 0 to {reached}. Its "
            f"newest checkpoint is of step {known[0].step}."
        )
    unfrozen = sorted(_tensor_names(newest) - _tensor_names(target))
    return Plan(target.path.name, target.core["progress"], newest.core["rollbacks"], unfrozen)


def _target_and_newest(folder: Path, to: Choice) -> tuple[WholeCheckpoint, WholeCheckpoint]:
    """Return the chosen checkpoint, which is sound, and the newest one whose state can be read."""
    target = find_checkpoint(folder, to)
    for file in target.files:
        if not is_sound(file):
            raise DamagedFile(file, "Go back to another checkpoint.")
    names = [info.file for info in read_history(folder)[:1]] or [target.path.name]
    return target, find_checkpoint(folder, Choice(names=names, allows_mixed=True))


def _tensor_names(checkpoint: WholeCheckpoint) -> set[str]:
    readable = (file for file in checkpoint.files if is_sound(file, with_tensors=False))
    return {name for file in readable for name in load_checkpoint(file)["state_dict"]}


class LiveRollback:
    """An operator's order to a live syncer. It is carried out between two starts in one process."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._order: tuple[Choice, int] | None = None
        self._result: dict[str, Any] | str = "it was restarted meanwhile; see `dd-lightning status`"

    @property
    def is_ordered(self) -> bool:
        """Whether a rollback is still to be carried out."""
        return self._order is not None

    def order(self, to: int | str, number: int) -> int:
        """Take the order, and return the step that it leads to. Raises SettingError or OSError."""
        found = plan(self._run_dir / "syncer", choice_of(to))
        _protect(self._run_dir / "syncer", found.file)
        self._order = (choice_of(found.file), number)
        self._result = {}
        return found.step

    def carry_out(self) -> None:
        """Roll the folder back, if that is ordered. If it fails, the run goes on as it was."""
        order = self._order
        self._order = None
        if order is None:
            return
        try:
            self._result = roll_back(self._run_dir, *order)
            log.info("rolled back from step %(from_step)d to step %(to_step)d", self._result)
        except (ValueError, OSError, RuntimeError) as error:  # torch.save raises the last
            self._result = f"the rollback has failed: {error}"
            log.error("%s", self._result)

    def result(self) -> dict[str, Any]:
        """Return the tape's row of the rollback, empty until it is done. Raises ValueError."""
        if isinstance(self._result, str):
            raise ValueError(self._result)
        return self._result


def _protect(folder: Path, name: str) -> None:
    """Keep a live syncer from deleting this checkpoint when it writes its last. Raises OSError."""
    kept = folder / UNDONE / name
    kept.parent.mkdir(exist_ok=True)
    if not kept.exists():
        copy_atomically(folder / name, kept, link=True)


def roll_back(run_dir: Path, to: Choice, number: int) -> dict[str, Any]:
    """Go back to a checkpoint, and move the later ones to `undone/`. Returns the tape's row.

    Raises:
        RunLocked: the syncer is running.
        SettingError, OSError: the checkpoint is damaged, or the new one cannot be written.
    """
    folder = run_dir / "syncer"
    lock = RunLock(run_dir / "syncer", claim=False)
    try:
        target, newest = _target_and_newest(folder, to)
        name = target.path.name
        later = [
            file for file in list_checkpoints(folder) if number_of(file) > number_of(Path(name))
        ]
        row = _write(target, newest, run_dir, number, lock.epoch, {})
        (folder / UNDONE).mkdir(exist_ok=True)
        for path in later:
            path.replace(folder / UNDONE / path.name)
        if (folder / name).exists():
            (folder / UNDONE / name).unlink(missing_ok=True)
        return row
    finally:
        lock.release()


def branch(run_dir: Path, to: Choice, number: int, into: Path, run_id: str) -> None:
    """Begin a new run from a checkpoint; the old run is only read.

    The branch knows nothing of what came later: its records, token counts and place in the data
    are those of the checkpoint.
    """
    target, newest = _target_and_newest(run_dir / "syncer", to)
    (into / "syncer" / UNDONE).mkdir(parents=True)
    for file in BRANCHED:
        if (run_dir / file).exists():
            copy_atomically(run_dir / file, into / file)  # with its mode: config.yaml is private
    if (run_dir / TAPE).exists():
        fork_tape(run_dir, into, target.path.name)
    if started := read_started(run_dir / "syncer"):
        settings = {key: value for key, value in started.settings.items() if key != "run_id"}
        changes = {"run_id": run_id, "is_mirrored": False, "settings": settings}
        msgspec.structs.replace(started, **changes).write(into / "syncer")
    epoch = 1 + max(started.epoch if started else 0, newest.core["epoch"])
    _write(target, target, into, number, epoch, {"run_id": run_id})


def separate_branch(run: Path, into: Path, run_id: str) -> list[str]:
    """Give the branch of a launched run keys and a mirror of its own. Return what to tell.

    With new keys a site keeps the branch's checkpoints apart from those of the old run.
    """
    allowed = run / "keys" / ALLOWED_FILE
    said = []
    values = open_run(into).settings
    launcher = values.get("launcher", {})
    if launcher.get("keys") and allowed.exists():
        holders = (entry.partition(" ") for entry in read_allowed(allowed).values())
        new_keys(into / "keys", [name for kind, _, name in holders if kind == LEARNER], OPERATOR)
    if launcher.get("sites"):
        said.append("the branch is a run of its own, so its launch writes new files for the sites")
    if launcher.get("mirror"):
        place, mark, query = launcher["mirror"].partition("?")
        launcher["mirror"] = f"{place.rstrip('/')}/branch-{run_id}{mark}{query}"
        write_stored(into / CONFIG, values)
        said.append(f"the branch's mirror is {bare_url(launcher['mirror'])}")
    return said


def _write(
    target: WholeCheckpoint,
    newest: WholeCheckpoint,
    into: Path,
    number: int,
    least_epoch: int,
    ids: Mapping[str, str],
) -> dict[str, Any]:
    """Write the checkpoint that the run in `into` goes on from, then the rows of its tape."""
    from_step, to_step = newest.core["progress"], target.core["progress"]  # a pair
    row = {"from_step": from_step, "to_step": to_step, "left": newest.path.name}
    epoch = max(least_epoch, number_of(newest.path)[0] + 1, newest.core["epoch"] + 1)
    core, lost = rolled_back(target.core, newest.core, epoch, number)
    core |= ids
    core["config"]["run_id"] = core["run_id"]
    state = target.contents[STATE_KEY]
    state.pop("held", None)  # of a cut
    state |= {"core": core, "run_id": core["run_id"], "config": core["config"]}
    # The summary goes first, since a resume refuses a run that it calls finished.
    forget_end = functools.partial((into / SUMMARY).unlink, missing_ok=True)
    new = target.save(into / "syncer", before_rename=forget_end)
    if (into / TAPE).exists():
        now = last_second(into / TAPE)
        with contextlib.closing(TapeWriter(into / TAPE)) as tape:
            text = f"the run goes back from step {from_step} to step {to_step}"
            if ids:
                row["is_branch"] = True
                text = f"this branch leaves its parent at step {to_step}"
            tape.write("rollback", now, **row, file=new.name, tokens_merged=core["tokens_merged"])
            tape.write("note", now, text=text)
            for fields in lost:
                tape.write("lost", now, **fields)
    return row
