"""Decides which command-line settings apply to a resumed run.

A resume can extend the run, steer its task, change how processes are placed and restarted, and
change syncer settings on which no learner or checkpoint depends. All other settings come from the
run's own `config.yaml`, whatever today's defaults are. `permissions.py` says which are which.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.permissions import permissions_of
from dd_lightning.experiment.settings.syncer_settings import stored_key
from dd_lightning.experiment.settings.task import FILES
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.experiment.training.steering import is_steerable, of_site
from dd_lightning.files import taking_turns
from dd_lightning.protocol.config import AUTO
from dd_lightning.protocol.defaults import automatic
from dd_lightning.records.tape import SUMMARY
from dd_lightning.settings.fields import May
from dd_lightning.settings.masking import mask
from dd_lightning.settings.nested import is_below, set_value, value_at
from dd_lightning.settings.yaml_files import write_stored
from dd_lightning.syncer.folder import CONFIG, SYNCER_CONFIG
from dd_lightning.syncer.opening import open_run

ENDS = ("trainer.max_steps", "budget.tokens")  # these may only grow, but after a rollback
SCRIPT = "task.script"
WHOLE = (*FILES, "algorithm.weights")  # a mapping is one value of these settings
REFERENCE = re.compile(r"(?<!\\)\$\{([\w.]+)\}")  # an interpolation of another setting
AUTOMATIC = tuple(f"algorithm.{name}" for name in automatic.NAMES)


def changes_in(overrides: Iterable[str], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overridden settings that a resumed run accepts, keyed as in `config.yaml`.

    Args:
        given: the configuration that Hydra has composed of these overrides.
    """
    setting = (override for override in overrides if not override.startswith("~"))
    named = {key: value_at(given, key) for override in setting for key in _keys_of(override)}
    return {stored_key(key): value for key, value in named.items() if is_changeable(key)}


def is_changeable(key: str) -> bool:
    """Return whether a resumed run takes a new value of this setting."""
    if key.startswith("launcher.sites."):
        parts = key.split(".")  # a site's name may have dots too
        site_keys = [".".join(parts[begin:]) for begin in range(3, len(parts))]
        return any(May.RESUME_SITE in permissions_of(name) for name in site_keys)
    return May.RESUME in permissions_of(key)


def without_effect(
    overrides: Iterable[str],
    given: Mapping[str, Any] | None = None,
    stored: Mapping[str, Any] | None = None,
) -> list[str]:
    """Return a sentence for each override that a resumed run does not take.

    Args:
        given, stored: the composed configuration and the run's. With them, an override that only
            repeats what the run has is passed over.
    """

    def is_ignored(key: str) -> bool:
        is_taken = is_changeable(key) and not is_lost_on_script(key, stored)
        if is_taken or is_below(key, ("launcher.resume", "hydra")):
            return False
        new = value_at(given, key)
        old = value_at(stored, key)
        if given is None or (key not in given and "." not in key):  # such as experiment=NAME
            return True
        return not (_is_decided(key, new) or _choice(new) == _choice(old))

    def remedy(override: str) -> str:
        if "launcher.sites" in _keys_of(override):
            return "give launcher.sites.NAME.KEY=VALUE, or use `dd-lightning add-site`"
        if any(is_lost_on_script(key, stored) for key in _keys_of(override)):
            return "change the script or its arguments"
        return "begin a new run"

    return [
        f"{mask([override.removeprefix('++')])[0]} has no effect: a resumed run keeps that as its "
        f"config.yaml has it. To change it, {remedy(override)}."
        for override in overrides
        if override != "task=script" and any(map(is_ignored, _keys_of(override)))
    ]


def refuse_unknown(
    overrides: Iterable[str], given: Mapping[str, Any], stored: Mapping[str, Any]
) -> None:
    """Raise SettingError for a key that the run lacks and cannot take, such as a mistyped one.

    Hydra would refuse it, if `with_open_keys` had not put `++` before it.
    """
    for override in overrides:
        if not override.startswith("++"):
            continue
        for key in _keys_of(override):
            value = value_at(given, key)
            is_opened = May.ADD in permissions_of(key) and isinstance(value, str | int | float)
            group, _, name = key.rpartition(".")
            stored_group = value_at(stored, group)
            is_known = isinstance(stored_group, Mapping) and name in stored_group
            if is_opened and not is_known and not is_changeable(key):
                raise SettingError(
                    f"{key} is no setting of this run, and a resume cannot add it. Check its "
                    f"spelling against the run's {CONFIG}, or leave it out."
                )


