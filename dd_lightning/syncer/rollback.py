"""Takes a run's folder back to an earlier checkpoint, or branches a new run from one.

Either writes one new checkpoint that holds the old weights, so a rollback happens in one rename.
An ordinary `--resume` goes on from it, and makes every learner reload.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import torch

from dd_lightning.checksums import DamagedFile, is_sound
from dd_lightning.errors import SettingError
from dd_lightning.files import copy_atomically, replacing
from dd_lightning.protocol.recovery.rollback import rolled_back
from dd_lightning.protocol.saving.saved_steps import step_of
from dd_lightning.records.running_summary import STATE
from dd_lightning.records.tape import SUMMARY, TAPE, TapeWriter, last_second
from dd_lightning.records.tape_parts import copy_tape
from dd_lightning.settings.masking import bare_url
from dd_lightning.settings.yaml_files import read_stored, write_stored
from dd_lightning.syncer.folder import (
    RunLock,
    list_checkpoints,
    number_of,
    read_started,
)
from dd_lightning.syncer.history import UNDONE, checkpoint_at, read_core, read_history
from dd_lightning.syncer.parts import sound_checkpoint, with_parts
from dd_lightning.syncer.shards.migration import joined, joined_core
from dd_lightning.syncer.shards.older_runs import (
    SavedStep,
    are_of_one_step,
    count_of,
    folders_beside,
    is_older,
    nearest_files,
    older_files,
)
from dd_lightning.theta import FORMAT, PARTS, STATE_KEY
from dd_lightning.transport.keys import ALLOWED_FILE, LEARNER, OPERATOR, new_keys, read_allowed

log = logging.getLogger(__name__)
BRANCHED = ("config.yaml", "syncer.yaml", STATE)  # files of a run that a branch begins with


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
        others: if it is of several syncers before release 0.9.0, the other syncers' files.
    """

    file: str
    step: int
    rollbacks: int
    unfrozen: list[str]
    others: list[str] = field(default_factory=list)


def plan(
    folder: Path, to: int | str | Sequence[str], progress: int = 0, allows_mixed: bool = False
) -> Plan:
    """Find a checkpoint in a run's `syncer/`, by step or by name. Raises SettingError.

    Args:
        to: several names are those of each syncer's part, as they were before release 0.9.0.
        progress: the step of a live run, which is further than its checkpoints.
        allows_mixed: such parts may be of different steps.
    """
    wanted = sound_checkpoint(folder, to).name if isinstance(to, int) else to
    names = [wanted] if isinstance(wanted, str) else wanted
    name = Path(names[0]).name
    history = read_history(folder)
    steps = {info.file: info.step for info in (*history, *read_history(folder / UNDONE))}
    reached = max([progress, *steps.values()])
    if isinstance(to, int) and to > reached:
        raise SettingError(
            f"--to-step is {to}, which the run has not reached; allowed: 0 to {reached}. Its "
            f"newest checkpoint is of step {history[0].step}."
        )
    if name not in steps and _path(folder, name).is_file():
        _verify([_path(folder, name)])
    if name not in steps or not history:
        allowed = ", ".join(f"{file} (step {step})" for file, step in steps.items()) or "none"
        raise SettingError(f"--to-checkpoint is {names[0]!r}; the run's checkpoints: {allowed}.")
    files = with_parts(_path(folder, name))
    others = []
    if is_older(files[0]):
        files = _older_files(folder, files[0], to, allows_mixed)
        others = [str(file) for file in files[1:]]
    elif len({Path(given).name for given in names}) > 1:
        raise SettingError(f"--to-checkpoint has {len(names)} names; allowed: one.")
    _verify(files)
    newest = folder / history[0].file
    newest_files = nearest_files(folder, newest) if is_older(newest) else with_parts(newest)
    unfrozen = sorted(_tensor_names(newest_files) - _tensor_names(files))
    rollbacks = _whole_core(folder, newest).get("rollbacks", 0)
    step = min(step_of(read_core(file)) for file in (files if others else files[:1]))
    return Plan(files[0].name, step, rollbacks, unfrozen, others)


