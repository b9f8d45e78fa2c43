"""One start of the syncer, open to close.

Two threads: the server's talks to learners and decides (`server.py`), this one merges, as a
Lightning `Trainer` that fits the `SyncerModule` on the stream of jobs which the server gives it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import signal
import threading
import time
import uuid
from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, Self

import msgspec
from lightning.pytorch import Callback, LightningModule, Trainer

from dd_lightning.algorithm.checks import refuse
from dd_lightning.algorithm.fragments import join_rows
from dd_lightning.crash_points import reach
from dd_lightning.errors import UNSAVED
from dd_lightning.own_trainer import own_trainer
from dd_lightning.protocol.actions import MOVED, Done, Warn
from dd_lightning.protocol.cuts import CutRestore, Cuts
from dd_lightning.protocol.donations import Donations
from dd_lightning.protocol.run_state import Start, SyncerPlugin
from dd_lightning.protocol.syncer_core import SyncerCore
from dd_lightning.records import TapeError
from dd_lightning.records.running_summary import RunningSummary
from dd_lightning.records.tape import TAPE, TapeWriter, last_second, recent_slots
from dd_lightning.scheduler import is_started_again
from dd_lightning.stored.event_log import SCHEMA
from dd_lightning.stored.several_syncers import convert
from dd_lightning.syncer.checkpoints import (
    BackgroundCheckpointIO,
    CheckpointWriter,
    SyncerCheckpoint,
    adopt,
    read_cut,
    remove_unfinished,
)
from dd_lightning.syncer.folder import (
    RunLock,
    Started,
    complete_cuts,
    cut_file,
    list_checkpoints,
    read_started,
)
from dd_lightning.syncer.history import is_sound_with_parts, read_history
from dd_lightning.syncer.mirror import Mirrored, MirrorError, Replaced, set_tape_aside, within
from dd_lightning.syncer.mirror_claims import lacking
from dd_lightning.syncer.module import RoundStream, SyncerModule
from dd_lightning.syncer.opening import Past, open_run
from dd_lightning.syncer.parts import mapped_parameters, newest_whole
from dd_lightning.syncer.runtime import SyncerRuntime
from dd_lightning.syncer.server import SyncerServer
from dd_lightning.syncer.settings import SyncerSettings
from dd_lightning.syncer.shards.first import Shards
from dd_lightning.syncer.shards.gathering import Gathering, GatheringWriter
from dd_lightning.syncer.shards.messages import End
from dd_lightning.syncer.status import TapeFeed, package_versions, without_paths
from dd_lightning.theta import parameters_sha256, read_checkpoint
from dd_lightning.transport.syncer_channel import SyncerChannel

if TYPE_CHECKING:
    from dd_lightning.records.loggers import RunLog

log = logging.getLogger(__name__)
CLOSE_LOGS_S = 15.0  # at the end of a run, for all loggers together to write what is left
CLOSE_LOGS_STOPPED_S = 1.0  # when the run was told to end: within `timeouts.shutdown`
LOOK_S = 0.05  # a merge that waits for the disk looks so often whether it still must
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
SLOW_DISK = (
    "merges wait for the disk while a checkpoint is written, so that the model is not in memory "
    "twice. Put the run's folder on a faster disk, or raise checkpoint_every_s."
)
REBUILT = (
    "the run is rebuilt from its learners. Kept: their weights, which become the global ones, "
    "their optimizers and steps. Lost: the outer momentum, distributed checkpoints, and the "
    "event log so far. Their accounts have what they trained before as `unrecorded`"
)
NO_MIRROR = "the last start of this run had --mirror and this one has none: that copy grows old"


def make_trainer(
    folder: Path,
    callbacks: Sequence[Callback] = (),
    checkpoint_io: BackgroundCheckpointIO | None = None,
) -> Trainer:
    """A Trainer for one pass over a RoundStream: one CPU process, no validation.

    Args:
        folder: the run's `syncer/`.
        checkpoint_io: writes its checkpoints; None: a new one.
    """
    # "GPU available", tips: the syncer's log is for the run
    logging.getLogger("lightning.pytorch.utilities.rank_zero").setLevel(logging.WARNING)
    return own_trainer(
        Trainer,
        accelerator="cpu",
        devices=1,
        max_epochs=1,
        limit_val_batches=0,
        num_sanity_val_steps=0,
        default_root_dir=folder,
        plugins=[checkpoint_io or BackgroundCheckpointIO()],
        callbacks=callbacks,
    )


class Endable(Protocol):
    """What a signal can end; see `SyncerServer`."""

    def request_stop(self, reason: str) -> None: ...
    def request_move(self, reason: str) -> None: ...


class EndOnSignal(Callback):
    """What signals mean; Lightning alone would end `fit` at once.

    SIGINT (Ctrl-C) ends the run. SIGTERM is what a scheduler sends that takes the machine away,
    and a shutdown adds SIGHUP: only this start of the syncer ends, unless `DD_RETURNS` says that no
    other follows. In another thread than the process's main one there are no signals.
    """

    def __init__(self, server: Endable) -> None:
        self._server = server
        self._before: dict[int, Any] = {}
        self._was_signalled = self._is_over = False

    def __enter__(self) -> Self:
        """Take the signals."""
        if threading.current_thread() is threading.main_thread():
            self._before = {number: signal.getsignal(number) for number in SIGNALS}
            if self._before[signal.SIGHUP] is signal.SIG_IGN:  # as under nohup
                del self._before[signal.SIGHUP]
        self._install()
        return self

    def __exit__(self, *error: object) -> None:
        """Give them back."""
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def _install(self) -> None:
        for number in self._before:
            signal.signal(number, self._handle)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Lightning has put its own handlers in by now."""
        self._install()

    def absorb_only_the_first(self) -> None:
        """The run is over. A first signal asks for the orderly end that is under way, and one
        preemption may bring several. So only a second Ctrl-C cuts the tape's end and the last copy
        to the mirror short."""
        self._is_over = True
        if self._was_signalled:
            signal.signal(signal.SIGINT, self._before[signal.SIGINT])

    def _handle(self, number: int, frame: Any) -> None:
        self._was_signalled = True
        if self._is_over:
            self.absorb_only_the_first()
        is_moved = number != signal.SIGINT and is_started_again(default=True)
        end = self._server.request_move if is_moved else self._server.request_stop
        end(signal.Signals(number).name)


