"""A study: the runs of a sweep, grouped by their stored settings, and its tables.

Runs of a group differ in their seed only. Tables show means and spreads over them.
"""

from __future__ import annotations

import json
import math
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

import pandas as pd
import yaml
from msgspec import structs

from dd_lightning.errors import SettingError
from dd_lightning.experiment.run_files import JOB
from dd_lightning.experiment.settings.study import COLUMNS, HAPPENED, LOSS, TOKENS, StudyPlan
from dd_lightning.lab.report.code_versions import CODE, UNEDITED, have_same_code
from dd_lightning.lab.report.grouping import SEED, UNSET, VERSION, Grouping, version_of
from dd_lightning.lab.report.measures import (
    COSTS,
    SPEED_UP,
    TIME_TO_LOSS,
    TIMES,
    StudyRun,
    as_list,
    check_measure,
    measure_of,
    read_plan,
)
from dd_lightning.lab.report.stored_rows import (
    FIXED,
    fixed_settings,
    for_spreadsheet,
    stored_beside,
)
from dd_lightning.lab.report.stored_settings import (
    METHODS,
    class_name,
    given_values,
    labelled,
    titles,
)
from dd_lightning.lab.report.study_defaults import common_loss, with_default_measures
from dd_lightning.lab.report.study_speed_up import speed_ups
from dd_lightning.lab.report.style import LINES
from dd_lightning.records.quality import own_metric
from dd_lightning.records.tape import TAPE
from dd_lightning.settings.masking import mask
from dd_lightning.stored.job_mark import read_job
from dd_lightning.syncer.folder import CONFIG
from dd_lightning.syncer.opening import open_run

OVERRIDES = Path(".hydra") / "overrides.yaml"  # what Hydra records of a job
MOST_MOVED = 3  # settings that get a column because they followed a swept one
ALWAYS_MEASURED = ("initial_loss", LOSS, "training_seconds", *COSTS, *TOKENS, *HAPPENED)
METHOD_LABELS = {  # unless `study.labels` has others
    "auto": "Decoupled DiLoCo",
    "decoupled": "Decoupled DiLoCo",
    "data_parallel": "DDP",
    "data_parallel_elastic": "elastic DDP",
}
NOT_MEASURED = "–"
STATISTICS = ("mean", "std", "least", "most")  # columns of the CSV


@dataclass(frozen=True, slots=True)
class Spread:
    """Of one measure over the runs of a group; `std` is the sample's, None for one run."""

    count: int
    mean: float
    std: float | None
    least: float
    most: float

    @classmethod
    def of(cls, values: Iterable[float | None]) -> Spread | None:
        """Null and NaN are left out; None if nothing is left."""
        known = pd.Series(values, dtype=float).dropna()
        if known.empty:
            return None
        least, most = float(known.min()), float(known.max())
        std = float(known.std()) if least < most else 0.0  # rounding would make it 1e-17
        return cls(len(known), float(known.mean()), std if len(known) > 1 else None, least, most)


@dataclass(frozen=True, slots=True, eq=False)
class Group:
    """Runs that differ in their seed only. Those that did not finish are only counted."""

    settings: Mapping[str, Any]
    runs: tuple[StudyRun, ...]
    unfinished: int
    values: pd.DataFrame  # a row for each run, by its seed; a column for each measure
    measures: Mapping[str, Spread | None]
    moved: Mapping[str, Any] = field(default_factory=dict)  # `Study.moved` and `plan.settings`

    @property
    def is_stored(self) -> bool:
        """Whether its runs are rows of `study.stored`."""
        return any(run.measured is not None for run in self.runs)


