"""The report of a study: figures, and a page with its question, answer and table."""

from __future__ import annotations

import csv
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dd_lightning.errors import SettingError
from dd_lightning.files import write_atomically
from dd_lightning.lab.network import WanProfile
from dd_lightning.lab.report import style
from dd_lightning.lab.report.measures import COSTS, LOSS, MEASURES, StudyRun, measure_of
from dd_lightning.lab.report.page import render_page
from dd_lightning.lab.report.series import SPANS
from dd_lightning.lab.report.study import (
    Group,
    Study,
    cell,
    groups_csv,
    markdown,
    read_study,
    runs_csv,
    short,
    study_as_json,
    table_of,
)
from dd_lightning.lab.report.style import LINES, engineering, new_figure, time_axis
from dd_lightning.records import FIGURES, read_events

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

TITLES = {  # of the figures, by the names of their files
    "study": "What was swept",
    "pareto": "What a loss costs",
    "curves": "Validation loss on the way",
    "timeline": "Who computes, waits and sends",
}


@dataclass(frozen=True, slots=True)
class StudyReport:
    """What was written, and the same to print."""

    table: str
    json: dict[str, Any]
    files: tuple[Path, ...]


def report_study(folder: Path, runs: Sequence[Path]) -> StudyReport:
    """Write `study.html`, `study.md`, `study.csv`, `study_runs.csv` and `figures/` into `folder`.

    Raises:
        ValueError: the settings of a run were not recorded, or `study` in its configuration is
            wrong.
        ImportError: matplotlib is missing. The tables are written before.
    """
    study = read_study(runs)
    table = markdown(table_of(study))
    texts = {"study.md": table, "study.csv": groups_csv(study), "study_runs.csv": runs_csv(study)}
    for name, text in texts.items():
        write_atomically(folder / name, text)
    (folder / FIGURES).mkdir(exist_ok=True)
    draw = {
        "study": draw_measures,
        "pareto": draw_pareto,
        "curves": draw_curves,
        "timeline": draw_timeline,
    }
    with style.house_style():
        drawn = {name: figure(study) for name, figure in draw.items()}
        figures = [
            style.save_figure(figure, folder / FIGURES / f"{name}.png")
            for name, figure in drawn.items()
            if figure is not None  # it would show nothing
        ]
    write_atomically(folder / "study.html", render_study(study, folder, figures))
    files = (*(folder / name for name in ("study.html", *texts)), *figures)
    return StudyReport(table, study_as_json(study), files)


# --- study.png: measures against what was swept ---------------------------------------------------


def draw_measures(study: Study) -> Figure:
    """A panel for each measure that the plan names."""
    drawn = study.plan.drawn
    figure, panels = new_figure((1.0,) * len(drawn), height=1.2 + 3.0 * len(drawn))
    for panel, name in zip(panels, drawn, strict=True):
        _draw_measure(panel, study, name)
    lines = {study.line_of(group) for group in study.groups}
    if len(lines) > 1:
        panels[0].legend(loc="best", ncols=min(3, len(lines)))
    panels[-1].set_xlabel(study.plan.x_label or _axis_label(study.x or "run"))
    return figure


def _draw_measure(axes: Axes, study: Study, name: str) -> None:
    """A small dot for each run, and a line through the means of its groups."""
    measure = measure_of(name)
    axes.set_ylabel(measure.label)
    values = list(dict.fromkeys(_x_of(study, group) for group in study.groups))
    if all(isinstance(value, int | float) for value in values):
        values.sort()
    lines: dict[str, list[Group]] = {}
    for group in study.groups:
        lines.setdefault(study.line_of(group), []).append(group)
    for index, (line, groups) in enumerate(lines.items()):
        colour, marker = LINES[index % len(LINES)]
        means = []
        for group in groups:
            x = values.index(_x_of(study, group))
            dots = measure.scale * group.values[name].dropna()
            axes.plot([x] * len(dots), dots, marker, color=colour, alpha=0.45, markersize=6)
            if len(dots):
                means.append((x, dots.mean()))
        xs, ys = zip(*means, strict=True) if means else ((), ())
        axes.plot(xs, ys, color=colour, marker=marker, markersize=10, label=line or None)
    axes.set_xticks(range(len(values)), [str(value).replace("_", " ") for value in values])
    axes.set_xlim(-0.5, len(values) - 0.5)


def _x_of(study: Study, group: Group) -> Any:
    return group.settings[study.x] if study.x else ""


