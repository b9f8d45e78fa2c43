"""Parameters that lie in shards on the ranks of a learner: read on rank 0, written from there.

Nothing of another rank's is ever held there but the part that is under way.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name, index_of, shape_of
from dd_lightning.errors import SettingError
from dd_lightning.learner.group import Group

_FSDP1 = "torch.distributed.fsdp.fully_sharded_data_parallel"
_MARK = "_dd_flat_shard"  # attribute of a parameter of FSDP1
Rows = tuple[int, ...]  # as `split_name` gives them


@dataclass(frozen=True, slots=True)
class FlatShard:
    """Where the elements of one parameter lie: each rank has one run of them.

    So it is with FSDP2, which divides rows, and with FSDP1, in slices of its unit's flat parameter.
    They are read and written run by run. No unit is made whole for it, so rank 0 holds one
    fragment in full and the others nothing. Of torch's own names FSDP1 needs
    `FullyShardedDataParallel._handle` and the flat parameter's metadata (torch 2.13 and 2.14); with
    the public way, `summon_full_params`, every rank would hold units.
    """

    shape: tuple[int, ...]  # of the whole
    strides: tuple[int, ...]  # of the whole as it was flattened
    slices: tuple[tuple[int, int], ...]  # of every rank: first element, and that after the last

    @property
    def sources(self) -> tuple[int, ...]:
        """Ranks whose slices make the whole; a replica's (HYBRID_SHARD) are not among them.

        Raises:
            ValueError: slices do not lie one after another.
        """
        ranks, end = [], 0
        for rank, (first, after) in sorted(enumerate(self.slices), key=lambda item: item[1]):
            if first == end and after > first:
                ranks.append(rank)
                end = after
        if end != math.prod(self.shape):
            raise ValueError(
                f"slices {self.slices} of a parameter of shape {self.shape} leave parts out; "
                "allowed: units that are sharded over the ranks of one learner."
            )
        return tuple(ranks)

    def flat(self, whole: Tensor) -> Tensor:
        """Elements of the whole, or of rows of it, in the order of the slices; a view where they
        lie in that order."""
        if whole.stride() != self.strides:
            there = {"dtype": whole.dtype, "device": whole.device}
            whole = torch.empty_strided(whole.shape, self.strides, **there).copy_(whole)
        return whole.as_strided((whole.numel(),), (1,))

    def elements(self, rows: Rows | None) -> tuple[int, int]:
        """The first of these rows (None: all), and that after the last; where it `is_row_major`."""
        if rows is None:
            return 0, math.prod(self.shape)
        first = sum(row * width for row, width in zip(rows[::2], self.strides, strict=False))
        return first, first + math.prod(shape_of(rows, self.shape))

    @property
    def is_row_major(self) -> bool:
        """Whether the whole was flattened row after row."""
        return self.strides == row_major(self.shape)


def row_major(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the strides of a contiguous tensor."""
    return tuple(math.prod(shape[place + 1 :]) for place in range(len(shape)))


def _overlap(one: tuple[int, int], other: tuple[int, int]) -> tuple[int, int]:
    first = max(one[0], other[0])
    return first, max(first, min(one[1], other[1]))


# --------------------------------------------------------------------- parameters of FSDP1


def flat_shard(tensor: Any) -> FlatShard | None:
    """Of a parameter that FSDP1 has in shards."""
    return getattr(tensor, _MARK, None)


def mark(root: nn.Module, group: Group) -> None:
    """Let `flat_shard` know every sharded parameter under `root`; all ranks call it.

    Raises:
        ValueError: parameters that do not keep their names and shapes, or lie in two units.
    """
    parameters: list[tuple[nn.Parameter, torch.Size, tuple[int, ...]]] = []
    numbers: list[int] = []
    for unit in _units(root):
        _check(unit)
        flat = unit._handle.flat_param
        if not unit._handle.uses_sharded_strategy:
            continue  # every rank has whole parameters, in place
        rows = zip(flat._params, flat._shapes, flat._strides, flat._shard_param_infos, strict=True)
        for parameter, shape, strides, place in rows:
            parameters.append((parameter, shape, strides))
            first = place.intra_param_start_idx if place.in_shard else 0
            numbers += [first, first + place.numel_in_shard if place.in_shard else 0]
    _check_owners(root)
    if not parameters:
        return
    table = group.all_gather(numbers)
    for index, (parameter, shape, strides) in enumerate(parameters):
        slices = tuple((row[2 * index], row[2 * index + 1]) for row in table)
        shard = FlatShard(tuple(shape), tuple(strides), slices)
        assert len(shard.sources) > 0 or math.prod(shape) == 0  # raises where parts are left out
        setattr(parameter, _MARK, shard)


def _units(root: nn.Module) -> Iterator[Any]:
    """FSDP1's units that have parameters of their own."""
    if _FSDP1 not in sys.modules:  # not imported for this: it takes its time
        return
    from torch.distributed.fsdp import FullyShardedDataParallel

    for module in FullyShardedDataParallel.fsdp_modules(root):
        if module._handle is not None:
            yield module


