"""Decides whose weights a recovery merge takes, and for whom it waits.

A *survivor* is a learner that has trained through an outage, and holds those weights in its memory
or in its own checkpoint. `lineage.py` has the rules by which weights are compared.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Protocol

from dd_lightning.errors import some_names
from dd_lightning.protocol import holding
from dd_lightning.protocol.bandwidth.links import Links
from dd_lightning.protocol.clock.sizes import SizedRun, Sizes
from dd_lightning.protocol.members import FINISHING, GONE, TRAINING, Member
from dd_lightning.protocol.messages import Contribution, Join
from dd_lightning.protocol.recovery.lineage import FAR, MARGIN, NEAR, Lineage, Weights

MOST_MISSES = 4  # rounds in a row that wait in vain for a survivor, before it is given up
AWAITED = "awaited"  # key of the problem
WAITS = (
    "the recovery merge waits for {names}, since the learners that are back hold less than half of "
    "the tokens. They train on meanwhile, for at most timeouts.recovery = {seconds:g} s. If the "
    "syncer has moved, copy the new site files to their sites. If a site is gone for good, revoke "
    "its key with `dd-lightning keys revoke`"
)


class RestartedRun(SizedRun, Protocol):
    """What the recovery uses of the `RunState` that holds it."""

    links: Links
    lineage: Lineage
    sizes: Sizes
    merges: int
    reanchor: set[int]
    joins: dict[str, int]
    warned: dict[str, str]
    initialized: bool
    resumed: bool
    first_join_s: float

    def report_problem(self, key: str, text: str) -> None: ...

    def end_problem(self, key: str, text: str = "") -> None: ...


def round_tokens(run: RestartedRun, member: Member | None = None) -> float:
    """Return the tokens that one of the run's large learners trains between two merges."""
    batch = run.sizes.batch or (run.sizes.batch_of(member) if member else 0.0)
    return batch * run.config.algorithm.sync_every * run.links.stretch


def without_latecomers(
    run: RestartedRun, members: Sequence[Member], fragment: int, passed_steps: int
) -> Sequence[Member]:
    """Leave out the learners that have missed many of the steps since the fragment's last round.

    After a slow recovery or a stall, one round brings the work of many. If most of that work is
    behind a thin link, a latecomer would close the round before it arrives, or average it away. No
    later round makes up for that, since it shortens an upload to the work of one round.
    """
    links = run.links
    most_missed = FAR * run.config.algorithm.sync_every * links.stretch
    if passed_steps <= most_missed or fragment in run.reanchor:
        return members
    steps = {}  # how many of the passed steps each learner's unmerged work spans
    tokens = {}  # its tokens in that span
    for member in members:
        batch = run.sizes.batch_of(member)
        per_step = batch * links.step_s / (member.steps.value or math.inf)
        pending = 0 if links.is_stale(member, fragment) else member.account.pending(fragment)
        tokens[member.learner] = min(pending, passed_steps * per_step)
        steps[member.learner] = tokens[member.learner] / (per_step or math.inf)
    holder = max(members, key=lambda member: tokens[member.learner], default=None)
    if holder is None or not links.part(holder).bits:
        return members
    least = steps[holder.learner] - most_missed
    others = [member for member in members if steps[member.learner] >= least]
    return others if len(others) >= run.config.quorum else members


