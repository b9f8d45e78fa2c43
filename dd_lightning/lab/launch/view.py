"""What the user sees during a run: a progress bar on a terminal, plain lines elsewhere."""

from __future__ import annotations

import contextlib
import logging
import re
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Self

import msgspec
from hydra.core.override_parser.types import Quote, QuotedString
from rich.console import Console
from rich.live import Live

from dd_lightning.lab.chaos import NewRows
from dd_lightning.lab.launch.starter import CONFIG
from dd_lightning.records import (
    EVALUATIONS,
    PAGE,
    STATES,
    SUMMARY,
    TAPE,
    plain_line,
    render,
)
from dd_lightning.records.overview import TimeLeft, overview
from dd_lightning.records.points import site_of
from dd_lightning.records.summary import total_of
from dd_lightning.records.tape_parts import uncompressed
from dd_lightning.records.whole_run import other_syncers
from dd_lightning.yaml_files import read_stored

TOLD = (b'{"event":"note"', b'{"event":"warning"')  # lines of the tape, as they begin
ALL_REDUCE = (b'{"event":"all_reduce"',)
SHOWS_DETAILS = ContextVar("shows_details", default=False)  # --details, which Hydra must not see
EXPORT_FORMATS = {  # by the task's name; all others are Lightning checkpoints
    "causal_lm": "hf",
    "vlm": "hf",
    "clip": "open_clip",
    "classifier": "state_dict",
    "script": "safetensors",
}


def open_view(folder: Path) -> View:
    """A table where stdout is a terminal, plain lines elsewhere."""
    return TableView(folder, Console()) if sys.stdout.isatty() else View(folder)


def result_lines(folder: Path) -> list[str]:
    """What the terminal shows last: the data, what was merged, the loss, how to get the model."""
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
        lines += dashboard_lines(values.get("logger") or {})
    can_resume = values.get("mode") != "simulate" and any((folder / "syncer").glob("*.ckpt"))
    if status != "finished" and can_resume:
        where = setting_as_typed("hydra.run.dir", str(folder))
        lines += [f"to continue: dd-lightning launch {where} launcher.resume=last"]
    return lines


def dashboard_lines(loggers: Mapping[str, Any]) -> list[str]:
    """Return the command that opens Aim, if these loggers write to a repository on this disk."""
    if "aim" not in loggers or "://" in (repo := str((loggers["aim"] or {}).get("repo", "."))):
        return []
    words = ["dd-lightning", "dashboard", *(["--repo", repo] if repo != "." else [])]
    return [f"the curves: {shlex.join(words)}"]


def setting_as_typed(name: str, text: str) -> str:
    """Return `name=text`, quoted so that the shell and Hydra both leave the text as it is."""
    if not re.fullmatch(r"[\w./-]+", text, re.ASCII):
        text = QuotedString(text.replace("${", r"\${"), Quote.double).with_quotes()
    return shlex.quote(f"{name}={text}")


def last_line(folder: Path, status: str, planned: Sequence[str] = ()) -> str:
    """How the run ended and where it is; why its model looks ruined, and which of the `planned`
    learners never came."""
    file = folder / SUMMARY
    summary = msgspec.json.decode(file.read_bytes()) if file.is_file() else {}
    line = f"{status}: {folder}"
    if ruined := summary.get("ruined"):
        line += f", but {ruined}"
    absent = [name for name in planned if name not in summary.get("per_learner", planned)]
    if absent and "forgotten" not in summary:  # the names of those are not kept
        line += f"; never came: {', '.join(absent)}"
    return line


