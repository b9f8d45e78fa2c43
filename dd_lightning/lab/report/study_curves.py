"""A study's loss curves: mean and spread over seeds, against steps, tokens, time, bytes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from dd_lightning.lab.report.measures import StudyRun
from dd_lightning.lab.report.study import Group, Study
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
DASHES = ("-", "--", ":")
LEAST_POINTS = 2  # beside the loss of the first weights
WIDE_RANGE = 20  # curves whose lengths differ by this factor get a logarithmic axis


class Curve(NamedTuple):
    """The mean validation loss of runs, and its sample standard deviation (0 for one run)."""

    x: np.ndarray
    mean: np.ndarray
    std: np.ndarray


def curve_of(group: Group, axis: str) -> Curve | None:
    """Return the mean loss curve of a group's runs, or None if a run has too few evaluations.

    Runs are averaged at equal fractions of their length. So the curve ends at the table's mean
    loss, even if the seeds take different times.
    """
    runs = [_points(run, axis) for run in group.runs]
    if not runs or any(len(points) < LEAST_POINTS for points in runs):
        return None
    shares = [points[:, 0] / points[-1, 0] for points in runs]
    grid = max(shares, key=lambda own: own[0])  # so that no run is extrapolated
    losses = np.array(
        [np.interp(grid, own, points[:, 1]) for own, points in zip(shares, runs, strict=True)]
    )
    length = np.mean([points[-1, 0] for points in runs])
    return Curve(grid * length, losses.mean(axis=0), losses.std(axis=0, ddof=int(len(runs) > 1)))


def _points(run: StudyRun, axis: str) -> np.ndarray:
    """Return rows of x and loss. The untrained model is left out: it would flatten the rest."""
    series = run.series
    trained = [one for one in series.evaluated if one.tokens]
    xs = np.array([one.at_s for one in trained])
    if axis == "steps":
        xs = np.array([series.evaluated_steps[one.at_s] for one in trained])
    elif axis == "tokens":
        xs = np.array([one.tokens for one in trained])
    elif axis == "bytes":
        xs = np.add(*series.sent(xs))
    kept: list[tuple[float, float]] = []
    for x, one in zip(xs, trained, strict=True):
        while kept and kept[-1][0] >= x:  # a rollback has undone these
            kept.pop()
        kept += [(x, one.loss)] if x > 0 else []
    return np.array(kept)


def draw_curves(study: Study) -> Figure | None:
    """Draw a chart for each of `study.curves`; None if no run has a curve.

    Where there are more groups than colours, each value of `study.lines` gets a column of charts.
    """
    from matplotlib.figure import Figure

    shown, names = [one for one in study.groups if curve_of(one, "seconds")], study.plan.curves
    if not shown or not names:
        return None
    columns, without = {"": shown}, []
    if study.split_by and (len(shown) > len(LINES) or study.plan.stored):
        columns, without = study.panels(shown), [study.split_by]
    labels = list(dict.fromkeys(study.name_of(group, without) for group in shown))
    charts = [(name, title) for name in names for title in columns]
    across = len(columns) if len(columns) > 1 else min(2, len(names))
    down, width = -(-len(charts) // across), max(7.0, 4.6 * across)
    legend_columns = max(1, int(width / (0.9 + 0.1 * max(map(len, labels)))))
    figure = Figure(figsize=(width, 0.4 + 3.3 * down + 0.3 * len(labels) / legend_columns))
    legend: dict = {}
    for index, (name, title) in enumerate(charts):
        axes = figure.add_subplot(down, across, index + 1)
        _draw_chart(
            axes, {study.name_of(one, without): one for one in columns[title]}, name, labels
        )
        axes.set_title(title if index < across else "", size=14)
        axes.set_ylabel("" if index % across else "validation loss")
        legend |= {str(line.get_label()): line for line in axes.lines}
    figure.legend(legend.values(), legend, loc="outside upper center", ncols=legend_columns)
    return figure


def _draw_chart(axes: Axes, groups: dict[str, Group], axis: str, labels: Sequence[str]) -> None:
    ends = []
    for label, group in groups.items():
        if (curve := curve_of(group, axis)) is None:
            continue
        turn, number = divmod(labels.index(label), len(LINES))
        (colour, marker), dashes = LINES[number], DASHES[turn % len(DASHES)]
        x, mean, std = curve
        size = 4 if len(x) < 30 else 0
        axes.plot(x, mean, dashes, color=colour, marker=marker, markersize=size, label=label)
        axes.fill_between(x, mean - std, mean + std, color=colour, alpha=0.18, linewidth=0)
        ends.append(x[-1])
    axes.set_xlabel(AXES[axis])
    if ends and max(ends) > WIDE_RANGE * min(ends):
        log_x_axis(axes)
    else:
        axes.locator_params(axis="x", nbins=5)
        axes.xaxis.set_major_formatter("{x:g}" if axis == "seconds" else engineering())
