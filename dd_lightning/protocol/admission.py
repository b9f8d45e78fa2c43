"""Joins: who is let in, under which generation, and what a learner gets when it is.

An id has one living holder. With every join its generation grows; messages of an ended generation
are answered with `Rejoin` and do nothing else.
"""

from __future__ import annotations

from msgspec import structs

from dd_lightning.protocol.accounts import Account
from dd_lightning.protocol.clock.progress import RunProgress
from dd_lightning.protocol.config import FIXED
from dd_lightning.protocol.data.slots import DataSlots
from dd_lightning.protocol.delivery.first_upload import FirstUpload
from dd_lightning.protocol.layout import Layout, build_layout
from dd_lightning.protocol.lineage import NEAR
from dd_lightning.protocol.members import FINISHING, GONE, LOST, FragmentOffers, Member
from dd_lightning.protocol.messages import (
    PROTOCOL_VERSION,
    Initial,
    Join,
    Refused,
    SendInitial,
    Welcome,
)
from dd_lightning.protocol.room import needs_places_ahead
from dd_lightning.protocol.rounds import Rounds
from dd_lightning.protocol.run_state import RefusalRows, RunState
from dd_lightning.protocol.sites.forgetting import forget_replaced, was_forgotten
from dd_lightning.protocol.sites.site_states import REFUSED
from dd_lightning.version import __version__

MOST_IDS = 64  # learner ids whose refusals are counted apart
OTHERS = "(others)"  # all further ids together
REVOKED = "its key was revoked"  # cause of a generation's end
MENDED_BY_A_RESTART = ("meaning", "length", "short", "ran ahead", "initial")  # kinds of warnings
MOST_EPOCHS = 1 << 40
BEGUN_WITHOUT = (
    "it continues a training at step {step}, but the run has begun at step 0 with another "
    "learner's weights, which would replace its own. Start a new run, and let this learner join "
    "first, or give the checkpoint to all"
)


