"""Loads a file of `torch.save` with its tensors mapped, about five times as fast as torch does.

With `weights_only`, torch reads a pickle in Python, which takes 0.1 ms for each tensor. Here
Python's own reader does that. It imports nothing that a file names, and can call only the two
functions below, which make an ordered dictionary and a tensor.
"""

from __future__ import annotations

import io
import pickle
from collections import OrderedDict
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

STORAGES = {"FloatStorage": torch.float32, "ByteStorage": torch.uint8}


class _NotPlain(Exception):
    """The file has more than plain values and tensors of `STORAGES`."""


class _Reader(pickle.Unpickler):
    def __init__(self, path: Path, with_tensors: bool) -> None:
        self._archive: Any = torch._C.PyTorchFileReader(str(path))
        super().__init__(io.BytesIO(self._archive.get_record("data.pkl")))
        self._file = torch.UntypedStorage.from_file(str(path), False, path.stat().st_size)
        self._with_tensors = with_tensors
        self._storages: dict[str, Tensor] = {}

    def find_class(self, module: str, name: str) -> Any:
        # Each function is new, since a pickle can set the attributes of whatever it is given.
        if (module, name) == ("collections", "OrderedDict"):
            return lambda: OrderedDict()
        if (module, name) == ("torch._utils", "_rebuild_tensor_v2"):
            return lambda *arguments: _tensor(*arguments) if self._with_tensors else None
        if module == "torch" and name in STORAGES:
            return name
        raise _NotPlain

    def persistent_load(self, saved: Any) -> Tensor | None:
        _, kind, key, _, numel = saved
        if self._with_tensors and key not in self._storages:
            start = self._archive.get_record_offset(f"data/{key}")
            storage = self._file[start : start + numel * STORAGES[kind].itemsize]
            self._storages[key] = torch.empty(0, dtype=STORAGES[kind], device="cpu").set_(storage)
        return self._storages.get(key)


def _tensor(
    flat: Tensor, offset: int, shape: Any, strides: Any, needs_grad: bool, hooks: Any, *more: Any
) -> Tensor:
    if needs_grad or hooks or more:
        raise _NotPlain
    return Tensor.as_strided(flat, shape, strides, offset)


def load_mapped(path: Path, *, with_tensors: bool = True) -> Any:
    """Return what `torch.load` does with `weights_only` and `mmap`, on the CPU.

    Args:
        with_tensors: False allows None in place of a tensor, which is faster again.
    """
    try:
        return _Reader(path, with_tensors).load()
    except _NotPlain:  # such as the state of a user's outer optimizer
        return torch.load(path, map_location="cpu", weights_only=True, mmap=True)
