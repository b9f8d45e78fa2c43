"""Loggers that show a run while it lasts: Aim, TensorBoard, Weights & Biases, and Lightning's.

Each logger has a `RunLog`, whose thread follows the tape, turns events into points and notes
(`points.py`), and writes them with one of the writers at the end of this file. So a dashboard can
neither hold up a run nor end it, and a slow one falls behind without losing anything.

To add a logger, write such a writer and name it in `LOGGER_KINDS`. One whose settings have a
`_target_` is a logger of Lightning, and needs no writer of its own (`lightning_logger.py`).
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import logging
import math
import os
import tempfile
import threading
import time
import uuid
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

import yaml

from dd_lightning.checksums import read_json, write_json
from dd_lightning.errors import SettingError
from dd_lightning.extras import how_to_install
from dd_lightning.records.bounded import drop_oldest
from dd_lightning.records.follower import Follower
from dd_lightning.records.lightning_logger import TARGET, LightningWriter, check_packages
from dd_lightning.records.points import (
    BYTES_AXIS,
    EXPERIMENT,
    SECONDS_AXIS,
    SWEPT,
    Point,
    Points,
    RunInfo,
    describe,
    flat_name,
    hparams_of,
    site_of,
)
from dd_lightning.records.quality import EXAMPLES
from dd_lightning.records.running_summary import saved_record
from dd_lightning.records.tape import EVALUATIONS, TAPE, Event, occasion_of, parse_evaluation
from dd_lightning.records.tape_parts import read_lines, uncompressed
from dd_lightning.records.utilization import read_mfu
from dd_lightning.settings.masking import mask

log = logging.getLogger(__name__)

STATES = "loggers"  # folder in the run's: what each logger needs to go on with the run
MOST_QUEUED = 10_000  # events that were given to `RunLog.event`
LOOK_EVERY_S = 0.5  # at the tape and at the evaluator's file
SAVE_EVERY_S = 10.0  # after a kill, the points of so many seconds may be written again
FIRST_RETRY_S, LAST_RETRY_S = 1.0, 60.0  # the pause after a logger's failure doubles between them
MOST_REMEMBERED = 4096  # notes, curves and waiting evaluations
RESULTS = ("evaluation", "fault", "run_end")  # events that even a logger in a hurry gets
SWEEP = "sweep_id"  # a parameter in Aim that all runs in one folder share
CHOICES = "choices"  # of Hydra's groups; the launcher adds them to a logger's settings
ALMOST_ZERO = 1e-9  # Aim takes a 0 on a custom x axis for a missing value, and draws no curve
RUN_STEP = "run_step"  # the x axis of every curve in Aim, which calls it "Steps"

# --- Opening and closing --------------------------------------------------------------------------


def check_loggers(loggers: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """The settings of each logger, with defaults for those that are not given.

    Raises:
        ValueError: a logger or a setting is unknown, or the logger's package is not installed.
    """
    checked = {}
    for name, given in loggers.items():
        if TARGET in (given or {}):
            check_packages(name, given[TARGET])
            checked[name] = dict(given)
            continue
        if name not in LOGGER_KINDS:
            raise SettingError(
                f"logger is {name!r}; allowed: {', '.join(LOGGER_KINDS)}, or any name whose "
                f"settings have a logger of Lightning as {TARGET}."
            )
        kind, given = LOGGER_KINDS[name], given or {}
        for setting in sorted(set(given) - {*kind.settings, CHOICES, SWEPT}):
            allowed = ", ".join(kind.settings) or "no settings"
            raise SettingError(f"logger.{name}.{setting} is unknown; allowed: {allowed}.")
        if importlib.util.find_spec(name) is None:  # each package has the name of its logger
            raise SettingError(f"logger is {name!r}: {how_to_install(name)}")
        checked[name] = {**kind.settings, **given}
    return checked


def follow_tape(
    loggers: Mapping[str, Mapping[str, Any]],
    run_id: str,
    folder: Path,
    config: Mapping[str, Any],
    began_wall_s: float,
    from_start: bool = False,
) -> list[RunLog]:
    """Open a `RunLog` for each logger. It reads the run's tape from where it stopped last time.

    Args:
        loggers: their settings, as `check_loggers` has completed them.
        config: the run's configuration, without absolute paths.
        from_start: a logger that is new to the run gets the whole tape, not only its future rows.
    """
    logs, end = [], uncompressed(folder / TAPE).stop
    for name, own in loggers.items():
        info = RunInfo(run_id, folder, began_wall_s, mask(config), own)
        gets_all = from_start and not (folder / STATES / f"{name}.json").is_file()
        logs.append(RunLog(name, _kind(name, own), info, offset=0 if gets_all else end))
    return logs


def _kind(name: str, settings: Mapping[str, Any]) -> Any:
    return LightningWriter if TARGET in settings else LOGGER_KINDS[name]


def close_logs(logs: Iterable[RunLog], timeout_s: float, **last: Any) -> None:
    """Close all of them within `timeout_s` together; `last` as of `RunLog.close`."""
    logs, until = list(logs), time.monotonic() + timeout_s
    for one in logs:
        one.begin_closing(timeout_s, **last)
    for one in logs:
        one.close(max(0.0, until - time.monotonic()), **last)


def archive_aim_run(folder: Path, loggers: Mapping[str, Mapping[str, Any]]) -> None:
    """Hide the run in `folder` from Aim's charts and tables, if it has begun one there.

    Aim keeps it among its archived runs. A failure is a warning, as with every logger.
    """
    state = folder / STATES / "aim.json"
    if "aim" not in loggers or not state.is_file():
        return
    try:
        info = RunInfo("", folder, 0.0, settings={**AimWriter.settings, **loggers["aim"]})
        run = AimWriter.open(info, read_json(state, dict, "")["key"])
        run.archived = True
        run.close()
    except Exception as error:
        log.warning("the unfinished run of %s stays in Aim: %r", folder, error)


# --- The thread of a logger -----------------------------------------------------------------------


class RunLog:
    """Writes a run to one logger, in a thread of its own.

    It reads the run's tape, or takes events from `event()`. The syncer closes its logs when it
    exits; a syncer that is started again goes on with the same run in each logger, from the same
    row, and so does the launcher at the very end, to add evaluations, summary and figures.

    A logger that raises is tried again, so it catches up after an outage of its server.

    What is lost:
        - the logger still raises at the close: that event. The later ones wait for the next start;
        - the run has finished and the logger is far behind: what is left but `RESULTS`, counted;
        - the queue of `event()` is full: its oldest event, which is counted.

    Args:
        make_writer: called in the thread, so that a slow import does not hold up the run either.
        past: events of earlier starts. They are not written again, but counters go on from them.
        offset: where to begin on the tape, unless an earlier start says. None: it is not read.
    """

    def __init__(
        self,
        name: str,
        make_writer: Callable[[RunInfo, str | None], Any],
        info: RunInfo,
        past: Iterable[Event] = (),
        offset: int | None = None,
    ) -> None:
        self.name = name
        self.dropped = 0  # events
        self.failure = ""  # why nothing is written at present
        self.key: str | None = None  # the logger's own name for the run, by which it goes on
        self._place: dict[str, str] = {}  # where a dashboard finds the run
        self._make_writer, self._info, self._past = make_writer, info, past
        self._state_file = info.folder / STATES / f"{name}.json"
        self._evaluated: set[tuple[Any, ...]] = set()  # evaluations that the logger has
        self._written = offset  # the logger has the tape's events up to here
        counters = info.folder / STATES / f"{name}-counters.json"
        self._tape = Follower(info.folder / TAPE, counters, Points())
        self._evaluations_offset = 0  # in the evaluator's file
        self._waiting: dict[tuple[Any, ...], Event] = {}  # its rows, until their checkpoint's comes
        self._saved_s = time.monotonic()
        self._hurry_s = self._give_up_s = math.inf
        self._queue: deque[Event] = deque(maxlen=MOST_QUEUED)
        self._wake = threading.Condition()
        self._closing = False
        self._last: tuple[Mapping[str, Any] | None, Sequence[Path]] = (None, ())
        # a daemon, so that a process which exits without close() does not wait for the disk
        self._thread = threading.Thread(target=self._main, name=f"{name}-log", daemon=True)
        self._thread.start()

    def event(self, record: Event) -> None:
        """Take an event that is not read from the tape; never waits for the logger."""
        with self._wake:
            self.dropped += len(self._queue) == self._queue.maxlen
            self._queue.append(record)
            self._wake.notify()

    def begin_closing(
        self,
        timeout_s: float,
        summary: Mapping[str, Any] | None = None,
        figures: Sequence[Path] = (),
    ) -> None:
        """Do what `close` does, without waiting for it."""
        with self._wake:
            if not self._closing:
                if summary is not None and summary["status"] == "finished":
                    self._hurry_s = time.monotonic() + 0.5 * timeout_s  # no later start will come
                self._give_up_s = time.monotonic() + 0.8 * timeout_s  # the rest is for closing
                self._last, self._closing = (summary, figures), True
            self._wake.notify()

    def close(
        self,
        timeout_s: float,
        summary: Mapping[str, Any] | None = None,
        figures: Sequence[Path] = (),
    ) -> None:
        """Write what is left, then summary and figures, if any; give up after `timeout_s`.

        Warns of what the logger does not have.
        """
        self.begin_closing(timeout_s, summary, figures)
        self._thread.join(timeout_s)
        if self._thread.is_alive():
            text = "logger %s has not taken everything within %g s; the rest is given up"
            log.warning(text, self.name, timeout_s)
        if self.dropped:
            text = "logger %s was too slow for %d events, which it does not have"
            log.warning(text, self.name, self.dropped)

    # Everything below runs in the thread.

    def _main(self) -> None:
        writer: Any = None
        try:
            self._load_state()
            writer = self._patiently(self._make_writer, self._info, self.key)
            self.key, self._place = writer.key, getattr(writer, "place", {})
            self._save_state()
            is_last = False
            while not is_last:
                with self._wake:
                    self._wake.wait_for(lambda: self._queue or self._closing, LOOK_EVERY_S)
                    is_last = self._closing
                while self._queue:
                    self._write(writer, self._queue.popleft())
                self._write_new_rows(writer)
                self._write_new_evaluations(writer)
                is_last = is_last or time.monotonic() >= self._give_up_s
            summary, figures = self._last
            if summary is not None:
                writer.finish(summary, figures)
        except Exception as error:  # whatever a logger throws, the run goes on
            self.failure = f"{type(error).__name__}: {error}"
            log.warning("logger %s failed and gets nothing more: %s", self.name, self.failure)
        try:
            if writer is not None:
                self._save_progress(writer)
                writer.close()
        except Exception as error:
            self.failure = self.failure or f"{type(error).__name__}: {error}"

    def _patiently(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Call the logger until it succeeds. Once the log is closing, it gets one more attempt."""
        pause_s, before = FIRST_RETRY_S, self.failure
        while True:
            is_last = self._closing or bool(before)
            try:
                result = call(*arguments)
            except Exception as error:
                if is_last:
                    raise
                if not self.failure:
                    log.warning("logger %s failed, and is tried again: %r", self.name, error)
                self.failure = f"{type(error).__name__}: {error}"
            else:
                self.failure = before
                return result
            with self._wake:
                self._wake.wait_for(lambda: self._closing, pause_s)
            pause_s = min(2 * pause_s, LAST_RETRY_S)

    def _load_state(self) -> None:
        fix = "Delete it; the logger then begins a new run."
        state = read_json(self._state_file, dict, fix) if self._state_file.is_file() else {}
        self.key = state.get("key")
        self._evaluated = {tuple(one) for one in state.get("evaluations", ())}
        for event in self._past:
            self._tape.state.of(event)
        if self._written is None:
            return
        if state.get("offset") is not None:  # a tape from a mirror or a backup may be shorter
            self._written = min(self._written, state["offset"])
        if not self._tape.load():  # the run's own record has the counters too
            saved = saved_record(self._info.folder)
            if saved.position.offset <= self._written:
                self._tape.state = Points(saved.state)
                self._tape.position = saved.position

    def _write_new_rows(self, writer: Any) -> None:
        if self._written is None:
            return
        for event in self._new_events():
            offset, now_s = self._tape.position.offset, time.monotonic()
            is_new, self._written = offset > self._written, max(offset, self._written)
            if is_new and (now_s < self._hurry_s or event["event"] in RESULTS):
                self._write(writer, event)
            else:
                self._tape.state.of(event)
                self.dropped += is_new
            if now_s >= self._give_up_s:
                log.warning(
                    "logger %s is behind the event log; a resumed run catches up", self.name
                )
                return
            if now_s - self._saved_s >= SAVE_EVERY_S:
                self._write_new_evaluations(writer)
                self._save_progress(writer)

    def _new_events(self) -> Iterator[Event]:
        with contextlib.suppress(OSError):  # the folder is away; the next look finds these rows
            yield from self._tape.events()

    def _write(self, writer: Any, event: Event) -> None:
        if event["event"] == "evaluation":  # comes from the evaluator's file and from the tape
            if occasion_of(event) in self._evaluated:
                return
            self._evaluated.add(occasion_of(event))
        if points := self._tape.state.of(event):
            points += self._mfu_beside(points)
            self._patiently(
                writer.write_points, points, event.get("checkpoint_t_s") or event["t_s"]
            )
            if event.get(EXAMPLES) and hasattr(writer, "write_examples"):
                self._patiently(writer.write_examples, event[EXAMPLES], points[0].run_step)
        if text := describe(event):
            self._patiently(
                writer.write_note, event["event"], event["t_s"], f"{event['t_s']:.1f} s: {text}"
            )

    def _mfu_beside(self, points: Sequence[Point]) -> list[Point]:
        """With each learner's speed its newest MFU, if it has its folder in the run's."""
        found = []
        for point in points:
            if point.name == "tokens_per_s":
                mfu = read_mfu(self._info.folder / "learners" / str(point.context["learner"]))
                found += [] if mfu is None else [replace(point, name="mfu", value=mfu)]
        return found

    def _write_new_evaluations(self, writer: Any) -> None:
        """Show evaluations while the run lasts; they get onto the tape only when it has ended."""
        file, points = self._info.folder / EVALUATIONS, self._tape.state
        for line in read_lines(file, self._evaluations_offset) if file.exists() else ():
            self._evaluations_offset += len(line)
            row = parse_evaluation(line)
            if row and occasion_of(row) not in self._evaluated:
                self._waiting[occasion_of(row)] = row
        drop_oldest(self._waiting, MOST_REMEMBERED)
        for occasion, waiting in list(self._waiting.items()):
            if waiting["file"] in points.record.checkpoints:  # others come from the tape
                known = points.record.position_of(waiting["file"])
                self._write(writer, {**self._waiting.pop(occasion), **known, "t_s": points.now_s})
        with contextlib.suppress(OSError):  # the folder is away
            points.record.drop_old_checkpoints(self._info.folder)

    def _save_progress(self, writer: Any) -> None:
        self._saved_s = time.monotonic()
        with contextlib.suppress(OSError):  # a full disk: the next start repeats some points
            if hasattr(writer, "flush"):
                self._patiently(writer.flush)
            self._save_state()
            self._tape.save()

    def _save_state(self) -> None:
        self._state_file.parent.mkdir(exist_ok=True)
        state = {"key": self.key, "offset": self._written, "evaluations": sorted(self._evaluated)}
        write_json(self._state_file, state | self._place)


