"""`study.stored`: the `study_runs.csv` of an earlier study, shown beside a sweep's own runs."""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Mapping, Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.study import StudyPlan
from dd_lightning.lab.report.grouping import SEED, VERSION, version_of
from dd_lightning.lab.report.measures import LOGGED, MEASURES, StudyRun
from dd_lightning.lab.report.stored_settings import typed_value
from dd_lightning.settings.masking import mask
from dd_lightning.settings.nested import flatten, is_below
from dd_lightning.settings.yaml_files import read_text

BENCHMARK = "benchmark"  # as `study.stored`: the rows that come with the package
FIXED = "fixed"  # the column with the values of `study.fixed`, as JSON
ADDED_LATER = ("network.rtt_ms", "network.mbit_s")  # they were null for stored runs that lack them
FORMULA = re.compile(r"['\s]*[=+@-]")  # a spreadsheet would compute a text that begins so


def for_spreadsheet(row: Mapping[str, Any]) -> dict[str, Any]:
    """Put an apostrophe before each text that looks like a formula. `read_rows` removes it."""
    return {
        name: f"'{value}" if isinstance(value, str) and FORMULA.match(value) else value
        for name, value in row.items()
    }


def benchmark_file() -> Path:
    """Return where the package keeps the benchmark's runs."""
    return Path(str(files("dd_lightning.conf"))) / "experiment" / "benchmark.csv"


def fixed_settings(run: StudyRun, plan: StudyPlan) -> dict[str, Any]:
    """Return the run's settings under `plan.fixed`, which stored runs must match for comparison."""
    settings = flatten(mask(run.config))
    return {name: value for name, value in settings.items() if is_below(name, plan.fixed)}


def stored_beside(own: Sequence[StudyRun], plan: StudyPlan) -> tuple[list[StudyRun], list[str]]:
    """Return the earlier runs that `plan.stored` names, and notes on them for the report.

    No runs are returned if a run in `own` matches none of them in its `fixed_settings`.
    """
    if plan.stored is None:
        return [], []
    stored = read_rows(benchmark_file() if plan.stored == BENCHMARK else Path(plan.stored), plan)
    tasks = [fixed_settings(row, plan) for row in stored]
    added = dict.fromkeys(name for name in ADDED_LATER if is_below(name, plan.fixed))
    tasks = [added | task if task else task for task in tasks]
    for run in own:
        task = fixed_settings(run, plan)
        differences = (
            [
                f"{name} is {task.get(name)} instead of {value}"
                for name, value in stored_task.items()
                if task.get(name) != value
            ]
            for stored_task in tasks
        )
        if fewest := min(differences, key=len):
            return [], [f"The stored runs are left out, because here {'; '.join(fewest[:4])}."]
    if experiment := own[0].given.get("experiment"):  # which the file has no column for
        for run in stored:
            run.given = {"experiment": experiment, **run.given}
    versions = ", ".join(dict.fromkeys(map(version_of, stored)))
    return stored, [f"Rows that are marked as stored were measured with version {versions}."]


def read_rows(file: Path, plan: StudyPlan) -> list[StudyRun]:
    """Return a run for each row. The columns between `run` and `seed` are what was swept."""
    reader = csv.DictReader(io.StringIO(read_text(file, kind="CSV")), restval="")
    columns = list(reader.fieldnames or ())
    wrong = f"study.stored is {str(file)!r}; allowed: a study_runs.csv as `report` writes it"
    if columns[:1] != ["run"] or SEED not in columns:
        raise SettingError(f"{wrong}, with commas and the columns run and seed.")
    measures = [name for name in columns if name in MEASURES or name.startswith(LOGGED)]
    runs = []
    for row in reader:
        row |= {name: row[name].removeprefix("'") for name in columns if FORMULA.match(row[name])}
        try:
            measured = {name: float(row[name]) for name in measures if row[name]}
            seed = int(row[SEED])
            fixed = dict(json.loads(row.get(FIXED) or "{}"))
        except (ValueError, TypeError) as error:
            raise SettingError(f"{wrong}. Line {reader.line_num}: {error}.") from error
        versions = {"dd-lightning": row.get(VERSION) or "unknown"}
        shown = {name: typed_value(row[name]) for name in plan.settings if row.get(name)}
        runs.append(
            StudyRun(
                {"status": "finished", SEED: seed, "versions": versions},
                folder=Path("stored"),
                config=fixed | shown,
                given={name: typed_value(row[name]) for name in columns[1 : columns.index(SEED)]},
                measured=measured,
            )
        )
    if not runs:
        raise SettingError(f"{wrong}, with at least one run.")
    return runs
