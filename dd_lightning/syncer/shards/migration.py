"""Makes one checkpoint of those that several syncers wrote before release 0.9.0.

The further syncers' files become its parts as they are. Tables by fragment are interleaved, and
what concerns the whole run is the first syncer's. The older files stay.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import msgspec
import torch

from dd_lightning.errors import SettingError
from dd_lightning.files import copy_atomically, replacing
from dd_lightning.protocol.accounts import element_weighted
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import interleaved, restored_layout
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.protocol.saving.saved_steps import step_of
from dd_lightning.syncer.checkpoints import cut_file
from dd_lightning.syncer.folder import list_checkpoints, number_of
from dd_lightning.syncer.history import read_core, read_history
from dd_lightning.syncer.mirror import Mirror
from dd_lightning.syncer.shards.gathering import new_part_names
from dd_lightning.syncer.shards.older_runs import (
    NOT_GATHERED,
    count_of,
    disagreements,
    folders_beside,
    is_older,
    older_files,
)
from dd_lightning.theta import FORMAT, PARTS, STATE_KEY
from dd_lightning.transport.addresses import part_name

log = logging.getLogger(__name__)
State = dict[str, Any]
BY_FRAGMENT = ("versions", "contains", "lines", "line_tokens")
OF_ONE_FILE = ("cut", "snapshot", "replaced", "first_run", "step_tolerance", "snapshot_steps")


def migrate(folder: Path, epoch: int, cut: str | None, mirror: Mirror | None) -> str:
    """If a run is to resume from older parts, write the checkpoint that it resumes from instead.

    A distributed checkpoint becomes an ordinary one, since its rounds were each syncer's own.

    Args:
        folder: the first syncer's `syncer/`, whose lock the caller holds.
        epoch: the least start number that is still free.

    Returns:
        What to tell the operator; "" if nothing had to be done.
    """
    newest = [folder / info.file for info in read_history(folder)[:1]]
    sources = newest if cut is None else [folder / cut_file(cut)]
    if not sources or not sources[0].exists() or not is_older(sources[0]):
        return ""
    folders = folders_beside(folder, count_of(read_core(sources[0])))
    if mirror is not None:
        _fetch_missing(folders, mirror, cut)
    files = older_files(folder, len(folders)) if cut is None else _of_cut(folders, cut)
    known = [number_of(file)[0] for other in folders for file in list_checkpoints(other)]
    checkpoint = joined(files, folder)
    core = checkpoint[STATE_KEY]["core"]
    core["epoch"] = max(epoch, *(1 + number for number in known))
    if cut is not None:
        core["lineage_epoch"] = core["epoch"]  # what learners have trained since is undone
    with replacing(folder / f"step-{core['epoch']}-{core['merges']}.ckpt") as file:
        torch.save(checkpoint, file)
    said = f"the syncers' checkpoints of step {step_of(core)} are from before 0.9.0, and now one."
    return " ".join([said, *disagreements([read_core(file) for file in files])])


def _fetch_missing(folders: Sequence[Path], mirror: Mirror, cut: str | None) -> None:
    """Fetch what the syncers had mirrored, and their folders on this machine lack."""
    for index, folder in enumerate(folders):
        theirs = mirror.beside(part_name(index, len(folders)))
        contents = theirs.contents()
        if contents.copies and not list_checkpoints(folder):
            folder.mkdir(parents=True, exist_ok=True)
            theirs.fetch(contents, folder.parent)
        for newest in contents.copies[:1]:  # the common step may be an older one
            theirs.fetch_history(newest, folder.parent, keep=len(newest.history), older=0)
        if cut is not None and contents.copies and not (folder / cut_file(cut)).exists():
            theirs.fetch_cut(contents.copies[0], cut, folder.parent)


def _of_cut(folders: Sequence[Path], cut: str) -> list[Path]:
    for folder in folders:
        if not (folder / cut_file(cut)).exists():
            raise SettingError(NOT_GATHERED.format(folder=folder.parent))
    return [folder / cut_file(cut) for folder in folders]


def joined(files: Sequence[Path], folder: Path) -> State:
    """Return one checkpoint for the syncers' files, and put its parts into a `syncer/` folder."""
    loaded = [torch.load(file, map_location="cpu", weights_only=True, mmap=True) for file in files]
    states = [checkpoint[STATE_KEY] for checkpoint in loaded]
    core = joined_core([state["core"] for state in states])
    core["parts"] = new_part_names(core, len(files))[1:]
    (folder / PARTS).mkdir(exist_ok=True)
    for file, name in zip(files[1:], core["parts"], strict=True):
        copy_atomically(file, folder / PARTS / name, link=True)
    guard = {
        fragment * len(files) + index: history
        for index, state in enumerate(states)
        for fragment, history in state.get("guard", {}).items()
    }
    layout = msgspec.to_builtins(_layout_of(core), order="deterministic")
    state = states[0] | {"format": FORMAT, "core": core, "guard": guard, "layout": layout}
    state.pop("held", None)
    return dict(loaded[0]) | {STATE_KEY: state}


