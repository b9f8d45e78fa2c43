"""`report.html` of a run: one file with its question and answer, figures and tables.

`report_run` makes it from the tape alone, together with `summary.json` and the figures. How it
looks is in `page.html`.
"""

from __future__ import annotations

import base64
import contextlib
import json
import logging
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jinja2

from dd_lightning.checksums import DamagedFile
from dd_lightning.experiment.run_files import FIGURE_TITLES
from dd_lightning.experiment.settings.phases import phases_of
from dd_lightning.files import write_atomically
from dd_lightning.lab.report.figures import write_figures
from dd_lightning.lab.report.style import for_page
from dd_lightning.records.data_account import reading_lines
from dd_lightning.records.overview import link_in_words
from dd_lightning.records.points import site_of
from dd_lightning.records.quality import (
    EXAMPLES,
    loss_text,
    metric_label,
    metric_text,
    own_metric,
    with_swapped_pictures,
)
from dd_lightning.records.record import RunRecord
from dd_lightning.records.running_summary import read_results, summary_of
from dd_lightning.records.series import AWAY, Series
from dd_lightning.records.summary import (
    FORMULA,
    compare_bytes,
    format_bytes,
    read_summary,
    total_of,
    with_account,
    write_summary,
)
from dd_lightning.records.tape import FIGURES, PAGE, SUMMARY, TAPE
from dd_lightning.stored.event_log import further_elements
from dd_lightning.syncer.opening import open_run

log = logging.getLogger(__name__)


def report_run(run_dir: str | os.PathLike[str]) -> Path:
    """Write `summary.json`, `figures/` and `report.html` of a run; returns the page's path.

    Raises:
        ValueError: there is no tape, or it cannot be read.
        ImportError: matplotlib is missing. The summary is written before.
    """
    folder = Path(run_dir)
    record = read_results(folder)
    reader, series = record.reader, record.series
    summary = json.loads(write_summary(folder, _summary(folder, record)).read_text())
    phases = phases_of(open_run(folder).settings)
    figures = write_figures(folder / FIGURES, series, reader.tokens, summary, phases)
    further = further_elements(folder, lambda other: read_results(other).series.elements)
    series.elements = [*series.elements, *further]  # the page compares the bytes with the model
    write_atomically(folder / PAGE, render_run(summary, series, figures, folder))
    return folder / PAGE


def is_reported(folder: Path) -> bool:
    """Return whether the page is as new as the tape, and `summary.json` says what the tape says."""
    try:
        stored = read_summary(folder)
        if (folder / PAGE).stat().st_mtime < (folder / TAPE).stat().st_mtime:
            return False
    except (FileNotFoundError, DamagedFile):
        return False
    summary = with_account(folder, _summary(folder, read_results(folder)))
    return bool(json.loads(json.dumps(summary)) == stored)


def _summary(folder: Path, record: RunRecord) -> dict[str, Any]:
    """Return the tape's summary, or the stored one of a finished run whose tape lost its end."""
    if record.end is None and (folder / SUMMARY).is_file():
        with contextlib.suppress(DamagedFile):
            stored = read_summary(folder)
            if stored["status"] == "finished" and record.last_s <= round(stored["seconds"], 6):
                log.warning("%s lacks its end, so the stored summary is kept", folder / TAPE)
                return stored
    return summary_of(folder, record)


Summary = Mapping[str, Any]
FIRST_WARNINGS, MOST_TILES = 5, 6  # at the top of the page


# --- Question and answer --------------------------------------------------------------------------


def question(summary: Summary, series: Series) -> str:
    """The question that such a run answers."""
    if faults := len(series.faults.happened()):
        they = "it" if faults == 1 else "they"
        return f"Did the run hold up under {_counted(faults, 'fault')}, and what did {they} cost?"
    if series.is_data_parallel:
        return "What did data-parallel training come to, and what did it wait for?"
    if summary["learners"] == 1:
        return "What did one learner come to?"
    return "Did the learners learn together without waiting for each other, and for how many bytes?"


def answer(summary: Summary, series: Series) -> str:
    """A few sentences: loss, time, what faults cost, bytes, data that was not used."""
    parts = (
        _about_stand_in,
        _about_loss,
        _about_metric,
        _about_time,
        _about_stops,
        _about_faults,
        _about_bytes,
        _about_syncers,
        _about_data,
    )
    return " ".join(f"{text}." for about in parts if (text := about(summary, series)))


def _about_stand_in(summary: Summary, series: Series) -> str:
    parameters = (series.config.get("simulate") or {}).get("parameters")
    if not parameters or summary["mode"] != "simulate":
        return ""
    return (
        f"A small model stood in for one of {int(parameters):,} parameters: times and bytes are "
        "those of the large model, and losses are those of the small one"
    )


