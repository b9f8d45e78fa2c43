"""Brings the settings that resumes have changed to sites whose files are older.

The launcher writes each site's changes beside its file, and the syncer sends them with the answer
to every report. The site decides what it takes: nothing that could make it run other code.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dd_lightning.checksums import write_json
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.permissions import permissions_of
from dd_lightning.experiment.settings.phases import PHASES
from dd_lightning.experiment.settings.site_settings import OVERRIDABLE, read_site, sites_of
from dd_lightning.experiment.settings.syncer_settings import MAX_STEPS
from dd_lightning.experiment.settings.task import FILES
from dd_lightning.experiment.training.steering import of_site
from dd_lightning.launch.sites.site_file import FOLDER, SiteFile, settings_of_site, with_site
from dd_lightning.records.site_reports import CHANGES
from dd_lightning.settings.fields import May
from dd_lightning.settings.nested import is_below, set_value, value_at
from dd_lightning.transport.keys import make_private_folder

ARGUMENTS = "task.arguments"
OF_LEARNERS = (*OVERRIDABLE, PHASES)  # the groups with which a learner is started
SHARE = "learner.share"
IN_A_FILE = {"setup": "launcher.setup", "slurm": "launcher.learner", "ray": "launcher.learner"}
NUMBER = re.compile(r"(^|=)[-+]?\.?\d[\d_]*\.?\d*(e[-+]?\d+)?\Z", re.IGNORECASE)
# a class, an interpolation, a command as a source of data, or a brace list that could spell one
CODE = re.compile(r"_target_|\$\{|pipe:|(^|::)[^/]*\{.*:", re.DOTALL)
STALE = (
    "its file is stale: the run was resumed with another {keys}, which only a new file may change. "
    "Copy the file from sites/ in the run's folder to the site again"
)


def write_changes(run: Path, values: Mapping[str, Any]) -> None:
    """Write for each site its present values of all settings that a resume has ever changed."""
    make_private_folder(run / FOLDER)
    sites = sites_of(values)
    changed = [of_site(key, sites) for key in values["launcher"].get("changed", ())]
    for name in sites:
        keys = [ARGUMENTS if "script" in values["task"] else MAX_STEPS]
        for site, key in changed:
            group = key.partition(".")[0]
            if site and key in (*FILES, "dataset"):  # the others divide the data anew
                keys += [SHARE, "task.data.validation"] if site == name else [SHARE]
            if site == name and group in IN_A_FILE:
                keys.append(IN_A_FILE[group])
            elif site in ("", name) and (group in OF_LEARNERS or _is_of_run(key)):
                keys.append(key)
        settings = settings_of_site(values, name)
        changes = {key: value_at(settings, key) for key in keys}
        write_json(run / CHANGES.format(name), changes, private=True)


def current_settings(file: SiteFile, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the file's settings with the run's changes. What `join` was given stays.

    Raises:
        SettingError: a change needs a new file.
    """
    values = copy.deepcopy(file.settings)
    for key, value in changes.items():
        is_of_syncer = _is_of_run(key) and _names_code({key: value})
        if value != value_at(values, key) and not is_of_syncer:
            set_value(values, key, value)
    from_join = read_site(file.name, file.own)
    values = with_site(values, file.name, from_join)
    pairs = {key: (value_at(file.settings, key), value_at(values, key)) for key in changes}
    if refused := [key for key, (old, new) in pairs.items() if not _is_harmless(key, old, new)]:
        raise SettingError(STALE.format(keys=", ".join(refused)))
    values["launcher"]["changed"] = [*changes, *(f"task.{part}" for part in from_join.task)]
    return values


def _is_of_run(key: str) -> bool:
    """Return whether all sites read this setting alike. It needs no restart of their learners."""
    return May.SEND in permissions_of(key) and not is_below(key, OF_LEARNERS)


def _is_harmless(key: str, old: Any, new: Any) -> bool:
    """Return whether a site may take this change from the syncer, without a new file."""
    if old == new:
        return True
    if key == ARGUMENTS:  # only numbers, such as a length or a rate
        old_words, new_words = (
            [NUMBER.sub(r"\g<1>0", str(word)) for word in words or ()] for words in (old, new)
        )
        return old_words == new_words
    return May.SEND in permissions_of(key) and not _names_code({key: new})


def _names_code(value: Any) -> bool:
    """Return whether a value, or any key or value inside it, could make a site run code."""
    if isinstance(value, Mapping):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        return any(map(_names_code, value))
    return CODE.search(str(value)) is not None


def trains_alike(first: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Return whether a learner with the one configuration needs no restart for the other."""
    return all(first.get(group, {}) == other.get(group, {}) for group in OF_LEARNERS)
