"""The figures of one run, drawn by matplotlib from a `Series`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import cycle, zip_longest
from operator import itemgetter
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

from dd_lightning.experiment.settings.phases import Phase
from dd_lightning.lab.report import style
from dd_lightning.lab.report.style import draw_empty, engineering, new_figure, time_axis
from dd_lightning.records.points import site_of
from dd_lightning.records.quality import loss_text, metric_label, metric_text
from dd_lightning.records.series import AWAY, HANDING_IN, PAUSED, STEPPING, Series, Span
from dd_lightning.records.tokens import Tokens

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


def write_figures(
    folder: Path,
    series: Series,
    tokens: Tokens,
    summary: Mapping[str, Any],
    phases: Sequence[Phase] = (),
) -> list[Path]:
    """Write all figures of a run into `folder`; returns their paths."""
    folder.mkdir(parents=True, exist_ok=True)
    series = series.without_stops()
    with style.house_style():
        figures = {"metric": draw_metric(series)} if series.metric_at else {}
        figures |= {
            "loss_tokens": draw_loss(series, against_tokens=True),
            "loss_time": draw_loss(series, against_tokens=False),
            **({"loss_sets": draw_set_losses(series)} if series.set_losses else {}),
            "loss_train": draw_train_loss(series),
            "agreement": draw_agreement(series),
            "timeline": draw_timeline(series),
            "bytes_per_second": draw_bytes(series),
            "contributors": draw_contributors(series, summary["learners"]),
            "tokens_lost": draw_tokens(tokens, summary),
        }
        for name in figures.keys() & {"metric", "loss_tokens", "loss_sets", "loss_time"}:
            axis = "seconds" if name == "loss_time" else "tokens"
            mark_phases(figures[name].axes[0], axis, series, phases)
        if series.is_data_parallel:  # has no contributions
            del figures["contributors"], figures["agreement"]
        return [style.save_figure(one, folder / f"{name}.png") for name, one in figures.items()]


# --- Loss, bytes, contributors --------------------------------------------------------------------


def draw_loss(series: Series, against_tokens: bool) -> Figure:
    figure, (axes,) = new_figure()
    if against_tokens:
        points = [(one.tokens, one.loss) for one in series.evaluated if one.tokens is not None]
        axes.set_xlabel("tokens merged")
        axes.xaxis.set_major_formatter(engineering())
    else:
        points = [(one.at_s, one.loss) for one in series.evaluated]
        time_axis(axes, bool(series.stops), series.is_simulated)
    axes.set_ylabel("validation loss")
    if not points:
        draw_empty(axes, "no evaluation in the event log")
        return figure
    xs, ys = zip(*points, strict=True)
    drawn = sorted(points, key=itemgetter(0))
    axes.plot(
        *zip(*drawn, strict=True), color=style.BLUE, marker="o", markersize=6 if len(xs) < 60 else 0
    )
    place = {"xytext": (-4, 10), "textcoords": "offset points", "ha": "right"}
    axes.annotate(loss_text(ys[-1]), (xs[-1], ys[-1]), **place)
    if against_tokens:
        _mark_steps(axes, series)
    return figure


def _mark_steps(axes: Axes, series: Series) -> None:
    """Add an upper axis with the run's steps to a chart against tokens."""
    import numpy as np
    from matplotlib.ticker import MaxNLocator

    known = [row for row in series.evaluated if row.tokens is not None]
    places = sorted((series.evaluated_steps.get(row.at_s, 0), row.tokens) for row in known)
    steps, tokens = zip(*places, strict=True)
    if steps[0] < steps[-1]:
        marks = MaxNLocator(6, integer=True).tick_values(steps[0], steps[-1])
        marks = [mark for mark in marks if steps[0] <= mark <= steps[-1]]
        upper = axes.secondary_xaxis("top")
        upper.set_xticks(np.interp(marks, steps, tokens), [f"{mark:,.0f}" for mark in marks])
        upper.set_xlabel("steps")


def mark_phases(axes: Axes, axis: str, series: Series, phases: Sequence[Phase]) -> None:
    """Draw a named line where each phase begins, on a chart against steps, tokens or seconds."""
    import numpy as np

    steps = series.evaluated_steps
    places = sorted(
        (step, {"steps": step, "tokens": row.tokens, "seconds": row.at_s}[axis])
        for row in series.evaluated
        if row.tokens is not None and (step := steps.get(row.at_s)) is not None
    )
    for phase in phases:
        if places and places[0][0] < phase.step < places[-1][0]:
            x = np.interp(phase.step, *zip(*places, strict=True))
            axes.axvline(x, color=style.GREY, linestyle="--", zorder=1)
            beside = {"xytext": (4, -4), "textcoords": "offset points", "va": "top"}
            axes.annotate(phase.name, (x, 1), xycoords=("data", "axes fraction"), **beside)


