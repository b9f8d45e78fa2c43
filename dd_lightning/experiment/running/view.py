"""What the user sees during a run: a progress bar on a terminal, plain lines elsewhere."""

from __future__ import annotations

import contextlib
import logging
import sys
import time
from contextvars import ContextVar
from functools import cached_property
from pathlib import Path
from textwrap import fill, shorten
from typing import Any, NamedTuple, Self

import msgspec
from rich.console import Console
from rich.live import Live

from dd_lightning.errors import some_names
from dd_lightning.records.live import LINE_WIDTH, plain_line, render, split_learner
from dd_lightning.records.overview import TimeLeft, overview
from dd_lightning.records.points import site_of
from dd_lightning.records.quality import metric_line
from dd_lightning.records.tape import EVALUATIONS, TAPE
from dd_lightning.records.tape_parts import NewRows, uncompressed
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.syncer.folder import CONFIG

TOLD = (b'{"event":"note"', b'{"event":"warning"')  # lines of the tape, as they begin
ALL_REDUCE = (b'{"event":"all_reduce"',)
WAVE_S = 30.0  # for so long a message is not repeated for other learners
WARNING = "warning: "
SHOWS_DETAILS = ContextVar("shows_details", default=False)  # --details, which Hydra must not see


def open_view(folder: Path) -> View:
    """Return a table where stdout is a terminal, and plain lines elsewhere."""
    return TableView(folder, Console()) if sys.stdout.isatty() else View(folder)


def folded(text: str, width: int) -> str:
    """Break a message into lines, but never inside a path or a setting."""
    return fill(text, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)


class StatusFile:
    """Follows the syncer's `status.json`, but not the one that an earlier launch has left."""

    def __init__(self, folder: Path) -> None:
        self._file = folder / "syncer" / "status.json"
        self._written_ns = self._modified_ns()

    def _modified_ns(self) -> int:
        return self._file.stat().st_mtime_ns if self._file.exists() else 0

    def new_status(self) -> dict[str, Any] | None:
        """Return the status if the file was written since the last call."""
        if (written_ns := self._modified_ns()) in (0, self._written_ns):
            return None
        self._written_ns = written_ns
        return msgspec.json.decode(self._file.read_bytes(), type=dict[str, Any])


class _Wave(NamedTuple):
    """A message that was said, and the learners for which it has come since."""

    first: str
    names: list[str]
    until_s: float


