"""The settings of streamed data, checked before torch is imported. Nothing needs preparing."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from dd_lightning.errors import SettingError

MIXED = "mixed"
SEQUENTIAL = "sequential"
ORDERS = (MIXED, SEQUENTIAL)
AUTO = "auto"  # as `num_workers`
TOKEN_DTYPES = ("uint8", "uint16", "uint32", "int32", "int64")
LEAST = {
    **dict.fromkeys(("batch_size", "validation_samples", "shuffle_buffer", "num_data_slots"), 1),
    **dict.fromkeys(("num_workers", "seed", "data_slot", "text_batch_size"), 0),
    **dict.fromkeys(("sequence_length", "text_length"), 2),
    "shuffle_bytes": 1,
}


@dataclass(frozen=True, slots=True)
class Component:
    """Paths that are read as one source, and its share of a mixture's samples.

    Args:
        subsets, split, revision: select files of a Hugging Face data set; see `dataset_files`.
        set_name: the named validation set to which it belongs, if any.
    """

    paths: tuple[str, ...]
    weight: float = 1.0
    subsets: tuple[str, ...] = ()
    split: str | None = None
    revision: str | None = None
    set_name: str = ""


def read_mixture(value: Any, setting: str) -> list[Component]:
    """Parse a path, a list of paths, `{PATH: WEIGHT}` or `[{path: ..., weight: ...}]`.

    The validation data may also be `{NAME: any of these}`.

    Raises:
        ValueError: it is none of these.
    """
    if setting == "task.data.validation" and _has_named_sets(value):
        return [part for name in value for part in _read_named_set(name, value[name])]
    components = [_read_component(entry, value, setting) for entry in _as_entries(value)]
    total = sum(source.weight for source in components)
    return [replace(source, weight=source.weight / total) for source in components]


def _as_entries(value: Any) -> list[Mapping[str, Any]]:
    """Write any form of a mixture as `[{path: ..., weight: ...}]`, without checking it."""
    if isinstance(value, Mapping):
        if "path" in value or not value:
            return [value]
        return [{"path": path, "weight": weight} for path, weight in value.items()]
    if _is_list(value) and any(isinstance(entry, Mapping) for entry in value):
        return [entry if isinstance(entry, Mapping) else {"path": entry} for entry in value]
    return [{"path": value}]


def _read_component(entry: Mapping[str, Any], mixture: Any, setting: str) -> Component:
    """Check one entry of a mixture. Raises SettingError."""
    paths = _as_list(entry.get("path"))
    are_paths = all(isinstance(path, str | os.PathLike) and str(path) for path in paths)
    has_unknown_keys = set(entry) - {"path", "weight", "subset", "split", "revision"}
    if not (paths and are_paths) or has_unknown_keys:
        raise SettingError(
            f"{setting} is {mixture!r}; allowed: a file, folder, glob, brace list or URL, a list "
            f"of these, or a mixture as '{setting}=[{{path:a,weight:3}},{{path:b,weight:1}}]'"
            "; or a data set as {path:OWNER/NAME,subset:...,split:...,revision:...}"
        )
    weight = entry.get("weight", 1)
    if not (_is_number(weight) and 0 < weight < math.inf):
        raise SettingError(
            f"{setting} gives {entry['path']} the weight {weight!r}; allowed: numbers > 0"
        )
    subsets = _as_list(entry.get("subset"))
    split, revision = (str(entry.get(key) or "") or None for key in ("split", "revision"))
    return Component(tuple(map(str, paths)), weight, tuple(map(str, subsets)), split, revision)


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return list(value) if _is_list(value) else [value]


def _has_named_sets(value: Any) -> bool:
    if not isinstance(value, Mapping) or "path" in value:
        return False
    return any(isinstance(data, str | os.PathLike | Mapping | Sequence) for data in value.values())


def _read_named_set(name: Any, value: Any) -> list[Component]:
    if not re.fullmatch(r"[\w-]+", str(name)):  # It becomes a part of a metric's name.
        raise SettingError(
            f"task.data.validation has a set named {name!r}; allowed: names of letters, digits, _ "
            "and -, as in {web: c4/en, books: books/val}. In a mixture, each path has a number."
        )
    mixture = read_mixture(value, f"task.data.validation.{name}")
    return [replace(part, set_name=str(name)) for part in mixture]


def whole_number(name: str, value: Any) -> int:
    """Return `task.data.NAME` as an integer; `1e4` is allowed. Raises ValueError below `LEAST`."""
    if not (_is_number(value) and LEAST[name] <= value < math.inf and value == int(value)):
        raise SettingError(f"task.data.{name} is {value!r}, allowed are integers >= {LEAST[name]}")
    return int(value)


def check_settings(**settings: Any) -> None:
    """Check the given arguments of a streaming DataModule. Raises ValueError."""
    for name, value in settings.items():
        if (name, value) in (("validation_samples", None), ("num_workers", AUTO)):
            continue
        if name == "train" and value is False and settings.get("validation"):
            continue
        if name in LEAST:
            whole_number(name, value)
        elif name == "train" or (name in ("validation", "text", "zero_shot") and value):
            read_mixture(value, f"task.data.{name}")
    share = settings.get("max_skipped", 0)
    if not (_is_number(share) and 0 <= share <= 1):
        raise SettingError(f"task.data.max_skipped is {share!r}, allowed is a share from 0 to 1")
    if (dtype := settings.get("token_dtype")) not in (None, *TOKEN_DTYPES):
        raise SettingError(f"task.data.token_dtype is {dtype!r}, allowed are {TOKEN_DTYPES}")
    if (order := settings.get("order", MIXED)) not in ORDERS:
        raise SettingError(f"task.data.order is {order!r}, allowed are {ORDERS}")
    text = settings.get("text")
    rows = settings.get("text_batch_size", 0)
    if text and not rows:
        raise SettingError(
            f"task.data.text is {text!r}, but task.data.text_batch_size is 0: say how many "
            "sequences of it each batch shall have"
        )


@dataclass(frozen=True, slots=True)
class Checked:
    """The result of the launcher's early check for streamed data, which needs no preparation."""

    def prepare(self) -> None:
        """Do nothing, because the data is read where it lies."""


def read_data(settings: Mapping[str, Any]) -> Checked:
    """Check `task.data`. Raises ValueError as the DataModule would."""
    check_settings(**settings)
    return Checked()


def _is_list(value: object) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str)


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
