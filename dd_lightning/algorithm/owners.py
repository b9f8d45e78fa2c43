"""Divides work on whole matrices among the ranks that hold their shards or their replicas.

Each matrix has one owner. The owner collects the shards, computes, and gives every rank its part of
the result. All ranks derive the same owners from the shapes alone. Matrices are taken in rounds,
which bound the memory, and in each of which all ranks compute at the same time.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

ROUND_ELEMENTS = 1 << 26  # that a rank owns in one round, unless a single matrix has more

Owners = dict[Tensor, tuple[int, ...]]  # for each weight, its owner's rank along each axis
Parts = Iterable[tuple[Tensor, Tensor]]  # weights, each with a value of which this rank has a part


class Axis(NamedTuple):
    """Ranks that shard a dimension of a weight, or that hold replicas (`dim` is None)."""

    group: dist.ProcessGroup
    dim: int | None


def on_owners(
    weights: Iterable[Tensor],
    value_of: Callable[[Tensor], Tensor],
    compute: Callable[[Tensor], Tensor],
    replicas: Mapping[Tensor, dist.ProcessGroup],
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each weight with the result of `compute` for its value, sharded as the weight is.

    All ranks must call this with the same weights, and exhaust it.

    Args:
        value_of: is called once for each weight on every rank. Values on a device have one dtype.
        compute: takes a stack of whole values of one shape, and returns a stack of results.
        replicas: for a weight that is no DTensor, the ranks that have the same value of it.
    """
    alike = defaultdict(list)
    for weight in weights:
        alike[_axes_of(weight, replicas), weight.device].append(weight)
    for (axes, _), its_weights in alike.items():
        for owners in deal(its_weights, [axis.group.size() for axis in axes]):
            parts = ((weight, _local(weight, value_of(weight))) for weight in owners)
            for weight, result in _Round(owners, axes, compute).results(parts):
                yield weight, _sharded_as(weight, result)


def connect_owners(weights: Iterable[Tensor]) -> None:
    """Exchange one number among all ranks that shard these weights. All ranks must call this."""
    sharding = {
        axis.group: weight.device
        for weight in weights
        for axis in _axes_of(weight, {})
        if axis.dim is not None
    }
    for group, device in sharding.items():
        sent = torch.zeros(group.size(), dtype=torch.float32, device=device)
        dist.all_to_all_single(torch.empty_like(sent), sent, group=group)


def deal(weights: Sequence[Tensor], mesh: Sequence[int]) -> Iterator[Owners]:
    """Yield the rounds. The costliest weight that is left goes to the rank with the least work."""
    work = dict.fromkeys(itertools.product(*map(range, mesh)), 0)
    elements = dict.fromkeys(work, 0)
    owners: Owners = {}
    for weight in sorted(
        weights, key=lambda weight: (_cost(weight.shape), weight.shape), reverse=True
    ):
        rank = min(work, key=work.__getitem__)
        if elements[rank] and elements[rank] + weight.numel() > ROUND_ELEMENTS:
            yield owners
            owners = {}
            elements = dict.fromkeys(work, 0)
        owners[weight] = rank
        work[rank] += _cost(weight.shape)
        elements[rank] += weight.numel()
    yield owners


def as_matrices(shape: Sequence[int]) -> tuple[int, int, int]:
    """Return a weight's count of matrices, their rows and their columns.

    Three dimensions are a stack of experts, and more are a convolution's kernels.
    """
    return (
        (shape[0], shape[1], shape[2]) if len(shape) == 3 else (1, shape[0], math.prod(shape[1:]))
    )


def _cost(shape: Sequence[int]) -> int:
    """Return the multiplications of one Newton-Schulz iteration."""
    count, *sides = as_matrices(shape)
    return count * min(sides) ** 2 * (2 * max(sides) + min(sides))


