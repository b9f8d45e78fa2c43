"""Translates between a launch's keys and the syncer's names for the same settings.

`SyncerConfig` declares each setting. A launch has it below `syncer`, unless its field is `Spelled`
otherwise, as `checkpoint.keep` is. A new field needs nothing here.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.settings.fields import Derived, Spelled, fields_of
from dd_lightning.settings.nested import set_value, value_at
from dd_lightning.settings.reading import check_keys, warn
from dd_lightning.stored.settings import FORMAT

GROUP = "syncer"
MAX_STEPS = "trainer.max_steps"  # a task's length; that of a script is `syncer.max_steps`
SHARED = ("algorithm", "timeouts", "learners", "seed")  # a launch has them by the same names
ALIASES = {  # a launch's own keys for fields; `config.yaml` stores the values there
    name: spelled.key
    for name, field in fields_of(SyncerConfig).items()
    if (spelled := field.mark(Spelled)) and name not in SHARED
}
REFUSED = {  # fields that the group does not take, and what to do instead
    name: derived.instead
    for name, field in fields_of(SyncerConfig).items()
    if (derived := field.mark(Derived))
} | {name: f"Give it as {name}, without `{GROUP}.`." for name in SHARED}
OPEN = tuple(name for name in fields_of(SyncerConfig) if name not in REFUSED)
# the keys at the top of a launch's settings that belong to the syncer alone
OF_SYNCER = ("algorithm", "timeouts", *dict.fromkeys(key.split(".")[0] for key in ALIASES.values()))


def stored_key(key: str) -> str:
    """Return the key under which `config.yaml` holds a setting, however that was spelled."""
    group, _, name = key.partition(".")
    return ALIASES.get(name, key) if group == GROUP else key


def with_stored_keys(values: Mapping[str, Any]) -> dict[str, Any]:
    """Check the `syncer.*` keys, and return a copy with aliased values moved to their aliases."""
    result = copy.deepcopy(dict(values))
    group = result.get(GROUP)
    if group is None:
        return result
    if not isinstance(group, dict):
        raise refuse(GROUP, group, "a mapping of the syncer's settings", "Did you mean syncers?")
    refused = REFUSED
    if "script" not in (result.get("task") or ()):
        refused = REFUSED | {"max_steps": f"Give a task's length as {MAX_STEPS}."}
    for name in sorted(group.keys() & refused):
        raise SettingError(f"{GROUP}.{name} cannot be set here. {refused[name]}".strip())
    check_keys(group, OPEN, f"{GROUP}.")
    for name in sorted(group.keys() & ALIASES):
        alias = ALIASES[name]
        value = group.pop(name)
        if (aliased := value_at(result, alias)) not in (None, value, getattr(SyncerConfig(), name)):
            message = f"{alias}={aliased} has no effect beside {GROUP}.{name}={value}."
            warn(message)
        set_value(result, alias, value)
    return result


def gathered(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a launch's settings with all of the syncer's in one `SyncerConfig`, as `syncer`.

    A SettingError names a setting by the launch's key.
    """
    keys = {name: stored_key(f"{GROUP}.{name}") for name in OPEN} | {name: name for name in SHARED}
    groups = {key.partition(".")[0] for key in ALIASES.values() if "." in key}
    for group in sorted(groups):
        names = [key.partition(".")[2] for key in ALIASES.values() if key.startswith(f"{group}.")]
        if not isinstance(own := values.get(group, {}), Mapping):
            raise refuse(group, own, f"a mapping of {', '.join(names)}")
        check_keys(own, names, f"{group}.")
    if "algorithm" not in values:
        raise SettingError("algorithm is missing; choose one, such as algorithm=auto.")
    if "script" not in (values.get("task") or ()):
        keys["max_steps"] = MAX_STEPS
    given = {
        name: value for name, key in keys.items() if (value := value_at(values, key)) is not None
    }
    try:
        syncer = SyncerConfig.load({"format": FORMAT, **given})
    except SettingError as error:
        name, _, rest = str(error).partition(" ")
        raise SettingError(f"{keys.get(name, name)} {rest}") from error
    return {key: value for key, value in values.items() if key not in OF_SYNCER} | {GROUP: syncer}
