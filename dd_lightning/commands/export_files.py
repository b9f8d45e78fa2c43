"""Exports that are one file. Each carries a mark, by which a later export may replace it."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from dd_lightning.errors import SettingError
from dd_lightning.own_trainer import own_trainer

MARK = "dd-lightning export"
METADATA = {"format": "pt", "writer": MARK}
# How a marked file begins after the 8 bytes of its header's length, or ends as a ZIP archive.
SAFETENSORS_START = json.dumps({"__metadata__": METADATA}, separators=(",", ":"))[:-1].encode()
ZIP_COMMENT = len(MARK).to_bytes(2, "little") + MARK.encode()


def is_exported(path: Path) -> bool:
    """Return whether `export` has written this file."""
    with open(path, "rb") as file:
        start = file.read(8 + len(SAFETENSORS_START))
        file.seek(max(0, file.seek(0, os.SEEK_END) - len(ZIP_COMMENT)))
        return start[8:] == SAFETENSORS_START or file.read() == ZIP_COMMENT


def save_torch(content: Mapping[str, Any], out: Path) -> None:
    with open(out, "wb") as file:
        torch.save(content, file)
        file.seek(-2, os.SEEK_END)  # a ZIP archive ends with the length of its comment
        file.write(ZIP_COMMENT)


def save_safetensors(tensors: Mapping[str, Tensor], out: Path) -> None:
    """Raises ValueError where safetensors is missing."""
    try:
        from safetensors.torch import save_file
    except ImportError as error:
        raise SettingError(
            "--format is 'safetensors', whose package is missing: pip install 'dd-lightning[kit]'"
        ) from error
    # dense copies in row order: the format refuses tied tensors, and channels_last
    dense = {
        name: tensor.detach().to_dense().clone(memory_format=torch.contiguous_format)
        for name, tensor in tensors.items()
    }
    save_file(dense, out, metadata=METADATA)
    with open(out, "r+b") as file:  # the library writes the metadata in a random order
        file.seek(8)
        if file.read(len(SAFETENSORS_START)).startswith(b'{"__metadata__"'):
            file.seek(8)
            file.write(SAFETENSORS_START)


def lightning_checkpoint(module: Any) -> dict[str, Any]:
    """Return what a Trainer saves of the module, so that this Lightning version reads it."""
    import lightning.pytorch as pl

    if not hasattr(module, "training_step"):
        raise SettingError(
            f"--format is 'lightning', but {type(module).__name__} is no LightningModule; use "
            "--format state_dict, safetensors or hf."
        )
    if not isinstance(module, pl.LightningModule):
        import pytorch_lightning as pl  # type: ignore[no-redef]

    found: dict[str, Any] = {}

    class Keep(pl.plugins.TorchCheckpointIO):
        def save_checkpoint(self, checkpoint: dict[str, Any], *_: Any, **__: Any) -> None:
            found.update(checkpoint)

    # This Trainer trains nothing, so its remarks on devices and loggers would mislead.
    logging.getLogger(f"{pl.__name__}.utilities.rank_zero").setLevel(logging.WARNING)
    trainer = own_trainer(pl.Trainer, accelerator="cpu", devices=1, plugins=[Keep()])
    trainer.strategy.connect(module)
    trainer.save_checkpoint("unused.ckpt", weights_only=True)
    return found


def repeated_names(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return all names of tied tensors except the first of each."""
    firsts: dict[Any, str] = {}
    repeated = []
    for name, tensor in tensors.items():
        if tensor.layout == torch.strided and tensor.numel():
            memory = (tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride())
            if firsts.setdefault(memory, name) != name:
                repeated.append(name)
    return repeated
