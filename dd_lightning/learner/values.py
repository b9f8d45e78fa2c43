"""The tensors of a module that travel: reading them, and writing Θ into them in place.

A learner of one process has them whole. In a group every rank's copy, or its shards, change with
rank 0's, and no rank with shards ever holds more than one fragment in full.

On an accelerator all that a step boundary does is asked of the device, and no value of it is waited
for (`transfers.py`).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from dd_lightning.algorithm import (
    canonical_name,
    dtype_name,
    embedding_names,
    index_of,
    shape_of,
    split_name,
)
from dd_lightning.learner.group import Group, Op, Order
from dd_lightning.learner.shards import (
    full_shape,
    gather,
    give_up_whole,
    is_sharded,
    mark,
    place_of,
    reshard,
    scatter,
)
from dd_lightning.learner.transfers import (
    READY_BLOCKS,
    Copies,
    Late,
    Packed,
    Packing,
    Staged,
    Staging,
    accelerator_of,
    copy_into,
)
from dd_lightning.protocol import TensorInfo, checksum

SAMPLE = 16  # elements of a frozen parameter that are compared
_FLOATS = (torch.float32, torch.float64, torch.float16, torch.bfloat16)


class ModelValues:
    """The tensors of a learner of one process: what `LearnerCore` reads and writes.

    Parameters, tied ones once under their first name; persistent finite float buffers, which are
    read only once they differ from what they were when this was made. Parameters that were frozen
    when the run began are read from the moment on that this learner trains them.

    Raises:
        ValueError: no trainable parameter, or one of a dtype that cannot travel.
    """

    def __init__(self, module: nn.Module) -> None:
        self._tensors: dict[str, Tensor] = {}  # parameters
        self._owners: dict[str, tuple[nn.Module, str]] = {}  # of buffers, which may be replaced
        self._frozen: set[str] = set()  # when the run began, and never trained here
        self._came: set[str] = set()  # from the syncer
        self._fragments: tuple[tuple[str, ...], ...] = ()
        self._original: dict[str, Tensor] = {}  # buffers that have not changed yet
        self._changed: dict[str, Late] = {}  # whether they have, where it was asked
        self._has_looked = False
        embeddings = embedding_names(module)
        self.infos = (*self._parameters(module, embeddings), *self._buffers(module))
        devices = {tensor.device for tensor in self._tensors.values()}
        self._device = next((one for one in devices if one.type != "cpu"), torch.device("cpu"))
        self._accelerator = accelerator_of(self._device)
        self.staging = Staging(self._accelerator)
        self.buffers = frozenset(self._original)
        self._shapes = {info.name: info.shape for info in self.infos}

    def _parameters(self, module: nn.Module, embeddings: set[str]) -> list[TensorInfo]:
        infos, seen = [], set[Any]()
        for raw_name, parameter in module.named_parameters():
            name = canonical_name(raw_name)
            place = id(parameter) if is_sharded(parameter) else place_of(parameter)
            is_frozen = not parameter.requires_grad
            if place in seen or (is_frozen and parameter.dtype not in _FLOATS):
                continue
            if parameter.dtype not in _FLOATS:
                raise ValueError(
                    f"parameter {name} is {parameter.dtype}; allowed: float32, float64, float16, "
                    "bfloat16. Freeze it (requires_grad=False) to keep it local."
                )
            seen.add(place)
            self._tensors[name] = parameter
            kind = "embedding" if name in embeddings else "parameter"
            if is_frozen:
                kind = "frozen"
                self._frozen.add(name)
            infos.append(TensorInfo(name, full_shape(parameter), kind))
        if len(infos) == len(self._frozen):
            raise ValueError(
                "the module has no trainable parameter; unfreeze what is to be trained."
            )
        return infos

    def _buffers(self, module: nn.Module) -> list[TensorInfo]:
        infos = []
        for prefix, child in module.named_modules():
            first = next(
                (
                    canonical_name(f"{prefix}.{name}" if prefix else name)
                    for name, parameter in child.named_parameters(recurse=False)
                    if parameter.requires_grad
                ),
                "",
            )
            for local_name, buffer in child.named_buffers(recurse=False):
                name = canonical_name(f"{prefix}.{local_name}" if prefix else local_name)
                local = local_name in child._non_persistent_buffers_set
                if local or buffer.dtype not in _FLOATS or not bool(buffer.isfinite().all()):
                    continue
                self._owners[name] = (child, local_name)
                self._original[name] = buffer.detach().clone()
                module_name = first if first in self._tensors else ""
                infos.append(TensorInfo(name, tuple(buffer.shape), "buffer", module_name))
        return infos

    def frozen_digests(self) -> tuple[str, str]:
        """Of the names of frozen parameters, and of the first values of each: nothing of them
        travels, so whoever has other ones would train another model."""
        frozen = {
            name: tensor.detach().reshape(-1)[:SAMPLE].to("cpu", torch.bfloat16)
            for name, tensor in sorted(self._tensors.items())
            if not tensor.requires_grad and not is_sharded(tensor)
        }
        if not frozen:
            return "", ""
        values = torch.cat([*frozen.values()]).view(torch.int16).numpy()
        return checksum(" ".join(frozen).encode()), checksum(values.tobytes())

    @property
    def unfrozen(self) -> list[str]:
        """Parameters that this learner trains now, and did not when it joined."""
        return [
            info.name
            for info in self.infos
            if info.kind == "frozen" and self._tensors[info.name].requires_grad
        ]

    @property
    def main_dtype(self) -> str:
        """Dtype of most parameters' elements, as a join states it."""
        counts: Counter[torch.dtype] = Counter()
        for name, tensor in self._tensors.items():
            if name not in self._frozen:
                counts[tensor.dtype] += math.prod(full_shape(tensor))
        return dtype_name(counts.most_common(1)[0][0])

    def place(self, fragments: Sequence[Sequence[str]], frozen: Collection[str] = ()) -> None:
        """Take the run's fragments, lists of names, and what was frozen when it began."""
        self._fragments = tuple(tuple(names) for names in fragments)
        self._frozen = set(frozen)
        if self._accelerator is not None:  # pinned memory takes long to get: now, not in a step
            most = max(self._packing(names).num_bytes for names in self._fragments)
            _ = [self._accelerator.host_memory(most) for _ in range(READY_BLOCKS)]

    def _packing(self, names: Collection[str]) -> Packing:
        """Of such tensors, or rows of tensors, by name."""
        like = {}
        for name in sorted(names):
            whole, rows = split_name(name)
            shape = self._shapes[whole]
            if rows is not None:
                shape = shape_of(rows, shape)
            like[name] = (shape, self.dtype(name))
        return Packing(like)

    def after_step(self) -> None:
        """On an accelerator, after the first step: whether buffers have changed is asked now, and
        known when the first fragments leave."""
        if self._accelerator is not None and not self._has_looked:
            self._has_looked = True
            for name in self._original:
                self._ask(name)

    def dtype(self, name: str) -> torch.dtype:
        """Dtype in which the module holds it."""
        return self._whole(name).dtype

    def read(self, fragment: int) -> Mapping[str, Tensor]:
        """Copies in host memory: parameters that are trained, and the buffers that have changed."""
        return self._to_host(self._copied(self._moving(fragment)))

    def read_whole(self, fragment: int) -> dict[str, Tensor]:
        """As `read`, with every buffer (version 0 of a run). While nobody trains."""
        names = [n for n in self._fragments[fragment] if n in self._came or self._trains(n)]
        return self._waited_for(self._copied(names))

    def read_like(self, fragment: int, tensors: Collection[str]) -> dict[str, Tensor]:
        """Copies of those that are named. While nobody trains."""
        names = [name for name in self._fragments[fragment] if name in tensors]
        return self._waited_for(self._copied(names))

    def own(self, fragment: int) -> Mapping[str, Tensor]:
        """What `read` copies, where it is: to compute with before the next write."""
        return self._in_place(self._moving(fragment))

    def _in_place(self, names: Sequence[str]) -> dict[str, Tensor]:
        return {name: self._tensor(name).detach() for name in names}

    def near(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """These tensors on the module's device."""
        if self._accelerator is None:
            return tensors
        if isinstance(tensors, Copies | Staged):
            return tensors.near(self._accelerator)
        return {
            name: tensor.to(self._device, non_blocking=True) for name, tensor in tensors.items()
        }

    def kept(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """What was computed with `own` and `near`, in host memory. Nobody changes it."""
        if self._accelerator is None:
            return tensors
        return self._to_host(Packed.of(tensors, self._device))

    @torch.no_grad()
    def _copied(self, names: Sequence[str]) -> Packed:
        """One after the other in memory, by name, so that they can be sent without another copy."""
        return Packed.of({name: self._tensor(name) for name in sorted(names)}, self._device)

    def _to_host(self, packed: Packed) -> Mapping[str, Tensor]:
        if self._accelerator is None:
            return packed.tensors
        host, event = self._accelerator.send(packed.flat)
        return Copies(packed.packing.views(host), event)

    def _waited_for(self, packed: Packed) -> dict[str, Tensor]:
        if self._accelerator is None:
            return packed.tensors
        return packed.packing.views(self._accelerator.copied(packed.flat))

    @torch.no_grad()
    def write(self, fragment: int, tensors: Mapping[str, Tensor]) -> None:
        """Copy into place, so that whatever shares the storage stays shared."""
        names, near = self._arriving(fragment, tensors), self.near(tensors)
        copy_into([self._tensor(name) for name in names], [near[name] for name in names])

    def _arriving(self, fragment: int, tensors: Mapping[str, Tensor]) -> list[str]:
        """Their names in order."""
        self._came.update(tensors)
        return [name for name in self._fragments[fragment] if name in tensors]

    def _tensor(self, name: str) -> Tensor:
        """In place; not of a sharded parameter, whose rows lie on several ranks."""
        whole, (_, rows) = self._whole(name), split_name(name)
        return whole if rows is None else whole.detach()[index_of(rows)]

    def _whole(self, name: str) -> Tensor:
        """What it is, or has rows of. Parameters keep their place; `self.average = ...` gives a
        module another buffer.

        Raises:
            RuntimeError: a buffer has another shape than at the join.
        """
        whole, _ = split_name(name)
        if whole in self._tensors:
            return self._tensors[whole]
        module, local_name = self._owners[name]
        buffer = module._buffers[local_name]
        shape = None if buffer is None else tuple(buffer.shape)
        if buffer is None or shape != self._shapes[name]:
            raise RuntimeError(
                f"buffer {name} had shape {self._shapes[name]} when this learner joined and has "
                f"{shape} now. Register it with persistent=False to keep it local, or run with "
                "algorithm.buffers=false."
            )
        return buffer

    def _trains(self, name: str) -> bool:
        if name in self._frozen and self._whole(name).requires_grad:
            self._frozen.discard(name)
        return name not in self._frozen

    def _moving(self, fragment: int) -> list[str]:
        return [name for name in self._fragments[fragment] if self._moves(name)]

    def _moves(self, name: str) -> bool:
        if not self._trains(name):
            return False  # it comes from those who do
        if name not in self._original:
            return True
        asked = self._changed.get(name) or self._ask(name)
        if not asked.has_come:
            return False  # it travels the next time
        del self._changed[name]
        changed = bool(asked.value)
        if changed:
            del self._original[name]
        return changed

    def _ask(self, name: str) -> Late:
        """Whether a buffer has changed. NaN equals nothing: it then counts as changed."""
        changed = Late((self._original[name] != self._tensor(name)).any())
        self._changed[name] = changed
        return changed


class GroupValues(ModelValues):
    """On rank 0 `LearnerCore` reads and writes these, in sections; the other ranks `follow`.

    After a write all ranks hold the same bits: one broadcast brings what they have whole, and all
    shards travel at once, from device to device. A read needs the others only for tensors in
    shards. Buffers are rank 0's.

    Args:
        root: what the strategy has made of the module, which may be wrapped in it.
        is_first: the others of the same module are rank 0's alone, one for each further syncer.

    Raises:
        ValueError: parameters in shards of a kind that cannot be read.
    """

    def __init__(
        self,
        module: nn.Module,
        group: Group,
        root: nn.Module | None = None,
        is_first: bool = True,
    ) -> None:
        self._group, self._root = group, module if root is None else root
        if is_first:
            mark(self._root, group)
        super().__init__(module)

    def _in_place(self, names: Sequence[str]) -> dict[str, Tensor]:
        if any(is_sharded(self._whole(name)) for name in names):
            return self._copied(names).tensors
        return super()._in_place(names)

    @torch.no_grad()
    def _copied(self, names: Sequence[str]) -> Packed:
        """Shards come from their ranks straight to their place."""
        sharded = [name for name in sorted(names) if is_sharded(self._whole(name))]
        if not sharded:
            return super()._copied(names)
        self._order(Op.READ, sharded)
        packed = Packed.empty(self._packing(names), self._device)
        self._gather(sharded, packed.tensors)
        others = sorted(set(names) - set(sharded))
        copy_into([packed.tensors[n] for n in others], [self._tensor(n) for n in others])
        return packed

    @torch.no_grad()
    def write(self, fragment: int, tensors: Mapping[str, Tensor]) -> None:
        names, near = self._arriving(fragment, tensors), self.near(tensors)
        self._order(Op.WRITE, names)
        self._put(names, near)

    def _order(self, op: Op, names: list[str]) -> None:
        self._group.order(op, data=msgspec.msgpack.encode(names))

    @torch.no_grad()
    def follow(self, order: Order) -> None:
        """Take part in a read or write of rank 0."""
        names = msgspec.msgpack.decode(order.data, type=list[str])
        if order.op == Op.WRITE:
            self._put(names, {})
        else:
            self._gather(names, {})

    def _gather(self, names: Sequence[str], into: Mapping[str, Tensor]) -> None:
        """`into`: empty but on rank 0."""
        give_up_whole(self._root)
        with self._group.at_once():
            for name in names:
                gather(self._whole(name), self._group, split_name(name)[1], into.get(name))

    def _put(self, names: Sequence[str], values: Mapping[str, Tensor]) -> None:
        """`values`: empty but on rank 0."""
        reshard(self._root)
        plain = [name for name in names if not is_sharded(self._whole(name))]
        with self._group.at_once():
            for name in sorted(set(names) - set(plain)):
                scatter(self._whole(name), values.get(name), self._group, split_name(name)[1])
        if plain:
            packed = Packed.empty(self._packing(plain), self._device)
            places = [packed.tensors[name] for name in plain]
            if self._group.leads:
                copy_into(places, [values[name] for name in plain])
            self._group.broadcast(packed.flat)
            copy_into([self._tensor(name) for name in plain], places)