def draw_set_losses(series: Series) -> Figure:
    """A curve for each validation set."""
    figure, (axes,) = new_figure()
    tokens = {row.at_s: row.tokens for row in series.evaluated if row.tokens is not None}
    looks = cycle((*line, dashes) for dashes in ("-", "--", ":") for line in style.LINES)
    for (name, losses), (colour, marker, dashes) in zip(
        series.set_losses.items(), looks, strict=False
    ):
        times = sorted(losses.keys() & tokens.keys(), key=tokens.__getitem__)
        look = {"color": colour, "marker": marker, "markersize": 6 if len(times) < 60 else 0}
        curve = [tokens[at_s] for at_s in times], [losses[at_s] for at_s in times]
        axes.plot(*curve, linestyle=dashes, label=_short(name), **look)
    axes.set_xlabel("tokens merged")
    axes.xaxis.set_major_formatter(engineering())
    axes.set_ylabel("validation loss")
    axes.legend(
        axes.lines,
        [line.get_label() for line in axes.lines],
        loc="center left",
        bbox_to_anchor=(1.0, 0.5),
    )
    return figure


def draw_metric(series: Series) -> Figure:
    figure, (axes,) = new_figure()
    name, values = series.metric or "", series.metric_at
    known = [one for one in series.evaluated if one.tokens is not None and one.at_s in values]
    points = sorted((one.tokens, values[one.at_s]) for one in known)
    look = {"color": style.GREEN, "marker": "o", "markersize": 6 if len(points) < 60 else 0}
    axes.plot(*zip(*points, strict=True), **look)
    axes.set_xlabel("tokens merged")
    axes.xaxis.set_major_formatter(engineering())
    axes.set_ylabel(metric_label(name))
    axes.yaxis.set_major_formatter(lambda value, _: metric_text(name, value))
    return figure


MOST_NAMED = 4  # curves, where there are more learners than colours
MOST_POINTS = 1000  # of a curve; more are drawn as means of their neighbours


def draw_train_loss(series: Series) -> Figure:
    """A curve for each learner. It is broken where the learner was lost."""
    import numpy as np

    figure, (axes,) = new_figure()
    time_axis(axes, bool(series.stops), series.is_simulated)
    axes.set_ylabel("training loss (mean of 20 steps)")
    if not series.train_losses:
        draw_empty(axes, "no training loss in the event log")
        return figure
    lanes, lines = series.lanes(), []
    names = [name for name in lanes if name in series.train_losses] or list(series.train_losses)
    named = names
    if len(names) > len(style.LINES):
        peaks = {name: _later_peak(series.train_losses[name]) for name in names}
        named = sorted(names, key=lambda name: -peaks[name])[:MOST_NAMED]
    others = [name for name in names if name not in named]
    for name, (colour, marker) in zip_longest(
        [*named, *others], style.LINES[: len(named)], fillvalue=(style.GREY, "")
    ):
        points = _means(series.train_losses[name], MOST_POINTS)
        gaps = [(one.began_s, np.nan) for one in lanes.get(name, ()) if one.state == AWAY]
        look = {"color": colour, "marker": marker, "markersize": 4 if len(points) < 60 else 0}
        look |= {"linewidth": 1.5, "zorder": 3} if name in named else {"linewidth": 0.6}
        lines += axes.plot(*zip(*sorted([*points, *gaps]), strict=True), **look)
    sites = {name: site_of(series.config, name) for name in named}
    labels = [
        f"{name}: {_short(site)}" if site else f"learner {_short(name)}"
        for name, site in sites.items()
    ]
    labels += [f"{len(others)} others"] if others else []
    if series.merges.has_forgotten:  # their own curves are gone, and with them the run's beginning
        mean = sorted(_means(series.mean_train_loss, MOST_POINTS))
        lines[:0] = axes.plot(*zip(*mean, strict=True), color=style.INK, linewidth=2, zorder=4)
        labels.insert(0, "mean of all")
    place = {"loc": "center left", "bbox_to_anchor": (1.0, 0.5)}
    axes.legend(lines[: len(labels)], labels, title="highest losses" if others else None, **place)
    low, high = axes.dataLim.intervaly
    if 0 < 100 * low < high:
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter("{x:g}")
    return figure


