"""Finds the checkpoint of a run that is whole. With several syncers it has a part of each.

The first syncer's folder has all of them (`shards/gathering.py`).
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from dd_lightning.errors import SettingError
from dd_lightning.syncer.folder import is_whole, list_checkpoints, number_of
from dd_lightning.syncer.history import checkpoint_at, part_names, read_core
from dd_lightning.syncer.shards.older_runs import count_of, is_older, older_files
from dd_lightning.transport import each_syncer

if TYPE_CHECKING:
    from torch import Tensor


def syncer_folders(run: Path) -> list[Path]:
    """Return the `syncer/` folder of each of the run's syncers."""
    return [Path(folder) / "syncer" for folder in each_syncer(str(run))]


def is_trained(folder: Path) -> bool:
    """Return whether a `syncer/` folder has a checkpoint with merged work."""
    return any(number_of(file)[1] for file in list_checkpoints(folder))


def with_parts(checkpoint: Path) -> list[Path]:
    """Return a checkpoint's file, followed by those of the parts that it names."""
    from dd_lightning.theta import part_files  # it imports torch

    return [checkpoint, *part_files(checkpoint, part_names(checkpoint))]


def newest_whole(folder: Path, verify: bool = False) -> Path | None:
    """Return the newest checkpoint of which no file is torn or missing; see `newest_checkpoint`."""
    for checkpoint in list_checkpoints(folder):
        if all(is_whole(file, verify) for file in with_parts(checkpoint)):
            return checkpoint
    return None


def common_files(run: Path, at_most: int | None = None) -> list[Path]:
    """Return what `put_together` needs of the run's newest checkpoint. Raises SettingError.

    That is the first syncer's file, or one of each syncer if it is from before release 0.9.0.

    Args:
        at_most: only checkpoints at or before this step count.
    """
    folder = syncer_folders(run)[0]
    first = newest_whole(folder) if at_most is None else checkpoint_at(folder, at_most)
    if first is None:
        raise SettingError(
            f"{str(folder.parent)!r} has no checkpoint of a syncer; allowed: a run's folder "
            "(--run-dir of `dd-lightning syncer`) after its first checkpoint, or "
            "RUN/syncer/step-*.ckpt itself."
        )
    return older_files(folder, count_of(read_core(first)), at_most) if is_older(first) else [first]


def mapped_parameters(checkpoint: Path) -> dict[str, Tensor]:
    """Return the parameters in a checkpoint and its parts, without reading them into memory."""
    import torch

    from dd_lightning.theta import PARAMETERS, STATE_KEY

    found: dict[str, Tensor] = {}
    for file in with_parts(checkpoint):
        loaded = torch.load(file, map_location="cpu", weights_only=True, mmap=True)
        kinds = {info["name"]: info["kind"] for info in loaded[STATE_KEY]["layout"]["tensors"]}
        tensors = loaded["state_dict"].items()
        found |= {name: tensor for name, tensor in tensors if kinds[name] in PARAMETERS}
    return found
