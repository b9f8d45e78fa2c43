"""Turns the flags that `run`, `launch` and `estimate` share into Hydra's settings."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence

from dd_lightning.commands.parsing import count
from dd_lightning.errors import SettingError
from dd_lightning.files import local_path
from dd_lightning.settings.overrides import quoted

COUNTS = (  # may be typed as 3B
    "budget.tokens",
    "launcher.parameters",
    "launcher.frozen_parameters",
    "simulate.parameters",
)


def sites_setting(given: str) -> str:
    """Return the setting for `--sites`, which is a file or a list of names."""
    is_file = re.search(r"/|\.(ya?ml|json)$", given) or os.path.isfile(given)
    names = ",".join(quoted(name.strip()) for name in given.split(","))
    return f"launcher.sites={quoted(given) if is_file else f'[{names}]'}"


def folder_setting(given: str, key: str = "hydra.run.dir") -> str:
    """Return the setting for `--folder`."""
    folder = local_path("--folder", given, "For a copy there, add launcher.mirror=URL.")
    return f"{key}={quoted(str(folder))}"


def as_settings(words: Sequence[str]) -> list[str]:
    """Replace `--learners`, `--sites`, `--folder` and counts such as 3B in a command line."""
    kept = []
    settings = []
    rest = iter(words)
    for word in rest:
        key, equals, value = word.partition("=")
        if key not in ("--learners", "--sites", "--folder"):
            if key.lstrip("+") in COUNTS and value[-1:].isalpha():
                with contextlib.suppress(ValueError):  # as null; the setting's own check follows
                    word = f"{key}={count(value)}"
            kept.append(word)
            continue
        if not equals:
            value = next(rest, "")
        if not value or value.startswith("-"):
            raise SettingError(f"{key} has no value; give it as {key} VALUE.")
        if key == "--learners":
            settings += [f"learners={value}"]
        elif key == "--sites":
            settings += ["launcher=sites", sites_setting(value)]
        else:  # an experiment's file may make the launch a sweep
            settings += [folder_setting(value), folder_setting(value, "hydra.sweep.dir")]
    # Hydra takes settings only in one stretch, with no flag between them.
    first = next((at for at, word in enumerate(kept) if re.match(r"[^-].*=", word)), 0)
    return [*kept[:first], *settings, *kept[first:]]
