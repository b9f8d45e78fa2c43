"""A study's loss curves: mean and spread over seeds, against steps, tokens, time, bytes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from dd_lightning.experiment.settings.phases import phases_of
from dd_lightning.lab.report.figures import mark_phases
from dd_lightning.lab.report.measures import StudyRun
from dd_lightning.lab.report.study import Group, Study
from dd_lightning.lab.report.study_looks import DASHES, Looks, legend_above
from dd_lightning.lab.report.style import LINES, engineering, log_x_axis

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

AXES = {
    "steps": "steps",
    "tokens": "tokens merged",
    "seconds": "time (s)",
    "bytes": "bytes sent both ways",
}
MOST_SETS = 6  # validation sets that get a chart
LEAST_POINTS = 2  # beside the loss of the first weights
WIDE_RANGE = 20  # curves whose lengths differ by this factor get a logarithmic axis


class Curve(NamedTuple):
    """The mean validation loss of runs, and its sample standard deviation (0 for one run)."""

    x: np.ndarray
    mean: np.ndarray
    std: np.ndarray


def curve_of(group: Group, axis: str, validation_set: str | None = None) -> Curve | None:
    """Return the mean loss curve of a group's runs, or None if a run has too few evaluations.

    Runs are averaged at equal fractions of their length. So the curve ends at the table's mean
    loss, even if the seeds take different times.
    """
    runs = [_points(run, axis, validation_set) for run in group.runs]
    if not runs or any(len(points) < LEAST_POINTS for points in runs):
        return None
    shares = [points[:, 0] / points[-1, 0] for points in runs]
    grid = max(shares, key=lambda of_run: of_run[0])  # so that no run is extrapolated
    losses = np.array(
        [np.interp(grid, of_run, points[:, 1]) for of_run, points in zip(shares, runs, strict=True)]
    )
    length = np.mean([points[-1, 0] for points in runs])
    ddof = 1 if len(runs) > 1 else 0
    return Curve(grid * length, losses.mean(axis=0), losses.std(axis=0, ddof=ddof))


def _points(run: StudyRun, axis: str, validation_set: str | None = None) -> np.ndarray:
    """Return rows of x and loss. The untrained model is left out: it would flatten the rest."""
    series = run.series
    trained = [evaluation for evaluation in series.evaluated if evaluation.tokens]
    if validation_set is not None:
        losses = series.set_losses.get(validation_set, {})
        trained = [row._replace(loss=losses[row.at_s]) for row in trained if row.at_s in losses]
    xs = np.array([evaluation.at_s for evaluation in trained])
    if axis == "steps":
        xs = np.array([series.evaluated_steps[evaluation.at_s] for evaluation in trained])
    elif axis == "tokens":
        xs = np.array([evaluation.tokens for evaluation in trained])
    elif axis == "bytes":
        xs = np.add(*series.traffic.sent(xs))
    kept: list[tuple[float, float]] = []
    for x, evaluation in zip(xs, trained, strict=True):
        while kept and kept[-1][0] >= x:  # a rollback has undone these
            kept.pop()
        if x > 0:
            kept.append((x, evaluation.loss))
    return np.array(kept)


class Chart(NamedTuple):
    """One panel of a figure of curves."""

    groups: Sequence[Group]
    axis: str
    title: str = ""
    validation_set: str | None = None


def draw_curves(study: Study) -> Figure | None:
    """Draw a chart for each of `study.curves`; None if no run has a curve.

    Where the dashes would be too many, each value of `study.lines` gets a column of charts.
    """
    shown = [group for group in study.groups if curve_of(group, "seconds")]
    if not shown or not study.plan.curves:
        return None
    looks = Looks(study)
    dashed = looks.further_settings([looks.method])
    kinds = {looks.label(group, dashed) for group in shown}
    is_crowded = len(kinds) > len(DASHES) or len(shown) > len(LINES) or study.plan.stored
    split_by = study.split_by
    if split_by == looks.method and len(kinds) <= len(DASHES):  # Methods belong side by side.
        split_by = next(iter(dashed), None)
    if not is_crowded or split_by is None:
        charts = [Chart(shown, axis) for axis in study.plan.curves]
        return _draw_charts(looks, charts, min(2, len(charts)), dashed)
    columns: dict[str, list[Group]] = {}
    for group in shown:
        columns.setdefault(looks.label(group, [split_by]), []).append(group)
    charts = [
        Chart(groups, axis, "" if row else title)
        for row, axis in enumerate(study.plan.curves)
        for title, groups in columns.items()
    ]
    across = len(columns) if len(columns) > 1 else min(2, len(charts))
    return _draw_charts(looks, charts, across, looks.further_settings([looks.method, split_by]))


def draw_set_curves(study: Study) -> Figure | None:
    """Draw a chart for each validation set, against the first of `study.curves`."""
    runs = (run for group in study.groups for run in group.runs)
    names = list(dict.fromkeys(name for run in runs for name in run.series.set_losses))
    charts = [
        Chart(groups, axis, name, name)
        for axis in study.plan.curves[:1]
        for name in names[:MOST_SETS]
        if (groups := [group for group in study.groups if curve_of(group, axis, name)])
    ]
    if not charts:
        return None
    looks = Looks(study)
    across = 2 if len(charts) == 4 else min(3, len(charts))
    return _draw_charts(looks, charts, across, looks.further_settings([looks.method]))


def _draw_charts(
    looks: Looks, charts: Sequence[Chart], across: int, dashed: Sequence[str]
) -> Figure:
    from matplotlib.figure import Figure

    groups = [group for chart in charts for group in chart.groups]
    legend = looks.colour_legend(groups) | looks.dashes_legend(groups, dashed)
    down = -(-len(charts) // across)
    width = max(7.0, 4.6 * across)
    legend_rows = len(legend) * (0.9 + 0.1 * max(map(len, legend), default=0)) / width
    figure = Figure(figsize=(width, 0.4 + 3.3 * down + 0.3 * legend_rows))
    for index, chart in enumerate(charts):
        axes = figure.add_subplot(down, across, index + 1)
        _draw_chart(axes, looks, chart, dashed)
        axes.set_title(chart.title, size=14)
        axes.set_ylabel("" if index % across else "validation loss")
    legend_above(figure, legend)
    return figure


def _mark_shared_phases(axes: Axes, axis: str, runs: Sequence[StudyRun]) -> None:
    """Mark the phases that all of a chart's runs begin at the same step."""
    if not runs:
        return
    first, *others = (phases_of(run.config) for run in runs)
    steps = [{phase.step for phase in phases} for phases in others]
    shared = [phase for phase in first if all(phase.step in own for own in steps)]
    mark_phases(axes, axis, runs[0].series, shared)