def _check(unit: Any) -> None:
    if not unit._use_orig_params:
        raise SettingError(
            "a unit of FSDP has use_orig_params=False, which hides its parameters' names and "
            "shapes; allowed: True, as `FSDPStrategy()` has it."
        )
    if any(extension is not None for extension in unit._handle.flat_param._param_extensions):
        raise SettingError(
            'FSDP over tensor-parallel parameters cannot be a learner; use inner="fsdp2" '
            "(ModelParallelStrategy), which has both."
        )


def _check_owners(root: nn.Module) -> None:
    """Every flattened parameter is where its one unit put it."""
    owners = set()
    for unit in _units(root):
        flat = unit._handle.flat_param
        for info in (*flat._param_infos, *flat._shared_param_infos):
            owners.add((id(info.module), info.param_name))
    for prefix, module in root.named_modules():
        for name, parameter in module._parameters.items():
            if not getattr(parameter, "_fsdp_flattened", False) or name == "_flat_param":
                continue
            if (id(module), name) not in owners:
                full = canonical_name(f"{prefix}.{name}")
                raise SettingError(
                    f"parameter {full} was flattened into an FSDP unit that does not hold "
                    "this module: it is tied to a parameter of another unit, or left from an "
                    "earlier fit. Let auto_wrap_policy keep tied modules in one unit, and give "
                    "every fit a new module (or wrap it in `configure_model`)."
                )


# --------------------------------------------------------------------- shards of any kind


def is_sharded(tensor: Tensor) -> bool:
    """Whether it is a DTensor or FSDP1's."""
    return is_dtensor(tensor) or flat_shard(tensor) is not None


def is_dtensor(tensor: Tensor) -> bool:
    """Of FSDP2 or tensor parallelism. Without importing them, which takes its time."""
    return hasattr(tensor, "placements") and hasattr(tensor, "device_mesh")


def is_encoded(tensor: Any) -> bool:
    """Return whether a tensor or its shard is a subclass that stores codes, as NF4 does.

    A subclass that only wraps its values, as for float8's all-gather, can be read and written.
    """
    local = tensor._local_tensor if is_dtensor(tensor) else tensor
    if not hasattr(local, "__tensor_flatten__"):
        return False
    parts = (getattr(local, name) for name in local.__tensor_flatten__()[0])
    return not any((one.shape, one.dtype) == (local.shape, local.dtype) for one in parts)


def on_every_rank(tensor: Any, part: Tensor | None = None) -> Tensor:
    """Return a DTensor whole, or the tensor of its layout of which this rank has `part`.

    Offloaded shards meet on the mesh's devices, since the CPU may have no backend.
    """
    shards, device = tensor.detach(), tensor.device_mesh.device_type
    if part is not None:
        sizes = {"shape": tensor.shape, "stride": tensor.stride()}
        shards = shards.from_local(part, tensor.device_mesh, tensor.placements, **sizes)
    return (shards if shards.device.type == device else shards.to(device)).full_tensor()


def full_shape(tensor: Tensor) -> tuple[int, ...]:
    """Of the whole tensor."""
    flat = flat_shard(tensor)
    return tuple(tensor.shape) if flat is None else flat.shape


class Units:
    """The units of FSDP1 and FSDP2 in a module. Finding them takes a walk over all submodules."""

    def __init__(self, root: nn.Module) -> None:
        self._of_fsdp1 = list(_units(root))
        self._of_fsdp2: list[Any] = [
            child
            for child in root.modules()
            if hasattr(child, "reshard") and hasattr(child, "unshard")
        ]

    def reshard(self) -> None:
        """Give up whole parameters that FSDP keeps after a forward pass: they are to be made anew
        from the shards, which are about to change."""
        for unit in self._of_fsdp2:
            unit.reshard()
        self.give_up_whole()

    def give_up_whole(self) -> None:
        """Do so only for FSDP1, whose shards cannot even be read until then."""
        if not self._of_fsdp1:
            return
        from torch.distributed.fsdp._runtime_utils import _reshard

        for unit in self._of_fsdp1:
            handle = unit._handle
            if unit._is_root is None or not handle.uses_sharded_strategy:
                continue  # before the first forward pass there is nothing to give up
            if not handle.needs_unshard() or handle._skipped_use_sharded_views:
                _reshard(unit, handle, True)


def reshard(module: nn.Module) -> None:
    """As `Units.reshard`, for a single time."""
    Units(module).reshard()


