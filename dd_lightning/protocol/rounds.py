"""Rounds: whom one asks, which contributions count, and when it closes.

A round merges one fragment. The learners that train when it opens (`schedule.py`) are its roster,
and each is asked (a `Pull`). Once the quorum has contributed a grace window runs for the others.
Then the round closes, and the driver merges. `intake.py` checks what arrives, and `results.py`
books the new version. `README.md` beside this package has the rules.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

from dd_lightning.protocol import holding
from dd_lightning.protocol.actions import DownloadPlan, Merge
from dd_lightning.protocol.bandwidth import participation
from dd_lightning.protocol.bandwidth.head_start import (
    answers_at,
    asked_at,
    head_start_s,
    longest_answer_s,
    slow_ones,
)
from dd_lightning.protocol.defaults.merge_choice import MergeChoice
from dd_lightning.protocol.delivery.downloads import Downloads
from dd_lightning.protocol.delivery.kept_versions import KeptVersions
from dd_lightning.protocol.delivery.offers import Offers
from dd_lightning.protocol.lineage import OUTDATED
from dd_lightning.protocol.members import PAUSED, TRAINING, Member, median_step
from dd_lightning.protocol.merges.lost_work import LostWork
from dd_lightning.protocol.merges.round_rows import record_contribution
from dd_lightning.protocol.messages import (
    HELD,
    Closed,
    Contribution,
    ContributionHeader,
    Pull,
    RoundKey,
    Verdict,
)
from dd_lightning.protocol.room import Room
from dd_lightning.protocol.run_state import RefusalRows, Round, RunState, SentPull
from dd_lightning.protocol.safeguards.guard import FAULTS

MANY_CANCELLED = 6  # rounds in a row, after which the operator is told; or one of each fragment
PATIENCE = 3.0  # a round waits so many times as long as an answer usually takes
MOST_DOUBLED = 3  # times, for a member that was not waited for long enough
MOST_ROWS = 60  # `contribution` rows of one learner and reason in a minute


class Rounds:
    """The rounds of one epoch. Losing any message costs time only. Work that comes too late for a
    round stays with its learner, which loses it when it next applies that fragment (`absent`)."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.room = Room(run)
        self.downloads = Downloads(run)
        self.kept = KeptVersions(run, self.downloads)
        self.offers = Offers(run, self.downloads)
        self.choice = MergeChoice(run)
        self.refused = RefusalRows(run, MOST_ROWS)
        self.merges_out = 0  # handed to the driver and not reported yet
        self.cancelled = 0  # in a row
        self.deferred: set[int] = set()  # fragments in which the guard waits for a comparison
        self.paused = False  # closed rounds are not merged before a checkpoint is handed out
        self.paused_merges: list[Merge] = []
        self.quorum_times: dict[tuple[int, int], float | None] = {}  # of recent rounds
        self.missed_pulls: dict[RoundKey, dict[str, SentPull]] = {}  # of the same, by learner
        self.lost_work = LostWork(run)
        # `Round.clock` of each fragment's last merge. A resumed run counts from its checkpoint,
        # since its learners train while the first round waits for the others.
        self.merged_at = dict.fromkeys(range(len(run.versions)), run.clock.value)
        self.in_turn: set[int] = set()  # the fragments whose last merge was an ordinary one
        self._steps_s = (math.inf, 0.0)  # the fastest step and the head start, at the last opening

    # ------------------------------------------------------------------ whom a round asks

    def open(self, now: float, asked: Sequence[Member], last: bool = False) -> Round:
        """Open the next round, and ask those of these members whose turn it is."""
        run, number = self.run, self.run.book.next_round
        run.book.next_round += 1
        fragment = run.book.fragment_of(number)
        # the same head start whoever has a turn, so that the others' merges keep their distance
        answers_s = answers_at(run, asked, now)
        for member in asked:
            self.offers.review(member, fragment)
        asked = participation.roster(run, asked, number, now)
        for member in run.training:
            if member.apart is not None and fragment in member.apart.to_hand_in:
                member.apart.to_hand_in.remove(fragment)
                member.apart.has_handed_in = not member.apart.to_hand_in
        round_ = self.begin(number, now, roster=[member.learner for member in asked], last=last)
        bits = {one.learner: participation.upload_bits(run, one, fragment) for one in asked}
        round_.bits = {learner: count for learner, count in bits.items() if count}
        ready = [member for member in asked if not self._must_download(member, fragment)]
        if round_.bits and (others := [one for one in ready if not bits[one.learner]]):
            round_.others_by_s = answers_s + longest_answer_s(run, others)
        if run.links.adapts:
            round_.small = run.sizes.small
        if holders := {member.learner for member in asked if self._is_awaited(member, fragment)}:
            round_.small = frozenset(round_.roster) - holders
        round_.grace_from_s = answers_s if answers_s > now else None
        for member in asked:
            if (at_s := asked_at(run, member, answers_s)) <= now:
                self.ask(round_, member, now)
            else:
                round_.unanswered[member.learner] = SentPull(
                    member.generation, at_s, at_s, is_deferred=True
                )
        for held in run.book.final_inbox.pop(fragment, {}).values():
            if self._is_still_new(held):
                round_.finals[held.learner] = held
        for learner, held in run.book.early.pop(number, {}).items():
            member = run.members.get(learner)
            if member is None or not member.live or member.generation != held.header.generation:
                continue
            if learner not in round_.finals and self._is_still_new(held):
                self.accept(round_, member, held, now)
            else:
                round_.void.append(learner)
        for learner in round_.void:  # it has nothing else for this round
            self.strike(round_, learner, now)
        self._strike_those_ahead(round_, now)
        if not (asked or last):
            self.close_if_ready(round_, now)
        return round_

    def begin(
        self,
        number: int,
        now: float,
        *,
        roster: Sequence[str] = (),
        awaiting: Sequence[str] = (),
        last: bool = False,
    ) -> Round:
        """The round takes contributions from now on; it asks nobody yet."""
        run = self.run
        fragment, learners = run.book.fragment_of(number), [*roster, *awaiting]
        assert not run.book.busy(fragment)
        training = run.in_state(TRAINING)
        fastest_s = min(filter(None, (one.steps.value for one in training)), default=math.inf)
        self._steps_s = (fastest_s, head_start_s(run, training))
        round_ = run.book.open[fragment] = Round(
            run.epoch,
            number,
            fragment,
            now,
            max(run.config.quorum, min(2, len(learners)) if self.deferred else 1),
            last=last,
            degrade=run.config.algorithm.on_lost_quorum == "degrade",
            roster=tuple(roster),
            awaiting=set(awaiting),
            clock=run.clock.value,
        )
        self.record_open(round_, learners)
        return round_

    def ask(self, round_: Round, member: Member, now: float, since_s: float | None = None) -> None:
        """Ask a member for its contribution; `since_s`: it counts as asked since then."""
        first_s = now if since_s is None else since_s
        round_.unanswered[member.learner] = SentPull(member.generation, first_s, now)
        if not self._is_early(round_.number, member):
            self.send_pull(round_, member)

    def lacks_base(self, member: Member, fragment: int) -> bool:
        """Whether it is to contribute what it holds, and no difference from that can be merged."""
        return holding.is_pulled_as_held(member, fragment) and not self.kept.keeps(
            fragment, member.versions[fragment]
        )

    def _is_awaited(self, member: Member, fragment: int) -> bool:
        """Whether a round waits for the learner: it has over a round's steps on top of a commit, or
        this is the last chance for the work of its outage, and its link is not thin."""
        if member.apart is not None and fragment in member.apart.was_late_in:
            return not self.run.links.part(member).takes_turns
        is_on_commit = self.run.lineage.is_commit(fragment, member.versions[fragment])
        steps = member.unmerged_steps(fragment) if is_on_commit else 0
        return steps > self.run.config.algorithm.sync_every

    def _must_download(self, member: Member, fragment: int) -> bool:
        """Whether the member's weights are so old that it answers only once it has new ones."""
        is_stale = self.run.links.is_stale(member, fragment)
        return is_stale and not holding.is_pulled_as_held(member, fragment)

    def _is_early(self, number: int, member: Member) -> bool:
        """Whether the member's contribution to that round has come before the round opened."""
        held = self.run.book.early.get(number, {}).get(member.learner)
        return held is not None and held.header.generation == member.generation

    def send_pull(self, round_: Round, member: Member, lost: int = 0) -> None:
        """Sends nothing while the answer has no place; `tick` tries again. `lost`: as in `Pull`."""
        fragment = round_.fragment
        values = (member.learner, member.generation) in round_.needs_values
        bits = round_.bits.get(member.learner, 0)
        held = bits or (holding.is_pulled_as_held(member, fragment) and not values)
        pull = Pull(
            generation=member.generation,
            epoch=round_.epoch,
            round=round_.number,
            fragment=fragment,
            base=HELD if held else self.run.versions[fragment],
            merged_upto=member.account.merged_upto[fragment],
            values=not bits and (values or self.lacks_base(member, fragment)),
            lost=lost,
            pace=self._pace_of(member),
            bits=bits,
        )
        if not held:
            self.downloads.provide_base(member, fragment)
        if self.room.promise(round_, member, pull.values):
            self.run.say(member.session, pull)

    def _pace_of(self, member: Member) -> int:
        """For how many of the fastest learner's steps pulls may reach this one at once."""
        fastest_s, lead_s = self._steps_s
        between_s = max(member.steps.value or 0.0, lead_s)
        steps = max(1.0, between_s / fastest_s) / min(1.0, self.run.links.stretch)
        return round(min(steps, len(self.run.versions)))

    def expect_back(self, member: Member, header: ContributionHeader, now: float) -> None:
        """Its connection was cut in that upload. It stays on the round's roster for a while, no
        longer than a silent one, so that only the rest has to travel."""
        run = self.run
        round_, timeouts = run.book.open.get(header.fragment), run.config.timeouts
        if round_ is None or round_.key != header.key or member.learner not in round_.unanswered:
            return
        wait_s = min(timeouts.rejoin, timeouts.lease)
        if any(one.learner not in round_.roster and not one.apart for one in run.training):
            # A learner that sits this round out cannot close it, and would wait with it.
            wait_s = min(wait_s, run.links.cycle_s)
        round_.unanswered[member.learner].back_by_s = now + wait_s

    def send_deferred(self, member: Member) -> None:
        """The learner has made its last step: there is no later moment to ask it at."""
        for round_ in self.run.book.open.values():
            if (asked := round_.unanswered.get(member.learner)) and asked.is_deferred:
                self.send_pull(round_, member)

    def ask_again(self, member: Member, now: float) -> None:
        """After a re-attach: what the learner was asked before may never have arrived."""
        member.first_round = self.run.book.next_round
        for round_ in list(self.run.book.open.values()):
            asked = round_.unanswered.get(member.learner)
            if asked is None:
                continue
            if asked.back_by_s < math.inf and not member.join.continues:
                self.strike(round_, member.learner, now)  # a new process has no rest to send
            elif member.apart and member.learner not in round_.bits:
                self.strike(round_, member.learner, now)  # `_may_enter` would leave its answer out
            else:
                asked.generation, asked.sent_s, asked.back_by_s = member.generation, now, math.inf
                is_late = participation.has_late_work(self.run, member, round_.fragment)
                bits = participation.upload_bits(self.run, member, round_.fragment)
                if is_late and bits:  # it will not get the version that the first pull named
                    round_.bits.setdefault(member.learner, bits)
                self.send_pull(round_, member)

    def _strike_those_ahead(self, round_: Round, now: float) -> None:
        """`wait: overlap`: a learner that has contributed to a later round of this fragment answers
        no pull of this one. It stands still until that later round closes, which cannot open before
        this one has: without this, everybody would wait for `timeouts.round`."""
        for number, given in list(self.run.book.early.items()):
            if self.run.book.fragment_of(number) != round_.fragment:
                continue
            for learner, held in given.items():
                asked = round_.unanswered.get(learner)
                if asked is not None and asked.generation == held.header.generation:
                    self.strike(round_, learner, now)

    # ------------------------------------------------------------------ a contribution has come

    def accept(self, round_: Round, member: Member, held: Contribution, now: float) -> None:
        """It counts for this round; a difference without a base here is asked for as values."""
        header = held.header
        assert isinstance(header, ContributionHeader)
        if not self._may_enter(held):
            self._drop_outdated(held)
            if member.learner in round_.bits and not header.bits:
                # In weights from a file, it cannot tell its own work from their version. Without a
                # new version it would answer the same way in every round.
                self.downloads.provide_base(member, round_.fragment)
            self.strike(round_, member.learner, now)
            return
        if self._needs_values(header):
            round_.needs_values.add((member.learner, member.generation))
            self.send_pull(round_, member)
            return
        asked = round_.unanswered.pop(member.learner, None)
        struck = round_.struck.pop(member.learner, None)
        if struck and struck.generation == header.generation and not header.final:
            asked = asked or struck  # a link that has collapsed may give no other measurement
        self.time_answer(member, asked, header, now)
        if round_.quorum_s is not None:
            member.lateness.add(now - round_.quorum_s)
        target = round_.finals if header.final else round_.contributions
        target[member.learner] = held
        self.offers.exchanged(member, round_.fragment)
        member.given_up = 0
        self.close_if_ready(round_, now)

    def _may_enter(self, held: Contribution) -> bool:
        """Whether it is on the run's line. A learner that is apart brings only its own work."""
        run, header = self.run, held.work
        if run.lineage.is_replaced(header.fragment, header.base):
            return False
        if run.members[held.learner].apart and not header.bits:
            return False
        return run.lineage.admits(header.fragment, run.lineage.uploaded(held))

    def _drop_outdated(self, held: Contribution) -> None:
        """Leave out weights that are not on the run's line (`lineage.py`).

        A finished learner holds back newer versions while its last upload may be merged. The
        verdict lets it apply them, so that it hands in whatever work is left on top of them.
        """
        member, header = self.run.members[held.learner], held.header
        record_contribution(self.run, held, "late")
        if member.generation == header.generation:
            self.say_closed(member, header.fragment, header.key)
            if header.fragment in member.finals:
                self.say_verdict(member, header, OUTDATED)
                self.downloads.provide_base(member, header.fragment)

    def time_answer(
        self, member: Member, asked: SentPull | None, header: ContributionHeader, now: float
    ) -> None:
        if asked is not None and not header.unasked:
            asked_s, (step, stepped_s) = max(asked.first_s, asked.placed_s), asked.repeated_after
            # If the copy is newer than an answer to the first pull can be, that pull was lost, and
            # the time since then says nothing about the link's speed.
            if header.step <= step or stepped_s <= asked_s + header.boundary_wait_s + member.rtt_s:
                self.run.links.uploaded(member, header, asked_s, now)
            member.rho.append(max(0.0, now - asked.first_s - header.boundary_wait_s))
            while len(member.rho) > 4 * len(self.run.versions):
                member.rho.popleft()

    def _needs_values(self, header: ContributionHeader) -> bool:
        """Whether it is a difference from a version that the syncer has no longer."""
        needs_base = header.payload.kind == "delta" and not header.bits
        return needs_base and not self.kept.keeps(header.fragment, header.base)

    def _is_still_new(self, held: Contribution) -> bool:
        """Whether an early contribution still holds only unmerged tokens; else it is late."""
        header = held.header
        if not self._may_enter(held):
            self._drop_outdated(held)
            return False
        account = self.run.tokens.accounts[held.incarnation]
        if account.closed or account.overlaps(header.fragment, header.odometer, header.tokens):
            record_contribution(self.run, held, "late")
            return False
        return True

    def say_closed(self, member: Member, fragment: int, key: RoundKey) -> None:
        closed = Closed(generation=member.generation, fragment=fragment, round=key)
        self.run.say(member.session, closed)

    def say_verdict(self, member: Member, header: ContributionHeader, reason: str) -> None:
        verdict = Verdict(
            generation=member.generation,
            epoch=header.epoch,
            round=header.round,
            fragment=header.fragment,
            reason=reason,
            reload=reason in FAULTS,
            reloads=header.reloads,
        )
        self.run.say(member.session, verdict)

    # ------------------------------------------------------------------ when a round closes

    def strike(self, round_: Round, learner: str, now: float) -> None:
        """The round goes on without that learner."""
        if (asked := round_.unanswered.pop(learner, None)) is not None:
            if not asked.is_deferred:
                round_.struck[learner] = asked
            self.close_if_ready(round_, now)

    def strike_from_all(self, member: Member, now: float) -> None:
        """The member trains no longer: open rounds stop waiting for it, and keep what it has
        contributed. A round that expects the rest of its upload waits on."""
        for round_ in list(self.run.book.open.values()):
            asked = round_.unanswered.get(member.learner)
            if asked is not None and not now < asked.back_by_s < math.inf:
                self.strike(round_, member.learner, now)

    def close_if_ready(self, round_: Round, now: float) -> None:
        """Has it reached its quorum, is everybody in, or is nobody left?

        The grace window itself ends in `tick` only, so that all that arrives at one instant counts
        (a window may be 0).
        """
        if round_.closed_s is not None or round_.fragment not in self.run.book.open:
            return
        if round_.empty or round_.unreachable:
            self._cancel(round_, now)
        elif round_.has_quorum:
            if round_.quorum_s is None:
                self._begin_grace(round_, now)
            if round_.complete:
                self._close(round_, now)

    def _cancel(self, round_: Round, now: float) -> None:
        del self.run.book.open[round_.fragment]
        self.record_cancelled(round_)
        self._remember(round_, round_.struck | round_.unanswered, now)
        for learner in (*round_.unanswered, *round_.contributions):  # they may be waiting
            self.say_closed(self.run.members[learner], round_.fragment, round_.key)
        self.lost_work.book()

    def _begin_grace(self, round_: Round, now: float) -> None:
        """The quorum has been reached: how long the others have is decided here."""
        run = self.run
        round_.quorum_s = now
        contributors = [run.members[learner] for learner in round_.contributions]
        for member in contributors:
            member.lateness.add(0.0)
        if not round_.last:
            run.grace.quorum.add(now - round_.opened_s)
        steps = [member.steps.value for member in contributors]
        fastest = min((value for value in steps if value is not None), default=None)
        step_s = median_step(run.training)
        missing = [run.members[one].lateness for one in round_.unanswered]
        bounds = [run.grace.bound_of(lateness, step_s or 0.0) for lateness in missing]
        if slow_ones(run, [run.members[one] for one in round_.unanswered if one in round_.bits]):
            bounds.append(run.links.step_s)  # a head start is exact only to a step
        round_.grace_s = run.grace.window(fastest, step_s, bounds)

    def _close(self, round_: Round, now: float) -> None:
        """It takes no more, and is merged: now, or after the checkpoint that waits for a pause."""
        run = self.run
        if run.is_held_back(round_):
            return
        for held in round_.ordered():
            if not run.lineage.admits(round_.fragment, run.lineage.uploaded(held)):
                self._take_out(round_, held)
        run.book.close(round_, now)
        if round_.quorum_s is not None and not round_.last:
            run.grace.spent.add(now - round_.quorum_s)
        self._remember(round_, dict(round_.unanswered), now)
        for learner in round_.unanswered:
            if standing := run.members[learner].apart:
                standing.hand_in_again(round_.fragment)
            run.members[learner].lateness.miss()
            run.links.was_late(run.members[learner], 0.0, now)
            self.say_closed(run.members[learner], round_.fragment, round_.key)
        merge = Merge(
            round_.epoch,
            round_.number,
            round_.fragment,
            (run.epoch, run.versions[round_.fragment][1] + 1),
            round_.ordered(),
            reanchor=False,
            can_defer=len(run.in_state(TRAINING, PAUSED)) > 1,
            rule=self.choice.rule(),
            downloads=self._plan_downloads(round_, now),
            stretch=self._stretch(round_),
        )
        self.hand_out([merge])

    def hand_out(self, merges: Sequence[Merge]) -> None:
        """Give these merges to the driver, with no checkpoint between them."""
        if self.paused:
            self.paused_merges += merges
        else:
            self.merges_out += len(merges)
            self.run.actions.extend(merges)

    def cancel_all(self, now: float) -> None:
        """Before a pass: end the open rounds, and drop the uploads that wait for later ones."""
        book = self.run.book
        for round_ in list(book.open.values()):
            for held in round_.finals.values():
                self._drop_outdated(held)
            self._cancel(round_, now)
        for waiting in (book.early, book.final_inbox):
            for held in [held for given in waiting.values() for held in given.values()]:
                self._drop_outdated(held)
            waiting.clear()
        self.cancelled = 0

    def _remember(self, round_: Round, missed: dict[str, SentPull], now: float) -> None:
        """Keep what is needed to time the uploads that come after the round is over.

        A pull is kept for as long as its answer may be under way, however many rounds that takes.
        """
        run = self.run
        self.quorum_times[round_.key] = round_.quorum_s
        if missed:
            self.missed_pulls[round_.key] = missed
        while len(self.quorum_times) > 4 * len(run.versions):
            del self.quorum_times[next(iter(self.quorum_times))]
        for key in list(takewhile(lambda key: key not in self.quorum_times, self.missed_pulls)):
            for learner, asked in self.missed_pulls[key].items():
                member = run.members.get(learner)
                if member and now < asked.first_s + PATIENCE * run.links.upload_s(member):
                    return
            del self.missed_pulls[key]

    def _plan_downloads(self, round_: Round, now: float) -> DownloadPlan:
        returned = self.offers.keep_returned_work(round_)
        plan = self.downloads.plan(round_.number, now)
        floor = max(plan.floor, self.run.lineage.floor(round_.fragment))
        return replace(plan, floor=floor, keeping=tuple(sorted({*plan.keeping, *returned})))

    def _stretch(self, round_: Round) -> float:
        """Return `Merge.stretch`. If whole rounds of the fragment fell out, the work of all that
        time is one round's work. So is the work since a start or a commit, after which all
        fragments begin at once and the last has its turn up to a round late."""
        run, clock, fragment = self.run, round_.clock, round_.fragment
        passed = (clock - self.merged_at.get(fragment, clock)) / run.config.algorithm.sync_every
        rounds = 2 if fragment in self.in_turn else 1
        return passed if passed >= rounds * run.links.stretch else run.links.stretch

    def _take_out(self, round_: Round, held: Contribution) -> None:
        given = round_.finals if round_.finals.get(held.learner) is held else round_.contributions
        self._drop_outdated(given.pop(held.learner))

    def pause_merges(self) -> bool:
        """Hand out no more merges; whether none is under way any more."""
        self.paused = True
        return self.merges_out == 0

    def resume_merges(self) -> None:
        """The checkpoint was handed out: merges of rounds that closed meanwhile follow it."""
        self.paused = False
        self.merges_out += len(self.paused_merges)
        self.run.actions.extend(self.paused_merges)
        self.paused_merges.clear()

    # ------------------------------------------------------------------ time

    def tick(self, now: float) -> None:
        """Repeat pulls, strike the silent, end grace windows."""
        run = self.run
        self.refused.tick(now)
        step = median_step(run.training) or 0.0
        for round_ in list(run.book.open.values()):
            for learner, asked in list(round_.unanswered.items()):
                member = run.members[learner]
                if now >= self._waits_until(round_, learner):
                    member.last_error = f"no contribution to round {round_.number} in time"
                    member.given_up += 1
                    self.strike(round_, learner, now)
                    if run.book.open.get(round_.fragment) is not round_:
                        break  # too few are left for the quorum: it was cancelled
                elif now >= self._sends_at(asked, member, step):
                    asked.sent_s, asked.is_deferred = now, False
                    asked.repeated_after = (member.step, member.stepped_s)
                    self.send_pull(round_, member)
            if round_.grace_from_s is not None and now >= round_.grace_from_s:
                round_.grace_from_s = None
            if round_.others_by_s is not None and now >= round_.others_by_s:
                round_.others_by_s = None
            self.close_if_ready(round_, now)
            deadline = round_.deadline
            is_open = run.book.open.get(round_.fragment) is round_
            if is_open and deadline is not None and now >= deadline:
                self._close(round_, now)

    def _sends_at(self, asked: SentPull, member: Member, step: float) -> float:
        return asked.sent_s + (0.0 if asked.is_deferred else self.pull_timeout(member, step))

    def patience_s(self, member: Member) -> float:
        """How long a round waits for a member. The answer comes after the step that it is in, and
        travels; how long that takes is known once one has come, so the next wait is longer."""
        least_s = self.run.config.timeouts.round
        usual_s = (member.steps.value or 0.0) + (member.rho_s or 0.0)
        return max(least_s, PATIENCE * usual_s) * 2.0 ** min(member.given_up, MOST_DOUBLED)

    def pull_timeout(self, member: Member, step: float) -> float:
        """After so long an unanswered pull is sent again; `step`: the median step's seconds."""
        return max(self.run.config.timeouts.pull_least, 4 * step + member.rtt_s)

    def _waits_until(self, round_: Round, learner: str) -> float:
        asked = round_.unanswered[learner]
        patience_s = self.patience_s(self.run.members[learner])
        return min(asked.back_by_s, asked.first_s + patience_s)

    @property
    def gives_up_s(self) -> float:
        """When the first round's patience with a member ends."""
        ends = (
            asked.first_s + self.patience_s(self.run.members[learner])
            for round_ in self.run.book.open.values()
            for learner, asked in round_.unanswered.items()
        )
        return min(ends, default=math.inf)

    def is_overdue(self, now: float) -> bool:
        """Whether `tick` is due at this instant: a grace window has run out, or the wait for a
        member, which its answer to another round may have shortened."""
        for round_ in self.run.book.open.values():
            ends = [self._waits_until(round_, learner) for learner in round_.unanswered]
            ends += [one.sent_s for one in round_.unanswered.values() if one.is_deferred]
            ends += [] if round_.grace_from_s is None else [round_.grace_from_s]
            if round_.deadline is not None and not self.run.is_held_back(round_):
                ends.append(round_.deadline)
            if min(ends, default=math.inf) <= now:
                return True
        return False

    def deadlines(self) -> list[float]:
        """When `tick` has something to do."""
        run = self.run
        step = median_step(run.training) or 0.0
        times = self.refused.deadlines()
        for round_ in run.book.open.values():
            if round_.deadline is not None:
                times.append(round_.deadline)
            if round_.grace_from_s is not None:
                times.append(round_.grace_from_s)
            if round_.others_by_s is not None and round_.quorum_s is None:
                times.append(round_.others_by_s)
            for learner, asked in round_.unanswered.items():
                member = run.members[learner]
                times.append(self._waits_until(round_, learner))
                times.append(self._sends_at(asked, member, step))
        return times

    # ------------------------------------------------------------------ rows of the tape

    def record_open(self, round_: Round, learners: list[str]) -> None:
        self.run.write_row(
            "round_open",
            epoch=round_.epoch,
            round=round_.number,
            fragment=round_.fragment,
            roster=learners,
            quorum=min(round_.quorum, max(1, len(learners))),
        )

    def record_cancelled(self, round_: Round) -> None:
        self.cancelled += bool(self.run.training)  # else there was nobody to contribute
        if self.cancelled == max(MANY_CANCELLED, len(self.run.versions)):
            self.run.warn_once(
                "cancelled",
                f"{self.cancelled} rounds in a row had no contribution in time, so nothing is "
                "merged. `dd-lightning status RUN` shows each learner's last error; if their "
                f"uploads take long, raise timeouts.round = {self.run.config.timeouts.round:g} s.",
            )
        self.run.write_row(
            "round_cancelled", epoch=round_.epoch, round=round_.number, fragment=round_.fragment
        )
