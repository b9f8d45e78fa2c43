"""How a run ends: finished learners hand in, last rounds merge that, a checkpoint holds it.

A learner that has done its last step is asked once more for each fragment. It stays until it holds
nothing that no merge has, and a checkpoint holds that merge. Without this, a run of 100 steps would
lose a tenth of its tokens at its end. When its next upload is overdue by `timeouts.flush` it may
go, and what it still holds is lost (`unsent`).

Fragments are asked for in the order of their rounds, as far as the syncer has room (`room.py`). A
learner that waits long for that, since rounds are rare or others pause, gets rounds of its own. The
others train on meanwhile, and get these versions after they have contributed what they did.
"""

from __future__ import annotations

from msgspec.structs import replace

from dd_lightning.errors import NO_QUORUM
from dd_lightning.protocol import holding
from dd_lightning.protocol.actions import MOVED, Done
from dd_lightning.protocol.bandwidth.participation import upload_bits
from dd_lightning.protocol.clock.last_merge import LastMerge
from dd_lightning.protocol.clock.progress import RunProgress
from dd_lightning.protocol.config import STAY_UNTIL_STOPPED_S
from dd_lightning.protocol.members import FINISHING, GONE, JOINING, Final, Member, median_step
from dd_lightning.protocol.messages import (
    BY_ITSELF,
    HELD,
    STOPPED_EARLY,
    Contributed,
    ContributionHeader,
    FinishNow,
    Nothing,
    Pull,
    Released,
)
from dd_lightning.protocol.room import is_small
from dd_lightning.protocol.rounds import Rounds
from dd_lightning.protocol.run_state import Round, RunState
from dd_lightning.protocol.saving.checkpoints import Checkpoints
from dd_lightning.protocol.schedule import Schedule
from dd_lightning.protocol.sites.planned import WAITING, PlannedLearners

ALREADY_FINISHED = "this learner has already finished its training in this run"
USUAL_TURNS = 4  # a learner may lose the work of so many of its turns at a run's end


