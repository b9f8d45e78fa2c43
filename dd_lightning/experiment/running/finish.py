"""The end of a run, once its processes are gone: the rest of the tape, summary, figures, loggers.

During the run the syncer's process writes the tape and the loggers. What only the launcher knows
(faults, evaluations, how the run ended) is added here.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from dd_lightning.records.loggers import close_logs, follow_tape
from dd_lightning.records.running_summary import read_record, read_results, summary_of
from dd_lightning.records.summary import write_summary
from dd_lightning.records.tape import FIGURES, SUMMARY, TAPE, TapeWriter
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.syncer.folder import CONFIG, read_started
from dd_lightning.syncer.status import without_paths

log = logging.getLogger(__name__)
LOGGERS_S = 60.0  # for all loggers together; what is left then is given up, with a warning


def finish_run(
    folder: Path,
    status: str,
    draw: Callable[[Path], object] | None = None,
    events: Sequence[Mapping[str, Any]] = (),
    loggers: Mapping[str, Mapping[str, Any]] | None = None,
) -> None:
    """Complete the tape, write `summary.json` and perhaps the report.

    Args:
        status: finished | failed | interrupted, as the launcher saw it.
        draw: writes the summary, the figures and the report of a folder.
        events: more for the tape: the faults.
        loggers: get the end of the run too, with summary and figures.
    """
    if not (folder / TAPE).exists():
        return  # the syncer did not get so far; its log says why
    _complete_tape(folder, status, events)
    if draw is not None:
        try:
            draw(folder)
        except ImportError as error:  # the summary is written by then
            log.warning("no figures and no report.html: %s", error)
    else:
        write_summary(folder, summary_of(folder, read_results(folder)))
    if loggers:
        _finish_loggers(folder, loggers)


def _complete_tape(folder: Path, status: str, events: Sequence[Mapping[str, Any]]) -> None:
    """Append `events`, new evaluations, and the run's end if it is missing or was worse."""
    record = read_record(folder)
    end = record.end
    last_s = record.last_s
    tape = TapeWriter(folder / TAPE)
    for event in (*events, *record.new_evaluations(folder)):
        tape.write(**event)
    if end is None or (status != "finished" and end["status"] != status):
        end = end or {}
        digest = end.get("parameters_sha256")
        seconds = end.get("seconds", last_s)
        tape.write("run_end", last_s, status=status, parameters_sha256=digest, seconds=seconds)
    tape.close()


def _finish_loggers(folder: Path, loggers: Mapping[str, Mapping[str, Any]]) -> None:
    """Add the rest of the tape, with faults and evaluations, and then summary and figures.

    A logger that the syncer's process has never begun gets the whole tape: a data-parallel run has
    no syncer.
    """
    config = without_paths(read_stored(folder / CONFIG))
    began = read_started(folder / "syncer")
    wall_s = began.wall_s if began is not None else (folder / CONFIG).stat().st_mtime
    run_id = began.run_id if began is not None else f"{config['mode']}-{config['seed']}"
    logs = follow_tape(loggers, run_id, folder, config, wall_s, from_start=True)
    summary = json.loads((folder / SUMMARY).read_text())
    close_logs(logs, LOGGERS_S, summary=summary, figures=sorted((folder / FIGURES).glob("*.png")))
