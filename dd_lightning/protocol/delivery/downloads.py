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

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from dd_lightning.protocol import holding
from dd_lightning.protocol.actions import (
    MAIN,
    ROUNDED,
    CoarseCopy,
    CopyId,
    DownloadPlan,
    SendFragment,
)
from dd_lightning.protocol.bandwidth.link_plan import FULL, FULL_BITS, WHOLE_BITS, Allowance, cost
from dd_lightning.protocol.bandwidth.links import CLEAR_S
from dd_lightning.protocol.layout import SMALL_MODEL
from dd_lightning.protocol.members import JOINING, Member
from dd_lightning.protocol.messages import Version
from dd_lightning.protocol.run_state import RunState

KEPT_CHANGES = 7  # for a learner that catches up: of 4 bits each, they are smaller than the whole
MOST_OVERDUE = 3  # downloads under way, while the oldest takes far longer than it should
ROUNDED_BITS = 8
QUICK_S = 10.0  # so long the exact model may take to download, however short the run's steps are
MOST_KEYFRAME_AGE = 3  # merges; an older source would make the main copy too coarse for everybody


def group_of(allowance: Allowance) -> str:
    """Return the name of the coarse copy for a downlink with this allowance."""
    if allowance.share >= 1 / 2:
        return f"int{allowance.bits}"
    return "rare" if allowance.share >= 1 / 8 else "rarest"


def _traced_as(copy: CopyId) -> CopyId:
    """Return the copy whose distance to the main one bounds that of this copy."""
    return (copy[0], MAIN) if copy[1] == ROUNDED else copy


@dataclass(slots=True)
class _Fragment:
    """The copies of one fragment that learners may hold."""

    plan: DownloadPlan = field(default_factory=DownloadPlan)  # of the newest version
    receivers: dict[CopyId, tuple[str, ...]] = field(default_factory=dict)  # of coarse copies
    coming: dict[str, float] = field(
        default_factory=dict
    )  # sizes of the merge under way, by learner
    chain_from: int = 0  # changes lead to the main copy only from this version on


