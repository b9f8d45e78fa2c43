"""Loads a syncer's checkpoint, and migrates its state.

The formats: 1 had no number and no tensors outside the layout, and 2 no progress. From 9 on, the
first of several syncers has the whole run's state (see `several_syncers.py`). From 10 on, the
record of a module's extra state can hold its values, and the core's state has all of its keys.

Up to 9 a rollback wrote an earlier state under its own number. So the keys that a state has, and
not its number, say what is to be done.
"""

from __future__ import annotations

import contextlib
import json
import re
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dd_lightning.checksums import DamagedFile, is_sound
from dd_lightning.errors import SettingError
from dd_lightning.files import copy_atomically, replacing
from dd_lightning.stored.settings import migrate_settings

FORMAT = 10
STATE_KEY = "decoupled_diloco_syncer"  # in a checkpoint: what a restart needs
PARTS = "parts"  # in the first syncer's `syncer/`: the further syncers' parts of its checkpoints
PART_NAME = r"\d+-\d+-[0-9a-f]+\.\d+\.ckpt"
RECENT_BYTES = 4 << 20  # of the event log's newest rows, which are never compressed
State = dict[str, Any]


@dataclass(frozen=True, slots=True)
class WholeCheckpoint:
    """A checkpoint of the whole model in today's format, with its tensors still on disk.

    Attributes:
        path: the first syncer's file.
        contents: those of that file.
        parts: the files of the further syncers' parts, in the order of `core["parts"]`.
        doubts: sentences about anything in which the parts do not fit each other.
    """

    path: Path
    contents: State
    parts: list[Path]
    doubts: list[str] = field(default_factory=list)

    @property
    def core(self) -> State:
        """The state of the syncer's core."""
        core: State = self.contents[STATE_KEY]["core"]
        return core

    @property
    def files(self) -> list[Path]:
        """The file of each syncer."""
        return [self.path, *self.parts]

    def save(self, folder: Path, before_rename: Callable[[], None] = lambda: None) -> Path:
        """Write it into a `syncer/` folder, after its parts, and return its path."""
        import torch

        for file, name in zip(self.parts, self.core.get("parts", ()), strict=True):
            (folder / PARTS).mkdir(exist_ok=True)
            if not (folder / PARTS / name).exists():
                copy_atomically(file, folder / PARTS / name, link=True)
        path = folder / f"step-{self.core['epoch']}-{self.core['merges']}.ckpt"
        with replacing(path, before_rename=before_rename) as opened:
            torch.save(self.contents, opened)
        return path


def part_files(checkpoint: Path, names: Iterable[str]) -> list[Path]:
    """Return the paths of the parts that a checkpoint names. Raises ValueError for a wrong name.

    The checkpoint may be in `syncer/` itself, or in a folder below it such as `cuts/`.
    """
    is_below = not (checkpoint.parent / PARTS).is_dir() and checkpoint.parent.name != "syncer"
    folder = checkpoint.absolute().parents[1 if is_below else 0] / PARTS
    names = list(names)
    if not all(re.fullmatch(PART_NAME, name) for name in names):
        raise SettingError(f"{checkpoint} is damaged: it names the parts {names}.")
    return [folder / name for name in names]


def load_checked(path: Path, *, with_tensors: bool = True) -> State:
    """Like `load_checkpoint`, for a file that may be anything. `with_tensors` is as in `is_sound`.

    Raises:
        SettingError: the file is damaged, is not a syncer's checkpoint, or has a later format.
    """
    contents: State = {}
    if is_sound(path, with_tensors=with_tensors):
        contents = load_checkpoint(path)
    elif path.is_file() and (path.suffix == ".ckpt" or zipfile.is_zipfile(path)):
        raise DamagedFile(path, "Put back a copy of it, or take another checkpoint of the run.")
    if STATE_KEY not in contents:
        raise SettingError(
            f"checkpoint is {str(path)!r}; allowed: a file that a syncer wrote "
            "(RUN/syncer/step-<epoch>-<merges>.ckpt)."
        )
    if (found := contents[STATE_KEY]["format"]) > FORMAT:
        raise SettingError(
            f"{path} has checkpoint format {found}; this version reads up to {FORMAT}. Open it "
            "with the version of dd_lightning that wrote it."
        )
    return contents


def load_checkpoint(path: Path) -> State:
    """Return a file's contents in today's format; those of a later format stay as they are.

    The tensors are mapped, so none is read. The caller checks that the file is sound.
    """
    import torch

    contents: State = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    if STATE_KEY in contents and contents[STATE_KEY].get("format", 1) < FORMAT:
        contents[STATE_KEY] = _migrate_state(contents[STATE_KEY], path)
    state = contents.get(STATE_KEY, {})
    if state.get("format") == FORMAT:  # The settings in it have a format of their own.
        for holder in (state, state["core"]):
            if "config" in holder:
                holder["config"] = migrate_settings(holder["config"])
    return contents