class Survivors:
    """Knows who holds training that the global weights lack.

    Attributes:
        awaited: the learners for whom the first merge of this start waits.
        may_wait: False once an operator wants the run saved with those who are back.
        has_new_rival: weights may replace merged work that no checkpoint keeps yet.
        is_keeping: a merge waits for that checkpoint.
    """

    def __init__(self, run: RestartedRun) -> None:
        self.run = run
        self.awaited: list[str] = []
        self.may_wait = True
        self.has_new_rival = self.is_keeping = False
        self._returned_s: dict[str, float] = run.by_learner({})  # each survivor's first return

    @property
    def holds_merges(self) -> bool:
        return self.is_keeping or bool(self.awaited)

    def carries(self, member: Member, fragment: int) -> bool:
        """Return whether the learner's weights are to replace the global fragment."""
        if not holding.is_withheld(member, fragment) or member.given_up >= MOST_MISSES:
            return False
        return self.run.lineage.leads(fragment, self.run.lineage.held_by(member, fragment))

    def carries_any(self, member: Member) -> bool:
        return any(self.carries(member, fragment) for fragment in holding.withheld_from(member))

    def fits(self, member: Member, fragment: int, merges_first: int = 0) -> bool:
        """Return whether the learner's weights may enter an outer step, after so many merges."""
        lineage = self.run.lineage
        return lineage.admits(fragment, lineage.held_by(member, fragment), merges_first)

    def equals(self, member: Member, fragment: int, members: Sequence[Member]) -> list[Member]:
        """Return those of these learners whose weights add about as many tokens, or more."""
        lineage = self.run.lineage
        newest = self.run.lineage.contents(fragment).tokens
        held = lineage.held_by(member, fragment)
        if lineage.is_chosen(held):
            members = [peer for peer in members if peer.versions[fragment][0] == held.version[0]]
        least = newest + (held.tokens - newest) / MARGIN
        least -= FAR * round_tokens(self.run, member)
        return [member for member in members if lineage.held_by(member, fragment).tokens >= least]

    def is_needed(self, member: Member, fragment: int, members: Sequence[Member]) -> bool:
        """Return whether the learner carries training that no much faster links could upload."""
        if not self.carries(member, fragment):
            return False
        return not self.run.links.holds_up(member, self.equals(member, fragment, members))

    def has_to_hand_in(self, fragment: int, uploads: Sequence[Contribution]) -> bool:
        """Return whether a recovery would end half done if these were merged before the last ones.

        That is so if a survivor has made its last step while its upload was under way.
        """
        lineage = self.run.lineage
        starts = {upload.work.base[0] for upload in uploads}
        return any(
            self.carries(member, fragment)
            and lineage.is_chosen(lineage.held_by(member, fragment))
            and member.versions[fragment][0] not in starts
            for member in self.run.in_state(FINISHING)
            if not member.released
        )

    def weigh(self, member: Member) -> None:
        """Decide whether the weights with which the learner has returned may replace merged work.

        Without a restart, that takes a run whose clock has waited for the learner's tokens.
        """
        run = self.run
        by_start = defaultdict[int, dict[int, Weights]](dict)
        for fragment in holding.withheld_from(member):
            weights = run.lineage.held_by(member, fragment)
            if member.join.versions[fragment : fragment + 1] == (weights.version,):
                by_start[weights.version[0]][fragment] = weights
        is_late = not all(self.fits(member, fragment) for fragment in by_start[run.epoch])
        if not (is_late and run.config.algorithm.shares_clock):
            del by_start[run.epoch]
        for held in by_start.values():
            self.has_new_rival |= run.lineage.challenge(held, round_tokens(run, member))

    def is_worth_resuming(self, saved: Join) -> bool:
        """Return whether a checkpoint's weights hold clearly more tokens than the global ones."""
        lineage = self.run.lineage
        steps, tokens = max(saved.pending)
        least = (
            round_tokens(self.run) or tokens / max(1, steps) * self.run.config.algorithm.sync_every
        )
        return any(
            lineage.weights(p, version, saved.contents_of(p, version), *saved.pending[p]).tokens
            > lineage.contents(p).tokens + NEAR * least
            for p, version in enumerate(saved.versions)
        )

    @property
    def _all_are_back_by_s(self) -> float:
        """Until when all that trained are awaited. Sites whose files are copied by hand return one
        by one, so each return begins that wait anew."""
        last_s = max(self._returned_s.values(), default=self.run.first_join_s)
        return last_s + self.run.config.timeouts.reanchor

    def deadlines(self) -> list[float]:
        most_by_s = self.run.first_join_s + self.run.config.timeouts.recovery_s
        return [self._all_are_back_by_s, most_by_s] if self.awaited else []

    def _find_awaited(self, now: float) -> list[str]:
        run = self.run
        timeouts = run.config.timeouts
        survivors = [member for member in run.live if member.join.continues]
        if not survivors:
            return []
        for member in survivors:
            self._returned_s.setdefault(member.learner, member.joined_s)
        back = [member for member in run.live if member.state in (TRAINING, FINISHING)]
        awaited = []
        if now < run.first_join_s + timeouts.recovery_s:
            awaited = run.sizes.missing(back, timeouts.round)
        if not awaited and now < self._all_are_back_by_s and self._needs_all(back):
            left = [member for member in run.members.values() if member.state == GONE]
            slots = {member.data_slot for member in (*back, *left)}
            awaited = [size.learner for size in run.sizes.away(slots, timeouts.round)]
        return awaited

    def _needs_all(self, back: Sequence[Member]) -> bool:
        """Return whether the first merge would cost those that are not back yet their work."""
        if {member.state for member in back} == {FINISHING}:
            return self.run.config.algorithm.shares_clock  # it is the run's last merge then
        return any(map(self.carries_any, self.run.live))

    def review_wait(self, now: float) -> None:
        """Bring `awaited` up to date, and tell the operator once the wait is not a short one."""
        run = self.run
        timeouts = self.run.config.timeouts
        before = self.awaited
        is_early = run.resumed and not run.started
        self.awaited = self._find_awaited(now) if self.may_wait and is_early else []
        if self.awaited != before:
            run.end_problem(AWAITED)
        absent = [
            learner
            for learner in self.awaited
            if learner not in run.members or not run.members[learner].live
        ]
        if absent and now >= self._all_are_back_by_s:
            text = WAITS.format(names=some_names(self.awaited, 8), seconds=timeouts.recovery_s)
            run.report_problem(AWAITED, text)
