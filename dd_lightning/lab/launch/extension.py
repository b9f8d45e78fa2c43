"""What a resumed run takes from the command line: a later end, how it merges, mirror and metrics.

All else is the run's own `config.yaml`, whatever today's defaults are.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import yaml

from dd_lightning.errors import SettingError
from dd_lightning.files import write_atomically
from dd_lightning.lab.launch.settings import Settings
from dd_lightning.lab.launch.starter import CONFIG, SYNCER_CONFIG
from dd_lightning.records import SUMMARY

ENDS = ("trainer.max_steps", "budget.tokens")  # these may only grow, but after a rollback
ARGUMENTS = "task.arguments"  # of a script, which decides itself how long it trains
OF_MERGES = ("merge_threads", "algorithm.merge", "algorithm.grace_cap")  # as warnings advise
CHANGEABLE = (*ENDS, ARGUMENTS, *OF_MERGES, "launcher.mirror", "launcher.metrics")


def changes_in(overrides: Iterable[str], given: Mapping[str, Any]) -> dict[str, Any]:
    """Those of `CHANGEABLE` that the command line names, with their values.

    Args:
        given: the configuration that Hydra has composed of these overrides.
    """
    named = {override.lstrip("+").partition("=")[0] for override in overrides}
    return {name: _get(given, name) for name in CHANGEABLE if name in named}


def is_extended(stored: Mapping[str, Any], changes: Mapping[str, Any]) -> bool:
    """Whether the changes give a finished run more to do. A script may have been given more."""
    is_script = "script" in stored.get("task", ())
    return is_script or any(changes[name] != _get(stored, name) for name in changes.keys() & ENDS)


def with_changes(
    stored: Mapping[str, Any], changes: Mapping[str, Any], may_shorten: bool = False
) -> dict[str, Any]:
    """The run's configuration with the changes. Raises ValueError for an earlier end."""
    values = copy.deepcopy(dict(stored))
    for name, value in changes.items():
        before = _get(values, name)
        is_earlier = name in ENDS and isinstance(value, int | float) and value < (before or 0)
        if is_earlier and not may_shorten:
            raise SettingError(
                f"{name} is {value}, but the run that is resumed has {before}; allowed: as much or "
                "more. To end a run early, use `dd-lightning stop`."
            )
        group, _, key = name.rpartition(".")
        (values[group] if group else values)[key] = value
    return values


def store_changes(settings: Settings, folder: Path, changes: Mapping[str, Any]) -> None:
    """Write the checked changes where the run's processes read them; it has not ended any more."""
    if changes:
        syncer = yaml.safe_load((folder / SYNCER_CONFIG).read_text())
        syncer = with_changes(syncer, {name: changes[name] for name in changes.keys() & OF_MERGES})
        syncer["max_steps"] = settings.syncer.max_steps
        syncer["budget_tokens"] = settings.syncer.budget_tokens
        config = with_changes(
            yaml.safe_load((folder / CONFIG).read_text()), changes, may_shorten=True
        )
        for name, values in ((SYNCER_CONFIG, syncer), (CONFIG, config)):
            text = yaml.safe_dump(values, sort_keys=False, allow_unicode=True)
            write_atomically(folder / name, text)
    (folder / SUMMARY).unlink(missing_ok=True)  # it is made anew from the tape


def _get(values: Mapping[str, Any], name: str) -> Any:
    group, _, key = name.rpartition(".")
    return ((values.get(group) or {}) if group else values).get(key)
