"""Begins and ends a recovery, and judges the learners that return before, during and after it.

A learner's model is judged as a whole. One that is clearly richer than the global model gets a
*claim* to the next recovery, or takes the present one over and begins it anew.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from dd_lightning.protocol import holding
from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Contribution
from dd_lightning.protocol.recovery.catching_up import can_catch_up, can_keep_work
from dd_lightning.protocol.recovery.lineage import FAR, NEAR, Weights
from dd_lightning.protocol.recovery.shortfalls import Shortfalls
from dd_lightning.protocol.recovery.sources import would_dilute
from dd_lightning.protocol.recovery.standings import round_tokens
from dd_lightning.protocol.recovery.survivors import AT_HAND, Plan, RestartedRun
from dd_lightning.protocol.recovery.waiting import RecoveryWait


class RecoveringRun(RestartedRun, Protocol):
    """What this module uses of the `RunState`."""

    shortfalls: Shortfalls
    recovery_wait: RecoveryWait


def _holds_a_model(member: Member) -> bool:
    return NOTHING_HELD not in member.versions


class Course:
    """Makes and ends `Survivors.plan`."""

    def __init__(self, run: RecoveringRun) -> None:
        self.run = run
        self._unfinished: set[int] = set()  # fragments that a recovery has had to give up
        self._changed: list[Member] = []  # learners that have another part since the last review

    # ------------------------------------------------------------------ returning learners

    def returned(self, member: Member) -> None:
        """Give a learner that has come back with its own weights its part."""
        survivors = self.run.survivors
        survivors.standings.record(member)
        survivors.claims.pop(member.learner, None)
        plan = survivors.plan
        if plan is None:
            self.weigh(member)
        elif member.learner in plan.sources:
            plan.sources[member.learner] = member.join.incarnation
            self._let_catch_up(member, plan)
        elif self._is_clearly_richer(member):
            self.begin({member.learner: member.join.incarnation})
        elif _holds_a_model(member):
            plan.reserves.setdefault(member.learner, False)

    def weigh(self, member: Member) -> None:
        """Decide whether the weights with which the learner has returned may replace merged work.

        To complete an unfinished recovery, they need only be richer than what that has left out.
        """
        survivors = self.run.survivors
        if survivors.plan is not None or member.learner in survivors.claims:
            return
        lead = NEAR * round_tokens(self.run, member)
        completes = any(
            fragment in self._unfinished and held.tokens > self._expected(fragment).tokens + lead
            for fragment, held in self._as_returned(member).items()
        )
        if completes or self._is_clearly_richer(member):
            survivors.claims[member.learner] = member.join.incarnation
            survivors.has_new_rival = True

    def _is_clearly_richer(self, member: Member) -> bool:
        held = self._as_returned(member)
        expected = {fragment: self._expected(fragment) for fragment in held}
        return self.run.lineage.challenge(held, round_tokens(self.run, member), expected)

    def _as_returned(self, member: Member) -> dict[int, Weights]:
        """Return the learner's fragments that could replace merged work.

        Without a restart, that takes a run whose clock has waited for the learner's tokens.
        """
        run = self.run
        held = {
            fragment: run.lineage.held_by(member, fragment)
            for fragment in holding.withheld_from(member)
            if holding.is_as_joined(member, fragment) and not can_catch_up(run, member, fragment)
        }
        recent = [fragment for fragment, weights in held.items() if weights.version[0] == run.epoch]
        is_late = not all(run.survivors.fits(member, fragment) for fragment in recent)
        if is_late and run.config.algorithm.shares_clock:
            return held
        return {fragment: weights for fragment, weights in held.items() if fragment not in recent}

    def _expected(self, fragment: int) -> Weights:
        """Return what the fragment will hold once the sources have uploaded all their training."""
        lineage = self.run.lineage
        survivors = self.run.survivors
        since = survivors.coming(fragment) if lineage.is_just_recovered(fragment) else 0
        carriers = (member for member in survivors.sources if survivors.carries(member, fragment))
        found = [lineage.newest(fragment, since)]
        found += [lineage.held_by(member, fragment) for member in carriers]
        return max(found, key=lambda weights: weights.tokens)

    def has_missed_recovery(self, member: Member) -> bool:
        """Return whether many steps of a returning learner are lost in some fragment, because that
        has gone on without it. Its other fragments must not add those steps either."""
        run = self.run
        lineage = run.lineage
        if run.survivors.is_source(member) or run.survivors.is_reserve(member):
            return False
        if run.survivors.carries_any(member):
            return bool(self._unfinished)
        as_restored = lineage.as_restored()
        return any(
            version[0] < run.epoch
            and fragment not in as_restored
            and not lineage.admits(fragment, lineage.held_by(member, fragment))
            and (member.account.merged_upto[fragment] or (0, 0))[0] < run.epoch
            and member.unmerged_steps(fragment) > FAR * run.config.algorithm.sync_every
            for fragment, version in enumerate(member.versions)
        )

    # ------------------------------------------------------------------ the plan

    def begin(self, sources: dict[str, str]) -> None:
        """Begin a recovery from these processes, in the place of any that is under way."""
        run = self.run
        survivors = run.survivors
        for member in survivors.sources:
            survivors.catch_ups.forget(member)
        members = [run.members[learner] for learner in sources]
        remaining = {fragment for member in members for fragment in holding.withheld_from(member)}
        reserves = {
            member.learner: self._can_add_its_work(member)
            for member in run.live
            if member.learner not in sources and _holds_a_model(member)
        }
        plan = survivors.plan = Plan(sources, remaining, reserves)
        # After a claim, the checkpoint that keeps the replaced work has been seen to.
        survivors.has_new_rival |= not survivors.claims
        survivors.claims.clear()
        for member in members:
            self._let_catch_up(member, plan)
            run.shortfalls.takes(member.learner)
        self._changed += [member for member in run.live if member.learner not in reserves]

    def _let_catch_up(self, member: Member, plan: Plan) -> None:
        fragments = plan.remaining.intersection(holding.withheld_from(member))
        behind = [fragment for fragment in fragments if can_catch_up(self.run, member, fragment)]
        self.run.survivors.catch_ups.order(member, behind)

    def _can_add_its_work(self, member: Member) -> bool:
        """Return whether a learner's own work is recent enough to be added, in all fragments."""
        run = self.run
        return run.survivors.standings.has_even_work(member) and all(
            can_keep_work(run, member, fragment)
            and holding.is_as_joined(member, fragment)
            and member.unmerged_steps(fragment) >= NEAR * run.config.algorithm.sync_every
            and (run.survivors.fits(member, fragment) or not run.links.is_stale(member, fragment))
            for fragment in range(len(member.versions))
        )

    def merged(self, fragment: int, used: Sequence[Contribution], is_recovery: bool) -> None:
        """Take a merge of these contributions."""
        if is_recovery:
            self._unfinished.discard(fragment)
        if (plan := self.run.survivors.plan) is not None:
            for learner in plan.sources.keys() & {upload.learner for upload in used}:
                plan.remaining.discard(fragment)
                plan.missed_since_s.pop(learner, None)

    def review(self) -> list[Member]:
        """End the recovery if nothing more can come. Returns the learners that have a new part."""
        plan = self.run.survivors.plan
        if plan is not None:
            self._set_aside_laggards(plan)
            if not self._goes_on(plan):
                self._end(plan)
        changed = [member for member in self._changed if member.live]
        self._changed = []
        return changed

    def _set_aside_laggards(self, plan: Plan) -> None:
        """Make a reserve of each source that has paused for so long that it would dilute the
        remaining fragments. The recovered ones get the others' steps of that time in full.

        One that has finished stays a source, since it could not add its work afterwards.
        """
        survivors = self.run.survivors
        sources = [member for member in survivors.sources if member.live]
        at_hand = [member for member in sources if member.state in AT_HAND]
        if len(sources) < 2 or not (at_hand and plan.remaining):
            return
        richest = max(at_hand, key=lambda member: min(survivors.standings.tokens(member)))
        for member in sources:
            remaining = sorted(plan.remaining)
            if not member.finals and would_dilute(self.run, member, richest, remaining):
                del plan.sources[member.learner]
                plan.missed_since_s.pop(member.learner, None)
                plan.reserves[member.learner] = True
                survivors.catch_ups.forget(member)

    def _goes_on(self, plan: Plan) -> bool:
        run = self.run
        survivors = run.survivors
        if run.recovery_wait.awaited or any(
            survivors.owes(member, fragment)
            for member in survivors.sources
            if member.state in AT_HAND
            for fragment in plan.remaining
        ):
            return True
        arrived = [upload for round_ in run.book.all() for upload in round_.ordered()]
        arrived += [upload for held in run.book.final_inbox.values() for upload in held.values()]
        return any(map(survivors.brings, arrived))

    def _end(self, plan: Plan) -> None:
        run = self.run
        survivors = run.survivors
        if sum(member.state in AT_HAND for member in survivors.sources) < len(plan.sources):
            self._unfinished |= plan.remaining
            for fragment in sorted(plan.remaining):
                run.shortfalls.settle(fragment)
        for member in survivors.sources:
            survivors.catch_ups.forget(member)
        survivors.plan = None
        survivors.has_new_rival = survivors.is_keeping
        for member in run.live:
            if member.learner in plan.reserves or member.learner in plan.sources:
                self.weigh(member)
                self._changed.append(member)
            if plan.reserves.get(member.learner) and not member.finals:
                self._let_add_its_work(member)

    def _let_add_its_work(self, member: Member) -> None:
        """Let a reserve upload its own work as a thin link does, unless it replaces the model."""
        run = self.run
        if run.survivors.carries_any(member):
            return
        for fragment in holding.withheld_from(member):
            if can_keep_work(run, member, fragment) and run.links.is_stale(member, fragment):
                run.links.of(member).left_out_of[fragment] = run.versions[fragment][1]
