"""Works on many small tensors as on one, so that a tensor costs little by being one.

A *bundle* is a large tensor alone, or small ones that together fill at most one piece. To
everything that goes element by element, it is one flat tensor. Whatever has to know where a tensor
ends uses the bundle's *rows*, in which each tensor begins a new row and zeros fill up its last one.

Bundling changes no bit of a weight.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import cache, cached_property, lru_cache
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dd_lightning.algorithm.rounding import ROW, copy_runs, multiply_rows, sum_rows
from dd_lightning.algorithm.sums import (
    PIECE,
    SMALL,
    Joined,
    Source,
    WeightedSum,
    as_tensor,
    computed,
    products,
    scratch,
    stacked,
)

Shape = tuple[int, ...]
_ZEROS = np.zeros(ROW)


class Bundle:
    """The names and shapes of tensors that are worked on together.

    Attributes:
        shape: that of a lone tensor, or else the number of all elements.
    """

    def __init__(self, shapes: Mapping[str, Shape]) -> None:
        self.names = tuple(shapes)
        self.shapes = tuple(shapes.values())
        self.sizes = list(map(math.prod, self.shapes))
        self.is_lone = len(self.names) == 1
        self.shape = torch.Size(self.shapes[0] if self.is_lone else [sum(self.sizes)])
        self._hash = hash(self.names)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Bundle) and self.names == other.names

    def apart(self) -> list[Bundle]:
        """Return a bundle for each of the tensors."""
        return [Bundle({name: shape}) for name, shape in zip(self.names, self.shapes, strict=True)]

    def views(self, flat: Tensor) -> dict[str, Tensor]:
        """Return the tensors in the bundle's elements, by name."""
        starts = accumulate(self.sizes, initial=flat.storage_offset())
        views = map(flat.as_strided, self.shapes, map(strides, self.shapes), starts)
        return dict(zip(self.names, views, strict=True))

    @cached_property
    def first_rows(self) -> np.ndarray:
        """The row at which each tensor begins, and then the number of rows."""
        return np.cumsum([0, *(-(-size // ROW) for size in self.sizes)])

    @cached_property
    def owners(self) -> np.ndarray:
        """For each row, the index of its tensor."""
        return np.repeat(np.arange(len(self.names)), np.diff(self.first_rows))

    @cached_property
    def widths(self) -> np.ndarray:
        """For each row, how many elements it has."""
        widths = np.full(self.first_rows[-1], ROW)
        widths[self.first_rows[1:] - 1] = (np.array(self.sizes) - 1) % ROW + 1
        return widths

    @cached_property
    def has_full_rows(self) -> bool:
        """Whether its rows are its elements as they are."""
        return self.shape.numel() == ROW * len(self.widths)

    @cached_property
    def _runs(self) -> tuple[np.ndarray, ...]:
        """For `copy_runs`: the elements into the rows, zeros behind them, and the way back."""
        sizes = np.array(self.sizes)
        starts = sizes.cumsum() - sizes
        in_rows = ROW * self.first_rows[:-1]
        zeros = 0 * sizes, in_rows + sizes, -sizes % ROW
        tables = (starts, in_rows, sizes), zeros, (in_rows, starts, sizes)
        return tuple(np.stack(columns, 1) for columns in tables)

    def rows_for(self, flat: np.ndarray, use: str) -> np.ndarray:
        """Return room for the rows of these elements: themselves if all rows are full, or else this
        thread's `scratch`."""
        if self.has_full_rows:
            return flat[: self.shape.numel()].reshape(-1, ROW)
        room = scratch(use, len(self.widths), ROW * flat.itemsize, torch.uint8)
        return room.numpy().view(flat.dtype)

    def to_rows(self, flat: np.ndarray, use: str) -> np.ndarray:
        """Return `rows_for` the elements, filled."""
        rows = self.rows_for(flat, use)
        if not self.has_full_rows:
            copy_runs(flat, rows, self._runs[0], flat.itemsize)
            copy_runs(_ZEROS, rows, self._runs[1], flat.itemsize)
        return rows

    def from_rows(self, rows: np.ndarray, flat: np.ndarray) -> None:
        """Copy the elements out of `rows_for` them."""
        if not self.has_full_rows:
            copy_runs(rows, flat, self._runs[2], flat.itemsize)


@lru_cache(maxsize=4096)
def strides(shape: Shape) -> Shape:
    """Return those of a contiguous tensor."""
    return torch.empty(shape, dtype=torch.uint8, device="meta").stride()


def bundled(shapes: Mapping[str, Shape], kinds: Iterable[Hashable]) -> list[Bundle]:
    """Divide tensors into bundles, in the order of their first members.

    Args:
        kinds: one for each tensor. Only tensors of one kind share a bundle; those of None, none.
    """
    groups: list[dict[str, Shape]] = []
    filling: dict[Hashable, tuple[dict[str, Shape], int]] = {}  # with the rows that are left
    for (name, shape), kind in zip(shapes.items(), kinds, strict=True):
        rows = -(-math.prod(shape) // ROW)
        if kind is None or not 0 < rows <= PIECE // ROW // 2:
            groups.append({name: shape})
            continue
        group, room = filling.get(kind, ({}, 0))
        if rows > room:
            groups.append(group := {})
            room = PIECE // ROW
        group[name] = shape
        filling[kind] = (group, room - rows)
    return [Bundle(group) for group in groups]


def bundles_of(tensors: Mapping[str, Any], apart: Container[str] = ()) -> list[Bundle]:
    """Return bundles whose tensors are summed in one precision. What is no tensor stays alone.

    Args:
        apart: these share no bundle with the others.
    """
    kinds = [
        (value.dtype, value.numel() <= SMALL, name in apart) if isinstance(value, Tensor) else None
        for name, value in tensors.items()
    ]
    return bundled({name: value.shape for name, value in tensors.items()}, kinds)


def each_bundle(tensors: Mapping[str, Any]) -> Iterator[tuple[Bundle, Any]]:
    """Yield all tensors `joined`, in whichever bundles that takes least time."""
    for bundle in tensors.bundles if isinstance(tensors, Bundled) else bundles_of(tensors):
        yield bundle, joined(tensors, bundle)


# --- Where tensors lie ----------------------------------------------------------------------------


class Places:
    """Says where tensors lie in a buffer that has them one after the other.

    Args:
        lengths: of each tensor in the buffer; by default its number of elements.
    """

    def __init__(self, shapes: Mapping[str, Shape], lengths: Iterable[int] | None = None) -> None:
        self.shapes = shapes
        self._index = {name: index for index, name in enumerate(shapes)}
        self._starts = [0, *accumulate(lengths or map(math.prod, shapes.values()))]
        self.length = self._starts[-1]
        self._spans: dict[Bundle, list[slice]] = {}

    @cached_property
    def whole(self) -> Bundle:
        """All of the tensors."""
        return Bundle(self.shapes)

    def starts(self, bundle: Bundle) -> list[int]:
        """Return where each of a bundle's tensors begins."""
        return [self._starts[self._index[name]] for name in bundle.names]

    def spans(self, bundle: Bundle) -> list[slice]:
        """Return where a bundle lies. Neighbours share a span."""
        if spans := self._spans.get(bundle, []):
            return spans
        for index in map(self._index.__getitem__, bundle.names):
            start, stop = self._starts[index : index + 2]
            if spans and spans[-1].stop == start:
                start = spans.pop().start
            spans.append(slice(start, stop))
        if not bundle.is_lone:
            self._spans[bundle] = spans
        return spans


class Bundled(Mapping[str, Any]):
    """Tensors or sources by name, which are only made when one, or a bundle, is asked for.

    Args:
        bundles: a division of all of them.
        make: returns None for a bundle whose members are too different to be taken as one.
    """

    def __init__(
        self, shapes: Mapping[str, Shape], bundles: list[Bundle], make: Callable[[Bundle], Any]
    ) -> None:
        self.shapes = shapes
        self.bundles = bundles
        self.make = make

    def __getitem__(self, name: str) -> Any:
        return self.make(Bundle({name: self.shapes[name]}))

    def __contains__(self, name: object) -> bool:
        return name in self.shapes

    def __iter__(self) -> Iterator[str]:
        return iter(self.shapes)

    def __len__(self) -> int:
        return len(self.shapes)


class Flat(Bundled):
    """The tensors in one flat tensor."""

    def __init__(self, flat: Tensor, places: Places, bundles: list[Bundle]) -> None:
        def make(bundle: Bundle) -> Tensor | Joined:
            runs = [flat[span] for span in places.spans(bundle)]
            return runs[0].view(bundle.shape) if len(runs) == 1 else Joined(runs)

        super().__init__(places.shapes, bundles, make)
        self.flat = flat
        self._places = places

    def views(self) -> dict[str, Tensor]:
        """Return all of them at once."""
        return self._places.whole.views(self.flat)


def joined(tensors: Mapping[str, Any], bundle: Bundle) -> Any:
    """Return a bundle of these tensors as one, without a copy; None if they are encoded apart."""
    if isinstance(tensors, Bundled):
        return tensors.make(bundle)
    members = list(map(tensors.__getitem__, bundle.names))
    if bundle.is_lone:
        return members[0]
    if not all(issubclass(kind, Tensor) for kind in set(map(type, members))):
        return None
    runs = runs_of(members)
    return runs[0] if len(runs) == 1 else Joined(runs)


def dtypes_of(tensors: Mapping[str, Tensor]) -> list[torch.dtype]:
    """Return each tensor's dtype, without making the tensors of a mapping that knows them."""
    known = getattr(getattr(tensors, "data", tensors), "dtypes", None)  # a UserDict has `data`
    return list(map(attrgetter("dtype"), tensors.values())) if known is None else known


def by_name(tensors: Bundled) -> dict[str, Tensor]:
    """Return all tensors at once, decoded. That is faster than to ask for each."""
    found: dict[str, Any] = dict.fromkeys(tensors)
    for bundle, tensor in each_bundle(tensors):
        found |= bundle.views(as_tensor(tensor).contiguous())
    return found


def runs_of(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors flattened, with one view for those that are neighbours in memory."""
    if len(set(map(attrgetter("dtype"), tensors))) > 1 or not all(
        map(Tensor.is_contiguous, tensors)
    ):
        return [tensor.detach().reshape(-1) for tensor in tensors]
    begins = np.array(list(map(Tensor.data_ptr, tensors)))
    ends = begins + list(map(attrgetter("nbytes"), tensors))
    runs = []
    for first, stop in pairwise([0, *np.flatnonzero(begins[1:] != ends[:-1]) + 1, len(tensors)]):
        tensor = tensors[first].detach()
        storage = tensor.untyped_storage()
        if ends[stop - 1] <= storage.data_ptr() + storage.nbytes():
            numel = int(ends[stop - 1] - begins[first]) // tensor.itemsize
            runs.append(tensor.as_strided([numel], [1]))
        else:  # they are neighbours by chance
            runs += [tensor.detach().view(-1) for tensor in tensors[first:stop]]
    return runs


def packed(tensors: Sequence[Tensor]) -> Tensor:
    """Return a flat view of all these tensors. If need be, they first move into one storage."""
    runs = runs_of(tensors)
    if len(runs) == 1 and (len(tensors) == 1 or runs[0].nbytes == runs[0].untyped_storage().size()):
        return runs[0]
    flat = torch.cat(runs)
    for tensor, part in zip(tensors, flat.split([t.numel() for t in tensors]), strict=True):
        tensor.data = part.view(tensor.shape)
    return flat


# --- Sources --------------------------------------------------------------------------------------


class Chained:
    """A bundle's tensors, each from a source of its own."""

    def __init__(self, bundle: Bundle, sources: Sequence[Source]) -> None:
        self.shape = bundle.shape
        self.dtype = torch.float32
        self._sizes = bundle.sizes
        self._sources = sources

    def put(self, index: int, out: Tensor) -> None:
        for source, part in zip(self._sources, out.split(self._sizes), strict=True):
            part.copy_(computed(source, dtype=out.dtype).view(-1))


class InRows:
    """A bundle that is held as its rows, so that each tensor is aligned as it would be alone."""

    def __init__(self, bundle: Bundle, flat: Tensor) -> None:
        self.shape = bundle.shape
        self.dtype = flat.dtype
        self._bundle = bundle
        self.rows = flat
        if not bundle.has_full_rows:
            self.rows = torch.from_numpy(bundle.to_rows(flat.numpy(), "sum")).clone()

    def put(self, index: int, out: Tensor) -> None:
        if self._bundle.has_full_rows:
            out.copy_(self.rows)
        else:
            self._bundle.from_rows(self.rows.to(out.dtype).numpy(), out.numpy())


class BundledSum(WeightedSum):
    """sum(factor · tensor) of a bundle, with the bits that each of its tensors would get alone.

    Args:
        compiled: as in `products_in`.
    """

    def __init__(
        self, bundle: Bundle, sources: Sequence[Source], factors: Sequence[float], compiled: bool
    ) -> None:
        super().__init__(sources, factors, bundle.sizes[0])
        self._bundle = bundle
        self._compiled = compiled

    def put(self, index: int, out: Tensor) -> None:
        factors = self._factors.astype(np.float64 if self._numel <= SMALL else np.float32)
        fuses = _torch_fuses(len(factors), factors.dtype)
        can_compile = self._compiled and fuses is not None and self.dtype == torch.float32
        if can_compile and (rounded := stacked(self._sources)):
            rows = self._bundle.rows_for(out.numpy(), "sum")
            sum_rows(*rounded, factors, rows, bool(fuses))
            self._bundle.from_rows(rows, out.numpy())
        else:
            super().put(index, out)


@cache
def _torch_fuses(count: int, dtype: np.dtype) -> bool | None:
    """Return whether `torch.mv` adds so many products by fused multiply-adds, as it does on Intel's
    processors and not on AMD's. Return None if it does not add them in order."""
    numbers = np.random.default_rng(0).random((count, ROW + 1), dtype)
    factors = torch.from_numpy(numbers[:, 0].copy())
    rows = torch.from_numpy(numbers[:, 1:].copy())
    plain = torch.zeros_like(rows[0])
    fused = torch.zeros_like(rows[0])
    for factor, row in zip(factors.tolist(), rows, strict=True):
        plain.add_(factor * row)
        fused.add_(row, alpha=factor)
    found = torch.mv(rows.t(), factors)
    return False if found.equal(plain) else found.equal(fused) or None


def products_in(
    bundle: Bundle, sources: Sequence[Source], threads: int = 1, *, compiled: bool = False
) -> Tensor:
    """Return the `products` of each of a bundle's tensors, stacked.

    Args:
        compiled: multiply codes without decoding them, which first loads the compiler.
    """
    if bundle.is_lone:
        return products(sources, threads)[None]
    if compiled and (rounded := stacked(sources)):
        return torch.from_numpy(multiply_rows(*rounded, bundle.widths, bundle.owners))
    rows = scratch("rows", len(sources), ROW * len(bundle.widths), torch.float64)
    for row, source in zip(rows, sources, strict=True):
        source.put(0, row[: bundle.shape.numel()])
        if not bundle.has_full_rows:
            row.numpy()[:] = bundle.to_rows(row.numpy(), "sum").reshape(-1)
    blocks = rows.view(len(sources), -1, ROW).transpose(0, 1)
    of_rows = torch.bmm(blocks, blocks.mT).numpy()
    return torch.from_numpy(np.add.reduceat(of_rows, bundle.first_rows[:-1]))
