"""Tells the settings that affect a run's result from those for reporting and operation."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Mapping
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.permissions import SETTINGS
from dd_lightning.settings.fields import Role
from dd_lightning.settings.nested import is_below
from dd_lightning.settings.yaml_files import parse_yaml

ARMS = ("study.arm", "study.arms")  # other settings take their values from these
OPERATING = [key for key, field in SETTINGS.items() if Role.OPERATES in field.marks]
RECORDING = [key for key, field in SETTINGS.items() if Role.RECORDS in field.marks]
METHODS = ("algorithm", "method", "arm", "study.arm")  # settings whose values name a method


def name_of(override: str) -> str:
    """Return the setting that a word of the command line names."""
    return override.lstrip("+~").partition("=")[0]


def typed_value(text: str) -> Any:
    """Return the value after the `=` of a setting: a number, a list, or else the text itself."""
    from hydra.core.override_parser.overrides_parser import OverridesParser
    from hydra.errors import HydraException

    try:
        if text.startswith(("[", "{")):  # YAML would take `{path:web}` for one key
            with contextlib.suppress(HydraException):
                return OverridesParser.create().parse_override(f"key={text}").value()
        value = parse_yaml(text, "") if text else text
    except SettingError:
        return text
    return value if isinstance(value, int | float | str | list | dict | None) else text


def given_values(overrides: Iterable[str]) -> dict[str, Any]:
    """Return the settings of a command line by their names."""
    return {name_of(word): typed_value(word.partition("=")[2]) for word in overrides}


def swept_names(hydra: Mapping[str, Any]) -> list[str]:
    """Return the settings that have several values, given the key `hydra` of a sweep."""
    from hydra.core.override_parser.overrides_parser import OverridesParser

    planned = hydra["sweeper"].get("params") or {}
    words = [*(f"{name}={value}" for name, value in planned.items()), *hydra["overrides"]["task"]]
    parsed = OverridesParser.create().parse_overrides(words)
    return [override.key_or_group for override in parsed if override.is_sweep_override()]


def is_condition(name: str) -> bool:
    """Whether a setting describes the world in which a run trains, and not how it trains."""
    return name == "task" or is_below(name, ("network", "chaos", "condition", "simulate"))


def only_draws(name: str) -> bool:
    """Whether the setting only says how a study is reported."""
    return name.startswith("study.") and not is_below(name, ARMS)


def changes_job(name: str) -> bool:
    """Whether another value of the setting makes another job of a sweep."""
    return not only_draws(name) and name not in OPERATING


def changes_result(name: str) -> bool:
    """Whether two runs that differ in this setting must not be averaged."""
    return changes_job(name) and not is_below(
        name, (*RECORDING, "task.data.cache_dir", "study.arms")
    )


def short(setting: str) -> str:
    """Return the last part of a dotted name, such as `merge` for `algorithm.merge`.

    The ambiguous names `lr`, `momentum` and `kind` keep their parent too.
    """
    *parents, name = setting.split(".")
    return ".".join([*parents[-1:], name]) if name in ("lr", "momentum", "kind") else name


def titles(settings: Iterable[str]) -> list[str]:
    """Return the short names of settings, or the whole name where two would have the same."""
    full_names = list(settings)
    names = [short(setting) for setting in full_names]
    return [
        key if names.count(name) > 1 else name for key, name in zip(full_names, names, strict=True)
    ]


def as_typed(value: Any) -> str:
    """Return a value in the syntax of the command line, as `[{path:web,weight:3},{path:books}]`."""
    if isinstance(value, Mapping):
        return "{" + ",".join(f"{key}:{as_typed(inner)}" for key, inner in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(map(as_typed, value)) + "]"
    return json.dumps(value) if isinstance(value, bool | None) else str(value)


def class_name(value: Any) -> Any:
    """Return `rules.Trim(share=0.1)` for a `_target_`, mappings as typed, or else the value."""
    if not isinstance(value, Mapping) or "_target_" not in value:
        parts = value if isinstance(value, list) else [value]
        return as_typed(value) if any(isinstance(part, Mapping) for part in parts) else value
    name = str(value["_target_"])
    arguments = ", ".join(f"{key}={value[key]}" for key in value if key != "_target_")
    return f"{name}({arguments})" if arguments else name


def labelled(title: str, value: Any) -> str:
    """Return a label such as `sync_every=8`, or only the value if it is a name such as `lan`."""
    value = class_name(value)
    is_clear = isinstance(value, str) and value not in ("", "none", "auto", "all", "default")
    return value if is_clear else f"{title}={value}"
