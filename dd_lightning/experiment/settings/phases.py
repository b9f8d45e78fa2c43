"""The settings `phases.NAME.*`: what a task changes from a certain step on, at all learners.

A phase holds until a later one changes the same setting. Steps are the run's, so the settings of
any step follow from the configuration alone, whoever has been restarted or rolled back.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, NamedTuple

from msgspec import Struct

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.settings.fields import AtLeast0, AtLeast1, Derived
from dd_lightning.settings.nested import flatten, is_below, set_value, value_at
from dd_lightning.settings.reading import check_keys, read_struct

PHASES = "phases"
FILES = tuple(f"task.data.{key}" for key in ("train", "text", "path", "source"))
BATCH_SIZE = "task.data.batch_size"
SEQUENCE_LENGTH = "task.data.sequence_length"
ACCUMULATION = "trainer.accumulate_grad_batches"
OF_BATCH = (BATCH_SIZE, SEQUENCE_LENGTH, ACCUMULATION)
OF_DATA = (*FILES, BATCH_SIZE, SEQUENCE_LENGTH)
OF_SCHEDULE = tuple(
    f"task.module.optimizer.{key}"
    for key in [
        "lr",
        "muon_lr",
        "schedule",
        "warmup_steps",
        "total_steps",
        "final_ratio",
        "decay_share",
    ]
)
RATES = ("task.module.optimizer.lr", "task.module.lr", "task.module.learning_rate")
KEYS = tuple(dict.fromkeys((*OF_DATA, ACCUMULATION, *OF_SCHEDULE, *RATES)))


class PhaseSettings(Struct, frozen=True, kw_only=True):
    """One entry of `phases`."""

    at_step: AtLeast0 | None = None
    """The phase begins once the run has made this many steps."""
    at_tokens: AtLeast1 | None = None
    """Or once it has merged this many tokens."""
    task: dict[str, Any] = {}
    trainer: dict[str, Any] = {}
    has_begun: Annotated[bool, Derived()] = False
    """A resume has made the phase. It holds even for a learner that is a few steps behind it."""


class Phase(NamedTuple):
    """A phase, with its changes by their dotted keys."""

    name: str
    step: int
    changes: dict[str, Any]
    has_begun: bool = False


def phases_of(values: Mapping[str, Any]) -> list[Phase]:
    """Return the phases of a configuration, the earliest first. Raises SettingError."""
    given = {
        str(name): read_struct(PhaseSettings, entry, f"{PHASES}.{name}.")
        for name, entry in (values.get(PHASES) or {}).items()
        if entry is not None
    }
    phases: list[Phase] = []
    # Those in tokens come last and in order, since their steps follow from the batches before them.
    for name, entry in sorted(given.items(), key=lambda item: item[1].at_tokens or 0):
        if (entry.at_step is None) == (entry.at_tokens is None):
            raise SettingError(f"{PHASES}.{name} needs its beginning; give at_step or at_tokens.")
        if not (entry.task or entry.trainer or entry.has_begun):
            raise SettingError(f"{PHASES}.{name} changes nothing; allowed: {', '.join(KEYS)}.")
        step = entry.at_step or 0
        if entry.at_tokens is not None:
            step = _step_of(entry.at_tokens, values, phases)
        changes = _changes_of({"task": entry.task, "trainer": entry.trainer}, f"{PHASES}.{name}.")
        phases.append(Phase(name, step, changes, entry.has_begun))
        phases.sort(key=lambda phase: phase.step)
    return phases


def _changes_of(entry: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    given = flatten(entry)
    check_keys({key: None for key in given if not is_below(key, KEYS)}, KEYS, prefix)
    return {key: value_at(entry, key) for key in KEYS if any(is_below(own, [key]) for own in given)}


def follows_tokens(values: Mapping[str, Any]) -> bool:
    """Whether the run's step is its merged share of `budget.tokens`."""
    clock = [value_at(values, f"algorithm.{name}") for name in ("clock", "wait")]
    return bool(value_at(values, "budget.tokens")) and clock == ["run", "never"]


