"""Finds the checkpoints in a run's folder that form one model: one of each syncer, of one step."""

from __future__ import annotations

import contextlib
import functools
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from dd_lightning.errors import SettingError
from dd_lightning.protocol.saving.saved_steps import SavedStep, common_checkpoint
from dd_lightning.records import TAPE
from dd_lightning.syncer.folder import RunLock, link_checkpoint, list_checkpoints, number_of
from dd_lightning.syncer.history import UNDONE, read_core, read_history
from dd_lightning.transport import each_syncer

PART_MISSING = (
    "syncer {} has no checkpoint. It takes its part of the model from the mirror, or from learners "
    "that are still running. If it finds neither, the resume fails"
)


def syncer_folders(run: Path) -> list[Path]:
    """Return the `syncer/` folder of each of the run's syncers."""
    return [Path(one) / "syncer" for one in each_syncer(str(run))]


def is_trained(folder: Path) -> bool:
    """Return whether a `syncer/` folder has a checkpoint with merged work."""
    return any(number_of(file)[1] for file in list_checkpoints(folder))


def saved_steps(folder: Path) -> dict[str, SavedStep]:
    """Return the steps of the checkpoints in a `syncer/` folder by file name, newest first."""
    found = {}
    for one in read_history(folder):
        with contextlib.suppress(FileNotFoundError):  # a live syncer has thinned it out
            found[one.file] = _read_step(folder / one.file, (folder / one.file).stat().st_mtime_ns)
    return found


@functools.lru_cache(maxsize=4096)
def _read_step(file: Path, _written_ns: int) -> SavedStep:
    return SavedStep.of(read_core(file))


def choose_common(histories: Sequence[Mapping[str, SavedStep]], at_most: int | None) -> list[str]:
    """Return the names of the newest common checkpoint's files.

    Raises:
        SettingError: there is none, or only the initial weights although all have later ones.
    """
    names = common_checkpoint(histories, at_most)
    steps = [
        sorted({one.step for one in history.values() if at_most is None or one.step <= at_most})
        for history in histories
    ]
    if names is not None and (histories[0][names[0]].step or not all(map(any, steps))):
        return names
    listed = "; ".join(f"syncer {index} has {one or 'none'}" for index, one in enumerate(steps))
    raise SettingError(
        f"the syncers have no trained checkpoint of a common step ({listed}). If a syncer is away, "
        "start it with --resume while the learners live. To combine parts of different steps all "
        "the same, give `dd-lightning export` or `dd-lightning rollback` --allow-mixed."
    )


def common_files(run: Path, at_most: int | None = None) -> list[Path]:
    """Return each syncer's file of the run's newest common checkpoint. Raises SettingError."""
    folders = syncer_folders(run)
    names = choose_common([saved_steps(folder) for folder in folders], at_most)
    return [folder / name for folder, name in zip(folders, names, strict=True)]


def resume_from_one_step(run: Path) -> str:
    """Make the newest common checkpoint the one from which all syncers of a stopped run go on.

    Later ones move to `undone/`. Learners that have lived on hand in their work as after a crash.

    Returns:
        A sentence that says what was done, or "" if nothing had to be.

    Raises:
        SettingError: there is no common checkpoint, or a rollback has reached only some syncers.
        RunLocked: a syncer is running.
    """
    folders = syncer_folders(run)
    if len(folders) == 1:
        return ""
    with contextlib.ExitStack() as held:
        locks = []
        for folder in folders:
            locks.append(RunLock(folder, claim=False))
            held.callback(locks[-1].release)
        histories = [saved_steps(folder) for folder in folders]
        if lost := [index for index, one in enumerate(histories) if not one]:
            if not any(map(is_trained, folders)):
                return ""
            for index in lost:  # no syncer begins a new run in a folder that has a tape
                (folders[index].parent / TAPE).touch()
            return PART_MISSING.format(lost[0])  # the learners compare a mirrored part's step
        names, newest = choose_common(histories, None), [next(iter(one)) for one in histories]
        step = min(history[name].step for history, name in zip(histories, names, strict=True))
        files = [folder / name for folder, name in zip(2 * folders, names + newest, strict=True)]
        if len({read_core(file).get("rollbacks", 0) for file in files}) > 1:
            repeat = shlex.join(["dd-lightning", "rollback", str(run), "--to-step", str(step)])
            raise SettingError(f"only some syncers were rolled back. Complete that with: {repeat}")
        if names == newest:
            return ""
        for folder, name, lock in zip(folders, names, locks, strict=True):
            _go_on_from(folder / name, lock)
    steps = [history[name].step for history, name in zip(histories, newest, strict=True)]
    return (
        f"the syncers' newest checkpoints are of the steps {steps}, so the run goes on from step "
        f"{step}, which all have saved. The later ones are kept in syncer/{UNDONE}/"
    )


def _go_on_from(file: Path, lock: RunLock) -> None:
    """Give the checkpoint a name that is newer than all others, also those in the mirror."""
    folder = file.parent
    later = [one for one in list_checkpoints(folder) if number_of(one) > number_of(file)]
    if not later:
        return
    lock.claim(max(lock.epoch, number_of(later[0])[0] + 1))
    link_checkpoint(file, folder / f"step-{lock.epoch}-{number_of(file)[1]}.ckpt")
    (folder / UNDONE).mkdir(exist_ok=True)
    for path in later:
        path.replace(folder / UNDONE / path.name)
