"""Gives each learner a place of its own where copies of one script write to the same path.

A file or folder belongs to the first learner of the run that writes to it. Any other learner writes
to `learner-ID` inside that folder, or beside that file, and reads from there what it has written.
A mark in `.learners/` names these learners for each run, so each finds its place after a restart.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import logging
import os
import re
import shutil
import sys
import threading
import warnings
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from dd_lightning.files import is_url, remove_partials, replacing, write_atomically
from dd_lightning.host.locks import try_lock
from dd_lightning.learner.announcement import tell
from dd_lightning.learner.data.preparing import note_own
from dd_lightning.learner.data.slots import ask_run
from dd_lightning.learner.errors import CheckpointRefused
from dd_lightning.learner.options import Options
from dd_lightning.learner.process.stopping import at_end_of_script
from dd_lightning.learner.urls import Url
from dd_lightning.stored.learner_state import migrate_mark

log = logging.getLogger(__name__)

MARKS = ".learners"  # NAME.txt for a file, and .txt for the folder itself
HEADER = "mark 2, checksum "  # begins its first line
LAST = "last.ckpt"  # in a folder of checkpoints, its owner writes it without a mark
MOST_RUNS = 16  # in a mark; an earlier run may be resumed after a new one was started by mistake
MOST_NAMED = 4  # paths in a learner's first lines
ASK_S = 3.0  # the longest wait for a syncer that may be gone
LOCK_S = 10.0  # the longest wait for a mark
SHARED_NAME = (
    "several learners save under this name, and all but one do so in a folder learner-ID. A script "
    "that reads, moves or deletes the file must take its path from `dd_lightning.own_path`"
)
Place = Path | Url
Runs = dict[str, list[str]]  # each run's learners, the owner first; "" is a run not known yet
_thread = threading.local()  # learners can be threads


def folder_name(learner: str) -> str:
    """A learner's id as one part of a path: separators and names of dots alone are escaped."""
    name = learner.replace("%", "%25").replace("/", "%2F").replace("\\", "%5C")
    return name if name.strip(".") else name.replace(".", "%2E")


def own_path(path: str | os.PathLike[str]) -> Any:
    """Return this learner's place for a file that the script itself writes and reads::

        torch.save(state, dd_lightning.own_path("last.pt"))

    It is the path itself, unless another learner of the run has asked for that first. Each place
    on a disk begins with the file that the path had before the run. One rank may call it. Before a
    strategy or `Learner` is in use, it goes by DD_SYNCER and DD_LEARNER.

    Returns:
        A `Path`, or a string for a URL.
    """
    note_own()
    own = (Places.latest() or Places.begin(Options.of())).to_save(path, is_read=not is_url(path))
    return own if is_url(own) else Path(own)


def explain_missing(error: BaseException | None) -> None:
    """Name `own_path` in the error of a script that misses a file which several learners save."""
    places = Places.latest()
    if places is None or not isinstance(error, FileNotFoundError) or SHARED_NAME in str(error):
        return
    with contextlib.suppress(CheckpointRefused):
        if places.is_shared(error.filename):
            error.strerror = f"{error.strerror} ({SHARED_NAME})"


@functools.cache
def explain_uncaught() -> None:
    """Repeat an error that ends the script, as after its training, if it needs explaining."""

    def explain(error: BaseException | None) -> None:
        said = str(error)
        explain_missing(error)
        if str(error) != said:
            print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)

    at_end_of_script(explain)