# --- Writers --------------------------------------------------------------------------------------
#
# They are made and used by the thread of their `RunLog`, and may raise anything. Each is made with
# the run's `RunInfo` and the `key` of an earlier start (None for a new run), by which a later start
# goes on with the same run. Then come the points of each event, notes, and at the end of the run
# `finish` with its summary and figures. `settings` has the defaults of `logger.NAME.*`. A writer
# that buffers has `flush`, and one that shows pictures has `write_examples`.
#
# They call the vendors' packages directly, since Lightning's loggers cannot do what we need: date a
# point by the run's clock (TensorBoard), tell learners apart by contexts (Aim), and write several
# runs from one process, each curve over steps of its own (Weights & Biases).


class AimWriter:
    """One Aim run, with a context for each learner and each fragment.

    The repository has to be on a local disk: on network file systems Aim loses runs (Aim's issues
    1865 and 2869). Aim dates points by the wall clock; `run_seconds` has the run's own time.
    """

    settings: ClassVar = {"repo": ".", "experiment": None, "name": None}

    def __init__(self, info: RunInfo, key: str | None) -> None:
        self._run = run = self.open(info, key)
        self.key: str = run.hash
        self._noted: dict[tuple[str, int], None] = {}  # kind and step of texts
        self._config, self._folder = info.config, info.folder
        # An Aim run goes on with the axes and contexts with which it has begun.
        self._has_axis = "axis" in run.get("run", {"axis": RUN_STEP})
        run.name = info.name
        choices = info.settings.get(CHOICES) or {}
        if choices:
            run[CHOICES] = dict(choices)
        for tag in info.tags:
            if tag.startswith("algorithm=") and "algorithm" in choices:
                tag = f"algorithm={choices['algorithm']}"  # not the preset that it builds on
            if tag not in run.tags:
                run.add_tag(tag)
        for name, values in (("config", info.config), ("hparams", info.hparams)):
            if values:
                run[name] = dict(values)
        axis = {"axis": RUN_STEP} if self._has_axis else {}
        run["run"] = {"id": info.run_id, "folder": info.folder.name, **axis}
        folder = info.folder.resolve()
        run[SWEEP] = sweep = hashlib.sha256(os.fsencode(folder.parent)).hexdigest()[:12]
        self.place = {
            "repo": os.path.relpath(os.path.realpath(info.settings["repo"]), folder),
            SWEEP: sweep,
        }

    @staticmethod
    def open(info: RunInfo, key: str | None) -> Any:
        """Return Aim's run with this key for writing, or a new one."""
        from aim import Run
        from aim.sdk.errors import MissingRunError, RunLockingError
        from filelock import FileLock

        logging.getLogger("aim").setLevel(logging.WARNING)
        repo = info.settings["repo"]
        options = {
            "repo": repo,
            "experiment": info.settings["experiment"] or EXPERIMENT,
            "system_tracking_interval": None,
            "log_system_params": False,
            "capture_terminal_logs": False,
        }
        # If two runs create a repository at the same time, one finds half of it and fails.
        name = hashlib.sha256(os.path.realpath(repo).encode()).hexdigest()[:12]
        lock = Path(tempfile.gettempdir()) / f"dd_lightning-aim-{os.getuid()}-{name}.lock"
        with FileLock(lock, timeout=60.0):
            try:
                return Run(run_hash=key, **options)
            except RunLockingError:
                # A killed process left Aim's lock. The run's folder has a lock of ours, so nobody
                # else writes this run now.
                return Run(run_hash=key, force_resume=True, **options)
            except MissingRunError:
                log.warning("the Aim run %s is no longer in %s: a new one begins", key, repo)
                return Run(**options)

    def write_points(self, points: Sequence[Point], at_s: float) -> None:
        for point in points:
            context, step = dict(point.context), point.step
            if self._has_axis:
                step = point.run_step
                if site := site_of(self._config, str(context.get("learner"))):
                    context["site"] = site
            value = point.value
            if point.name in (SECONDS_AXIS, BYTES_AXIS):
                value = value or ALMOST_ZERO
            self._run.track(value, name=point.name, step=step, context=context)

    def write_note(self, event: str, at_s: float, text: str) -> None:
        from aim import Text

        kind, step = "fault" if event == "fault" else "course", int(1000 * at_s)
        while (kind, step) in self._noted:  # Aim keeps one text a step: take the next free one
            step += 1
        self._noted[kind, step] = None
        drop_oldest(self._noted, MOST_REMEMBERED)
        self._run.track(Text(text), name="events", step=step, context={"kind": kind})

    def write_examples(self, examples: Sequence[Mapping[str, str]], step: int) -> None:
        from aim import Image

        pictures = [
            Image(str(file), caption=f"{one['generated']} (expected: {one['expected']})")
            for one in examples
            if (file := self._folder / EXAMPLES / Path(one["picture"]).name).is_file()
        ]
        if pictures:
            self._run.track(pictures, name=EXAMPLES, step=step, context={"subset": "validation"})

    def finish(self, summary: Mapping[str, Any], figures: Sequence[Path]) -> None:
        from aim import Image

        self._run["summary"] = dict(summary)
        for path in figures:
            image = Image(str(path), caption=path.stem.replace("_", " "))
            self._run.track(image, name=path.stem, step=0, context={"report": "figure"})

    def close(self) -> None:
        self._run.close()


