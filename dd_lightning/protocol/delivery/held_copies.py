"""Knows which copy of a fragment each learner holds. `download_plan.py` explains the copies.

Downloads are quantized, so learners may hold different approximations of one version. A `CopyId`
names one by the version's number and the kind of copy. The syncer has the values of a few copies
*in memory*. Of the *traced* ones it knows only their distance to the main copy.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from dd_lightning.protocol.actions import (
    MAIN,
    ROUNDED,
    CopyId,
    DownloadPlan,
)
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Version
from dd_lightning.protocol.run_state import RunState


def traced_as(copy: CopyId) -> CopyId:
    """Return the copy whose distance to the main one bounds that of this copy."""
    return (copy[0], MAIN) if copy[1] == ROUNDED else copy


@dataclass(slots=True)
class FragmentCopies:
    """The copies of one fragment that learners may hold."""

    plan: DownloadPlan = field(default_factory=DownloadPlan)  # of the newest version
    receivers: dict[CopyId, tuple[str, ...]] = field(default_factory=dict)  # of coarse copies
    # the sizes of what the merge under way will send, by learner
    coming: dict[str, float] = field(default_factory=dict)
    chain_from: int = 0  # changes lead to the main copy only from this version on


class HeldCopies:
    """The record of one start of the syncer."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.links = run.links
        self.fragments: defaultdict[int, FragmentCopies] = defaultdict(FragmentCopies)

    def copy_of(self, member: Member, fragment: int, version: Version | None) -> CopyId | None:
        """Return the copy in which the learner gets a version; None for one of an earlier start."""
        if version is None or version[0] != self.run.epoch:
            return None
        for copy, learners in reversed(self.fragments[fragment].receivers.items()):
            if copy[0] == version[1] and member.learner in learners:
                return copy
        return (version[1], MAIN)

    def last_sent(self, member: Member, fragment: int) -> CopyId | None:
        """Return the last copy that was sent to the learner."""
        return self.copy_of(member, fragment, max(member.outbox.versions(fragment), default=None))

    def in_memory(self, fragment: int) -> set[CopyId]:
        plan = self.fragments[fragment].plan
        newest = self.run.versions[fragment][1]
        return {(newest, MAIN), *((newest, order.name) for order in plan.copies), *plan.kept}

    def reachable(self, fragment: int) -> set[CopyId]:
        """Return the copies from which a change or a keyframe can lead on."""
        return self.in_memory(fragment).union(self.fragments[fragment].plan.traced)

    def in_use(self, fragment: int) -> set[CopyId]:
        return {
            traced_as(copy)
            for member in self.run.members.values()
            for version in member.outbox.versions(fragment)
            if (copy := self.copy_of(member, fragment, version))
        }

    def changes_behind(self, copy: CopyId | None, fragment: int) -> float:
        """Return how many changes lead from that copy to the main one; infinity if none do."""
        if copy is None or copy[1] != MAIN or copy[0] < self.fragments[fragment].chain_from:
            return math.inf
        return self.run.versions[fragment][1] - copy[0]

    def can_follow(self, member: Member, fragment: int) -> bool:
        """Whether the learner can be brought up to date without the whole fragment."""
        held = self.last_sent(member, fragment)
        return held is not None and traced_as(held) in self.reachable(fragment)

    def holds_rounded(self, member: Member, fragment: int) -> bool:
        """Whether the learner trains on rounded weights, which it must not upload as values."""
        applied = self.copy_of(member, fragment, member.versions[fragment])
        return applied is not None and applied[1] == ROUNDED

    def is_coarse(self, member: Member, fragment: int) -> bool:
        """Whether the learner is not to get the main copy of the fragment's newest version."""
        newest = self.run.versions[fragment]
        is_skipped = member.learner in self.fragments[fragment].plan.skipped
        return is_skipped or self.copy_of(member, fragment, newest) != (newest[1], MAIN)

    def keeps(self, member: Member, fragment: int) -> bool:
        """Whether the learner keeps its unmerged work when it applies the newest version."""
        return member.learner in self.fragments[fragment].plan.keeping

    def merged(self, fragment: int, plan: DownloadPlan, contributors: Sequence[Member]) -> None:
        """Record the plan by which the fragment's newest version was made."""
        own = self.fragments[fragment]
        newest = self.run.versions[fragment][1]
        own.plan = plan
        own.receivers = {
            copy: who for copy, who in own.receivers.items() if traced_as(copy) in plan.traced
        }
        own.receivers |= {
            (newest, order.name): order.learners for order in plan.copies if order.name
        }
        starts_afresh = self.links.adapts and not plan.traced
        if starts_afresh or any(order.name == MAIN for order in plan.copies):
            own.chain_from = newest
        for member in contributors:
            if not self.links.part(member).bits and not self.is_coarse(member, fragment):
                self.links.part(member).kept.discard(fragment)

    def record_rounded(self, member: Member, fragment: int) -> None:
        """Note that the learner gets the newest version rounded, also whenever it is sent again."""
        version = self.run.versions[fragment]
        receivers = self.fragments[fragment].receivers
        copy = (version[1], ROUNDED)
        receivers[copy] = tuple({*receivers.get(copy, ()), member.learner})
        self.links.part(member).kept.add(fragment)
        self.run.write_row(
            "rounded",
            learner=member.learner,
            generation=member.generation,
            fragment=fragment,
            version=list(version),
        )