class Places:
    """One learner's places, on disks and at URLs. Without a syncer, every path stays as it is.

    Args:
        ask_s: how long to ask the syncer for the run's id, where a mark may be an earlier run's.
    """

    def __init__(self, options: Options, ask_s: float) -> None:
        self.options = options
        self.ask_s = ask_s
        self._own = f"learner-{folder_name(options.identity.learner)}"
        self.used: list[str] = []  # the files and folders that it has chosen
        self._run = ""  # its id, once it is known
        self._claimed: set[tuple[Place, str]] = set()  # since the last join
        self._earlier: dict[Place, str] = {}  # what earlier runs left in its folders, with its time
        _thread.places = self

    @staticmethod
    def latest() -> Places | None:
        """Return the places that this thread has used last."""
        return getattr(_thread, "places", None)

    @classmethod
    def of(cls, options: Options) -> Places:
        """Return this learner's places."""
        latest = cls.latest()
        is_same = latest is not None and latest.options.identity == options.identity
        return latest if latest and is_same else cls(options, ASK_S)

    @classmethod
    def begin(cls, options: Options) -> Places:
        """Return new places for a training, which may be part of another run than the last one."""
        return cls(options, ASK_S if cls.of(options)._run else options.connect_timeout_s)

    def joined(self, run: str) -> None:
        """Write the run's id into the marks that this learner has made before it joined."""
        self._run = run
        claimed = self._claimed
        self._claimed = set()
        for folder, name in claimed:
            with contextlib.suppress(OSError), _changing(folder, name) as runs:
                used = runs.get("") or next(reversed(runs.values()), [])
                if self._own in used:
                    runs.pop("", None)
                    runs.setdefault(run, used)

    def folder(self, path: Any) -> Any:
        """Return the folder to write into, and mark it."""
        if not self._applies(path):
            return path
        folder = _whole(path)
        if not self._claim(folder, ""):
            return self.folder(os.path.join(path, self._own))
        self._note(path)
        # Lightning would warn that the folder is not empty, although only we have put things there.
        if all(entry.name.startswith((MARKS, "learner-")) for entry in folder.glob("*")):
            warnings.filterwarnings("ignore", f".* directory {re.escape(str(path))}/? exists and")
        return path

    def place_logger(self, logger: Any) -> None:
        """Give Lightning's CSVLogger or TensorBoardLogger a folder that no other learner uses."""
        if not hasattr(logger, "_get_next_version") or not self._applies(logger.root_dir):
            return
        # Copies that start together find the same next version.
        while logger._version is None and not is_url(logger.root_dir):
            try:
                _whole(logger.log_dir).mkdir(parents=True, exist_ok=False)
                self._note(logger.log_dir)
                return
            except FileExistsError:
                logger._version = None
        given = logger.log_dir
        own = self.folder(given)
        if own == given:
            return
        if getattr(logger, "sub_dir", None):
            logger._sub_dir = os.path.join(logger.sub_dir, self._own)
        else:
            version = logger.version
            version = version if isinstance(version, str) else f"version_{version}"
            logger._version = os.path.join(version, self._own)
        writer = logger._experiment
        if hasattr(writer, "metrics_file_path"):  # the script has logged
            writer.log_dir = own
            writer.metrics_file_path = os.path.join(own, writer.NAME_METRICS_FILE)
        else:
            logger._experiment = None

    def to_save(self, path: Any, is_read: bool = False) -> Any:
        """Return the file to write, and mark it. With `is_read`, the script may load it first."""
        if not self._applies(path):
            return path
        whole = _whole(path)
        if self._own in whole.parts:
            return path
        own = self._find(whole, saves=True)
        if own is None:
            is_first = self._claim(whole.parent, whole.name, is_read)
            own = whole if is_first else whole.parent / self._own / whole.name
        self._note(own)
        if own == whole:
            return path
        own.parent.mkdir(parents=True, exist_ok=True)
        return own if isinstance(own, Path) else str(own)

    @contextlib.contextmanager
    def saving(self, path: Any) -> Iterator[Any]:
        """Yield the file to write. A second learner's first save waits for that of the owner, so
        that the path exists when it returns."""
        own = self.to_save(path)
        with contextlib.ExitStack() as stack:
            mark = self._applies(path) and _mark(_whole(path).parent, _whole(path).name)
            if isinstance(mark, Path) and own is path and os.access(mark, os.W_OK):
                with contextlib.suppress(OSError):
                    stack.enter_context(_locked(mark))
            yield own

    def to_load(self, path: Any) -> Any:
        """Return what this learner has saved under the path in this run, or else the path."""
        own = self._find(_whole(path), saves=False) if self._applies(path) else None
        is_saved = own and own != _whole(path) and own.exists() and not self.is_earlier(own)
        return str(own) if is_saved else path

    def is_shared(self, path: Any) -> bool:
        """Return whether this learner and another one save under this path."""
        if not self._applies(path):
            return False
        whole = _whole(path)
        marks = (_read(whole.parent, name) for name in (whole.name, ""))
        return any(
            self._own in writers and len(writers) > 1 for runs in marks for writers in runs.values()
        )

    def is_earlier(self, path: Place) -> bool:
        """Return whether an earlier run has left this file in the folder `learner-ID`."""
        whole = _whole(path)
        return whole in self._earlier and self._earlier[whole] == _written(whole)

    def _note(self, path: Any) -> None:
        if len(self.used) < MOST_NAMED and str(path) not in self.used:
            self.used.append(str(path))

    def _applies(self, path: Any) -> bool:
        is_path = isinstance(path, str | os.PathLike)
        return (
            is_path
            and bool(self.options.identity.syncer)
            and (not is_url(path) or Url.is_store(path))
        )

    def _find(self, path: Any, saves: bool) -> Place | None:
        """Return the place by the nearest mark that names this learner; None if there is none.

        A folder's mark does not place a new file, since that may have only one writer.
        """
        for folder, name in ((path.parent, path.name), *((parent, "") for parent in path.parents)):
            runs = _read(folder, name)
            if not any(self._own in writers for writers in runs.values()):
                continue
            if not saves and all(writers[0] == self._own for writers in runs.values()):
                return path
            run = self._which(runs)
            writers = runs.get(run, [])
            if self._own in writers:
                is_first = writers[0] == self._own
                own = folder / self._own / path.relative_to(folder)
                has_own = not is_first and own.exists() and not self.is_earlier(own)
                if saves and not (name or has_own or path == folder / LAST):
                    return None
                if saves and not (run and self._run):
                    is_first = self._claim(folder, name)  # so that the mark gets the run's id
                return path if is_first else own
        return None

    def _claim(self, folder: Place, name: str, is_read: bool = False) -> bool:
        """Add this learner to those that write to a path, and return whether it is the first."""
        self._which(_read(folder, name))  # it may ask the syncer, which nobody is to wait for
        try:
            with _changing(folder, name) as runs:
                run = self._which(runs)
                writers = runs.pop(run, [])
                is_new = self._own not in writers
                if is_new:
                    writers = [*writers, self._own]
                runs[self._run or run] = writers
                if is_new and is_read and isinstance(folder, Path):
                    self._pass_on(folder / name, is_first=len(writers) == 1)
        except OSError as error:
            log.warning("other learners may write to %s too: %s", folder / name, error)
            return True
        self._claimed.add((folder, name))
        if writers[0] != self._own:
            own = folder / self._own / name
            tell(f"{writers[0]} writes {folder / name}, so this learner uses {own}")
            if is_new:
                self._earlier |= {entry: _written(entry) for entry in own.glob("*")}
        return writers[0] == self._own

    def _pass_on(self, path: Path, is_first: bool) -> None:
        """Begin this learner's place with the file that the run's first learner found at the path.

        What an earlier run has left in that place is kept as NAME.earlier, or NAME.earlier-2.
        """
        found = _mark(path.parent, path.name).with_suffix(".found")
        own = path.parent / self._own / path.name
        if is_first:
            write_atomically(found, _stamp(path))
            return
        try:
            if own.is_file() and _stamp(own) != _stamp(path):
                numbered = (f"{own}.earlier-{number}" for number in itertools.count(2))
                names = itertools.chain([f"{own}.earlier"], numbered)
                own.rename(next(name for name in names if not os.path.lexists(name)))
            is_untouched = found.exists() and found.read_text(errors="replace") == _stamp(path)
            if is_untouched and _stamp(own) != _stamp(path):
                own.parent.mkdir(exist_ok=True)
                remove_partials(own)
                with path.open("rb") as source, replacing(own) as copy:
                    shutil.copyfileobj(source, copy)
                shutil.copystat(path, own)
                if _stamp(own) != found.read_text():  # its owner has saved meanwhile
                    own.unlink()
        except OSError as error:
            log.warning("%s could not be copied to %s: %s", path, own, error)

    def _which(self, runs: Runs) -> str:
        """Return the key of this learner's run in a mark. In doubt it is the newest one's."""
        is_shared = any(writers != [self._own] for run, writers in runs.items() if run)
        if is_shared and self.ask_s and not self._run:
            options = dataclasses.replace(self.options, connect_timeout_s=self.ask_s)
            self.ask_s = 0
            with contextlib.suppress(ConnectionError):  # a join reports it
                self._run = ask_run(options)
        if self._run:
            return self._run if self._run in runs else ""
        return list(runs)[-1] if is_shared else ""