class TensorBoardWriter:
    """Event files in the run's folder; `tensorboard --logdir outputs` shows all runs.

    Every process that writes adds a file, and TensorBoard reads all files of a folder as one run.
    """

    settings: ClassVar = {}

    def __init__(self, info: RunInfo, key: str | None) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self.key = "tensorboard"  # the folder
        self._began_wall_s = info.began_wall_s
        self._writer = SummaryWriter(str(info.folder / self.key))
        if key is None:
            self._write_yaml("run", {"id": info.run_id, "tags": info.tags})
            self._write_yaml("hparams", hparams_of(info.config))
            self._write_yaml("config", info.config)

    def write_points(self, points: Sequence[Point], at_s: float) -> None:
        for point in points:
            name, wall_s = flat_name(point.name, point.context), self._began_wall_s + at_s
            self._writer.add_scalar(name, point.value, point.step, wall_s)

    def write_note(self, event: str, at_s: float, text: str) -> None:
        self._writer.add_text(f"events/{event}", text, int(at_s), self._began_wall_s + at_s)

    def finish(self, summary: Mapping[str, Any], figures: Sequence[Path]) -> None:
        import numpy as np
        from PIL import Image

        self._write_yaml("summary", summary, summary["seconds"])
        for path in figures:
            pixels = np.asarray(Image.open(path).convert("RGB"))
            self._writer.add_image(f"figures/{path.stem}", pixels, 0, dataformats="HWC")

    def _write_yaml(self, name: str, values: Mapping[str, Any], at_s: float = 0.0) -> None:
        text = yaml.safe_dump(dict(values), sort_keys=False, allow_unicode=True)
        code = "".join(f"    {line}\n" for line in text.splitlines())  # as Markdown has it
        self._writer.add_text(name, code, int(at_s), self._began_wall_s + at_s)

    def flush(self) -> None:
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