class SyncerRun:
    """Holds what one start has open.

    Args:
        close: where everything that this start opens registers its clean-up.

    Raises:
        ValueError: another syncer runs this run, or the checkpoint does not fit the settings.
    """

    def __init__(
        self,
        settings: SyncerSettings,
        close: contextlib.ExitStack,
        runtime: SyncerRuntime | None = None,
    ) -> None:
        self._settings = settings
        self._runtime = runtime or SyncerRuntime()
        self._folder = settings.run_dir / "syncer"
        self._lock = RunLock(self._folder, claim=False)
        close.callback(self._lock.release)
        not_fetched = self._fetch()
        self._shards: Shards | None = None
        self._gathering: Gathering | None = None
        self._last_order: End | None = None
        close.callback(self._close_shards)  # after the channel, which may carry a last release
        migrated = self._migrate()
        restored = self._read_restored()
        self._resumed_from = None if restored is None else restored.path
        before = read_started(self._folder) if settings.resume else None
        self._began = self._new_start(before, restored)
        self.config = msgspec.structs.replace(settings.config, run_id=self._began.run_id)
        self._make_core(restored, [])  # refuses settings that do not fit the checkpoint
        listening = self._runtime.listen(settings, self.config, close)
        self.address = listening.address
        self._begin(before)  # nothing above has changed the run, and nothing below refuses it
        self._resumed_s = self._last_second()
        self._clock = self._runtime.run_clock(self._began.wall_s, self._resumed_s)
        self._logs: list[RunLog] = []
        self._close_logs_s = CLOSE_LOGS_S
        self._feed = self._open_tape(close)
        lacks_mirror = before is not None and before.is_mirrored and settings.mirror is None
        for text in (
            listening.caution,
            *settings.past.damage,
            not_fetched,
            migrated,
            REBUILT * bool(settings.weights_from),
            NO_MIRROR * lacks_mirror,
        ):
            if text:
                self._feed.warn(text, self._clock())
        cuts = Cuts(remove_unfinished(self._folder))
        plugins: list[SyncerPlugin] = [cuts, Donations()]
        if restored is not None and self._settings.cut is not None:
            plugins.append(CutRestore(restored.state["core"]))
        self._core = self._make_core(restored, plugins)
        self._merges_before = self._core.run.merges
        if restored is not None and self._settings.cut is not None:
            adopt(self._folder, restored, self._lock.epoch)  # nothing can fail the start any more
        self._checkpoint_io = BackgroundCheckpointIO(
            self._runtime.disk, self._before_rename, self._wait_for_disk
        )
        self._stream = RoundStream(self._runtime.bell())
        if self.config.part[1] > 1:
            self._gathering = Gathering(self._folder, self._runtime.disk, self._before_rename)
            machine = (listening.channel, settings, self._runtime)
            self._shards = Shards(self._core.run, *machine, self._gathering, restored)
        self.server = SyncerServer(
            self._core,
            cuts,
            listening.channel,
            self._stream,
            self._feed,
            self._clock,
            self._folder,
            self._runtime,
            self._shards,
        )
        if isinstance(listening.channel, SyncerChannel):  # a simulated one has no keys
            self.server.allowed_learners = listening.channel.allowed_learners
        self.server.refusals = listening.refusals
        self.server.begin_copy = self._begin_copy
        self.server.uploaded = settings.mirror.progress if settings.mirror else None
        self.server.tensors_left = self._tensors_left
        self._module: SyncerModule | None = None
        if restored is not None:
            self._make_module(restored)

    def resumed(self) -> dict[str, Any]:
        """What this start goes on from, as plain values; empty for a run's first start."""
        if not self._settings.resume:
            return {}
        run = self._core.run
        return {
            "checkpoint": self._resumed_from.name if self._resumed_from else None,
            "epoch": run.epoch,
            "merges": run.merges,
            "tokens_merged": run.tokens_merged,
            "versions": [list(version) for version in run.versions],
            "clock": run.clock.value,
            "seconds": self._resumed_s,
        }

    @property
    def ruined(self) -> str:
        """Why the model looks ruined, or ""."""
        return self._core.run.loss_watch.ruined

    @property
    def position(self) -> tuple[int, float]:
        """The run's step, and the tokens merged."""
        return self._core.run.progress, self._core.run.tokens_merged

    def global_weights(self, others: Sequence[SyncerModule] = ()) -> dict[str, Any]:
        """Return Θ as a module has it. Only for the simulator, where no merge runs meanwhile.

        Args:
            others: the modules of the further syncers.
        """
        layout = self._core.run.layout
        assert self._module is not None and layout is not None  # something has been merged
        parts = ChainMap(*(module.state_dict() for module in (self._module, *others)))
        return join_rows(dict(parts), [info.name for info in layout.tensors])

    def extra(self, others: Sequence[SyncerModule] = ()) -> dict[str, Any]:
        """Return the records of the tensors outside Θ, by name. Only for the simulator."""
        assert self._module is not None
        published = ChainMap(*(module.merger.published for module in (self._module, *others)))
        return {n: e for index in sorted(published) for n, e in published[index].extra.items()}

    def publish_to(self, publish: Callable[[dict[str, Any]], None]) -> None:
        """Give each status to a monitor, with the planned interval between checkpoints."""
        checkpoints = self._core.checkpoints
        self.server.watch = lambda status: publish(
            status | {"checkpoint_every_s": checkpoints.every_s}
        )

    def next_start(self) -> SyncerSettings | None:
        """Where this start has ended because its learners were in a later epoch, as after an older
        backup was restored, for a rollback, or because a further syncer has gone: the settings of
        the one that follows it at once."""
        run, settings = self._core.run, self._settings
        rolls_back = self.server.rollback is not None and self.server.rollback.is_ordered
        goes_on = run.history.learners_epoch or rolls_back or self.server.needs_new_start
        if not goes_on or self.server.was_told_to_end:
            return None
        if self.server.outcome is not None and self.server.outcome.status != MOVED:
            return None  # the run has ended before a further syncer could leave it
        has_checkpoint = bool(list_checkpoints(self._folder))
        return dataclasses.replace(
            settings,
            listen=self.address,
            resume=True,
            cut=settings.cut if run.merges == self._merges_before and not rolls_back else None,
            past=Past(),
            weights_from=() if has_checkpoint else settings.weights_from,
            least_epoch=run.history.learners_epoch + 1,
        )

    def execute(self, announce: Callable[[], None] = lambda: None) -> Done:
        """Serve until the run is over; write its end. Errors of either thread are raised.

        Args:
            announce: called once the signal handlers are installed: from then on signals end it
                in order.
        """
        with EndOnSignal(self.server) as signals:
            try:
                announce()
                self.server.start()
                self._train(signals)
                if self.server.error is not None:
                    raise self.server.error
            except Exception as error:
                signals.absorb_only_the_first()
                self._end("failed", is_last=not isinstance(error, Replaced))
                raise
            outcome = self.server.outcome
            assert outcome is not None  # the thread has ended without an error
            signals.absorb_only_the_first()
            if outcome.status != MOVED:
                self._last_order = End(outcome.status, outcome.reason)
            self._end(outcome.status, is_last=self.next_start() is None)
        return outcome

    def _end(self, status: str, is_last: bool) -> None:
        """Write the tape's end. Unless another start has the run, also mirror and report it."""
        try:
            self._write_end(status)
        finally:
            if is_last:
                self._report_end(self._copy_last(status))

    def _report_end(self, mirror_error: str) -> None:
        """Say what the folder and the mirror hold of the run, and what they lack."""
        run, mirror = self._core.run, self._settings.mirror
        saved, missing, tokens = [], [], 0
        with contextlib.suppress(OSError, IndexError):
            last = read_history(self._folder)[0]
            saved.append(f"saved step {last.step}, with {last.tokens:,} tokens, as {last.file}")
            tokens = last.tokens
        if run.merges > max(0, self._core.checkpoints.saved_merges):
            missing.append(f"no checkpoint has the last {run.tokens_merged - tokens:,.0f} tokens")
        if mirror_error:
            missing.append(
                f"the mirror lacks the last checkpoint ({mirror_error}): keep the run's folder"
            )
        elif mirror is not None and saved:
            saved.append(f"copied it to the mirror {mirror.url}")
        for text in missing:
            log.error("%s%s", UNSAVED, text)
        self.server.report_end(saved, missing)

    def _train(self, signals: EndOnSignal) -> None:
        """`Trainer.fit` from the moment Θ is known until the server thread has ended."""
        timeout_s = self.config.timeouts.shutdown
        try:
            while not self.server.is_ready:
                self._stream.bell.wait()  # bounded; the server watches its own timeouts
            if self._core.run.initialized and self.server.error is None:
                self._fit(signals)
        except Exception as error:
            self.server.abort(error)
            # if the server itself ended the stream, its outcome says how the run ended
            outcome = self.server.outcome if self.server.ends(timeout_s) else None
            if outcome is None or outcome.status == "failed":
                raise
        if not self.server.ends(timeout_s):
            raise TimeoutError(f"the server thread has not ended in {timeout_s} s")

    def _fit(self, signals: EndOnSignal) -> None:
        if self._module is None:
            self._make_module(None)
        make_writer: Callable[..., CheckpointWriter] = CheckpointWriter
        if self._gathering is not None:
            make_writer = partial(GatheringWriter, self._gathering)
        writer = make_writer(
            self._folder,
            self.config.checkpoint_keep,
            self._lock.check,
            self.server.deliver,
            self._runtime.disk,
            self.config.checkpoint_history,
        )
        self._fetch_history()
        trainer = make_trainer(self._folder, [signals, writer], self._checkpoint_io)
        trainer.fit(self._module, self._stream, ckpt_path=self._resumed_from)

    def _tensors_left(self) -> int:
        own = self._checkpoint_io.tensors_left()
        return own if self._shards is None else own + self._shards.tensors_left()

    def _close_shards(self) -> None:
        if self._shards is not None:
            self._shards.close(self._last_order)

    def _before_rename(self) -> None:
        """A checkpoint is about to be there: by this epoch, and not newer than the tape on disk."""
        self._lock.check()
        self._feed.sync()

    def _wait_for_disk(self, is_behind: Callable[[], bool]) -> bool:
        """At most `timeouts.flush`, and no longer than to a signal; False: it was given up. A cut
        cannot be recorded before the merges under way are done, so these do not wait."""
        self.server.deliver(Warn(SLOW_DISK))
        until_s = self._clock() + self._core.config.timeouts.flush
        while is_behind() and not self._core.rounds.paused:
            if self.server.is_ending or self._clock() >= until_s:
                return False
            self._stream.bell.wait(LOOK_S)
        return True

    # ------------------------------------------------------------------ the mirror

    def _fetch(self) -> str:
        """Fill the folder with what it lacks. Return a warning about what could not be had."""
        mirror, past, cut = self._settings.mirror, self._settings.past, self._settings.cut
        if mirror is None or not self._settings.resume:
            return ""
        if past.is_mirror_ahead:
            log.info("fetching the run from %s", mirror.url)
            mirror.fetch(past.mirrored, self._settings.run_dir)
        if cut is not None and cut not in complete_cuts(self._folder):
            mirror.fetch_cut(past.mirrored.copies[0], cut, self._settings.run_dir)
        for copy in past.mirrored.copies[:1]:
            mirror.accepted = copy.checkpoint
            if said := lacking(self._folder, copy):
                return f"{said}, because the mirror's newest checkpoint cannot be used"
        return ""

    def _fetch_history(self) -> None:
        """In the background: merges do not wait for older checkpoints."""
        settings, config = self._settings, self.config
        if settings.mirror is not None and self._resumed_from and settings.past.mirrored.copies:
            given = (settings.past.mirrored.copies[0], settings.run_dir, config.checkpoint_keep)
            fetch = partial(settings.mirror.fetch_history, *given, config.checkpoint_history)
            self._runtime.thread(fetch, "syncer-history").start()

    def _copy(self) -> str:
        assert self._settings.mirror is not None  # else the core asks for none
        keep, older = self.config.checkpoint_keep, self.config.checkpoint_history
        return self._settings.mirror.copy(self._settings.run_dir, self._began, keep, older)

    def _begin_copy(self) -> None:
        def copy() -> None:
            try:
                result = Mirrored(self._copy())
            except Exception as error:
                result = Mirrored(error=error)
            if not self.server.is_ending:
                self.server.deliver(result)

        self._runtime.thread(copy, "syncer-mirror").start()

    def _copy_last(self, status: str) -> str:
        """Copy the last checkpoint and the end of the tape. Return why that has failed, or ""."""
        if self._settings.mirror is None:
            return ""
        timeouts = self._core.config.timeouts
        least_s = timeouts.flush if status == "finished" else self.server.patience_s
        try:
            silent_s = self._core.checkpoints.last_copy_s(least_s)
            within(silent_s, self._copy, self._settings.mirror.progress)
        except (MirrorError, Replaced) as error:
            return str(error)
        return ""

    # ------------------------------------------------------------------ Θ

    def _make_module(self, restored: SyncerCheckpoint | None) -> None:
        """Make the module of a checkpoint's weights or, without one, of the first weights."""
        run = self._core.run
        layout, config = run.layout, run.config  # with what was left open at first
        assert layout is not None  # Θ is known, so it is
        timer = self._runtime.timer
        self._module = SyncerModule(
            self.server.fragments.make_merger(layout, run.versions, config, timer, restored),
            config,
            lambda merged: self.server.deliver(self._runtime.after_merge(merged, layout, config)),
            self._checkpoint_io.move_away,
        )

    def _migrate(self) -> str:
        """Bring the checkpoint that is resumed into today's form. Return what to say."""
        settings = self._settings
        if settings.config.part[1] == 1 or not settings.resume or settings.weights_from:
            return ""
        files = [self._folder / info.file for info in read_history(self._folder)[:1]]
        if settings.cut is not None:
            files = [self._folder / cut_file(settings.cut)]
        said = convert(files[0], self._lock.epoch, settings.mirror) if files else ""
        if said:
            self._settings = dataclasses.replace(settings, cut=None)
        return said

    def _read_restored(self) -> SyncerCheckpoint | None:
        if not self._settings.resume:
            return None
        if self._settings.cut is not None:
            return read_cut(self._folder, self._settings.cut)
        if self._settings.weights_from or not list_checkpoints(self._folder):
            return None  # the syncer ended before its first: the run starts over
        path = next(filter(is_sound_with_parts, list_checkpoints(self._folder)), None)
        if path is None:
            allowed = "with --resume, a run with a whole checkpoint"
            fix = (
                f"All that are there are torn or damaged, as is {list_checkpoints(self._folder)[0]}"
                "; put a whole one back, or give --from-learners."
            )
            raise refuse("--run-dir", str(self._settings.run_dir), allowed, fix)
        return read_checkpoint(path)

    # ------------------------------------------------------------------ start, tape, loggers

    def _new_start(self, before: Started | None, restored: SyncerCheckpoint | None) -> Started:
        """A later start takes the run's id and beginning from the first, so that learners that go
        on belong to it even where no checkpoint was written yet."""
        settings = self._settings
        earlier = [one for one in (before, settings.past.mirrored.started) if one is not None]
        began_ms = max([int(1000 * time.time()), *(one.began_ms + 1 for one in earlier)])
        epoch = max([self._lock.epoch, settings.least_epoch, *(one.epoch + 1 for one in earlier)])
        run_id = restored.state["run_id"] if restored else settings.config.run_id
        if restored is not None:
            epoch = max(epoch, restored.state["core"]["epoch"] + 1)
        if before is None or (settings.weights_from and run_id not in ("", before.run_id)):
            before = Started(run_id or uuid.uuid4().hex[:12], time.time())
        return msgspec.structs.replace(
            before,
            **before.followed(settings.past.mirrored.started),
            settings=settings.given,
            began_ms=began_ms,
            epoch=epoch,
            is_mirrored=settings.mirror is not None,
            rebuilt_ms=began_ms if settings.weights_from else before.rebuilt_ms,
        )

    def _begin(self, before: Started | None) -> None:
        self._lock.claim(self._began.epoch)
        if before is not None and before.run_id != self._began.run_id:
            set_tape_aside(self._settings.run_dir)  # of a run that was started by mistake
        self._began.write(self._folder)
        reach("start.begun")

    def _make_core(
        self, restored: SyncerCheckpoint | None, plugins: Sequence[SyncerPlugin]
    ) -> SyncerCore:
        began = self._began
        return SyncerCore(
            self.config,
            run_id=began.run_id,
            epoch=began.epoch,
            restored=restored.state["core"] if restored else None,
            resumed=self._settings.resume,
            plugins=plugins,
            start=Start(
                began.began_ms,
                began.is_mirrored,
                began.rebuilt_ms,
                self._settings.weights_from,
                recent_slots(self._settings.run_dir / TAPE) if self._settings.resume else {},
                int(1000 * began.wall_s),
            ),
        )

    def _last_second(self) -> float:
        """The last one that the tape of a resumed run names."""
        return last_second(self._settings.run_dir / TAPE) if self._settings.resume else 0.0

    def _open_tape(self, close: contextlib.ExitStack) -> TapeFeed:
        described = self._described()
        tape = TapeWriter(self._settings.run_dir / TAPE)
        close.callback(_close, tape)
        self._logs = self._open_logs(described)
        close.callback(self._close_logs)
        close.callback(RunningSummary(self._settings.run_dir, tape, self._lock.check).stop)
        feed = TapeFeed(tape)
        if tape.is_new:
            fields = {"schema": SCHEMA, "config": described, "seed": self.config.seed}
            feed.write("run", 0.0, fields | {"versions": package_versions()})
        reach("start.tape_opened")
        return feed

    def _open_logs(self, described: Mapping[str, Any]) -> list[RunLog]:
        if not self._settings.loggers:
            return []
        from dd_lightning.records.loggers import follow_tape

        return follow_tape(
            self._settings.loggers,
            self.config.run_id,
            self._settings.run_dir,
            described,
            self._began.wall_s,
        )

    def _close_logs(self) -> None:
        if self._logs:
            from dd_lightning.records.loggers import close_logs

            close_logs(self._logs, self._close_logs_s)

    def _described(self) -> Mapping[str, Any]:
        """The launcher's configuration where there is one, else ours."""
        own = {"mode": "processes", **self.config.to_dict(), "run_id": ""}
        return without_paths(open_run(self._settings.run_dir).settings or own)

    def _write_end(self, status: str) -> None:
        """The server thread has ended (or is lost): this thread is the tape's writer now."""
        timeout_s = self.config.timeouts.shutdown
        if status in (MOVED, "interrupted"):
            self._close_logs_s = CLOSE_LOGS_STOPPED_S
        if status == MOVED:  # the tape goes on with the next start
            self._feed.finish(timeout_s)
            return
        digest = None
        if self._shards is not None:
            digest = self._saved_digest()
        elif self._module is not None:
            digest = parameters_sha256(dict(self._module.theta.named_parameters()))
        now = self._clock()
        for one in self._logs:
            if one.failure:
                self._feed.warn(f"logger {one.name} lacks the rest of the run: {one.failure}", now)
        reach("end.before_run_end")
        end = {"status": status, "parameters_sha256": digest, "seconds": now}
        self._feed.write("run_end", now, end)
        self._feed.finish(timeout_s)
        reach("end.run_end_written")

    def _saved_digest(self) -> str | None:
        """Return the checksum of several syncers' parameters, if the last checkpoint has them."""
        if self._core.checkpoints.saved_merges < self._core.run.merges:
            return None
        with contextlib.suppress(OSError, ValueError):
            if (newest := newest_whole(self._folder)) is not None:
                return parameters_sha256(mapped_parameters(newest))
        return None


def _close(tape: TapeWriter) -> None:
    try:
        tape.close()
    except TapeError as error:  # the end of the run has said so too, and failed by it
        log.error("%s", error)
