"""A further syncer's fragments during one start of the first: it stores, merges and saves them.

It decides nothing. Learners' uploads are checked and kept, and only their headers go to the first
syncer, whose orders say what becomes of them.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from lightning.pytorch import Callback, LightningModule, Trainer

from dd_lightning.checksums import is_sound
from dd_lightning.crash_points import reach
from dd_lightning.files import copy_atomically
from dd_lightning.protocol.actions import WriteCheckpoint
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import OF_A_FRAGMENT, Contributed, Contribution, Initial
from dd_lightning.stored.checkpoint import PARTS
from dd_lightning.syncer.checkpoints import BackgroundCheckpointIO
from dd_lightning.syncer.fragments import StoredFragments
from dd_lightning.syncer.history import own_parts
from dd_lightning.syncer.module import Bell, Merged, RoundStream, SyncerModule
from dd_lightning.syncer.run import LOOK_S, SLOW_DISK, make_trainer
from dd_lightning.syncer.runtime import SyncerRuntime
from dd_lightning.syncer.settings import SyncerSettings
from dd_lightning.syncer.shards import messages as said
from dd_lightning.theta import read_checkpoint
from dd_lightning.transport.addresses import part_folder, whole_run
from dd_lightning.transport.frames import Arrival
from dd_lightning.transport.payload import PayloadError, encode_values
from dd_lightning.transport.syncer_channel import SyncerChannel

log = logging.getLogger(__name__)


class StartEnded(Exception):
    """Ends the training thread's work for a start of the first syncer that is over."""