@dataclass(frozen=True, slots=True)
class Study:
    """All groups, in the order in which the sweep made them."""

    plan: StudyPlan
    swept: tuple[str, ...]  # settings, by their dotted names
    groups: tuple[Group, ...]
    # other settings that differ between groups, and the swept ones that each has followed
    moved: Mapping[str, Sequence[str]] = field(default_factory=dict)
    notes: tuple[str, ...] = ()  # about runs that were left out or told apart

    @property
    def x(self) -> str | None:
        """The setting on the horizontal axis; None if nothing was swept."""
        if self.plan.x:
            return self.plan.x
        # A label without a setting is meant for the first swept one.
        for name in () if self.plan.x_label else self.swept:
            if name != self.plan.lines and self.is_number(name):
                lines = {self.name_of(group, [name]) for group in self.groups}
                return name if len(lines) <= len(LINES) else self.swept[0]
        return next(iter(self.swept), None)

    def is_number(self, setting: str) -> bool:
        """Whether all values of a swept setting have a place on a numeric axis."""
        values = [group.settings[setting] for group in self.groups]
        return all(type(value) in (int, float) and math.isfinite(value) for value in values)

    @property
    def is_simulated(self) -> bool:
        """Whether all its times are those of a simulated clock."""
        modes = {run.config.get("mode") for group in self.groups for run in group.runs}
        return modes - {None} == {"simulate"}  # A stored run may not know its mode.

    def title_of(self, measure: str) -> str:
        """Return what a column or an axis calls a measure."""
        title = measure_of(measure).label
        if measure == TIME_TO_LOSS and self.plan.target_loss is not None:
            title = f"time to a loss of {self.plan.target_loss:.4g} (s)"
        return f"simulated {title}" if measure in TIMES and self.is_simulated else title

    def title_of_setting(self, setting: str) -> str:
        """Return the shortest name that no other of the groups' settings has."""
        settings = list(self.groups[0].settings)
        return titles(settings)[settings.index(setting)]

    def label_of(self, value: Any, setting: str | None = None) -> Any:
        """Return the user's label for a swept value, a method's usual name, or else the value."""
        value = class_name(value)
        usual = METHOD_LABELS if setting in METHODS else {}
        return (usual | (self.plan.labels or {})).get(str(value), value)

    @property
    def columns(self) -> tuple[str, ...]:
        """The measures of CSV and JSON: those of the plan, loss, costs and tokens."""
        return tuple(dict.fromkeys((*self.plan.measures, LOSS, *COSTS, *TOKENS)))

    @property
    def split_by(self) -> str | None:
        """The setting by which a figure with many groups is divided."""
        return self.plan.lines or next((name for name in self.swept if name != self.x), None)

    def panels(self, groups: Sequence[Group] | None = None) -> dict[str, list[Group]]:
        """These groups, or all, by their value of `split_by`."""
        found: dict[str, list[Group]] = {}
        for group in groups or self.groups:
            others = [name for name in group.settings if name != self.split_by]
            found.setdefault(self.name_of(group, others), []).append(group)
        return found

    def name_of(self, group: Group, without: Sequence[str | None] = ()) -> str:
        """The group by its settings, as `lan, sync_every=8`."""
        words = []
        for title, (name, value) in zip(
            titles(group.settings), group.settings.items(), strict=True
        ):
            says_nothing = (value == UNSET and group.is_stored) or (name, value) == (CODE, UNEDITED)
            if name not in without and not says_nothing:
                words.append(labelled(title, self.label_of(value, name)))
        return ", ".join(words) or "these settings"


# --- Reading --------------------------------------------------------------------------------------


def read_study(folders: Iterable[Path], changes: Mapping[str, Any] | None = None) -> Study:
    """The study that the runs in `folders` make.

    Args:
        changes: settings of `study` that replace those of the run that was launched last.

    Raises:
        ValueError: all were interrupted, the settings of one were not recorded, or `study` in the
            configuration is wrong.
    """
    found = sorted((_read_run(folder) for folder in folders), key=_by_job)
    runs = [run for run in found if run.summary["status"] != "interrupted"]
    if not runs:
        raise SettingError("a study needs a run that has ended; give the sweep's command again.")
    newest = max(found, key=lambda run: (run.folder / CONFIG).stat().st_mtime_ns)
    plan = read_plan({**(newest.config.get("study") or {}), **(changes or {})})
    has_default_measures = plan.measures == COLUMNS
    plan = _with_objective(plan, newest)
    if plan.measures == COLUMNS and (metric := own_metric(newest.summary["metrics"])):
        plan = structs.replace(plan, measures=(LOSS, f"metrics.{metric}", *COLUMNS[1:]))
    stored, notes = stored_beside(runs, plan)
    grouping = Grouping([*stored, *runs], by_seed=SEED in (plan.x, plan.lines))
    _check_names(plan, runs, grouping)
    if has_default_measures:
        plan = with_default_measures(plan, runs, grouping.swept)
    if plan.target_loss is None and TIME_TO_LOSS in (*plan.measures, *plan.drawn):
        if stored:
            check_measure(plan, TIME_TO_LOSS, "a study with stored rows has")
        plan = structs.replace(plan, target_loss=common_loss(runs))
    equal_tokens = _equal_tokens(runs)
    for run in runs:
        run.plan, run.equal_tokens = plan, equal_tokens
    moved = grouping.moved()
    groups = tuple(_group(row, grouping, plan, list(moved)) for row in grouping.rows)
    if CODE in grouping.swept:
        notes.append(
            "Your code was edited between these runs, so each version has its own rows; v1 is the "
            "oldest. To drop a version, delete the folders that study_runs.csv lists for it."
        )
    if grouping.edited:
        notes.append(
            f"Runs of the same command differ in {', '.join(grouping.edited)}, so they are not "
            "averaged as seeds: each value has its own row."
        )
    counted = {run.folder for group in groups for run in group.runs}
    for why, statuses in (
        ("they did not finish", ("interrupted", "failed")),
        ("a later run has the same settings and seed", ("finished",)),
    ):
        left = [run.folder for run in found if run.summary["status"] in statuses]
        if names := [folder.name for folder in left if folder not in counted]:
            notes.append(f"These runs are left out, because {why}: {', '.join(names)}.")
    return _with_speed_up(Study(plan, tuple(grouping.swept), groups, moved, tuple(notes)))