class View:
    """Plain lines, one every few seconds. Used as a context manager around a run."""

    every_s = 5.0

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._due_s = 0.0
        self._written_ns = 0  # when the syncer wrote what was shown last
        self.told: set[str] = set()  # the syncer's notes and warnings: each is shown once
        tape = folder / TAPE
        self._tape = NewRows(tape, uncompressed(tape).stop, TOLD)
        self._all_reduces = NewRows(tape, self._tape.offset, ALL_REDUCE)
        self._evaluations = NewRows(folder / EVALUATIONS)
        self._validated: dict[str, Any] = {}
        self._time_left = TimeLeft()
        self._consoles: list[logging.Handler] = []

    def __enter__(self) -> Self:
        handlers = logging.getLogger().handlers
        self._consoles = [one for one in handlers if type(one) is logging.StreamHandler]
        for handler in self._consoles:
            handler.addFilter(self._divert)
        return self

    def __exit__(self, *_: object) -> None:
        for handler in self._consoles:
            handler.removeFilter(self._divert)
        self._tell_news({})

    def _divert(self, record: logging.LogRecord) -> bool:
        """Keep the log of a simulated run off the screen, but say each of its warnings once.

        `launch.log` still gets every line, and errors and a user's own log are printed as usual.
        """
        if record.levelno > logging.WARNING or not record.name.startswith("dd_lightning."):
            return True
        if record.levelno == logging.WARNING and (text := record.getMessage()) not in self.told:
            self.told.add(text)
            self.say(f"warning: {text}")
        return False

    def say(self, text: str) -> None:
        """Show a message that stays."""
        print(text, flush=True)

    def refresh(self) -> None:
        """Show the run as it is now, if that is due; called ten times a second."""
        if time.monotonic() < self._due_s or (status := self._new_status()) is None:
            return
        self._due_s = time.monotonic() + self.every_s
        for evaluation in self._evaluations.read():
            self._validated = {"validation_loss": evaluation["loss"]}
        status |= self._validated
        for name, learner in (status.get("learners") or {}).items():
            learner["site"] = site_of(self._config, name)
        self._tell_news(status)
        self._show(self._time_left.add_to(status, time.monotonic()))

    @cached_property
    def _config(self) -> dict[str, Any]:
        file = self._folder / CONFIG
        return read_stored(file) if file.is_file() else {}

    def _new_status(self) -> dict[str, Any] | None:
        """Return the syncer's status if it has changed, or the last step of a data-parallel run."""
        file = self._folder / "syncer" / "status.json"
        if not file.exists():
            if not (steps := self._all_reduces.read()):
                return None
            end = self._config["trainer"]["max_steps"]
            return {**steps[-1], "progress": steps[-1]["step"], "max_steps": end}
        if (written_ns := file.stat().st_mtime_ns) == self._written_ns:
            return None
        self._written_ns = written_ns
        return msgspec.json.decode(file.read_bytes(), type=dict[str, Any])

    def _tell_news(self, status: dict[str, Any]) -> None:
        """The tape has all of them; the status also those from before this view began."""
        news = [("note", text) for text in status.get("notes", ())]
        news += [("warning", text) for text in status.get("warnings", ())]
        for folder in other_syncers(self._folder):
            with contextlib.suppress(OSError, msgspec.DecodeError):  # it has written none yet
                other = msgspec.json.decode((folder / "syncer" / "status.json").read_bytes())
                own = (text for text in other["warnings"] if ("warning", text) not in news)
                news += [
                    ("warning", f"{folder.name}: {text}") for text in own if text not in self.told
                ]
        for kind, text in [*news, *((row["event"], row["text"]) for row in self._tape.read())]:
            if text not in self.told:
                self.told.add(text)
                self.say(text if kind == "note" else f"warning: {text}")

    def _show(self, status: dict[str, Any]) -> None:
        self.say(plain_line(status))


class TableView(View):
    """A table that is redrawn in place; messages scroll above it."""

    every_s = 0.5

    def __init__(self, folder: Path, console: Console) -> None:
        super().__init__(folder)
        self._live = Live(console=console, auto_refresh=False)

    def __enter__(self) -> Self:
        self._live.__enter__()
        return super().__enter__()

    def __exit__(self, *_: object) -> None:
        self._due_s = 0.0
        self.refresh()  # what stays on the screen is the run's end
        super().__exit__()
        self._live.__exit__(None, None, None)

    def say(self, text: str) -> None:
        self._live.console.print(text, markup=False, highlight=False)

    def _show(self, status: dict[str, Any]) -> None:
        is_short = not SHOWS_DETAILS.get()  # its warnings stand above it already
        shown = overview(status | {"warnings": []}) if is_short else render(status)
        self._live.update(shown, refresh=True)
