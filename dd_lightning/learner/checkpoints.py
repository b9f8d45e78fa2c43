"""A learner's own checkpoints: what ours add to Lightning's, and going on from one.

Random states, the position in the data, and the directories that sharded learners write instead of
files. Importing it imports no Lightning.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import io
import logging
import os
import random
import re
import shutil
import uuid
import warnings
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from pickle import dump
from typing import Any

import numpy as np
import torch

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.checksums import is_sound
from dd_lightning.errors import SettingError
from dd_lightning.files import PARTIAL, naming_errors, remove_partials, replacing, sync_folder
from dd_lightning.learner.announcement import tell
from dd_lightning.learner.errors import CheckpointRefused
from dd_lightning.stored.learner_state import STATE_VERSION, migrate_learner_state

log = logging.getLogger(__name__)
META = "meta.pt"  # Lightning's: all but weights and optimizer state
TABLE = ".metadata"  # torch's: where each shard lies
SHARDS = "shards-"  # begins the name of the folder into which one save has written
OF_A_SAVE = re.compile(rf"{SHARDS}[0-9a-f]{{12}}|__\d+_\d+\.distcp")  # the second is torch's name
UNFINISHED = re.compile(rf".+\.ckpt\.[0-9a-f]{{1,8}}{re.escape(PARTIAL)}")
BEFORE_ZIP = b"\x80\x02\x8a\x0a"  # begins a file in torch's first format, which has no checksums
CHECKPOINT_KEY = "decoupled_diloco"
ALL_LOADED = "_CheckpointConnector.resume_end"  # Lightning's barrier: all but the random states
RNG_OF_RANKS = "rng_of_ranks"  # random states of the ranks after the first
ORDER = "order"  # the random states from which the order of the present pass was drawn

# --------------------------------------------------------------------- random states


def rng_states() -> dict[str, Any]:
    """Of python, numpy, torch and, where it is in use, every CUDA device; `torch.load` takes them
    with weights_only=True."""
    states = host_rng_states()
    if torch.cuda.is_available() and torch.cuda.is_initialized():
        states["cuda"] = torch.cuda.get_rng_state_all()
    return states


def host_rng_states() -> dict[str, Any]:
    """Return `rng_states` without those of accelerators."""
    version, words, gauss = random.getstate()
    legacy: Any = np.random.get_state(legacy=True)
    kind, keys, position, has_gauss, cached = legacy
    return {
        "python": [version, list(words), gauss],
        "numpy": [kind, torch.from_numpy(keys.astype(np.int64)), position, has_gauss, cached],
        "torch": torch.get_rng_state(),
    }


def packed(states: Mapping[str, Any]) -> bytes:
    """To be sent to another rank."""
    file = io.BytesIO()
    torch.save(states, file)
    return file.getvalue()


def unpacked(data: bytes | bytearray) -> dict[str, Any]:
    """What `packed` made; holds plain values and tensors only."""
    return torch.load(io.BytesIO(data), weights_only=True)


def restore_rng(states: Mapping[str, Any]) -> None:
    """Continue where `states` were taken. With other CUDA devices than then, those start anew."""
    version, words, gauss = states["python"]
    random.setstate((version, tuple(words), gauss))
    kind, keys, position, has_gauss, cached = states["numpy"]
    np.random.set_state((kind, keys.numpy().astype(np.uint32), position, has_gauss, cached))
    torch.set_rng_state(states["torch"].cpu())
    stored = [state.cpu() for state in states.get("cuda", [])]
    devices = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if stored and len(stored) == devices:
        torch.cuda.set_rng_state_all(stored)
    elif stored:
        warnings.warn(
            f"the checkpoint has random states of {len(stored)} CUDA devices, this process sees "
            f"{devices}: theirs are not restored, so masks differ from an undisturbed run's.",
            stacklevel=2,
        )


# --------------------------------------------------------------------- directories


def is_distributed(path: Any) -> bool:
    """Whether a checkpoint is a directory that several ranks wrote."""
    return (Path(path) / META).is_file()


def _parts(folder: Path) -> list[Any] | None:
    """Return where each tensor of a distributed checkpoint lies; None for a damaged table."""
    from torch.distributed.checkpoint import FileSystemReader

    try:
        return list(FileSystemReader(folder).read_metadata().storage_data.values())
    except PermissionError:
        raise
    except Exception:  # a damaged pickle raises almost any kind
        return None


def has_every_part(folder: Path) -> bool:
    """Whether the files of all ranks are there, and each tensor in them matches its checksum."""
    parts = _parts(folder)
    return parts is not None and all(_is_sound_part(folder, part) for part in parts)


def _is_sound_part(folder: Path, part: Any) -> bool:
    """torch writes each part with `torch.save`, unless an extension has transformed it."""
    try:
        with open(folder / part.relative_path, "rb") as file:
            file.seek(part.offset)
            data = file.read(part.length)
        if len(data) < part.length or getattr(part, "transform_descriptors", None):
            return len(data) == part.length
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            has_checksums = any(record.CRC for record in archive.infolist())
            return not has_checksums or archive.testzip() is None
    except PermissionError:
        raise
    except Exception:  # as above, and so does a damaged header of the archive
        return False


def write_file(checkpoint: Any, path: Path) -> None:
    """Save one file, which appears whole and on the disk. Raises OSError; leaves nothing then."""
    with naming_errors(path, path.parent):
        path.parent.mkdir(parents=True, exist_ok=True)
    remove_partials(path)
    with replacing(path) as file:
        torch.save(checkpoint, file)


@contextlib.contextmanager
def replaced(path: Path, leads: bool, broadcast: Callable[[str], str]) -> Iterator[Path]:
    """Yield a new folder inside `path` for a distributed checkpoint, which then replaces the old.

    No shard is ever renamed or overwritten, because a node may keep its files in a cache of its own
    and store them later. Rank 0 only points the table at the new shards. So a kill during the
    writing leaves the old checkpoint, and shards that were never stored show as missing.

    Every rank calls it; `leads` on one of them. If a rank cannot write, all raise its error.
    """
    from torch.distributed.checkpoint import CheckpointException

    name = uuid.uuid4().hex[:12]
    former = None  # a file of this name, which stays beside the folder until that is whole
    if leads and path.is_symlink():
        path.unlink()
    elif leads and path.is_file():
        former = path.rename(path.with_stem(f"{path.stem}-{name}"))
    elif leads:
        tidy(path)
    new = path / broadcast(f"{SHARDS}{name}")
    try:
        yield new
    except CheckpointException as error:  # a BaseException, which no ordinary handler would see
        first, _ = error.failures[min(error.failures)]
        raise first from error
    if leads:
        _point_at(new)
        tidy(path)
    if former is not None:
        former.unlink()


def _point_at(new: Path) -> None:
    """Make the shards in `new` those of the checkpoint around it. `tidy` can finish this."""
    from torch.distributed.checkpoint import FileSystemReader

    path = new.parent
    table = FileSystemReader(new).read_metadata()
    table.storage_data = {
        index: dataclasses.replace(part, relative_path=f"{new.name}/{part.relative_path}")
        for index, part in table.storage_data.items()
    }
    for written in (new / META, new):  # torch has forced the shards and their table to the disk
        sync_folder(written)
    with replacing(path / TABLE, before_rename=lambda: remove(path / META)) as file:
        dump(table, file)  # as torch writes it
    (new / META).rename(path / META)
    for folder in (path, path.parent):
        sync_folder(folder)


def tidy(path: Path) -> None:
    """Finish a killed save of a distributed checkpoint if it was whole, and delete unused shards.

    Nobody else may be writing the checkpoint.
    """
    saves = [entry for entry in path.glob("*") if OF_A_SAVE.fullmatch(entry.name)]
    for new in saves:
        if not (path / META).exists() and (new / META).exists() and whole(new):
            _point_at(new)
    parts = _parts(path) if saves and (path / TABLE).exists() else []
    used = {Path(part.relative_path).parts[0] for part in parts or ()}
    if not saves or parts is None or not used <= {entry.name for entry in saves}:
        return  # without a sound table, nobody knows which are unused
    remove_partials(path / TABLE)
    for entry in saves:
        if entry.name not in used and (used or entry.is_dir()):
            remove(entry)
    if not any(path.iterdir()):
        path.rmdir()


def remove_unfinished(folder: Path) -> None:
    """Delete what a killed process has left of the checkpoints that it had only begun."""
    for entry in list(folder.glob("*.ckpt*")):
        if UNFINISHED.fullmatch(entry.name):
            remove(entry)
        elif entry.suffix == ".ckpt" and entry.is_dir() and not entry.is_symlink():
            tidy(entry)


def remove(path: Path) -> None:
    """Delete a checkpoint, whether it is a file or a directory."""
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def read_with(read: Any, path: Any, weights_only: bool | None) -> dict[str, Any]:
    """Call a `load_checkpoint`. That of a script's own plugin may have no `weights_only`."""
    if {"weights_only", "kwargs"} & inspect.signature(read).parameters.keys():
        if weights_only is None and is_distributed(path):
            # This is torch's default. Lightning's own may be to unpickle the metadata of shards.
            forced = os.environ.get("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "").lower()
            weights_only = forced not in ("1", "y", "yes", "true")
        return read(path, weights_only=weights_only)
    if weights_only:
        raise SettingError(
            f"weights_only is True, but {read.__qualname__} has no such argument; add it, or "
            "leave the setting out and load only checkpoints that you trust."
        )
    return read(path)


def load_in_one(folder: Any, weights_only: bool | None) -> dict[str, Any]:
    """The checkpoint as one file would hold it, for a learner whose parameters are not sharded.

    Takes the whole of it in host memory on every rank. The directory's table is read as Lightning
    and torch do, who keep it pickled: a learner's own files, or others that you trust.
    """
    from torch.distributed.checkpoint import FileSystemReader
    from torch.distributed.checkpoint.format_utils import _EmptyStateDictLoadPlanner
    from torch.distributed.checkpoint.state_dict_loader import _load_state_dict

    from dd_lightning.learner.lightning import TorchCheckpointIO

    found: dict[str, Any] = {}
    reader, planner = FileSystemReader(str(folder)), _EmptyStateDictLoadPlanner()
    _load_state_dict(found, storage_reader=reader, planner=planner, no_dist=True)
    meta = Path(folder) / META
    checkpoint = read_with(TorchCheckpointIO().load_checkpoint, meta, weights_only)
    checkpoint["state_dict"] = found["model" if "model" in found else "state_dict"]
    optimizers = sorted(
        (key for key in found if key.startswith("optimizer_")), key=lambda key: int(key[10:])
    )
    checkpoint["optimizer_states"] = [numbered(found[key]) for key in optimizers]
    return checkpoint


def numbered(state: dict[str, Any]) -> dict[str, Any]:
    """An optimizer's state dict with parameters by number, as torch's own, instead of by name."""
    groups, numbers = [], {}
    for group in state["param_groups"]:
        for name in group["params"]:
            numbers[name] = len(numbers)
        groups.append({**group, "params": [numbers[name] for name in group["params"]]})
    states = {numbers[name]: values for name, values in state.get("state", {}).items()}
    return {"state": states, "param_groups": groups}


# --------------------------------------------------------------------- our part of a checkpoint


def whole(path: Path) -> bool:
    """Whether a checkpoint file is complete: every part there, every checksum right.

    Read in small pieces, so that memory holds no second copy.
    """
    if path.is_dir():
        return has_every_part(path) and whole(path / META)
    if is_sound(path):
        return True
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        return file.read(len(BEFORE_ZIP)) == BEFORE_ZIP
    return False


def require_whole(path: Any) -> None:
    """Verify a local checkpoint. A URL, an open file or a missing path is left to its reader.

    Raises:
        CheckpointRefused: it is damaged.
    """
    if isinstance(path, str | os.PathLike) and Path(path).exists() and not whole(Path(path)):
        raise damaged(path)


def damaged(path: Any) -> CheckpointRefused:
    """Return the error for a checkpoint that is not whole."""
    return CheckpointRefused(
        f"The checkpoint {path} is damaged or incomplete. Load another one, or start this learner "
        "without one: it then gets the weights from its run."
    )


def newest_whole(folder: Path) -> Path | None:
    """The newest readable checkpoint of a folder, None where there is none.

    Lost by a torn one (power cut, full disk): the steps since the one before it; without any other
    the learner comes back as one that lost its state. Either is said in a warning.
    """
    present = filter(Path.exists, folder.glob("*.ckpt"))  # a kill can leave a link to nothing
    found = sorted(present, key=lambda path: path.stat().st_mtime_ns, reverse=True)
    return first_whole(found, whole)


def first_whole(paths: Iterable[Path], is_whole: Callable[[Path], bool]) -> Path | None:
    """Return the first of these checkpoints that is whole, and warn of those before it."""
    passed_over = []
    taken = None
    for path in paths:
        if is_whole(path):
            taken = path
            break
        passed_over.append(path)
    left = "no other: it starts without one" if taken is None else f"the one before it, {taken}"
    for path in passed_over:
        log.warning("checkpoint %s cannot be read (torn?); this learner takes %s", path, left)
    return taken


def take_out(checkpoint: dict[str, Any], learner: str) -> dict[str, Any]:
    """Our state of a file that was just read; empty in one of plain Lightning's. Of another
    learner's, the random states and the place in the data are left out.

    Raises:
        ValueError: a newer version wrote it.
    """
    state = checkpoint.pop(CHECKPOINT_KEY, {})
    if state.get("version", 0) > STATE_VERSION:
        raise CheckpointRefused(
            f"the checkpoint's learner state has version {state['version']}, this dd_lightning "
            f"reads up to {STATE_VERSION}: resume with the version that wrote it."
        )
    state = migrate_learner_state(state)
    if is_of_another(state, learner):
        tell(
            f"the checkpoint was written by learner {state.get('learner')!r} and is loaded by "
            f"{learner!r}, which keeps its own random states and its own place in the data"
        )
        own = ("rng", RNG_OF_RANKS, ORDER, "data_position")
        state = {key: value for key, value in state.items() if key not in own}
    return state


def is_of_another(state: Mapping[str, Any], learner: str) -> bool:
    """Return whether another learner has saved this state."""
    return bool(state) and state.get("learner") != learner


def forget_place(checkpoint: dict[str, Any], datamodule: Any) -> None:
    """Remove the states of the data module and of the loaders from a Trainer's checkpoint."""
    checkpoint.pop(type(datamodule).__qualname__, None)
    loop = checkpoint.get("loops", {}).get("fit_loop", {})
    loop.get("state_dict", {}).pop("combined_loader", None)


def steps_of(checkpoint: Mapping[str, Any], is_automatic: bool) -> int:
    """Return the steps of a Trainer's checkpoint. Optimizers that step in one batch count once."""
    loop = checkpoint.get("loops", {}).get("fit_loop", {})
    steps = int(checkpoint.get("global_step", 0))
    batches = loop.get("epoch_loop.batch_progress", {}).get("total", {}).get("ready", steps)
    return steps if is_automatic else min(steps, batches)


def begin_rng(state: dict[str, Any], rank: int, ranks: int) -> None:
    """Go on with the random states of this rank, before the order of the next epoch is drawn;
    they stay in `state`, those of other ranks do not: two with one state would draw one mask."""
    if "rng" not in state:
        return
    others = state.pop(RNG_OF_RANKS, [])
    if len(others) + 1 != ranks and rank == 0:
        warnings.warn(
            f"the checkpoint has random states of {len(others) + 1} ranks, this learner has "
            f"{ranks}: rank 0 goes on with its own, any other begins anew, so masks differ from an "
            "undisturbed run's.",
            stacklevel=2,
        )
    if rank and len(others) + 1 == ranks:
        state["rng"] = others[rank - 1]
    elif rank:
        del state["rng"]
        return
    restore_rng(state["rng"])


def go_on(state: Mapping[str, Any], trainer: Any) -> None:
    """The last of the restoring, right before the first batch."""
    # What was trained then is trained again: Lightning restores the optimizer's groups that
    # `BaseFinetuning` has added, but leaves their parameters frozen.
    for name, parameter in trainer.lightning_module.named_parameters():
        if canonical_name(name) in state.get("unfrozen", ()):
            parameter.requires_grad_(True)
    # in the middle of an epoch an undisturbed run draws no new order, as this process just did
    if trainer.fit_loop.restarted_mid_epoch and "rng" in state:
        restore_rng(state["rng"])