def _later_peak(points: Sequence[tuple[float, float]]) -> float:
    """Return the highest loss after the first quarter, in which everybody's is high."""
    return max(loss for _, loss in points[len(points) // 4 :])


def _short(name: str) -> str:
    """Shorten a learner's name in the middle: those of one site often differ only at the end."""
    return name if len(name) <= 14 else f"{name[:7]}…{name[-6:]}"


def _name_learners(axes: Axes, names: Sequence[str]) -> None:
    """Label the rows of a figure that has one for each learner, top down."""
    every = -(-len(names) // MOST_LANES)
    size = 14 if len(names) <= 12 else 11
    axes.set_yticks(range(0, len(names), every), [*map(_short, names[::every])], fontsize=size)
    axes.set_ylim(len(names) - 0.4, -0.6)
    axes.set_ylabel("learner" if every == 1 else f"learner (1 in {every} is named)")


def _rows_height(learners: int) -> float:
    """Return the inches that a row for each learner takes."""
    return max(1.2, 0.42 * min(learners, 12), 0.2 * min(learners, MOST_LANES))


def draw_agreement(series: Series) -> Figure:
    """A dot for each merge of several contributions, and their mean over time."""
    figure, (axes,) = new_figure()
    time_axis(axes, bool(series.stops), series.is_simulated)
    axes.set_ylabel("agreement (1: same direction)")
    if not series.merges.agreements:
        draw_empty(axes, "no merge had two contributions")
        return figure
    points = series.merges.agreements
    dots = points[:: -(-len(points) // (2 * MOST_POINTS))]
    look = {"color": style.GREY, "markersize": 5, "alpha": 0.5, "label": "one merge"}
    axes.plot(*zip(*dots, strict=True), "o", **look)
    axes.plot(*zip(*_means(points, 20), strict=True), color=style.BLUE, linewidth=2.5, label="mean")
    axes.set_ylim(0, 1.05)
    axes.legend(loc="lower left", ncols=2)
    return figure


def _means(points: Sequence[tuple[float, float]], most: int) -> list[tuple[float, float]]:
    """At most so many points, each the mean of some that follow each other."""
    size = -(-len(points) // most)
    groups = (points[start : start + size] for start in range(0, len(points), size))
    return [(fmean(x for x, _ in group), fmean(y for _, y in group)) for group in groups]


def draw_bytes(series: Series) -> Figure:
    """Bytes per second of all learners together."""
    figure, (axes,) = new_figure()
    time_axis(axes, bool(series.stops), series.is_simulated)
    axes.set_ylabel("bytes per second")
    axes.yaxis.set_major_formatter(engineering("B/s"))
    if not series.traffic.transfers:
        draw_empty(axes, "no bytes in the event log")
        return figure
    edges, up, down = series.traffic.byte_rates()
    axes.stairs(up, edges, color=style.BLUE, linewidth=2.5, label="all learners, up")
    # dashed: where both are equal, the line below shows through
    axes.stairs(down, edges, color=style.ORANGE, linestyle="--", linewidth=2.5, label="down")
    axes.set_ylim(bottom=0, top=1.25 * max(*up, *down))
    axes.legend(loc="upper right", ncols=2)
    return figure


def draw_contributors(series: Series, num_learners: int) -> Figure:
    """A dot for each merge, and a running mean."""
    import numpy as np

    figure, (axes,) = new_figure()
    time_axis(axes, bool(series.stops), series.is_simulated)
    axes.set_ylabel("contributors of a merge")
    if not series.merges.contributors:
        draw_empty(axes, "no merge in the event log")
        return figure
    times, counts = zip(*series.merges.contributors, strict=True)
    thin = series.merges.contributors.stride
    label = "one merge" if thin == 1 else f"one merge (1 in {thin} shown)"
    dots = {"color": style.GREY, "markersize": 5, "alpha": 0.5, "label": label}
    axes.plot(times, counts, "o", **dots)
    width = max(1, len(times) // 20)
    mean = np.convolve(counts, np.full(width, 1 / width), mode="valid")
    axes.plot(times[width - 1 :], mean, color=style.BLUE, linewidth=2.5, label=f"mean of {width}")
    axes.axhline(num_learners, color=style.ORANGE, linestyle="--", label="learners planned")
    axes.set_ylim(0, 1.3 * max(num_learners, *counts))
    axes.yaxis.get_major_locator().set_params(integer=True)
    axes.legend(loc="upper right", ncols=3)
    return figure


# --- The timeline ---------------------------------------------------------------------------------

LANE_COLOURS = {
    STEPPING: style.SKY,
    PAUSED: style.YELLOW,
    HANDING_IN: style.GREEN,
    AWAY: style.RED,
}
MOST_LANES = 48  # learners that are named; with more, the lanes get thinner
MOST_MARKS = 120  # faults that are marked one by one; more would be a grey bar
MOST_BARS = 600  # merges whose duration is drawn


def draw_timeline(series: Series) -> Figure:
    """What each learner did; below it how long rounds took, and the versions of the parameters.

    Of a data-parallel run the steps are shown instead of rounds.
    """
    lanes = series.lanes()
    tall = _rows_height(len(lanes))
    figure, (top, middle, bottom) = new_figure((tall, 1.5, 1.3), height=tall + 4.6)
    _draw_lanes(top, lanes, series)
    middle.set_ylabel("step (s)" if series.is_data_parallel else "round (s)")
    bottom.set_ylabel("steps" if series.is_data_parallel else "global version")
    if series.merges.durations:
        parts = ("opening to quorum", "grace")
        if series.is_data_parallel:
            parts = ("slowest member computes", "all-reduce")
        _draw_durations(middle, series.merges.durations, *parts)
        _draw_versions(bottom, series.merges.versions)
    else:
        draw_empty(middle, "no merge")
        draw_empty(bottom, "version 0")
    time_axis(bottom, bool(series.stops), series.is_simulated)
    for axes in (top, middle):
        axes.tick_params(axis="x", labelbottom=False)
    figure.align_ylabels()
    return figure


def _draw_lanes(axes: Axes, lanes: Mapping[str, Sequence[Span]], series: Series) -> None:
    if not lanes:
        draw_empty(axes, "no learner came")
        return
    every = series.merges.marked_every
    for row, (learner, lane) in enumerate(lanes.items()):
        for state, colour in LANE_COLOURS.items():
            thinnest = series.end_s / 250 if state == AWAY else 0.0  # short absences must be seen
            spans = [
                (one.began_s, max(thinnest, one.ended_s - one.began_s))
                for one in lane
                if one.state == state
            ]
            axes.broken_barh(spans, (row - 0.36, 0.72), color=colour, linewidth=0)
        times = [at_s for at_s, _ in series.merges.contributed[learner]]
        axes.vlines(times, row - 0.22, row + 0.22, color=style.INK, linewidth=1.2)
    for state in {one.state: None for lane in lanes.values() for one in lane}:
        label = "offline" if state == AWAY else state
        axes.broken_barh([], (0, 0), color=LANE_COLOURS[state], label=label)
    if any(series.merges.contributed.values()):
        label = "contribution" if every == 1 else f"contribution (1 round in {every})"
        axes.plot([], [], "|", markersize=12, markeredgewidth=1.5, color=style.INK, label=label)
    _draw_faults(axes, list(lanes), series)
    _name_learners(axes, list(lanes))
    axes.grid(visible=False)
    if axes.get_legend_handles_labels()[0]:
        place = {"loc": "lower center", "bbox_to_anchor": (0.5, 1.0)}
        axes.legend(**place, ncols=3, columnspacing=1.0, handlelength=1.2)


def _draw_faults(axes: Axes, learners: Sequence[str], series: Series) -> None:
    """A mark in the learner's lane; a line through all lanes for faults of the syncer."""
    happened = series.faults.happened()[:MOST_MARKS]
    clock = series.running_s
    marks = [
        (clock(one.at_s), learners.index(one.target)) for one in happened if one.target in learners
    ]
    if marks:
        times, rows = zip(*marks, strict=True)
        look = {"markersize": 12, "color": style.PURPLE, "markeredgecolor": style.INK}
        axes.plot(times, rows, "X", label="fault", clip_on=False, **look)
    across = [one.at_s for one in happened if one.target not in learners]
    for index, at_s in enumerate(across):
        label = None if index or marks else "fault"
        axes.axvline(clock(at_s), color=style.PURPLE, linestyle="--", linewidth=2, label=label)
    for index, at_s in enumerate(series.faults.restarts[:MOST_MARKS]):
        label = None if index else "syncer restarts"
        axes.axvline(clock(at_s), color=style.ORANGE, linestyle=":", linewidth=2, label=label)
    for index, at_s in enumerate(series.faults.rollbacks[:MOST_MARKS]):
        label = None if index else "rollback"
        axes.axvline(clock(at_s), color=style.BROWN, linestyle="-.", linewidth=2, label=label)
    for index, (at_s, _) in enumerate(series.stops[:MOST_MARKS]):
        axes.axvline(clock(at_s), color=style.GREY, zorder=1, label=None if index else "pause")


def _draw_durations(
    axes: Axes, merges: Sequence[tuple[float, ...]], first: str, second: str
) -> None:
    """The two parts of each merge's duration on top of each other.

    Of more than `MOST_BARS` the longest one of each of as many groups.
    """
    size = -(-len(merges) // MOST_BARS)
    groups = (merges[start : start + size] for start in range(0, len(merges), size))
    shown = [max(group, key=lambda one: sum(one[1:])) for group in groups]
    times, below, _ = zip(*shown, strict=True)
    total = [first_s + second_s for _, first_s, second_s in shown]
    axes.vlines(times, 0, below, color=style.BLUE, linewidth=1.5, label=first)
    axes.vlines(times, below, total, color=style.ORANGE, linewidth=1.5, label=second)
    axes.set_ylim(0, 1.45 * max(*total, 1e-3))
    axes.legend(loc="upper right", ncols=2)


def _draw_versions(axes: Axes, versions: Sequence[tuple[float, int, int]]) -> None:
    """Highest and lowest version among the fragments."""
    times, low, high = zip((0.0, 0, 0), *versions, strict=True)
    axes.step(times, high, where="post", color=style.BLUE, label="newest fragment")
    if low != high:
        axes.step(times, low, where="post", color=style.ORANGE, label="oldest fragment")
        axes.legend(loc="upper left", ncols=2)
    axes.set_ylim(0, 1.5 * max(high))  # room for the legend


# --- Where the tokens went ------------------------------------------------------------------------

CAUSE_COLOURS = {
    "overlap": style.YELLOW,
    "absent": style.ORANGE,
    "mixed": style.PURPLE,
    "rollback": style.GREEN,
    "dead": style.RED,
    "unsent": style.BROWN,
    "unrecorded": style.SKY,
}
PART_COLOURS = {
    "merged": style.BLUE,
    "pending": style.GREY,
    **CAUSE_COLOURS,
    "other": style.BLACK,  # lost by causes that are not on the tape
}
THINNEST = 0.2  # percent; a thinner part of a bar cannot be seen


def draw_tokens(tokens: Tokens, summary: Mapping[str, Any]) -> Figure:
    """A bar for each learner, in percent of the tokens that it processed."""
    learners = {name: one for name, one in summary["per_learner"].items() if one["tokens"]}
    figure, (axes,) = new_figure(height=_rows_height(len(learners)) + 1.5)
    axes.set_xlabel("% of tokens processed")
    if not learners:
        draw_empty(axes, "no tokens in the event log")
        return figure
    parts = [token_parts(name, one, tokens) for name, one in learners.items()]
    places, bottoms = range(len(learners)), [0.0] * len(learners)
    for kind, colour in PART_COLOURS.items():
        heights = [one[kind] for one in parts]
        if max(heights) < THINNEST:
            continue
        label = kind if kind in ("merged", "pending") else f"lost: {kind}"
        axes.barh(places, heights, left=bottoms, color=colour, height=0.7, label=label)
        bottoms = [bottom + height for bottom, height in zip(bottoms, heights, strict=True)]
    _name_learners(axes, list(learners))
    axes.set_xlim(0, 100)
    axes.grid(visible=False, axis="y")
    axes.legend(loc="center left", bbox_to_anchor=(1.0, 0.5))
    return figure


def token_parts(name: str, learner: Mapping[str, Any], tokens: Tokens) -> dict[str, float]:
    """Percent of a learner's tokens for each of `PART_COLOURS`; `learner` is of the summary."""
    causes = tokens.lost_by_cause.get(name, {})
    lost = {cause: causes.get(cause, 0) / tokens.scale for cause in CAUSE_COLOURS}
    if (told := sum(lost.values())) > learner["tokens_lost"]:  # a restart has undone some losses
        lost = {cause: count * learner["tokens_lost"] / told for cause, count in lost.items()}
    lost["other"] = max(0.0, learner["tokens_lost"] - sum(lost.values()))
    counts = {"merged": learner["tokens_merged"], "pending": learner["tokens_pending"], **lost}
    return {kind: 100.0 * count / learner["tokens"] for kind, count in counts.items()}