def _with_objective(plan: StudyPlan, run: StudyRun) -> StudyPlan:
    """Put the sweep's objective first, unless the plan names its measures."""
    objective = run.config.get("objective", LOSS)
    if objective == LOSS or plan.measures != COLUMNS:
        return plan
    return structs.replace(plan, measures=tuple(dict.fromkeys((*as_list(objective), *COLUMNS))))


def _with_speed_up(study: Study) -> Study:
    """Add the speed-up over one machine, if the plan names it or the study has the runs for it."""
    plan, notes, found = study.plan, study.notes, speed_ups(study.groups)
    if not any(found) and SPEED_UP not in (*plan.measures, *plan.drawn):
        return study
    groups = []
    for group, by_seed in zip(study.groups, found, strict=True):
        values = group.values.assign(**{SPEED_UP: pd.Series(by_seed, group.values.index, float)})
        measures = {**group.measures, SPEED_UP: Spread.of(values[SPEED_UP])}
        groups.append(replace(group, values=values, measures=measures))
    if any(group.values[SPEED_UP].isna().any() for group in groups):
        notes += (
            "Some runs have no speed-up, because it is never extrapolated. It needs two runs of "
            "learners=1 with the same task and seed: a shorter one that ends at a higher loss, "
            "and a longer one that ends at a lower loss.",
        )
    if SPEED_UP not in plan.measures:
        plan = structs.replace(plan, measures=(plan.measures[0], SPEED_UP, *plan.measures[1:]))
    return replace(study, plan=plan, groups=tuple(groups), notes=notes)


def _check_names(plan: StudyPlan, runs: Sequence[StudyRun], grouping: Grouping) -> None:
    named = [("x", plan.x), ("lines", plan.lines), *(("settings", one) for one in plan.settings)]
    for key, name in named:
        if name and all(grouping.value(run, name) == UNSET for run in runs):
            raise SettingError(
                f"study.{key} names {name!r}; allowed: the whole name of a setting of these runs, "
                f"as {' | '.join([*grouping.swept, SEED])}."
            )


def _group(
    row: Sequence[StudyRun], grouping: Grouping, plan: StudyPlan, moved: Sequence[str]
) -> Group:
    own = [run for run in row if run.measured is None]
    alike = own or row  # a sweep's own runs replace stored ones
    by_age = sorted(own, key=lambda run: (run.folder / TAPE).stat().st_mtime_ns) or row
    by_seed = {run.summary[SEED]: run for run in by_age if run.summary["status"] == "finished"}
    finished = tuple(run for run in alike if by_seed.get(run.summary[SEED]) is run)
    names = [*dict.fromkeys((*plan.measures, *plan.drawn, *ALWAYS_MEASURED))]
    values = pd.DataFrame(
        [
            {name: measure_of(name).of(run) for name in names} if own else run.measured
            for run in finished
        ],
        index=[run.summary[SEED] for run in finished],
        columns=names,
        dtype=float,
    )

    def shown(*settings: str | None) -> dict[str, Any]:
        return {name: mask(grouping.value(alike[0], name), name) for name in settings if name}

    return Group(
        settings=shown(*grouping.swept, plan.x, plan.lines),
        runs=finished,
        unfinished=sum(run.summary["status"] != "finished" for run in alike),
        values=values,
        measures={name: Spread.of(values[name]) for name in names},
        moved=shown(*plan.settings, *moved),
    )


