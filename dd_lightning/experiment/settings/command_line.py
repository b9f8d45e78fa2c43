"""Prepares the command line of `dd-lightning launch` for Hydra.

It allows keys that no file lists, and refuses mistakes that Hydra would carry out silently.
"""

from __future__ import annotations

import itertools
import re
import sys
from collections.abc import Iterable, Sequence

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.permissions import SETTINGS, permissions_of
from dd_lightning.experiment.settings.syncer_settings import GROUP, SHARED, stored_key
from dd_lightning.experiment.settings.task import FILES
from dd_lightning.files import is_url
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.settings.fields import May, fields_of
from dd_lightning.settings.overrides import setting_as_typed

FOLDERS = ("hydra.run.dir", "hydra.sweep.dir")


def with_open_keys(words: Iterable[str]) -> list[str]:
    """Return the command line with `++` before the keys that no configuration file lists.

    A setting of the syncer may also have its bare name, as the syncer's warnings print it.
    """
    words = list(words)
    result = []
    resumes = _resumes(words)  # A resume need not name the run's launcher and task again.
    for word in words:
        key, equals, value = word.partition("=")
        if equals and key in fields_of(SyncerConfig) and key not in (*SHARED, "format"):
            key = f"{GROUP}.{key}"
        word = f"{stored_key(key)}{equals}{value}"
        permissions = permissions_of(stored_key(key)) if equals else May.NOTHING
        if May.OPEN in permissions or (resumes and May.ADD in permissions):
            word = f"++{word}"
        elif key.startswith("+") and "." in key and key[1:] in SETTINGS:
            word = f"+{word}"  # Hydra would refuse to add a key that has a default
        result.append(word)
    return result


def _resumes(words: Iterable[str]) -> bool:
    return any(re.fullmatch(r"launcher\.resume=(?!null$).*", word) for word in words)


def check_command_line(words: Sequence[str]) -> None:
    """Raise ValueError for a URL as the run's folder, or a brace list that the shell has expanded.

    Hydra would take only the last file of such a list.
    """
    check_site_keys(words)
    settings = [word.lstrip("+").partition("=")[::2] for word in words]
    for key, value in settings:
        if "task=script" in words and key.startswith(("trainer.", "evaluate.")):
            warning = (
                f"warning: {key} has no effect on a script, which trains and validates by itself."
            )
            if key == "trainer.max_steps":
                warning += f" To tell the syncer how long it trains, give max_steps={value}."
            print(warning, file=sys.stderr, flush=True)
        if key in FOLDERS:
            check_run_folder(key, value.strip("'\""))
    for key, group in itertools.groupby(settings, key=lambda setting: setting[0]):
        values = [value for _, value in group]
        if key in FILES and len(set(values)) > 1:
            raise SettingError(
                f"{key} is given {len(values)} times in a row, from {values[0]!r} to "
                f"{values[-1]!r}; allowed: once. If the shell has expanded a brace list, quote it "
                f"twice: {setting_as_typed(key, 'part-{000..099}.tar')}"
            )


def check_site_keys(words: Sequence[str]) -> None:
    """Refuse a site's setting beside a list or a file of sites, which Hydra would replace by it."""
    settings = dict(word.lstrip("+").partition("=")[::2] for word in words)
    sites = settings.get("launcher.sites", "null")
    key = next((key for key in settings if key.startswith("launcher.sites.")), None)
    if key is None or sites == "null" or sites.startswith("{"):
        return
    if sites.startswith("["):
        raise SettingError(
            f"{key} is given beside a list of sites, whose entries have no settings. Write "
            "the sites with their settings into a file, and give launcher.sites=FILE."
        )
    if not _resumes(words):  # a resumed run has its sites already
        raise SettingError(
            f"{key} is given beside the file {sites}, and would replace all its sites. Write the "
            "setting into that file."
        )


def check_learners(given: int, sites: int, words: Sequence[str]) -> None:
    """Refuse a command line whose number of learners is not that of its sites."""
    if given != sites and f"learners={given}" in words:
        raise refuse("learners", given, f"{sites}, one for each of launcher.sites", "Leave it out.")


def check_run_folder(setting: str, folder: str) -> None:
    """Raise ValueError if the run's folder is a URL: Hydra would make a folder named `s3:`."""
    if is_url(folder):
        fix = "For a copy of the run in a bucket, add launcher.mirror=URL."
        raise refuse(setting, folder, "a path on a disk, no URL", fix)
