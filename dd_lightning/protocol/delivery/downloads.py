"""Queues, sends and times the learners' downloads. Only this file changes a member's `outbox`.

`offers.py` decides when a learner may have a new version, and `download_plan.py` in which form.
"""

from __future__ import annotations

import math

from dd_lightning.protocol import holding
from dd_lightning.protocol.actions import (
    MAIN,
    ROUNDED,
    DownloadPlan,
    SendFragment,
)
from dd_lightning.protocol.bandwidth.link_plan import FULL_BITS, WHOLE_BITS, cost
from dd_lightning.protocol.delivery.downlinks import Downlinks
from dd_lightning.protocol.delivery.download_plan import DownloadPlanner
from dd_lightning.protocol.delivery.held_copies import HeldCopies
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Version
from dd_lightning.protocol.run_state import RunState

KEPT_CHANGES = 7  # for a learner that catches up: of 4 bits each, they are smaller than the whole
ROUNDED_BITS = 8
AGED_MERGES = 2


class Downloads:
    """The downloads of one start of the syncer."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.links = run.links
        self.copies = HeldCopies(run)
        self.downlinks = Downlinks(run, self.copies)
        self._planner = DownloadPlanner(run, self.copies, self.downlinks)

    def plan(self, number: int, now: float, reaches_all: bool = False) -> DownloadPlan:
        """Return what the merge of the round with this number prepares for the learners.

        If it `reaches_all`, as a commit does, no thin link skips it or gets a coarse copy.
        """
        if not self.links.adapts:
            return DownloadPlan()
        fragment = self.run.book.fragment_of(number)
        self.copies.fragments[fragment].coming = {}
        off_main = [] if reaches_all else self._planner.off_main(fragment, now)
        for member in off_main:
            # This precedes the plan, to which a waiting download would make the link look busy.
            self._skip(member, fragment)
        return self._planner.plan(number, off_main, now)

    def _skip(self, member: Member, fragment: int) -> None:
        """Let the learner go without the newest version. Rounds then ask only for its own work."""
        member.outbox.withdraw(fragment)
        self.links.part(member).kept.add(fragment)

    def provide_base(self, member: Member, fragment: int) -> None:
        """See that the newest version reaches a learner whose pull names it as the base."""
        outbox = member.outbox
        newest = max([member.versions[fragment], *outbox.versions(fragment)])
        if newest < self.run.versions[fragment] and fragment not in outbox.waiting:
            self.require(member, fragment)

    def _is_base(self, member: Member, fragment: int) -> bool:
        """Whether an open round waits for an answer that needs the newest version."""
        round_ = self.run.book.open.get(fragment)
        if round_ is None or member.learner not in round_.unanswered:
            return False
        return member.learner not in round_.bits and not holding.is_pulled_as_held(member, fragment)

    def require(self, member: Member, fragment: int) -> None:
        """Queue the newest version, however thin the learner's link is."""
        member.outbox.offer(fragment)

    def withdraw(self, member: Member, fragment: int) -> None:
        """Take the fragment out of the learner's queue."""
        member.outbox.withdraw(fragment)

    def offer(self, member: Member, fragment: int) -> None:
        """Queue the newest version for the learner, unless its downlink skips that one."""
        can_follow = self.copies.can_follow(member, fragment)
        if not (can_follow and member.learner in self.copies.fragments[fragment].plan.skipped):
            member.outbox.offer(fragment, is_needed=not can_follow)

    def send_waiting(self, member: Member, most_in_flight: int, now: float) -> None:
        """Send what is queued for the learner, as far as its downlink has room."""
        while (fragment := member.outbox.next(most_in_flight)) is not None:
            if self.downlinks.is_clogged(member, now):
                break
            waits_for_order = member.apart is not None and not member.apart.order
            if holding.is_withheld(member, fragment) or member.released or waits_for_order:
                member.outbox.withdraw(fragment)
            elif not self._gives_way(member, fragment):
                self.send(member, fragment, now)

    def _gives_way(self, member: Member, fragment: int) -> bool:
        """Return whether this is the last fragment of an install, and leaves the queue for now.

        Over a thin link, the first ones have aged by then. They are sent once more before it.
        """
        standing = member.apart
        if standing is None or fragment not in standing.unsent:
            return False
        if standing.last is None and standing.unsent == {fragment}:
            standing.last = fragment
            for other, (_, newest) in enumerate(self.run.versions):
                _, sent = max(member.outbox.versions(other), default=(0, newest))
                if newest - sent >= AGED_MERGES:
                    standing.unsent.add(other)
                    self.require(member, other)
        if fragment == standing.last and len(standing.unsent) > 1:
            self.withdraw(member, fragment)
            return True
        standing.unsent.remove(fragment)
        if standing.last is not None and standing.unsent == {standing.last}:
            self.require(member, standing.last)
        return False

    def send(self, member: Member, fragment: int, now: float, is_held: bool = False) -> None:
        """Send the newest version. A downlink that has become thin meanwhile waits for its turn,
        unless the learner has been asked for work on top of this version."""
        run = self.run
        outbox = member.outbox
        version = run.versions[fragment]
        since = outbox.arrived.get(fragment)
        _, name = self.copies.copy_of(member, fragment, version) or (0, MAIN)
        is_needed = fragment in outbox.needed or self._is_base(member, fragment)
        if self.downlinks.is_thin(member) and name == MAIN and not is_needed:
            self._skip(member, fragment)
            return
        size = 0.0 if is_held else self._change_size(member, fragment, name)
        if name == ROUNDED or self._gets_rounded(member, fragment, size):
            name = ROUNDED
            since = None
            size = self.links.size(fragment, ROUNDED_BITS)
            self.copies.record_rounded(member, fragment)
        elif size == math.inf:
            size = self.links.size(fragment, WHOLE_BITS)
            if self.links.adapts and self.copies.copy_of(member, fragment, since):
                since = None
        outbox.sent(fragment, version, now, size)
        run.actions.append(
            SendFragment(
                member.session,
                member.generation,
                fragment,
                version,
                run.fragments.made_by[fragment],
                member.account.merged_upto[fragment],
                since,
                name,
                self.copies.keeps(member, fragment),
                is_held,
                run.lineage.contents(fragment),
                member.apart.order if member.apart else 0,
            )
        )

    def _change_size(self, member: Member, fragment: int, name: str) -> float:
        """Return the size of what leads from the learner's copy to the newest one of that name;
        infinity if nothing does."""
        since = member.outbox.arrived.get(fragment)
        if since == self.run.versions[fragment]:
            return 0.0
        held = self.copies.copy_of(member, fragment, since)
        for order in self.copies.fragments[fragment].plan.copies:
            if order.name == name and held in order.sources:
                return self.links.size(fragment, order.bits or FULL_BITS)
        if held is None or held[0] < self.run.fragments.kept_from[fragment]:
            return math.inf
        changes = self.copies.changes_behind(held, fragment)
        is_kept = name == MAIN and changes <= KEPT_CHANGES
        return changes * self.links.size(fragment, self.links.full.bits) if is_kept else math.inf

    def _gets_rounded(self, member: Member, fragment: int, change_size: float) -> bool:
        """Whether to send rounded weights in place of changes of that size, or of exact weights.

        Three kinds of weights are always exact: the run's first ones, those of a learner that goes
        on from a cut, and those that no further step would refine.
        """
        if not self.links.adapts or change_size <= 2 * self.links.size(fragment, FULL_BITS):
            return False
        begins_at = member.pace.begins_at
        has_ended = member.finals or (begins_at is not None and begins_at == member.join.max_steps)
        if not self.run.versions[fragment][1] or member.counts_at_once or has_ended:
            return False
        return not self.downlinks.is_quick(member, min(change_size, cost(WHOLE_BITS)))

    def received(self, member: Member, fragment: int, version: Version, now: float) -> bool:
        """Time a download that has arrived. Returns whether it was the one under way."""
        outbox = member.outbox
        order = list(outbox.under_way)
        _, sent_s = outbox.under_way.get(fragment, (None, now))
        if not outbox.received(fragment, version):
            return False
        self.links.timed(member, self.links.of(member).down, outbox.sizes[fragment], sent_s, now)
        for later in order[order.index(fragment) + 1 :]:  # these have had the link only since now
            its_version, its_s = outbox.under_way[later]
            outbox.under_way[later] = (its_version, max(its_s, now - member.rtt_s))
        return True

    def applied(self, member: Member, fragment: int, version: Version) -> None:
        """Take an applied version as received, since the word of its arrival may have been lost."""
        if fragment in member.outbox.under_way:
            member.outbox.received(fragment, version)

    def repeat_overdue(self, member: Member, patience_s: float, now: float) -> None:
        """Queue again what the learner has not acknowledged for so long."""
        member.outbox.expire(now, patience_s)
