"""The syncer's core: messages and times go in, actions come out.

No clock, socket, thread or tensor. Whoever drives it (server, simulation, test) passes `now`
in seconds since the run's start, never falling, and carries out `take()` in order. Joins are
handled in `admission.py`, rounds in `schedule.py` and `rounds.py`, checkpoints in
`checkpoints.py`, the end of a run in `ending.py`. Consistent cuts and donated optimizer state are
plug-ins: `cuts.py`, `donations.py`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from dd_lightning.protocol import holding
from dd_lightning.protocol.accounts import FORGOTTEN
from dd_lightning.protocol.actions import Action, Merge, MergeResult, SetInitial
from dd_lightning.protocol.admission import REVOKED, Admission
from dd_lightning.protocol.bandwidth.stalls import Stalls
from dd_lightning.protocol.clock.progress import RunProgress
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.data.data_comparison import DataComparison
from dd_lightning.protocol.delivery.first_download import FirstDownload
from dd_lightning.protocol.delivery.last_download import LastDownloads
from dd_lightning.protocol.ending import RunEnding
from dd_lightning.protocol.layout import first_fragment_wait_s, first_transfer_s, restored_layout
from dd_lightning.protocol.lineage import MOST_LAG
from dd_lightning.protocol.members import FINISHING, GONE, JOINING, LOST, PAUSED, TRAINING, Member
from dd_lightning.protocol.merges.intake import Intake
from dd_lightning.protocol.merges.results import Results
from dd_lightning.protocol.messages import (
    Applied,
    Checkpointed,
    ClockTaken,
    Contributed,
    Contribution,
    ContributionHeader,
    Finish,
    FinishNow,
    Goodbye,
    Holding,
    Initial,
    Installed,
    Join,
    Message,
    Nothing,
    Pong,
    Progress,
    Received,
    Rejoin,
    ResultPart,
    SnapshotPart,
    Stay,
    TensorInfo,
)
from dd_lightning.protocol.model.fates import FateReport
from dd_lightning.protocol.model.model_files import FilesCollector
from dd_lightning.protocol.model.remarks import Remarks
from dd_lightning.protocol.model.result import ResultCollector
from dd_lightning.protocol.recovery.phases import Recovery
from dd_lightning.protocol.rounds import PATIENCE, Rounds
from dd_lightning.protocol.run_state import RunState, Start, SyncerPlugin
from dd_lightning.protocol.safeguards.health import ALL_KEPT_OUT, KEPT_OUT
from dd_lightning.protocol.saving.checkpoints import Checkpoints
from dd_lightning.protocol.schedule import Schedule
from dd_lightning.protocol.status import Advice, learner_stats, run_status

# These may share a review (`pacing.py`).
ROUTINE = (Progress, ContributionHeader, Received, Applied, Holding, ResultPart)
STATS_EVERY_S = 2.0
PAUSE_STEPS, PAUSE_SECONDS = 10, 5.0  # without a step for the longer of the two: paused


class SyncerCore:
    """One epoch (one start of the syncer) of a run.

    What a failure loses: a learner killed, the tokens since its last contribution; a syncer
    killed, the merges since its checkpoint, as far as learners no longer hold the work.

    Args:
        restored: the state of a checkpoint.
        resumed: the run has been started before, also where no checkpoint was written yet.
        plugins: optional powers.
    """

    def __init__(
        self,
        config: SyncerConfig,
        *,
        run_id: str,
        epoch: int,
        restored: dict[str, Any] | None = None,
        resumed: bool = False,
        plugins: Sequence[SyncerPlugin] = (),
        start: Start | None = None,
    ) -> None:
        if restored is not None:
            config = config.as_before(restored["config"])
        self.run = RunState(config, run_id, epoch, start)
        self.run.history.resumed = resumed or restored is not None
        if restored is not None:
            tensors = [TensorInfo(n, tuple(s), k, m) for n, s, k, m in restored["tensors"]]
            self.run.restore(restored, restored_layout(tensors, config.algorithm))
        self.rounds = Rounds(self.run)
        self.intake = Intake(self.run, self.rounds)
        self.results = Results(self.run, self.rounds, self.intake)
        self.progress = RunProgress(self.run)
        self.admission = Admission(self.run, self.rounds, self.progress)
        self.schedule = Schedule(self.run, self.rounds)
        self.checkpoints = Checkpoints(self.run, self.rounds)
        self.ending = RunEnding(
            self.run, self.rounds, self.schedule, self.checkpoints, self.progress
        )
        self.recovery = Recovery(self.schedule, self.results, self.checkpoints, self.progress)
        self.stalls = Stalls(self.run)
        self.advice = Advice(self.run, self.schedule)
        self.restored_from = ""  # the cut that the run goes on from, for the tape
        self._handlers: dict[type[Message], Callable[[Member, Any, Any, float], None]] = {
            Initial: self._initial,
            Progress: self._progress,
            ContributionHeader: self._contribution,
            SnapshotPart: self._snapshot_part,
            Installed: self.recovery.installed,
            Contributed: self._contributed,
            Nothing: lambda member, message, _, now: self.ending.nothing(member, message),
            Received: self._received,
            Applied: self._applied,
            Checkpointed: self._checkpointed,
            Holding: self.run.dealer.lease,
            Finish: self._finish,
            ClockTaken: self.progress.corrections.taken,
            Goodbye: lambda member, message, _, now: self._leave(member, GONE, message.reason, now),
        }
        self.fates = FateReport()
        self.first_download = FirstDownload()
        own = (
            self.fates,
            self.first_download,
            self.ending.last,
            FilesCollector(),
            ResultCollector(),
            Remarks(),
            DataComparison(),
            LastDownloads(),
        )
        for plugin in (*plugins, *own):
            self.run.plugins.append(plugin)
            plugin.attach(self)
            self._handlers |= plugin.handlers
        versions = [list(v) for v in self.run.versions]
        self.run.write_row(
            "syncer_start",
            epoch=epoch,
            versions=versions,
            most_lag=MOST_LAG,
            restored_from=self.restored_from,
            ledgers={
                learner: self.run.ledger(learner) for learner in self.run.arrivals.generations
            },
            forgotten=self.run.ledger(FORGOTTEN) if FORGOTTEN in self.run.tokens.past else [],
        )

    @property
    def config(self) -> SyncerConfig:
        """The run's; what it left open is chosen when the first learner joins."""
        return self.run.config

    # ------------------------------------------------------------------ what happens

    def receive(
        self,
        session: str,
        message: Message,
        now: float,
        payload: Any = None,
        peer_address: str = "",
    ) -> None:
        """A message has come.

        Args:
            payload: what came beside it: of a contribution its tensors, which are not looked at
                here and come back in `Merge`.
        """
        if isinstance(message, Join):
            if self.ending.decided is None:
                member = self.admission.join(session, message, now, peer_address)
                if member is not None:
                    self.recovery.joined(member, now)
                    self.rounds.ask_again(member, now)
                    self.ending.planned.one_came()
                if epoch := self.run.history.learners_epoch:
                    self.ending.move(f"its learners have been in epoch {epoch}")
                self.rounds.lost_work.book()  # of a process that this one follows
                self.settle(now)
            return
        member = self._sender(session, message)
        if member is not None:
            member.reported_s = now
            self._handlers[type(message)](member, message, payload, now)
            if not (isinstance(message, ROUTINE) and self.run.pacer.puts_off()):
                self.settle(now)

    def _sender(self, session: str, message: Message) -> Member | None:
        """The learner, if this is its current generation; otherwise it is told to join again."""
        generation = message.generation  # type: ignore[attr-defined]
        learner, bound = self.run.arrivals.sessions.get(session, ("", 0))
        member = self.run.members.get(learner)
        if member is not None and member.live and member.generation == generation == bound:
            return member
        self.run.notices.fenced += 1
        self.run.say(session, Rejoin(generation=generation))
        return None

    def refuse_payload(self, session: str, message: Message, reason: str, now: float) -> bool:
        """What came beside `message` is unusable: non-finite, byte count, checksum, codec.

        Returns:
            Whether the log is to say so; not each time where a learner repeats it.
        """
        member = self._sender(session, message)
        if member is None:
            return False
        in_full = True
        if isinstance(message, ContributionHeader):
            self.stalls.uploaded(member)
            member.account.saw(message.odometer)
            in_full = self.intake.refuse(member, message, reason, now)
            self._keep_out(now)
        else:
            self.run.warn_once(
                f"initial {member.learner}",
                f"version 0 from learner {member.learner} is unusable: {reason}",
            )
            self.admission.forget_initial(member.learner)
            self.admission.end(member, LOST, f"initial values: {reason}", now)
        self.settle(now)
        return in_full

    def disconnected(
        self, session: str, now: float, begun: Sequence[Message] = (), revoked: bool = False
    ) -> None:
        """The connection is gone: its generation ends at once, nothing is booked.

        Args:
            begun: messages of whose payloads a part has come and is kept.
            revoked: its key was, so that it is not expected back.
        """
        bound = self.run.arrivals.sessions.pop(session, None)
        if bound is None:
            return
        member = self.run.members[bound[0]]
        if member.generation == bound[1] and member.live:
            for message in begun:
                if isinstance(message, ContributionHeader):
                    self.rounds.expect_back(member, message, now)
            self._lose(member, REVOKED if revoked else "connection closed", now)
            self.settle(now)

    def initialized(self, fragment: int, now: float, digest: str = "") -> None:
        """Version 0 of the fragment is published, with that checksum."""
        run = self.run
        if digest:
            self.first_download.uploaded(fragment, digest)
        run.first_weights.missing.discard(fragment)
        if run.first_weights.missing or run.initialized:
            return
        run.initialized = True
        for member in run.live:  # whoever handed it in loads it like everyone else
            for p in range(len(run.versions)):
                if not holding.is_withheld(member, p):
                    self.rounds.downloads.require(member, p)
        if not run.start.weights_from:  # else only the commit tells how much training they hold
            self.checkpoints.request()
        self.settle(now)

    def merged(self, merge: Merge, result: MergeResult, now: float) -> None:
        """`merge` has been carried out."""
        self.recovery.merged(merge, result, now)
        self._keep_out(now)
        if not merge.is_trial:
            self.advice.merged(now)
        self.settle(now)

    def request_checkpoint(self, now: float) -> None:
        """Write one as soon as no merge is under way."""
        self.checkpoints.request()
        self.settle(now)

    def checkpointed(self, state: dict[str, Any], now: float) -> None:
        """The checkpoint of `WriteCheckpoint(state)` is on disk."""
        self.checkpoints.written(state, now)
        self.settle(now)

    def not_checkpointed(self, reason: str, now: float, is_disk_full: bool = False) -> None:
        """The disk did not take it, and why: a sentence that says what to do."""
        self.checkpoints.not_written(reason, now, is_disk_full)
        self.settle(now)

    def mirrored(self, now: float, error: str = "") -> None:
        """`CopyToMirror` is done; or `error` says why not."""
        self.checkpoints.copied(now, error)
        self.settle(now)

    def stop(self, reason: str, now: float) -> None:
        """End the run now: learners are let go, a last checkpoint is written."""
        self.ending.stop(reason)
        self.settle(now)

    def move(self, reason: str, now: float) -> None:
        """End only this start of the syncer: a checkpoint is written, learners train on."""
        self.ending.move(reason)
        self.settle(now)

    def tick(self, now: float) -> None:
        """Time has passed."""
        if not self.run.pacer.begins_review(now):
            return
        timeouts = self.config.timeouts
        for member in self.run.live:
            if now >= member.reported_s + timeouts.lease:
                self._lose(member, f"no word for {timeouts.lease} s", now)
            elif self._paused_from(member) <= now:
                self._move(member, PAUSED, now)
            if member.outbox.under_way:
                self.rounds.downloads.repeat_overdue(member, self._download_patience_s(member), now)
        self.admission.repeat_initial(now)
        self.admission.refused.tick(now)
        self.ending.last.after_event(now)
        self.rounds.tick(now)
        self.settle(now)
        self.run.pacer.reviewed(now, len(self.run.live), self.run.step_s, self.rounds.gives_up_s)

    def _download_patience_s(self, member: Member) -> float:
        """After so long a fragment counts as lost. A needless repeat would block a thin link."""
        outbox, down, elements = member.outbox, self.run.links.of(member).down, self.run.elements
        needed_s = PATIENCE * down.seconds(max(outbox.sizes[one] for one in outbox.under_way))
        if down.full_s is None:
            needed_s = first_fragment_wait_s(sum(elements), len(elements))
        queued_s = len(outbox.under_way) * first_transfer_s(max(elements))
        return max(self.config.timeouts.round, queued_s, needed_s)

    def next_deadline(self, now: float) -> float | None:
        """When `tick` is needed next. It is `now` itself only when a round's wait is over: pass in
        all that has arrived by then before that tick."""
        pacer = self.run.pacer
        if pacer.is_owed or self.rounds.is_overdue(now):
            return max(now, pacer.next_s)
        times = self.rounds.deadlines() + self.schedule.deadlines(now) + self.ending.deadlines(now)
        times += self.admission.refused.deadlines() + self.checkpoints.deadlines()
        times += self.recovery.deadlines()
        if self.admission.initial_deadline is not None:
            times.append(self.admission.initial_deadline)
        for plugin in self.run.plugins:
            times += plugin.deadlines()
        for member in self.run.live:
            times.append(member.reported_s + self.config.timeouts.lease)
            times.append(self._paused_from(member))
        return min((time for time in times if now < time < math.inf), default=None)

    def take(self) -> list[Action]:
        """The actions to carry out, in order; each is handed out once."""
        actions = list(self.run.actions)
        self.run.actions.clear()
        return actions

    def state(self) -> dict[str, Any]:
        """What a checkpoint holds."""
        return self.run.state()

    def status(self, now: float) -> dict[str, Any]:
        """For the live table, `status.json` and operators."""
        return run_status(
            self.run, self.schedule, self.advice, self.ending.decided is not None, now
        ) | {"step_worth": self.progress.speed.worth}

    # ------------------------------------------------------------------ messages

    def _initial(self, member: Member, message: Initial, payload: Any, now: float) -> None:
        if self.admission.takes_initial(member, message, now):
            self.run.actions.append(SetInitial(message.fragment, payload, message.payload.extra))
            self.fates.heard(message.payload.extra)

    def _contribution(
        self, member: Member, message: ContributionHeader, payload: Any, now: float
    ) -> None:
        self.advice.contributed(member, message)
        self.fates.heard(message.payload.extra)
        self.stalls.uploaded(member)
        self.ending.came(member, message, now)
        self.intake.contribute(member, Contribution(message, payload), now)

    def _snapshot_part(self, member: Member, part: SnapshotPart, payload: Any, now: float) -> None:
        self.fates.heard(part.payload.extra)
        self.recovery.part_came(member, part, payload, now)

    def _contributed(self, member: Member, message: Contributed, _: Any, now: float) -> None:
        if self.recovery.current and self.recovery.current.was_sent(member, message):
            return
        if not self.ending.contributed(member, message, now):
            self.intake.contributed(member, message)

    def _received(self, member: Member, message: Received, _: Any, now: float) -> None:
        if self.rounds.downloads.received(member, message.fragment, message.version, now):
            self.results.delivered(message.fragment, message.version[1], now)
            self.recovery.download_came(member, now)

    def _applied(self, member: Member, message: Applied, _: Any, now: float) -> None:
        self.rounds.downloads.applied(member, message.fragment, message.version)
        self.advice.applied(member, message)
        self.results.applied(member, message)

    def _checkpointed(self, member: Member, message: Checkpointed, _: Any, now: float) -> None:
        self.run.write_row(
            "learner_checkpoint",
            learner=member.learner,
            generation=member.generation,
            step=message.step,
            data_position=message.data_position,
        )

    def _finish(self, member: Member, message: Finish, _: Any, now: float) -> None:
        if member.state == FINISHING:
            return
        member.account.saw(message.odometer)
        member.step = max(member.step, message.step)
        self.rounds.send_deferred(member)
        self.ending.finish(member, now)
        self._move(member, FINISHING, now)
        member.finish_reason = message.reason
        self.ending.count_finished(now)

    def _progress(self, member: Member, message: Progress, _: Any, now: float) -> None:
        """A report, which is the heartbeat too. What the learner was told and has not done yet is
        told again."""
        run = self.run
        member.account.saw(message.odometer)
        run.positions.heard(member.data_slot, message.data_position)
        run.dealer.heard(member.data_slot, message.trained)
        self.first_download.reported(member, message.digests)
        if member.released:
            self.ending.say_released(member)
        elif member.told_to_finish and member.state != FINISHING:
            finish = FinishNow(generation=member.generation, reason=member.told_to_finish)
            run.say(member.session, finish)
        member.seconds_stepping = max(member.seconds_stepping, message.seconds_stepping)
        member.losses = message.losses or member.losses
        member.logged = message.logged or member.logged
        member.last_error = message.last_error or member.last_error
        run.links.coded(member, message.codec_s)
        if message.rtt_ms is not None:
            member.rtt_ms = message.rtt_ms
        if message.ping:
            pong = Pong(
                generation=member.generation,
                ping=message.ping,
                stalled=member.stalled,
                sizes=run.sizes.largest,
            )
            run.say(member.session, pong)
            # not at each report, since it is answered by one
            if self.ending.is_to_stay(member, now):
                run.say(member.session, Stay(generation=member.generation))
            elif member.room_upto and member.waiting:
                self.rounds.room.tell(member)
        steps = message.step - member.step
        if message.step > member.step and member.state != FINISHING:
            for seconds in message.step_seconds:
                member.steps.add(seconds)
            member.boundaries.extend(message.boundary_seconds)
            member.coalesced_most = max(member.coalesced_most, message.step - member.step)
            if member.clock_base is None:
                member.clock_base = run.clock.value - member.join.step
            member.step = message.step
            member.stepped_s = now
            if member.first_step_s is None:
                member.first_step_s = max(0.0, now - sum(message.step_seconds))
            self._move(member, TRAINING, now)
        if steps >= 0 and member.state != FINISHING:
            self.progress.reported(member, message, steps, now)
            if steps:
                run.clock.furthest = max(run.clock.furthest, member.own_steps)
                tolerance = self.progress.speed.tolerance(member)
                self.advice.compare_rate(member, message.rate, tolerance)
                run.loss_watch.reported(member)
                run.learner_settings.stepped(member)
        if message.reloading:
            self.rounds.offers.serve_reload(member)
        if member.waiting:
            member.stepped_s = now  # its next step begins only now
        member.waiting = message.state == "waiting"
        if message.state == "paused":
            self._move(member, PAUSED, now)

    # ------------------------------------------------------------------ states of the learners

    @staticmethod
    def _paused_from(member: Member) -> float:
        """When it counts as paused for want of steps; never while it waits inside a boundary."""
        if member.state != TRAINING or member.waiting:
            return math.inf
        return member.stepped_s + max(PAUSE_STEPS * (member.steps.value or 0.0), PAUSE_SECONDS)

    def _move(self, member: Member, state: str, now: float) -> None:
        """Change its state. Open rounds no longer wait for a learner that leaves `training`, or
        that finishes right after a join: it may have no work with which to answer them."""
        if member.state == state or (state == PAUSED and member.state != TRAINING):
            return
        left_training = member.state == TRAINING
        member.state = state
        self.run.record_join(member)
        self.run.write_row(
            "state",
            learner=member.learner,
            generation=member.generation,
            state=state,
            step=member.step,
            odometer=member.account.odometer,
            first_step_started_s=member.first_step_s,
        )
        if left_training or state == FINISHING:
            self.rounds.strike_from_all(member, now)

    def _lose(self, member: Member, cause: str, now: float) -> None:
        """Its connection is gone or silent. A released one has finished, whether it heard so or
        not: all that it was to hand in is on disk, or was waited for."""
        if member.released:
            self._leave(member, GONE, "finished", now)
        else:
            self._leave(member, LOST, cause, now)

    def _leave(self, member: Member, state: str, cause: str, now: float) -> None:
        """Its generation ends; what waits for it goes on without it."""
        self.admission.end(member, state, cause, now)
        if not member.released:  # the last status of a run keeps its advice
            self.advice.left(member)
        self._write_stats(member, now)
        self.rounds.strike_from_all(member, now)
        self.rounds.lost_work.book()

    def _keep_out(self, now: float) -> None:
        """End those that have relapsed too often. Their next join is refused with the reason."""
        run = self.run
        for member in run.live:
            if run.health.kept_out(member.join):
                self._leave(member, GONE, KEPT_OUT, now)
                run.say(member.session, Rejoin(generation=member.generation))
                if run.health.are_all_kept_out:
                    run.loss_watch.declare(ALL_KEPT_OUT)
                    self.checkpoints.request()

    def _write_stats(self, member: Member, now: float) -> None:
        member.stats_s = now
        self.run.write_row("learner_stats", **learner_stats(member, self.run))
        member.logged = ()

    # ------------------------------------------------------------------ after every event

    def settle(self, now: float) -> None:
        """Bring rounds, checkpoints, the end and what is to be sent up to date with an event."""
        run = self.run
        self.progress.review(now)
        self.results.review_applies()
        if self.ending.decided is None:
            self.recovery.review(now)
            self.ending.count_finished(now)
        else:
            self.recovery.abandon()
        run.clock.update(one for one in run.training if not self.progress.speed.is_ahead(one))
        if self.ending.decided is None:
            if not self.ending.last.is_due:
                self.schedule.open_due(now)
            self.ending.advance(now)
            self.stalls.check(now)
            run.attendance.review(now)
        for plugin in run.plugins:
            plugin.after_event(now)
        self.checkpoints.hand_out(now, merges_follow=not self.ending.is_moving)
        self.ending.end(now)
        if self.ending.over:
            self.admission.refused.close()
            for plugin in run.plugins:
                plugin.close()
        self.checkpoints.hand_out(now, merges_follow=not self.ending.is_moving)
        self._send_fragments(now)
        for member in run.live:
            if member.state != JOINING and now - member.stats_s >= STATS_EVERY_S:
                self._write_stats(member, now)
                self.advice.name_the_slow(member)

    def _send_fragments(self, now: float) -> None:
        """Hand out the new versions that learners may get now."""
        run = self.run
        if not run.initialized or not any(one.outbox.waiting for one in run.members.values()):
            return
        most = self.schedule.most_in_flight + 1
        for member in run.live:
            if self.first_download.waits_for(member):
                continue
            for held in self.first_download.take_held(member):
                self.rounds.downloads.send(member, held, now, is_held=True)
            self.rounds.downloads.send_waiting(member, most, now)