def _draw_chart(axes: Axes, looks: Looks, chart: Chart, dashed: Sequence[str]) -> None:
    axis = chart.axis
    ends = []
    for group in chart.groups:
        if (curve := curve_of(group, axis, chart.validation_set)) is None:
            continue
        x, mean, std = curve
        look = looks.colour(group) | looks.dashes(group, dashed)
        axes.plot(
            x, mean, markersize=4 if len(x) < 30 else 0, label=looks.study.name_of(group), **look
        )
        axes.fill_between(x, mean - std, mean + std, color=look["color"], alpha=0.18, linewidth=0)
        ends.append(x[-1])
    if axis in ("steps", "tokens"):  # The runs pass the same phase at other times and bytes.
        _mark_shared_phases(axes, axis, [run for group in chart.groups for run in group.runs[:1]])
    is_simulated = axis == "seconds" and looks.study.is_simulated
    axes.set_xlabel(f"simulated {AXES[axis]}" if is_simulated else AXES[axis])
    low, high = axes.dataLim.intervaly
    if 0 < WIDE_RANGE * low < high:  # The ends of the curves would lie on each other.
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter("{x:g}")
    if ends and max(ends) > WIDE_RANGE * min(ends):
        log_x_axis(axes)
    else:
        axes.locator_params(axis="x", nbins=5)
        axes.xaxis.set_major_formatter("{x:g}" if axis == "seconds" else engineering())