def _layout_of(core: Mapping[str, Any]) -> Any:
    tensors = [TensorInfo(name, tuple(shape), *more) for name, shape, *more in core["tensors"]]
    config = SyncerConfig.load(core["config"]).as_before(core["config"])
    return restored_layout(tensors, config.algorithm)


def joined_core(cores: Sequence[Mapping[str, Any]]) -> State:
    """Return the state of one core that has all fragments, given that of each syncer."""
    runs = {core.get("first_run") or core["run_id"] for core in cores}
    if len(runs) > 1:
        raise SettingError(f"the syncers' checkpoints are of different runs: {sorted(runs)}.")
    count = len(cores)
    state = deepcopy({key: value for key, value in cores[0].items() if key not in OF_ONE_FILE})
    state |= {
        key: interleaved([core[key] for core in cores]) for key in BY_FRAGMENT if key in state
    }
    layout = _layout_of(state)
    state["fingerprint"] = layout.fingerprint
    state["records_epoch"] = state.get("records_epoch", state["epoch"])
    for key in ("epoch", "rollbacks", "rollback_epoch", "lineage_epoch", "forgotten_generation"):
        state[key] = max(core.get(key, 0) for core in cores)
    state["merges"] = sum(core["merges"] for core in cores)
    state["next_round"] = 1 + sum(core["next_round"] - 1 for core in cores)
    # Round r is due when C·P >= r·H + offset, so the next one is due H/P steps from now.
    sync_every = state["config"]["algorithm"]["sync_every"]
    state["offset"] = state["clock"] * layout.num_fragments - (state["next_round"] - 1) * sync_every
    state["gaps"] = [
        [fragment * count + index, *lost]
        for index, core in enumerate(cores)
        for fragment, *lost in core.get("gaps", ())
    ]
    if any("fragment_steps" in core for core in cores):
        steps = [core.get("fragment_steps") or _each(core, step_of(core)) for core in cores]
        state["fragment_steps"] = interleaved(steps)
        state["is_mixed"] = any(core.get("is_mixed") for core in cores)
    if "line_tokens" in state:
        tokens = [line[0] for line in state["line_tokens"]]
        state["tokens_merged"] = element_weighted(tokens, layout.elements())
    return state | _joined_learners(cores)


def _each(core: Mapping[str, Any], value: Any) -> list[Any]:
    return [value] * len(core["versions"])


def _joined_learners(cores: Sequence[Mapping[str, Any]]) -> State:
    """Return the tables by learner. A learner that one syncer has found faulty stays so."""
    health: State = {}
    for core in cores:
        for learner, record in core.get("health", {}).items():
            records = (health.get(learner, record), record)
            health[learner] = max(
                records, key=lambda record: (bool(record["kept_out"]), record["in_a_row"])
            )
    generations = {
        learner: max(core["generations"].get(learner, 0) for core in cores)
        for learner in cores[0]["generations"]
    }
    accounts = [_joined_account(cores, first, generations) for first in cores[0]["accounts"]]
    past = {learner: _joined_past(cores, learner) for learner in cores[0].get("past", {})}
    return {"health": health, "generations": generations, "accounts": accounts, "past": past}


def _joined_account(
    cores: Sequence[Mapping[str, Any]], first: Mapping[str, Any], generations: Mapping[str, int]
) -> State:
    """Return one process's account. To a syncer that had none, its tokens are still pending."""
    rows: list[Mapping[str, Any]] = []
    for core in cores:
        own = (row for row in core["accounts"] if row["incarnation"] == first["incarnation"])
        rows.append(next(own, {}))
    account: State = dict(first, closed=all(row.get("closed") for row in rows))
    for key in ("marks", "ends", "merged", "lost", "merged_upto"):
        nothing = None if key == "merged_upto" else 0
        tables = [row.get(key, _each(core, nothing)) for row, core in zip(rows, cores, strict=True)]
        account[key] = interleaved(tables)
    account["fragments"] = len(account["merged"])
    account["odometer"] = max(row.get("odometer", 0) for row in rows)
    if first["generation"] == cores[0]["generations"].get(first["learner"]):  # it is the latest
        account["generation"] = generations[first["learner"]]
    return account


def _joined_past(cores: Sequence[Mapping[str, Any]], learner: str) -> State:
    """Return the sums of a learner's earlier processes, in which no token is pending."""
    rows = [core.get("past", {}).get(learner, {}) for core in cores]
    tables = [row.get("merged", _each(core, 0)) for row, core in zip(rows, cores, strict=True)]
    merged = interleaved(tables)
    processed = max(row.get("processed", 0) for row in rows)
    lost = [processed - tokens for tokens in merged]
    return rows[0] | {"merged": merged, "lost": lost, "processed": processed}
