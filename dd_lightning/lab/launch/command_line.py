"""Mistakes in the words of `dd-lightning launch` that Hydra would carry out without a word."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from dd_lightning.algorithm import refuse
from dd_lightning.errors import SettingError
from dd_lightning.files import is_url
from dd_lightning.lab.launch.site_settings import DATA_FILES

FOLDERS = ("hydra.run.dir", "hydra.sweep.dir")
NAMES_FILES = {f"task.data.{key}" for key in (*DATA_FILES, "validation")}


def check_command_line(words: Sequence[str]) -> None:
    """Raise ValueError for a URL as the run's folder, or a brace list that the shell has expanded.

    Of the latter Hydra would take the last file alone.
    """
    settings = [word.lstrip("+").partition("=")[::2] for word in words]
    for key, value in settings:
        if key in FOLDERS:
            check_run_folder(key, value.strip("'\""))
    for key, group in itertools.groupby(settings, key=lambda setting: setting[0]):
        values = [value for _, value in group]
        if key in NAMES_FILES and len(set(values)) > 1:
            raise SettingError(
                f"{key} is given {len(values)} times in a row, from {values[0]!r} to "
                f"{values[-1]!r}; allowed: once. If the shell has expanded a brace list, quote it "
                f"twice: {quoted_twice(key, 'part-{000..099}.tar')}"
            )


def check_run_folder(setting: str, folder: str) -> None:
    """Raise ValueError where it is a URL, of which Hydra would make a folder named `s3:`."""
    if is_url(folder):
        fix = "For a copy of the run in a bucket, add launcher.mirror=URL."
        raise refuse(setting, folder, "a path on a disk, no URL", fix)


def quoted_twice(key: str, value: str) -> str:
    """The setting as one types it so that the shell and Hydra both leave the value alone."""
    return f"""'{key}="{value}"'"""
