"""The global weights, Θ, outside a run: read from a syncer's checkpoint, and put into a module.

This imports no Lightning.
"""

from __future__ import annotations

import hashlib
import os
import re
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name, join_rows, split_name
from dd_lightning.checksums import DamagedFile, is_sound
from dd_lightning.errors import SettingError
from dd_lightning.protocol.layout import Layout, interleaved
from dd_lightning.protocol.messages import Extra
from dd_lightning.transport.extra import as_real

STATE_KEY = "decoupled_diloco_syncer"  # in a checkpoint: what a restart needs
# Of that state. 1 had no number, no output heads and no tensors outside the layout; 2 no progress.
# From 9 on, the first of several syncers has the whole run's state, and names the others' parts.
# From 10 on, the record of a module's extra state can hold its values.
FORMAT = 10
PARTS = "parts"  # in the first syncer's `syncer/`: the further syncers' parts of its checkpoints
PART_NAME = r"\d+-\d+-[0-9a-f]+\.\d+\.ckpt"
PARAMETERS = ("parameter", "embedding", "head")  # kinds of `TensorInfo`


@dataclass(frozen=True, slots=True)
class SyncerCheckpoint:
    """Holds a checkpoint's global weights by name, and the syncer's own state.

    A large tensor that the run has split between fragments is still in its parts.
    """

    path: Path
    parameters: dict[str, Tensor]
    buffers: dict[str, Tensor]  # and parameters that were frozen when the run began
    state: dict[str, Any]

    @property
    def layout(self) -> Layout:
        """The run's layout."""
        return msgspec.convert(self.state["layout"], Layout)

    @property
    def shard(self) -> str:
        """Which part of the model it has: "1/3", or "0/1" for all."""
        return self.state.get("config", {}).get("shard") or "0/1"  # absent in older ones

    @property
    def extra(self) -> dict[str, Extra]:
        """The records of tensors outside the layout, by name; none before protocol 11."""
        return {one.name: one for records in restored_extra(self.state) for one in records}

    @property
    def values(self) -> dict[str, Tensor]:
        """Parameters and buffers."""
        return self.parameters | self.buffers

    @property
    def whole(self) -> dict[str, Tensor]:
        """Parameters and buffers as a module has them."""
        return join_rows(self.values, [info["name"] for info in self.state["layout"]["tensors"]])


def stored_extra(extra: Sequence[Sequence[Extra]]) -> Tensor:
    """The records of each fragment as a checkpoint has them: the bytes of their msgpack."""
    return torch.frombuffer(bytearray(msgspec.msgpack.encode(extra)), dtype=torch.uint8)


def restored_extra(state: Mapping[str, Any]) -> list[list[Extra]]:
    """What `stored_extra` was given, from the syncer's state in a checkpoint."""
    if "extra" not in state:
        return []
    return msgspec.msgpack.decode(state["extra"].numpy().tobytes(), type=list[list[Extra]])


def read_checkpoint(path: str | os.PathLike[str]) -> SyncerCheckpoint:
    """Read a syncer's checkpoint; the outer optimizer's state stays on disk.

    Raises:
        ValueError: the file is damaged, or is not a syncer's checkpoint.
    """
    path = Path(path)
    loaded: dict[str, Any] = {}
    if is_sound(path):
        loaded = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    elif path.is_file() and (path.suffix == ".ckpt" or zipfile.is_zipfile(path)):
        raise DamagedFile(path, "Put back a copy of it, or take another checkpoint of the run.")
    if STATE_KEY not in loaded:
        raise SettingError(
            f"checkpoint is {str(path)!r}; allowed: a file that a syncer wrote "
            "(RUN/syncer/step-<epoch>-<merges>.ckpt)."
        )
    if (found := loaded[STATE_KEY].get("format", 1)) > FORMAT:
        raise SettingError(
            f"{path} has checkpoint format {found}; this version reads up to {FORMAT}. Open it "
            "with the version of dd_lightning that wrote it."
        )
    # cloned, so that nothing reads through the map once the file is removed
    values = {name: tensor.clone() for name, tensor in loaded["state_dict"].items()}
    if "extra" in loaded[STATE_KEY]:
        loaded[STATE_KEY]["extra"] = loaded[STATE_KEY]["extra"].clone()
    kinds = {info["name"]: info["kind"] for info in loaded[STATE_KEY]["layout"]["tensors"]}
    return SyncerCheckpoint(
        path,
        {name: tensor for name, tensor in values.items() if kinds[name] in PARAMETERS},
        {name: tensor for name, tensor in values.items() if kinds[name] not in PARAMETERS},
        loaded[STATE_KEY],
    )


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


