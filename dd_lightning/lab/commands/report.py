"""Write summary.json, figures and report.html from a run's event log.

For the folder of a sweep, also compare its runs by the settings that were swept, with mean and
spread over the seeds, as a page, Markdown and CSV.

Example:
  dd-lightning report runs/a
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from dd_lightning.commands import OneLineParser
from dd_lightning.lab.report import report_run
from dd_lightning.records import PAGE, SUMMARY, TAPE, runs_in


def _is_reported(run: Path) -> bool:
    """Whether the page is as new as the tape, and the summary is there and whole."""
    try:
        json.loads((run / SUMMARY).read_text())
        return (run / PAGE).stat().st_mtime >= (run / TAPE).stat().st_mtime
    except (FileNotFoundError, ValueError):
        return False


def main(argv: list[str]) -> int:
    """Write the report of each run, then that of the study; print where they are, or JSON."""
    parser = OneLineParser(prog="dd-lightning report", description=__doc__)
    parser.add_argument("folder", type=Path, help="a run folder, or one with runs below it")
    parser.add_argument(
        "--json", action="store_true", help="one JSON object: summaries by run folder, the study"
    )
    arguments = parser.parse_args(argv)
    runs = runs_in(arguments.folder)
    summaries = {}
    for run in runs:
        page = run / PAGE
        if len(runs) == 1 or not _is_reported(run):
            report_run(run)
        summary = json.loads((run / SUMMARY).read_text())
        summaries[str(run)] = summary
        if not arguments.json:
            loss = summary["loss"]["validation"]
            measured = "not measured" if loss is None else f"{loss:.4f}"
            print(f"{page}: {summary['status']}, validation loss {measured}")
    study = None
    if len(runs) > 1:
        from dd_lightning.lab.report import OVERRIDES, recorded_overrides, report_study  # pandas

        if all(recorded_overrides(run) is not None for run in runs):
            study = report_study(arguments.folder, runs)
        else:
            print(
                f"no study: not every run has {OVERRIDES}, by which to group them", file=sys.stderr
            )
    if arguments.json:
        found = summaries if study is None else {"runs": summaries, "study": study.json}
        print(json.dumps(found, indent=1, allow_nan=False))
    elif study is not None:
        print(f"\n{study.table}\n" + "\n".join(str(file) for file in study.files))
    return 0