def _equal_tokens(runs: Sequence[StudyRun]) -> float | None:
    """Tokens that every finished run had merged at its last evaluation."""
    evaluated = [run.series.evaluated for run in runs if run.summary["status"] == "finished"]
    merged = [[one.tokens for one in found if one.tokens is not None] for found in evaluated]
    return min((max(tokens) for tokens in merged if tokens), default=None)


def _read_run(folder: Path) -> StudyRun:
    lines = recorded_overrides(folder)
    if lines is None:
        raise SettingError(
            f"{folder} holds no {OVERRIDES}: what was swept is not known. Give the folder of a "
            "multirun of `dd-lightning launch`."
        )
    return StudyRun.read(folder, open_run(folder).settings, given=given_values(lines))


def recorded_overrides(folder: Path) -> list[str] | None:
    """The settings that were given for a job, as `name=value`; None if nobody recorded them.

    The launcher's record counts before Hydra's, which is written anew when a run is resumed.
    """
    if (folder / JOB).is_file():
        return [str(line) for line in read_job(folder / JOB)["overrides"]]
    if (folder / OVERRIDES).is_file():
        return [str(line) for line in yaml.safe_load((folder / OVERRIDES).read_text()) or []]
    return None


def _by_job(run: StudyRun) -> tuple[str, int, str]:
    """Sorts jobs 0, 1, ... 10 by their number."""
    name = run.folder.name
    return str(run.folder.parent), int(name) if name.isdecimal() else 0, name


# --- Comparison with the baseline -----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Compared:
    """A group beside the baseline of its study."""

    fell: Spread | None  # by how much the validation loss fell during a run, in nats
    fell_in_spreads: float | None  # the mean of that over its standard deviation
    behind: Spread | None  # final loss less the baseline's with the same seed; of others only


def compare(study: Study) -> list[Compared]:
    """One for each group; empty if the study names no baseline. Warns if no group is the baseline.

    Seeds are compared one by one, because runs of one seed start from the same parameters and see
    the same data.
    """
    baseline = study.plan.baseline
    if baseline is None or study.x is None:
        return []
    holders = (
        name
        for name in (study.plan.x, *study.swept)
        if name and any(group.settings.get(name) == baseline for group in study.groups)
    )
    setting = next(holders, study.x)
    given = list(dict.fromkeys(group.settings.get(setting) for group in study.groups))
    if (
        baseline not in given
        and study.plan.fixed
        and not any(one.is_stored for one in study.groups)
    ):
        return []  # a part of a benchmark, without the stored rows
    if baseline not in given:
        warnings.warn(
            f"study.baseline is {baseline!r}, but {study.x} is {', '.join(map(str, given))} in "
            "these runs: no differences to it.",
            stacklevel=2,
        )
    found = []
    for group in study.groups:
        fell = Spread.of(group.values["initial_loss"] - group.values[LOSS])
        in_spreads = fell.mean / fell.std if fell is not None and fell.std else None
        wanted = {**group.settings, setting: baseline, CODE: None}
        fitting = [
            other
            for other in study.groups
            if {**other.settings, CODE: None} == wanted and _have_same_code(group, other)
        ]
        fitting += [  # stored runs know only the settings that their own study has swept
            one
            for one in study.groups
            if one.is_stored
            and all(wanted.get(name, value) == value for name, value in one.runs[0].given.items())
        ]
        other = next(iter(fitting), group)
        behind = None if other is group else Spread.of(group.values[LOSS] - other.values[LOSS])
        found.append(Compared(fell, in_spreads, behind))
    return found


def _have_same_code(first: Group, second: Group) -> bool:
    pairs = zip(first.runs, second.runs, strict=False)
    return all(have_same_code(run.folder, other.folder) for run, other in pairs)


# --- Tables ---------------------------------------------------------------------------------------


