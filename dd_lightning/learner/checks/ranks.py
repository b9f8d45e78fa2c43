"""Refuses a learner whose ranks hold different models.

A merge is written into all ranks alike, so it would destroy a pipeline stage, or experts that each
rank has for itself. Shards of FSDP and DTensors are known as such, and are merged.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.errors import SettingError, some_names
from dd_lightning.learner.checks.gradients import OwnGradients
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.errors import PrintedAlone
from dd_lightning.learner.group import Group
from dd_lightning.learner.shards import is_dtensor
from dd_lightning.learner.state.entries import Entries, is_plain, stepped_by
from dd_lightning.learner.state.sample import copied_sample, rounded_sample
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.transport.extra import digest_of

STEPS = 3  # after which parameters are compared again; a warm-up begins with a rate of 0
OWN_VALUES = (
    "each rank trains its own values of {names}, which a merge would overwrite with rank 0's. "
    "Average their gradients (DDP), make them DTensors, or name them in algorithm.local_tensors "
    "to keep them out of the merges."
)
OWN_SLICES = (
    "each rank begins with its own values of {names}, which the run's weights make equal, and some "
    "ranks then compute the same gradients. If they hold slices, as under Megatron's tensor "
    "parallelism, make these DTensors on a mesh of all ranks. If they are replicas, give each rank "
    "its own batches, or build the model from the same seed on every rank."
)


class RanksDiffer(PrintedAlone, SettingError):
    """The ranks of one learner do not train the same parameters."""


def require_same_tensors(tensors: Sequence[TensorInfo], group: Group) -> None:
    """Raise RanksDiffer if the ranks' parameters differ in name or shape. Every rank must call this
    before the learner joins."""
    own = [(tensor.name, str(tensor.shape)) for tensor in tensors if tensor.kind != "buffer"]
    collected = group.collect(msgspec.msgpack.encode(own))

    def differing() -> str:
        each = [msgspec.msgpack.decode(encoded, type=set[tuple[str, str]]) for encoded in collected]
        return some_names({name for name, _ in set.union(*each) - set.intersection(*each)})

    if names := group.shared(differing, str):
        raise RanksDiffer(
            f"the ranks of this learner have different parameters ({names}), as pipeline stages "
            "do; allowed: the same model on every rank, whole or sharded by FSDP or as DTensors."
        )


class RanksAgree:
    """Checks that all ranks of a learner train the same parameter values.

    Create it on all ranks before the global weights are loaded. It raises RanksDiffer for
    parameters that DDP is told to ignore, and for parameters that differ between ranks both at the
    start and after one of the first steps.

    Slices of a layer stay equal once they were made equal, as do replicas whose gradients a script
    averages. But slices share their batch. So unless DDP or shards span all ranks, it also refuses
    ranks that begin differently and compute the same gradients in their first step.

    Outside DDP it warns of parameters that start equal and then diverge. That is not an error,
    because rounding can make tensor-parallel replicas diverge. The check synchronizes with the
    device only when it compares parameters.
    """

    def __init__(
        self,
        module: nn.Module,
        root: nn.Module | None,
        optimizers: Sequence[Optimizer],
        algorithm: AlgorithmConfig,
        group: Group,
        warn: Callable[[str], None],
    ) -> None:
        self._group = group
        self._warn = warn
        self._steps = 0
        self._gradients: OwnGradients | None = None  # only where ranks may hold slices
        trained = set(map(id, stepped_by(optimizers, module)))
        local = algorithm.local_tensors
        entries = Entries(module).by_name
        merged = {
            name: entry.tensor
            for name, entry in sorted(entries.items())
            if id(entry.tensor) in trained and is_plain(entry.tensor)
            if not (local and re.search(local, name))
        }
        whole = {name: tensor for name, tensor in merged.items() if not entries[name].is_pinned}
        ignored = {
            canonical_name(f"{path}.{name}".lstrip("."))
            for path, child in module.named_modules()
            for name in vars(child).get("_ddp_params_and_buffers_to_ignore", ())
        }
        if group.size > 1:
            _refuse(sorted(ignored & whole.keys()))
        self._suspects = self._differing(whole)
        wrappers = (module if root is None else root).modules()
        in_ddp = [wrapper for wrapper in wrappers if isinstance(wrapper, DistributedDataParallel)]
        spans = {wrapper.process_group.size() for wrapper in in_ddp}
        spans |= {_span(entry.tensor, group) for entry in entries.values() if entry.is_pinned}
        if group.size not in spans:
            shards = {name: tensor for name, tensor in merged.items() if is_dtensor(tensor)}
            self._suspects |= self._differing(shards)
            if self._suspects:
                self._origin = hash(tuple(_digests(self._suspects).values()))
                is_first = all(_comes_first(entry.tensor) for entry in entries.values())
                self._gradients = OwnGradients(merged if is_first else {})
        self._unwrapped = {} if in_ddp or group.size == 1 else whole

    def after_step(self) -> None:
        """Compare the parameters again, during the first steps. All ranks call it."""
        self._steps += 1
        if self._gradients is not None and self._steps == 1:
            self.close()
            self._refuse_slices(self._gradients.digest())
        if self._suspects and self._steps <= STEPS:
            # Rounding would hide the small steps of a warm-up.
            _refuse(list(self._differing(self._suspects, exactly=self._gradients is not None)))
        if self._unwrapped and self._steps == STEPS:
            parted = self._differing(self._unwrapped)
            if parted and self._group.leads:
                self._warn(OWN_VALUES.format(names=some_names(parted)))

    def close(self) -> None:
        """Remove the check's hooks from the parameters."""
        if self._gradients is not None:
            self._gradients.close()

    def _refuse_slices(self, own_gradients: int) -> None:
        """Refuse ranks that began with different weights, and yet have equal gradients."""
        origins: dict[int, int] = {}  # the digest of a rank's first weights, by its gradients'
        for gradients, origin in self._group.all_gather([own_gradients, self._origin]):
            if gradients and origins.setdefault(gradients, origin) != origin:
                raise RanksDiffer(OWN_SLICES.format(names=some_names(self._suspects)))

    def _differing(self, tensors: dict[str, Tensor], exactly: bool = False) -> dict[str, Tensor]:
        """Return the tensors in which any rank differs from rank 0. All ranks call it."""
        own = _digests(tensors, exactly)
        of_rank_zero = self._group.shared(lambda: own, dict[str, int])
        differs = [own.get(name, digest) != digest for name, digest in of_rank_zero.items()]
        rows = self._group.all_gather([0, *differs])  # the 0 keeps the message from being empty
        return {
            name: tensors[name]
            for column, name in enumerate(of_rank_zero, 1)
            if any(row[column] for row in rows)
        }


def _span(shard: Any, group: Group) -> int:
    """Return how many ranks a sharded parameter is known to. FSDP1's are known to all."""
    return int(shard.device_mesh.size()) if is_dtensor(shard) else group.size


def _comes_first(tensor: Any) -> bool:
    """Return whether a tensor is whole, or the shard at the origin of its device mesh."""
    return not (is_dtensor(tensor) and any(tensor.device_mesh.get_coordinate() or ()))


def _digests(tensors: dict[str, Tensor], exactly: bool = False) -> dict[str, int]:
    """Return digests of the whole tensors, and of the shards that come first in their mesh."""
    sample = copied_sample if exactly else rounded_sample

    def compute() -> dict[str, int]:
        return {  # of the bits, because `digest_of` rounds numbers
            name: int(digest_of(sample(tensor).cpu().float().nan_to_num().view(torch.int32)))
            for name, tensor in tensors.items()
            if _comes_first(tensor)
        }

    return guarded("whether the ranks agree", {}, compute)


def _refuse(names: Sequence[str]) -> None:
    if names:
        raise RanksDiffer(OWN_VALUES.format(names=some_names(names)))
