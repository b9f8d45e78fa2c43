"""Decides who gets each new version of a fragment, and in which form.

Learners with good downlinks all hold the *main copy* of the global weights. Learners with thin ones
form at most five groups. Each group shares a *coarse copy*, which follows the main copy by changes
of fewer bits, and perhaps only in some rounds. So the syncer's memory depends on the number of
groups, and not on the number of learners. Where the members of a group hold different copies, one
keyframe brings them together. `transport/copies.py` has the tensors.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from dd_lightning.protocol.actions import MAIN, CoarseCopy, CopyId, DownloadPlan, SendFragment
from dd_lightning.protocol.link_plan import FULL, FULL_BITS, WHOLE_BITS, Allowance
from dd_lightning.protocol.links import CLEAR_S
from dd_lightning.protocol.members import JOINING, Member
from dd_lightning.protocol.messages import Version
from dd_lightning.protocol.run_state import RunState

KEPT_CHANGES = 7  # for a learner that catches up: of 4 bits each, they are smaller than the whole
MOST_OVERDUE = 3  # downloads under way, while the oldest takes far longer than it should


def group_of(allowance: Allowance) -> str:
    """Return the name of the coarse copy for a downlink with this allowance."""
    if allowance.share >= 1 / 2:
        return f"int{allowance.bits}"
    return "rare" if allowance.share >= 1 / 8 else "rarest"


@dataclass(slots=True)
class _Fragment:
    """The copies of one fragment that learners may hold."""

    plan: DownloadPlan = field(default_factory=DownloadPlan)  # of the newest version
    receivers: dict[CopyId, tuple[str, ...]] = field(default_factory=dict)  # of coarse copies
    coming: dict[str, float] = field(
        default_factory=dict
    )  # sizes of the merge under way, by learner


class Downloads:
    """Plans the downloads of one start of the syncer, and times them."""

    def __init__(self, run: RunState) -> None:
        self.run, self.links = run, run.links
        self._fragments: defaultdict[int, _Fragment] = defaultdict(_Fragment)

    # ------------------------------------------------------------------ what learners hold

    def copy_of(self, member: Member, fragment: int, version: Version | None) -> CopyId | None:
        """Return the copy in which the learner gets a version; None for one of an earlier start."""
        if version is None or version[0] != self.run.epoch:
            return None
        for copy, learners in self._fragments[fragment].receivers.items():
            if copy[0] == version[1] and member.learner in learners:
                return copy
        return (version[1], MAIN)

    def _held(self, member: Member, fragment: int) -> CopyId | None:
        """Return the last copy that was sent to the learner."""
        return self.copy_of(member, fragment, max(member.outbox.versions(fragment), default=None))

    def _in_memory(self, fragment: int) -> set[CopyId]:
        plan, newest = self._fragments[fragment].plan, self.run.versions[fragment][1]
        return {(newest, MAIN), *((newest, one.name) for one in plan.copies), *plan.kept}

    def _reachable(self, fragment: int) -> set[CopyId]:
        """Return the copies from which a change or a keyframe can lead on."""
        return self._in_memory(fragment).union(self._fragments[fragment].plan.traced)

    def can_follow(self, member: Member, fragment: int) -> bool:
        """Whether the learner can be brought up to date without the whole fragment."""
        return self._held(member, fragment) in self._reachable(fragment)

    def is_coarse(self, member: Member, fragment: int) -> bool:
        """Whether the learner is not to get the main copy of the fragment's newest version."""
        plan = self._fragments[fragment].plan
        receivers = (learner for one in plan.copies for learner in one.learners)
        return member.learner in (*plan.skipped, *receivers)

    def keeps(self, member: Member, fragment: int) -> bool:
        """Whether the learner keeps its unmerged work when it applies the newest version."""
        return member.learner in self._fragments[fragment].plan.keeping

    # ------------------------------------------------------------------ a round closes

    def plan(self, number: int, now: float) -> DownloadPlan:
        """Return what the merge of the round with this number prepares for the learners."""
        run, fragment = self.run, self.run.book.fragment_of(number)
        if not self.links.adapts:
            return DownloadPlan()
        groups: defaultdict[str, list[Member]] = defaultdict(list)
        self._fragments[fragment].coming = {}
        coarse = [one for one in run.live if self._leaves_main(one, fragment, now)]
        for member in coarse:
            member.outbox.withdraw(fragment)
            self.links.part(member).kept.add(fragment)
            if not (member.state == JOINING or member.outbox.needed or member.finals):
                groups[group_of(self.links.of(member).down.allowance)].append(member)
        copies, kept, in_memory = [], set(), self._in_memory(fragment)
        for name, members in sorted(groups.items()):
            members = [one for one in members if not self._is_stuck(one, now)] or members
            sources = sorted({held for one in members if (held := self._held(one, fragment))})
            is_shared = len(sources) == 1 and sources[0] in in_memory
            allowance = min(self.links.of(one).down.allowance for one in members)
            is_busy = any(self._is_busy(one, fragment, now) for one in members)
            # a fragment that has fallen behind does not wait for its turn
            if (allowance.has_turn(number, len(run.versions)) or not is_shared) and not is_busy:
                learners = tuple(one.learner for one in members)
                bits = allowance.bits if is_shared else 0
                copies.append(CoarseCopy(name, bits, tuple(sources), learners))
            elif is_shared:
                kept.add(sources[0])
        served = {learner: one.bits or FULL_BITS for one in copies for learner in one.learners}
        for member in run.live:
            is_whole = self._changes_behind(self._held(member, fragment), fragment) >= KEPT_CHANGES
            if is_whole and not any(member is one for one in coarse):
                served[member.learner] = WHOLE_BITS
        sizes = {learner: self.links.size(fragment, bits) for learner, bits in served.items()}
        self._fragments[fragment].coming = sizes
        return DownloadPlan(
            tuple(copies),
            tuple(sorted(kept)),
            tuple(sorted(in_memory | self._in_use(fragment) & self._reachable(fragment))),
            tuple(one.learner for one in coarse if one.learner not in served),
            tuple(one.learner for one in run.live if self._keeps_work(one, fragment)),
        )

    def _leaves_main(self, member: Member, fragment: int, now: float) -> bool:
        """Whether the main copy is too much for the downlink. One that has recovered needs each
        fragment whole, and gets that when it is idle."""
        down = self.links.of(member).down
        if fragment in member.outbox.needed | member.withheld:
            return False
        if not self.can_follow(member, fragment):
            return False
        if down.allowance != FULL:
            return True
        if self._changes_behind(self._held(member, fragment), fragment) < KEPT_CHANGES:
            return False
        is_long = down.seconds(self.links.size(fragment, WHOLE_BITS)) > self.links.interval_s
        return is_long and self._backlog_s(member, now) > self.links.interval_s

    def _changes_behind(self, copy: CopyId | None, fragment: int) -> float:
        is_main = copy is not None and copy[1] == MAIN
        return self.run.versions[fragment][1] - copy[0] if copy and is_main else float("inf")

    def _is_busy(self, member: Member, fragment: int, now: float) -> bool:
        """Whether one more download would have to queue. The whole group then skips its turn."""
        if member.outbox.waiting or fragment in member.outbox.under_way:
            return True
        closed = (one.closed_s or now for one in self.run.book.merging.values())
        merging_s = now - min(closed, default=now)  # the link works while this merge waits, too
        return self._backlog_s(member, now) > self.links.interval_s + self.links.step_s + merging_s

    def _backlog_s(self, member: Member, now: float) -> float:
        """Return for how long the downlink is still busy, with the merges under way. Only the
        oldest download counts as advancing: that the others have arrived has to be heard."""
        outbox, link = member.outbox, self.links.of(member)
        sizes = [outbox.sizes[one] for one in outbox.under_way]
        oldest_s = link.down.seconds(sum(sizes[:1])) + min(member.rtt_s, link.least_rtt_s)
        for round_ in self.run.book.merging.values():
            sizes.append(self._fragments[round_.fragment].coming.get(member.learner, 0.0))
        return link.down.seconds(sum(sizes)) - min(self._waited_s(member, now), oldest_s)

    def _is_stuck(self, member: Member, now: float) -> bool:
        """Whether a download is so long overdue that the learner's group goes on without it."""
        size = sum(member.outbox.sizes[one] for one in member.outbox.under_way)
        expected_s = self.links.of(member).down.seconds(size)
        return self._waited_s(member, now) > expected_s + self.links.cycle_s

    @staticmethod
    def _waited_s(member: Member, now: float) -> float:
        return now - min((sent_s for _, sent_s in member.outbox.under_way.values()), default=now)

    def _in_use(self, fragment: int) -> set[CopyId]:
        return {
            copy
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
        own, newest = self._fragments[fragment], self.run.versions[fragment][1]
        own.plan = plan
        own.receivers = {copy: who for copy, who in own.receivers.items() if copy in plan.traced}
        own.receivers |= {(newest, one.name): one.learners for one in plan.copies}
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
        size = sum(outbox.sizes[one] for one in outbox.under_way)
        return self._waited_s(member, now) > down.seconds(size) + member.rtt_s + CLEAR_S

    def send(self, member: Member, fragment: int, now: float, is_held: bool = False) -> None:
        """Send the newest version. A downlink that has become thin meanwhile waits for its turn."""
        run, outbox, plan = self.run, member.outbox, self._fragments[fragment].plan
        version, since = run.versions[fragment], outbox.arrived.get(fragment)
        held = self.copy_of(member, fragment, since)
        coarse = next((one for one in plan.copies if member.learner in one.learners), None)
        is_thin = self.links.of(member).down.allowance != FULL
        if is_thin and coarse is None and fragment not in outbox.needed:
            outbox.withdraw(fragment)
            return
        size, behind = self.links.size(fragment, WHOLE_BITS), self._changes_behind(held, fragment)
        if since == version or is_held:
            size = 0.0
        elif coarse is not None and held in coarse.sources:
            size = self.links.size(fragment, coarse.bits or FULL_BITS)
        elif coarse is None and behind <= KEPT_CHANGES:
            size = behind * self.links.size(fragment, FULL_BITS)
        elif held is not None and self.links.adapts:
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
                MAIN if coarse is None else coarse.name,
                self.keeps(member, fragment),
                is_held,
            )
        )

    def received(self, member: Member, fragment: int, version: Version, now: float) -> bool:
        """Time a download that has arrived. Returns whether it was the one under way."""
        outbox = member.outbox
        order, (_, sent_s) = list(outbox.under_way), outbox.under_way.get(fragment, (None, now))
        if not outbox.received(fragment, version):
            return False
        self.links.timed(member, self.links.of(member).down, outbox.sizes[fragment], sent_s, now)
        for later in order[order.index(fragment) + 1 :]:  # these have had the link only since now
            its_version, its_s = outbox.under_way[later]
            outbox.under_way[later] = (its_version, max(its_s, now - member.rtt_s))
        return True