def _step_of(tokens: int, values: Mapping[str, Any], earlier: list[Phase]) -> int:
    """Return the step at which the run has so many tokens: by its budget, or else as planned."""
    if follows_tokens(values):
        return math.ceil(tokens * values["trainer"]["max_steps"] / values["budget"]["tokens"])
    if not has_planned_tokens(values):
        raise SettingError(
            f"a phase begins at {tokens} tokens, but a step's tokens are not known in advance. "
            "Give its at_step instead, or budget.tokens under algorithm.clock=run."
        )
    return planned_steps(tokens, values, earlier)


def has_planned_tokens(values: Mapping[str, Any]) -> bool:
    """Whether the settings say how many tokens a step has."""
    are_unequal = value_at(values, "launcher.sites") or value_at(values, "learner.overrides")
    return bool(value_at(values, SEQUENCE_LENGTH)) and not are_unequal


def planned_steps(tokens: int, values: Mapping[str, Any], earlier: list[Phase]) -> int:
    """Return the steps in which the planned learners read so many tokens, in these phases."""
    step = 0
    ranks = values["learners"] * values["learner"]["devices"]
    for end in (*(phase.step for phase in earlier), math.inf):
        now = with_changes(values, changes_at(earlier, step))
        sizes = (value_at(now, key) or 1 for key in OF_BATCH)
        step_tokens = ranks * math.prod(sizes)
        if tokens <= (end - step) * step_tokens:
            break
        tokens -= int(end - step) * step_tokens
        step = int(end)
    return step + math.ceil(tokens / step_tokens)


def begun_by(phases: Iterable[Phase], step: int) -> list[Phase]:
    """Return the phases that have begun for a learner that has made so many of the run's steps."""
    phases = list(phases)
    reached = max([step, *(phase.step for phase in phases if phase.has_begun)])
    return [phase for phase in phases if phase.step <= reached]


def changes_at(phases: Iterable[Phase], step: int) -> dict[str, Any]:
    """Return the settings that the phases have changed by a step, by their dotted keys."""
    return {key: value for phase in begun_by(phases, step) for key, value in phase.changes.items()}


def with_changes(values: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the configuration with these settings. A mixture is replaced as a whole."""
    changed = copy.deepcopy(dict(values))
    for key, value in changes.items():
        set_value(changed, key, value)
    return changed


def without_own(values: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Return a learner's or a site's configuration, whose `own` settings no phase changes."""
    kept = [key for key in KEYS if value_at(own, key) is not None]
    if not values.get(PHASES) or not kept:
        return dict(values)
    phases = copy.deepcopy(values[PHASES])
    for entry in phases.values():
        for key in kept:
            group, _, name = key.rpartition(".")
            (value_at(entry, group) or {}).pop(name, None)
    return {**values, PHASES: phases}


def check_phases(values: Mapping[str, Any]) -> None:
    """Raise SettingError for a phase that the run cannot have. The task checks the values."""
    for phase in phases_of(values):
        name = f"{PHASES}.{phase.name}"
        if "script" in values["task"]:
            fix = "Let the script go by `trainer.strategy.schedule_step`."
            raise refuse(name, phase.changes, "no phase, since the run trains a script", fix)
        if phase.has_begun:
            continue
        is_resumed = values["launcher"].get("resume") or values["launcher"].get("changed")
        if (
            phase.step >= values["trainer"]["max_steps"] and not is_resumed
        ):  # A branch may be short.
            allowed = f"below trainer.max_steps = {values['trainer']['max_steps']}"
            raise refuse(f"the first step of {name}", phase.step, allowed)
        for key in phase.changes.keys() & {BATCH_SIZE, SEQUENCE_LENGTH, *RATES}:
            if not value_at(values, key):
                raise SettingError(f"{name} changes {key}, which this task does not have.")
        if ACCUMULATION in phase.changes and not _is_count(phase.changes[ACCUMULATION]):
            raise refuse(f"{name}.{ACCUMULATION}", phase.changes[ACCUMULATION], "an integer >= 1")


def _is_count(value: Any) -> bool:
    return type(value) is int and value >= 1
