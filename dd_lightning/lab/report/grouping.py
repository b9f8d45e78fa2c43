"""Which runs of a sweep may be averaged: those whose stored settings differ only in the seed.

The command line says what was meant to vary. Each run's `config.yaml` says what did vary, also
through an edited file, another release or a setting that follows others. Its `code.json` says
which version of the user's code it ran.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from dd_lightning.lab.report.code_versions import CODE, version_names
from dd_lightning.lab.report.measures import StudyRun
from dd_lightning.lab.report.stored_settings import changes_result
from dd_lightning.settings.nested import flatten, is_below
from dd_lightning.settings.yaml_files import read_stored

SEED = "seed"
VERSION = "version"
UNSET = "default"
DERIVED = ("algorithm", "timeouts")  # where `auto` is stored as the value that it came to


class Grouping:
    """Divides runs into the rows of a table.

    Args:
        by_seed: whether runs with different seeds get separate rows.

    Attributes:
        swept: the settings that tell the rows apart, by their dotted names.
        edited: the settings in `swept` that differ between runs of the same command line.
        rows: the runs of each row.
    """

    def __init__(self, runs: Sequence[StudyRun], by_seed: bool = False) -> None:
        self._runs = runs
        self._stored = {id(run): _stored_settings(run) for run in runs}
        self._choices = {id(run): _choices(run) for run in runs}
        self._code = version_names([run.folder for run in runs])
        self._seeds = _following_the_seed(runs)
        self.edited: list[str] = []
        typed = dict.fromkeys(name for run in runs for name in run.given if name != SEED)
        candidates = [*typed, SEED, CODE] if by_seed else [*typed, CODE]
        self.swept = [
            name for name in candidates if changes_result(name) and len(self._divide([name])) > 1
        ]
        # While the runs of some row still differ, add the likeliest cause: the release first, and
        # last the settings whose values may only follow from others.
        while differing := [
            name for row in self._divide(self.swept) for name in self._differing(row)
        ]:
            cause = min(differing, key=lambda name: (name != VERSION, is_below(name, DERIVED)))
            self.edited.append(cause)
            if cause not in self.swept:
                self.swept.append(cause)
        self.rows = self._divide(self.swept)

    def value(self, run: StudyRun, name: str) -> Any:
        """Return the value of a setting, whether the command line gave it for this run or not."""
        if name == CODE:
            return self._code[run.folder]
        if name in run.given and name not in self.edited:
            return run.given[name]
        return self._stored[id(run)].get(name, self._choices[id(run)].get(name, UNSET))

    def moved(self) -> dict[str, list[str]]:
        """Map each unswept setting that differs between rows to the swept ones it changes with.

        Settings inside a swept group, such as the links of `network`, are left out.
        """
        causes_of: dict[str, list[str]] = {}
        for cause in (name for name in self.swept if name != CODE):
            others = (setting for setting in self.swept if setting not in (cause, CODE))
            for alike in self._divide(others):
                for name in self._differing(alike, shared_only=True):
                    if not is_below(name, [cause]) and cause not in causes_of.get(name, ()):
                        causes_of.setdefault(name, []).append(cause)
        for name in self._differing(self._runs, shared_only=True):  # the grid may have holes
            if not is_below(name, self.swept):
                causes_of.setdefault(name, [])
        return {name: causes for name, causes in causes_of.items() if name not in self.swept}

    def _divide(self, names: Iterable[str]) -> list[list[StudyRun]]:
        """Group the runs that have equal values of these settings."""
        names = list(names)
        groups: dict[str, list[StudyRun]] = {}
        for run in self._runs:
            groups.setdefault(repr([self.value(run, name) for name in names]), []).append(run)
        return list(groups.values())

    def _differing(self, runs: Sequence[StudyRun], shared_only: bool = False) -> list[str]:
        """Return the names of the settings that differ between the runs and affect their results.

        With `shared_only`, a missing setting does not count as a difference.
        """
        stored = [self._stored[id(run)] for run in runs if run.measured is None]
        names = dict.fromkeys(name for settings in stored for name in settings)

        def distinct_values(name: str) -> set[str]:
            counted = (settings for settings in stored if name in settings or not shared_only)
            values = (settings.get(name, UNSET) for settings in counted)
            # 5 and 5.0 are one value.
            return {repr(int(v) if isinstance(v, float) and v.is_integer() else v) for v in values}

        return [
            name
            for name in names
            if changes_result(name) and name not in self._seeds and len(distinct_values(name)) > 1
        ]


def version_of(run: StudyRun) -> str:
    """Return the release of dd-lightning that made the run."""
    return str(run.summary.get("versions", {}).get("dd-lightning", "unknown"))


def _stored_settings(run: StudyRun) -> dict[str, Any]:
    return flatten(run.config) | {VERSION: version_of(run), SEED: run.summary[SEED]}


def _choices(run: StudyRun) -> dict[str, str]:
    """Return the choice of each of Hydra's groups, also where it was not typed."""
    record = run.folder / ".hydra" / "hydra.yaml"
    # A resume overwrites that record with the choices of its own command line.
    is_resumed = bool(run.series.stops or (run.config.get("launcher") or {}).get("resume"))
    if run.measured is not None or is_resumed or not record.is_file():
        return {}
    choices = read_stored(record)["hydra"].get("runtime", {}).get("choices", {})
    return {group: name for group, name in choices.items() if name}


def _following_the_seed(runs: Sequence[StudyRun]) -> set[str]:
    """Return the settings that take their value from `seed`, as `task.data.seed` does."""
    written = {SEED}
    equal = set[str]()
    unequal = set[str]()
    for run in runs:
        if (file := run.folder / ".hydra" / "config.yaml").is_file():
            unresolved = flatten(read_stored(file))
            written |= {name for name, value in unresolved.items() if "${seed}" in str(value)}
        for name, value in flatten(run.config).items():  # a resume overwrites Hydra's file
            if name.endswith(SEED):
                (equal if value == run.summary[SEED] else unequal).add(name)
    return written | (equal - unequal)
