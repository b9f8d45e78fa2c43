"""Write summary.json, figures and report.html from a run's event log.

For the folder of a sweep, also compare its runs: a page, a table with mean and spread over the
seeds (Markdown, CSV, LaTeX), and figures (PNG, SVG, PDF). Nothing is trained.

Examples:
  dd-lightning report runs/a
  dd-lightning report runs/sweep study.x=algorithm.sync_every 'study.curves=[tokens]'
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import SettingError
from dd_lightning.experiment.run_files import JOB, claim_report
from dd_lightning.experiment.settings.study import StudyPlan
from dd_lightning.host.users import writing_privately
from dd_lightning.lab.report.page import is_reported, report_run
from dd_lightning.lab.report.stored_settings import name_of, only_draws, typed_value
from dd_lightning.records.tape import PAGE, SUMMARY, runs_in
from dd_lightning.settings.reading import check_keys

if TYPE_CHECKING:
    from dd_lightning.lab.report.study_report import StudyReport

FREE_TEXT = ("question", "x_label")  # settings of `study` that may hold a colon or brackets


def _changes_in(words: Sequence[str]) -> dict[str, Any]:
    """Return the settings of `study` that the command line gives."""
    changes = {}
    for word in words:
        if "=" not in word or not only_draws(name_of(word)):
            raise SettingError(
                f"{word!r} does not say how a study is shown; allowed: study.KEY=VALUE, as "
                "study.x=network. Other settings need new runs: give them to `dd-lightning launch`."
            )
        key, text = name_of(word).removeprefix("study."), word.partition("=")[2]
        is_text = key in FREE_TEXT and text != "null" and not text.startswith(("'", '"'))
        changes[key] = text if is_text else typed_value(text)
    check_keys(changes, StudyPlan.__struct_fields__, "study.")
    return changes


def _print_study(study: StudyReport) -> None:
    """Print the notes, table and files. A terminal gets the columns that fit."""
    console = Console(markup=False, highlight=False, emoji=False, soft_wrap=not sys.stdout.isatty())
    console.print()
    for note in study.json["notes"]:
        console.print(f"note: {note}\n")
    if sys.stdout.isatty():
        columns, room = {}, console.width + 2
        for head in study.rows[0]:
            width = max(map(len, [*head.split(), *(row[head] for row in study.rows)]))
            if (room := room - width - 2) >= 0:
                columns[head] = Column(Text(head), width=width)
        table = Table(*columns.values(), box=None, pad_edge=False)
        for row in study.rows:
            table.add_row(*(Text(row[head]) for head in columns))
        console.print(table, "" if room >= 0 else "(study.html has more columns)\n")
    else:
        print(study.table)
    print(*study.files, sep="\n")


def main(argv: list[str]) -> int:
    """Write the report of each run, then that of the study; print where they are, or JSON."""
    parser = OneLineParser(prog="dd-lightning report", description=__doc__)
    parser.add_argument("folder", type=Path, help="Give the folder of a run or of a sweep.")
    parser.add_argument(
        "--json",
        action="store_true",
        help="Print the runs' summaries and their comparison as one JSON object.",
    )
    parser.add_argument(
        "settings",
        nargs="*",
        default=[],
        metavar="study.KEY=VALUE",
        help="Choose how a sweep is shown. The keys include x, x_label, lines, measures, "
        "draw, curves and baseline.",
    )
    arguments = parser.parse_intermixed_args(argv)
    runs, changes = runs_in(arguments.folder), _changes_in(arguments.settings)
    is_sweep = len(runs) > 1 or (runs != [arguments.folder] and (runs[0] / JOB).is_file())
    if changes and not is_sweep:
        raise SettingError(
            f"{arguments.folder} holds one run; study.* needs the folder of a sweep."
        )
    summaries = {}
    for run in runs:
        page = run / PAGE
        if len(runs) == 1 or not is_reported(run):
            with writing_privately(run):
                claim_report(run)
                report_run(run)
        summary = json.loads((run / SUMMARY).read_text())
        summaries[str(run)] = summary
        if not arguments.json:
            loss = summary["loss"]["validation"]
            measured = "not measured" if loss is None else f"{loss:.4f}"
            print(f"{page}: {summary['status']}, validation loss {measured}")
    study = None
    if is_sweep and (len(runs) > 1 or changes or not arguments.json):  # one run's JSON is flat
        from dd_lightning.lab.report.study import OVERRIDES, recorded_overrides
        from dd_lightning.lab.report.study_report import report_study  # pandas

        if all(recorded_overrides(run) is not None for run in runs):
            with writing_privately(arguments.folder):
                study = report_study(arguments.folder, runs, changes)
        else:
            print(
                f"no study: not every run has {OVERRIDES}, by which to group them", file=sys.stderr
            )
    if arguments.json:
        found = summaries if study is None else {"runs": summaries, "study": study.json}
        print(json.dumps(found, indent=1, allow_nan=False))
    elif study is not None:
        _print_study(study)
    return 0
