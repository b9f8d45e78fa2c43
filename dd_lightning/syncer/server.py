"""The server thread: what learners say goes into the core, what the core decides goes out.

Only this thread changes the core and, while it runs, writes to the tape. It never waits for a
merge: jobs go to the training thread by the stream, results come back by `deliver`. An error here
ends `Trainer.fit` with it. One in training (`abort`) lets the learners go and ends this thread.
"""

from __future__ import annotations

import contextlib
import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

import msgspec

from dd_lightning.crash_points import reach
from dd_lightning.protocol.actions import (
    MOVED,
    Action,
    CopyToMirror,
    CutDone,
    CutFailed,
    Done,
    Forget,
    Merge,
    Record,
    RelayState,
    Send,
    SendFragment,
    SetInitial,
    StoreResult,
    Warn,
    WriteCheckpoint,
)
from dd_lightning.protocol.cuts import Cuts
from dd_lightning.protocol.members import FINISHING
from dd_lightning.protocol.messages import (
    Attach,
    BetweenSyncers,
    ContributionHeader,
    Initial,
    Join,
    Message,
    Query,
    StateChunk,
    Welcome,
)
from dd_lightning.protocol.syncer_core import SyncerCore
from dd_lightning.syncer.checkpoints import PartError, Saved, cut_of, note_last_cut, write_manifest
from dd_lightning.syncer.folder import cut_file, number_of
from dd_lightning.syncer.fragments import StoredFragments, most_payload_bytes
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.mirror import Mirrored, MirrorError
from dd_lightning.syncer.mirror_seal import sealed_at
from dd_lightning.syncer.module import Merged, RoundStream
from dd_lightning.syncer.result import store_result
from dd_lightning.syncer.rollback import LiveRollback, Order, choice_of, plan
from dd_lightning.syncer.runtime import SyncerRuntime
from dd_lightning.syncer.saving import Saving
from dd_lightning.syncer.shards.first import Event, MergedElsewhere, ShardLost, Shards, Upload
from dd_lightning.syncer.shards.messages import Signalled
from dd_lightning.syncer.site_news import SiteNews
from dd_lightning.syncer.status import (
    END,
    SAVE,
    Operators,
    StatusFile,
    StatusReport,
    TapeFeed,
    UnknownPeers,
)
from dd_lightning.transport.frames import Arrival, Disconnected
from dd_lightning.transport.payload import PayloadError, is_16_bit
from dd_lightning.transport.syncer_channel import SyncerChannel

log = logging.getLogger(__name__)
LONGEST_POLL_S = 0.25  # a signal handler cannot wake the poll: its flag is read this often
SHORTEST_POLL_S = 0.001
FAREWELL_S = 0.5  # after the end, for learners to read it and to close
SHARD_LOST = (
    "{reason}. All syncers go back to the last checkpoint, and the learners hand in their work "
    "again once it is back"
)
NOT_A_SHARD = "it takes this syncer for a further one of several (--shard)"