def refuse_misleading(
    overrides: Iterable[str], given: Mapping[str, Any], stored: Mapping[str, Any]
) -> None:
    """Raise SettingError where the run would go on with something else than the command says."""
    for override in overrides:
        keys = list(_keys_of(override))
        named = value_at(given, SCRIPT)
        own = value_at(stored, SCRIPT)
        if SCRIPT in keys and Path(str(named)).resolve() != Path(str(own)).resolve():
            raise SettingError(
                f"the script is {named!r}, but the run trains {own or 'a task'!r}; allowed: the "
                "run's own, from the folder in which the run began. Another needs a new run."
            )
        if not any(map(is_changeable, keys)):
            continue
        is_deleted = override.startswith("~") and value_at(given, keys[0]) is None
        if is_deleted and value_at(stored, stored_key(keys[0])) is not None:
            raise SettingError(f"a resume cannot delete {keys[0]}. Give it a value, or null.")
        for other in REFERENCE.findall(override):
            if value_at(given, other) != value_at(stored, other):
                raise SettingError(
                    f"{keys[0]} refers to {other}, which would be today's default and not the "
                    "run's value. Give the value itself."
                )


def is_lost_on_script(key: str, stored: Mapping[str, Any] | None) -> bool:
    """Return whether the key steers a task, while the run has a script, which never reads it."""
    if stored is None or "script" not in stored.get("task", ()):
        return False
    _, plain_key = of_site(key, value_at(stored, "launcher.sites") or ())
    return is_steerable(plain_key)


def is_extended(stored: Mapping[str, Any], changes: Mapping[str, Any]) -> bool:
    """Return whether the changes give a finished run more training to do.

    This is always True for a user's script, which decides itself how long it trains.
    """
    is_script = "script" in stored.get("task", ())
    return is_script or any(changes[key] != value_at(stored, key) for key in changes.keys() & ENDS)


def with_changes(
    stored: Mapping[str, Any], changes: Mapping[str, Any], may_shorten: bool = False
) -> dict[str, Any]:
    """Return the changed configuration. An earlier end raises SettingError unless `may_shorten`."""
    values = copy.deepcopy(dict(stored))
    for name, value in changes.items():
        before = value_at(values, name)
        is_earlier = name in ENDS and isinstance(value, int | float) and value < (before or 0)
        if is_earlier and not may_shorten:
            raise SettingError(
                f"{name} is {value}, but the run that is resumed has {before}; allowed: as much or "
                "more. To end a run early, use `dd-lightning stop`."
            )
        if value != before:
            noted = {*(value_at(values, "launcher.changed") or ()), name}
            set_value(values, "launcher.changed", sorted(noted))
        set_value(values, name, value)
    return values


def store_changes(settings: Settings, folder: Path, changes: Mapping[str, Any]) -> None:
    """Write the checked changes into the run's files, and delete its outdated summary.

    They count once `config.yaml` has them. Every resume derives `syncer.yaml` from that anew, so
    one that is killed between the two files leaves nothing to mend.
    """
    (folder / SUMMARY).unlink(missing_ok=True)  # it is made anew from the tape
    with taking_turns(folder / CONFIG):
        stored = open_run(folder).settings
        if any(value_at(stored, key) == AUTO for key in AUTOMATIC):
            settings = settings.for_model(0)  # what the syncer has chosen stays its choice
        if changes:
            config = with_changes(stored, changes, may_shorten=True)
            for key in changes.keys() & AUTOMATIC:
                set_value(config, key, value_at(settings.values, key))
            write_stored(folder / CONFIG, config)
        write_stored(folder / SYNCER_CONFIG, settings.syncer.to_dict())


def _keys_of(override: str) -> Iterator[str]:
    """Yield the dotted keys that an override sets; `a={b: 1, c: 2}` sets two."""

    def below(key: str, value: Any) -> Iterator[str]:
        if isinstance(value, dict) and "_target_" not in value and not key.endswith(WHOLE):
            for name, inner in value.items():
                yield from below(f"{key}.{name}", inner)
        else:
            yield key

    parsed = OverridesParser.create().parse_override(override)
    return below(parsed.key_or_group, parsed.value())


def _is_decided(key: str, value: Any) -> bool:
    """Return whether this is an `auto` for which the run chose a value when it began."""
    return value == AUTO and key in AUTOMATIC


def _choice(value: Any) -> Any:
    """Return the name of a group's choice, as in `network=lan`; any other value as it is."""
    return value.get("name", value.get("preset", value)) if isinstance(value, Mapping) else value
