"""The global weights, Θ, outside a run: read from a syncer's checkpoint, and put into a module.

This imports no Lightning.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name, join_rows, split_name
from dd_lightning.checksums import is_sound
from dd_lightning.errors import SettingError
from dd_lightning.protocol.layout import Layout, interleaved
from dd_lightning.protocol.messages import Extra
from dd_lightning.stored.checkpoint import (
    PARTS,
    STATE_KEY,
    WholeCheckpoint,
    load_checked,
    part_files,
)
from dd_lightning.transport.extra import as_real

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
    def extra(self) -> dict[str, Extra]:
        """The records of tensors outside the layout, by name."""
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
    return msgspec.msgpack.decode(state["extra"].numpy().tobytes(), type=list[list[Extra]])


def read_checkpoint(path: str | os.PathLike[str]) -> SyncerCheckpoint:
    """Read a syncer's checkpoint; the outer optimizer's state stays on disk.

    Raises:
        ValueError: the file is damaged, or is not a syncer's checkpoint.
    """
    return _weights_in(load_checked(Path(path)), Path(path))


def _weights_in(loaded: Mapping[str, Any], path: Path) -> SyncerCheckpoint:
    # cloned, so that nothing reads through the map once the file is removed
    values = {name: tensor.clone() for name, tensor in loaded["state_dict"].items()}
    state = loaded[STATE_KEY] | {"extra": loaded[STATE_KEY]["extra"].clone()}
    kinds = {info["name"]: info["kind"] for info in state["layout"]["tensors"]}
    return SyncerCheckpoint(
        path,
        {name: tensor for name, tensor in values.items() if kinds[name] in PARAMETERS},
        {name: tensor for name, tensor in values.items() if kinds[name] not in PARAMETERS},
        state,
    )


def put_together(parts: Sequence[SyncerCheckpoint]) -> SyncerCheckpoint:
    """Combine the checkpoints of syncers that share a model. A single one is returned as it is.

    The first syncer's is enough where it names the others.

    Raises:
        ValueError: a part is missing, or of another run.
    """
    first = parts[0]
    if files := part_files(first.path, first.state["core"].get("parts", ())):
        return _with_parts(first, files)
    shards = [part.state["config"].get("shard") or "0/1" for part in parts]
    count = int(shards[0].partition("/")[2])
    if shards != [f"{index}/{count}" for index in range(count)]:
        raise SettingError(
            f"{first.path} has a part of the model ({shards[0]}); allowed: all of it. "
            "`dd-lightning export FOLDER` makes one model of the run's folder."
        )
    if len(runs := {part.state["run_id"] for part in parts}) > 1:
        raise SettingError(f"the syncers' checkpoints are of different runs: {sorted(runs)}.")
    return _combined(parts)


def read_whole(whole: WholeCheckpoint) -> SyncerCheckpoint:
    """Read the weights in all files of a checkpoint. Raises ValueError."""
    # It was loaded without a look at its tensors' checksums. `load_checked` names any damage.
    loaded = whole.contents if is_sound(whole.path) else load_checked(whole.path)
    return _with_parts(_weights_in(loaded, whole.path), whole.parts)


def _with_parts(first: SyncerCheckpoint, files: Sequence[Path]) -> SyncerCheckpoint:
    if missing := [file for file in files if not file.is_file()]:
        raise SettingError(
            f"{first.path} has a part of the model, and {missing[0]} is missing; allowed: all "
            f"of it. Copy the first syncer's whole folder, with {PARTS}/ in it."
        )
    return _combined([first, *map(read_checkpoint, files)])


def _combined(parts: Sequence[SyncerCheckpoint]) -> SyncerCheckpoint:
    if len(parts) == 1:
        return parts[0]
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
