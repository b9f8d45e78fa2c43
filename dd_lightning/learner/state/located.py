"""Where a travelling tensor lies in the module, kept from one step to the next.

Finding a tensor by its name and making views of it takes many times as long as copying a small one.
So that is done once, and each later use only checks that the module still holds the same memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import index_of, shape_of, split_name
from dd_lightning.learner.shards import full_shape, is_sharded
from dd_lightning.learner.state.entries import Entries
from dd_lightning.learner.transfers import Like


@dataclass(frozen=True, slots=True)
class Located:
    """A tensor of the module, or rows of one."""

    like: Like  # its name, shape and dtype
    tensor: Tensor  # in place; of one in shards, the whole parameter
    is_sharded: bool
    flat: Tensor | None  # its elements in a row, if they lie so on the module's main device

    @property
    def name(self) -> str:
        return self.like[0]

    @classmethod
    def of(cls, name: str, whole: Tensor, device: torch.device) -> Located:
        """Locate all of `whole`, or those rows of it that the name gives."""
        _, rows = split_name(name)
        shape = full_shape(whole) if rows is None else shape_of(rows, full_shape(whole))
        like = (name, shape, whole.dtype)
        if is_sharded(whole):
            return cls(like, whole, True, None)
        if rows is None and not _is_ordinary(whole):  # a copy into its alias might not reach it
            return cls(like, whole, False, None)
        tensor = whole.detach() if rows is None else whole.detach()[index_of(rows)]
        is_flat = _is_ordinary(whole) and tensor.is_contiguous() and tensor.device == device
        return cls(like, tensor, False, tensor.view(-1) if is_flat else None)


# A `Located`; the table and key of its tensor; that tensor with its address, shape, strides, dtype.
_Kept = tuple[Located, Any, str, Tensor, int, torch.Size, tuple[int, ...], torch.dtype]


class Locator:
    """Locates tensors by their names, and keeps those for which that can be checked quickly.

    The views that it keeps hold on to their memory, so no other tensor can come to have the same
    address. Shards, subclasses and sparse tensors are located anew each time.

    Args:
        find: returns the real tensor that a name is, or has rows of.
        device: the module's main device.
    """

    def __init__(
        self, entries: Entries, find: Callable[[str], Tensor], device: torch.device
    ) -> None:
        self._entries = entries
        self._find = find
        self._device = device
        self._wanted: frozenset[str] = frozenset()
        self._kept: dict[str, _Kept] = {}
        self._scans = entries.scans

    def keep(self, names: Iterable[str]) -> None:
        """Keep these from their next use on. They must be used regularly, since the memory that
        the module has given up is freed only then."""
        self._wanted = frozenset(names)
        self._kept.clear()

    def __call__(self, names: Iterable[str]) -> list[Located]:
        """Return where these tensors are now."""
        if self._scans != self._entries.scans:  # a submodule may be another one
            self._scans = self._entries.scans
            self._kept.clear()
        found = []
        for name in names:
            if (kept := self._kept.get(name)) is not None:
                located, table, key, held, address, shape, strides, dtype = kept
                if (
                    table.get(key) is held
                    and held.layout is torch.strided
                    and held.data_ptr() == address
                    and held.dtype is dtype
                    and held.shape == shape
                    and held.stride() == strides
                ):
                    found.append(located)
                    continue
                del self._kept[name]
            found.append(self._locate(name))
        return found

    def _locate(self, name: str) -> Located:
        whole = self._find(name)
        located = Located.of(name, whole, self._device)
        entry = self._entries.by_name.get(split_name(name)[0]) if name in self._wanted else None
        if entry is None or entry.is_pinned or not isinstance(entry.table, dict):
            return located
        if entry.table.get(entry.key) is whole and _is_ordinary(whole):
            marks = (whole.data_ptr(), whole.shape, whole.stride(), whole.dtype)
            self._kept[name] = (located, entry.table, entry.key, whole, *marks)
        return located


def _is_ordinary(tensor: Tensor) -> bool:
    is_dense = tensor.layout == torch.strided and not (tensor.is_quantized or tensor.is_nested)
    return is_dense and type(tensor) in (Tensor, nn.Parameter)
