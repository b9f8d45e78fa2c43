"""The settings of a task that may change in the middle of a run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from dd_lightning.experiment.settings.permissions import keys_with, permissions_of
from dd_lightning.experiment.settings.syncer_settings import MAX_STEPS
from dd_lightning.experiment.settings.task import OPTIMIZER
from dd_lightning.settings.fields import May
from dd_lightning.settings.nested import value_at

STEERABLE = keys_with(May.STEER)  # beside the optimizer's


def is_steerable(key: str) -> bool:
    """Return whether a learner can go on from its checkpoint with a new value of this setting."""
    return May.STEER in permissions_of(key)


def steered_in(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of a learner's settings that a resume can change, by their dotted keys."""
    keys = [*STEERABLE, MAX_STEPS, "learner.name", "learner.devices"]
    if isinstance(optimizer := value_at(values, OPTIMIZER), Mapping):
        keys += filter(is_steerable, (f"{OPTIMIZER}.{name}" for name in optimizer))
    return {key: value for key in keys if (value := value_at(values, key)) is not None}


def has_one_rate(values: Mapping[str, Any]) -> bool:
    """Return whether Muon's rate follows `lr`, as most tasks have it."""
    optimizer = value_at(values, OPTIMIZER)
    is_muon = isinstance(optimizer, Mapping) and optimizer.get("kind") == "muon"
    return is_muon and optimizer.get("muon_lr") == optimizer.get("lr")


def of_site(key: str, sites: Iterable[str]) -> tuple[str, str]:
    """Split `launcher.sites.NAME.KEY` into the name and the key. Other keys get the name ""."""
    for name in sorted(sites, key=len, reverse=True):
        if key.startswith(prefix := f"launcher.sites.{name}."):
            return name, key.removeprefix(prefix)
    return "", key
