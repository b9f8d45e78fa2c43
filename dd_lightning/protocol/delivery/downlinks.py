"""Tells whether a learner's downlink has room for another download.

A learner's `outbox` lists the fragments that wait for it, and those that are under way. Their sizes
are multiples of a mean fragment in 4 bits, and `bandwidth/links.py` turns a size into seconds.
"""

from __future__ import annotations

from dd_lightning.protocol.bandwidth.links import CLEAR_S
from dd_lightning.protocol.delivery.held_copies import HeldCopies
from dd_lightning.protocol.layout import SMALL_MODEL
from dd_lightning.protocol.members import TRAINING, Member
from dd_lightning.protocol.run_state import RunState

MOST_OVERDUE = 3  # downloads under way, while the oldest takes far longer than it should
STEADY_CYCLES = 3  # merges of each fragment, after which a link that was thin is relied on
QUICK_S = 10.0  # so long the exact model may take to download, however short the run's steps are


class Downlinks:
    """Reads the links' speeds and the members' outboxes, and changes neither."""

    def __init__(self, run: RunState, copies: HeldCopies) -> None:
        self.run = run
        self.links = run.links
        self.copies = copies

    def is_thin(self, member: Member) -> bool:
        return self.links.of(member).down.allowance != self.links.full

    def is_quick(self, member: Member, size: float) -> bool:
        """Whether the downlink can carry every fragment in that size without falling behind.

        A link that was thin a moment ago is not relied on, if rounds may wait for its learner.
        """
        down = self.links.of(member).down
        elements = self.run.elements
        was_thin = self.run.book.next_round - down.thin_in <= STEADY_CYCLES * len(elements)
        if was_thin and member.state == TRAINING and not member.apart:
            return False
        if down.full_s is None:
            return sum(elements) <= SMALL_MODEL
        return down.seconds(size * len(elements)) <= max(self.links.cycle_s, QUICK_S)

    def is_busy(self, member: Member, fragment: int, now: float) -> bool:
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
            sizes.append(self.copies.fragments[round_.fragment].coming.get(member.learner, 0.0))
        return link.down.seconds(sum(sizes)) - min(self._waited_s(member, now), oldest_s)

    def is_stuck(self, member: Member, now: float) -> bool:
        """Whether a download is so long overdue that the learner's group goes on without it."""
        size = sum(member.outbox.sizes[sent] for sent in member.outbox.under_way)
        expected_s = self.links.of(member).down.seconds(size)
        return self._waited_s(member, now) > expected_s + self.links.cycle_s

    def is_clogged(self, member: Member, now: float) -> bool:
        """Whether the downlink may have collapsed, so that more downloads would only queue. Its
        measured speed tells that only after several transfers."""
        outbox = member.outbox
        if not self.links.adapts or len(outbox.under_way) < MOST_OVERDUE:
            return False
        down = self.links.of(member).down
        last_s = down.samples[-1] if down.samples else 0.0
        if down.allowance == self.links.full and last_s > max(CLEAR_S, self.links.interval_s):
            return True
        size = sum(outbox.sizes[sent] for sent in outbox.under_way)
        return self._waited_s(member, now) > down.seconds(size) + member.rtt_s + CLEAR_S

    @staticmethod
    def _waited_s(member: Member, now: float) -> float:
        return now - min((sent_s for _, sent_s in member.outbox.under_way.values()), default=now)