class Admission:
    """Decides on joins and ends generations."""

    def __init__(self, run: RunState, rounds: Rounds, progress: RunProgress | None = None) -> None:
        self.progress = progress or RunProgress(run)
        self.run, self.rounds = run, rounds
        self.refused = RefusalRows(run, most=1)
        self._upload = FirstUpload(run)
        self._slots = DataSlots(run)
        self._layout: Layout | None = None  # of the first join; of many tensors it takes seconds

    def join(self, session: str, message: Join, now: float, peer_address: str) -> Member | None:
        """Admit, repeat the answer, or refuse. The member, if this is a new one."""
        self.run.arrivals.first_join_s = min(self.run.arrivals.first_join_s, now)
        if message.asks_slot:
            self._slots.promise(session, message, now)
            return None
        holder = self.run.members.get(message.learner)
        same_process = holder is not None and holder.join.incarnation == message.incarnation
        if holder is not None and same_process and message.number <= holder.join.number:
            if message.number == holder.join.number and holder.live:
                self._answer_again(holder, session, now)
            return None
        if self._is_ahead(message) and message.started <= self.run.start.began_ms:
            self.run.history.learners_epoch = message.epoch  # the next start answers it
            return None
        if reason := self._wrong_syncer(message):
            self._refuse(session, message, reason, now, redial=True)
            return None
        reason = self._objection(message, holder, same_process)
        if reason is not None:
            self._refuse(session, message, reason, now)
            return None
        if holder is not None and holder.live and not same_process and not message.takeover:
            reason = (
                f"its id is held by a live learner on host {holder.join.host or '?'}, pid "
                f"{holder.join.pid}: give this one another id, end that one, or join with "
                "takeover=true"
            )
            # The holder may be dead already; by the end of its lease we know.
            self._refuse(session, message, reason, now, retry_s=self.run.config.timeouts.lease)
            return None
        if message.learner not in self.run.arrivals.slots and not self._slots.give(message, now):
            retry_s = self._slots.retry_s(now)
            advice = (
                "this learner waits for the slot of an absent one"
                if retry_s
                else "end one of them, or begin a run with a higher algorithm.max_learners"
            )
            reason = (
                f"all {self.run.config.num_data_slots} data slots are taken "
                f"({', '.join(sorted(self.run.arrivals.slots))}); {advice}"
            )
            self._refuse(session, message, reason, now, retry_s=retry_s)
            return None
        if holder is not None and holder.live:
            self.end(holder, LOST, "re-attached" if same_process else "taken over", now)
        forget_replaced(self.run, self.rounds.lost_work)
        return self._admit(session, message, now, peer_address, same_process)

    def _answer_again(self, holder: Member, session: str, now: float) -> None:
        """The answer to this join was lost: the same generation, on the new connection."""
        self.run.arrivals.sessions.pop(holder.session, None)
        holder.session, holder.reported_s = session, now
        self.run.arrivals.sessions[session] = (holder.learner, holder.generation)
        self._welcome(holder)

    def _is_ahead(self, message: Join) -> bool:
        """Whether the learner has been with another start of this run's syncer whose epoch is not
        below ours. Either we come from an older backup, or that one has replaced us."""
        run = self.run
        if message.run_id != run.run_id or message.epoch >= MOST_EPOCHS:
            return False
        is_other_start = message.started not in (0, run.start.began_ms)
        return message.epoch > run.epoch or (message.epoch == run.epoch and is_other_start)

    def _wrong_syncer(self, message: Join) -> str | None:
        """Why a learner that is training cannot go on with this syncer, though with another one it
        could. It must not end for that."""
        run = self.run
        if self._is_ahead(message):
            later_s = (message.started - run.start.began_ms) / 1000
            reason = (
                f"a syncer of this run that started {later_s:.0f} s after this one has taken over "
                f"(epoch {message.epoch}; this is {run.epoch}). End this one with SIGTERM; if the "
                "other is gone, start this one again with --resume"
            )
            run.report_problem("replaced", reason)
            return reason
        if not message.generation:
            return None
        if message.run_id and message.run_id != run.run_id:
            return self._other_run(message)
        theirs = message.config.get("algorithm")
        if not isinstance(theirs, dict):
            return None
        ours = run.config.for_join(message).to_dict()["algorithm"]
        for name in FIXED:
            if theirs.get(name, ours[name]) != ours[name]:
                return (
                    f"it trains with algorithm.{name}={theirs[name]!r:.100}, this syncer has "
                    f"{ours[name]!r}. Start the syncer with the run's settings"
                )
        return None

    def _other_run(self, message: Join) -> str:
        return (
            f"it belongs to run {message.run_id}, this is run {self.run.run_id}. To join this one, "
            "start it anew, with another folder for its checkpoints. To go on with its run, start "
            "the syncer with --resume: on that run's folder, with --mirror URL, or with "
            "--from-learners"
        )

    def _objection(self, message: Join, holder: Member | None, same_process: bool) -> str | None:
        run = self.run
        if message.protocol != PROTOCOL_VERSION:
            return (
                f"it speaks protocol {message.protocol}, this syncer {PROTOCOL_VERSION}: "
                "run one version of dd_lightning everywhere"
            )
        if message.run_id and message.run_id != run.run_id:
            return self._other_run(message)
        if why := run.health.kept_out(message):
            return f"it is {why}"
        if was_forgotten(run, message):
            return (
                "it was away so long that other machines have taken its place, and what it had "
                "not uploaded is lost. Start it anew to let it join as a new learner"
            )
        if self._is_superseded(message):
            if holder is None:
                return "another process has joined under this id since, so this one is over"
            return (
                f"another process (host {holder.join.host or '?'}, pid {holder.join.pid}) has "
                "joined under this id since, so this one is over, and what it had not uploaded "
                "is lost. Start it anew, with takeover=true, if it is to replace that one"
            )
        is_from_scratch = (run.initialized or run.first_weights.learner) and not run.first_step
        is_new = message.learner not in run.arrivals.generations
        if is_from_scratch and is_new and message.continued_at > run.progress:
            return BEGUN_WITHOUT.format(step=message.continued_at)
        if run.layout is None:
            try:
                algorithm = run.config.for_join(message).algorithm
                self._layout = build_layout(message.tensors, algorithm)
                if run.config.part[1] > 1:  # it refuses a model of which a syncer would get nothing
                    build_layout(message.tensors, algorithm, run.config.part)
            except ValueError as error:
                return str(error)
        elif not same_process:
            difference = run.layout.difference(message.tensors, bool(message.run_id))
            if difference is not None:
                return f"its model is not the run's: {difference}"
        return run.meaning.objection(message)

    def _is_superseded(self, message: Join) -> bool:
        """Whether another process has joined under the id after this one was admitted last. Its
        losses are booked, and it must not come back by itself: two processes with takeover=true
        would displace each other for ever."""
        latest = self.run.arrivals.generations.get(message.learner, 0)
        known = self.run.tokens.accounts.get(message.incarnation)
        if known is not None:
            return known.generation < latest
        return 0 < message.generation <= latest  # its account is folded, or of an undone epoch

    def _refuse(
        self,
        session: str,
        message: Join,
        reason: str,
        now: float,
        retry_s: float = 0.0,
        redial: bool = False,
    ) -> None:
        """`retry_s`: joining again may help for so long. `redial`: another syncer may take it."""
        self.run.notices.refusals += 1
        self.run.attendance.explain(message.learner, REFUSED, reason)
        self.refused.tick(now)
        minutes, learner = self.refused.minutes, message.learner
        if learner not in minutes and len(minutes) >= MOST_IDS:
            learner = OTHERS
        if self.refused.has_row(learner, learner, reason, now):
            self.run.write_row("refused", reason=reason, count=1, learner=learner)
        text = f"learner {message.learner!r} is refused: {reason}"
        fatal = not (retry_s or redial)
        refused = Refused(number=message.number, reason=text, fatal=fatal, retry_s=retry_s)
        self.run.say(session, refused)

    # ------------------------------------------------------------------ admitted

    def _admit(
        self, session: str, message: Join, now: float, peer_address: str, same_process: bool
    ) -> Member:
        run, learner = self.run, message.learner
        if run.layout is None:
            run.decide(message)
            if chosen := run.config.chosen(run.config.max_steps or run.steps_planned):
                run.note(chosen)
            assert self._layout is not None  # there was no objection
            run.set_layout(self._layout)
        for kind in () if same_process else MENDED_BY_A_RESTART:
            run.withdraw(f"{kind} {learner}")
        if allowed := run.meaning.admit(message):
            run.warn_once(f"meaning {learner}", allowed)
        resumptions = (plugin.resume(message, now) for plugin in run.plugins)
        resume = next((found for found in resumptions if found is not None), None)
        message = self._with_saved_weights(message)
        # A process that was restored from its part of a consistent cut holds something to build on
        # only where the run was restored from that cut too.
        holds_work = message.continues and (resume is not None or not message.cut)
        undone = resume is None and message.continues and self._is_undone(message)
        if message.generation and not self._is_undone(message):
            self._learn_from(message)
        continues = holds_work and not undone and len(message.versions) == len(run.versions)
        account = self._account(message, carries_on=resume is not None)
        for other in run.tokens.accounts.values():
            if other.learner == learner and other.incarnation != message.incarnation:
                other.ended = other.ended or "dead"
        run.arrivals.joins[learner] = (
            run.arrivals.joins.get(learner, run.arrivals.generations.get(learner, 0)) + 1
        )
        generation = run.arrivals.generations.get(learner, run.arrivals.forgotten_generation) + 1
        run.arrivals.generations[learner] = generation
        account.generation = generation
        run.tokens.accounts[message.incarnation] = account
        slot = run.arrivals.slots[learner]
        member = Member(
            learner,
            generation,
            session,
            message,
            account,
            slot,
            now,
            peer_address=peer_address,
            step=message.step,
            offset=run.book.offset,
            reported_s=now,
            stepped_s=now,
            bound=message.bound,
            given_steps=message.max_steps,
            outbox=FragmentOffers(arrived=dict(enumerate(message.received))),
        )
        resumes = member.welcome["resumes"] = message.saved is not None and message.continues
        has_begun = message.generation and message.odometer  # a crash may end its first download
        is_behind = run.history.resumed and not has_begun and not resumes
        run.shortfalls.reads(member)
        if is_behind and slot not in run.positions.confirmed:
            run.shortfalls.resumes_data(member)
        member.data_position, begins_at = run.positions.admit(
            slot, message, goes_on=holds_work and not resumes, rewinds=resume is not None
        )
        previous = run.members.get(learner)
        if previous is not None and begins_at and previous.join.ranks != message.ranks:
            run.note(
                f"learner {learner} had {previous.join.ranks} ranks and now has {message.ranks}. "
                "If each reads a part of its own, samples of this epoch may be trained twice"
            )
        if previous is not None and same_process:
            self._carry_over(previous, member)
        else:
            self.forget_initial(learner)
        for done in message.unheard:
            if done[1] < len(run.versions):
                run.record_apply(member, message.generation, done, incarnation=message.incarnation)
        run.members[learner] = member
        run.arrivals.sessions[session] = (learner, generation)
        run.attendance.joined(learner, is_new_process=not same_process)
        run.exits.lost_at.pop(learner, None)
        run.arrivals.ever_joined = True
        had_rested, run.exits.rests_since_s = run.exits.rests_since_s is not None, None
        member.is_after_end = self._repeats_finished_training(message, previous)
        is_too_late = self.progress.ends(member) and learner not in run.exits.finished
        if had_rested and not (is_too_late or member.is_after_end):
            run.exits.is_plan_done = False
            run.exits.begins_anew, run.exits.finished = run.exits.finished, set()
            if learner in run.exits.begins_anew:
                self.progress.begin_anew(message.step + message.start_step)
        if resume is not None:
            resume(member)
        else:
            self._hand_over(member, continues)
        # its connection broke while it waited for all of Θ
        member.reload |= bool(message.generation and message.odometer and not message.continues)
        if message.state_from == "checkpoint" and resume is None:  # its optimizer may be spoilt
            member.reload |= message.state_epoch < run.history.rollback_epoch
        if undone:  # it lived on beside a restore of the run to an earlier state
            member.reload = True
            # One that has come with its part of a cut counts its tokens from zero instead.
            for fragment in range(len(run.versions)) if holds_work else ():
                account.advance(fragment, message.odometer, "rollback", run.book_loss)
        if not member.reload and resume is None:
            run.shortfalls.joined(member)
            is_interrupted = not message.continues and message.epoch != run.epoch
            is_saved_undone = message.state_epoch < run.history.lineage_epoch or self._is_undone(
                message
            )
            if is_interrupted and not is_saved_undone:
                run.shortfalls.gave_up(member)
        member.start_step = max(self._start_step(member), message.continued_at or run.first_step)
        member.pace.begins_at = self.progress.place(member)
        if member.pace.begins_at is not None:
            member.start_step = member.pace.position = member.pace.begins_at
        member.join_row = dict(
            t_s=now,
            learner=learner,
            generation=generation,
            cause="re-attach" if same_process or (continues and not resumes) else "join",
            continues=continues,
            resumes=resumes,
            state_from=message.state_from,
            state_step=message.state_step,
            data_position=begins_at,
            incarnation=message.incarnation,
            data_slot=slot % run.config.num_data_slots,
            strategy=message.strategy,
            ranks=message.ranks,
            dtype=message.dtype,
            release=message.release,
            step=message.step,
            planned=run.config.learners is None or slot < run.config.learners,
            former=message.former if resume is not None else "",
            # what the welcome says besides: a replay says the same
            clock=run.clock.value,
            offset=run.book.offset,
            next_round=run.book.next_round,
            start_step=member.start_step,
            position=member.pace.begins_at,
        )
        for plugin in run.plugins:
            member.welcome |= plugin.admitted(member)
        if not member.join_row_waits:
            run.record_join(member)
        run.learner_settings.joined(member)
        self._welcome(member)
        for plugin in run.plugins:
            plugin.joined(member, now)
        return member

    def _repeats_finished_training(self, join: Join, previous: Member | None) -> bool:
        """Return whether this is a restart of a script whose training the model already has.

        A second `fit` is none, nor is a script that goes on beyond where the first one ended.
        """
        exits = self.run.exits
        if previous is None or join.is_refit:
            return False
        if not (exits.is_plan_done and join.learner in exits.finished):
            return False
        if previous.is_after_end:  # its steps say nothing
            return join.max_steps == previous.given_steps
        if join.max_steps is None:
            return previous.given_steps is None and join.step < previous.step
        return join.max_steps <= (previous.given_steps or 0)

    def _with_saved_weights(self, join: Join) -> Join:
        """Treat a new process like a learner that has lived on, if the model lacks the training in
        its checkpoint."""
        run, saved = self.run, join.saved
        if saved is None or not run.initialized:
            return join
        if not len(saved.versions) == len(saved.pending) == len(run.versions):
            return join
        held = structs.asdict(saved) | {"odometer": saved.odometer, "epoch": join.state_epoch}
        living = structs.replace(join, continues=True, **held)
        known = run.tokens.accounts.get(join.incarnation)
        if known is not None and known.odometer:  # it has missed its welcome
            return living
        if self._is_undone(living):
            return join
        self._learn_from(living)
        return living if self._is_worth_resuming(living) else join

    def _is_worth_resuming(self, saved: Join) -> bool:
        """Whether a checkpoint's weights hold clearly more tokens than the global ones."""
        run, (steps, tokens) = self.run, max(saved.pending)
        batch = run.sizes.batch or tokens / max(1, steps)
        held = min(
            run.lineage.weights(p, version, saved.contents_of(p, version), *saved.pending[p]).tokens
            for p, version in enumerate(saved.versions)
        )
        usual = batch * run.config.algorithm.sync_every * run.links.stretch
        return held > run.lineage.worth + NEAR * usual

    def _is_undone(self, join: Join) -> bool:
        """Whether the run has gone back since the learner got its weights."""
        # By its weights too: it may have lost its connection between a welcome and the reload.
        held_epoch = min([join.epoch, *(epoch for epoch, _ in join.versions)])
        # The start numbers of an older backup that was rolled back are below the learners'.
        missed_rollback = join.rollbacks is not None and join.rollbacks < self.run.history.rollbacks
        return missed_rollback or held_epoch < self.run.history.lineage_epoch

    def _learn_from(self, join: Join) -> None:
        """Take what a learner knows of the time after this syncer's checkpoint."""
        run, newest = self.run, map(self.run.lineage.contents, range(len(self.run.versions)))
        pairs = zip(join.contents, newest, strict=False)
        is_news = not run.started or join.epoch < run.epoch
        if is_news and any(its and its.tokens >= ours.tokens for its, ours in pairs):
            run.sizes.learn(join.sizes)
        if (join.rollbacks or 0) > run.history.rollbacks and not run.start.rebuilt_ms:
            run.shortfalls.knows_rollback(join)
            run.history.rollbacks, run.history.rolled_back_to = join.rollbacks, join.rolled_back_to

    def _account(self, message: Join, carries_on: bool) -> Account:
        """The account of this process; or that of the process whose record it carries on."""
        accounts = self.run.tokens.accounts
        known, former = accounts.get(message.incarnation), accounts.get(message.former)
        if known is not None:
            return known
        is_its = former is not None and former.learner == message.learner and not former.ended
        if former is not None and is_its and (carries_on or not message.cut):
            del accounts[message.former]
            former.incarnation = message.incarnation
            return former
        return Account(message.learner, message.incarnation, len(self.run.versions))

    @staticmethod
    def _carry_over(previous: Member, member: Member) -> None:
        """What one process keeps over its generations; estimates of its link start anew."""
        member.steps = previous.steps
        member.boundaries = previous.boundaries
        member.seconds_stepping = previous.seconds_stepping
        member.first_step_s = previous.first_step_s
        member.losses = previous.losses
        member.on_tape = previous.on_tape
        member.coalesced_most = previous.coalesced_most
        member.rtt_ms = previous.rtt_ms
        member.owes_digests, member.own_digests = previous.owes_digests, previous.own_digests

    def _hand_over(self, member: Member, continues: bool) -> None:
        """Which fragments the learner gets, and which it gets only after it has contributed."""
        run, join = self.run, member.join
        fragments = range(len(run.versions))
        if not run.initialized:
            if run.first_weights.learner is None and self._may_hand_in(member):
                run.first_weights.learner = member.learner
                run.first_step = join.continued_at or run.first_step
                run.progress = max(run.progress, run.first_step)
                run.lineage.begin_at(run.first_step)
            if run.first_weights.learner == member.learner:
                run.first_weights.heard_s = member.joined_s
        if not continues:
            self.rounds.offers.holds_nothing(member)
            return
        self.rounds.offers.holds(member, join.versions)
        member.account.saw(join.odometer)
        cause = "rollback" if any(version[0] < run.epoch for version in member.versions) else ""
        if join.started < run.start.rebuilt_ms:
            cause = "unrecorded"
        for fragment in fragments[: len(join.pending)]:
            self._settle(member, fragment, cause)

    def _settle(self, member: Member, fragment: int, cause: str) -> None:
        """Book as lost the work that the learner no longer holds. Where a round may still merge
        that work, the booking waits for the round."""
        odometer, (_, tokens) = member.join.odometer, member.join.pending[fragment]
        if any(round_.involves(member.learner) for round_ in self.run.book.of(fragment)):
            self.rounds.lost_work.holds(member, fragment, odometer, tokens)
        else:
            member.account.advance(fragment, odometer - tokens, cause, self.run.book_loss)

    def _start_step(self, member: Member) -> int:
        """The step that a learner without a state of its own counts from, unless it follows the
        run's progress. A planned one has its own steps to do, and once more if it comes back to a
        syncer that has stayed for it; any other starts where the others are."""
        if member.learner in self.run.exits.begins_anew:
            self.run.exits.begins_anew.discard(member.learner)
            self.run.clock.furthest = 0  # that was the fit before
            return 0
        learners = self.run.config.learners
        planned = learners is not None and member.data_slot < learners
        is_first = member.generation == 1 and not member.join.continues
        if is_first and not self.run.start.rebuilt_ms and (planned or not self.run.started):
            return 0
        return self.run.clock.start_step(self.run.training)

    def _welcome(self, member: Member) -> None:
        run = self.run
        assert run.layout is not None
        hands_in = self._hands_in_initial(member.learner)
        fields = dict(
            learner=member.learner,
            number=member.join.number,
            generation=member.generation,
            epoch=run.epoch,
            run_id=run.run_id,
            config=run.config.to_dict(),
            fragments=run.layout.fragments,
            averaged=tuple(sorted(run.layout.averaged)),
            frozen=run.layout.frozen,
            buffers=run.layout.other_buffers(member.join.tensors),
            fingerprint=run.layout.fingerprint,
            send_initial=hands_in and not self._has_some_initial,
            initialized=run.initialized,
            clock=run.clock.value,
            offset=run.book.offset,
            next_round=run.book.next_round,
            merged_upto=tuple(member.account.merged_upto),
            data_slot=member.data_slot % run.config.num_data_slots,
            num_data_slots=run.config.num_data_slots,
            data_position=member.data_position,
            start_step=member.start_step,
            position=member.pace.begins_at,
            peer_address=member.peer_address,
            reload=member.reload,
            rollbacks=run.history.rollbacks
            if run.history.rollbacks or not run.start.rebuilt_ms
            else None,
            rolled_back_to=run.history.rolled_back_to,
            waits_for_room=needs_places_ahead(run),
            started=run.start.began_ms,
            first_started=run.start.first_ms,
            release=__version__,
            divides=run.divides,
            is_new_id=run.arrivals.joins[member.learner] == 1,
        )
        run.say(member.session, Welcome(**fields | member.welcome))
        if hands_in and self._has_some_initial:
            self._ask_for_initial(member, member.reported_s)

    # ------------------------------------------------------------------ ended

    def end(self, member: Member, state: str, cause: str, now: float) -> None:
        """End a generation: GONE (the learner said so) or LOST.

        Nothing is booked for a lost one: it may come back and contribute what it holds. Only when
        another process takes its id, or the run ends, is that lost (`dead`).
        """
        run = self.run
        if not member.live:
            return
        was_finishing = member.state == FINISHING
        member.state = state
        run.attendance.left(member, cause, now)
        if state == GONE and was_finishing:
            run.sizes.forget(member.learner)
        for given in run.book.early.values():  # no round takes what an ended generation sent ahead
            given.pop(member.learner, None)
        run.record_join(member)
        fields = dict(learner=member.learner, generation=member.generation, cause=cause)
        if state == GONE:
            member.account.ended = "unsent"
            if was_finishing:
                run.exits.finished.add(member.learner)
            run.write_row("leave", **fields)
        else:
            if cause == REVOKED:
                run.attendance.revoke(member.learner, now)
            elif cause not in ("re-attached", "taken over"):
                run.exits.lost_at[member.learner] = now
            run.write_row("dead", **fields)
        if self._hands_in_initial(member.learner):
            if state == LOST and self._has_some_initial:
                run.first_weights.heard_s = now  # it may come back with the rest
            else:
                self._ask_another_for_initial(now)

    # ------------------------------------------------------------------ version 0

    def _may_hand_in(self, member: Member) -> bool:
        """A run that is rebuilt from its learners, or that continues a training, must not begin
        with a newcomer's weights."""
        if member.join.step + member.join.start_step < self.run.first_step:
            return False
        allowed = self.run.start.weights_from
        return not allowed or member.join.weights_from in allowed

    def _hands_in_initial(self, learner: str | None) -> bool:
        return not self.run.initialized and self.run.first_weights.learner == learner

    @property
    def _has_some_initial(self) -> bool:
        return len(self.run.first_weights.missing) < len(self.run.versions)

    def takes_initial(self, member: Member, message: Initial, now: float) -> bool:
        """A fragment of version 0 has come; return whether it becomes part of the first weights."""
        run = self.run
        if run.initialized:
            return False
        if member.learner != run.first_weights.learner:
            if self._upload.is_overtaken_by(member, message, now):
                self.forget_initial(run.first_weights.learner)
                run.first_weights.learner = member.learner
                self._ask_for_initial(member, now)
            return False
        if is_new := message.fragment in run.first_weights.missing:
            # the learners of a rebuilt run have trained apart, so none could replace another
            others = [one for one in run.live if one is not member and not run.start.weights_from]
            self._upload.advanced(message, others, now)
        run.first_weights.heard_s = now
        return is_new

    def forget_initial(self, learner: str | None) -> None:
        """Drop what that learner has handed in so far: all of version 0 is of one process."""
        if self._hands_in_initial(learner):
            self.run.first_weights.missing = set(range(len(self.run.versions)))
            self._upload.restart()

    def _ask_another_for_initial(self, now: float) -> None:
        """The learner that was to hand in version 0 is gone."""
        run = self.run
        self.forget_initial(run.first_weights.learner)
        heir = next(filter(self._may_hand_in, run.live), None)
        run.first_weights.learner = None if heir is None else heir.learner
        if heir is not None:
            self._ask_for_initial(heir, now)

    def _ask_for_initial(self, holder: Member, now: float) -> None:
        run = self.run
        run.first_weights.heard_s = now
        missing = tuple(sorted(run.first_weights.missing))
        run.say(holder.session, SendInitial(generation=holder.generation, fragments=missing))

    @property
    def initial_deadline(self) -> float | None:
        """When version 0 is asked for again: nothing of it has come for longer than a fragment
        takes. None: nothing is awaited."""
        run = self.run
        if run.initialized or run.first_weights.learner is None or run.layout is None:
            return None
        connect_s = run.config.timeouts.connect
        fragment_s = self._upload.patience_s
        if run.members[run.first_weights.learner].live:
            return run.first_weights.heard_s + connect_s / 2 + fragment_s
        return run.first_weights.heard_s + min(connect_s, fragment_s)

    def repeat_initial(self, now: float) -> None:
        """Version 0 may have been lost on its way, or its learner has not come back."""
        run, deadline = self.run, self.initial_deadline
        if deadline is None or now < deadline or run.first_weights.learner is None:
            return
        if (holder := run.members[run.first_weights.learner]).live:
            if not self._has_some_initial:  # it may be busy with its hooks, and the next one ready
                able = [one for one in run.live if one is holder or self._may_hand_in(one)]
                holder = able[(able.index(holder) + 1) % len(able)]
                run.first_weights.learner = holder.learner
            self._ask_for_initial(holder, now)
        else:
            self._ask_another_for_initial(now)
