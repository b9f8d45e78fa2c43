"""Decides whose weights a recovery merge takes. `waiting.py` decides for whom it waits.

A *survivor* is a learner that has trained through an outage, and holds those weights in its memory
or in its own checkpoint. `lineage.py` has the rules by which weights are compared.

A recovery takes one fragment after the other, which lasts long over a thin link. So that all get
the same training, the survivor with the richest weights in a recovery merge becomes a *source*. No
other fragment is then merged without its weights, or without weights that are nearly as rich.
A survivor that returns in the middle is *too late*: unless it is clearly richer than the sources,
it is left out of the remaining fragments as well, for as long as a source can supply them.
A source may first have to *catch up* in some fragments (`catching_up.py`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Protocol

from dd_lightning.protocol import holding
from dd_lightning.protocol.accounts import DataPositions
from dd_lightning.protocol.bandwidth.links import Links
from dd_lightning.protocol.clock.sizes import SizedRun, Sizes
from dd_lightning.protocol.members import FINISHING, TRAINING, Member
from dd_lightning.protocol.messages import Contribution, Join
from dd_lightning.protocol.recovery.catching_up import CatchUp, can_catch_up
from dd_lightning.protocol.recovery.lineage import FAR, MARGIN, NEAR, Lineage, Weights
from dd_lightning.protocol.run_parts import Arrivals, History, Notices

MOST_MISSES = 4  # rounds in a row that wait in vain for a survivor, before it is given up


class RestartedRun(SizedRun, Protocol):
    """What the recovery uses of the `RunState` that holds it."""

    links: Links
    lineage: Lineage
    survivors: Survivors
    sizes: Sizes
    merges: int
    positions: DataPositions
    initialized: bool
    arrivals: Arrivals
    history: History
    notices: Notices

    def report_problem(self, key: str, text: str) -> None: ...

    def end_problem(self, key: str, text: str = "") -> None: ...


def round_tokens(run: RestartedRun, member: Member | None = None) -> float:
    """Return the tokens that one of the run's large learners trains between two merges."""
    batch = run.sizes.batch or (run.sizes.batch_of(member) if member else 0.0)
    return batch * run.config.algorithm.sync_every * run.links.stretch