class View:
    """Plain lines, one every few seconds. Used as a context manager around a run."""

    every_s = 5.0

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._due_s = 0.0
        self._status: StatusFile | None = None
        self._waves: dict[str, _Wave] = {}  # by the kind of their message
        self.told: set[str] = set()  # the syncer's notes and warnings: each is shown once
        tape = folder / TAPE
        self._tape = NewRows(tape, uncompressed(tape).stop, TOLD)
        self._all_reduces = NewRows(tape, self._tape.offset, ALL_REDUCE)
        self._evaluations = NewRows(folder / EVALUATIONS)
        self._metrics: list[dict[str, Any]] = []  # of all evaluations
        self._validated: dict[str, Any] = {}
        self._time_left = TimeLeft()
        self._has_looked = False
        self._on_tape: list[str] = []  # warnings of the status that the tape has told, or will
        self._consoles: list[logging.Handler] = []

    def __enter__(self) -> Self:
        self._status = StatusFile(self._folder)
        handlers = logging.getLogger().handlers
        self._consoles = [each for each in handlers if type(each) is logging.StreamHandler]
        for handler in self._consoles:
            handler.addFilter(self._divert)
        return self

    def __exit__(self, *_: object) -> None:
        for handler in self._consoles:
            handler.removeFilter(self._divert)
        self._tell_news(self._new_status() or {})
        for kind in list(self._waves):
            self._end_wave(kind)

    def _divert(self, record: logging.LogRecord) -> bool:
        """Keep the log of a simulated run off the screen, but say each of its warnings once.

        `launch.log` still gets every line, and errors and a user's own log are printed as usual.
        """
        if record.levelno > logging.WARNING or not record.name.startswith("dd_lightning."):
            return True
        if record.levelno == logging.WARNING:
            self._tell(WARNING, record.getMessage())
        return False

    def say(self, text: str) -> None:
        """Show a message that stays. A terminal that is gone does not end the run."""
        with contextlib.suppress(OSError):
            print(text, flush=True)

    def refresh(self) -> None:
        """Show the run as it is now, if that is due; called ten times a second."""
        if time.monotonic() < self._due_s or (status := self._new_status()) is None:
            return
        self._due_s = time.monotonic() + self.every_s
        self._read_evaluations(status)
        status |= self._validated
        for name, learner in (status.get("learners") or {}).items():
            learner["site"] = site_of(self._config, name)
        self._tell_news(status)
        self._show(self._time_left.add_to(status, time.monotonic()))

    def _read_evaluations(self, status: dict[str, Any]) -> None:
        if not (rows := self._evaluations.read()):
            return
        self._metrics += [
            {key: row.get(key) for key in ("loss", "metrics", "initial")} for row in rows
        ]
        steps = {saved["file"]: saved["step"] for saved in status.get("checkpoints", ())}
        self._validated = {
            "validation_loss": rows[-1]["loss"],
            "validation_step": rows[-1].get("run_step", steps.get(rows[-1]["file"])),
            "task_metric": metric_line(self._metrics),
        }

    @cached_property
    def _config(self) -> dict[str, Any]:
        file = self._folder / CONFIG
        return read_stored(file) if file.is_file() else {}

    def _new_status(self) -> dict[str, Any] | None:
        """Return the run's status if it has changed, or the last step of a data-parallel run."""
        if steps := self._all_reduces.read():
            end = self._config["trainer"]["max_steps"]
            return {**steps[-1], "progress": steps[-1]["step"], "max_steps": end}
        status = None if self._status is None else self._status.new_status()
        if status is not None:
            if self._has_looked:
                self._on_tape = status.get("warnings", [])
            self._has_looked = True
        return status

    def _tell_news(self, status: dict[str, Any]) -> None:
        """The tape has all new ones; the status also those from before this view.

        The status keeps a warning up to date, and its new words are no new event.
        """
        in_order = [(WARNING * (row["event"] != "note"), row["text"]) for row in self._tape.read()]
        news = [("", text) for text in status.get("notes", ())]
        warnings = status.get("warnings", ())
        news += [(WARNING, text) for text in warnings if text not in self._on_tape]
        news = [message for message in news if message not in in_order] + in_order
        for peer in status.get("refused", ()):
            news.append((WARNING, f"{peer['who']} is refused: {peer['reason']}"))
        for prefix, text in news:
            self._tell(prefix, text)
        for kind, wave in list(self._waves.items()):
            if time.monotonic() > wave.until_s:
                self._end_wave(kind)

    def _tell(self, prefix: str, text: str) -> None:
        """Say a message if it is new, unless it was just said of another learner."""
        if text in self.told:
            return
        self.told.add(text)
        name, kind = split_learner(text)
        if kind in self._waves and name not in self._waves[kind].names:
            self._waves[kind].names.append(name)
            return
        self._end_wave(kind)
        self._waves[kind] = _Wave(prefix + text, [name], time.monotonic() + WAVE_S)
        self.say(self._folded(prefix + text))

    def _folded(self, text: str) -> str:
        """In a log a warning stays one line, so that grep finds all of it."""
        return text if text.startswith(WARNING) else folded(text, LINE_WIDTH)

    def _end_wave(self, kind: str) -> None:
        if (wave := self._waves.pop(kind, None)) and wave.names[1:]:
            others = some_names(wave.names[1:], 4)
            self.say(shorten(f"likewise {others}: {wave.first}", LINE_WIDTH, placeholder=" …"))

    def _show(self, status: dict[str, Any]) -> None:
        self.say(plain_line(status))
        if (metric := status.get("task_metric")) and metric not in self.told:
            self.told.add(metric)
            self.say(metric)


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
        with contextlib.suppress(OSError):
            self._live.console.print(text, markup=False, highlight=False)

    def _folded(self, text: str) -> str:
        return folded(text, min(LINE_WIDTH, self._live.console.width))

    def _show(self, status: dict[str, Any]) -> None:
        is_short = not SHOWS_DETAILS.get()  # its warnings stand above it already
        shown = overview(status | {"warnings": []}) if is_short else render(status)
        with contextlib.suppress(OSError):
            self._live.update(shown, refresh=True)