class WandbWriter:
    """A run of Weights & Biases, offline: nothing is sent, and no account is needed.

    `wandb sync RUN/wandb/offline-run-*` uploads it. Every process that writes adds a folder with
    the same run id, which resumes the one before.
    """

    settings: ClassVar = {"project": EXPERIMENT, "name": None}

    def __init__(self, info: RunInfo, key: str | None) -> None:
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")  # read when wandb is imported
        import wandb

        self.key = key or uuid.uuid4().hex[:8]
        self._axes: dict[tuple[str, str], None] = {}  # curves whose axis W&B knows
        self._run = wandb.init(
            project=info.settings["project"],
            id=self.key,
            resume="allow" if key else None,
            name=info.name,
            dir=str(info.folder),
            config={"config": dict(info.config), "hparams": info.hparams},
            tags=[tag[:64] for tag in info.tags],  # W&B takes no longer ones
            reinit="create_new",  # a simulated sweep has several runs in one process
            settings=wandb.Settings(
                mode="offline",
                console="off",
                silent=True,
                disable_git=True,
                disable_code=True,
                disable_job_creation=True,
                x_disable_stats=True,
                x_disable_meta=True,
            ),
        )

    def write_points(self, points: Sequence[Point], at_s: float) -> None:
        """W&B has one step for all curves. So each row also has what its own steps count."""
        rows: defaultdict[tuple[str, int], dict[str, float]] = defaultdict(dict)
        for point in points:
            name = flat_name(point.name, point.context)
            if (name, point.axis) not in self._axes:
                self._axes[name, point.axis] = None
                drop_oldest(self._axes, MOST_REMEMBERED)
                self._run.define_metric(name, step_metric=f"axis/{point.axis}")
            rows[point.axis, point.step][name] = point.value
        for (axis, step), row in rows.items():
            self._run.log({**row, f"axis/{axis}": step, "axis/run_seconds": at_s})

    def write_note(self, event: str, at_s: float, text: str) -> None:
        self._run.log({f"events/{event}": text, "axis/run_seconds": at_s})

    def finish(self, summary: Mapping[str, Any], figures: Sequence[Path]) -> None:
        import wandb

        self._run.summary.update({"summary": dict(summary)})
        if figures:
            self._run.log({f"figures/{path.stem}": wandb.Image(str(path)) for path in figures})

    def close(self) -> None:
        self._run.finish()


LOGGER_KINDS: dict[str, Any] = {
    "aim": AimWriter,
    "tensorboard": TensorBoardWriter,
    "wandb": WandbWriter,
}