def put_together(parts: Sequence[SyncerCheckpoint]) -> SyncerCheckpoint:
    """Combine the checkpoints of syncers that share a model. A single one is returned as it is.

    The first syncer's is enough where it names the others, as it does from release 0.9.0 on.

    Raises:
        ValueError: a part is missing, or of another run.
    """
    first = parts[0]
    if files := part_files(first.path, first.state.get("core", {}).get("parts", ())):
        if missing := [file for file in files if not file.is_file()]:
            raise SettingError(
                f"{first.path} has a part of the model, and {missing[0]} is missing; allowed: all "
                f"of it. Copy the first syncer's whole folder, with {PARTS}/ in it."
            )
        return _combined([first, *map(read_checkpoint, files)])
    shards = [part.shard for part in parts]
    count = int(shards[0].partition("/")[2])
    if shards != [f"{index}/{count}" for index in range(count)]:
        raise SettingError(
            f"{parts[0].path} has a part of the model ({shards[0]}); allowed: all of it. "
            "`dd-lightning export FOLDER` makes one model of the run's folder."
        )
    if count == 1:
        return parts[0]
    runs = {part.state["core"].get("first_run") or part.state["run_id"] for part in parts}
    if len(runs) > 1:
        raise SettingError(f"the syncers' checkpoints are of different runs: {sorted(runs)}.")
    return _combined(parts)


def _combined(parts: Sequence[SyncerCheckpoint]) -> SyncerCheckpoint:
    parameters, buffers = {}, {}
    for part in parts:
        parameters |= part.parameters
        buffers |= part.buffers
    extra = interleaved([restored_extra(part.state) for part in parts])
    state = parts[0].state | {"extra": stored_extra(extra)}
    return SyncerCheckpoint(parts[0].path, parameters, buffers, state)


def load_parameters(path: str | os.PathLike[str]) -> dict[str, Tensor]:
    """Return the global weights of a syncer's checkpoint by name, in float32, with the buffers.

    Raises:
        ValueError: the file is not a syncer's checkpoint, or a part of the model is missing.
    """
    return put_together([read_checkpoint(path)]).whole


def parameters_sha256(parameters: Mapping[str, Tensor]) -> str:
    """SHA-256 over the tensors given (Θ's parameters, no buffers) in name order, raw bytes.

    Bytes are little-endian float32, row-major, without names or shapes: the same whether a tensor
    is cut or not.
    """
    digest = hashlib.sha256()
    for name in sorted(parameters, key=split_name):
        values = parameters[name].detach().to("cpu", torch.float32).contiguous().numpy()
        digest.update(
            memoryview(values.astype("<f4", copy=False)).cast("B") if values.size else b""
        )
    return digest.hexdigest()


def load_theta(module: nn.Module, theta: Mapping[str, Tensor]) -> None:
    """Copy the global weights into a module, in place, so that tied parameters stay tied.

    Tensors that the global weights lack, such as frozen or local ones, are left unchanged.

    Args:
        theta: Give the global weights as `load_parameters` returns them.

    Raises:
        ValueError: The module lacks one of the tensors, or has it in another shape.
    """
    build_network(module, theta)
    load_into(dict(_tensors(module)), theta, f"the module {type(module).__name__}")


def build_network(module: Any, theta: Mapping[str, Tensor]) -> None:
    """Let a module that makes its layers in a hook make them, unless it has some already.

    `configure_for(theta)` is for a module whose shapes depend on the data that it was trained on.
    """
    if hasattr(module, "configure_for"):
        module.configure_for(theta)
    elif hasattr(module, "configure_model") and next(module.parameters(), None) is None:
        module.configure_model()


def load_into(own: Mapping[str, Tensor], theta: Mapping[str, Tensor], whose: str) -> None:
    """Copy Θ into the tensors of its names, in place.

    Args:
        whose: what has these tensors, for messages.

    Raises:
        ValueError: one of Θ is not among them, or has another shape.
    """
    for name, value in theta.items():
        if name not in own:
            raise SettingError(
                f"the global weights hold {name}, which {whose} does not have; give the module "
                "(and its settings) that the learners trained."
            )
        if value.shape not in (own[name].shape, as_real(own[name]).shape):
            raise SettingError(
                f"the global weights hold {name} in shape {tuple(value.shape)}, {whose} has "
                f"{tuple(own[name].shape)}; give it the arguments of the learners' module "
                "(`dd-lightning export --learner CHECKPOINT` takes them from a learner's own)."
            )
    with torch.no_grad():
        for name, value in theta.items():
            target = own[name] if own[name].shape == value.shape else as_real(own[name])
            if target.layout != torch.strided:
                value = value.to_sparse(layout=target.layout)
            elif target.dtype == torch.float64 and value.dtype == torch.float32:
                # a constant keeps the digits that the global weights lack
                value = value.to(target.device)
                value = torch.where(target.float() == value, target, value)
            target.copy_(value)


def _tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    for name, tensor in module.named_parameters(remove_duplicate=False):
        yield canonical_name(name), tensor
    for name, tensor in module.named_buffers(remove_duplicate=False):
        yield canonical_name(name), tensor
