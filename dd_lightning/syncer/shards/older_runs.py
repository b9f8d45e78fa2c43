"""Finds the checkpoints that belong together in a run of several syncers before release 0.9.0.

Each of those syncers had a core of its own, and saved its fragments by itself into
`shard-K-of-N/syncer/`. `migration.py` makes one checkpoint of such parts.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from dd_lightning.errors import SettingError
from dd_lightning.protocol.saving.saved_steps import step_of
from dd_lightning.syncer.history import part_names, read_core, read_history
from dd_lightning.transport.addresses import each_syncer, whole_run

Key = TypeVar("Key")
APART = 0.1  # parts whose tokens differ by this share, and by several rounds, have disagreed
ROUNDS_APART = 3
NOT_GATHERED = (
    "{folder} has no checkpoint. This run is from before dd-lightning 0.9.0, when each syncer kept "
    "its part by itself. Copy that folder from its machine to this place, or give the run's "
    "--mirror. That is needed only once."
)


@dataclass(frozen=True, slots=True)
class SavedStep:
    """Says at which point of the run one syncer has saved its part of the model.

    Attributes:
        tolerance: by how many steps another syncer's part may differ. It is 0 for a periodic
            checkpoint. For any other, as at a stop, it is about `sync_every`, which is also how far
            the fragments of a single syncer are apart.
        is_mixed: after an outage only some of its fragments had caught up, so it fits no other.
        finished_by: identifies the last work of the learners, if all of them had finished.
    """

    step: int
    tolerance: int = 0
    is_mixed: bool = False
    finished_by: str = ""

    @classmethod
    def of(cls, state: Mapping[str, Any]) -> SavedStep:
        """Read it from the core's state in a checkpoint of any release."""
        last = state["accounts"] if state["finished"] and not state["training"] else ()
        return cls(
            step_of(state),
            state.get("step_tolerance", state["config"]["algorithm"]["sync_every"]),
            state.get("is_mixed", False),
            " ".join(sorted(f"{account['incarnation']}:{account['odometer']}" for account in last)),
        )


def are_of_one_step(parts: Sequence[SavedStep]) -> bool:
    """Return whether these checkpoints, one of each syncer, form one model."""
    if len(parts) == 1 or (parts[0].finished_by and len({part.finished_by for part in parts}) == 1):
        return True
    steps = [part.step for part in parts]
    is_near = max(steps) - min(steps) <= min(part.tolerance for part in parts)
    return is_near and not any(part.is_mixed for part in parts)


def common_checkpoint(
    histories: Sequence[Mapping[Key, SavedStep]], at_most: int | None = None
) -> list[Key] | None:
    """Return the key of each syncer's part of the newest common checkpoint, or None.

    Args:
        histories: the checkpoints of each syncer, newest first.
        at_most: only checkpoints at or before this step count.
    """
    allowed = [
        {key: info for key, info in history.items() if at_most is None or info.step <= at_most}
        for history in histories
    ]
    if not all(allowed):
        return None
    for key, first in allowed[0].items():
        keys = [key, *(_nearest(history, first) for history in allowed[1:])]
        if are_of_one_step([history[key] for history, key in zip(allowed, keys, strict=True)]):
            return keys
    return None


def _nearest(history: Mapping[Key, SavedStep], wanted: SavedStep) -> Key:
    def distance(key: Key) -> tuple[bool, bool, int]:
        saved = history[key]
        fits = are_of_one_step([wanted, saved])
        return not fits, saved.finished_by != wanted.finished_by, abs(saved.step - wanted.step)

    return min(history, key=distance)


def saved_steps(folder: Path) -> dict[str, SavedStep]:
    """Return the steps of a `syncer/` folder's older checkpoints by file name, newest first."""
    found = {}
    for older in filter(lambda info: not part_names(folder / info.file), read_history(folder)):
        with contextlib.suppress(FileNotFoundError):  # a live syncer has thinned it out
            file = folder / older.file
            found[older.file] = _read_step(file, file.stat().st_mtime_ns)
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
        sorted({info.step for info in history.values() if at_most is None or info.step <= at_most})
        for history in histories
    ]
    if names is not None and (histories[0][names[0]].step or not all(map(any, steps))):
        return names
    listed = "; ".join(f"syncer {index} has {held or 'none'}" for index, held in enumerate(steps))
    raise SettingError(
        f"the syncers have no trained checkpoint of a common step ({listed}). To combine parts of "
        "different steps all the same, give `dd-lightning export` or `dd-lightning rollback` "
        "--allow-mixed."
    )


def count_of(core: Mapping[str, Any]) -> int:
    """Return how many syncers the run of a core's state has."""
    return int((core.get("config", {}).get("shard") or "0/1").partition("/")[2])


def is_older(checkpoint: Path) -> bool:
    """Return whether a checkpoint is one of several that does not name the others."""
    core = read_core(checkpoint)
    return count_of(core) > 1 and "parts" not in core


def folders_beside(folder: Path, count: int) -> list[Path]:
    """Return the `syncer/` folder of each of so many syncers, given that of the first."""
    own = each_syncer(str(whole_run(folder.parent)), count)
    return [folder, *(Path(other) / "syncer" for other in own[1:])]


def older_files(folder: Path, count: int, at_most: int | None = None) -> list[Path]:
    """Return each syncer's file of the newest common checkpoint. Raises SettingError.

    Args:
        folder: the first syncer's `syncer/`.
        at_most: only checkpoints at or before this step count.
    """
    folders = folders_beside(folder, count)
    names = choose_common(_histories(folders), at_most)
    return [folder / name for folder, name in zip(folders, names, strict=True)]


def nearest_files(folder: Path, first: Path) -> list[Path]:
    """Return the first syncer's file, and each other's that is nearest to it in its step."""
    core = read_core(first)
    _, *folders = folders_beside(folder, count_of(core))
    names = [_nearest(history, SavedStep.of(core)) for history in _histories(folders)]
    return [first, *(other / name for other, name in zip(folders, names, strict=True))]


def _histories(folders: Sequence[Path]) -> list[dict[str, SavedStep]]:
    histories = [saved_steps(folder) for folder in folders]
    for folder, history in zip(folders, histories, strict=True):
        if not history:
            raise SettingError(NOT_GATHERED.format(folder=folder.parent))
    return histories


def disagreements(cores: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a sentence for each way in which the syncers' states are not of one training."""
    said = []
    saved = [SavedStep.of(core) for core in cores]
    if "cut" not in cores[0] and not are_of_one_step(saved):
        said.append(f"the syncers' parts are of different steps: {[part.step for part in saved]}.")
    if len({core.get("rollbacks", 0) for core in cores}) > 1:
        said.append("only some of the syncers' parts were rolled back.")
    tokens = [round(core.get("tokens_merged", 0)) for core in cores]
    merges = max(1, *(number for core in cores for _, number in core["versions"]))
    if max(tokens) - min(tokens) > max(tokens) * max(APART, ROUNDS_APART / merges):
        listed = ", ".join(f"{count:,}" for count in tokens)
        said.append(f"the syncers' parts hold different training: {listed} tokens.")
    return said
