"""Knows each learner's part in a recovery. `course.py` begins and ends one.

A *survivor* is a learner that has trained through an outage, and holds those weights in its memory
or in its own checkpoint. `lineage.py` has the rules by which weights are compared.

A recovery takes one fragment after the other, which lasts long over a thin link. So that all get
the same training, it has one `Plan`: the same *sources* supply every fragment. Any other learner
is a *reserve*. It keeps its model whole until the recovery is over, and is judged only then.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from dd_lightning.protocol import holding
from dd_lightning.protocol.accounts import DataPositions
from dd_lightning.protocol.members import FINISHING, TRAINING, Member, RunClock
from dd_lightning.protocol.messages import Contribution, Join
from dd_lightning.protocol.recovery.catching_up import MOST_MISSES, CatchUps, can_catch_up
from dd_lightning.protocol.recovery.lineage import NEAR, Weights
from dd_lightning.protocol.recovery.standings import MeasuredRun, Standings, round_tokens
from dd_lightning.protocol.run_parts import Arrivals, History, Notices

AT_HAND = (TRAINING, FINISHING)  # the states in which a learner can be asked for its weights


class RestartedRun(MeasuredRun, Protocol):
    """What the recovery uses of the `RunState` that holds it."""

    survivors: Survivors
    clock: RunClock
    merges: int
    positions: DataPositions
    initialized: bool
    arrivals: Arrivals
    history: History
    notices: Notices

    def note_once(self, text: str) -> None: ...

    def report_problem(self, key: str, text: str) -> None: ...

    def end_problem(self, key: str, text: str = "") -> None: ...


@dataclass(slots=True)
class Plan:
    """The recovery that is under way.

    Attributes:
        sources: for each learner whose weights it takes, the process that holds them.
        remaining: the fragments that the sources have yet to supply.
        reserves: for each other learner, whether it adds its own work to the result afterwards.
        missed_since_s: since when each absent source is waited for.
    """

    sources: dict[str, str]
    remaining: set[int]
    reserves: dict[str, bool] = field(default_factory=dict)
    missed_since_s: dict[str, float] = field(default_factory=dict)


class Survivors:
    """Knows who holds training that the global weights lack.

    Attributes:
        claims: the processes that may replace merged work in the next recovery, by learner.
        has_new_rival: weights may replace merged work that no checkpoint keeps yet.
        is_keeping: a merge waits for that checkpoint.
        steps_to_repeat: by how many steps the schedule has gone back, less those it has regained.
    """

    def __init__(self, run: RestartedRun) -> None:
        self.run = run
        self.plan: Plan | None = None
        self.claims: dict[str, str] = run.by_learner({})
        self.has_new_rival = self.is_keeping = False
        self.steps_to_repeat = 0
        self.standings = Standings(run)
        self.catch_ups = CatchUps(run)

    # ------------------------------------------------------------------ parts

    @property
    def sources(self) -> list[Member]:
        """The learners that supply the recovery under way, connected or not."""
        found = map(self.run.members.get, self.plan.sources if self.plan else ())
        return [member for member in found if member and self.is_source(member)]

    def is_source(self, member: Member) -> bool:
        plan = self.plan
        return plan is not None and plan.sources.get(member.learner) == member.join.incarnation

    def is_reserve(self, member: Member) -> bool:
        return self.plan is not None and member.learner in self.plan.reserves

    def is_remaining(self, fragment: int) -> bool:
        return self.plan is not None and fragment in self.plan.remaining

    def stands_by(self, member: Member) -> bool:
        """Return whether the learner keeps its model whole, since a later recovery may take it."""
        return self.carries_any(member) if self.plan is None else self.is_reserve(member)

    def gives_up_weights(self, member: Member) -> None:
        """Note that the learner loads the whole model, and so is no survivor any more."""
        self.catch_ups.forget(member)
        self.standings.forget(member)
        self.run.links.of(member).left_out_of.clear()
        self.claims.pop(member.learner, None)
        if self.plan is not None:
            self.plan.reserves.pop(member.learner, None)

    # ------------------------------------------------------------------ weights

    def _leads(self, learner: str, incarnation: str, fragment: int, weights: Weights) -> bool:
        lineage = self.run.lineage
        if self.plan is None:
            return lineage.leads(fragment, weights, self.claims.get(learner) == incarnation)
        is_planned = self.plan.sources.get(learner) == incarnation and self.is_remaining(fragment)
        return is_planned and lineage.leads(fragment, weights, may_replace=True)

    def carries(self, member: Member, fragment: int) -> bool:
        """Return whether the learner's weights are to replace the global fragment."""
        if not holding.is_withheld(member, fragment) or member.given_up >= MOST_MISSES:
            return False
        held = self.run.lineage.held_by(member, fragment)
        if not self._leads(member.learner, member.join.incarnation, fragment, held):
            return False
        if self.plan is None:
            return not can_catch_up(self.run, member, fragment)
        return not self.catch_ups.is_due(member, fragment)

    def carries_any(self, member: Member) -> bool:
        return any(self.carries(member, fragment) for fragment in holding.withheld_from(member))

    def may_bring_steps_back(self, member: Member) -> bool:
        """Return whether a recovery of the learner's weights would move the schedule forward."""
        run = self.run
        if not (self.steps_to_repeat and self.carries_any(member)):
            return False
        near = NEAR * run.config.algorithm.sync_every
        return min(self.standings.steps_held(member)) > run.progress + near

    def holds_unrecovered_work(self, member: Member) -> bool:
        """Return whether the model lacks the learner's work of an outage, or of a slow recovery."""
        fragments = range(len(member.versions)) if member.state in AT_HAND else ()
        is_ahead = any(self.has_trained_on(member, fragment) for fragment in fragments)
        return is_ahead or self.carries_any(member)

    def is_as_held(self, upload: Contribution) -> bool:
        """Return whether a contribution holds whole weights that no download has overwritten."""
        header = upload.work
        member = self.run.members[upload.learner]
        is_held = header.base[0] < self.run.epoch or holding.is_withheld(member, header.fragment)
        return is_held and not header.bits

    def brings(self, upload: Contribution) -> bool:
        """Return whether a contribution holds weights that are to replace the global fragment."""
        if not self.is_as_held(upload):
            return False
        weights = self.run.lineage.uploaded(upload)
        return self._leads(upload.learner, upload.incarnation, upload.work.fragment, weights)

    def fits(self, member: Member, fragment: int, merges_first: int = 0) -> bool:
        """Return whether the learner's weights may enter an outer step, after so many merges."""
        lineage = self.run.lineage
        if member.has_missed_recovery and member.versions[fragment][0] < self.run.epoch:
            return False
        return lineage.admits(fragment, lineage.held_by(member, fragment), merges_first)

    def equals(self, member: Member, members: Sequence[Member]) -> Iterator[Member]:
        """Yield those of these learners whose weights could stand in for this one's."""
        if self.is_source(member):
            return self.standings.equals(member, filter(self.is_source, members), is_strict=True)
        return self.standings.equals(member, members, is_strict=False)

    def is_needed(self, member: Member, fragment: int, members: Sequence[Member]) -> bool:
        """Return whether the learner carries training that no much faster links could upload."""
        if not self.carries(member, fragment):
            return False
        return not self.run.links.holds_up(member, list(self.equals(member, members)))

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

    def has_caught_up(self, member: Member, fragment: int) -> bool:
        """Take note of the version that the learner holds. Returns whether it has added its work to
        that one, and the recovery is still to take the result."""
        is_newer = member.versions[fragment][0] == self.run.epoch
        if not (is_newer and self.catch_ups.is_due(member, fragment)):
            return False
        self.catch_ups.end(member, fragment)
        return self.is_source(member) and self.is_remaining(fragment)

    # ------------------------------------------------------------------ what is still to come

    def owes(self, member: Member, fragment: int) -> bool:
        """Return whether a source has yet to upload this fragment."""
        if member.released or member.given_up >= MOST_MISSES or not self.is_remaining(fragment):
            return False
        if member.finals:
            return holding.is_withheld(member, fragment) and not member.finals[fragment].done
        return holding.is_withheld(member, fragment) or self.catch_ups.is_due(member, fragment)

    def hands_in_soon(self, member: Member, fragment: int) -> bool:
        """Return whether a finished survivor still owes this fragment to the recovery."""
        final = member.finals.get(fragment)
        if member.released or not final or final.done:
            return False
        inbox = self.run.book.final_inbox
        has_come = member.learner in inbox.get(fragment, {})
        # Its room may be full of later fragments, which are merged only after this one.
        is_blocked = final.waits and any(member.learner in held for held in inbox.values())
        return self.carries(member, fragment) and not (has_come or is_blocked)

    def lacks_source(self, fragment: int, uploads: Sequence[Contribution]) -> bool:
        """Return whether a merge of these uploads would leave a recovery half done.

        A round stops waiting for a learner that makes its last step, so the next one must take it.
        """
        run = self.run
        given = [run.members[upload.learner] for upload in uploads]
        for member in run.in_state(FINISHING):
            is_left_out = all(peer is not member for peer in given) and not member.released
            is_due = self.has_trained_on(member, fragment) or self.hands_in_soon(member, fragment)
            if is_left_out and is_due:
                return True
        return any(
            self.owes(member, fragment)
            and (self.carries(member, fragment) or self.catch_ups.is_due(member, fragment))
            and not any(self.equals(member, given))
            for member in self.sources
            if member.state in AT_HAND
        )

    def coming(self, fragment: int) -> int:
        """Return the most tokens that a learner has trained since its part in the last merge."""
        return max((self.since_version(peer, fragment) for peer in self.run.live), default=0)

    def since_version(self, member: Member, fragment: int) -> int:
        """Return the learner's tokens since its upload to the newest version; 0 without one."""
        is_in = member.account.merged_upto[fragment] == self.run.fragments.made_by[fragment]
        return member.account.pending(fragment) if is_in else 0

    def has_trained_on(self, member: Member, fragment: int) -> bool:
        """Return whether the learner holds the many steps for which a recovery merge has lasted."""
        run = self.run
        if not run.lineage.is_just_recovered(fragment):
            return False
        return self.since_version(member, fragment) > NEAR * round_tokens(run, member)
