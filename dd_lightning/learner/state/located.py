"""Where the tensors of a fragment lie in the module, kept from one step to the next.

Finding a tensor by its name and making views of it takes many times as long as copying a small one.
So that is done once, and each later use only checks that the module still has the same submodules,
and these the same memory.
"""

from __future__ import annotations

import itertools
import operator
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import index_of, shape_of, split_name
from dd_lightning.learner.shards import full_shape, is_sharded
from dd_lightning.learner.state.entries import Entries
from dd_lightning.learner.transfers import Like, Packing

USES = 4  # of a fragment in one cycle: it is read, rebased and written, and its dtypes are asked
_NOWHERE = {"": torch.empty(0, dtype=torch.float32, device="cpu")}  # a table that never changes
_DTYPE = operator.attrgetter("dtype")
_MARKS: tuple[Callable[[Any], object], ...] = (
    id,
    _DTYPE,
    Tensor.data_ptr,
    Tensor.stride,
    operator.attrgetter("shape"),
)


def in_place(name: str, whole: Tensor) -> Tensor:
    """Return the rows of `whole` that a name gives. What is in shards is returned as it is."""
    _, rows = split_name(name)
    if is_sharded(whole) or (rows is None and not _is_ordinary(whole)):
        return whole
    return whole.detach() if rows is None else whole.detach()[index_of(rows)]


class Located:
    """Tensors of a module, or rows of them, in the order of their names.

    The views hold on to their memory, so no other tensor can come to have the same address. Shards,
    subclasses and sparse tensors are looked up anew at each `update`.

    Args:
        find: returns the real tensor that a name is, or has rows of.
        device: the module's main device.

    Attributes:
        tensors: each of them `in_place`.
        sharded: the names of those that are in shards.
        flats: each as a vector, if all have one dtype and are contiguous on that device.
    """

    def __init__(
        self,
        names: list[str],
        entries: Entries,
        find: Callable[[str], Tensor],
        device: torch.device,
    ) -> None:
        self.names = names
        self._entries = entries
        self._find = find
        self._device = device
        unknown: list[Any] = [None] * len(names)
        self.tensors: list[Tensor] = unknown.copy()
        self._like: list[Like] = unknown.copy()
        self._flats: list[Tensor | None] = unknown.copy()
        self._held: list[Tensor] = unknown.copy()  # so that their ids stay theirs
        self._tables: list[dict[str, Tensor]] = [_NOWHERE] * len(names)
        self._keys = [""] * len(names)
        self._marks: list[list[object]] = []  # what each of `_MARKS` gave at the last lookup
        self._loose: list[int] = []  # the indices of those that are in no table
        self._look_up(range(len(names)))
        self._links = _links(entries, names)

    @property
    def has_same_owners(self) -> bool:
        """Whether every submodule on the way to these tensors is still in its place."""
        tables, keys, submodules = self._links
        return all(map(operator.is_, map(dict.get, tables, keys), submodules))

    def update(self, only_dtypes: bool = False) -> None:
        """Look up those tensors again that the module has replaced, moved, cast or reshaped.

        No Python code runs for any of the others.
        """
        held = self._present()
        stale = set(self._loose)
        try:
            if only_dtypes and not stale and list(map(_DTYPE, held)) == self.packing.dtypes:
                return
            for mark, known in zip(_MARKS, self._marks, strict=True):
                differs = map(operator.ne, map(mark, held), known)
                stale.update(itertools.compress(range(len(held)), differs))
        except (TypeError, AttributeError, RuntimeError):  # one is gone, or has no plain memory
            stale.update(range(len(held)))
        if stale:
            self._look_up(sorted(stale))

    def _present(self) -> list[Any]:
        return list(map(dict.get, self._tables, self._keys))

    def _look_up(self, indices: Iterable[int]) -> None:
        for index in indices:
            name = self.names[index]
            whole = self._held[index] = self._find(name)
            tensor = self.tensors[index] = in_place(name, whole)
            own_name, rows = split_name(name)
            shape = full_shape(whole) if rows is None else shape_of(rows, full_shape(whole))
            self._like[index] = (name, shape, whole.dtype)
            is_plain = _is_ordinary(whole) and not is_sharded(whole)
            is_flat = is_plain and tensor.is_contiguous() and tensor.device == self._device
            self._flats[index] = tensor.view(-1) if is_flat else None
            self._tables[index] = _NOWHERE
            self._keys[index] = ""
            entry = self._entries.by_name.get(own_name)
            if not is_plain or entry is None or entry.is_pinned:
                continue
            if isinstance(entry.table, dict) and entry.table.get(entry.key) is whole:
                self._tables[index] = entry.table
                self._keys[index] = entry.key
        held = self._present()
        equal: dict[object, object] = {}  # equal marks share their memory, and so stay in the cache
        self._marks = [
            [equal.setdefault(value, value) for value in map(mark, held)] for mark in _MARKS
        ]
        self._loose = [index for index, table in enumerate(self._tables) if table is _NOWHERE]
        self.packing = Packing.like(tuple(self._like))
        flats = [flat for flat in self._flats if flat is not None]
        are_flat = len(flats) == len(self.names) and len(self.packing.kinds) == 1
        self.flats = flats if are_flat else None
        found = zip(self.names, self.tensors, self._flats, strict=True)
        self.sharded = [name for name, own, flat in found if flat is None and is_sharded(own)]