class Downloads:
    """Plans the downloads of one start of the syncer, and times them."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.links = run.links
        self._fragments: defaultdict[int, _Fragment] = defaultdict(_Fragment)

    # ------------------------------------------------------------------ what learners hold

    def copy_of(self, member: Member, fragment: int, version: Version | None) -> CopyId | None:
        """Return the copy in which the learner gets a version; None for one of an earlier start."""
        if version is None or version[0] != self.run.epoch:
            return None
        for copy, learners in reversed(self._fragments[fragment].receivers.items()):
            if copy[0] == version[1] and member.learner in learners:
                return copy
        return (version[1], MAIN)

    def _held(self, member: Member, fragment: int) -> CopyId | None:
        """Return the last copy that was sent to the learner."""
        return self.copy_of(member, fragment, max(member.outbox.versions(fragment), default=None))

    def _in_memory(self, fragment: int) -> set[CopyId]:
        plan = self._fragments[fragment].plan
        newest = self.run.versions[fragment][1]
        return {(newest, MAIN), *((newest, order.name) for order in plan.copies), *plan.kept}

    def _reachable(self, fragment: int) -> set[CopyId]:
        """Return the copies from which a change or a keyframe can lead on."""
        return self._in_memory(fragment).union(self._fragments[fragment].plan.traced)

    def can_follow(self, member: Member, fragment: int) -> bool:
        """Whether the learner can be brought up to date without the whole fragment."""
        held = self._held(member, fragment)
        return held is not None and _traced_as(held) in self._reachable(fragment)

    def holds_rounded(self, member: Member, fragment: int) -> bool:
        """Whether the learner trains on rounded weights, which it must not upload as values."""
        applied = self.copy_of(member, fragment, member.versions[fragment])
        return applied is not None and applied[1] == ROUNDED

    def is_coarse(self, member: Member, fragment: int) -> bool:
        """Whether the learner is not to get the main copy of the fragment's newest version."""
        newest = self.run.versions[fragment]
        is_skipped = member.learner in self._fragments[fragment].plan.skipped
        return is_skipped or self.copy_of(member, fragment, newest) != (newest[1], MAIN)

    def keeps(self, member: Member, fragment: int) -> bool:
        """Whether the learner keeps its unmerged work when it applies the newest version."""
        return member.learner in self._fragments[fragment].plan.keeping

    # ------------------------------------------------------------------ a round closes

    def plan(self, number: int, now: float) -> DownloadPlan:
        """Return what the merge of the round with this number prepares for the learners."""
        run = self.run
        fragment = self.run.book.fragment_of(number)
        if not self.links.adapts:
            return DownloadPlan()
        self._fragments[fragment].coming = {}
        live = run.live
        off_main = {m.learner: m for m in live if self._leaves_main(m, fragment, now)}
        on_main = [member for member in live if member.learner not in off_main]
        for member in off_main.values():
            member.outbox.withdraw(fragment)
            self.links.part(member).kept.add(fragment)
        copies, kept = self._coarse_copies(list(off_main.values()), number, now)
        copies = self._main_keyframe(on_main, fragment) + copies
        sizes = {
            learner: self.links.size(fragment, order.bits or FULL_BITS)
            for order in copies
            for learner in order.learners
        }
        self._fragments[fragment].coming = sizes
        traced = self._in_memory(fragment) | self._in_use(fragment) & self._reachable(fragment)
        return DownloadPlan(
            tuple(copies),
            tuple(sorted(kept)),
            tuple(sorted(traced)),
            tuple(learner for learner in off_main if learner not in sizes),
            tuple(member.learner for member in live if self._keeps_work(member, fragment)),
            self._floor(fragment, copies),
        )

    def _floor(self, fragment: int, copies: Sequence[CoarseCopy]) -> int:
        """Return `Fragment.floor`, so that nobody mixes across a keyframe of the main copy.

        The next upload would pass the keyframe's rounding error off as work.
        """
        if any(order.name == MAIN for order in copies):
            return self.run.versions[fragment][1] + 1
        keyframe = self._fragments[fragment].chain_from
        return keyframe + 1 if keyframe else 0

    def _leaves_main(self, member: Member, fragment: int, now: float) -> bool:
        """Whether the learner is not to get the next main copy. Its downlink is then thin, or it
        is behind and still busy with other fragments."""
        if fragment in member.outbox.needed or holding.is_withheld(member, fragment):
            return False
        if not self.can_follow(member, fragment):
            return False
        if self._is_thin(member):
            return True
        return self._is_behind(member, fragment) and self._is_busy(member, fragment, now)

    def _coarse_copies(
        self, off_main: Sequence[Member], number: int, now: float
    ) -> tuple[list[CoarseCopy], set[CopyId]]:
        """Return the coarse copies that this round makes, and those that wait for a later turn."""
        fragment = self.run.book.fragment_of(number)
        groups: defaultdict[str, list[Member]] = defaultdict(list)
        for member in filter(self._is_thin, off_main):
            if not (member.state == JOINING or member.outbox.needed or member.finals):
                groups[group_of(self.links.of(member).down.allowance)].append(member)
        copies = []
        kept = set()
        in_memory = self._in_memory(fragment)
        for name, members in sorted(groups.items()):
            members = [member for member in members if not self._is_stuck(member, now)] or members
            sources = sorted({held for member in members if (held := self._held(member, fragment))})
            is_shared = len(sources) == 1 and sources[0] in in_memory
            allowance = min(self.links.of(member).down.allowance for member in members)
            is_busy = any(self._is_busy(member, fragment, now) for member in members)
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
            held = self._held(member, fragment)
            if held and newest - held[0] <= MOST_KEYFRAME_AGE and self.can_follow(member, fragment):
                sources.add(held)
                if self._is_behind(member, fragment) and not self._is_thin(member):
                    behind.append(member.learner)
        return [CoarseCopy(MAIN, 0, tuple(sorted(sources)), tuple(behind))] if behind else []

    def _is_thin(self, member: Member) -> bool:
        return self.links.of(member).down.allowance != FULL

    def _is_behind(self, member: Member, fragment: int) -> bool:
        """Whether the next main copy would take more than one change, and would take long."""
        changes = self._changes_behind(self._held(member, fragment), fragment) + 1
        return changes > 1 and not self._is_quick(member, min(changes, cost(WHOLE_BITS)))

    def _changes_behind(self, copy: CopyId | None, fragment: int) -> float:
        """Return how many changes lead from that copy to the main one; infinity if none do."""
        if copy is None or copy[1] != MAIN or copy[0] < self._fragments[fragment].chain_from:
            return math.inf
        return self.run.versions[fragment][1] - copy[0]

    def _is_quick(self, member: Member, size: float) -> bool:
        """Whether the downlink can carry every fragment in that size without falling behind."""
        down = self.links.of(member).down
        elements = self.run.elements
        if down.full_s is None:
            return sum(elements) <= SMALL_MODEL
        return down.seconds(size * len(elements)) <= max(self.links.cycle_s, QUICK_S)

    def _is_busy(self, member: Member, fragment: int, now: float) -> bool:
        """Whether one more download would have to queue. The whole group then skips its turn."""
        if member.outbox.waiting or fragment in member.outbox.under_way:
            return True
        closed = (round_.closed_s or now for round_ in self.run.book.merging.values())
        merging_s = now - min(closed, default=now)  # the link works while this merge waits, too
        return self._backlog_s(member, now) > self.links.interval_s + self.links.step_s + merging_s

    def _backlog_s(self, member: Member, now: float) -> float:
        """Return for how long the downlink is still busy, with the merges under way. Only the
        oldest download counts as advancing: that the others have arrived has to be heard."""
        outbox = member.outbox
        link = self.links.of(member)
        sizes = [outbox.sizes[sent] for sent in outbox.under_way]
        oldest_s = link.down.seconds(sum(sizes[:1])) + min(member.rtt_s, link.least_rtt_s)
        for round_ in self.run.book.merging.values():
            sizes.append(self._fragments[round_.fragment].coming.get(member.learner, 0.0))
        return link.down.seconds(sum(sizes)) - min(self._waited_s(member, now), oldest_s)

    def _is_stuck(self, member: Member, now: float) -> bool:
        """Whether a download is so long overdue that the learner's group goes on without it."""
        size = sum(member.outbox.sizes[sent] for sent in member.outbox.under_way)
        expected_s = self.links.of(member).down.seconds(size)
        return self._waited_s(member, now) > expected_s + self.links.cycle_s

    @staticmethod
    def _waited_s(member: Member, now: float) -> float:
        return now - min((sent_s for _, sent_s in member.outbox.under_way.values()), default=now)

    def _in_use(self, fragment: int) -> set[CopyId]:
        return {
            _traced_as(copy)
            for member in self.run.members.values()
            for version in member.outbox.versions(fragment)
            if (copy := self.copy_of(member, fragment, version))
        }

    def _keeps_work(self, member: Member, fragment: int) -> bool:
        is_kept = fragment in self.links.part(member).kept
        return is_kept and not self.links.is_stale(member, fragment)

    # ------------------------------------------------------------------ the merge is done

    def merged(self, fragment: int, plan: DownloadPlan, contributors: Sequence[Member]) -> None:
        """Record the plan by which the fragment's newest version was made."""
        own = self._fragments[fragment]
        newest = self.run.versions[fragment][1]
        own.plan = plan
        own.receivers = {
            copy: who for copy, who in own.receivers.items() if _traced_as(copy) in plan.traced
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

    def offer(self, member: Member, fragment: int) -> None:
        """Queue the newest version for the learner, unless its downlink skips that one."""
        can_follow = self.can_follow(member, fragment)
        if not (can_follow and member.learner in self._fragments[fragment].plan.skipped):
            member.outbox.offer(fragment, is_needed=not can_follow)

    # ------------------------------------------------------------------ sending

    def is_clogged(self, member: Member, now: float) -> bool:
        """Whether the downlink may have collapsed, so that more downloads would only queue. Its
        measured speed tells that only after several transfers."""
        outbox = member.outbox
        if not self.links.adapts or len(outbox.under_way) < MOST_OVERDUE:
            return False
        down = self.links.of(member).down
        last_s = down.samples[-1] if down.samples else 0.0
        if down.allowance == FULL and last_s > max(CLEAR_S, self.links.interval_s):
            return True
        size = sum(outbox.sizes[sent] for sent in outbox.under_way)
        return self._waited_s(member, now) > down.seconds(size) + member.rtt_s + CLEAR_S

    def send(self, member: Member, fragment: int, now: float, is_held: bool = False) -> None:
        """Send the newest version. A downlink that has become thin meanwhile waits for its turn."""
        run = self.run
        outbox = member.outbox
        version = run.versions[fragment]
        since = outbox.arrived.get(fragment)
        _, name = self.copy_of(member, fragment, version) or (0, MAIN)
        if self._is_thin(member) and name == MAIN and fragment not in outbox.needed:
            outbox.withdraw(fragment)
            return
        size = 0.0 if is_held else self._change_size(member, fragment, name)
        if name == ROUNDED or self._gets_rounded(member, fragment, size):
            name = ROUNDED
            since = None
            size = self.links.size(fragment, ROUNDED_BITS)
            self._record_rounded(member, fragment)
        elif size == math.inf:
            size = self.links.size(fragment, WHOLE_BITS)
            if self.links.adapts and self.copy_of(member, fragment, since):
                since = None
        outbox.sent(fragment, version, now, size)
        run.actions.append(
            SendFragment(
                member.session,
                member.generation,
                fragment,
                version,
                run.made_by[fragment],
                member.account.merged_upto[fragment],
                since,
                name,
                self.keeps(member, fragment),
                is_held,
                run.lineage.contents(fragment),
            )
        )

    def _change_size(self, member: Member, fragment: int, name: str) -> float:
        """Return the size of what leads from the learner's copy to the newest one of that name;
        infinity if nothing does."""
        since = member.outbox.arrived.get(fragment)
        if since == self.run.versions[fragment]:
            return 0.0
        held = self.copy_of(member, fragment, since)
        for order in self._fragments[fragment].plan.copies:
            if order.name == name and held in order.sources:
                return self.links.size(fragment, order.bits or FULL_BITS)
        changes = self._changes_behind(held, fragment)
        is_kept = name == MAIN and changes <= KEPT_CHANGES
        return changes * self.links.size(fragment, FULL_BITS) if is_kept else math.inf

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
        return not self._is_quick(member, min(change_size, cost(WHOLE_BITS)))

    def _record_rounded(self, member: Member, fragment: int) -> None:
        """Note that the learner gets the newest version rounded, also whenever it is sent again."""
        version = self.run.versions[fragment]
        receivers = self._fragments[fragment].receivers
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
