"""Completes, checks and records the changes with which a run is resumed.

A setting's field says whether it may change at all.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from dd_lightning.algorithm.checks import refuse
from dd_lightning.experiment.settings.phases import PHASES
from dd_lightning.experiment.settings.site_settings import RANKS, SITES, sites_of
from dd_lightning.experiment.settings.syncer_settings import MAX_STEPS
from dd_lightning.experiment.settings.task import OPTIMIZER
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.experiment.training.steering import has_one_rate, is_steerable, of_site
from dd_lightning.launch.resuming.extension import ENDS, is_lost_on_script
from dd_lightning.protocol.config import AUTO
from dd_lightning.protocol.defaults import automatic
from dd_lightning.records.tape import TAPE, TapeWriter, last_second
from dd_lightning.settings.masking import mask
from dd_lightning.settings.nested import is_below, value_at
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.syncer.status import without_paths

RECORDED = ("task", "trainer", "algorithm", "launcher.sites", *ENDS)


def completed(stored: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changes with those that follow from them. Raises SettingError."""
    changes = {key: value for key, value in changes.items() if not is_lost_on_script(key, stored)}
    new = {key: value for key, value in changes.items() if value != value_at(stored, key)}
    following = _following_rates(stored, new)
    for key in ("algorithm.merge", "algorithm.weights"):
        if new.get(key) == AUTO:
            raise refuse(key, AUTO, "a rule's name, since only a new run chooses one")
    if any(is_below(key, (MAX_STEPS, "algorithm.merge", "algorithm.outer")) for key in new):
        following |= {f"algorithm.{name}": AUTO for name in _derived(stored)}
    if "launcher.queue_s" in new:
        for key in (f"timeouts.{name}" for name in ("queue", "rejoin", "finish", "resume", "stay")):
            if value_at(stored, key) == stored["launcher"].get("queue_s"):
                following[key] = new["launcher.queue_s"]
    return following | dict(changes)


def _following_rates(stored: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    """Return each `muon_lr` that was equal to a changed `lr`. Refuses unknown sites."""
    sites = sites_of(stored)
    following = {}
    for key, value in new.items():
        site, plain_key = of_site(key, sites)
        if key.startswith("launcher.sites.") and not site:
            allowed = f"a setting of one of the run's sites ({', '.join(sites) or 'it has none'})"
            raise refuse(key, value, allowed, "`dd-lightning add-site` adds one.")
        if plain_key == f"{OPTIMIZER}.lr":
            site_values = sites[site].applied_to(stored) if site else stored
            if has_one_rate(site_values):
                following[f"{key.removesuffix('lr')}muon_lr"] = value
    return following


def _derived(stored: Mapping[str, Any]) -> list[str]:
    """Return the settings of a task's outer step that have the values of `auto`.

    `config.yaml` has only these values. For a script it keeps the word, and the syncer chooses.
    """
    algorithm = stored["algorithm"]
    if "script" in stored["task"] or algorithm["preset"] != AUTO:
        return []
    names = [
        setting for setting in automatic.OUTER if automatic.value_of(algorithm, setting) == AUTO
    ]
    if algorithm["sync_every"] == AUTO:  # of a large model, whose syncer chooses too
        return names
    # Try all the outer settings together, and then each one alone.
    for subset in (automatic.OUTER, *zip(automatic.OUTER)):
        chosen = automatic.decide(
            algorithm, subset, value_at(stored, MAX_STEPS), stored["learners"]
        )
        if all(automatic.value_of(algorithm, name) in (AUTO, chosen[name]) for name in subset):
            return [*subset]
    return names


def differences(
    stored: Mapping[str, Any], settings: Settings, changes: Mapping[str, Any]
) -> dict[str, list[Any]]:
    """Return the old and the new value of each setting that changes the training or a site."""
    pairs = {key: [value_at(stored, key), value_at(settings.values, key)] for key in changes}
    return {
        key: [old, new]
        for key, (old, new) in pairs.items()
        if old != new and (is_below(key, RECORDED) or key.startswith(f"{PHASES}."))
    }


def check_changed_task(settings: Settings, changed: Mapping[str, Any]) -> None:
    """Raise SettingError if the task refuses a change, before the run's files have it."""
    values = settings.values
    sites = settings.experiment.sites
    split_keys = (of_site(key, sites) for key in changed)
    keys = [(site, key) for site, key in split_keys if is_steerable(key) or is_below(key, [PHASES])]
    if not keys:
        return
    from dd_lightning.experiment.training.task import (  # imports Lightning
        build_module,
        check_sequence_length,
        check_task,
    )

    check_sequence_length(values, {key: None for _, key in keys})
    check_task(values, settings.experiment.num_data_slots).prepare_data()
    for site in {site for site, key in keys if site and key.startswith("task.module")}:
        build_module(sites[site].applied_to(values))


def record(
    folder: Path, step: int, settings: Settings, changed: Mapping[str, list[Any]]
) -> Iterator[str]:
    """Write the changes to the event log, and yield the lines that tell the operator.

    The syncer adds the step from which each learner has them.
    """
    if not changed:
        return
    own_settings = {
        f"site {name}": site.overrides for name, site in settings.experiment.sites.items()
    }
    own_settings |= {
        f"learner {learner}": overrides
        for learner, overrides in (settings.experiment.learner.overrides or {}).items()
    }
    now = last_second(folder / TAPE)
    with contextlib.closing(TapeWriter(folder / TAPE)) as tape:
        for key, pair in changed.items():
            name = key.rpartition(".")[2]
            old, new = (mask({name: value})[name] for value in pair)
            shown = without_paths({"old": old, "new": new})
            tape.write("setting", now, key=key, resumed_from=step, **shown)
            yield f"this resume changes {key} from {old} to {new}"
            for who, values in own_settings.items():
                if value_at(values, key) is not None:
                    yield f"warning: {who} keeps its own {key}"
    yield from _kept_muon_rates(settings.values, changed)


def _kept_muon_rates(values: Mapping[str, Any], changed: Mapping[str, Any]) -> Iterator[str]:
    """Warn of each new `lr` that does not reach the matrices, since Muon has a rate of its own."""
    sites = sites_of(values)
    for key in changed:
        site, plain_key = of_site(key, sites)
        muon_key = f"{key.removesuffix('lr')}muon_lr"
        if plain_key == f"{OPTIMIZER}.lr" and muon_key not in changed:
            applied = sites[site].applied_to(values) if site else values
            if value_at(applied, f"{OPTIMIZER}.kind") == "muon":
                yield f"warning: the matrices keep their rate; {muon_key} changes it"


def with_kept_ranks(
    run: Path, stored: Mapping[str, Any], changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a resume's changes, with those that leave each site the ranks in its file.

    If its file has other ranks than its `gpus` give, following those would multiply its batch.
    """
    kept: dict[str, Any] = {}
    for name, site in sites_of(stored).items():
        file = run / SITES / f"{name}.site"
        prefix = f"launcher.sites.{name}.learner."
        is_changed = any(prefix + key in changes for key in RANKS)
        if not site.gpus or "devices" in site.learner or is_changed or not file.is_file():
            continue
        before = read_stored(file)["settings"]["learner"]
        now = site.applied_to(stored)["learner"]
        kept |= {prefix + key: before[key] for key in RANKS if before[key] != now[key]}
    return kept | dict(changes)
