"""Checks the settings in which a learner or a site differs from the run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.learner import learner_values
from dd_lightning.experiment.settings.script_arguments import warning_of_dropped
from dd_lightning.experiment.settings.site_settings import OVERRIDABLE, Site
from dd_lightning.experiment.settings.task import is_streamed
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.reading import check_keys, read_struct, warn
from dd_lightning.transport.addresses import all_addresses


def check_site(values: Mapping[str, Any], name: str, site: Site) -> None:
    """Raise SettingError where a site's settings do not fit the experiment's."""
    try:
        if site.address is not None:
            all_addresses(site.address, values.get("syncers", 1))
        check_keys(site.task, values["task"], "task.")
        for part in site.task.keys() & {"data", "module"}:
            if isinstance(site.task[part], Mapping):
                unlisted = ["encoding"] if part == "data" and is_streamed(values) else []
                check_keys(site.task[part], [*values["task"][part], *unlisted], f"task.{part}.")
        own = site.applied_to(values)
        is_script = read_struct(Experiment, own).is_script
        if dropped := warning_of_dropped(f"site {name}", values["task"], own["task"]):
            warn(f"{dropped}.")
        if is_script and site.learner.keys() & {"name", "devices"}:
            warn(
                f"site {name}: `learner` starts no ranks of a script; its Trainer or torchrun does."
            )
        if is_script and site.trainer:
            fix = "Give the site task.arguments instead."
            raise refuse("trainer", site.trainer, "none for a script, which has its own", fix)
    except SettingError as error:
        raise SettingError(f"site {name}: {error}") from error


def check_overrides(values: Mapping[str, Any], overrides: Mapping[int | str, Any]) -> None:
    """Raise SettingError where `learner.overrides` do not fit the experiment's settings."""
    names = [name for name in map(str, overrides) if name[:1].isalpha()]
    check_keys(overrides, [*map(str, range(values["learners"])), *names], "learner.overrides.")
    if names:
        warn(
            f"learner.overrides of {', '.join(names)}: no effect unless `dd-lightning learner` "
            "starts one of that name. This launcher's learners have numbers."
        )
    for learner, own in overrides.items():
        name = f"learner.overrides.{learner}"
        if not isinstance(own, Mapping):
            raise refuse(name, own, f"a mapping of {', '.join(OVERRIDABLE)} settings")
        check_keys(own, OVERRIDABLE, f"{name}.")
        its_values = learner_values(values, str(learner))
        try:
            read_struct(Experiment, its_values)
        except ValueError as error:
            raise SettingError(f"{name}: {error}") from error
        if dropped := warning_of_dropped(f"learner {learner}", values["task"], its_values["task"]):
            warn(f"{dropped}.")
        has_own_files = "train" in (value_at(own, "task.data") or ())
        if has_own_files and value_at(values, "task.data.validation") is None:
            fix = "What is held out of task.data.train may be among that learner's files."
            raise refuse("task.data.validation", None, f"files, since {name} has a `train`", fix)