def _older_files(
    folder: Path, first: Path, to: int | str | Sequence[str], allows_mixed: bool
) -> list[Path]:
    """Return each syncer's file, where the run goes back to a time before release 0.9.0."""
    folders = folders_beside(folder, count_of(read_core(first)))
    if isinstance(to, int) and allows_mixed:
        return [checkpoint_at(other, to) for other in folders]
    if isinstance(to, int):
        return older_files(folder, len(folders), to)
    if isinstance(to, str) or len(to) == 1:
        files = nearest_files(folder, first)
    elif len(to) == len(folders):
        files = [_path(other, Path(name).name) for other, name in zip(folders, to, strict=True)]
    else:
        raise SettingError(f"--to-checkpoint has {len(to)} names; allowed: 1 or {len(folders)}.")
    for file in files:
        if not file.exists():
            raise SettingError(f"--to-checkpoint names {file.name}, which that syncer lacks.")
    saved = [SavedStep.of(read_core(file)) for file in files]
    if not (allows_mixed or are_of_one_step(saved)):
        raise SettingError(
            f"--to-checkpoint names parts of the steps {[part.step for part in saved]}, which "
            "were not saved together; allowed: parts of one step, as --to-step finds them. To "
            "combine these all the same, add --allow-mixed."
        )
    return files


def _verify(files: Sequence[Path]) -> None:
    for file in files:
        if not is_sound(file):
            raise DamagedFile(file, "Go back to another checkpoint.")


def _tensor_names(files: Sequence[Path]) -> set[str]:
    readable = (file for file in files if is_sound(file, with_tensors=False))
    return {name for file in readable for name in _load(file)["state_dict"]}


def _whole_core(folder: Path, checkpoint: Path) -> dict[str, Any]:
    if not is_older(checkpoint):
        return read_core(checkpoint)
    return joined_core([read_core(file) for file in nearest_files(folder, checkpoint)])