def _about_loss(summary: Summary, series: Series) -> str:
    learners = _counted(summary["learners"], "learner") + _regions(series.config)
    within = f"in {format_seconds(series.running_s(summary['seconds']))}"
    if series.is_simulated:
        within += " of simulated time"
    first, last = summary["loss"]["initial"], summary["loss"]["validation"]
    if last is None:
        merges = _counted(summary["rounds"], "merge")
        made = f"{learners} made {merges} {within}"
        return f"{_about_train_loss(summary, series)}{made}; no validation loss was measured"
    if first is None:
        return f"{learners} reached a validation loss of {loss_text(last)} {within}"
    verb = "brought" if last <= first else "raised"
    change = f"from {loss_text(first)} to {loss_text(last)}"
    return f"{learners} {verb} the validation loss {change} {within}"


def _about_metric(summary: Summary, series: Series) -> str:
    name, values = series.metric or "", [value for _, value in sorted(series.metric_at.items())]
    if len(values) < 2:
        return ""
    first, last = (metric_text(name, values[index]) for index in (0, -1))
    swapped = with_swapped_pictures(name, summary["metrics"])
    return f"The {metric_label(name)} went from {first} to {last}{swapped}"


def _about_train_loss(summary: Summary, series: Series) -> str:
    """Begin a sentence with the first training loss and the last."""
    last = summary["loss"]["train_last"]
    if last is None or series.first_train_loss is None:
        return ""
    _, first = series.first_train_loss
    if first == last:
        return f"The training loss was {last:.4g} while "
    verb = "fell" if last < first else "rose"
    return f"The training loss {verb} from {first:.4g} to {last:.4g} while "


def _regions(config: Mapping[str, Any]) -> str:
    """` in us east, eu west and ap northeast`; "" if all learners are in one place."""
    network = config.get("network") or {}
    regions = network.get("learner_regions") or network.get("regions") or ()
    used = regions[: config.get("learners")]
    names = list(dict.fromkeys(region.replace("_", " ") for region in used))
    return f" in {', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else ""


def _about_time(summary: Summary, series: Series) -> str:
    text = (
        f"{summary['goodput']:.1%} of the time allocated to them was computing (goodput) and "
        f"{summary['tokens_merged_share']:.1%} of their tokens were merged"
    )
    if series.merges.durations and not series.is_data_parallel:
        longest_s = max(quorum_s + grace_s for _, quorum_s, grace_s in series.merges.durations)
        text += f"; no round took longer than {format_seconds(longest_s)}"
    return text


def _about_stops(summary: Summary, series: Series) -> str:
    if not series.stops:
        return ""
    stopped = format_seconds(sum(until_s - since_s for since_s, until_s in series.stops))
    return f"The run was stopped for {stopped}, which these numbers and the charts leave out"


def _about_faults(summary: Summary, series: Series) -> str:
    fired = Counter(fault.kind.replace("_", " ") for fault in series.faults.happened())
    if not fired:
        return ""
    kinds = ", ".join(f"{count} {kind}" for kind, count in fired.items())
    tokens = total_of(summary, "tokens") or 1
    spans = [span for lane in series.lanes().values() for span in lane if span.state == AWAY]
    away_s = sum(span.ended_s - span.began_s for span in spans)
    return (
        f"With {_counted(fired.total(), 'fault')} ({kinds}), learners were offline for "
        f"{format_seconds(away_s)} in all, and somebody trained {summary['uptime']:.1%} of the "
        f"time (uptime). Of the tokens, {total_of(summary, 'tokens_lost') / tokens:.1%} were lost: "
        f"{series.lost_in_faults / tokens:.1%} with a process or in a rollback"
    )


def _about_bytes(summary: Summary, series: Series) -> str:
    if series.is_data_parallel:
        return f"{format_bytes(summary['bytes']['up'])} went from member to member"
    compared = compare_bytes(summary, sum(series.elements))
    if compared["ratio"] is None:
        return ""
    return (
        f"{format_bytes(compared['sent'])} crossed the wire, where data-parallel training of the "
        f"same steps would have sent {format_bytes(compared['data_parallel'])} "
        f"({compared['ratio']:.3g} times as much)"
    )


def _about_syncers(summary: Summary, series: Series) -> str:
    if (count := series.config.get("syncers", 1)) == 1:
        return ""
    return f"{count} syncers shared the model"


def _about_data(summary: Summary, series: Series) -> str:
    account = summary.get("data") or {}
    counts = {
        kind.replace("_", " "): sum(one["count"] for one in account.get(kind, {}).values())
        for kind in ("left_out", "skipped", "cut")
    }
    said = ", ".join(f"{count:,} {kind}" for kind, count in counts.items() if count)
    return f"Of the data's files and samples there were {said} (see Data)" if said else ""


def _counted(count: int, what: str) -> str:
    return f"{count} {what}{'' if count == 1 else 's'}"