class Locator:
    """Keeps what was `Located` for the last few uses of each fragment. Older ones are dropped,
    since they may hold on to memory that the module has given up."""

    def __init__(
        self, entries: Entries, find: Callable[[str], Tensor], device: torch.device
    ) -> None:
        self._entries = entries
        self._find = find
        self._device = device
        self._recent: dict[str, deque[Located]] = {}  # the names of a fragment share one
        self._scans = entries.scans

    def keep(self, fragments: Iterable[Sequence[str]]) -> None:
        """Begin anew, for these fragments."""
        self._recent = {}
        for names in fragments:
            recent: deque[Located] = deque(maxlen=USES)
            self._recent |= dict.fromkeys(names, recent)

    def __call__(self, names: Iterable[str]) -> Located:
        """Return where these tensors are now. It is valid until the script runs again."""
        return self._located(names, only_dtypes=False)

    def dtypes(self, names: list[str]) -> list[torch.dtype]:
        """Return the dtypes that these tensors have now."""
        packing = self._located(names, only_dtypes=True).packing
        return packing.dtypes if packing.names == names else [packing.places[n][0] for n in names]

    def _located(self, names: Iterable[str], only_dtypes: bool) -> Located:
        located = self._kept_or_new(names := sorted(names), only_dtypes)
        if not located.has_same_owners:
            self._entries.refresh()
            located = self._kept_or_new(names, only_dtypes)
        return located

    def _kept_or_new(self, ordered: list[str], only_dtypes: bool) -> Located:
        if self._scans != self._entries.scans:  # a submodule may be another one
            self._scans = self._entries.scans
            for recent in self._recent.values():
                recent.clear()
        recent = self._recent.get(ordered[0], deque()) if ordered else deque()
        located = next((known for known in recent if known.names == ordered), None)
        if located is None:
            located = Located(ordered, self._entries, self._find, self._device)
        else:
            located.update(only_dtypes)
        recent.append(located)
        return located


def _links(entries: Entries, names: list[str]) -> list[list[Any]]:
    """Return the submodules above these tensors as three lists: tables, keys, and themselves."""
    found: dict[str, tuple[Any, str, nn.Module]] = {}
    for name in names:
        entry = entries.by_name.get(split_name(name)[0])
        path = "" if entry is None or entry.is_pinned else entry.path
        while path and path not in found:
            above, _, key = path.rpartition(".")
            table = getattr(entries.modules.get(above), "_modules", None)
            if isinstance(table, dict):  # TorchScript has another kind, which cannot change
                found[path] = (table, key, entries.modules[path])
            path = above
    return [[link[column] for link in found.values()] for column in range(3)]


def _is_ordinary(tensor: Tensor) -> bool:
    is_dense = tensor.layout == torch.strided and not (tensor.is_quantized or tensor.is_nested)
    return is_dense and type(tensor) in (Tensor, nn.Parameter)