class SyncerServer:
    """Drives one SyncerCore until it is done.

    Args:
        cuts: the core's plug-in that takes consistent cuts.
        clock: seconds since the run's start.
        folder: the run's `syncer/`.
        shards: the further syncers, if the run has several.

    Attributes:
        begin_copy: starts a copy to the mirror, whose end is given to `deliver`.
        uploaded: returns a number that changes during a copy; None: there is no mirror.
        tensors_left: returns how many tensors of checkpoints are still to be written.
        allowed_learners: returns the learners on the allow-list; None: the run has no keys.
        refusals: the hosts that speak another protocol, as the store's thread finds them.
        watch: is given each status.
        rollback: takes an operator's order; None: nobody would start this syncer again.
    """

    def __init__(
        self,
        core: SyncerCore,
        cuts: Cuts,
        channel: SyncerChannel,
        stream: RoundStream,
        feed: TapeFeed,
        clock: Callable[[], float],
        folder: Path,
        runtime: SyncerRuntime,
        shards: Shards | None = None,
    ) -> None:
        self.fragments = StoredFragments(channel, folder) if shards is None else shards.fragments
        self.needs_new_start = (
            False  # a further syncer has gone, and the run goes on without a stop
        )
        self.is_ready = False  # Θ is known; or this thread has ended
        self.outcome: Done | None = None
        self.error: BaseException | None = None
        self.begin_copy: Callable[[], None] = lambda: None
        self.uploaded: Callable[[], int] | None = None
        self.tensors_left: Callable[[], int] = lambda: 0
        self.allowed_learners: Callable[[], set[str] | None] = lambda: None
        self.refusals: deque[tuple[str, str]] = deque()
        self.watch: Callable[[dict[str, Any]], None] = lambda status: None
        self._core, self._channel, self._stream, self._feed = core, channel, stream, feed
        self.rollback: LiveRollback | None = None
        self._outgoing = self.fragments.outgoing
        self._shards = shards
        self._clock, self._folder = clock, folder
        self._status = StatusFile(folder / "status.json", feed.warn, runtime.disk)
        self._sealed_at = sealed_at(folder.parent) if core.run.start.has_mirror else []
        self._odd = UnknownPeers(feed)
        self._board = StatusReport(
            self._core_status,
            (shards or channel).wire_bytes,
            lambda: (self._odd.total, self._operators.refused),
            clock(),
        )
        self._board.history = read_history(folder)
        self._sites = SiteNews(core.run, folder.parent)
        self._operators = Operators(
            channel,
            self._board.status,
            self._request_cut,
            self.request_stop,
            lambda: cuts.number,
            self._sites.reports,
            self._roll_back,
        )
        self._cuts, self._idle_s = cuts, runtime.idle_s
        self._results: SimpleQueue[Merged | Saved | Mirrored | Warn] = SimpleQueue()
        self._attached: set[str] = set()  # sessions that were welcomed and have not closed
        self._asked_to_end: tuple[str, str] | None = None  # (status, reason)
        self._was_told = False  # that no start is to follow in this process
        self._end_by_s: float | None = None
        self._disk, self._needed_bytes = runtime.disk, 0  # of a checkpoint that found no room
        self._saving: Saving | None = None
        self._aborted: BaseException | None = None
        self._thread = runtime.thread(self._run, "syncer-server")

    # ------------------------------------------------------------------ from other threads

    def start(self) -> None:
        """Start serving."""
        self._thread.start()

    def ends(self, timeout_s: float) -> bool:
        """Wait for the thread at most so long; whether it has ended."""
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    @property
    def is_ending(self) -> bool:
        """Whether it was told to end, or has."""
        return any(one is not None for one in (self._asked_to_end, self.outcome, self.error))

    @property
    def was_told_to_end(self) -> bool:
        """By a signal or an operator."""
        return self._was_told

    @property
    def patience_s(self) -> float:
        """How long a last save may stand still. An operator has more time than a signal gives."""
        timeouts = self._core.config.timeouts
        return timeouts.flush if self._operators.stops[END] else timeouts.shutdown

    def deliver(self, result: Merged | Saved | Mirrored | Warn) -> None:
        """A job is done, or something is to be said once (called in the training thread, or in that
        of a checkpoint or a copy)."""
        self._results.put(result)
        self._channel.wake()

    def request_stop(self, reason: str) -> None:
        """Save the run, end it and let everyone go; safe in a signal handler, which may interrupt
        anything."""
        self._was_told = True
        self._asked_to_end = self._asked_to_end or ("interrupted", reason)

    def request_move(self, reason: str) -> None:
        """End only this start: learners train on and find the next one. As safe."""
        self._was_told = True
        self._asked_to_end = self._asked_to_end or (MOVED, reason)

    def abort(self, error: BaseException) -> None:
        """Training has failed: no job will be done any more."""
        self._aborted = error
        self._channel.wake()

    def report_end(self, saved: list[str], missing: list[str]) -> None:
        """Tell the operators who have stopped the run its results, once the thread has ended."""
        if self._operators.stops[END] and not self._thread.is_alive():
            self._attached = self._operators.phase_ended(END, {"saved": saved, "missing": missing})
            self._farewell()

    # ------------------------------------------------------------------ the thread

    def _run(self) -> None:
        try:
            self._loop()
        except BaseException as error:
            self.error = error
            self._stream.fail(error)
        finally:
            self.is_ready = True
            self._stream.bell.ring()

    def _loop(self) -> None:
        now = self._clock()
        began_s = now
        if self._shards is not None:
            self._shards.start()
        self._ready_if_initialized()
        self._carry_out(now)
        for sentence in self._core.config.cautions():
            log.warning("%s", sentence)
            self._feed.write("warning", now, {"text": sentence})
        while self.outcome is None:
            events = self._channel.poll(self._poll_s(now))
            # One time for all that had arrived by then: checking large payloads takes seconds, in
            # which reports wait unread, and no lease may lapse for that.
            now = self._clock()
            for event in events if self._shards is None else self._shards.route(events, now):
                self._take_event(event, now)
                if self.outcome is not None and self.needs_new_start:
                    break
            if self.outcome is not None and self.needs_new_start:
                break
            self._take_results(now)
            self._outgoing.flush()
            self._feed.flush()
            if self._aborted is not None:
                self._give_up("failed", f"training failed: {self._aborted}", now)
                break
            self._core.checkpoints.saw_write(self.tensors_left(), now)
            if self._status.due(now - self._idle_s):
                self._sites.look(self.allowed_learners(), now)
            while self.refusals:
                self._board.refused_host(*self.refusals.popleft(), now)
            self._save_if_asked(now)
            self._end_if_asked(now)
            if self._shards is None or self._shards.has_begun or self._asked_to_end:
                self._core.checkpoints.request_if_due(now)
                self._core.tick(now)
            else:
                self._wait_for_shards(self._shards, now - began_s, now)
            self._carry_out(now)
            if self._shards is not None:
                self._shards.review(now)
            if self._status.due(now - self._idle_s):
                self._write_status(now)
                self._retry_if_room(now)
            self._extend_leases(self._clock() - now)
        self._write_status(self._clock())
        self._stream.end()
        if self.outcome.status != MOVED:
            self._farewell()

    def _wait_for_shards(self, shards: Shards, waited_s: float, now: float) -> None:
        """Let the core's time stand still, as it does while a single syncer is down."""
        self._core.ending.resumed_s = None
        timeouts = self._core.config.timeouts
        if waited_s >= (most_s := max(timeouts.queue_s, timeouts.resume, timeouts.stay)):
            reason = f"after timeouts.queue = {most_s:g} s, {shards.why_not_ready}"
            self._feed.warn(reason, now)
            self.outcome = Done("failed", reason)

    def _core_status(self, now: float) -> dict[str, Any]:
        status = self._core.status(now)
        return status if self._shards is None else status | {"syncers": self._shards.status()}

    def _extend_leases(self, busy_s: float) -> None:
        """Do not count a long turn, as for a disk or an encoding, against the learners' leases.

        ZeroMQ's threads have answered the heartbeats meanwhile. But the reports that have piled up
        may take several polls to read.
        """
        if busy_s > self._core.config.timeouts.heartbeat:
            for member in self._core.run.live:
                member.reported_s += busy_s

    def _poll_s(self, now: float) -> float:
        deadline = self._core.next_deadline(now)
        longest_s = LONGEST_POLL_S + self._idle_s
        wait_s = longest_s if deadline is None else deadline - self._clock()
        return min(max(wait_s, SHORTEST_POLL_S), longest_s)

    def _take_event(self, event: Event, now: float) -> None:
        if isinstance(event, Arrival):
            self._receive(event, now)
        elif isinstance(event, Disconnected):
            self._session_ended(event.session, now, event.begun, event.revoked)
        elif isinstance(event, MergedElsewhere):
            self._core.merged(event.job, event.result, now)
        elif isinstance(event, Warn):
            self._core.run.warn_once(event.text, event.text)
        elif isinstance(event, Signalled) and event.is_moving:
            self.needs_new_start = True
            self._asked_to_end = self._asked_to_end or (MOVED, event.reason)
        elif isinstance(event, Signalled):
            self.request_stop(event.reason)
        elif isinstance(event, ShardLost):
            self._lose_shard(event.reason, now)
        else:
            self._odd.saw(event.peer, event.reason, now)
            if "allow-list" in event.reason:  # a learner with a wrong key, and no port scan
                host = event.peer.rpartition(":")[0] or event.peer
                self._board.refused_host(host, event.reason, now)
        self._carry_out(now)

    def _lose_shard(self, reason: str, now: float) -> None:
        """End this start as a crash would. The next one waits for that syncer."""
        if self.outcome is not None:
            return
        self.needs_new_start = True
        self._feed.warn(SHARD_LOST.format(reason=reason), now)
        is_stopping = self._asked_to_end is not None and self._asked_to_end[0] != MOVED
        self._give_up("failed" if is_stopping else MOVED, reason, now)

    def _session_ended(
        self, session: str, now: float, begun: Sequence[Message] = (), revoked: bool = False
    ) -> None:
        self._attached.discard(session)
        self._outgoing.forget(session)
        self._operators.forget(session)
        if self._shards is not None:
            self._shards.dismiss(session)
        self._core.disconnected(session, now, begun, revoked)

    def _join(self, session: str, join: Join, now: float) -> None:
        """A process that joins over a new session has given up its last one, which on a dead path
        looks open here. It is closed, so that an upload goes on with what had come over it."""
        self.fragments.keeps_versions |= is_16_bit(join.dtype)
        members = self._core.run.members
        before = members.get(join.learner)
        self._core.receive(session, join, now, None, self._channel.peer_address(session))
        if before is None or before.join.incarnation != join.incarnation:
            return
        if before.session != members[join.learner].session and before.session in self._attached:
            self._channel.close_session(before.session)
            self._session_ended(before.session, now)

    def _receive(self, arrival: Arrival, now: float) -> None:
        session, message = arrival.session, arrival.message
        if isinstance(message, Query):
            self._operators.asked(session, message, now)
            return
        if isinstance(message, Join):
            self._join(session, message, now)
            return
        payload = None
        if isinstance(message, Attach | BetweenSyncers):
            self._odd.saw(self._channel.peer_address(session), NOT_A_SHARD, now)
            self._channel.odd(session)
            return
        if session not in self._core.run.arrivals.sessions:
            reason = f"{type(message).__name__} without having joined"
            self._odd.saw(self._channel.peer_address(session), reason, now)
            self._channel.odd(session)
        elif isinstance(message, StateChunk):
            payload = arrival.payload
        elif isinstance(message, Initial | ContributionHeader) and self._core.run.layout:
            try:
                payload = self._tensors(message, arrival.payload)
            except PayloadError as error:
                if self._core.refuse_payload(session, message, error.reason, now):
                    learner, _ = self._core.run.arrivals.sessions[session]
                    log.warning("learner %s: payload refused: %s", learner, error)
                return
        self._core.receive(session, message, now, payload)

    def _tensors(self, header: ContributionHeader | Initial, data: Any) -> Any:
        """Return what the core is given for an upload. Raises PayloadError if it is unusable."""
        if isinstance(data, Upload):
            data.check()
            return data
        layout = self._core.run.layout
        assert layout is not None  # the caller looks
        return self.fragments.open(header, data, layout, self._core.config.algorithm)

    def _take_results(self, now: float) -> None:
        while True:
            try:
                result = self._results.get_nowait()
            except Empty:
                return
            if isinstance(result, Warn):
                self._core.run.warn_once(result.text, result.text)
                continue
            if isinstance(result, Mirrored):
                self._mirrored(result, now)
                continue
            if isinstance(result, Merged):
                self.fragments.published[result.job.fragment] = result.published
                if self._shards is not None:
                    self._shards.merged_here(result.job.fragment, result.guard)
                self._core.merged(result.job, result.result, now)
                reach("merge.booked")
            else:
                self._saved(result, now)
            self._carry_out(now)
            reach("merge.told" if isinstance(result, Merged) else "checkpoint.told")

    def _saved(self, saved: Saved, now: float) -> None:
        if saved.error is not None and not isinstance(saved.error, OSError):
            raise saved.error  # another syncer has taken over, or a bug
        if self._shards is not None:
            self._shards.saved(saved)
        state, cut, refused = saved.job.state, cut_of(saved.job), saved.refused
        if not refused:
            names = ("epoch", "tokens_merged", "versions", "merges")
            fields = {name: state[name] for name in names} | {"file": saved.file, "cut": cut}
            self._feed.write("checkpoint", now, fields)
        is_short = saved.is_disk_full and (saved.free_bytes or 0) < saved.num_bytes
        self._needed_bytes = saved.num_bytes if is_short else 0
        if cut:
            self._cuts.saved(cut, now, refused)
        elif refused:
            self._core.not_checkpointed(refused, now, saved.is_disk_full)
            if self._saving is not None:
                self._saving.not_written(refused)
        else:
            self._board.checkpoint = (saved.file, now)
            self._board.history = saved.history or self._board.history
            self._core.checkpointed(state, now)

    def _retry_if_room(self, now: float) -> None:
        """End the pause after a refused checkpoint as soon as somebody has freed enough space."""
        with contextlib.suppress(OSError):
            if self._needed_bytes and self._disk.free_bytes(self._folder) >= self._needed_bytes:
                self._core.checkpoints.write.retry_s, self._needed_bytes = now, 0

    def _mirrored(self, result: Mirrored, now: float) -> None:
        if result.error is not None and not isinstance(result.error, MirrorError):
            raise result.error  # another syncer has taken over, or a bug
        if result.file:
            self._board.mirror = (result.file, now)
        if self._saving is not None:
            self._saving.copied(number_of(Path(result.file))[1] if result.file else None)
        self._core.mirrored(now, str(result.error or ""))

    # ------------------------------------------------------------------ ends

    def _save_if_asked(self, now: float) -> None:
        """Serve `dd-lightning stop`, which has the run saved before it tells it to end."""
        core, operators = self._core, self._operators
        if operators.stops[END]:
            self.request_stop("an operator's stop")
        if not operators.stops[SAVE]:
            return
        if self._shards is not None and not self._shards.has_begun and core.run.initialized:
            # No learner is admitted meanwhile, so none would hear of the end.
            operators.phase_ended(SAVE, {}, self._shards.why_not_ready)
            return
        if self._saving is None:
            self._saving = Saving(
                core.checkpoints, now, core.config.timeouts.flush, self.uploaded, recovers=True
            )
        if self._saving.advance(now):
            operators.phase_ended(SAVE, {"learners": len(core.run.live)}, self._saving.error)
            self._saving = None

    def _may_release(self, reason: str, now: float) -> bool:
        """Return whether the learners may go. After a signal the run is saved first, and if that
        fails only the syncer ends."""
        core = self._core
        if self._operators.stops[END] or not core.run.live:
            return True
        if self._saving is None:
            self._saving = Saving(core.checkpoints, now, self.patience_s)
        is_over = self._saving.advance(now)
        if error := self._saving.error:
            self._give_up("failed", f"{reason}, but the learners train on, because {error}", now)
        return is_over and not error

    def _end_if_asked(self, now: float) -> None:
        if self._asked_to_end is None:
            return
        timeout_s = self._core.checkpoints.last_write_s(self.patience_s)
        status, reason = self._asked_to_end
        if self._end_by_s is None:
            if status != MOVED and not self._may_release(reason, now):
                return
            self._end_by_s = now + timeout_s
            (self._core.move if status == MOVED else self._core.stop)(reason, now)
        elif now >= max(self._end_by_s, self._core.checkpoints.write.moved_s + timeout_s):
            log.error("the last checkpoint is not written %g s after %s (timeouts.shutdown); "
                      "the one before it stands", timeout_s, reason)  # fmt: skip
            self._give_up(status, f"{reason}, without a last checkpoint", now)

    def _give_up(self, status: str, reason: str, now: float) -> None:
        """End without any more jobs. Learners are let go where somebody ended the run; else they
        train on, as another start may follow."""
        if status not in (MOVED, "failed"):
            self._core.stop(reason, now)
            for action in self._core.take():
                if not isinstance(action, Merge | WriteCheckpoint | CopyToMirror | Done):
                    self._act(action, now)
            run = self._core.run
            for learner in sorted({account.learner for account in run.tokens.accounts.values()}):
                fields = {"learner": learner, "fragments": run.ledger(learner)}
                self._feed.write("ledger", now, fields)
        self.outcome = Done(status, reason)
        self._stream.fail(RuntimeError(reason))

    def _farewell(self) -> None:
        """Let the last messages leave: closing the channel drops what has not."""
        until_s = self._clock() + FAREWELL_S
        while self._attached and (left_s := until_s - self._clock()) > 0:
            for event in self._channel.poll(left_s):
                if isinstance(event, Disconnected):
                    self._attached.discard(event.session)

    # ------------------------------------------------------------------ actions out

    def _carry_out(self, now: float) -> None:
        while actions := self._core.take():
            for action in actions:
                self._act(action, now)

    def _act(self, action: Action, now: float) -> None:
        if self._shards is not None and self._shards.passes_on(action):
            if isinstance(action, SetInitial):
                self._initialized(action.fragment, action.values.digest, now)
            return
        match action:
            case Send(session, message):
                if isinstance(message, Welcome):
                    reach("join.admitted")
                    self._board.attached(message.learner, message.generation, session)
                    self._board.admitted_host(message.peer_address)
                    self._attached.add(session)
                    most_bytes = most_payload_bytes(self._core.run.most_elements)
                    self._channel.trust(session, most_bytes, message.learner)
                    if self._shards is not None:
                        self._shards.admit(session, message.learner)
                self._channel.send(session, message)
            case SendFragment():
                self.fragments.send(action)
            case Forget(fragment, version):
                self.fragments.published[fragment].forget(version)
            case RelayState(session, message, payload):
                self._outgoing.relay(session, message, payload)
            case Merge():
                self._stream.put(action)
            case WriteCheckpoint():
                self._write_checkpoint(action)
            case StoreResult():
                self._store_result(action)
            case CopyToMirror():
                self._board.has_mirror = True
                self.begin_copy()
            case SetInitial(fragment, values, extra):
                version = self._core.run.versions[fragment]
                digest = self.fragments.set_initial(fragment, version, values, extra)
                self._initialized(fragment, digest, now)
            case Record(event, fields):
                self._record(event, fields, now)
            case Warn(text):
                log.warning("%s", text)
            case CutDone():
                self._cut_done(action)
            case CutFailed(cut, reason):
                self._cut_failed(cut, reason)
            case Done():
                reach("end.done")
                self.outcome = action

    def _initialized(self, fragment: int, digest: str, now: float) -> None:
        reach("initial.received")
        self._core.initialized(fragment, now, digest)
        self._ready_if_initialized()

    def _write_checkpoint(self, job: WriteCheckpoint) -> None:
        if _is_last(job):
            reach("end.before_last_checkpoint")
        if self._shards is None:
            self._stream.put(job)
        elif self._shards.has_begun:
            self._stream.put(self._shards.write(job))
        else:
            self.deliver(Saved(job, "it", 0, PartError(None, self._shards.why_not_ready)))

    def _store_result(self, part: StoreResult) -> None:
        try:
            store_result(self._folder, part)
        except OSError as error:
            text = f"the model that a learner's `fit` has left cannot be stored: {error}"
            self._core.run.warn_once("result", text)
        if part.is_last:
            self._core.checkpoints.request_copy()

    def _request_cut(self, now: float, number: int) -> str:
        """Raises ValueError where none can be taken now, and why."""
        try:
            note_last_cut(self._folder, max(number, self._cuts.number + 1))
        except OSError as error:
            raise ValueError(f"no distributed checkpoint can be taken now: {error}") from error
        return self._cuts.request(now, number)

    def _roll_back(self, query: Query) -> dict[str, Any]:
        """Answer a query of `dd-lightning rollback`. Raises ValueError or OSError."""
        if self.rollback is not None and query.what == "rollback_result":
            return self.rollback.result()
        is_over = self.is_ending or self._core.ending.decided or self._core.run.in_state(FINISHING)
        if self.rollback is None or is_over:
            raise ValueError("it cannot go back now; when the run has ended, roll its folder back")
        order = msgspec.convert(query.body, Order)
        if query.what == "rollback_plan":
            return asdict(plan(self._folder, choice_of(order.to), self._core.run.progress))
        step = self.rollback.order(order.to, order.number)
        self._core.progress.roll_back(step, self._clock())
        self._asked_to_end = (MOVED, "an operator's rollback")
        return {}

    def _cut_done(self, action: CutDone) -> None:
        try:
            manifest = write_manifest(self._folder, action)
        except OSError as error:
            self._cut_failed(action.cut, f"its list of files was not written: {error}")
            return
        log.info("distributed checkpoint %s is complete", action.cut)
        self._core.checkpoints.request_copy()
        self._operators.cut_ended(action.cut, manifest)

    def _cut_failed(self, cut: str, reason: str) -> None:
        log.warning("distributed checkpoint %s failed: %s", cut, reason)
        with contextlib.suppress(OSError):
            (self._folder / cut_file(cut)).unlink()
        self._operators.cut_ended(cut, {}, reason)

    def _ready_if_initialized(self) -> None:
        if self._core.run.initialized and not self.is_ready:
            self.is_ready = True
            self._stream.bell.ring()

    def _record(self, event: str, fields: dict, now: float) -> None:
        if event == "learner_stats":
            up, down = self._board.bytes_of(fields["learner"], fields["generation"])
            fields = fields | {"bytes_up": up, "bytes_down": down}
        elif event == "merge":
            self._board.merges, self._board.merged_s = self._board.merges + 1, now
        elif event == "note":
            log.info("%s", fields["text"])
        elif event == "refused":
            log.warning("learner %(learner)r is refused (%(count)d times): %(reason)s", fields)
            self._board.refused(f"learner {fields['learner']}", fields["reason"], now)
        self._feed.write(event, now, fields)

    def _write_status(self, now: float) -> None:
        ended = {} if self.outcome is None else {"state": self.outcome.status}
        status = self._board.status(now) | ended
        self.watch(status)
        self._status.write(status, now)
        if self._sealed_at and (at := sealed_at(self._folder.parent)) not in ([], self._sealed_at):
            self._sealed_at = at  # a site was added or a key revoked: a takeover must know
            self._core.checkpoints.request_copy()


def _is_last(job: WriteCheckpoint) -> bool:
    """Whether no learner trains any more."""
    return job.state["merges"] > 0 and job.state["training"] == 0