def _whole(path: Any) -> Place:
    if isinstance(path, Url) or is_url(path):
        return Url.of(str(path))
    return Path(os.path.abspath(os.path.expanduser(path)))


def _written(path: Place) -> str:
    return path.version() if isinstance(path, Url) else str(path.lstat().st_mtime_ns)


def _stamp(path: Path) -> str:
    """Return a text that changes when the file does; "" if there is no file."""
    return f"{path.stat().st_mtime_ns} {path.stat().st_size}" if path.is_file() else ""


def _mark(folder: Any, name: str) -> Any:
    return folder / MARKS / f"{name}.txt"


def _read(folder: Place, name: str) -> Runs:
    """Read a mark that another learner may be changing."""
    try:
        return _parsed(folder, name)
    except CheckpointRefused:
        mark = _mark(folder, name)
        if isinstance(mark, Url):  # some stores show a file while it is being written
            with contextlib.suppress(OSError), mark.locked(LOCK_S):
                return _parsed(folder, name)
        raise


def _parsed(folder: Place, name: str) -> Runs:
    """Each line of a mark has a run's id and its writers, with tabs between them."""
    text = _verified(_mark(folder, name))
    if isinstance(folder, Path):
        text = migrate_mark(text, folder, name, folder_name)
    lines = (line.split("\t") for line in text.splitlines())
    return {run: writers for run, *writers in lines if writers}