# --- Migrations -----------------------------------------------------------------------------------


def _migrate_state(state: Mapping[str, Any], path: Path) -> State:
    import torch

    no_extra = torch.tensor([0x90], dtype=torch.uint8)  # an empty list in msgpack
    migrated: State = {"guard": {}, "extra": no_extra, **state, "format": FORMAT}
    if "part" not in state["core"]:  # else a further syncer wrote it, which has no core
        migrated["core"] = _migrate_core(state["core"], path)
        migrated["run_id"] = migrated["core"]["run_id"]
    return migrated


def _migrate_core(stored: Mapping[str, Any], path: Path) -> State:
    core = _absent_keys(stored) | dict(stored)
    core.setdefault("cursors", [])  # before 10
    core.setdefault("divides", False)  # before 10, a script's epochs were whole
    # Before 9 each of several syncers had a run's id of its own.
    core["run_id"] = core.pop("first_run", "") or core["run_id"]
    # Up to 9 a script's arguments were masked by other rules, so their checksums say nothing.
    known = core["learner_settings"].items()
    unknown = dict.fromkeys(("task.data.sequence_length", "task.data.encoding"), "")
    core["learner_settings"] = {
        name: unknown | sums for name, sums in known if "task.arguments" not in sums
    }
    if "lines" not in core:  # before 6
        core["lines"] = [[[epoch, n], [0, max(0, n - 1)]] for epoch, n in core["versions"]]
    if "line_tokens" not in core:  # before 7
        core |= _counted_in_tokens(core)
    if "sizes" not in core:  # before 7
        core["sizes"] = _sizes_on_tape(path, core["slots"])
    return core


def _absent_keys(core: Mapping[str, Any]) -> State:
    """Return what a core's state means by each key that it may lack."""
    furthest = core.get("furthest", core["clock"])
    return {
        "furthest": furthest,
        "plan_done": True,
        # since 3
        "progress": furthest,
        "meaning": {"fields": {}, "may_differ": [], "files": ""},
        "health": {},
        "loss_watch": {"ruined": "", "first": None, "curves": {}},
        "rollbacks": 0,
        "rollback_epoch": 0,
        # since 4
        "links": {},
        # since 5
        "joins": {},
        "forgotten_generation": 0,
        # since 6
        "gaps": [],
        "stopped": False,
        # since 7
        "first_step": 0,
        "learner_settings": {},
        "rolled_back_to": None,
        # since 8
        "attendance": {"absences": {}, "had_key": []},
        "forgone_tokens": 0.0,
        "missed_steps": {},
        # since 9
        "slots_behind": [],
    }


def _counted_in_tokens(core: Mapping[str, Any]) -> State:
    """Return what each fragment contains, by the accounts, and its gaps, which counted merges."""
    accounts = [*core["accounts"], *core["past"].values()]
    lines = []
    per_merge = []
    for fragment, (_, merges) in enumerate(core["versions"]):
        tokens = sum(account["merged"][fragment] for account in accounts)
        per_merge.append(tokens // max(1, merges))
        lines.append([tokens, tokens - per_merge[-1], 0])
    gaps = [
        [fragment, step, reached, merges * per_merge[fragment]]
        for fragment, step, reached, merges in core["gaps"]
    ]
    return {"line_tokens": lines, "gaps": gaps}


def _sizes_on_tape(checkpoint: Path, slots: Mapping[str, int]) -> list[list[Any]]:
    """Return each learner's slot, name, tokens a step and tokens a second, by its last report."""
    sizes = {}
    for row in _recent_reports(checkpoint):
        learner = row["learner"]
        is_measured = all(map(row.get, ("odometer", "seconds_stepping", "step_seconds_p50")))
        if learner in slots and is_measured:
            tokens_per_s = row["odometer"] / row["seconds_stepping"]
            batch = tokens_per_s * row["step_seconds_p50"]
            sizes[learner] = [slots[learner], learner, batch, tokens_per_s]
    return list(sizes.values())


def _recent_reports(checkpoint: Path) -> Iterator[State]:
    """Yield the sound `learner_stats` rows at the end of the event log of a checkpoint's run."""
    tapes = (folder / "tape.jsonl" for folder in checkpoint.absolute().parents[1:3])
    if (tape := next(filter(Path.is_file, tapes), None)) is None:
        return
    with tape.open("rb") as file:
        file.seek(max(0, tape.stat().st_size - RECENT_BYTES))
        for line in file:
            if line.startswith(b'{"event":"learner_stats"'):
                with contextlib.suppress(ValueError):
                    yield json.loads(line)
