"""Decides who gets each new version of a fragment, and in which form.

Learners with good downlinks all hold the *main copy* of the global weights. Learners with thin ones
form at most four groups. Each group shares a *coarse copy*, which follows the main copy by changes
of fewer bits, and perhaps only in some rounds. So the syncer's memory depends on the number of
groups, and not on the number of learners. Where the members of a group hold different copies, one
keyframe brings them together. `transport/copies.py` has the tensors.

A learner that joins, or has fallen behind, gets the exact main copy only where that is quick.
Otherwise it gets the present weights *rounded* to 8 bits, unless what it holds is recent enough. A
keyframe then takes it into its group, or onto the main copy: that version of the main copy is
itself a keyframe, for everybody. So catching up takes no more bandwidth than keeping up.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from dd_lightning.protocol import holding
from dd_lightning.protocol.actions import (
    MAIN,
    CoarseCopy,
    CopyId,
    DownloadPlan,
)
from dd_lightning.protocol.bandwidth.link_plan import FULL_BITS, WHOLE_BITS, Allowance, cost
from dd_lightning.protocol.delivery.downlinks import Downlinks
from dd_lightning.protocol.delivery.held_copies import HeldCopies
from dd_lightning.protocol.members import JOINING, Member
from dd_lightning.protocol.run_state import RunState

MOST_KEYFRAME_AGE = 3  # merges; an older source would make the main copy too coarse for everybody


def group_of(allowance: Allowance) -> str:
    """Return the name of the coarse copy for a downlink with this allowance."""
    if allowance.share >= 1 / 2:
        return f"int{allowance.bits}"
    return "rare" if allowance.share >= 1 / 8 else "rarest"


class DownloadPlanner:
    """Makes a `DownloadPlan` when a round closes."""

    def __init__(self, run: RunState, copies: HeldCopies, downlinks: Downlinks) -> None:
        self.run = run
        self.links = run.links
        self.copies = copies
        self.downlinks = downlinks

    def off_main(self, fragment: int, now: float) -> list[Member]:
        """Return the learners that are not to get the fragment's next main copy."""
        return [member for member in self.run.live if self._leaves_main(member, fragment, now)]

    def plan(self, number: int, off_main: Sequence[Member], now: float) -> DownloadPlan:
        """Return what the merge of the round with this number prepares for the learners."""
        fragment = self.run.book.fragment_of(number)
        live = self.run.live
        names_off_main = {member.learner for member in off_main}
        on_main = [member for member in live if member.learner not in names_off_main]
        copies, kept = self._coarse_copies(off_main, number, now)
        copies = self._main_keyframe(on_main, fragment) + copies
        sizes = {
            learner: self.links.size(fragment, order.bits or FULL_BITS)
            for order in copies
            for learner in order.learners
        }
        self.copies.fragments[fragment].coming = sizes
        still_held = self.copies.in_use(fragment) & self.copies.reachable(fragment)
        return DownloadPlan(
            copies=tuple(copies),
            kept=tuple(sorted(kept)),
            traced=tuple(sorted(self.copies.in_memory(fragment) | still_held)),
            skipped=tuple(member.learner for member in off_main if member.learner not in sizes),
            keeping=tuple(member.learner for member in live if self._keeps_work(member, fragment)),
            floor=self._floor(fragment, copies),
        )

    def _floor(self, fragment: int, copies: Sequence[CoarseCopy]) -> int:
        """Return `Fragment.floor`, so that nobody mixes across a keyframe of the main copy.

        The next upload would pass the keyframe's rounding error off as work.
        """
        if any(order.name == MAIN for order in copies):
            return self.run.versions[fragment][1] + 1
        keyframe = self.copies.fragments[fragment].chain_from
        return keyframe + 1 if keyframe else 0

    def _leaves_main(self, member: Member, fragment: int, now: float) -> bool:
        """Whether the learner is not to get the next main copy. Its downlink is then thin, or it
        is behind and still busy with other fragments."""
        if fragment in member.outbox.needed or holding.is_withheld(member, fragment):
            return False
        if not self.copies.can_follow(member, fragment):
            return False
        if self.downlinks.is_thin(member):
            return True
        return self._is_behind(member, fragment) and self.downlinks.is_busy(member, fragment, now)

    def _coarse_copies(
        self, off_main: Sequence[Member], number: int, now: float
    ) -> tuple[list[CoarseCopy], set[CopyId]]:
        """Return the coarse copies that this round makes, and those that wait for a later turn."""
        fragment = self.run.book.fragment_of(number)
        groups: defaultdict[str, list[Member]] = defaultdict(list)
        for member in filter(self.downlinks.is_thin, off_main):
            if not (member.state == JOINING or member.outbox.needed or member.finals):
                groups[group_of(self.links.of(member).down.allowance)].append(member)
        copies = []
        kept = set()
        in_memory = self.copies.in_memory(fragment)
        for name, members in sorted(groups.items()):
            flowing = [member for member in members if not self.downlinks.is_stuck(member, now)]
            members = flowing or members
            held = {self.copies.last_sent(member, fragment) for member in members}
            sources = sorted(filter(None, held))
            # From one shared copy a change of few bits leads on. Else a keyframe (0 bits) must.
            is_shared = len(sources) == 1 and sources[0] in in_memory
            allowance = min(self.links.of(member).down.allowance for member in members)
            is_busy = any(self.downlinks.is_busy(member, fragment, now) for member in members)
            # a fragment that has fallen behind does not wait for its turn
            is_due = allowance.has_turn(number, len(self.run.versions)) or not is_shared
            if is_due and not is_busy:
                learners = tuple(member.learner for member in members)
                bits = allowance.bits if is_shared else 0
                copies.append(CoarseCopy(name, bits, tuple(sources), learners))
            elif is_shared:
                kept.add(sources[0])
        return copies, kept

    def _main_keyframe(self, on_main: Sequence[Member], fragment: int) -> list[CoarseCopy]:
        """Return a keyframe of the main copy, if it lets one of these learners catch up."""
        newest = self.run.versions[fragment][1]
        sources = {(newest, MAIN)}
        behind = []
        for member in on_main:
            held = self.copies.last_sent(member, fragment)
            if held is None or newest - held[0] > MOST_KEYFRAME_AGE:
                continue
            if self.copies.can_follow(member, fragment):
                sources.add(held)
                if self._is_behind(member, fragment) and not self.downlinks.is_thin(member):
                    behind.append(member.learner)
        return [CoarseCopy(MAIN, 0, tuple(sorted(sources)), tuple(behind))] if behind else []

    def _is_behind(self, member: Member, fragment: int) -> bool:
        """Whether the next main copy would take more than one change, and would take long."""
        changes = self.copies.changes_behind(self.copies.last_sent(member, fragment), fragment) + 1
        return changes > 1 and not self.downlinks.is_quick(member, min(changes, cost(WHOLE_BITS)))

    def _keeps_work(self, member: Member, fragment: int) -> bool:
        is_kept = fragment in self.links.part(member).kept
        return is_kept and not self.links.is_stale(member, fragment)