def shard_of(tensor: Any, group: Group) -> FlatShard | None:
    """How a sharded tensor is divided; None where ranks have something else than runs of its
    elements, as with tensor parallelism."""
    marked = flat_shard(tensor)
    if marked is not None or not _in_rows(tensor, group):
        return marked
    shape = tuple(tensor.shape)
    each = -(-shape[0] // group.size) * math.prod(shape[1:])  # as torch.chunk divides them
    last = math.prod(shape)
    slices = [(min(r * each, last), min((r + 1) * each, last)) for r in range(group.size)]
    return FlatShard(shape, row_major(shape), tuple(slices))


def _in_rows(tensor: Any, group: Group) -> bool:
    """FSDP2's usual layout: dimension 0 divided among all ranks."""
    from torch.distributed.tensor import Shard

    mesh, placements = tensor.device_mesh, tensor.placements
    plain = len(placements) == 1 and type(placements[0]) is Shard and placements[0].dim == 0
    return plain and mesh.size() == group.size


def local_part(tensor: Any) -> Tensor:
    """What this rank has of it, in place."""
    return tensor.detach().to_local() if is_dtensor(tensor) else tensor.detach()


def place_of(tensor: Tensor) -> tuple[Any, ...]:
    """Equal for two tensors that are one in memory; not of a sharded one."""
    storage = tensor.untyped_storage()._cdata
    return storage, tensor.storage_offset(), tuple(tensor.shape), tensor.stride()


def gather(
    tensor: Any,
    group: Group,
    rows: Rows | None = None,
    into: Tensor | None = None,
    part: Tensor | None = None,
) -> None:
    """Rows (None: all) of a sharded parameter go to rank 0, or of what an optimizer keeps for it.

    Args:
        into: memory for them, on rank 0; None on the others.
        part: this rank's slice of it, of any device and dtype; None: the parameter's own.
    """
    shard, local = shard_of(tensor, group), local_part(tensor) if part is None else part
    if shard is None:
        group.flush()
        whole = on_every_rank(tensor, part)
    elif rows is not None and not shard.is_row_major:
        whole = None if into is None else local.new_empty(shard.shape)
        gather(tensor, group, None, whole, part)
        group.flush()
    else:
        _gather_runs(shard, local, group, rows, into)
        return
    if into is not None:
        into.copy_(whole if rows is None else whole[index_of(rows)])


def _gather_runs(
    shard: FlatShard, local: Tensor, group: Group, rows: Rows | None, into: Tensor | None
) -> None:
    wanted, own = shard.elements(rows), shard.slices[group.rank]
    if into is None:
        first, after = _overlap(wanted, own)
        if group.rank in shard.sources and first < after:
            group.send(local.reshape(-1)[first - own[0] : after - own[0]], 0)
        return
    whole = into
    if into.device != local.device or into.stride() != shard.strides:
        there = {"dtype": local.dtype, "device": local.device}
        whole = torch.empty_strided(into.shape, shard.strides, **there)
    flat = shard.flat(whole)
    for rank in shard.sources:
        first, after = _overlap(wanted, shard.slices[rank])
        piece = flat[first - wanted[0] : after - wanted[0]]
        if rank == 0:
            piece.copy_(local.reshape(-1)[first - own[0] : after - own[0]])
        elif first < after:
            group.receive(piece, rank)
    if whole is not into:
        group.flush()
        into.copy_(whole)


def scatter(
    tensor: Any,
    whole: Tensor | None,
    group: Group,
    rows: Rows | None = None,
    part: Tensor | None = None,
) -> None:
    """Into rows (None: all) of a sharded parameter, or of what an optimizer keeps for it.

    Args:
        whole: the rows, on rank 0; None on the others.
        part: as of `gather`.
    """
    shard, local = shard_of(tensor, group), local_part(tensor) if part is None else part
    if shard is None:
        group.flush()
        _scatter_any(tensor, whole, group, rows, local)
        return
    if rows is not None and not shard.is_row_major:
        entire = None if whole is None else local.new_empty(shard.shape)
        group.flush()  # other rows of it may be on their way into these shards
        gather(tensor, group, None, entire, part)
        group.flush()
        if entire is not None:
            entire[index_of(rows)] = whole
        whole, rows = entire, None
    wanted, own = shard.elements(rows), shard.slices[group.rank]
    first, after = _overlap(wanted, own)
    dense = local.contiguous()
    mine = dense.view(-1)[first - own[0] : after - own[0]]
    if whole is not None:
        flat = shard.flat(whole)
        mine.copy_(flat[first - wanted[0] : after - wanted[0]])
        for rank in range(1, group.size):
            first, after = _overlap(wanted, shard.slices[rank])
            if first < after:
                piece = flat[first - wanted[0] : after - wanted[0]]
                group.send(piece.to(local.device, local.dtype), rank)
    elif first < after:
        group.receive(mine, 0)
    if dense is not local:
        group.flush()
        local.copy_(dense)


def _scatter_any(
    tensor: Any, whole: Tensor | None, group: Group, rows: Rows | None, local: Tensor
) -> None:
    """Other placements (tensor parallelism, two dimensions): every rank gets it all, keeps its."""
    from torch.distributed.tensor import distribute_tensor

    if rows is None:
        everything = torch.empty(tensor.shape, dtype=local.dtype, device=local.device)
        part = everything
    else:
        everything = on_every_rank(tensor)
        part = everything[index_of(rows)]
    if whole is not None:
        part.copy_(whole)
    group.broadcast(part)
    mine = distribute_tensor(everything, tensor.device_mesh, tensor.placements, src_data_rank=None)
    local.copy_(mine.to_local())
