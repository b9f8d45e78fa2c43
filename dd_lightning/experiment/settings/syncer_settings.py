"""The one path by which an experiment's settings reach its syncer.

`SyncerConfig` declares each setting, and the group `syncer` passes through to it whole. So a new
field needs nothing here, unless the experiment has a key of its own for it or the launcher sets it.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Mapping
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.settings.nested import set_value, value_at
from dd_lightning.settings.reading import check_keys

GROUP = "syncer"
SHARED = ("algorithm", "timeouts", "learners", "seed")  # the experiment has them by the same names
ALIASES = {  # the experiment's own keys for fields; `config.yaml` stores the values there
    "budget_tokens": "budget.tokens",
    "merge_threads": "merge_threads",
    "checkpoint_every_s": "checkpoint.every_s",
    "checkpoint_keep": "checkpoint.keep",
    "checkpoint_history": "checkpoint.history",
    "keep_every_tokens": "checkpoint.keep_every_tokens",
    "mirror_every_s": "checkpoint.mirror_every_s",
}
MAX_STEPS = "trainer.max_steps"  # a task's length; that of a script is `syncer.max_steps`
_OF_SYNCERS = "It follows from syncers=N."
REFUSED = {  # fields that the group does not take, and what to do instead
    **{name: f"Give it as {name}, without `{GROUP}.`." for name in SHARED},
    "format": "",
    "shard": _OF_SYNCERS,
    "other_shards": _OF_SYNCERS,
    "planned": "It follows from launcher.sites.",
    "proxied": "It follows from network and chaos.",
    "undecided": "It follows from the settings of algorithm that are auto.",
    "free_cores": "Give merge_threads or reserved_cores.",
    "stands_for": "Give simulate.parameters.",
}
OPEN = tuple(name for name in SyncerConfig.__struct_fields__ if name not in REFUSED)


def stored_key(key: str) -> str:
    """Return the key under which `config.yaml` holds a setting, however that was spelled."""
    group, _, name = key.partition(".")
    return ALIASES.get(name, key) if group == GROUP else key


def syncer_key(key: str) -> str | None:
    """Return the syncer's name for a stored key, or None where the syncer does not read it."""
    group, _, name = key.partition(".")
    if group in (GROUP, *SHARED):
        return name if group == GROUP else key
    return ({alias: field for field, alias in ALIASES.items()} | {MAX_STEPS: "max_steps"}).get(key)


def with_stored_keys(values: Mapping[str, Any]) -> dict[str, Any]:
    """Check the `syncer.*` keys, and return a copy with aliased values moved to their aliases."""
    result = copy.deepcopy(dict(values))
    group = result.get(GROUP)
    if not isinstance(group, dict):
        return result
    refused = REFUSED
    if "script" not in (result.get("task") or ()):
        refused = REFUSED | {"max_steps": f"Give a task's length as {MAX_STEPS}."}
    for name in sorted(group.keys() & refused):
        raise SettingError(f"{GROUP}.{name} cannot be set here. {refused[name]}")
    check_keys(group, OPEN, f"{GROUP}.")
    for name in sorted(group.keys() & ALIASES):
        alias = ALIASES[name]
        value = group.pop(name)
        if (aliased := value_at(result, alias)) not in (None, value, getattr(SyncerConfig(), name)):
            message = f"{alias}={aliased} has no effect beside {GROUP}.{name}={value}."
            warnings.warn(message, stacklevel=3)
        set_value(result, alias, value)
    return result


def syncer_config(values: Mapping[str, Any], **decided: Any) -> SyncerConfig:
    """Return the syncer's settings. A SettingError names a setting by the experiment's key.

    Args:
        values: an experiment's configuration, after `with_stored_keys`.
        decided: the fields that the launcher works out.
    """
    keys = {name: stored_key(f"{GROUP}.{name}") for name in OPEN} | {name: name for name in SHARED}
    if "script" not in values["task"]:
        keys["max_steps"] = MAX_STEPS
    fields = {name: value_at(values, key) for name, key in keys.items()} | decided
    try:
        return SyncerConfig.load(
            {name: value for name, value in fields.items() if value is not None}
        )
    except SettingError as error:
        name, _, rest = str(error).partition(" ")
        raise SettingError(f"{keys.get(name, name)} {rest}") from error
