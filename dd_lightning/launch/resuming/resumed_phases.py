"""Records a resume's changes to the data and the learning rate as one more phase.

The top of `config.yaml` has the newest values, so that a resumed run needs no file that it has left
behind. The phase `start` has those that they replaced. So `config.yaml` repeats the whole run.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.phases import (
    KEYS,
    PHASES,
    begun_by,
    changes_at,
    follows_tokens,
    phases_of,
    with_changes,
)
from dd_lightning.experiment.settings.syncer_settings import MAX_STEPS
from dd_lightning.experiment.settings.task import OPTIMIZER
from dd_lightning.records.tape import TAPE, read_recent
from dd_lightning.settings.nested import is_below, set_value, value_at
from dd_lightning.syncer.history import CheckpointInfo

START = "start"
LENGTH = f"{OPTIMIZER}.total_steps"  # of the schedule; 0 follows the run's


def with_phase(
    folder: Path, saved: CheckpointInfo, stored: Mapping[str, Any], given: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the changes that a resume is given, with all that they mean for `phases` as one.

    Args:
        saved: the checkpoint from which the run goes on.

    Raises:
        SettingError: they change a phase that lies in the run's past.
    """
    changes = {key: value for key, value in given.items() if not is_below(key, [PHASES])}
    if "script" in stored["task"]:
        return changes
    before = phases_of(stored)
    made = [phase for phase in before if phase.has_begun and phase.step <= saved.step]
    undone = [phase for phase in before if phase.has_begun and phase.step > saved.step]
    had = changes_at(made, saved.step)
    if _is_new_branch(folder):  # After a rollback, the run keeps the settings that it was given.
        later = {key for phase in undone for key in phase.changes} - {LENGTH}
        changes = {key: had[key] for key in later if had.get(key) is not None} | changes

    values = with_changes(stored, {**given, **changes})
    phases = dict(values.get(PHASES) or {})
    for phase in phases_of(values):
        is_new = phases[phase.name] != (stored.get(PHASES) or {}).get(phase.name)
        if is_new and phase.step < saved.step:
            raise SettingError(
                f"{PHASES}.{phase.name} would begin at step {phase.step}, but the run goes on from "
                f"step {saved.step}; allowed: a phase from there on. Roll back to change its past."
            )
    for phase in undone:
        del phases[phase.name]

    start = _free_name(START, phases, {phase.name for phase in made})
    phases = {start: phases.pop(start, {"at_step": 0, "has_begun": True})} | phases
    _fix_lengths(phases, stored, values)
    had = changes_at(phases_of(values | {PHASES: _made_by_resumes(phases)}), saved.step)
    new = {key: value_at(values, key) for key in KEYS}
    new = {key: to for key, to in new.items() if to != had.get(key, value_at(stored, key))}
    new = {key: to for key, to in new.items() if to is not None}
    for key in new.keys() - had.keys():
        set_value(phases[start], key, value_at(stored, key))
    if new:
        is_by_tokens = follows_tokens(values) and saved.tokens
        begin = {"at_tokens": saved.tokens} if is_by_tokens else {"at_step": saved.step}
        name = _free_name(f"resumed_{saved.step}", phases)
        phases[name] = with_changes(begin | {"has_begun": True}, new)
    if "task" not in phases[start] and "trainer" not in phases[start]:
        del phases[start]
    return changes | ({PHASES: phases} if phases != (stored.get(PHASES) or {}) else {})


def overruled(step: int, values: Mapping[str, Any], given: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each given setting whose value a phase has replaced by now.

    Such a setting is no change, because a resume may repeat the run's first command.
    """
    latest = {key: phase for phase in begun_by(phases_of(values), step) for key in phase.changes}
    for key, phase in latest.items():
        is_given = any(is_below(own, [key]) for own in given)
        if is_given and phase.changes[key] != value_at(values, key):
            yield (
                f"{PHASES}.{phase.name} has changed {key}, and still holds. To go back, add "
                f"{PHASES}.NAME.at_step={step} {PHASES}.NAME.{key}=VALUE"
            )


def _made_by_resumes(phases: Mapping[str, Any]) -> dict[str, Any]:
    return {name: entry for name, entry in phases.items() if entry and entry.get("has_begun")}


def _free_name(name: str, phases: Mapping[str, Any], reusable: Any = ()) -> str:
    while name in phases and name not in reusable:
        name += "_"
    return name


def _fix_lengths(
    phases: dict[str, Any], stored: Mapping[str, Any], values: Mapping[str, Any]
) -> None:
    """If the run's end moves, let the schedule so far keep the end that it was heading for."""
    ends = [
        [value_at(each, key) for key in (MAX_STEPS, "budget.tokens")] for each in (stored, values)
    ]
    (steps, tokens), (new_steps, new_tokens) = ends
    scale = 1.0  # Under a budget, the same tokens now make another step.
    if follows_tokens(stored) and follows_tokens(values):
        scale = new_steps / new_tokens * tokens / steps
    if value_at(stored, LENGTH) != 0 or round(steps * scale) == new_steps:
        return
    for index, entry in enumerate(_made_by_resumes(phases).values()):
        length = value_at(entry, LENGTH)
        if length is not None or index == 0:
            set_value(entry, LENGTH, max(1, round((length or steps) * scale)))


def _is_new_branch(folder: Path) -> bool:
    """Whether `rollback --into` has made this run, which has not been launched yet."""
    rows = read_recent(folder / TAPE) if (folder / TAPE).is_file() else ()
    starts = [row for row in rows if row["event"] in ("rollback", "syncer_start")]
    return bool(starts and starts[-1].get("is_branch"))


def for_new_run(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with which another run's `config.yaml` repeats that run from step 0."""
    new = copy.deepcopy(dict(values))
    phases = new.get(PHASES)
    for entry in phases.values() if isinstance(phases, Mapping) else ():
        if isinstance(entry, dict):
            entry.pop("has_begun", None)
    return new