class RunEnding:
    """Last contributions, release of learners, and the run's end."""

    def __init__(
        self,
        run: RunState,
        rounds: Rounds,
        schedule: Schedule,
        checkpoints: Checkpoints,
        progress: RunProgress | None = None,
    ) -> None:
        self.run, self.rounds, self.schedule, self.checkpoints = run, rounds, schedule, checkpoints
        self.progress = progress or RunProgress(run)
        self.last, self.planned = LastMerge(run, self.progress), PlannedLearners(run)
        self.resumed_s: float | None = None  # since when a resumed run waits for learners
        self.ending_s: float | None = None  # since when the end waits for the last checkpoint
        self.alone_s: float | None = None  # since when all learners but one are done
        self.short_s: float | None = None  # since when too few learners train for a budget
        self.decided: tuple[str, str] | None = None  # (status, reason) of the end
        self.over = False
        if run.config.algorithm.shares_clock and self._is_extended:
            run.exits.is_plan_done = False
            run.exits.finished.clear()

    @property
    def _is_extended(self) -> bool:
        """Whether a learner has made all its steps, and yet the run has more to train."""
        run, config = self.run, self.run.config
        has_steps_left = (config.max_steps or 0) > run.progress + config.algorithm.sync_every
        has_tokens_left = bool(config.budget_tokens) and config.algorithm.shares_clock
        return (
            run.exits.is_plan_done
            and not run.has_met_budget
            and (has_steps_left or has_tokens_left)
        )

    def is_short(self, member: Member) -> bool:
        """Return whether the learner's schedule is shorter than that of a resumed run, as if it
        were from before an extension. Its last step is then not the run's."""
        run, config = self.run, self.run.config
        if (
            not run.history.resumed
            or config.budget_tokens
            or not self.progress.speed.follows(member)
        ):
            return False
        return 0 < (member.given_steps or 0) < (config.max_steps or 0)

    def _expect_short_ones_back(self) -> None:
        run = self.run
        for learner in () if run.exits.is_plan_done else sorted(run.exits.finished):
            member = run.members.get(learner)
            if member is not None and member.state == GONE and self.is_short(member):
                run.exits.finished.remove(learner)
                self.checkpoints.request()  # the last one has it as finished
                run.warn_once(
                    f"short {learner}",
                    f"learner {learner} has ended at its max_steps={member.join.max_steps}, and "
                    f"the run goes on to step {run.config.max_steps}. Start it with that length",
                )

    def advance(self, now: float) -> None:
        """After every event, while the end is not decided."""
        if reason := self._budget_out_of_reach(now):
            self.run.warn_once("no quorum", reason)
            self.stop(reason)
            return
        self._expect_short_ones_back()
        self._tell_stragglers(now)
        self.progress.tell_the_end(now)
        for member in self.run.in_state(FINISHING):
            if self.run.recovery.is_under_way:
                member.handed_in_s = now
                continue
            if member.apart is not None and not member.has_handed_in:
                self._leave_out(member)
            if not member.has_handed_in and self.last.goes_without(member):
                self._leave_out(member)
                cause = "busy CPU" if self.run.links.cpu_limit(member) else "thin link"
                self.run.note(
                    f"the last merge does not wait for the {cause} of learner {member.learner}, "
                    "so the steps since its last uploads are not in the model"
                )
            self.rounds.offers.finished(member)
            self._ask(member, now)
            self._count_wait(member, now)
        if not self.run.recovery.is_under_way:
            self._open_last_rounds(now)
            self._release(now)

    def count_finished(self, now: float) -> None:
        """Let learners that have made their last step end the run, once it is known whose weights
        the run goes on with."""
        run = self.run
        for member in () if run.recovery.is_under_way else run.in_state(FINISHING):
            reason, member.finish_reason = member.finish_reason, None
            if reason is None:
                continue
            is_early = self.is_short(member) or self.progress.has_run_ahead(member)
            if reason != STOPPED_EARLY and not is_early:
                run.exits.is_plan_done = True
                self.progress.finished(member, now)

    # ------------------------------------------------------------------ last contributions

    def finish(self, member: Member, now: float) -> None:
        """The learner has done its last step."""
        member.handed_in_s = now
        member.finals = {fragment: Final() for fragment in range(len(self.run.versions))}
        is_needed = self.run.recovery.is_under_way or (member.apart and member.apart.is_richer)
        if member.is_after_end:
            self._leave_out(member)
        elif self.last.was_missed_by(member) and not is_needed:
            self._leave_out(member)
            if any(map(member.account.pending, member.finals)):
                self.run.warn_once(
                    f"missed {member.learner}",
                    f"learner {member.learner} was paused or disconnected during the run's last "
                    "merge, so its last steps are not in the model",
                )

    def _leave_out(self, member: Member) -> None:
        """Its last work is not merged. It gets the final weights instead."""
        self.rounds.offers.left_out(member)
        for fragment, final in member.finals.items():
            final.was_dropped, final.done = final.pull is not None and not final.done, True
            self.run.book.final_inbox.get(fragment, {}).pop(member.learner, None)
            if not member.apart and member.versions[fragment] != self.run.versions[fragment]:
                self.rounds.downloads.offer(member, fragment)

    def keeps_waiting(self, member: Member, now: float) -> bool:
        """Whether the finished learner waits for the others' part in the last merge, which has
        bounds of its own: `timeouts.flush` stands still meanwhile."""
        if member.state != FINISHING or member.released:
            return False
        if self.last.waits(now) or self.run.recovery.is_under_way:
            return True
        if not self.last.is_due or self._is_uploading(member):
            return False
        return any(map(self._is_uploading, self.run.in_state(FINISHING)))

    def is_to_stay(self, member: Member, now: float) -> bool:
        """Whether the learner's own wait of `timeouts.flush` is to begin anew."""
        is_under_way = member.state == FINISHING and now < self._upload_due_s(member)
        return member.waits_for_room or is_under_way or self.keeps_waiting(member, now)

    def _upload_due_s(self, member: Member) -> float:
        """Return by when the finished learner's link should have brought its next upload."""
        if not self._is_uploading(member):
            return member.handed_in_s
        return member.handed_in_s + self.run.links.upload_s(member)

    def _is_uploading(self, member: Member) -> bool:
        """Whether some of the finished learner's last work is still to arrive."""
        learner, rounds = member.learner, self.run.book.all()
        held = {one.fragment for one in rounds if one.holds(learner, member.generation)}
        return not member.released and any(
            member.account.pending(fragment) and not self._handed_in(learner, fragment)
            for fragment, final in member.finals.items()
            if not final.done and fragment not in held
        )

    @staticmethod
    def came(member: Member, header: ContributionHeader, now: float) -> None:
        """A contribution has come. For a finished learner `timeouts.flush` begins anew."""
        final = member.finals.get(header.fragment)
        if final is not None and (member.has_waited or not final.has_come):
            final.has_come, member.handed_in_s = header.final, now

    def _ask(self, member: Member, now: float) -> None:
        """Ask for each fragment that is in no open round of it and not yet handed in."""
        run, book = self.run, self.run.book
        step = median_step(run.live) or 0.0
        is_full = False  # for one fragment, and so for all after it
        for fragment in sorted(member.finals, key=book.next_number_of):
            final = member.finals[fragment]
            final.waits = False
            if final.done or self._handed_in(member.learner, fragment):
                continue
            if any(self._was_asked(member, final, r) for r in book.of(fragment)):
                final.waits = self._waits_for_round(member, fragment)
                continue  # even if it was struck off since: its answer may be on its way
            number = book.next_number_of(fragment)
            if run.config.algorithm.wait == "overlap" and fragment in book.open and is_small(run):
                number = book.open[fragment].number  # it has opened as this learner finished
            fresh = (
                final.pull is not None
                and final.pull.round == number
                and final.pull.base in (HELD, run.versions[fragment])
                and (final.pull.values or not final.needs_values)
            )
            patience = self.rounds.pull_timeout(member, step)
            if fresh and now < final.asked_s + patience:
                continue
            self.rounds.offers.review(member, fragment)
            bits = upload_bits(run, member, fragment)
            held = bits or holding.is_pulled_as_held(member, fragment)
            is_kept = bits or self.rounds.kept.will_keep(fragment, member.versions[fragment])
            pull = Pull(
                generation=member.generation,
                epoch=run.epoch,
                round=number,
                fragment=fragment,
                base=HELD if held else run.versions[fragment],
                merged_upto=member.account.merged_upto[fragment],
                final=True,
                values=final.needs_values or not is_kept,
                bits=bits,
            )
            before = final.pull
            is_repeat = before and before.round == number and before.values == pull.values
            if member.account.pending(fragment) and not is_repeat:
                has_place = self.rounds.room.has_place(member, number, pull.values)
                is_full = final.waits = is_full or not has_place
            if not final.waits:
                final.pull, final.asked_s = pull, now
                run.say(member.session, pull)

    def _waits_for_round(self, member: Member, fragment: int) -> bool:
        """Whether the fragment's open round holds an upload from before the learner's last step.
        There is room for the later steps only once that round is merged."""
        round_ = self.run.book.open.get(fragment)
        upload = round_.contributions.get(member.learner) if round_ else None
        return upload is not None and upload.header.odometer < member.account.odometer

    def _count_wait(self, member: Member, now: float) -> None:
        """`timeouts.flush` stands still for a learner that has sent all that it was asked for, and
        waits for room. That wait ends with the rounds, which have bounds of their own."""
        if self.keeps_waiting(member, now):
            member.handed_in_s = now
        if member.waits_for_room and now >= member.handed_in_s + self.run.config.timeouts.flush / 2:
            member.has_waited = True
            if not self.rounds.room.awaits(member):
                member.handed_in_s = now

    def contributed(self, member: Member, message: Contributed, now: float) -> bool:
        """It has answered a final pull before this word: if the answer is not here, it was lost.

        Returns:
            Whether it was asked again.
        """
        final, book = member.finals.get(message.fragment), self.run.book
        if final is None or final.pull is None or final.done:
            return False
        round_ = book.open.get(message.fragment)
        is_open = round_ is not None and round_.number == message.round
        if (
            final.pull.key != (message.epoch, message.round)
            or self._handed_in(member.learner, message.fragment)
            or (is_open and round_.involves(member.learner))
            or not (is_open or message.round >= book.next_round)
        ):
            return False
        final.pull, final.asked_s = replace(final.pull, lost=message.times), now
        self.run.say(member.session, final.pull)
        return True

    def _handed_in(self, learner: str, fragment: int) -> bool:
        """Whether a contribution of it waits for a round of that fragment to open: a final, or one
        that it made unasked, ahead of us."""
        run = self.run
        return learner in run.book.final_inbox.get(fragment, {}) or any(
            learner in held and run.book.fragment_of(number) == fragment
            for number, held in run.book.early.items()
        )

    def _anything_handed_in(self) -> bool:
        finishing = self.run.in_state(FINISHING)
        return any(self.run.book.final_inbox.values()) or any(
            member.learner in held for member in finishing for held in self.run.book.early.values()
        )

    @staticmethod
    def _was_asked(member: Member, final: Final, round_: Round) -> bool:
        """As one of the roster, or by a final pull before the round opened."""
        by_final_pull = final.pull is not None and final.pull.round == round_.number
        return by_final_pull or round_.was_asked(member.learner)

    def nothing(self, member: Member, message: Nothing) -> None:
        """It holds nothing of this fragment that no merge has."""
        final = member.finals.get(message.fragment)
        if final is None or final.pull is None or final.pull.round != message.round:
            return
        final.done = True
        member.account.saw(message.odometer)

    def _open_last_rounds(self, now: float) -> None:
        """Nobody is left to train, or a finished learner has waited long: merge what was handed in,
        in round order.

        A fragment for which nothing was handed in gets a cancelled round, so that numbers and
        fragment order go on without a gap."""
        run, book = self.run, self.run.book
        while self._anything_handed_in() and run.initialized:
            is_quiet, fragment = self._is_quiet(now), book.fragment_of(book.next_round)
            if not (is_quiet or self.rounds.room.is_clogged) or book.busy(fragment):
                return
            if any(self._is_to_come(member, fragment) for member in run.in_state(FINISHING)):
                return
            if not is_quiet and not book.due(run.clock.value):
                book.offset -= book.sync_every  # the next round takes over the time of this one
            if is_quiet:
                self.last.begin()
            round_ = self.rounds.open(now, [], last=True)
            self.rounds.close_if_ready(round_, now)

    def _is_quiet(self, now: float) -> bool:
        """Whether no more work is waited for."""
        if not self.last.is_due:
            return self.run.quiet(now)
        return not self.last.waits(now) and not (
            self._absent_since_resume() and self._awaits_known(now)
        )

    def _is_to_come(self, member: Member, fragment: int) -> bool:
        """Whether the last round of that fragment waits for this learner. Not if later fragments
        fill its room, as they are merged only after that round: its turn comes again."""
        final = member.finals[fragment]
        if final.done or member.released or self._handed_in(member.learner, fragment):
            return False
        return not final.waits or self.run.book.in_flight > 0

    # ------------------------------------------------------------------ release

    def _release(self, now: float) -> None:
        """Let go those whose work is merged and on disk, or who have waited `flush`."""
        run = self.run
        for member in run.in_state(FINISHING):
            if member.released:
                continue
            flushed = now >= self._upload_due_s(member) + run.config.timeouts.flush
            is_merged = member.has_handed_in and (
                not self.last.is_due or self.last.is_complete(now)
            )
            safe = is_merged and not self.checkpoints.request_for(member.learner)
            if safe and self.last.is_due and not self._can_get_final_weights(member):
                run.note(
                    f"learner {member.learner} ends with its own weights, since the final ones "
                    "would take long over its link. Use `load_global` or `dd-lightning export`"
                )
            elif safe and self.last.is_due:  # it leaves with the final weights
                safe = member.has_final_weights = self._has_all_versions(member)
            if safe or flushed:
                member.released = True
                self._name_lost_work(member)
                self.say_released(member)

    def _name_lost_work(self, member: Member) -> None:
        """Warn if some fragment lacks more of the learner's last steps than is usual."""
        run, steps = self.run, max(map(member.unmerged_steps, member.finals), default=0)
        turn = run.config.algorithm.sync_every / run.links.of(member).up.allowance.share
        if steps > USUAL_TURNS * turn * run.links.stretch:
            member.lost_steps = steps
            run.warn_once(
                f"lost work {member.learner}",
                f"the last {steps} steps of learner {member.learner} are missing in some or all "
                "fragments: they came too late, or not within timeouts.flush",
            )

    def _can_get_final_weights(self, member: Member) -> bool:
        downloads = self.rounds.downloads
        links = self.run.links
        return not links.is_thin(links.of(member).down) and not any(
            final.was_dropped or downloads.copies.is_coarse(member, fragment)
            for fragment, final in member.finals.items()
        )

    def _has_all_versions(self, member: Member) -> bool:
        return not member.apart and all(
            version in (member.versions[fragment], member.outbox.arrived.get(fragment))
            for fragment, version in enumerate(self.run.versions)
        )

    def say_released(self, member: Member) -> None:
        """Tell the learner that it may go."""
        together, lost = member.has_final_weights, member.lost_steps
        released = Released(generation=member.generation, together=together, lost_steps=lost)
        is_exact = self._can_get_final_weights(member) and not member.apart
        if member.finals and not (released.together or is_exact):
            released = replace(released, lacks=tuple(self.run.versions))
        self.run.say(member.session, released)

    def _may_be_cut_off(self, member: Member) -> bool:
        """Whether `timeouts.finish` applies: not to a loop that ends with the run or by itself.
        Where no learner has said how long it is, all are taken to end by themselves."""
        if not self.run.config.algorithm.shares_clock:
            return True
        end = self.progress.end
        if end is None or end.max_steps is None:
            return False
        planned = self.run.config.max_steps or self.run.steps_planned
        if self.progress.speed.follows(member) and member.join.max_steps == planned:
            return False  # the others had fewer steps than the run
        return member.bound != BY_ITSELF and not self.progress.ends(member)

    def _tell_stragglers(self, now: float) -> None:
        """The last learner still training gets `timeouts.finish`; a met budget ends everyone."""
        run = self.run
        busy = [m for m in run.live if m.state != FINISHING]
        self.tell([m for m in busy if m.is_after_end], ALREADY_FINISHED)
        alone = len(busy) == 1 and run.exits.is_plan_done and not run.expects_rejoin(now)
        if not alone or not self._may_be_cut_off(busy[0]):
            self.alone_s = None
        elif self.alone_s is None:
            self.alone_s = now
        if run.has_met_budget:
            # one that has just joined makes its first step, which shows that its restart worked
            patience_s = run.config.timeouts.finish
            told = [m for m in busy if m.state != JOINING or now >= m.joined_s + patience_s]
            self.tell(told, f"budget.tokens={run.config.budget_tokens} merged")
        elif self.alone_s is not None and now >= self.alone_s + run.config.timeouts.finish:
            run.warn_once(
                f"cut off {busy[0].learner}",
                f"learner {busy[0].learner} is stopped at step {busy[0].own_steps} of "
                f"{busy[0].join.max_steps or 'an unknown number'}: all others finished "
                f"timeouts.finish = {run.config.timeouts.finish:g} s ago. Raise that, or give all "
                "the same max_steps under algorithm.clock=run.",
            )
            self.tell(busy, "every other learner has finished")

    def tell(self, members: list[Member], reason: str) -> None:
        """Tell them to stop training at the next boundary."""
        for member in members:
            if not member.told_to_finish:
                member.told_to_finish = reason
                self.run.say(member.session, FinishNow(generation=member.generation, reason=reason))

    # ------------------------------------------------------------------ the end

    def _budget_out_of_reach(self, now: float) -> str:
        """Return why the run stops, or "". Without a quorum that is waited for nothing is merged,
        so learners that follow a budget of merged tokens would train for ever."""
        run, config = self.run, self.run.config
        if config.budget_tokens is None or config.algorithm.on_lost_quorum != "wait":
            return ""
        count, follows = len(run.live), any(map(self.progress.speed.follows, run.live))
        if count >= config.quorum or not follows or run.has_met_budget:
            self.short_s = None
            return ""
        self.short_s = now if self.short_s is None else self.short_s
        patience_s = max(config.timeouts.queue_s, config.timeouts.rejoin, config.timeouts.start)
        if now < self.short_s + patience_s:
            return ""
        return (
            f"{NO_QUORUM}: for {patience_s:g} s it has had fewer learners than "
            f"algorithm.quorum={config.quorum}, and algorithm.on_lost_quorum is wait. Resume it "
            "with enough learners, and raise timeouts.queue if they need longer to start"
        )

    def stop(self, reason: str) -> None:
        """End now: everyone is told and let go, open rounds are given up, then a checkpoint."""
        run = self.run
        if run.exits.rests_since_s is not None or (run.exits.finished and not run.live):
            self.decided = self.decided or self._outcome()  # who is missing does not come back
        self.tell(run.live, reason)
        for member in run.live:
            member.released = True
            run.say(member.session, Released(generation=member.generation, stopped=True))
        for round_ in list(run.book.open.values()):
            round_.unanswered.clear()
            round_.contributions.clear()
            round_.finals.clear()
            self.rounds.close_if_ready(round_, 0.0)
        self.decided = self.decided or ("interrupted", reason)

    def move(self, reason: str) -> None:
        """The syncer goes on elsewhere: merge no more, and write a checkpoint. Nobody is told:
        learners train on, and hand in their work to the next start."""
        if self.decided is None:
            self.decided = (MOVED, reason)
            self.rounds.pause_merges()

    @property
    def is_moving(self) -> bool:
        """The run goes on, with another start of the syncer."""
        return self.decided is not None and self.decided[0] == MOVED

    def end(self, now: float) -> None:
        """Decide and carry out the end of the run."""
        run = self.run
        if self.over:
            return
        self.decided = self.decided or self._decide(now)
        if self.decided is None or self._waits_for_checkpoint(now):
            return
        if self.rounds.merges_out:
            return
        self.over = True
        self.rounds.refused.close()
        if not self.is_moving:
            self._close_accounts()
            run.shortfalls.went_on()
        status, reason = self.decided
        run.end_problem(WAITING)
        if not self.is_moving and (never_came := self.planned.never_came):
            if status == "interrupted":  # they may still come after a resume
                run.note(never_came)
            else:
                run.warn_once("never came", never_came)
            reason += f"; {never_came}"
        if status == "finished" and (shortfall := self.planned.say_shortfall()):
            reason += f"; {shortfall}"
            status = "failed" if self.planned.lacks_most_training else status
        run.actions.append(Done(status, reason))

    def _close_accounts(self) -> None:
        run = self.run
        for account in run.tokens.accounts.values():
            if not account.closed:
                account.ended = account.ended or "dead"
                account.close(run.book_loss)
        for learner in sorted({account.learner for account in run.tokens.accounts.values()}):
            run.write_row("ledger", learner=learner, fragments=run.ledger(learner))

    def _decide(self, now: float) -> tuple[str, str] | None:
        """How the run ends, once it is over."""
        run = self.run
        if not run.arrivals.ever_joined:
            return self._nobody_came_back(now)
        if run.live or self.planned.are_awaited(now) or run.recovery.awaited:
            return None
        if run.expects_rejoin(now) or self._awaits_known(now) or self.planned.may_hold_work(now):
            return None
        if now < run.exits.revoked_s + run.config.timeouts.resume and not run.exits.is_plan_done:
            return None  # an operator may be replacing the key of the last learner
        if now < self.schedule.first_joins_by():
            run.note_once(
                f"every learner that came has finished; {len(run.arrivals.slots)} of "
                f"{self.schedule.planned_learners} have joined. The run waits for the others until "
                f"timeouts.start = {run.config.timeouts.start:g} s after the first began to train",
            )
            return None
        if run.book.in_flight or any(run.book.final_inbox.values()):
            return None
        return None if self._stays(now) else self._outcome()

    def _awaits_known(self, now: float) -> bool:
        """Whether learners that took part before the syncer was resumed may still come back."""
        run = self.run
        if run.history.restored_training is None:
            return False
        missing = self._absent_since_resume()
        return bool(missing or not run.started) and now < self.schedule.reanchor_by(now)

    def _absent_since_resume(self) -> set[str]:
        run = self.run
        return (
            run.arrivals.slots.keys() - run.exits.finished - run.members.keys() - run.exits.revoked
        )

    def _outcome(self) -> tuple[str, str]:
        """Of a run that nobody trains."""
        if self.run.is_cut_off:
            return "failed", "all that trained were lost at once; resume the run to let them go on"
        given_up = [m for m in self.run.members.values() if m.released and not m.has_handed_in]
        if self.run.exits.finished and given_up and not self.run.merges:
            return "failed", (
                "no upload came in time to be merged, so the model is untrained. Look at the "
                "learners' links; if they are only slow, raise timeouts.round and timeouts.flush"
            )
        if self.run.exits.finished:
            return "finished", "every learner has finished"
        if self.run.health.are_all_kept_out:
            return "failed", "every learner is kept out"
        if any(m.state == "gone" for m in self.run.members.values()):
            return "interrupted", "every learner has left"
        return "failed", "every learner is lost"

    def _stays(self, now: float) -> bool:
        """Whether more learners may come: a second `fit`, or one that was interrupted."""
        run, patience_s = self.run, self.run.config.timeouts.stay
        if run.exits.rests_since_s is None:
            run.exits.rests_since_s = now
            if patience_s not in (0, STAY_UNTIL_STOPPED_S):
                is_long = patience_s > STAY_UNTIL_STOPPED_S
                limit = f"{patience_s / 86400:g} days" if is_long else f"{patience_s:g} s"
                run.note(
                    f"{self._outcome()[1]}. The syncer waits up to {limit} for another `fit`, "
                    "but a launcher stops it as soon as all scripts have exited"
                )
        return now < run.exits.rests_since_s + patience_s

    def _waits_for_checkpoint(self, now: float) -> bool:
        """Whether the last one is still to come. It is given up after `timeouts.flush` without
        progress: what was merged since the one before it is lost then, and the run has failed."""
        run = self.run
        if self.ending_s is None:  # the disk may have room again, so its back-off is cut short
            self.ending_s = self.checkpoints.write.retry_s = now
        self.ending_s = max(self.ending_s, self.checkpoints.write.moved_s)
        within_s = self.checkpoints.last_write_s(run.config.timeouts.flush)
        if not self.checkpoints.request_last():
            return False
        if now < self.ending_s + within_s:
            return True
        self.decided = (
            "failed",
            f"the last checkpoint is not on the disk {within_s:g} s after the end (timeouts.flush, "
            f"or three times the longest write so far); the one before it stands, with "
            f"{max(0, self.checkpoints.saved_merges)} of {run.merges} merges",
        )
        return False

    def _nobody_came_back(self, now: float) -> tuple[str, str] | None:
        """How a resumed run ends that no learner joins; None: it may still come. Nothing is lost by
        it: the checkpoint stands, and the run can be resumed again."""
        run, timeouts = self.run, self.run.config.timeouts
        if not run.history.resumed:
            return None
        if self.resumed_s is None:
            self.resumed_s = now
        all_done = bool(run.arrivals.slots) and set(run.arrivals.slots) <= run.exits.finished
        if now < self.resumed_s + (self._last_words_s if all_done else timeouts.resume):
            return None
        if all_done:
            return "finished", "every learner had finished before the syncer was resumed"
        if self.planned.are_awaited(now, self.resumed_s):
            return None
        return (
            "failed",
            f"no learner has come back within timeouts.resume = {timeouts.resume:g} s; start "
            "learners, then resume again",
        )

    @property
    def _last_words_s(self) -> float:
        """How long a resumed run waits although all of its learners had finished.

        Those that wait to be released are back soon. New processes come if the syncer stays for
        them or the run was made longer, and may first be queued or build a large model.
        """
        timeouts = self.run.config.timeouts
        soon_s = min(timeouts.rejoin, timeouts.reanchor)
        return max(soon_s, timeouts.stay, timeouts.resume if self._is_extended else 0.0)

    def deadlines(self, now: float) -> list[float]:
        """When something here falls due."""
        run, timeouts = self.run, self.run.config.timeouts
        step = median_step(run.live) or 0.0
        times = [max(run.exits.lost_at.values()) + run.rejoin_s] if run.exits.lost_at else []
        times += [self.schedule.first_joins_by(), run.exits.revoked_s + timeouts.resume]
        if run.history.restored_training is not None:
            times.append(self.schedule.reanchor_by(now))
        times += [self.planned.until_s, self.planned.unheard_until_s]
        if self.alone_s is not None:
            times.append(self.alone_s + timeouts.finish)
        if self.resumed_s is not None and not run.arrivals.ever_joined:
            times += [self.resumed_s + self._last_words_s, self.resumed_s + timeouts.resume]
        if self.ending_s is not None:
            times.append(self.ending_s + self.checkpoints.last_write_s(timeouts.flush))
        if run.exits.rests_since_s is not None:
            times.append(run.exits.rests_since_s + timeouts.stay)
        for member in run.in_state(FINISHING):
            times.append(member.handed_in_s + timeouts.flush / 2)
            times.append(self._upload_due_s(member) + timeouts.flush)
            for final in member.finals.values():
                if not final.done and final.pull is not None:
                    times.append(final.asked_s + self.rounds.pull_timeout(member, step))
        return times