@dataclass(frozen=True, slots=True)
class _Round:
    """Brings values to their owners along one axis after the other, and the results back."""

    owners: Owners
    axes: tuple[Axis, ...]
    compute: Callable[[Tensor], Tensor]

    def results(self, parts: Parts, axis: int = 0) -> Parts:
        if axis == len(self.axes):
            return self._in_batches(parts)
        if (dim := self.axes[axis].dim) is None:
            return self._across_replicas(parts, axis)
        return self._across_shards(dict(parts), axis, dim)

    def _in_batches(self, wholes: Parts) -> Parts:
        for _, alike in itertools.groupby(wholes, key=lambda pair: pair[1].shape):
            weights, values = zip(*alike, strict=True)
            yield from zip(weights, self.compute(torch.stack(values)), strict=True)

    def _across_replicas(self, parts: Parts, axis: int) -> Parts:
        group = self.axes[axis].group
        own = {}
        forms = []
        for weight, part in parts:
            forms.append((weight, part.shape, part.dtype, part.device))
            if self.owners[weight][axis] == group.rank():
                own[weight] = part
        own = dict(self.results(own.items(), axis + 1))
        for weight, shape, dtype, device in forms:
            if weight in own:
                result = own.pop(weight).contiguous()
            else:
                result = torch.empty(shape, dtype=dtype, device=device)
            dist.broadcast(result, group=group, group_src=self.owners[weight][axis])
            yield weight, result

    def _across_shards(self, parts: dict[Tensor, Tensor], axis: int, dim: int) -> Parts:
        if not parts:  # other replicas own all of this round
            return
        group = self.axes[axis].group
        like = next(iter(parts.values()))
        ranks = range(group.size())
        owned = [
            [weight for weight in parts if self.owners[weight][axis] == rank] for rank in ranks
        ]
        own = owned[group.rank()]
        lengths = {weight: _shard_lengths(weight.shape[dim], group.size()) for weight in own}

        def shape_at(rank: int, weight: Tensor) -> tuple[int, ...]:
            shape = parts[weight].shape
            return (*shape[:dim], lengths[weight][rank], *shape[dim + 1 :])

        sent = [[parts[weight] for weight in its] for its in owned]
        came = _exchange(
            sent, [[shape_at(rank, weight) for weight in own] for rank in ranks], like, group
        )
        wholes = (
            (weight, torch.cat(shards, dim)) for weight, *shards in zip(own, *came, strict=True)
        )
        cut = [
            whole.split(lengths[weight], dim) for weight, whole in self.results(wholes, axis + 1)
        ]
        back = [[shards[rank] for shards in cut] for rank in ranks]
        came = _exchange(back, [[part.shape for part in its] for its in sent], like, group)
        results = dict(zip(itertools.chain(*owned), itertools.chain(*came), strict=True))
        yield from ((weight, results[weight]) for weight in parts)


def _exchange(
    sent: Sequence[Sequence[Tensor]],
    expected: Sequence[Sequence[Sequence[int]]],
    like: Tensor,
    group: dist.ProcessGroup,
) -> list[list[Tensor]]:
    """Send each rank its tensors, and return those of the expected shapes from each rank."""
    sizes = [[math.prod(shape) for shape in shapes] for shapes in expected]
    totals = [sum(its) for its in sizes]
    outgoing = torch.cat(
        [like.new_empty(0), *(piece.flatten() for piece in itertools.chain(*sent))]
    )
    incoming = like.new_empty(sum(totals))
    sent_totals = [sum(piece.numel() for piece in its) for its in sent]
    dist.all_to_all_single(incoming, outgoing, totals, sent_totals, group=group)
    pieces = iter(incoming.split(list(itertools.chain(*sizes))))
    return [[next(pieces).view(shape) for shape in shapes] for shapes in expected]


def _shard_lengths(length: int, ranks: int) -> list[int]:
    """Return the lengths into which a DTensor is cut. The last may be short or empty."""
    full = math.ceil(length / ranks)
    return [max(0, min(full, length - rank * full)) for rank in range(ranks)]


# --------------------------------------------------------------------- DTensors


def _is_dtensor(tensor: Tensor) -> bool:
    return hasattr(tensor, "placements")  # importing the class takes time


def _axes_of(weight: Any, replicas: Mapping[Tensor, dist.ProcessGroup]) -> tuple[Axis, ...]:
    """Return the axes along which ranks share the work on a weight, those of replicas first."""
    if not _is_dtensor(weight):
        return (Axis(replicas[weight], None),) if weight in replicas else ()
    axes = []
    for index, placement in enumerate(_placements(weight)):
        group = weight.device_mesh.get_group(index)
        dim = getattr(placement, "dim", None)
        has_own_experts = weight.ndim == 3 and dim == 0 and len(weight) % group.size() == 0
        if group.size() > 1 and not has_own_experts:
            axes.append(Axis(group, dim))
    return tuple(sorted(axes, key=lambda axis: axis.dim is not None))


def _placements(weight: Any) -> Sequence[Any]:
    """Return the placements in which a DTensor's value is exchanged, usually its own.

    Where FSDP and tensor parallelism cut the same dimension, the value is first made whole.
    """
    from torch.distributed.tensor import Replicate, Shard

    cuts = [placement for placement in weight.placements if not placement.is_replicate()]
    is_plain = len({cut.dim for cut in cuts if type(cut) is Shard}) == len(cuts)
    return tuple(weight.placements) if is_plain else (Replicate(),) * weight.device_mesh.ndim


def _local(weight: Tensor, value: Any) -> Any:
    if not _is_dtensor(weight):
        return value
    return value.redistribute(placements=_placements(weight)).to_local()


def _sharded_as(weight: Any, local: Tensor) -> Tensor:
    if not _is_dtensor(weight):
        return local
    from torch.distributed.tensor import DTensor

    mesh = weight.device_mesh
    form = {"shape": weight.shape, "stride": weight.stride()}
    value = DTensor.from_local(local.contiguous(), mesh, _placements(weight), **form)
    return value.redistribute(placements=weight.placements)
