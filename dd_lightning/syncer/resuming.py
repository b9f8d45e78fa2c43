"""Decides what a resumed syncer goes on from, and with which settings.

`find_past` chooses between the run's folder and its mirror. `continued` lays the settings that are
given now over the stored ones, and refuses those that a run cannot change.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import REPLACED, SettingError
from dd_lightning.protocol.config import AUTO, FIXED, SyncerConfig
from dd_lightning.protocol.defaults import automatic
from dd_lightning.stored.settings import migrate_given, migrate_settings
from dd_lightning.syncer.checkpoints import read_config
from dd_lightning.syncer.folder import (
    Started,
    number_of,
    read_started,
)
from dd_lightning.syncer.mirror import LOOK_S, Contents, Mirror, MirrorError, within
from dd_lightning.syncer.mirror_claims import is_superseded, lacking
from dd_lightning.syncer.mirror_seal import code_in
from dd_lightning.syncer.parts import newest_whole

log = logging.getLogger(__name__)
GLANCE_S = 5.0  # where the syncer can start without it


@dataclass(frozen=True, slots=True)
class Past:
    """What earlier starts of a run have left."""

    started: Started | None = None
    config: dict[str, Any] | None = None  # of the newest checkpoint; None: there is none
    mirrored: Contents = field(default_factory=Contents)
    is_mirror_ahead: bool = False  # so the folder is filled from it
    damage: tuple[str, ...] = ()  # sentences about the folder's damaged checkpoints


def find_past(run_dir: Path, mirror: Mirror | None, needs_mirror: bool) -> Past:
    """Return the run's past from the folder or the mirror, whichever has the newer checkpoint.

    Args:
        needs_mirror: the mirror must answer if the folder has no checkpoint.

    Raises:
        MirrorError: the mirror is needed, and does not answer.
        ValueError: the mirror holds another run than the folder, or has superseded it.
    """
    started = read_started(run_dir / "syncer")
    damage: list[str] = []
    checkpoint = newest_whole(run_dir / "syncer", mirror=mirror, say=damage.append)
    config = None if checkpoint is None else read_config(checkpoint)
    mirrored = Contents()
    if mirror is not None:
        mirrored = _look_into(mirror, is_needed=needs_mirror and checkpoint is None)
        if checkpoint is not None:
            _check_same_history(run_dir, started.run_id if started else None, mirror, mirrored)
        mirror.trusted |= code_in([config, started and started.settings])
    copy = mirrored.copies[0] if mirrored.copies else None
    # After a takeover from an older backup, the folder's numbers may be higher with fewer tokens.
    if copy and (
        checkpoint is None
        or number_of(Path(copy.checkpoint)) > number_of(checkpoint)
        or lacking(run_dir / "syncer", copy)
    ):
        return Past(mirrored.started or started, copy.config, mirrored, True, tuple(damage))
    if checkpoint is not None:
        return Past(started, config, mirrored, damage=tuple(damage))
    is_mirror_ahead = not started and bool(mirrored.started)  # neither has a checkpoint
    return Past(started or mirrored.started, None, mirrored, is_mirror_ahead)


def _look_into(mirror: Mirror, is_needed: bool) -> Contents:
    """Return what the mirror holds. One that does not answer counts as empty, unless needed."""
    try:
        return within(LOOK_S if is_needed else GLANCE_S, mirror.contents)
    except MirrorError as error:
        if is_needed:
            raise MirrorError(
                f"--run-dir has no checkpoint, and --mirror does not answer ({error}). Try "
                "again; if the mirror is lost, give --resume --from-learners."
            ) from error
        log.warning("the mirror does not answer (%s); starting without what it holds", error)
        return Contents()


def _check_same_history(
    run_dir: Path, run_id: str | None, mirror: Mirror, mirrored: Contents
) -> None:
    """Refuse a mirror that holds another run, or a later start of this one."""
    if run_id is not None and mirrored.run_id not in ("", run_id):
        allowed = f"the mirror of run {run_id}, or an empty place"
        raise refuse("--mirror", mirror.url, allowed, f"It holds run {mirrored.run_id}.")
    if is_superseded(run_dir / "syncer", mirrored):
        raise SettingError(
            f"the run has gone on elsewhere since it was last started in {run_dir}, {REPLACED}. "
            f"To take it over from {mirror.url}, give an empty --run-dir, and the current --allow."
        )


def still_given(past: Past) -> dict[str, Any]:
    """Return the settings given to earlier starts, except those that a checkpoint fixes.

    Release 0.1 stored such settings even if it then refused them.
    """
    given = migrate_given(past.started.settings) if past.started else {}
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
    before = migrate_settings(before)
    given = migrate_given(given)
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