def _axis_label(setting: str) -> str:
    """`delay_ms` as `delay (ms)`."""
    words = short(setting)
    for ending, unit in (("_ms", "ms"), ("_s", "s"), ("_mbit_s", "Mbit/s")):
        if words.endswith(ending):
            return f"{words.removesuffix(ending).replace('_', ' ')} ({unit})"
    return words.replace("_", " ")


# --- pareto.png: what a low loss costs in time and bytes, and how many faults it withstood --------

MORE_IS_BETTER = ("faults",)
MOST_NAMED = 12  # if there are more groups, only those of the front are named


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
    """A panel for each cost; None if no cost differs."""
    costs = costs_of(study)
    if not costs:
        return None
    figure, panels = new_figure((1.0,) * len(costs), 0.6 + 3.4 * len(costs), same_x=False)
    for axes, cost in zip(panels, costs, strict=True):
        _draw_front(axes, study, cost)
    handles, labels = panels[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside upper center", ncols=3)
    return figure


def _draw_front(axes: Axes, study: Study, cost: str) -> None:
    found = points(study, cost)
    best = front(found, cost)
    axes.step(
        [point.cost for point in best],
        [point.loss for point in best],
        where="pre" if cost in MORE_IS_BETTER else "post",
        color=style.GREY,
        linestyle="--",
        label="front: none is better in both",
        zorder=1,
    )
    named = found if len(found) <= MOST_NAMED else best
    lines = list(dict.fromkeys(study.line_of(group) for group in study.groups))
    labels = dict(enumerate(lines)) if len(lines) > 1 else {}
    for point in found:
        number, place = lines.index(study.line_of(point.group)), (point.cost, point.loss)
        colour, marker = LINES[number % len(LINES)]
        spread = point.group.measures[LOSS]
        axes.errorbar(
            *place,
            yerr=(spread and spread.std) or 0.0,
            color=colour,
            marker=marker,
            markersize=10 if point in best else 7,
            markeredgecolor=style.INK if point in best else colour,
            linestyle="none",
            label=labels.pop(number, None),  # the first of its line
        )
        if point in named and study.x:
            text = str(point.group.settings[study.x]).replace("_", " ")
            # points of two lines often lie close: names above and below them in turn
            offset = (8, 6 if number % 2 == 0 else -16)
            axes.annotate(text, place, xytext=offset, textcoords="offset points", fontsize=12)
    axes.set_xlabel(MEASURES[cost].label + (", of a run" if cost != "seconds" else ""))
    axes.set_ylabel("validation loss")
    axes.margins(x=0.12, y=0.15)
    if study.x:
        axes.set_title(f"named by {short(study.x)}".replace("_", " "), loc="right", fontsize=12)


# --- curves.png: the loss of every run, against tokens, time and bytes ----------------------------

ENOUGH_EVALUATIONS = 4  # of each run, to draw curves


def draw_curves(study: Study) -> Figure | None:
    """None if a run was evaluated too seldom."""
    runs = [run for group in study.groups for run in group.runs]
    if not runs or any(len(run.series.evaluated) < ENOUGH_EVALUATIONS for run in runs):
        return None
    figure, (by_tokens, by_time, by_bytes) = new_figure((1.0,) * 3, height=10.0, same_x=False)
    # the first loss is of untrained parameters, and would flatten all that follows
    highest = max(run.series.evaluated[1].loss for run in runs)
    for index, group in enumerate(study.groups):
        look = {"color": LINES[index % len(LINES)][0]}
        look["linestyle"] = "-" if index < len(LINES) else "--"
        label = ", ".join(f"{short(name)} {group.settings[name]}" for name in study.swept)
        for number, run in enumerate(group.runs):
            times_s, tokens, losses = zip(*run.series.evaluated, strict=True)
            sent = sum(run.series.sent(times_s))
            for axes, xs in ((by_tokens, tokens), (by_time, times_s), (by_bytes, sent)):
                axes.plot(xs, losses, label=None if number else label, **look)
    for axes in (by_tokens, by_time, by_bytes):
        axes.set_ylabel("validation loss")
        axes.set_ylim(top=highest)
    by_tokens.set_xlabel("tokens merged")
    by_tokens.xaxis.set_major_formatter(engineering())
    by_tokens.legend(loc="upper right")
    time_axis(by_time)
    by_bytes.set_xlabel("bytes on the wire")
    by_bytes.xaxis.set_major_formatter(engineering("B"))
    return figure


# --- timeline.png: who computes, waits and sends --------------------------------------------------

TALL, THIN = 0.5, 0.2  # heights of bars: computing or waiting, and sending below
Bars = dict[str, list[tuple[float, float]]]  # by learner: began, lasted (s)


def draw_timeline(study: Study) -> Figure | None:
    """The first run of each group, between two moments of the plan; None where it has none."""
    if study.plan.timeline is None:
        return None
    groups = [group for group in study.groups if group.runs]
    figure, panels = new_figure((1.0,) * len(groups), height=1.2 + 1.9 * len(groups))
    for panel, group in zip(panels, groups, strict=True):
        _draw_lanes(panel, *read_work(group.runs[0]))
        panel.set_title(str(group.settings.get(study.x, "")).replace("_", " "), loc="left", size=14)
    panels[0].set_xlim(*study.plan.timeline)
    time_axis(panels[-1])
    handles, labels = panels[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside upper center", ncols=3)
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

COST_NAMES = {"seconds": "time", "bytes": "bytes", "faults": "faults withstood"}
MOST_OF_A_FRONT = 4  # groups that the answer names


def study_question(study: Study) -> str:
    """The plan's question, else one made from what was swept."""
    names = [short(name).replace("_", " ") for name in study.swept]
    if study.plan.question:
        return study.plan.question
    if not names:
        return "How far do runs of one configuration differ by their seed?"
    return f"What {'does' if len(names) == 1 else 'do'} {' and '.join(names)} change?"


def study_answer(study: Study) -> str:
    """How many runs there are, the lowest and highest group, and the fronts of loss and costs."""
    missing = sum(group.unfinished for group in study.groups)
    sentences = [
        f"{sum(len(one.runs) for one in study.groups)} runs of {len(study.groups)} settings"
    ]
    sentences[0] += f", {missing} more did not finish" if missing else ""
    sentences += _range_of(study, study.plan.drawn[0])
    for cost in costs_of(study):
        best = front(points(study, cost), cost)
        names = [_name_of(study, point.group) for point in best[:MOST_OF_A_FRONT]]
        more = f" and {len(best) - len(names)} more" if len(best) > len(names) else ""
        sentences.append(f"On the front of loss and {COST_NAMES[cost]}: {'; '.join(names)}{more}")
    return " ".join(f"{one}." for one in sentences)


def _range_of(study: Study, name: str) -> list[str]:
    """`Validation loss: from 1.64 ± 0.01 (lan) to 1.70 ± 0.02 (us_eu), 3.0 times ...`"""
    known = [(group, spread) for group in study.groups if (spread := group.measures[name])]
    if len(known) < 2:
        return []
    known.sort(key=lambda one: one[1].mean)
    low, high = (
        f"{cell(name, spread, len(group.runs))} ({_name_of(study, group)})"
        for group, spread in (known[0], known[-1])
    )
    label = measure_of(name).label
    text = f"{label[:1].upper()}{label[1:]}: from {low} to {high}"
    if by_seed := max(spread.std or 0.0 for _, spread in known):
        apart = known[-1][1].mean - known[0][1].mean
        text += f", {apart / by_seed:.1f} standard deviations over seeds"
    return [text]


def _name_of(study: Study, group: Group) -> str:
    """The group by its swept settings; numbers with the setting's name."""
    words = []
    for name in study.swept:
        value = group.settings[name]
        text = f"{short(name)} {value}" if isinstance(value, int | float) else str(value)
        words.append(text.replace("_", " "))
    return ", ".join(words) or "all runs"


def render_study(study: Study, folder: Path, figures: Sequence[Path]) -> str:
    """The page as HTML."""
    runs = [run for group in study.groups for run in group.runs]
    seeds = sorted({run.summary["seed"] for run in runs})
    what = dict.fromkeys(run.summary[name] for run in runs[:1] for name in ("task", "mode"))
    table = {
        "title": "Means ± sample standard deviation over the runs of a setting",
        "rows": table_of(study),
        "note": "The same with least and most: study.csv; each run: study_runs.csv and report.html "
        f"in its folder below {folder}.",
    }
    return render_page(
        title=f"study: {study_question(study)}",
        what=" · ".join(("study", *what, f"seeds {', '.join(map(str, seeds)) or 'none'}")),
        question=study_question(study),
        answer=study_answer(study),
        figures={TITLES[path.stem]: path for path in figures},
        parts=[table],
        values={"study": study_as_json(study)},
    )
