"""Checks each new contribution: it enters its round, waits for it, is late or is refused.

A contribution is one learner's upload of one fragment. It normally answers a *pull*, the syncer's
request in an open round. Its header has the learner's *odometer*, the count of all tokens that this
process has trained, by which no token is merged twice.
"""

from __future__ import annotations

from dataclasses import replace

from dd_lightning.algorithm import contribution_weight
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.merges.round_rows import record_contribution
from dd_lightning.protocol.messages import (
    Contributed,
    Contribution,
    ContributionHeader,
)
from dd_lightning.protocol.rounds import Rounds
from dd_lightning.protocol.run_state import RunState
from dd_lightning.protocol.safeguards.guard import DEFERRED, FAULTS, NOT_FINITE, Finding


class Intake:
    """Sorts the contributions of one start of the syncer."""

    def __init__(self, run: RunState, rounds: Rounds) -> None:
        self.run = run
        self.rounds = rounds

    def contribute(self, member: Member, contribution: Contribution, now: float) -> None:
        """Take a contribution of a current generation: for its round, ahead of it, or too late."""
        run = self.run
        book = self.run.book
        header = contribution.header
        assert isinstance(header, ContributionHeader)
        member.account.saw(header.odometer)
        reason = self._objection(member, header) or run.health.quarantine(member, header)
        if reason is not None:
            self.refuse(member, header, reason, now)
            return
        self.rounds.room.saw(member, header)
        algorithm = run.config.algorithm
        held = replace(
            contribution,
            learner=member.learner,
            incarnation=member.join.incarnation,
            arrived_s=now,
            contents=member.join.contents_of(header.fragment, header.base),
            weight=contribution_weight(
                header.tokens, header.steps, algorithm.sync_every, algorithm.weights, member.learner
            ),
        )
        fragment = header.fragment
        round_ = book.open.get(fragment)
        if round_ is not None and round_.number == header.round:
            if round_.involves(member.learner) and member.learner not in round_.unanswered:
                return  # a repeat: once per learner
            self.rounds.accept(round_, member, held, now)
        elif header.round >= book.next_round and header.final:
            self._hold_last_work(member, held, header)
        elif header.round >= book.next_round and header.unasked:
            run.book.early.setdefault(header.round, {})[member.learner] = held
            if round_ is not None:  # it is past that round's step and answers no pull of it
                self.rounds.strike(round_, member.learner, now)
        elif member.account.merged_upto[fragment] != header.key:
            # Its round has closed. It is late, unless it repeats one that is being merged.
            merging = book.merging.get(header.key)
            if merging is None or not merging.holds(member.learner, member.generation):
                self._came_late(member, held)

    def _hold_last_work(
        self, member: Member, held: Contribution, header: ContributionHeader
    ) -> None:
        """Let a finished learner's last work wait for a round.

        A difference is of no use if its base will be forgotten by then, so the learner is asked for
        its values instead.
        """
        fragment = header.fragment
        is_kept = self.rounds.kept.will_keep(fragment, header.base)
        if is_kept or header.bits or header.payload.kind != "delta":
            self.run.book.final_inbox.setdefault(fragment, {})[member.learner] = held
        elif fragment in member.finals:
            member.finals[fragment].needs_values = True

    def contributed(self, member: Member, message: Contributed) -> None:
        """The member has sent a contribution before this word, on the same connection: if it is not
        here, it was lost. It is asked for again, or told that the round does not wait for it."""
        run = self.run
        fragment = message.fragment
        key = (message.epoch, message.round)
        if message.epoch != run.epoch or not 0 <= fragment < len(run.versions):
            return
        round_ = run.book.open.get(fragment)
        merging = run.book.merging.get(key)
        if round_ is not None and round_.number == message.round:
            if member.learner in round_.unanswered:
                round_.unanswered[member.learner].placed_s = member.reported_s
                self.rounds.send_pull(round_, member, lost=message.times)
            elif not round_.involves(member.learner):
                self.rounds.say_closed(member, fragment, key)
        elif message.round < run.book.next_round:
            is_in = merging is not None and merging.holds(member.learner, member.generation)
            if not is_in and member.account.merged_upto[fragment] != key:
                self.rounds.say_closed(member, fragment, key)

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

    def _came_late(self, member: Member, held: Contribution) -> None:
        """Its round has closed. It is not merged, and the learner is told: it may offer the work
        again until it applies the fragment's next version, which normally overwrites it."""
        header = held.work
        now = held.arrived_s
        quorum_s = self.rounds.quorum_times.get(header.key)
        if quorum_s is not None:
            member.lateness.add(max(0.0, now - quorum_s), is_late=True)
        asked = self.rounds.missed_pulls.get(header.key, {}).pop(member.learner, None)
        if asked is not None and asked.generation == header.generation:
            self.rounds.time_answer(member, asked, header, now)
        self.run.links.was_late(member, now - (quorum_s or 0.0), now)
        record_contribution(self.run, held, "late")
        self.rounds.say_closed(member, header.fragment, (self.run.epoch, header.round))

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
        if reason != DEFERRED:
            run.notices.refusals += 1
        key = (member.learner, reason)
        in_full = self.rounds.refused.has_row(key, member.learner, f"contribution: {reason}", now)
        if in_full:
            held = Contribution(header, {}, learner=member.learner, arrived_s=now)
            record_contribution(self.run, held, reason)
        member.last_error = f"contribution refused: {reason}"
        reload = reason in FAULTS
        if reload:
            run.health.fault(member, header, Finding(reason, evidence))
            member.reload_ordered = max(member.reload_ordered, header.reloads)
        self.rounds.say_verdict(member, header, reason)
        final = member.finals.get(header.fragment)
        if header.final and final is not None and not reload:  # else it stays until it has Θ
            final.done = True  # what it cannot hand in is lost as `unsent`
        for round_ in list(run.book.open.values()):  # either number may be what is wrong
            if header.fragment == round_.fragment or header.round == round_.number:
                self.rounds.strike(round_, member.learner, now)
        return in_full
