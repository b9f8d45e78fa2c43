"""The report of a study: figures, and a page with its question, notes and table."""

from __future__ import annotations

import csv
import itertools
import math
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dd_lightning.errors import SettingError, some_names
from dd_lightning.experiment.run_files import SPANS
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.study import LOSS
from dd_lightning.files import write_atomically
from dd_lightning.lab.report import style
from dd_lightning.lab.report.latex import latex_table
from dd_lightning.lab.report.measures import COSTS, MEASURES, StudyRun, measure_of
from dd_lightning.lab.report.page import render_page
from dd_lightning.lab.report.stored_settings import short
from dd_lightning.lab.report.study import (
    Group,
    Study,
    groups_csv,
    markdown,
    read_study,
    runs_csv,
    study_as_json,
    table_of,
)
from dd_lightning.lab.report.study_curves import WIDE_RANGE, draw_curves, draw_set_curves
from dd_lightning.lab.report.study_looks import Looks, legend_above
from dd_lightning.lab.report.study_notes import study_notes, study_question
from dd_lightning.lab.report.style import new_figure, time_axis
from dd_lightning.records.tape import FIGURES, read_events

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

TITLES = {  # of the figures, by the names of their files
    "study": "Final results: means, and a pale mark for each seed",
    "pareto": "What a loss costs",
    "curves": "Validation loss during training: mean and standard deviation over seeds",
    "sets": "Validation loss of each set",
    "timeline": "Who computes, waits and sends",
}

FIRST_FILE = "study_runs.csv"  # A report writes it first, so it vouches for the other files.
DRAWN = ("study", "curves", "sets", "pareto", "timeline")
SUFFIXES = ("png", "svg", "pdf")


@dataclass(frozen=True, slots=True)
class StudyReport:
    """What was written, and the same to print."""

    table: str
    json: dict[str, Any]
    files: tuple[Path, ...]
    rows: Sequence[Mapping[str, str]] = ()  # the cells of `table`, by the titles of its columns


def report_study(
    folder: Path, runs: Sequence[Path], changes: Mapping[str, Any] | None = None
) -> StudyReport:
    """Write `study.html`, the table as Markdown, CSV and LaTeX, and `figures/` into `folder`.

    Args:
        changes: settings of `study` that replace the stored ones.

    Raises:
        ValueError: the settings of a run were not recorded, or `study` in its configuration is
            wrong.
        ImportError: matplotlib is missing. The tables are written before.
    """
    study = read_study(runs, changes)
    rows, notes = table_of(study), study_notes(study)
    table = markdown(rows)
    _check_unused(folder)
    texts = {FIRST_FILE: runs_csv(study), "study.md": table, "study.csv": groups_csv(study)}
    texts["study.md"] += "".join(f"\n{note}\n" for note in notes)
    texts["study.tex"] = latex_table(rows, len(study.swept), notes)
    for name, text in texts.items():
        write_atomically(folder / name, text)
    (folder / FIGURES).mkdir(exist_ok=True)
    draw = {
        "study": draw_ranking if _is_ranking(study) else draw_measures,
        "curves": draw_curves,
        "sets": draw_set_curves,
        "pareto": draw_pareto,
        "timeline": draw_timeline,
    }
    with style.house_style():
        drawn = {name: figure(study) for name, figure in draw.items()}
        for name, suffix in itertools.product(DRAWN, SUFFIXES):
            if drawn[name] is None:  # an earlier report may have drawn it
                (folder / FIGURES / f"{name}.{suffix}").unlink(missing_ok=True)
        figures = [
            style.save_figure(figure, folder / FIGURES / f"{name}.png", pdf=True)
            for name, figure in drawn.items()
            if figure is not None  # it would show nothing
        ]
    write_atomically(folder / "study.html", render_study(study, folder, figures))
    files = (*(folder / name for name in ("study.html", *texts)), *figures)
    return StudyReport(table, study_as_json(study) | {"notes": notes}, files, rows)


def _check_unused(folder: Path) -> None:
    """Refuse a folder without an earlier report, in which one would overwrite a file."""
    names = [f"study.{suffix}" for suffix in ("html", "md", "csv", "tex")]
    names += [f"{FIGURES}/{name}.{suffix}" for name in DRAWN for suffix in SUFFIXES]
    found = [name for name in names if (folder / name).exists()]
    if found and not (folder / FIRST_FILE).exists():
        raise SettingError(
            f"the report of {folder} would overwrite {some_names(found)}, which no report has "
            "written. Move them away."
        )


