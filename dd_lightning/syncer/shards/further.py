"""The process of a syncer after the first: it listens, and obeys whichever first syncer dials it.

It keeps nothing that the run needs. Each start of the first syncer gets a new `Store`, and what is
on its disk only saves the transfer of its part.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.errors import SettingError, some_names
from dd_lightning.files import PARTIAL, appearing
from dd_lightning.protocol.actions import MOVED, Done
from dd_lightning.protocol.config import Timeouts
from dd_lightning.protocol.messages import (
    OF_A_FRAGMENT,
    Answer,
    Attach,
    BetweenSyncers,
    ContributionHeader,
    Join,
    Message,
    Query,
    Refused,
)
from dd_lightning.stored.checkpoint import PARTS
from dd_lightning.syncer.folder import RunLock, Started
from dd_lightning.syncer.mirror_seal import code_in
from dd_lightning.syncer.module import SyncerModule
from dd_lightning.syncer.run import EndOnSignal
from dd_lightning.syncer.runtime import SyncerRuntime
from dd_lightning.syncer.server import LONGEST_POLL_S, SHORTEST_POLL_S
from dd_lightning.syncer.settings import SyncerSettings
from dd_lightning.syncer.shards import messages as said
from dd_lightning.syncer.shards.link import PIECE_BYTES
from dd_lightning.syncer.shards.store import Store
from dd_lightning.transport.frames import Arrival, Disconnected
from dd_lightning.transport.keys import SYNCER
from dd_lightning.version import __version__

log = logging.getLogger(__name__)
ACTIVITY_S = 0.25  # between two reports of the bytes that have moved
SAY_WAITING_S = 60.0
LAST_WORD_S = 0.1  # for a report of this process's failure to leave
NOT_THE_FIRST = (
    "this is syncer {0} of {1}, which only stores and merges; give the address of number 0 first"
)
WAITING = (
    "waiting for syncer 0 to dial this one. It finds the address in the run's folder, in its "
    "setting other_shards, or from the first learner that connects to both"
)


class FurtherSyncer:
    """Serves a run until its first syncer says that it is over.

    Args:
        close: where everything that it opens registers its clean-up.
    """

    def __init__(
        self,
        settings: SyncerSettings,
        close: contextlib.ExitStack,
        runtime: SyncerRuntime | None = None,
    ) -> None:
        self.outcome: Done | None = None
        self._settings = settings
        self._runtime = runtime or SyncerRuntime()
        self._folder = settings.run_dir / "syncer"
        close.callback(RunLock(self._folder).release)
        Started("", time.time(), settings.given).write(self._folder)  # for a --resume without them
        config = msgspec.structs.replace(settings.config, run_id="unknown")
        listening = self._runtime.listen(settings, config, close)
        self.address = listening.address
        if listening.caution:
            log.warning("%s", listening.caution)
        self._channel = listening.channel
        self._allow({})
        self._clock = self._runtime.run_clock(time.time(), 0.0)
        self._bell = self._runtime.bell()
        self._store: Store | None = None
        self._first = ""  # the session of the first syncer, while there is a store
        self._reports: deque[BetweenSyncers] = deque()  # that its connection has not taken yet
        self._learners: dict[str, Attach] = {}  # by session
        self._activity = said.Activity({}, 0)  # as the first syncer knows it
        self._activity_s = self._alone_since_s = self._said_s = self._clock()
        self._timeouts = settings.config.timeouts
        self._asked_to_end: tuple[str, str] | None = None  # (status, reason)
        self._has_passed_on = False  # that it was asked to end
        self._last_objection = ""
        self._error: BaseException | None = None
        self._thread = self._runtime.thread(self._serve, "syncer-server")

    @property
    def module(self) -> SyncerModule | None:
        """The module with this syncer's fragments, if it holds them now. For the simulator."""
        return None if self._store is None else self._store.module

    # ------------------------------------------------------------------ the main thread

    def request_stop(self, reason: str) -> None:
        """Have the first syncer save the run and end it. Safe in a signal handler."""
        self._asked_to_end = self._asked_to_end or ("interrupted", reason)

    def request_move(self, reason: str) -> None:
        """Have the first syncer save the run, and end only this process. As safe."""
        self._asked_to_end = self._asked_to_end or (MOVED, reason)

    def execute(self, announce: Callable[[], None] = lambda: None) -> Done:
        """Serve until the run is over, as `SyncerRun.execute` does."""
        with EndOnSignal(self) as signals:
            announce()
            self._thread.start()
            try:
                while self.outcome is None:
                    self._work(signals)
            except Exception as error:
                self._error = error
                self._channel.wake()
            self._thread.join(self._timeouts.shutdown)
        if self._error is not None:
            raise self._error
        assert self.outcome is not None
        return self.outcome

    def _work(self, signals: EndOnSignal) -> None:
        store = self._store
        if store is None or store.has_ended:
            self._bell.wait()  # the other thread bounds it
            return
        store.work([signals])
        del store
        gc.collect()  # the fragments are not in memory twice

    # ------------------------------------------------------------------ the channel's thread

    def _serve(self) -> None:
        try:
            while self.outcome is None and self._error is None:
                idle_s = LONGEST_POLL_S + self._runtime.idle_s
                for event in self._channel.poll(SHORTEST_POLL_S if self._reports else idle_s):
                    self.take(event)
                self.turn()
        except Exception as error:
            self._error = error
        if self._error is not None:
            self._tell(said.Trouble(f"it has failed: {self._error}"))
            self._channel.poll(LAST_WORD_S)
            self._end(Done("failed", str(self._error)))

    def take(self, event: Any) -> None:
        """Take an event of the channel."""
        if isinstance(event, Arrival):
            self._receive(event)
        elif not isinstance(event, Disconnected):
            self._tell(said.Stranger(event.peer, event.reason))
        elif event.session == self._first:
            log.info("the first syncer has gone (%s); waiting for its next start", event.reason)
            self._end_store()
        else:
            self._forget(event.session, event.reason, event.begun)

    def turn(self) -> None:
        """Do what is due after the channel's events."""
        now = self._clock()
        if self._store is None:
            self._wait_for_first(now)
            return
        self._alone_since_s = self._said_s = now
        self._store.turn()
        if self._asked_to_end is not None and not self._has_passed_on:
            self._has_passed_on = True
            status, reason = self._asked_to_end
            self._tell(said.Signalled(reason, is_moving=status == MOVED))
        if now >= self._activity_s + ACTIVITY_S:
            self._activity_s = now
            self._report_activity(self._store)
        self._flush()

    def _wait_for_first(self, now: float) -> None:
        most_s = max(self._timeouts.queue_s, self._timeouts.resume, self._timeouts.stay)
        if self._asked_to_end is not None:
            self._end(Done(*self._asked_to_end))
        elif now >= self._alone_since_s + most_s:
            self._end(Done("failed", f"syncer 0 has not come within timeouts.queue = {most_s:g} s"))
        elif now >= self._said_s + SAY_WAITING_S:
            self._said_s = now + (now - self._alone_since_s)  # ever more rarely
            log.warning(WAITING)

    def _end(self, outcome: Done) -> None:
        self._end_store()
        self.outcome = self.outcome or outcome
        self._bell.ring()
        self._channel.wake()

    def _end_store(self) -> None:
        if self._store is None:
            return
        self._store.end()
        self._store = None
        self._reports.clear()
        for session in (self._first, *self._learners):
            self._channel.close_session(session)
        self._first = ""
        self._learners.clear()

    # ------------------------------------------------------------------ learners and operators

    def _receive(self, arrival: Arrival) -> None:
        session = arrival.session
        message = arrival.message
        index, count = self._settings.config.part
        if isinstance(message, BetweenSyncers) and self._channel.is_syncer(session):
            self._take_order(session, message)
        elif isinstance(message, OF_A_FRAGMENT) and session in self._learners and self._store:
            if not self._store.receive(arrival, self._learners[session].most_bytes):
                self._dismiss(session, "it uploads without having joined")
        elif isinstance(message, Attach) and message.syncer == index:
            self._learners[session] = message
            self._channel.trust(session, message.most_bytes)  # its uploads may overtake `Admit`
            self._tell(said.Attached(session))
        elif isinstance(message, Query):
            self._channel.send(session, self._answer(session, message))
        elif isinstance(message, Join):
            reason = NOT_THE_FIRST.format(index, count)
            self._channel.send(session, Refused(number=message.number, reason=reason))
        else:
            self._channel.odd(session)

    def _answer(self, session: str, query: Query) -> Answer:
        """Answer an operator. One that has no first syncer can be told to stop by itself."""
        if query.what == "status":
            state = "waiting" if self._store is None else "serving"
            body = {"shard": self._settings.config.shard, "state": state}
            return Answer(number=query.number, body=body)
        if query.what == "stop" and self._store is None and self._channel.is_operator(session):
            self.request_stop("an operator's stop")
            return Answer(number=query.number, body={"stopping": True})
        return Answer(number=query.number, error=NOT_THE_FIRST.format(*self._settings.config.part))

    def _dismiss(self, session: str, reason: str) -> None:
        begun = self._channel.begun(session)
        self._channel.close_session(session)
        self._forget(session, reason, begun)

    def _forget(self, session: str, reason: str, begun: tuple[Message, ...]) -> None:
        if self._learners.pop(session, None) is None or self._store is None:
            return
        self._store.forget(session)
        uploads = [message for message in begun if isinstance(message, ContributionHeader)]
        self._tell(said.Left(session, reason, uploads, self._channel.wire_bytes(session)))

    # ------------------------------------------------------------------ the first syncer

    def _tell(self, report: said.Report) -> None:
        if self._first:
            self._reports.append(said.wrap(report))
            self._flush()

    def _flush(self) -> None:
        while self._reports and self._channel.send(self._first, self._reports[0]):
            self._reports.popleft()

    def _report_activity(self, store: Store) -> None:
        counts = {session: self._channel.wire_bytes(session) for session in self._learners}
        known = self._activity
        self._activity = said.Activity(counts, store.checkpoint_io.tensors_left())
        moved = {name: new for name, new in counts.items() if new != known.wire_bytes.get(name)}
        if moved or self._activity.tensors_left != known.tensors_left:
            self._tell(said.Activity(moved, self._activity.tensors_left))

    def _take_order(self, session: str, message: BetweenSyncers) -> None:
        try:
            order = said.order_in(message)
        except ValueError as error:
            reason = f"it has dd-lightning {__version__}, and cannot read an order ({error})"
            self._channel.send(session, said.wrap(said.Trouble(reason)))
            self._channel.close_session(session)
            if session == self._first:
                self._end_store()
            return
        if isinstance(order, said.ReadPiece | said.WritePiece):
            self._channel.trust(session, PIECE_BYTES)
            self._channel.send(session, said.wrap(self._transfer(order)))
        elif isinstance(order, said.Begin):
            self._begin(session, order)
        elif session == self._first and self._store is not None:
            self._obey(order, self._store)

    def _obey(self, order: said.Order, store: Store) -> None:
        match order:
            case said.Allow(keys):
                self._allow(keys)
            case said.Dismiss(session):
                self._dismiss(session, "the first syncer has ended it")
            case said.End(status, reason):
                self._end(Done(status, reason))
            case said.SetUp():
                self._check_code(order.config)
                store.obey(order)
            case said.Admit(session) if session not in self._learners:
                pass  # it has left meanwhile
            case _:
                store.obey(order)

    def _allow(self, keys: dict[bytes, str]) -> None:
        if (own := self._settings.keys) is not None:
            self._channel.allow_also(keys | {own.public: SYNCER})

    def _begin(self, session: str, begin: said.Begin) -> None:
        if reason := self._objection(begin):
            if reason != self._last_objection:  # it dials again and again
                log.warning("a first syncer is turned away: %s", reason)
            self._last_objection = reason
            self._channel.send(session, said.wrap(said.Trouble(reason)))
            self._channel.close_session(session)
            return
        self._end_store()
        self._first = session
        self._channel.trust(session, PIECE_BYTES)
        self._check_code(begin.config)
        log.info("serving run %s as syncer %d of %d", begin.run_id, *begin.part)
        self._timeouts = msgspec.convert(begin.config["timeouts"], Timeouts)
        self._has_passed_on = False
        parts = (self._settings, self._channel, self._runtime, self._bell)
        self._store = Store(begin, *parts, self._tell)
        self._bell.ring()
        for learner in self._learners:
            self._tell(said.Attached(learner))
        if not begin.is_restored:
            self._tell(said.Ready())

    def _objection(self, begin: said.Begin) -> str:
        """Return why this first syncer is not obeyed, or ""."""
        if begin.release != __version__:
            return (
                f"it has dd-lightning {__version__}, and the first syncer {begin.release}. Install "
                "the same version at both"
            )
        served = None if self._store is None else self._store.begin
        if served is not None and served.run_id != begin.run_id:
            return f"it serves run {served.run_id}, whose first syncer is still connected"
        if served is not None and served.began_ms > begin.began_ms:
            return "a first syncer of this run that started later has taken over. End this one"
        return ""

    def _check_code(self, config: dict[str, Any]) -> None:
        """Raise SettingError if the run's settings name a class that this process was not given."""
        if names := code_in(config) - code_in(self._settings.config.to_dict()):
            raise SettingError(
                f"the run's settings name {some_names(names)}, and no class is imported on another "
                "process's word. Give this syncer that setting too."
            )

    def _transfer(self, order: said.ReadPiece | said.WritePiece) -> said.Piece | said.Trouble:
        path = self._folder / PARTS / order.part
        try:
            if isinstance(order, said.WritePiece):
                self._write_piece(path, order)
                return said.Piece(order.size)
            with open(path, "rb") as file:
                file.seek(order.offset)
                return said.Piece(path.stat().st_size, file.read(PIECE_BYTES))
        except OSError as error:
            return said.Trouble(f"{order.part} on its disk: {error.strerror}")

    def _write_piece(self, path: Path, order: said.WritePiece) -> None:
        partial = path.with_name(path.name + PARTIAL)
        with open(partial, "ab" if order.offset else "wb") as file:
            file.write(order.data)
        if order.offset + len(order.data) == order.size:
            with appearing(path) as whole:
                partial.replace(whole)
            self._bell.ring()