def _verified(mark: Place) -> str:
    """Return a mark's text without its header; "" if there is no mark.

    Raises:
        CheckpointRefused: it is damaged, so a learner might overwrite the files of another.
    """
    try:
        text = mark.read_text(errors="replace")
    except OSError:
        return ""
    first, _, rest = text.partition("\n")
    if not (HEADER.startswith(text) or first.startswith(HEADER)):
        return text
    if not rest or first != _header(rest):
        raise CheckpointRefused(
            f"{mark} is damaged. It says which learner owns which files in {mark.parents[1]}. "
            "Delete it, and first start the learner that has no folder learner-ID there."
        )
    return rest


def _header(text: str) -> str:
    return f"{HEADER}{zlib.crc32(text.encode()):08x}"


@contextlib.contextmanager
def _changing(folder: Place, name: str) -> Iterator[Runs]:
    mark = _mark(folder, name)
    with mark.locked(LOCK_S) if isinstance(mark, Url) else _locked(mark):
        runs = _parsed(folder, name)
        yield runs
        lines = ["\t".join([run, *writers]) + "\n" for run, writers in runs.items()]
        text = "".join(lines[-MOST_RUNS:])
        if text != _verified(mark):
            write = Url.write_text if isinstance(mark, Url) else write_atomically
            write(mark, f"{_header(text)}\n{text}")


@contextlib.contextmanager
def _locked(mark: Path) -> Iterator[None]:
    """Let one learner at a time change a mark, if the file system has locks."""
    mark.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{mark}.lock", "a") as file:
        with contextlib.suppress(OSError):
            try_lock(file, LOCK_S, poll_s=0.01)
        yield