class Survivors:
    """Knows who holds training that the global weights lack.

    Attributes:
        has_new_rival: weights may replace merged work that no checkpoint keeps yet.
        is_keeping: a merge waits for that checkpoint.
    """

    def __init__(self, run: RestartedRun) -> None:
        self.run = run
        self.has_new_rival = self.is_keeping = False
        self._sources: dict[str, None] = run.by_learner({})
        self._taken: dict[str, None] = run.by_learner({})  # all that were in a recovery merge
        self._too_late: dict[str, None] = run.by_learner({})
        self._catch_ups: dict[str, dict[int, CatchUp]] = run.by_learner({})  # by fragment

    @property
    def has_source(self) -> bool:
        return bool(self._sources)

    def carries(self, member: Member, fragment: int) -> bool:
        """Return whether the learner's weights are to replace the global fragment."""
        return self._leads(member, fragment) and not self.is_too_late(member, fragment)

    def is_too_late(self, member: Member, fragment: int) -> bool:
        """Return whether the fragment is recovered without this survivor, as the first ones were.

        A finished learner hands in its weights in any case.
        """
        if member.learner not in self._too_late or member.finals:
            return False
        return self._leads(member, fragment) and bool(self._held_by_sources(fragment))

    def _held_by_sources(self, fragment: int) -> list[Weights]:
        """Return the weights that sources have yet to upload for a fragment."""
        run = self.run
        return [
            run.lineage.held_by(member, fragment)
            for member in run.in_state(TRAINING, FINISHING)
            if member.learner in self._sources and self._leads(member, fragment)
        ]

    def _comes_too_late(self, member: Member) -> bool:
        """Return whether a returning learner would lose to the sources, were the recovery over."""
        lineage = self.run.lineage
        remaining = [p for p in holding.withheld_from(member) if self._leads(member, p)]
        if member.learner in self._taken or not remaining:
            return False
        tokens = round_tokens(self.run, member)
        return all(
            any(
                not lineage.outdoes(fragment, lineage.held_by(member, fragment), held, tokens)
                for held in self._held_by_sources(fragment)
            )
            for fragment in remaining
        )

    def _supplies_the_model(self, member: Member) -> bool:
        """Return whether the learner is a source, or is about to become the first one."""
        if self._sources:
            return member.learner in self._sources
        withheld = holding.withheld_from(member)
        return any(self.is_needed(member, fragment, self.run.live) for fragment in withheld)

    def _can_catch_up(self, member: Member, fragment: int) -> bool:
        return can_catch_up(self.run, member, fragment, round_tokens(self.run, member))

    def let_catch_up(self, member: Member, fragment: int) -> None:
        """Decide whether a learner keeps its work on an outdated version, which it must give up."""
        if self._can_catch_up(member, fragment) and self._supplies_the_model(member):
            self._catch_ups.setdefault(member.learner, {})[fragment] = CatchUp()

    def catches_up(self, member: Member, fragment: int) -> bool:
        """Return whether the learner is to keep its work when it applies the fragment."""
        catch_up = self._catch_ups.get(member.learner, {}).get(fragment)
        return catch_up is not None and catch_up.version is None

    def has_caught_up(self, member: Member, fragment: int) -> bool:
        """Take note of the version that the learner holds. Returns whether it has added its work to
        that one, and the recovery is still to take the result."""
        run = self.run
        own = self._catch_ups.get(member.learner, {})
        version = member.versions[fragment]
        if fragment not in own or version[0] != run.epoch:
            return False
        is_recovered = run.lineage.is_replaced(fragment, (run.epoch, 0))
        has_moved_on = own[fragment].version not in (None, version)
        if is_recovered or has_moved_on or not self._supplies_the_model(member):
            del own[fragment]
            return False
        own[fragment].version = version
        run.lineage.let_lead(fragment, version)
        return True

    def gives_up_weights(self, member: Member) -> None:
        """Note that the learner loads the whole model, and so has no work to add."""
        self._catch_ups.pop(member.learner, None)

    def cancelled(self, fragment: int) -> None:
        """Count a round that has lacked its source. No fragment waits for a download for ever."""
        for own in self._catch_ups.values():
            if fragment in own and own[fragment].version is None:
                own[fragment].cancelled += 1
                if own[fragment].cancelled >= MOST_MISSES:
                    del own[fragment]

    def in_time(self, members: Sequence[Member], fragment: int) -> Sequence[Member]:
        """Return these learners without those that are too late, unless the quorum needs them."""
        others = [member for member in members if not self.is_too_late(member, fragment)]
        return others if len(others) >= self.run.config.quorum else members

    def _leads(self, member: Member, fragment: int) -> bool:
        if not holding.is_withheld(member, fragment) or member.given_up >= MOST_MISSES:
            return False
        held = self.run.lineage.held_by(member, fragment)
        return self.run.lineage.leads(fragment, held) and not self._is_matched(fragment, held)

    def _is_matched(self, fragment: int, held: Weights) -> bool:
        """Return whether the fragment was recovered from weights that were about as rich.

        A survivor trains on while they travel. So does their learner, and uploads that next.
        """
        run = self.run
        if not run.lineage.is_replaced(fragment, (run.epoch, 0)) or held.version[0] == run.epoch:
            return False
        soon = run.lineage.contents(fragment).tokens + self.coming(fragment)
        return held.tokens <= soon + round_tokens(run)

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

    def has_missed_recovery(self, member: Member) -> bool:
        """Return whether many steps of a returning learner are lost in some fragment, because that
        was recovered without it. Its other fragments must not bring those steps either."""
        run = self.run
        if any(self._leads(member, fragment) for fragment in holding.withheld_from(member)):
            return False
        return any(
            version[0] < run.epoch
            and run.lineage.is_replaced(fragment, (run.epoch, 0))
            and (member.account.merged_upto[fragment] or (0, 0))[0] < run.epoch
            and member.unmerged_steps(fragment) > FAR * run.config.algorithm.sync_every
            for fragment, version in enumerate(member.versions)
        )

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
        if member.learner in self._sources:
            least = held.tokens - NEAR * round_tokens(self.run, member)
        else:
            least = newest + (held.tokens - newest) / MARGIN - FAR * round_tokens(self.run, member)
        return [peer for peer in members if lineage.held_by(peer, fragment).tokens >= least]

    def is_needed(self, member: Member, fragment: int, members: Sequence[Member]) -> bool:
        """Return whether the learner carries training that no much faster links could upload."""
        if not self.carries(member, fragment):
            return False
        return not self.run.links.holds_up(member, self.equals(member, fragment, members))

    def recovered(self, uploads: Sequence[Contribution]) -> None:
        """Note the source of a recovery merge, before `Lineage` has its new version."""
        self._sources[self.run.lineage.richest(uploads).learner] = None
        for upload in uploads:
            self._taken[upload.learner] = None
            self._too_late.pop(upload.learner, None)

    def hands_in_soon(self, member: Member, fragment: int) -> bool:
        """Return whether a finished survivor still owes this fragment to the recovery.

        Once that has begun without the survivor, no fragment waits for it.
        """
        final = member.finals.get(fragment)
        is_left_out = self.has_source and member.learner not in self._taken
        if is_left_out or member.released or not final or final.done:
            return False
        inbox = self.run.book.final_inbox
        has_come = member.learner in inbox.get(fragment, {})
        # Its room may be full of later fragments, which are merged only after this one.
        is_blocked = final.waits and any(member.learner in held for held in inbox.values())
        return self.carries(member, fragment) and not (has_come or is_blocked)

    def lacks_source(self, fragment: int, uploads: Sequence[Contribution]) -> bool:
        """Return whether a merge of these uploads would leave a recovery half done."""
        run = self.run
        given = [run.members[upload.learner] for upload in uploads]
        for member in run.in_state(FINISHING):
            is_left_out = all(peer is not member for peer in given) and not member.released
            if is_left_out and self.has_trained_on(member, fragment):
                return True
        return any(
            self._is_owed(member, fragment) and not self.equals(member, fragment, given)
            for member in run.in_state(TRAINING, FINISHING)
        )

    def _is_owed(self, member: Member, fragment: int) -> bool:
        """Return whether the recovery has begun with weights such as this learner's.

        A finished learner stands in for a source of the same start, since no later round would.
        """
        if member.learner in self._sources and self.catches_up(member, fragment):
            return not member.finals
        if member.released or not self.carries(member, fragment):
            return False
        lineage = self.run.lineage
        stands_in = member.state == FINISHING and lineage.is_chosen(
            lineage.held_by(member, fragment)
        )
        return member.learner in self._sources or stands_in

    def weigh(self, member: Member, has_returned: bool = False) -> None:
        """Decide whether the weights with which the learner has returned may replace merged work.

        Without a restart, that takes a run whose clock has waited for the learner's tokens.
        """
        run = self.run
        if has_returned:
            self._too_late.pop(member.learner, None)
            if self._comes_too_late(member):
                self._too_late[member.learner] = None
        if any(self.is_too_late(member, fragment) for fragment in holding.withheld_from(member)):
            return
        by_start = defaultdict[int, dict[int, Weights]](dict)
        for fragment in holding.withheld_from(member):
            weights = run.lineage.held_by(member, fragment)
            if holding.is_as_joined(member, fragment) and not self._can_catch_up(member, fragment):
                by_start[weights.version[0]][fragment] = weights
        is_late = not all(self.fits(member, fragment) for fragment in by_start[run.epoch])
        if not (is_late and run.config.algorithm.shares_clock):
            del by_start[run.epoch]
        # While a source is here, `lacks_source` sees to it that no fragment goes on without it.
        is_source = has_returned and (member.learner in self._sources or self.carries_any(member))
        for held in by_start.values():
            self.has_new_rival |= run.lineage.challenge(held, round_tokens(run, member), is_source)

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
