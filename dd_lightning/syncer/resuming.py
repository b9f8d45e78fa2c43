"""Decides with which settings a resumed syncer goes on.

`continued` lays the settings that are given now over the stored ones, and refuses those that a run
cannot change.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import msgspec

from dd_lightning.protocol.config import AUTO, FIXED, SyncerConfig
from dd_lightning.protocol.defaults import automatic
from dd_lightning.syncer.opening import Past

log = logging.getLogger(__name__)


def still_given(past: Past) -> dict[str, Any]:
    """Return the settings given to earlier starts, except those that a checkpoint fixes."""
    given = dict(past.started.settings) if past.started else {}
    if past.config is not None and isinstance(algorithm := given.get("algorithm"), dict):
        given["algorithm"] = {k: v for k, v in algorithm.items() if k not in (*FIXED, "preset")}
    return given


def continued(before: Mapping[str, Any], given: Mapping[str, Any]) -> SyncerConfig:
    """Return a resumed run's settings: those from `before`, overridden by the `given` ones.

    No preset is worked out again, since another release may mean something else by it. Nor is an
    `auto`, unless a setting has changed from which it follows.

    Raises:
        ValueError: a setting is wrong, or may not change.
    """
    values = overlay(before, given)
    ran_with = before["algorithm"]
    preset = ran_with["preset"]
    if isinstance(algorithm := values["algorithm"], dict):
        preset = algorithm["preset"]
        if preset == ran_with["preset"]:
            values["algorithm"] = {k: v for k, v in algorithm.items() if k != "preset"}
        else:
            values["algorithm"] = given["algorithm"]
    max_steps = SyncerConfig.load(values).max_steps
    config = SyncerConfig.load(values | {"max_steps": None}).as_before(before)
    algorithm = msgspec.structs.replace(config.algorithm, preset=preset)
    config = msgspec.structs.replace(config, algorithm=algorithm, max_steps=max_steps)
    algorithm = msgspec.structs.replace(algorithm, outer=_outer_step(config, before, given))
    return msgspec.structs.replace(config, algorithm=algorithm)


def _outer_step(config: SyncerConfig, before: Mapping[str, Any], given: Mapping[str, Any]) -> Any:
    """Return `algorithm.outer`, with what a new run would choose if its inputs have changed."""
    now = config.to_dict()["algorithm"]
    outer = {"outer": (given.get("algorithm") or {}).get("outer") or {}}
    said = {name: automatic.value_of(outer, name) for name in automatic.OUTER}
    asked = [name for name in said if said[name] == AUTO or name in given.get("undecided", ())]
    names = asked + [name for name in said if said[name] is None and now["preset"] == AUTO]
    has_changed = (
        any(now[name] != before["algorithm"][name] for name in ("merge", "outer"))
        or config.max_steps != before.get("max_steps")
        or (asked and automatic.steps_along_average(now))  # `auto` may be new; it needs no length
    )
    if not has_changed or "_target_" in now["outer"]:
        return now["outer"]
    chosen = automatic.decide(now, names, config.max_steps, config.learners)
    if (found := automatic.with_values(now, chosen)["outer"]) != now["outer"]:
        log.info("the outer step is chosen again for the changed settings: %s", found)
    return found


def overlay(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Merge nested settings, with `above` winning. A new `_target_` inherits no arguments."""
    if above.get("_target_", below.get("_target_")) != below.get("_target_"):
        return dict(above)
    merged = dict(below)
    for name, value in above.items():
        if isinstance(below.get(name), Mapping) and isinstance(value, Mapping | None):
            value = overlay(below[name], value or {})
        merged[name] = value
    return merged
