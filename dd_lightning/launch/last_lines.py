"""What a launch prints when its run has ended: the result, and what to open or type next."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.records.loggers import STATES
from dd_lightning.records.quality import example_lines, metric_line
from dd_lightning.records.summary import total_of
from dd_lightning.records.tape import PAGE, SUMMARY, TAPE, read_evaluations
from dd_lightning.settings.overrides import setting_as_typed

EXPORT_FORMATS = {  # by the task's name; all others are Lightning checkpoints
    "causal_lm": "hf",
    "vlm": "hf",
    "clip": "open_clip",
    "classifier": "state_dict",
    "script": "safetensors",
}


def result_lines(folder: Path) -> list[str]:
    """Return the account of the data, what was merged, the loss, and how to get the model."""
    if not (folder / SUMMARY).is_file():
        return []
    summary = msgspec.json.decode((folder / SUMMARY).read_bytes(), type=dict[str, Any])
    lines = list((summary.get("data") or {}).get("lines", ()))
    if summary.get("per_learner"):
        merged, trained = (total_of(summary, key) for key in ("tokens_merged", "tokens"))
        lines += [f"tokens merged: {merged:,.0f} of {trained:,.0f} trained on"]
    loss = summary.get("loss") or {}
    if loss.get("validation") is not None:
        which = "final" if summary["status"] == "finished" else "last"
        began = "" if loss.get("initial") is None else f" (at the start {loss['initial']:.4f})"
        lines += [f"{which} validation loss: {loss['validation']:.4f}{began}"]
        rows = list(read_evaluations(folder))
        lines += filter(None, [metric_line(rows), *example_lines(rows[-1] if rows else {})])
    if any((folder / "syncer").glob("*.ckpt")):
        kind = EXPORT_FORMATS.get(summary.get("task", ""))
        if kind == "safetensors" and not find_spec(kind):  # `run` needs no extra
            kind = "state_dict"
        words = ["dd-lightning", "export", str(folder), *(["--format", kind] if kind else [])]
        lines += [f"the model: {shlex.join(words)}"]
    return lines


def next_lines(folder: Path, status: str, values: Mapping[str, Any]) -> list[str]:
    """Return what to open or type after a run: its report, Aim, and how to continue it."""
    if not (folder / TAPE).is_file():
        return []
    is_drawn = (folder / PAGE).is_file() and status != "interrupted"
    draw = shlex.join(["dd-lightning", "report", str(folder)])
    lines = [f"the report: {folder / PAGE if is_drawn else draw}"]
    if (folder / STATES / "aim.json").is_file():
        lines += dashboard_lines(values.get("logger") or {}, folder)
    can_resume = values.get("mode") != "simulate" and any((folder / "syncer").glob("*.ckpt"))
    if status != "finished" and can_resume:
        where = setting_as_typed("hydra.run.dir", str(folder))
        # A script, its modules and its data are found from the working folder.
        there = shlex.join(["cd", str(Path.cwd())])
        lines += [f"to continue: {there} && dd-lightning launch {where} launcher.resume=last"]
    return lines


def dashboard_lines(loggers: Mapping[str, Any], folder: Path) -> list[str]:
    """Return the command that opens Aim, if these loggers write to a repository on this disk."""
    if "aim" not in loggers or "://" in (repo := str((loggers["aim"] or {}).get("repo", "."))):
        return []
    words = ["dd-lightning", "dashboard", str(folder), *(["--repo", repo] if repo != "." else [])]
    return [f"the curves: {shlex.join(words)}"]


def last_line(folder: Path, status: str, planned: Sequence[str] = ()) -> str:
    """Return the run's status and folder, with a ruined model or absent `planned` learners."""
    file = folder / SUMMARY
    summary = msgspec.json.decode(file.read_bytes()) if file.is_file() else {}
    line = f"{status}: {folder}"
    if problem := summary.get("ruined") or summary.get("worsened"):
        line += f", but {problem}"
    absent = [name for name in planned if name not in summary.get("per_learner", planned)]
    if absent and "forgotten" not in summary:  # the names of those are not kept
        line += f"; never came: {', '.join(absent)}"
    return line
