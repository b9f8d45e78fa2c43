"""The results and curves of a run or a sweep, as tidy tables for pandas."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd

from dd_lightning.experiment.settings.study import LOSS
from dd_lightning.lab.report.grouping import SEED, Grouping
from dd_lightning.lab.report.measures import MEASURES, OF_MERGES, StudyRun, measure_of
from dd_lightning.lab.report.stored_settings import class_name, given_values
from dd_lightning.lab.report.study import read_study, recorded_overrides
from dd_lightning.records import read_tape
from dd_lightning.records.points import Points
from dd_lightning.records.running_summary import read_record, read_results
from dd_lightning.records.summary import read_summary
from dd_lightning.records.tape import SUMMARY, TAPE, runs_in
from dd_lightning.settings.masking import mask
from dd_lightning.syncer.opening import open_run

POINT = ("name", "subset", "learner", "fragment", "step", "seconds", "tokens_merged", "value")


class Results(NamedTuple):
    """Two tables, which both begin with `run`, the settings that differ between runs, and `seed`.

    A setting that has the name of another column gets a prefix, as in `config.learner`.

    Attributes:
        runs: a row for each run, with its `status` and a column for each measure. Values have
            plain units: seconds, bytes, tokens, and shares from 0 to 1.
        curves: a row for each point of each curve. It has the curve's `name`, the `value`, and the
            run's `step`, `seconds` and `tokens_merged` at that point. `subset`, `learner` and
            `fragment` tell curves of one name apart, and are empty where they do not apply.
    """

    runs: pd.DataFrame
    curves: pd.DataFrame


def load_results(
    folder: str | os.PathLike[str], curves: str | Collection[str] | None = None
) -> Results:
    """Read a run, or all runs below a folder, including those that have not finished.

    Args:
        folder: the folder of a run or a sweep.
        curves: the names of the curves to keep, since a long run has millions of points. The
            default is all of them.

    Raises:
        SettingError: the folder holds no run.
    """
    root = Path(folder).expanduser().resolve()
    names = [curves] if isinstance(curves, str) else curves
    folders = sorted(runs_in(root), key=lambda path: (path.parent, len(path.name), path.name))
    runs = [_read_run(path) for path in folders]
    grouping = Grouping(runs)
    compared = _measures_of_study(runs)
    keys = []
    measures = []
    points: list[tuple[Any, ...]] = []
    for run in runs:
        label = root.name if run.folder == root else str(run.folder.relative_to(root))
        settings = {name: _cell(mask(grouping.value(run, name), name)) for name in grouping.swept}
        keys.append({"run": label, **settings, SEED: run.summary[SEED]})
        measures.append(_measures(run) | compared.get(run.folder, {}))
        points.extend((label, *point) for point in _points(run, names))
    index = pd.DataFrame(keys)
    values = pd.DataFrame(measures, dtype=float)
    taken = {*POINT, *values}  # `learner` is also a group of settings.
    index = index.rename(columns={name: f"config.{name}" for name in taken})
    measured = [name for name in values if name == LOSS or values[name].notna().any()]
    return Results(
        index.assign(status=[run.summary["status"] for run in runs]).join(values[measured]),
        index.merge(pd.DataFrame(points, columns=["run", *POINT]).astype({"fragment": "Int64"})),
    )


def _cell(value: Any) -> Any:
    """Return a setting's value in a form by which pandas can group."""
    return str(class_name(value)) if isinstance(value, list | dict) else value


def _read_run(folder: Path) -> StudyRun:
    record = read_results(folder)
    summary = record.reader.summary()
    if record.end is None:
        summary["status"] = "unfinished"
    elif (folder / SUMMARY).is_file():  # It also has the traffic of a run's other syncers.
        summary = read_summary(folder)
    config = open_run(folder).settings or record.reader.config
    overrides = given_values(recorded_overrides(folder) or ())
    series = record.series.without_stops()
    return StudyRun(summary, series, folder=folder, config=config, given=overrides)


def _measures(run: StudyRun) -> dict[str, float | None]:
    metrics = [f"metrics.{name}" for name in run.summary["metrics"]]
    logged = [OF_MERGES + name for name in run.series.merges.merge_means]
    return {name: measure_of(name).of(run) for name in (LOSS, *metrics, *logged, *MEASURES)}


def _measures_of_study(runs: Sequence[StudyRun]) -> dict[Path, dict[str, float]]:
    """Return the report's numbers, some of which depend on other runs, as the speed-up does."""
    folders = [
        run.folder
        for run in runs
        if run.summary["status"] == "finished" and (run.folder / SUMMARY).is_file()
        if recorded_overrides(run.folder) is not None
    ]
    if not folders:
        return {}
    study = read_study(folders)
    return {
        run.folder: values | {"target_loss": study.plan.target_loss}
        for group in study.groups
        for run, values in zip(group.runs, group.values.to_dict("records"), strict=True)
    }


def _points(run: StudyRun, names: Collection[str] | None) -> Iterator[tuple[Any, ...]]:
    """Yield the columns of `POINT` for each point of the run, in the order of time."""
    points = Points(thins=False)
    rows = {}  # The last checkpoint may be evaluated twice, and the later value counts.
    pending = read_record(run.folder).new_evaluations(run.folder)
    for event in chain(read_tape(run.folder / TAPE), pending):
        added = points.of(event)
        tokens = points.record.series.run_steps.tokens_of(event)
        at_s = event.get("checkpoint_t_s")
        seconds = run.series.running_s(event["t_s"] if at_s is None else at_s)
        for point in added:
            if names is None or point.name in names:
                curve = (point.name, *map(point.context.get, ("subset", "learner", "fragment")))
                row = (*curve, point.run_step, seconds, tokens, point.value)
                rows[seconds, point.step, curve] = row
    return (rows[key] for key in sorted(rows, key=lambda key: key[0]))
