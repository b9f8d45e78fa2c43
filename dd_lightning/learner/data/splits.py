"""Sketches which samples a learner trains on and which it holds out, without loading any.

A sample's key is a 32-bit checksum of what its data set keeps of it in memory: rows of tensors or
arrays, texts, or file names. In a subset of any other data set, the key stands for the sample's
index. A sketch is the smallest keys of a set, so all learners pick the same samples.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler

from dd_lightning.learner.loaders import parts_of, unguarded_length
from dd_lightning.protocol.messages import MOST_KEYS

MOST_INDICES = 2_000_000  # a larger subset is not looked at
MOST_ROWS = 20_000  # only the first rows of the underlying data set get keys
MOST_ELEMENTS = 64  # of one sample
MOST_FIELDS = 16  # of one sample
LEAST_TRAINED = 0.6  # of a data set; a smaller subset may be a learner's part, and not a split
Sketch = tuple[int, ...]


def sketch_split(training: Any, validation: Any) -> tuple[Sketch, Sketch]:
    """Return sketches of the trained and of the held-out samples; both empty if one is unknown.

    Without validation data, what a subset of most of a data set leaves out counts as held out.
    """
    source, rows = _source(training)
    if validation is not None:
        held_out = _keys(*_source(validation))
    elif rows is not None and 0 < LEAST_TRAINED * unguarded_length(source) < len(rows):
        held_out = _keys(source, np.setdiff1d(np.arange(min(len(source), MOST_ROWS)), rows))
    else:
        return (), ()
    trained = _keys(source, rows) if held_out else set()
    if not trained:
        return (), ()
    return tuple(sorted(trained)[:MOST_KEYS]), tuple(sorted(held_out - trained)[: MOST_KEYS // 8])


def sketch_samples(data: Any) -> Sketch:
    """Return a sketch of a data set that is the same in whichever folder a site keeps its files."""
    return tuple(sorted(_keys(*_source(data), folders=False))[: MOST_KEYS // 32])


def _source(data: Any) -> tuple[Any, Any]:
    """Return the data set beneath all subsets, and the indices that are used (None for all)."""
    chosen = []
    if isinstance(data, DataLoader):
        chosen = [part.indices for part in parts_of(data) if isinstance(part, SubsetRandomSampler)]
        data = data.dataset
    while True:
        if isinstance(data, Subset):
            chosen.append(data.indices)
            data = data.dataset
        elif inner := [column for column in _columns(data) if isinstance(column, Subset)]:
            data = inner[0]  # a wrapper, which adds a transform
        else:
            break
    own: Any = getattr(data, "__dict__", {}).get("_indices")
    if hasattr(own, "column") and hasattr(data, "data"):  # of Hugging Face's `datasets`
        chosen = [*chosen, own.column(0)]
        data = range(len(data.data))
    elif own is not None and callable(getattr(data, "len", None)):  # of PyTorch Geometric
        chosen = [*chosen, own]
        data = range(data.len())
    rows = None
    for indices in chosen:
        has_usable_size = 0 < unguarded_length(indices) <= MOST_INDICES
        if not has_usable_size or not getattr(indices, "is_cpu", True):
            return None, None
        numbers = np.asarray(indices)
        if numbers.dtype.kind not in "iu" or numbers.ndim != 1:
            return None, None
        rows = numbers if rows is None else numbers[rows]
    return data, rows


def _columns(data: Any) -> list[Any]:
    """Return the data set's sequences in host memory that have an entry for each sample."""
    if not (length := unguarded_length(data)):
        return []
    found = [data]
    for value in getattr(data, "__dict__", {}).values():
        found += [value, *value[:MOST_FIELDS]] if type(value) is tuple else [value]
    kinds = (list, np.ndarray, torch.Tensor, Subset)  # no subclasses, which may read files
    found = [column for column in found if type(column) in kinds]
    return [
        column for column in found if _is_readable(column) and unguarded_length(column) == length
    ]


def _keys(source: Any, rows: Any, folders: bool = True) -> set[int]:
    """Return the keys of these rows, or of all if `rows` is None.

    Args:
        folders: whether a file name's folders count.
    """
    length = unguarded_length(source)
    columns = _columns(source)
    numbers: Sequence[int] = range(min(length, MOST_ROWS))
    if rows is not None:
        numbers = np.unique(rows[rows < min(length, MOST_ROWS)]).tolist()
    keys = {
        zlib.crc32(b"".join(_bytes(column[row], folders) for column in columns)) for row in numbers
    }
    if 2 * len(keys) > len(numbers):  # else the columns are mere labels
        return keys
    return set() if rows is None else {zlib.crc32(b"%d/%d" % (row, length)) for row in numbers}


def _is_readable(value: Any) -> bool:
    if not isinstance(value, torch.Tensor):
        return True
    is_dense = value.layout == torch.strided and not (value.is_nested or value.is_quantized)
    return value.is_cpu and is_dense


def _bytes(value: Any, folders: bool, depth: int = 2) -> bytes:
    """Return a few bytes that stand for a sample's field, or none for an unknown type."""
    if type(value) is torch.Tensor and _is_readable(value):
        numpy_has_dtype = not value.is_floating_point() or value.element_size() > 2
        value = (value if numpy_has_dtype else value.float()).numpy(force=True)
    if type(value) is np.ndarray and not value.dtype.hasobject:
        return bytes(value.flat[:: value.size // MOST_ELEMENTS | 1].tobytes())
    if isinstance(value, str | PurePath | int | float | np.number):
        text = str(value) if folders else str(value).rpartition("/")[2]
        return text[-16 * MOST_ELEMENTS :].encode(errors="replace")
    if depth and type(value) in (list, tuple, dict):
        items = list(value.values()) if isinstance(value, dict) else value
        return b",".join(_bytes(item, folders, depth - 1) for item in items[:MOST_FIELDS])
    return b""
