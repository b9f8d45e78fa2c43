"""Rounds: whom one asks, which contributions count, when it closes, what it changes.

A round merges one fragment. The learners that train when it opens (`schedule.py`) are its roster,
and each is asked (a `Pull`). Once the quorum has contributed a grace window runs for the others.
Then the round closes, the driver merges, and `merged` books the result and offers the new version
to every learner. `README.md` beside this package has the rules.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

from dd_lightning.algorithm import contribution_weight
from dd_lightning.protocol import participation
from dd_lightning.protocol.actions import DownloadPlan, Merge, MergeResult
from dd_lightning.protocol.downloads import Downloads
from dd_lightning.protocol.guard import DEFERRED, FAULTS, NOT_FINITE, Finding
from dd_lightning.protocol.head_start import (
    answers_at,
    asked_at,
    head_start_s,
    longest_answer_s,
    slow_ones,
)
from dd_lightning.protocol.kept_versions import KeptVersions
from dd_lightning.protocol.layout import first_transfer_s
from dd_lightning.protocol.lineage import OUTDATED, Next
from dd_lightning.protocol.link_plan import WHOLE_BITS, cost
from dd_lightning.protocol.lost_work import LostWork
from dd_lightning.protocol.members import PAUSED, TRAINING, Member, median_step
from dd_lightning.protocol.merge_choice import MergeChoice
from dd_lightning.protocol.messages import (
    HELD,
    Applied,
    Closed,
    Contributed,
    Contribution,
    ContributionHeader,
    Pull,
    RoundKey,
    Verdict,
)
from dd_lightning.protocol.overshoot import Overshoot
from dd_lightning.protocol.room import Room
from dd_lightning.protocol.round_rows import record_contribution, record_merge
from dd_lightning.protocol.run_state import RefusalRows, Round, RunState, SentPull

MANY_CANCELLED = 6  # rounds in a row, after which the operator is told; or one of each fragment
PATIENCE = 3.0  # a round waits so many times as long as an answer usually takes
MOST_DOUBLED = 3  # times, for a member that was not waited for long enough
LONE_MERGES = 4  # of each fragment, by the last learner alone, after which the operator is told
MOST_ROWS = 60  # `contribution` rows of one learner and reason in a minute


class Rounds:
    """The rounds of one epoch. Losing any message costs time only. Work that comes too late for a
    round stays with its learner, which loses it when it next applies that fragment (`absent`)."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.room = Room(run)
        self.downloads = Downloads(run)
        self.kept = KeptVersions(run, self.downloads)
        self.overshoot = Overshoot(run)
        self.choice = MergeChoice(run)
        self.refused = RefusalRows(run, MOST_ROWS)
        self.merges_out = 0  # handed to the driver and not reported yet
        self.cancelled = 0  # in a row
        self.deferred: set[int] = set()  # fragments in which the guard waits for a comparison
        self.lone_merges = 0  # in a row, of one learner after others have finished
        self.paused = False  # closed rounds are not merged before a checkpoint is handed out
        self.paused_merges: list[Merge] = []
        self.quorum_times: dict[tuple[int, int], float | None] = {}  # of recent rounds
        self.missed_pulls: dict[RoundKey, dict[str, SentPull]] = {}  # of the same, by learner
        self.deliveries: dict[int, tuple[int, float, int]] = {}  # fragment: version, when, arrivals
        self.lost_work = LostWork(run)
        self._merged_at: dict[int, int] = {}  # `Round.clock` of each fragment's last merge
        self._applied: set[int] = set()  # fragments that were applied since the last review
        self._steps_s = (math.inf, 0.0)  # the fastest step and the head start, at the last opening

    # ------------------------------------------------------------------ whom a round asks

    def open(self, now: float, asked: Sequence[Member], last: bool = False) -> Round:
        """Open the next round, and ask those of these members whose turn it is."""
        run, number = self.run, self.run.book.next_round
        run.book.next_round += 1
        fragment = run.book.fragment_of(number)
        run.lineage.opens(fragment, run.clock.value)
        if any(run.survivors.carries(member, fragment) for member in asked):
            run.reanchor.add(fragment)
        elif run.versions[fragment][1]:
            run.reanchor.discard(fragment)
        # the same head start whoever has a turn, so that the others' merges keep their distance
        answers_s = now if fragment in run.reanchor else answers_at(run, asked, now)
        for member in asked:
            self.release_thin(member, fragment)
        asked = participation.roster(run, asked, number, now)
        round_ = self.begin(number, now, roster=[member.learner for member in asked], last=last)
        bits = {one.learner: participation.upload_bits(run, one, fragment) for one in asked}
        round_.bits = {learner: count for learner, count in bits.items() if count}
        if round_.bits and (others := [one for one in asked if not bits[one.learner]]):
            round_.others_by_s = answers_s + longest_answer_s(run, others)
        round_.grace_from_s = answers_s if answers_s > now else None
        for member in asked:
            if (at_s := asked_at(run, member, answers_s)) <= now:
                self.ask(round_, member, now)
            else:
                round_.unanswered[member.learner] = SentPull(
                    member.generation, at_s, at_s, is_deferred=True
                )
        for held in run.final_inbox.pop(fragment, {}).values():
            if self._is_still_new(held):
                round_.finals[held.learner] = held
        for learner, held in run.early.pop(number, {}).items():
            member = run.members.get(learner)
            if member is None or not member.live or member.generation != held.header.generation:
                continue
            if learner not in round_.finals and self._is_still_new(held):
                self._accept(round_, member, held, now)
            else:
                round_.void.append(learner)
        for learner in round_.void:  # it has nothing else for this round
            self.strike(round_, learner, now)
        self._strike_those_ahead(round_, now)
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
            reanchor=fragment in run.reanchor,
            last=last,
            degrade=run.config.algorithm.on_lost_quorum == "degrade",
            roster=tuple(roster),
            awaiting=set(awaiting),
            clock=run.clock.value,
        )
        run.write_row(
            "round_open",
            epoch=run.epoch,
            round=number,
            fragment=fragment,
            roster=learners,
            quorum=min(round_.quorum, max(1, len(learners))),
        )
        return round_

    def ask(self, round_: Round, member: Member, now: float, since_s: float | None = None) -> None:
        """Ask a member for its contribution; `since_s`: it counts as asked since then."""
        first_s = now if since_s is None else since_s
        round_.unanswered[member.learner] = SentPull(member.generation, first_s, now)
        if not self._is_early(round_.number, member):
            self.send_pull(round_, member)

    def release_late(self, member: Member, fragment: int) -> None:
        """Do not ask a learner that was away for weights that no merge may take (`lineage.py`).

        It uploads only its own work where the codec allows that. Else it first gets the newest
        version.
        """
        run, version = self.run, member.versions[fragment]
        if fragment not in member.withheld or run.survivors.carries(member, fragment):
            return
        if run.lineage.admits(fragment, version, len(run.book.of(fragment)) * bool(member.finals)):
            return
        member.withheld.discard(fragment)
        member.held_pull.discard(fragment)
        is_of_use = run.links.adapts and not run.links.is_stale(member, fragment)
        if is_of_use and member.account.pending(fragment) and fragment not in run.reanchor:
            run.links.part(member).kept.add(fragment)
        else:
            member.outbox.offer(fragment)

    def release_thin(self, member: Member, fragment: int) -> None:
        """A learner that was away would upload all that it holds before it gets new weights. Over a
        thin link that takes too long, and it keeps its work anyway. Rounded weights are not
        uploaded either, since their error would enter the model."""
        self.release_late(member, fragment)
        if self.run.survivors.carries(member, fragment):
            return
        is_rounded = self.downloads.holds_rounded(member, fragment)
        if (
            self.run.links.part(member).takes_turns or is_rounded
        ) and fragment not in self.run.reanchor:
            member.held_pull.discard(fragment)
            if fragment in member.withheld and self.run.links.is_stale(member, fragment):
                self.downloads.offer(member, fragment)
            member.withheld.discard(fragment)

    def lacks_base(self, member: Member, fragment: int) -> bool:
        """Whether it is to contribute what it holds, and no difference from that can be merged."""
        return fragment in member.held_pull and not self.kept.keeps(
            fragment, member.versions[fragment]
        )

    def _is_early(self, number: int, member: Member) -> bool:
        """Whether the member's contribution to that round has come before the round opened."""
        held = self.run.early.get(number, {}).get(member.learner)
        return held is not None and held.header.generation == member.generation

    def send_pull(self, round_: Round, member: Member, lost: int = 0) -> None:
        """Sends nothing while the answer has no place; `tick` tries again. `lost`: as in `Pull`."""
        fragment = round_.fragment
        values = (member.learner, member.generation) in round_.needs_values
        bits = round_.bits.get(member.learner, 0)
        held = bits or (fragment in member.held_pull and not values)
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
        if self.room.promise(round_, member, pull.values):
            self.run.say(member.session, pull)

    def _pace_of(self, member: Member) -> int:
        """For how many of the fastest learner's steps pulls may reach this one at once."""
        fastest_s, lead_s = self._steps_s
        between_s = max(member.steps.value or 0.0, lead_s)
        return max(1, round(min(between_s / fastest_s, len(self.run.versions))))

    def expect_back(self, member: Member, header: ContributionHeader, now: float) -> None:
        """Its connection was cut in that upload. It stays on the round's roster for a while, no
        longer than a silent one, so that only the rest has to travel."""
        round_, timeouts = self.run.book.open.get(header.fragment), self.run.config.timeouts
        if round_ is not None and round_.key == header.key and member.learner in round_.unanswered:
            round_.unanswered[member.learner].back_by_s = now + min(timeouts.rejoin, timeouts.lease)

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
            else:
                asked.generation, asked.sent_s, asked.back_by_s = member.generation, now, math.inf
                self.send_pull(round_, member)

    def _strike_those_ahead(self, round_: Round, now: float) -> None:
        """`wait: overlap`: a learner that has contributed to a later round of this fragment answers
        no pull of this one. It stands still until that later round closes, which cannot open before
        this one has: without this, everybody would wait for `timeouts.round`."""
        for number, given in list(self.run.early.items()):
            if self.run.book.fragment_of(number) != round_.fragment:
                continue
            for learner, held in given.items():
                asked = round_.unanswered.get(learner)
                if asked is not None and asked.generation == held.header.generation:
                    self.strike(round_, learner, now)

    # ------------------------------------------------------------------ a contribution has come

    def contribute(self, member: Member, contribution: Contribution, now: float) -> None:
        """Take a contribution of a current generation: for its round, ahead of it, or too late."""
        run, book, header = self.run, self.run.book, contribution.header
        assert isinstance(header, ContributionHeader)
        member.account.saw(header.odometer)
        reason = self._objection(member, header) or run.health.quarantine(member, header)
        if reason is not None:
            self.refuse(member, header, reason, now)
            return
        self.room.saw(member, header)
        algorithm = run.config.algorithm
        held = replace(
            contribution,
            learner=member.learner,
            incarnation=member.join.incarnation,
            arrived_s=now,
            weight=contribution_weight(
                header.tokens, header.steps, algorithm.sync_every, algorithm.weights
            ),
        )
        fragment = header.fragment
        round_ = book.open.get(fragment)
        if round_ is not None and round_.number == header.round:
            if round_.involves(member.learner) and member.learner not in round_.unanswered:
                return  # a repeat: once per learner
            self._accept(round_, member, held, now)
        elif header.round >= book.next_round and header.final:
            is_kept = self.kept.will_keep(fragment, header.base)
            if is_kept or header.bits or header.payload.kind != "delta":
                run.final_inbox.setdefault(fragment, {})[member.learner] = held
            elif fragment in member.finals:
                member.finals[fragment].needs_values = True
        elif header.round >= book.next_round and header.unasked:
            run.early.setdefault(header.round, {})[member.learner] = held
            if round_ is not None:  # it is past that round's step and answers no pull of it
                self.strike(round_, member.learner, now)
        elif member.account.merged_upto[fragment] != header.key:
            merging = book.merging.get(header.key)
            if merging is None or not merging.holds(member.learner, member.generation):
                self._came_late(member, held)

    def contributed(self, member: Member, message: Contributed) -> None:
        """The member has sent a contribution before this word, on the same connection: if it is not
        here, it was lost. It is asked for again, or told that the round does not wait for it."""
        run, fragment, key = self.run, message.fragment, (message.epoch, message.round)
        if message.epoch != run.epoch or not 0 <= fragment < len(run.versions):
            return
        round_ = run.book.open.get(fragment)
        merging = run.book.merging.get(key)
        if round_ is not None and round_.number == message.round:
            if member.learner in round_.unanswered:
                round_.unanswered[member.learner].placed_s = member.reported_s
                self.send_pull(round_, member, lost=message.times)
            elif not round_.involves(member.learner):
                self._say_closed(member, fragment, key)
        elif message.round < run.book.next_round:
            is_in = merging is not None and merging.holds(member.learner, member.generation)
            if not is_in and member.account.merged_upto[fragment] != key:
                self._say_closed(member, fragment, key)

    def _objection(self, member: Member, header: ContributionHeader) -> str | None:
        """Why a contribution is refused whole; None when it is not."""
        run = self.run
        assert run.layout is not None
        fragment = header.fragment
        if header.fingerprint != run.layout.fingerprint:
            return "layout"
        if not 0 <= fragment < len(run.versions):
            return "fragment"
        if header.epoch != run.epoch:
            return "epoch"
        if header.round < 1 or run.book.fragment_of(header.round) != fragment:
            return "round"
        if header.round - run.book.next_round >= 4 * len(run.versions):
            return "round"  # no learner that waits in vain runs so far ahead
        if header.steps < 1 or header.tokens < 1:
            return "empty"
        if header.base[0] == run.epoch and header.base > run.versions[fragment]:
            return "base"
        if header.base[0] > run.epoch:
            return "base"
        if member.account.overlaps(fragment, header.odometer, header.tokens):
            # Wrong where its round is open or to come. If that has closed, a merge or the word of
            # an apply has overtaken it: then it is late.
            round_ = run.book.open.get(fragment)
            is_open = round_ is not None and round_.number == header.round
            return "counters" if is_open or header.round >= run.book.next_round else None
        return None

    def _accept(self, round_: Round, member: Member, held: Contribution, now: float) -> None:
        """It counts for this round; a difference without a base here is asked for as values."""
        header = held.header
        assert isinstance(header, ContributionHeader)
        if not self.run.lineage.may_enter(header):
            self._drop_outdated(held)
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
        self._time_answer(member, asked, header, now)
        if round_.quorum_s is not None:
            member.lateness.add(now - round_.quorum_s)
        target = round_.finals if header.final else round_.contributions
        target[member.learner] = held
        if round_.fragment not in member.withheld:
            member.held_pull.discard(round_.fragment)
        member.given_up = 0
        self.close_if_ready(round_, now)

    def _drop_outdated(self, held: Contribution) -> None:
        """Leave out weights that are not on the run's line (`lineage.py`).

        A finished learner holds back newer versions while its last upload may be merged. The
        verdict lets it apply them, so that it hands in whatever work is left on top of them.
        """
        member, header = self.run.members[held.learner], held.header
        record_contribution(self.run, held, "late")
        if member.generation == header.generation:
            self._say_closed(member, header.fragment, header.key)
            if header.fragment in member.finals:
                self._say_verdict(member, header, OUTDATED)

    def _time_answer(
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
        if not self.run.lineage.may_enter(header):
            self._drop_outdated(held)
            return False
        account = self.run.accounts[held.incarnation]
        if account.closed or account.overlaps(header.fragment, header.odometer, header.tokens):
            record_contribution(self.run, held, "late")
            return False
        return True

    def _came_late(self, member: Member, held: Contribution) -> None:
        """Its round has closed. It is not merged, and the learner is told: it may offer the work
        again until it applies the fragment's next version, which normally overwrites it."""
        header, now = held.header, held.arrived_s
        quorum_s = self.quorum_times.get(header.key)
        if quorum_s is not None:
            member.lateness.add(max(0.0, now - quorum_s), is_late=True)
        asked = self.missed_pulls.get(header.key, {}).pop(member.learner, None)
        if asked is not None and asked.generation == header.generation:
            self._time_answer(member, asked, header, now)
        self.run.links.was_late(member, now - (quorum_s or 0.0), now)
        record_contribution(self.run, held, "late")
        self._say_closed(member, header.fragment, (self.run.epoch, header.round))

    def _say_closed(self, member: Member, fragment: int, key: RoundKey) -> None:
        closed = Closed(generation=member.generation, fragment=fragment, round=key)
        self.run.say(member.session, closed)

    def _say_verdict(self, member: Member, header: ContributionHeader, reason: str) -> None:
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

    def refuse(
        self,
        member: Member,
        header: ContributionHeader,
        reason: str,
        now: float,
        evidence: str = NOT_FINITE.evidence,
    ) -> bool:
        """Refuse it whole: count it, tell the learner why, stop waiting for it in that round.

        Args:
            evidence: of a fault, for the warning.

        Returns:
            Whether the tape has it in full; of many repeats it has the number only.
        """
        run = self.run
        run.refusals += reason != DEFERRED
        key = (member.learner, reason)
        in_full = self.refused.has_row(key, member.learner, f"contribution: {reason}", now)
        if in_full:
            held = Contribution(header, {}, learner=member.learner, arrived_s=now)
            record_contribution(self.run, held, reason)
        member.last_error = f"contribution refused: {reason}"
        if reload := reason in FAULTS:
            run.health.fault(member, header, Finding(reason, evidence))
            member.reload_ordered = max(member.reload_ordered, header.reloads)
        self._say_verdict(member, header, reason)
        final = member.finals.get(header.fragment)
        if header.final and final is not None and not reload:  # else it stays until it has Θ
            final.done = True  # what it cannot hand in is lost as `unsent`
        for round_ in list(run.book.open.values()):  # either number may be what is wrong
            if header.fragment == round_.fragment or header.round == round_.number:
                self.strike(round_, member.learner, now)
        return in_full

    def serve_reload(self, member: Member) -> None:
        """The learner waits for all of Θ. Sent any earlier, that could overtake the order."""
        if member.reload_served < member.reload_ordered:
            member.reload_served = member.reload_ordered
            member.withheld.clear()
            member.held_pull.clear()
            for fragment in range(len(self.run.versions)):
                member.outbox.offer(fragment)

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
            del self.run.book.open[round_.fragment]
            self._record_cancelled(round_)
            self._remember(round_, round_.struck | round_.unanswered, now)
            for learner in (*round_.unanswered, *round_.contributions):  # they may be waiting
                self._say_closed(self.run.members[learner], round_.fragment, round_.key)
            self.lost_work.book()
        elif round_.has_quorum:
            if round_.quorum_s is None:
                self._begin_grace(round_, now)
            if round_.complete:
                self._close(round_, now)

    def _begin_grace(self, round_: Round, now: float) -> None:
        """The quorum has been reached: how long the others have is decided here."""
        run = self.run
        round_.quorum_s = now
        contributors = [run.members[learner] for learner in round_.contributions]
        for member in contributors:
            member.lateness.add(0.0)
        if not round_.reanchor and not round_.last:
            run.grace.quorum.add(now - round_.opened_s)
        steps = [member.steps.value for member in contributors]
        fastest = min((value for value in steps if value is not None), default=None)
        step_s = median_step(run.training)
        cap_s = run.grace.cap_steps * (step_s or 0.0)
        bounds = [run.members[one].lateness.bound_within(cap_s) for one in round_.unanswered]
        if slow_ones(run, [run.members[one] for one in round_.unanswered if one in round_.bits]):
            bounds.append(run.links.step_s)  # a head start is exact only to a step
        window = run.grace.window(fastest, step_s, bounds)
        round_.grace_s = 0.0 if round_.reanchor else window

    def _close(self, round_: Round, now: float) -> None:
        """It takes no more, and is merged: now, or after the checkpoint that waits for a pause."""
        run = self.run
        if run.is_held_back(round_):
            return
        run.book.close(round_, now)
        if round_.quorum_s is not None and not round_.last and not round_.reanchor:
            run.grace.spent.add(now - round_.quorum_s)
        self._remember(round_, dict(round_.unanswered), now)
        for learner in round_.unanswered:
            run.members[learner].lateness.miss()
            run.links.was_late(run.members[learner], 0.0, now)
            self._say_closed(run.members[learner], round_.fragment, round_.key)
        made = self._continue_line(round_)
        merge = Merge(
            round_.epoch,
            round_.number,
            round_.fragment,
            (run.epoch, made.number),
            round_.ordered(),
            round_.reanchor,
            can_defer=len(run.in_state(TRAINING, PAUSED)) > 1 and not round_.reanchor,
            rule=self.choice.rule(),
            downloads=self._plan_downloads(round_, made, now),
            stretch=self._stretch(round_),
        )
        if self.paused:
            self.paused_merges.append(merge)
        else:
            self.merges_out += 1
            run.actions.append(merge)

    def _remember(self, round_: Round, missed: dict[str, SentPull], now: float) -> None:
        """Keep what is needed to time the uploads that come after the round is over.

        A pull is kept for as long as its answer may be under way, however many rounds that takes.
        """
        run = self.run
        self.quorum_times[round_.key], self.missed_pulls[round_.key] = round_.quorum_s, missed
        while len(self.quorum_times) > 4 * len(run.versions):
            del self.quorum_times[next(iter(self.quorum_times))]
        for key in list(takewhile(lambda key: key not in self.quorum_times, self.missed_pulls)):
            for learner, asked in self.missed_pulls[key].items():
                member = run.members.get(learner)
                if member and now < asked.first_s + PATIENCE * run.links.upload_s(member):
                    return
            del self.missed_pulls[key]

    def _plan_downloads(self, round_: Round, made: Next, now: float) -> DownloadPlan:
        run = self.run
        skips_versions = made.number > run.versions[round_.fragment][1] + 1  # no change leads there
        plan = DownloadPlan() if skips_versions else self.downloads.plan(round_.number, now)
        keeping = set(plan.keeping)
        if round_.reanchor and run.links.adapts:  # whole uploads may take many steps
            for learner, held in round_.contributions.items():
                if run.members[learner].step > held.header.step + run.config.algorithm.sync_every:
                    keeping.add(learner)
        return replace(plan, floor=max(plan.floor, made.floor), keeping=tuple(sorted(keeping)))

    def _stretch(self, round_: Round) -> float:
        """Return `Merge.stretch`. If whole rounds of the fragment fell out, as during a re-anchor,
        the work of all that time is one round's work."""
        run, clock, fragment = self.run, round_.clock, round_.fragment
        passed = (clock - self._merged_at.get(fragment, clock)) / run.config.algorithm.sync_every
        return passed if passed >= 2 * run.links.stretch else run.links.stretch

    def _continue_line(self, round_: Round) -> Next:
        """Leave in the round what `Lineage.next` takes, and note whether that is a re-anchor.

        The first merge of a run that has lost its checkpoints is one in any case.
        """
        held = round_.ordered()
        made = self.run.lineage.next(round_.fragment, [one.header for one in held])
        round_.source = made.source
        round_.reanchor = made.source is not None or (round_.reanchor and made.number == 1)
        for one, is_taken in zip(held, made.takes, strict=True):
            if not is_taken:
                given = round_.finals if round_.finals.get(one.learner) is one else None
                self._drop_outdated((given or round_.contributions).pop(one.learner))
        return made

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

    # ------------------------------------------------------------------ what a merge changes

    def merged(self, merge: Merge, result: MergeResult, now: float) -> None:
        """The driver has merged: book the new version, the tokens, and who gets the fragment."""
        run = self.run
        self.merges_out -= 1
        fragment, key = merge.fragment, (merge.epoch, merge.round)
        round_ = run.book.merging.pop(key)
        rejected, staleness = dict(result.rejected), dict(result.staleness)
        used = [held for held in merge.contributions if held.learner not in rejected]
        for held in merge.contributions:
            if held.learner in rejected:
                evidence = dict(result.evidence).get(held.learner, "")
                self._refuse_at_close(held, rejected[held.learner], evidence, now)
                continue
            header = held.header
            account = run.accounts[held.incarnation]
            account.merge(fragment, key, header.odometer, header.tokens, run.book_loss)
            run.health.merged(held.learner)
            steps = run.contains[fragment]
            steps[held.learner] = max(steps.get(held.learner, 0), header.step)
            record_contribution(self.run, held, "accepted", staleness.get(held.learner))
        if DEFERRED in rejected.values():
            self.deferred.add(fragment)
        if used:
            self.deferred.discard(fragment)
            run.merges += 1
            self._merged_at[fragment] = round_.clock
            most = max(run.lineage.length(one.header.base, one.header.steps) for one in used)
            age = min(run.members[one.learner].step - one.header.step for one in used)
            run.survivors.merged(fragment, most, round_.source, max(0, age))
            run.lineage.merged(fragment, merge.version, round_.source, round_.clock)
            run.versions[fragment] = merge.version
            run.made_by[fragment] = key
            run.reanchor.discard(fragment)
            self.downloads.merged(fragment, merge.downloads, [run.members[c.learner] for c in used])
            self.cancelled = 0
            record_merge(run, round_, merge, result, used, now)
            self._count_lone_merges(used)
            self.choice.merged(merge, result)
            if result.outer_step is not None:
                self.overshoot.merged(*result.outer_step)
            self.deliveries[fragment] = (merge.version[1], round_.closed_s or now, 0)
        else:
            self.cancelled = 0  # contributions did come in time
            self._record_cancelled(round_)
        self._offer(round_, fragment)
        run.survivors.warn_of_loss(fragment)
        self.lost_work.book()

    def _count_lone_merges(self, used: Sequence[Contribution]) -> None:
        """A merge of one contribution moves the global weights to that learner's. Many of them at
        the end undo the averaging, most where learners' data differ or repeat."""
        run, learner = self.run, used[0].learner
        is_lone = len(used) == 1 and len(run.training) == 1 and run.finished_learners - {learner}
        self.lone_merges = self.lone_merges + 1 if is_lone else 0
        if self.lone_merges == LONE_MERGES * len(run.versions):
            run.note(
                f"learner {learner} trains on after the others have finished, so the global "
                "weights drift toward its data alone. Learners with the same max_steps end "
                "together under algorithm.clock=run."
            )

    def _refuse_at_close(self, held: Contribution, reason: str, evidence: str, now: float) -> None:
        member, header = self.run.members[held.learner], held.header
        if member.generation == header.generation and member.live:
            self.refuse(member, header, reason, now, evidence)
        else:
            self.run.refusals += 1
            record_contribution(self.run, replace(held, weight=0.0), reason)

    def _offer(self, round_: Round, fragment: int) -> None:
        """Every learner gets the fragment, except one that is to contribute first what it did while
        it was cut off: it gets it after a round that it was asked for, or when its weights have
        become too old."""
        run = self.run
        never_waits = run.config.algorithm.wait == "never"
        for member in run.live:
            is_in = round_.holds(member.learner, member.generation)
            if not is_in and run.survivors.carries(member, fragment):
                continue
            self.release_thin(member, fragment)
            if (
                self._was_left_out(member, round_)
                and not self.downloads.keeps(member, fragment)
                and run.lineage.admits(fragment, member.versions[fragment])
            ):
                member.withheld.add(fragment)
                member.held_pull.add(fragment)
                continue
            # Of a round that was opened before the learner re-attached, the roster names an
            # earlier generation, and it closed before this one could contribute.
            asked = member.learner in round_.roster
            asked = asked and (round_.number >= member.first_round or not never_waits)
            if fragment in member.withheld:
                if not (asked or is_in):
                    continue
                member.withheld.discard(fragment)
                member.held_pull.discard(fragment)
            self.downloads.offer(member, fragment)

    @staticmethod
    def _was_left_out(member: Member, round_: Round) -> bool:
        """Whether the new version would overwrite work that this round did not wait for: the last
        of a finished learner, or that of one who trains, in a round for finished learners alone."""
        if not member.account.pending(round_.fragment):
            return False
        if final := member.finals.get(round_.fragment):
            return not final.done and not round_.holds(member.learner, member.generation)
        trains = member.state in (TRAINING, PAUSED)
        return round_.last and trains and not round_.was_asked(member.learner)

    def delivered(self, fragment: int, version: int, now: float) -> None:
        """A fragment has arrived at a learner. How long a merge takes to reach as many learners as
        make a quorum is part of the grace window's rule."""
        newest = self.deliveries.get(fragment)
        if newest is None or newest[0] != version:
            return
        _, closed_s, arrivals = newest
        arrivals += 1
        quorum = self.run.config.quorum
        if arrivals <= quorum and arrivals == min(quorum, max(1, len(self.run.training))):
            self.run.grace.sync.add(now - closed_s)
        self.deliveries[fragment] = (version, closed_s, arrivals)

    # ------------------------------------------------------------------ what is lost

    def applied(self, member: Member, message: Applied) -> None:
        """A learner has applied a fragment. The work that this overwrote is lost, but it may still
        be in a contribution on its way to an open round: booked once none is open."""
        run = self.run
        if not 0 <= message.fragment < len(run.versions):
            return
        if message.reload:
            run.write_row(
                "reload",
                learner=member.learner,
                generation=member.generation,
                step=message.step,
                fragment=message.fragment,
                version=list(message.version),
            )
        if message.version > member.versions[message.fragment]:
            member.versions[message.fragment] = message.version
            if message.fragment not in member.withheld:
                member.held_pull.discard(message.fragment)
            done = (message.step, message.fragment, message.version)
            run.record_apply(member, member.generation, done)
        self.lost_work.holds(
            member, message.fragment, message.odometer, message.tokens, message.cut
        )
        self._applied.add(message.fragment)

    def review_applies(self) -> None:
        """Drop the versions, and book the work, that the learners have overwritten."""
        if self._applied:
            for fragment in sorted(self._applied):
                self.kept.forget_older(fragment)
            self._applied.clear()
            self.lost_work.book()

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
            if round_.closed_s is None and deadline is not None and now >= deadline:
                self._close(round_, now)

    def _sends_at(self, asked: SentPull, member: Member, step: float) -> float:
        return asked.sent_s + (0.0 if asked.is_deferred else self.pull_timeout(member, step))

    def patience_s(self, round_: Round, member: Member) -> float:
        """How long a round waits for a member. The answer comes after the step that it is in, and
        travels; how long that takes is known once one has come, so the next wait is longer. To
        a re-anchor it travels whole, as the first values did."""
        timeouts = self.run.config.timeouts
        is_bounded = round_.reanchor and round_.received
        usual_s = (member.steps.value or 0.0) + (member.rho_s or 0.0)
        least_s = timeouts.reanchor if is_bounded else timeouts.round
        if round_.reanchor:
            least_s = max(least_s, first_transfer_s(self.run.elements[round_.fragment]))
            bases = (held.header.base for held in round_.contributions.values())
            epoch, number = member.versions[round_.fragment]
            if self.run.links.adapts and any(e == epoch and n >= number for e, n in bases):
                return max(least_s, PATIENCE * usual_s)  # its equal is in, so the wait stays short
            if self.run.survivors.carries(member, round_.fragment):
                usual_s += self.run.links.of(member).up.seconds(cost(WHOLE_BITS))
        return max(least_s, PATIENCE * usual_s) * 2.0 ** min(member.given_up, MOST_DOUBLED)

    def pull_timeout(self, member: Member, step: float) -> float:
        """After so long an unanswered pull is sent again; `step`: the median step's seconds."""
        return max(self.run.config.timeouts.pull_least, 4 * step + member.rtt_s)

    def _waits_until(self, round_: Round, learner: str) -> float:
        asked = round_.unanswered[learner]
        patience_s = self.patience_s(round_, self.run.members[learner])
        return min(asked.back_by_s, asked.first_s + patience_s)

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

    def _record_cancelled(self, round_: Round) -> None:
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