def format_seconds(seconds: float) -> str:
    """`0.083 s`, `42.1 s`, `5 min 08 s`, `2 h 05 min`."""
    if seconds < 1:
        return f"{seconds:.2g} s"
    if seconds < 100:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 100:
        return f"{minutes} min {rest:02d} s"
    return f"{minutes // 60} h {minutes % 60:02d} min"


# --- The page -------------------------------------------------------------------------------------


def render_run(
    summary: Summary, series: Series, figures: Sequence[Path] = (), folder: Path = Path()
) -> str:
    """The page of a run, as HTML. The pictures of its examples are in `folder`."""
    task, counted = summary["task"] or "a run", series.warnings.items()
    warnings = [f"{text} ({count} times)" if count > 1 else text for text, count in counted]
    status = "ruined" if summary.get("ruined") else summary["status"]
    if not series.evaluated:
        figures = [path for path in figures if path.stem not in ("loss_tokens", "loss_time")]
    who, note = "the syncer's sockets received and sent", ""
    if series.is_data_parallel:
        left_out = f"{FIGURE_TITLES['agreement']}; {FIGURE_TITLES['contributors']}"
        note = f"Left out, since a data-parallel run has no contributions: {left_out}."
        who = "members sent (up) and received (down), so that each is counted twice"
    compared = (
        f"Data-parallel: {FORMULA}; parameters = {sum(series.elements):,}. "
        f"This run: all bytes that {who}."
    )
    learners = [_learner(name, one) for name, one in summary["per_learner"].items()]
    work, links = [one[0] for one in learners], [one[1] for one in learners]
    fitted = [link_in_words(series.links.get(row["learner"], {})) for row in links]
    if any(fitted):
        title = "bits, and share of the rounds, at the end"
        links = [row | {title: one or "all"} for row, one in zip(links, fitted, strict=True)]
    sites = [site_of(series.config, row["learner"]) for row in work]
    if any(sites):
        work = [
            {"learner": row["learner"], "site": site or "–"} | row
            for row, site in zip(work, sites, strict=True)
        ]
    numbers = list(_numbers(summary, series).items())
    digest = summary["parameters_sha256"] or "none"
    parts = [
        {"title": "More numbers", "numbers": dict(numbers[MOST_TILES:])},
        _list(
            "Data",
            [
                *(summary.get("data") or {}).get("lines", ()),
                *reading_lines(summary.get("data_sets", ())),
            ],
            100,
        ),
        {"title": "Learners", "rows": work, "note": _about_other_learners(summary)},
        {"title": "Steps and connections", "rows": links} if links else {},
        _list("Faults and what followed", [one.text for one in series.faults.list()], 200),
        _list(
            "More warnings", warnings[FIRST_WARNINGS:], 50 - FIRST_WARNINGS, series.more_warnings
        ),
        _list("Rollbacks", list(map(_rollback, summary.get("rollbacks", ()))), 50),
        _list("Changed settings", _changes(summary), 50),
        {"title": "Bytes compared", "note": compared},
        {"title": "SHA-256 of the global weights", "note": digest},
    ]
    return render_page(
        title=f"{task}: {status}",
        what=f"{task} · {summary['mode']} · seed {summary['seed']}",
        question=question(summary, series),
        status=status,
        verdict=summary.get("ruined") or summary.get("worsened"),
        warnings=warnings[:FIRST_WARNINGS],
        more_warnings=len(warnings[FIRST_WARNINGS:]),
        answer=answer(summary, series),
        tiles=dict(numbers[:MOST_TILES]),
        examples=[one | {"jpeg": _picture(folder, one)} for one in series.examples],
        figures={FIGURE_TITLES[path.stem]: path for path in figures},
        note=note,
        parts=[part for part in parts if part],
        values={
            "Versions": summary["versions"],
            "Configuration": series.config,
            "summary.json": summary,
        },
    )


def render_page(figures: Mapping[str, Path], values: Mapping[str, Any], **content: Any) -> str:
    """The page of a run or a study, as HTML.

    Args:
        figures: PNGs by their titles; the SVG beside each is shown.
        values: shown as JSON where the reader opens them, by their titles.
        content: see `page.html`.
    """
    template = Path(__file__).with_name("page.html").read_text()
    drawings = {
        title: base64.b64encode(for_page(path.with_suffix(".svg").read_text()).encode()).decode()
        for title, path in figures.items()
    }
    texts = {name: json.dumps(one, indent=1, ensure_ascii=False) for name, one in values.items()}
    page = jinja2.Environment(autoescape=True).from_string(template)
    return page.render(figures=drawings, values=texts, **content)