class LiveRollback:
    """An operator's order to a live syncer. It is carried out between two starts in one process."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._order: tuple[Plan, int] | None = None
        self._result: dict[str, Any] | str = "it was restarted meanwhile; see `dd-lightning status`"

    @property
    def is_ordered(self) -> bool:
        """Whether a rollback is still to be carried out."""
        return self._order is not None

    def order(self, to: int | str, number: int) -> int:
        """Take the order, and return the step that it leads to. Raises SettingError or OSError."""
        found = plan(self._run_dir / "syncer", to)
        _protect(self._run_dir / "syncer", found.file)
        self._order = (found, number)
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


def roll_back(run_dir: Path, to: Plan | str, number: int) -> dict[str, Any]:
    """Go back to a checkpoint, and move the later ones to `undone/`. Returns the tape's row.

    Args:
        to: the checkpoint's plan, or its name.

    Raises:
        RunLocked: the syncer is running.
        SettingError, OSError: the checkpoint is damaged, or the new one cannot be written.
    """
    folder = run_dir / "syncer"
    lock = RunLock(run_dir / "syncer", claim=False)
    try:
        found = plan(folder, to) if isinstance(to, str) else to
        name = found.file
        later = [
            file for file in list_checkpoints(folder) if number_of(file) > number_of(Path(name))
        ]
        row = _write(folder, found, run_dir, number, lock.epoch, {})
        (folder / UNDONE).mkdir(exist_ok=True)
        for path in later:
            path.replace(folder / UNDONE / path.name)
        if (folder / name).exists():
            (folder / UNDONE / name).unlink(missing_ok=True)
        return row
    finally:
        lock.release()


def branch(run_dir: Path, to: Plan, number: int, into: Path, run_id: str) -> None:
    """Begin a new run from a checkpoint; the old run is only read."""
    (into / "syncer" / UNDONE).mkdir(parents=True)
    for file in BRANCHED:
        if (run_dir / file).exists():
            copy_atomically(run_dir / file, into / file)  # with its mode: config.yaml is private
    if (run_dir / TAPE).exists():
        copy_tape(run_dir / TAPE, into / TAPE)
    if started := read_started(run_dir / "syncer"):
        settings = {key: value for key, value in started.settings.items() if key != "run_id"}
        changes = {"run_id": run_id, "is_mirrored": False, "settings": settings}
        msgspec.structs.replace(started, **changes).write(into / "syncer")
    epoch = started.epoch + 1 if started else 1
    _write(run_dir / "syncer", to, into, number, epoch, {"run_id": run_id})


def separate_branch(run: Path, into: Path, run_id: str) -> list[str]:
    """Give the branch of a launched run keys and a mirror of its own. Return what to tell.

    With new keys a site keeps the branch's checkpoints apart from those of the old run.
    """
    config = into / "config.yaml"
    allowed = run / "keys" / ALLOWED_FILE
    said = []
    values = read_stored(config) if config.exists() else {}
    launcher = values.get("launcher", {})
    if launcher.get("keys") and allowed.exists():
        holders = (entry.partition(" ") for entry in read_allowed(allowed).values())
        new_keys(into / "keys", [name for kind, _, name in holders if kind == LEARNER], OPERATOR)
    if launcher.get("sites"):
        said.append("the branch is a run of its own, so its launch writes new files for the sites")
    if launcher.get("mirror"):
        place, mark, query = launcher["mirror"].partition("?")
        launcher["mirror"] = f"{place.rstrip('/')}/branch-{run_id}{mark}{query}"
        write_stored(config, values)
        said.append(f"the branch's mirror is {bare_url(launcher['mirror'])}")
    return said


def _write(
    folder: Path,
    to: Plan,
    into: Path,
    number: int,
    least_epoch: int,
    ids: Mapping[str, str],
) -> dict[str, Any]:
    """Write the checkpoint that the run in `into` goes on from, then the rows of its tape."""
    source = _path(folder, to.file)
    newest = read_history(folder)[0]
    row = {"from_step": newest.step, "to_step": to.step, "left": newest.file}
    checkpoint = _with_its_parts(source, to, into / "syncer")
    state = checkpoint[STATE_KEY]
    newest_core = _whole_core(folder, folder / newest.file)
    epoch = max(least_epoch, newest.number[0] + 1, newest_core["epoch"] + 1)
    core, lost = rolled_back(state["core"], newest_core, epoch, number, to.step)
    core |= ids
    core["config"]["run_id"] = core["run_id"]
    state.pop("held", None)  # of a cut
    state |= {"format": FORMAT, "core": core, "run_id": core["run_id"], "config": core["config"]}
    new = f"step-{epoch}-{core['merges']}.ckpt"
    # The summary goes first, since a resume refuses a run that it calls finished.
    forget_end = functools.partial((into / SUMMARY).unlink, missing_ok=True)
    with replacing(into / "syncer" / new, before_rename=forget_end) as file:
        torch.save(checkpoint, file)
    if (into / TAPE).exists():
        now = last_second(into / TAPE)
        with contextlib.closing(TapeWriter(into / TAPE)) as tape:
            tape.write("rollback", now, **row, file=new, tokens_merged=core.get("tokens_merged"))
            text = f"the run goes back from step {row['from_step']} to step {row['to_step']}"
            tape.write("note", now, text=text)
            for fields in lost:
                tape.write("lost", now, **fields)
    return row


def _with_its_parts(source: Path, to: Plan, folder: Path) -> dict[str, Any]:
    """Return a checkpoint, once the further syncers' parts are checked and in this `syncer/`."""
    parts = [*map(Path, to.others)] or with_parts(source)[1:]
    _verify([source, *parts])
    if to.others:
        return joined([source, *parts], folder)
    for part in parts:
        (folder / PARTS).mkdir(exist_ok=True)
        if not (folder / PARTS / part.name).exists():
            copy_atomically(part, folder / PARTS / part.name, link=True)
    return _load(source)


def _path(folder: Path, name: str) -> Path:
    return folder / name if (folder / name).exists() else folder / UNDONE / name


def _load(path: Path) -> dict[str, Any]:
    return dict(torch.load(path, map_location="cpu", weights_only=True, mmap=True))
