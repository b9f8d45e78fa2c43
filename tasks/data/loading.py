"""The settings of a task's data and its loader, checked before torch is there."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

from dd_lightning.errors import SettingError

from .split import ALPHA, Split

HALVES = ("all", "tune", "report")  # of the validation samples: all, or every second one


def in_workers(count: int) -> dict[str, Any]:
    """Return a DataLoader's arguments for so many workers.

    The workers are forks, which share the mapped files and the indexes. Under Python's default
    start method, each would get a pickled copy of them.
    """
    return {"num_workers": count, "multiprocessing_context": "fork" if count else None}


def read_settings[T](kind: type[T], settings: Mapping[str, Any]) -> T:
    """The data set that `task.data` describes; what else stands there is checked too.

    Args:
        kind: the `settings` of a `ShardDataModule`.

    Raises:
        ValueError: a setting is refused.
    """
    fields = kind.__dataclass_fields__  # type: ignore[attr-defined]
    data = kind(**{name: settings[name] for name in fields if name in settings})
    check_loading(data, **settings)
    return data


def check_loading(
    data: Any,
    splits: tuple[str, ...] = (),
    /,
    *,
    batch_size: int = 1,
    validation_samples: int = 1,
    validation_half: str = "all",
    group_losses: bool = False,
    split: str = "iid",
    split_alpha: float = ALPHA,
    split_seed: int = 0,
    **_others: Any,
) -> Split:
    """Check the arguments of a `ShardDataModule` for that data set; returns its split.

    Args:
        splits: those allowed, if not the data set's own.

    Raises:
        ValueError: one is refused.
    """
    for name, value in (("batch_size", batch_size), ("validation_samples", validation_samples)):
        if not isinstance(value, int) or value < 1:
            raise SettingError(f"task.data.{name} is {value!r}, allowed are integers >= 1")
    if validation_half not in HALVES or (group_losses and validation_half != "all"):
        allowed = "all beside group_losses" if group_losses else " | ".join(HALVES)
        raise SettingError(f"task.data.validation_half is {validation_half!r}; allowed: {allowed}")
    found = Split(split, split_alpha, split_seed)
    if split not in (names := splits or splits_of(data)):
        source = getattr(data, "source", None)
        where = f" with task.data.source={source}" if source else ""
        raise SettingError(f"task.data.split is {split!r}, allowed{where} are {names}")
    if split != "dirichlet" and split_alpha != ALPHA:
        warnings.warn(
            f"task.data.split_alpha={split_alpha:g} has no effect with split={split}: it "
            "belongs to task.data.split=dirichlet",
            stacklevel=4,
        )
    return found


def splits_of(data: Any) -> tuple[str, ...]:
    """Names of the splits that a data set has: its `splits`, else only the even one."""
    return getattr(data, "splits", ("iid",))