# --- study.png: measures against what was swept ---------------------------------------------------


AXIS_LETTERS = 30  # that fit beside a chart in one line


def draw_measures(study: Study) -> Figure:
    """A panel for each measure that the plan names."""
    from matplotlib.figure import Figure

    drawn = study.plan.drawn
    figure = Figure(figsize=(max(8.0, 5.8 * len(drawn)), 4.2))
    panels = figure.subplots(1, len(drawn), squeeze=False, gridspec_kw={"wspace": 0.06})[0]
    looks = Looks(study)
    dashed = looks.further_settings([looks.method, study.x])
    for panel, name in zip(panels, drawn, strict=True):
        _draw_measure(panel, looks, name, dashed)
    colours = {} if looks.method == study.x else looks.colour_legend(study.groups)
    legend_above(figure, colours | looks.dashes_legend(study.groups, dashed))
    return figure


def _draw_measure(axes: Axes, looks: Looks, name: str, dashed: Sequence[str]) -> None:
    """A small dot for each run, and a line through the means of its groups."""
    study = looks.study
    measure = measure_of(name)
    axes.set_ylabel(textwrap.fill(study.title_of(name), AXIS_LETTERS))
    axes.set_xlabel(study.plan.x_label or _axis_label(study.x or "run"))
    values = list(dict.fromkeys(_x_of(study, group) for group in study.groups))
    if all(isinstance(value, int | float) for value in values):
        values.sort()
    is_numeric = study.x is not None and study.is_number(study.x)
    of_lines = [setting for setting in (looks.method, *dashed) if setting and setting != study.x]
    lines: dict[str, list[Group]] = {}
    for group in study.groups:
        lines.setdefault(looks.label(group, of_lines), []).append(group)
    for line, groups in lines.items():
        means = []
        for group in groups:
            x = _x_of(study, group) if is_numeric else values.index(_x_of(study, group))
            dots = measure.scale * group.values[name].dropna()
            look = looks.colour(group) | {"linestyle": "none", "zorder": 3}
            axes.plot([x] * len(dots), dots, alpha=0.45, markersize=6, **look)
            if len(dots):
                axes.plot(x, dots.mean(), markersize=10, **look)
                means.append((x, dots.mean()))
        look = looks.dashes(groups[0], dashed)
        # A line that leads from one method to another has the colour of neither.
        look["color"] = style.GREY if looks.method == study.x else looks.colour(groups[0])["color"]
        xs, ys = zip(*sorted(means), strict=True) if means else ((), ())
        axes.plot(xs, ys, label=line or None, **look)
    if is_numeric:
        _number_axis(axes, values)
    else:
        words = [str(value).replace("_", " ") for value in values]
        wrapped = [
            textwrap.fill(word, max(8, 45 // len(words)), break_long_words=False) for word in words
        ]
        axes.set_xticks(range(len(values)), wrapped)
        axes.set_xlim(-0.5, len(values) - 0.5)


LEAST_TICK_GAP = 0.1  # of the axis; the labels of closer values would overlap


def _number_axis(axes: Axes, values: Sequence[float]) -> None:
    """Scale the axis for these rising values, and mark each of them if their labels have room."""
    places = values
    if 0 < WIDE_RANGE * values[0] < values[-1]:
        style.log_x_axis(axes)
        axes.set_xlabel(f"{axes.get_xlabel()}, log scale")
        axes.xaxis.set_major_formatter("{x:g}")
        places = [math.log(value) for value in values]
    least_gap = LEAST_TICK_GAP * (places[-1] - places[0])
    if all(after - before >= least_gap for before, after in itertools.pairwise(places)):
        axes.set_xticks(values, [f"{value:g}" for value in values])


WIDEST_FROM_ZERO = 10_000  # of a linear axis, whose longer labels would overlap
MOST_WORDS, MOST_LETTERS = 5, 60  # that fit side by side below a chart


def _is_ranking(study: Study) -> bool:
    """Whether `x` has more words than a horizontal axis has room for."""
    words = {x for group in study.groups if isinstance(x := _x_of(study, group), str)}
    is_wide = len(words) * max(map(len, words), default=0) > MOST_LETTERS
    return len(words) > MOST_WORDS or is_wide or bool(words and study.plan.stored)


def draw_ranking(study: Study) -> Figure:
    """A row for each value of `x`, by rising first measure, and a panel for each measure."""
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    drawn, lines = study.plan.drawn, study.panels()
    looks = Looks(study)
    named = {group: study.name_of(group, [study.split_by]) for group in study.groups}
    legend = {}

    def first_measure(group: Group) -> float:
        return spread.mean if (spread := group.measures[drawn[0]]) else float("inf")

    ranked = [one for groups in lines.values() for one in sorted(groups, key=first_measure)]
    names = list(dict.fromkeys(named[group] for group in ranked))
    width = 0.8 + 0.12 * max(map(len, names)) + 3.2 * max(2, len(drawn))
    figure = Figure(figsize=(width, 1.6 + 0.45 * len(names)))
    panels = figure.subplots(1, len(drawn), sharey=True, squeeze=False)[0]
    for axes, name in zip(panels, drawn, strict=True):
        measure = measure_of(name)
        for index, (line, groups) in enumerate(lines.items()):
            marker = MARKERS[index % len(MARKERS)]
            shift = 0.6 * ((index + 0.5) / len(lines) - 0.5)
            for group in groups:
                place = names.index(named[group]) + shift
                dots = measure.scale * group.values[name]
                colour = looks.colour(group)["color"]
                axes.plot(dots, [place] * len(dots), "|", color=colour, alpha=0.5, markersize=9)
                axes.plot(dots.mean(), place, marker, color=colour, markersize=7)
            shared = (
                looks.colour(groups[0])["color"] if looks.method == study.split_by else style.GREY
            )
            legend[line] = Line2D([], [], color=shared, marker=marker, linestyle="none")
        axes.set_xlabel(study.title_of(name))
        if 0 < WIDE_RANGE * axes.dataLim.x0 < axes.dataLim.x1:
            style.log_x_axis(axes)
        elif axes.dataLim.x0 == 0 and axes.dataLim.x1 > WIDEST_FROM_ZERO:
            axes.set_xscale("symlog")  # One machine sends nothing, which no logarithm can show.
            axes.set_xlim(left=-0.5)
            axes.xaxis.get_major_locator().set_params(numticks=4)
            axes.xaxis.set_major_formatter(style.engineering())
    panels[0].set_yticks(range(len(names)), names)
    panels[0].set_ylim(len(names) - 0.5, -0.5)
    panels[0].set_ylabel(study.plan.x_label)
    if len(lines) > 1:
        legend_above(figure, legend)
    return figure


def _x_of(study: Study, group: Group) -> Any:
    value = group.settings[study.x] if study.x else ""
    return value if isinstance(value, int | float) else str(study.label_of(value, study.x))


def _axis_label(setting: str) -> str:
    """`delay_ms` as `delay (ms)`."""
    words = short(setting)
    words = {"rtt_ms": "round-trip time_ms", "mbit_s": "bandwidth_mbit_s"}.get(words, words)
    for ending, unit in (("_ms", "ms"), ("_mbit_s", "Mbit/s"), ("_s", "s")):
        if words.endswith(ending):
            return f"{words.removesuffix(ending).replace('_', ' ')} ({unit})"
    return words.replace("_", " ")


# --- pareto.png: what a low loss costs in time and bytes, and how many faults it withstood --------

MORE_IS_BETTER = ("faults",)
MARKERS = "os^DvPX"  # of the settings beside the method; further ones are dots without a name


@dataclass(frozen=True, slots=True)
class Point:
    """A group by its means."""

    group: Group
    cost: float
    loss: float


def points(study: Study, cost: str) -> list[Point]:
    """The groups for which both loss and cost were measured."""
    found = []
    for group in study.groups:
        own, loss = group.measures[cost], group.measures[LOSS]
        if own is not None and loss is not None:
            found.append(Point(group, own.mean * MEASURES[cost].scale, loss.mean))
    return found


def front(found: Sequence[Point], cost: str) -> list[Point]:
    """The Pareto front: points that no other point beats in loss and cost, by rising cost."""
    sign = -1.0 if cost in MORE_IS_BETTER else 1.0
    best: list[Point] = []
    for point in sorted(found, key=lambda one: (sign * one.cost, one.loss)):
        if not best or point.loss < best[-1].loss:
            best.append(point)
    return best[:: int(sign)]


def costs_of(study: Study) -> list[str]:
    """The costs that differ between groups; the others compare nothing."""
    return [cost for cost in COSTS if len({point.cost for point in points(study, cost)}) > 1]


def draw_pareto(study: Study) -> Figure | None:
    """A panel for each cost; None if no cost differs, or the settings are too many to tell apart.

    Colours and shapes name the points, since labels beside close points would cover each other.
    """
    from matplotlib.lines import Line2D

    costs = costs_of(study)
    if not costs or _is_ranking(study):
        return None
    figure, panels = new_figure((1.0,) * len(costs), 1.0 + 3.4 * len(costs), same_x=False)
    looks = Looks(study)
    shaped = looks.further_settings([looks.method])
    best = [point.group for cost in costs for point in front(points(study, cost), cost)]
    labels = dict.fromkeys(looks.label(group, shaped) for group in study.groups)
    if len(labels) > len(MARKERS):
        labels = dict.fromkeys(looks.label(group, shaped) for group in best)
    markers = dict(zip(labels, MARKERS, strict=False))
    styles = {
        group: looks.colour(group) | {"marker": markers.get(looks.label(group, shaped), ".")}
        for group in study.groups
    }
    for axes, cost in zip(panels, costs, strict=True):
        _draw_front(axes, study, cost, styles)
    legend = {
        looks.method_of(group): Line2D([], [], color=styles[group]["color"], linewidth=6)
        for group in study.groups
    }
    for label, marker in markers.items() if shaped else ():
        look = {"color": style.GREY, "marker": marker, "markersize": 8, "linestyle": "none"}
        legend[label] = Line2D([], [], **look)
    legend["Pareto front"] = Line2D([], [], color=style.GREY, linestyle="--")
    legend_above(figure, legend)
    return figure


def _draw_front(
    axes: Axes, study: Study, cost: str, styles: Mapping[Group, Mapping[str, str]]
) -> None:
    found = points(study, cost)
    best = front(found, cost)
    axes.step(
        [point.cost for point in best],
        [point.loss for point in best],
        where="pre" if cost in MORE_IS_BETTER else "post",
        color=style.GREY,
        linestyle="--",
        zorder=1,
    )
    for point in found:
        colour = styles[point.group]["color"]
        spread = point.group.measures[LOSS]
        axes.errorbar(
            point.cost,
            point.loss,
            yerr=(spread and spread.std) or 0.0,
            color=colour,
            marker=styles[point.group]["marker"],
            markersize=10 if point in best else 7,
            markeredgecolor=style.INK if point in best else colour,
            linestyle="none",
        )
    axes.set_xlabel(study.title_of(cost) + (", of a run" if cost != "seconds" else ""))
    axes.set_ylabel("validation loss")
    axes.margins(x=0.08, y=0.1)


# --- timeline.png: who computes, waits and sends --------------------------------------------------

TALL, THIN = 0.5, 0.2  # heights of bars: computing or waiting, and sending below
Bars = dict[str, list[tuple[float, float]]]  # by learner: began, lasted (s)


def draw_timeline(study: Study) -> Figure | None:
    """The first run of each group, between two moments of the plan; None where it has none."""
    if study.plan.timeline is None:
        return None
    groups = [group for group in study.groups if group.runs and not group.is_stored]
    figure, panels = new_figure((1.0,) * len(groups), height=1.2 + 1.9 * len(groups))
    for panel, group in zip(panels, groups, strict=True):
        _draw_lanes(panel, *read_work(group.runs[0]))
        panel.set_title(str(_x_of(study, group)).replace("_", " "), loc="left", size=14)
    panels[0].set_xlim(*study.plan.timeline)
    time_axis(panels[-1], is_simulated=study.is_simulated)
    handles, labels = panels[0].get_legend_handles_labels()
    legend_above(figure, dict(zip(labels, handles, strict=True)))
    return figure


def read_work(run: StudyRun) -> tuple[Bars, Bars]:
    """When each learner computed, and when it sent.

    A contribution is on its way for half a round trip plus its bytes at the link's rate; waiting in
    the link's queue is left out. Members of a data-parallel run compute for their median step time,
    then send for as long as the all-reduce takes.
    """
    network, learners = WanProfile.from_config(run.config["network"]), run.summary["per_learner"]
    computing: Bars = {name: [] for name in learners}
    sending: Bars = {name: [] for name in learners}
    for event in read_events(run.folder):
        if event["event"] == "contribution":
            name, way_s = str(event["learner"]), 0.0
            if network.needs_proxy:
                link = network.link(network.region_of(list(learners).index(name)))
                bits = 8 * (event.get("bytes") or 0)
                way_s = link.rtt_ms / 2e3 + bits / (link.up_mbit_s * 1e6)
            sending[name].append((event["t_s"] - way_s, way_s))
        elif event["event"] == "all_reduce":
            computed_s = event["t_s"] - event["reduce_s"]
            for name in event["members"]:
                step_s = learners[name]["step_seconds_p50"]
                computing[name].append((computed_s - event["compute_s"], step_s))
                sending[name].append((computed_s, event["reduce_s"]))
    for name, bars in computing.items():
        bars += [] if bars else _read_steps(run.folder / "learners" / name / SPANS)
    return computing, sending


def _read_steps(path: Path) -> list[tuple[float, float]]:
    if not path.is_file():
        raise SettingError(
            f"{path} is missing: who computed when is not known. Set launcher.step_log=true."
        )
    with open(path, newline="") as file:
        return [(float(began), float(ended) - float(began)) for began, ended in csv.reader(file)]


def _draw_lanes(axes: Axes, computing: Bars, sending: Bars) -> None:
    """A learner waits where it does not compute, from its first step to its last."""
    for row, (name, steps) in enumerate(computing.items()):
        began_s, ended_s = steps[0][0], sum(steps[-1])
        for label, bars, place, height, colour in (
            ("waits", [(began_s, ended_s - began_s)], row, TALL, style.PALE),
            ("computes", steps, row, TALL, style.SKY),
            ("sends", sending[name], row + 0.4, THIN, style.ORANGE),
        ):
            axes.broken_barh(
                bars,
                (place - height / 2, height),
                facecolor=colour,
                edgecolor=colour if height == THIN else style.PAPER,
                linewidth=0.6,
                label=None if row else label,
            )
    axes.set_yticks(range(len(computing)), [f"learner {name}" for name in computing])
    axes.set_ylim(len(computing) - 0.3, -0.5)
    axes.grid(visible=False)


# --- study.html -----------------------------------------------------------------------------------


PAGE_LETTERS, LONG_CELL = 112, 16  # a table's width; a longer cell is wrapped (page.html)


def _fitting(rows: Sequence[Mapping[str, str]], repeated: int) -> list[list[dict[str, str]]]:
    """Cut a table into tables that fit the page. Each begins with the first `repeated` columns."""

    def width(head: str) -> int:
        cells = (min(len(row[head].partition(" ± ")[0]), LONG_CELL) for row in rows)
        return 2 + max(*map(len, head.split()), *cells)

    first = list(rows[0])[:repeated]
    parts = [first]
    for head in list(rows[0])[repeated:]:
        if parts[-1] != first and sum(map(width, [*parts[-1], head])) > PAGE_LETTERS:
            parts.append(first)
        parts[-1] = [*parts[-1], head]
    return [[{head: row[head] for head in heads} for row in rows] for heads in parts]


def render_study(study: Study, folder: Path, figures: Sequence[Path]) -> str:
    """The page as HTML."""
    runs = [run for group in study.groups for run in group.runs]
    seeds = sorted({run.summary["seed"] for run in runs})
    own = [run for run in runs if run.measured is None]
    what = dict.fromkeys(run.summary[name] for run in own[:1] for name in ("task", "mode"))
    tables: list[dict[str, Any]] = [
        {"title": "Further columns", "rows": rows}
        for rows in _fitting(table_of(study), len(study.swept))
    ]
    tables[0]["title"] = "Mean ± standard deviation over seeds"
    tables[-1]["note"] = (
        f"In {folder}, study.tex, study.md and study.csv have this table, study_runs.csv has each "
        "run, and figures/ has each figure as PDF, SVG and PNG."
    )
    return render_page(
        title=f"study: {study_question(study)}",
        what=" · ".join(
            ("study", *what, f"{len(runs)} runs", f"seeds {', '.join(map(str, seeds)) or 'none'}")
        ),
        question=study_question(study),
        figures={TITLES[path.stem]: path for path in figures},
        first_figure=TITLES[figures[0].stem] if figures else None,
        warnings=study_notes(study),
        warnings_title="Before you quote this table",
        large_figures=_is_ranking(study),
        first_parts=tables,
        values={"study": study_as_json(study)},
    )