def table_of(study: Study) -> list[dict[str, str]]:
    """A row for each group, its cells by their titles: mean ± deviation of the plan's measures."""
    moved = study.moved if len(study.moved) <= MOST_MOVED else ()
    rows, settings = [], list(dict.fromkeys((*study.swept, *study.plan.settings, *moved)))
    for group, compared in zip_longest(study.groups, compare(study)):
        runs = len(group.runs)
        known = {**group.moved, **group.settings}
        values = [str(study.label_of(known[name], name)) for name in settings]
        row = dict(zip(titles(settings), values, strict=True))
        row["runs"] = f"{runs} stored" if group.is_stored else str(runs)
        for name in study.plan.tabled:
            row[study.title_of(name)] = cell(name, group.measures[name], runs)
        if compared is not None and "initial_loss" in study.plan.measures:
            many = compared.fell_in_spreads
            row["loss fell by"] = cell(LOSS, compared.fell, runs)
            row["in standard deviations"] = NOT_MEASURED if many is None else f"{many:.0f}"
        if compared is not None:
            row[f"behind {study.label_of(study.plan.baseline, study.x)}"] = cell(
                LOSS, compared.behind, runs
            )
        if any(one.unfinished for one in study.groups):
            row["not finished"] = str(group.unfinished)
        rows.append(row)
    return rows


def markdown(rows: Sequence[Mapping[str, str]]) -> str:
    """Such a table as text."""
    lines = [list(rows[0]), ["---"] * len(rows[0]), *(row.values() for row in rows)]
    cells = [[one.replace("|", r"\|") for one in line] for line in lines]
    return "".join(f"| {' | '.join(line)} |\n" for line in cells)


def cell(name: str, spread: Spread | None, runs: int) -> str:
    """`1.6812 ± 0.0120`, or `18.0 ± 1.4 (2 of 3)` where not every run has a value."""
    if spread is None:
        return NOT_MEASURED
    measure = measure_of(name)
    form = measure.form_for(spread.mean)
    text = format(spread.mean * measure.scale, form)
    if spread.std and float(std := format(spread.std * measure.scale, form)):
        text += f" ± {std}"
    if spread.count < runs:
        text += f" ({spread.count} of {runs})"
    return text


def groups_csv(study: Study) -> str:
    """A row for each group, with four statistics of each measure."""
    rows = []
    for group, compared in zip_longest(study.groups, compare(study)):
        row = {name: group.settings[name] for name in study.swept}
        row |= {"runs": len(group.runs), "not_finished": group.unfinished}
        spreads = {name: group.measures[name] for name in study.columns}
        if compared is not None:
            spreads |= {"fell": compared.fell, "behind": compared.behind}
        for name, spread in spreads.items():
            row |= {f"{name}_{one}": getattr(spread, one, None) for one in STATISTICS}
        rows.append(row | dict(group.moved))
    return pd.DataFrame(map(for_spreadsheet, rows), dtype=object).to_csv(index=False)


def runs_csv(study: Study) -> str:
    """A row for each finished run: the name of its folder, settings, seed and measures."""
    rows = []
    for group in study.groups:
        for run, values in zip(group.runs, group.values.to_dict("records"), strict=True):
            known = {"run": run.folder.name, SEED: run.summary["seed"]}
            known |= {VERSION: version_of(run), FIXED: json.dumps(fixed_settings(run, study.plan))}
            rows.append({**group.moved, **group.settings, **known, **values})
    swept = [name for name in study.groups[0].settings if name != SEED]
    more = [*study.plan.settings, VERSION, *[FIXED] * bool(study.plan.fixed)]
    columns = list(dict.fromkeys(["run", *swept, SEED, *study.columns, *more]))
    return pd.DataFrame(map(for_spreadsheet, rows), columns=columns, dtype=object).to_csv(
        index=False
    )


def study_as_json(study: Study) -> dict[str, Any]:
    """What `dd-lightning report --json` prints of a study."""
    rows = []
    for group, compared in zip_longest(study.groups, compare(study)):
        spreads = {name: group.measures[name] for name in study.columns}
        row = {
            "settings": {name: group.settings[name] for name in study.swept},
            "moved": dict(group.moved),
            "runs": [str(run.folder) for run in group.runs],
            "seeds": [run.summary["seed"] for run in group.runs],
            "not_finished": group.unfinished,
            "measures": {name: one and asdict(one) for name, one in spreads.items()},
        }
        rows.append(row if compared is None else row | {"compared": asdict(compared)})
    target = {"target_loss": study.plan.target_loss} if TIME_TO_LOSS in study.columns else {}
    return {"swept": list(study.swept), "measures": list(study.columns), "rows": rows, **target}