def _picture(folder: Path, example: Mapping[str, str]) -> str:
    """Return an example's JPEG in base64; "" if it is gone, as in a run from a mirror."""
    file = folder / EXAMPLES / Path(example["picture"]).name
    return base64.b64encode(file.read_bytes()).decode() if file.is_file() else ""


def _numbers(summary: Summary, series: Series) -> dict[str, str]:
    """Return the run's numbers by their labels, those that tell most first."""
    loss, own = summary["loss"], own_metric(summary["metrics"])
    metrics = {
        name: metric_text(name, value) if isinstance(value, float) else _number(value)
        for name, value in summary["metrics"].items()
    }
    losses = {"validation loss": loss["validation"], "last training loss": loss["train_last"]}
    known = [(name, f"{value:.4g}") for name, value in losses.items() if value is not None]
    return {
        **dict(known[:1]),
        **({metric_label(own): metrics[own]} if own else {}),
        "goodput": f"{summary['goodput']:.1%}",
        "tokens merged": f"{summary['tokens_merged_share']:.1%}",
        "steps between merges (effective H)": _number(summary["effective_h"], form=",.1f"),
        "sent both ways": format_bytes(sum(summary["bytes"].values())),
        "uptime": f"{summary['uptime']:.1%}",
        **dict(known[1:]),
        **{metric_label(name): text for name, text in metrics.items()},
        "agreement": _number(series.merges.mean_agreement, form=".2f"),
        "rounds merged": f"{summary['rounds']:,}",
        "merges per fragment": _number(summary["merges_per_fragment"]["mean"]),
        "contributors per merge": _number(summary["contributors"]["mean"]),
        "bits per uploaded weight": _number(series.upload_bits, form=".1f"),
        "up": format_bytes(summary["bytes"]["up"]),
        "down": format_bytes(summary["bytes"]["down"]),
    }


def _learner(name: str, one: Mapping[str, Any]) -> tuple[dict[str, str], dict[str, str]]:
    """Its rows in the two tables of learners; one table would be wider than the page."""
    tokens = one["tokens"] or 1
    work = {
        "learner": name,
        "strategy": one["strategy"],
        "ranks": str(one["ranks"]),
        "steps": f"{one['steps']:,}",
        "joins": str(one["joins"]),
        "tokens": f"{one['tokens']:,.0f}",
        **{kind: f"{one[f'tokens_{kind}'] / tokens:.1%}" for kind in ("merged", "lost", "pending")},
        "rounds": f"{one['rounds_share']:.1%}",
    }
    return work, {
        "learner": name,
        "stepping": format_seconds(one["seconds_stepping"]),
        "alive": format_seconds(one["seconds_alive"]),
        "step p50": _step_time(one["step_seconds_p50"]),
        "step p99": _step_time(one["step_seconds_p99"]),
        "RTT": _number(one["rtt_ms_p50"], 1, ".0f", " ms"),
        "up": format_bytes(one["wire_bytes"]["up"]),
        "down": format_bytes(one["wire_bytes"]["down"]),
    }


def _about_other_learners(summary: Summary) -> str:
    if (gone := summary.get("forgotten")) is None:
        return "" if summary["per_learner"] else "No learner joined."
    return (
        f"Gone for good, and counted only in the totals: {_counted(gone['learners'], 'learner')} "
        f"with {gone['tokens']:,.0f} tokens, of which {gone['tokens_merged']:,.0f} were merged."
    )


def _step_time(seconds: float | None) -> str:
    if seconds is None or round(seconds, 3) < 1:
        return _number(seconds, 1000, ".3g", " ms")
    return f"{seconds:.2f} s"


def _changes(summary: Mapping[str, Any]) -> list[str]:
    rows = (*summary.get("changes", ()), *summary.get("changes_taken", ()))
    in_order = sorted(rows, key=lambda one: one["t_s"])
    return [f"{format_seconds(one['t_s'])}: {_change(one)}" for one in in_order]


def _change(one: Mapping[str, Any]) -> str:
    if "learner" not in one:
        return f"a resume changes {one['key']} from {one['old']} to {one['new']}"
    keys = ", ".join(one["keys"])
    return f"from step {one['step']} on, learner {one['learner']} has its new {keys}"


def _rollback(one: Mapping[str, Any]) -> str:
    return f"{format_seconds(one['t_s'])}: from step {one['from_step']} to {one['to_step']}"


def _list(title: str, texts: Sequence[str], most: int, not_kept: int = 0) -> dict[str, Any]:
    """At most so many texts; the tape has all."""
    if not texts:
        return {}
    left = len(texts) + not_kept - most
    note = f"{left} more are in the event log." if left > 0 else ""
    return {"title": title, "texts": texts[:most], "note": note}


def _number(value: Any, scale: float = 1, form: str = ",.4g", unit: str = "") -> str:
    if value is None:
        return "–"
    return f"{value * scale:{form}}{unit}" if isinstance(value, int | float) else str(value)