class Store:
    """`work` runs in the training thread, and all else in the thread of the channel.

    Args:
        bell: what the training thread waits at.
        tell: sends a report to the first syncer.
    """

    def __init__(
        self,
        begin: said.Begin,
        settings: SyncerSettings,
        channel: SyncerChannel,
        runtime: SyncerRuntime,
        bell: Bell,
        tell: Callable[[said.Report], None],
    ) -> None:
        self.begin = begin
        self.has_ended = False
        self.module: SyncerModule | None = None  # once it holds its fragments
        self.set_up: said.SetUp | None = None
        self.checkpoint_io = BackgroundCheckpointIO(runtime.disk, wait_while=self._wait_for_disk)
        self._own_config = settings.config
        self._folder = settings.run_dir / "syncer"
        first = part_folder(whole_run(settings.run_dir), 0, begin.part[1])
        self._first_parts = first / "syncer" / PARTS  # it exists only if both see one disk
        self._channel = channel
        self._runtime = runtime
        self._tell = tell
        self._config = SyncerConfig()  # the run's, from `SetUp` on
        self._fragments = StoredFragments(channel, self._folder, begin.part)
        self._stream = RoundStream(bell)
        self._has_jobs = False
        self._admitted: set[str] = set()  # sessions
        self._early: defaultdict[str, list[Arrival]] = defaultdict(list)  # before their `Admit`
        self._uploads: dict[int, Contribution] = {}
        self._numbers = itertools.count(1)
        self._results: deque[Merged | said.Report] = deque()  # of other threads
        self._unbooked: defaultdict[int, deque[Merged]] = defaultdict(deque)  # by fragment

    def end(self) -> None:
        """Give up all work; the training thread returns from `work` soon."""
        self.has_ended = True
        self._stream.fail(StartEnded())

    # ------------------------------------------------------------------ learners

    def receive(self, arrival: Arrival, most_bytes: int) -> bool:
        """Take a learner's message; False if it has sent more than any learner does unadmitted."""
        if arrival.session in self._admitted:
            self._tell(self._keep(arrival))
            return True
        early = self._early[arrival.session]  # its welcome has overtaken the order to admit it
        early.append(arrival)
        return sum(waiting.num_bytes for waiting in early) <= 2 * most_bytes

    def _keep(self, arrival: Arrival) -> said.Uploaded:
        header = arrival.message
        assert isinstance(header, OF_A_FRAGMENT) and self.set_up is not None
        if isinstance(header, Contributed):
            return said.Uploaded(arrival.session, header)
        layout = self.set_up.layout
        algorithm = self._config.algorithm
        try:
            values: Any = self._fragments.open(header, arrival.payload, layout, algorithm)
        except PayloadError as error:
            return said.Uploaded(arrival.session, header, refusal=(error.reason, error.detail))
        number = next(self._numbers)
        self._uploads[number] = Contribution(header, values)
        digest = encode_values(values).payload.digest if isinstance(header, Initial) else ""
        return said.Uploaded(arrival.session, header, number, digest=digest)

    def forget(self, session: str) -> None:
        """Drop what waits for a session that has ended."""
        self._admitted.discard(session)
        self._early.pop(session, None)
        self._fragments.outgoing.forget(session)

    # ------------------------------------------------------------------ orders

    def obey(self, order: said.Order) -> None:
        """Carry out an order about the fragments."""
        fragments = self._fragments
        match order:
            case said.SetUp():
                self._config = self._on_this_machine(order.config)
                fragments.heard.append(order.guard)
                self.set_up = order
                self._stream.bell.ring()
            case said.Admit(session, learner, keeps_versions):
                assert self.set_up is not None  # it comes first
                fragments.keeps_versions |= keeps_versions
                self._channel.trust(session, self.set_up.most_bytes, learner)
                self._admitted.add(session)
                for arrival in self._early.pop(session, ()):
                    self._tell(self._keep(arrival))
            case said.TakeInitial(upload, version):
                first = self._uploads[upload]
                extra = first.header.payload.extra
                fragments.set_initial(first.header.fragment, version, first.values, extra)
            case said.DoMerge():
                self._put(order.as_job(self._uploads.__getitem__))
            case said.Booked(fragment, _) if self._unbooked[fragment]:
                fragments.published[fragment] = self._unbooked[fragment].popleft().published
            case said.Booked(_, guard):
                fragments.heard.append(guard)
            case said.Deliver(action) if action.session in self._admitted:
                fragments.send(action)
            case said.ForgetVersions(fragment, version):
                fragments.published[fragment].forget(version)
            case said.Drop(uploads):
                for upload in uploads:
                    del self._uploads[upload]
            case said.WritePart(part, is_cut):
                state: dict[str, Any] = {"part": part}
                self._put(WriteCheckpoint(state | {"cut": {}} if is_cut else state))
            case said.KeepParts(parts):
                self._remove_parts_but(parts)

    def _on_this_machine(self, told: dict[str, Any]) -> SyncerConfig:
        own = self._own_config
        here = {
            "shard": own.shard,
            "merge_threads": own.merge_threads,
            "free_cores": own.free_cores,
        }
        return msgspec.structs.replace(SyncerConfig.load(told), **here)

    def _put(self, job: Any) -> None:
        self._has_jobs = True
        self._stream.put(job)

    def _remove_parts_but(self, parts: Sequence[str]) -> None:
        def remove(files: list[Path]) -> None:
            for file in files:
                with contextlib.suppress(OSError):  # space is lost, and no work
                    file.unlink()

        files = own_parts(self._folder / PARTS)
        unused = [file for file in files if not file.name.startswith(tuple(parts))]
        self._runtime.disk.write_beside(partial(remove, unused))

    def turn(self) -> None:
        """Report what the other threads have finished, and send what waits."""
        while self._results:
            result = self._results.popleft()
            if isinstance(result, Merged):
                # Orders to send the version before it may be on their way, so that stays published.
                self._unbooked[result.job.fragment].append(result)
                result = said.MergeDone(result.job.fragment, result.result, result.guard)
            self._tell(result)
        self._fragments.outgoing.flush()

    # ------------------------------------------------------------------ the training thread

    def work(self, callbacks: Sequence[Callback]) -> None:
        """Do the jobs of this start, and return when it has ended."""
        with contextlib.suppress(StartEnded):
            self._wait_until(lambda: self.set_up is not None)
            assert self.set_up is not None
            if self.set_up.part is None:
                self._wait_until(lambda: self._has_jobs)  # so all first weights are here
                path = None
                module = self._make_module(None)
            else:
                path = self._find(self.set_up.part)
                module = self._make_module(path)
                log.info("restored %s", path.name)
                self._deliver(said.Ready())
            self.module = module
            writer = _PartWriter(self._folder / PARTS, self._written)
            trainer = make_trainer(self._folder, [*callbacks, writer], self.checkpoint_io)
            trainer.fit(module, self._stream, ckpt_path=path)

    def _wait_until(self, is_met: Callable[[], bool]) -> None:
        while not (self.has_ended or is_met()):
            self._stream.bell.wait()  # the link to the first syncer bounds it
        if self.has_ended:
            raise StartEnded

    def _deliver(self, result: Merged | said.Report) -> None:
        self._results.append(result)
        self._channel.wake()

    def _find(self, part: str) -> Path:
        """Return the part's file: from this disk, the first syncer's, or over the link."""
        path = self._folder / PARTS / part
        path.parent.mkdir(parents=True, exist_ok=True)
        if not path.exists() and (self._first_parts / part).exists():
            copy_atomically(self._first_parts / part, path, link=True)
        if not is_sound(path):
            path.unlink(missing_ok=True)
            self._deliver(said.LacksPart())
            self._wait_until(path.exists)
        return path

    def _make_module(self, path: Path | None) -> SyncerModule:
        set_up = self.set_up
        config = self._config
        assert set_up is not None
        restored = None if path is None else read_checkpoint(path)
        if restored is not None and not set_up.uses_held:
            restored.state.pop("held", None)
        merger = self._fragments.make_merger(
            set_up.layout, set_up.versions, config, self._runtime.timer, restored
        )
        return SyncerModule(
            merger,
            config,
            lambda merged: self._deliver(self._runtime.after_merge(merged, set_up.layout, config)),
            self.checkpoint_io.move_away,
        )

    def _written(self, part: str, error: BaseException | None, _num_bytes: int) -> None:
        if error is None:
            reach("checkpoint.part_written")
            self._deliver(said.PartWritten(part))
            return
        # Where the disk is the first syncer's too, that one can free some of it.
        number = getattr(error, "errno", None) if self._first_parts.is_dir() else None
        reason = getattr(error, "strerror", None) or repr(error)
        self._deliver(said.PartWritten(part, f"{reason}. Free space in its folder.", number))

    def _wait_for_disk(self, is_behind: Callable[[], bool]) -> bool:
        """Wait as the first syncer does in `SyncerRun`, for at most `timeouts.flush`."""
        self._deliver(said.Caution(SLOW_DISK))
        until_s = self._runtime.timer() + self._config.timeouts.flush
        while is_behind():
            if self.has_ended or self._runtime.timer() >= until_s:
                return False
            self._stream.bell.wait(LOOK_S)
        return True


class _PartWriter(Callback):
    """Saves after the step of a `WriteCheckpoint` job, as `CheckpointWriter` does."""

    def __init__(
        self, folder: Path, written: Callable[[str, BaseException | None, int], None]
    ) -> None:
        self._folder = folder
        self._written = written

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        if not isinstance(batch, WriteCheckpoint):
            return
        written = partial(self._written, batch.state["part"])
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            written(error, 0)
            return
        path = self._folder / batch.state["part"]
        trainer.save_checkpoint(path, weights_only=False, storage_options=written)
