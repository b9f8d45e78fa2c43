"""How much of one learner's work the syncer holds at once: as much as one fragment in float32.

A contribution takes its place from the pull that asks for it until its merge is done. Seven of four
bits fit. One that travels whole, as after a restart of the syncer, is alone. A pull for which there
is no place waits, and so do the later ones of that learner; the other learners go on.
"""

from __future__ import annotations

from collections.abc import Iterator

from dd_lightning.protocol.messages import ContributionHeader
from dd_lightning.protocol.run_state import Member, Round, RunState

WHOLE_BYTES = 4  # of an element
LEAST_ELEMENTS = 1 << 22  # for so many there is always room: 16 MB


def room_bytes(elements: float, max_in_flight: int | str) -> float:
    """Of each learner, where a fragment has so many elements. Whoever sets
    `algorithm.max_in_flight` has room for as many."""
    fragments = max_in_flight if isinstance(max_in_flight, int) else 1
    return WHOLE_BYTES * max(fragments * elements, LEAST_ELEMENTS)


class Room:
    """Counts the bytes of contributions that are here or asked for."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self._widths: dict[str, float] = {}  # bytes of an element in the last payload of each kind

    def saw(self, header: ContributionHeader) -> None:
        """A contribution has come: the next ones are like it."""
        elements = self.run.elements[header.fragment]
        if 2 * elements >= max(1, *self.run.elements):  # of a small one, buffers may be the most
            self._widths[header.payload.kind] = header.payload.num_bytes / elements

    def expected(self, fragment: int, as_values: bool) -> float:
        """Bytes of a contribution that is asked for now."""
        width = self._widths.get("values", WHOLE_BYTES)
        if not as_values:
            width = self._widths.get("delta", width)
        return width * self.run.elements[fragment]

    def holds(self, fragment: int, as_values: bool) -> int:
        """How many such contributions of a learner fit; one always does."""
        return max(1, int(self._bytes // max(1, self.expected(fragment, as_values))))

    def promise(self, round_: Round, member: Member, as_values: bool) -> bool:
        """Keep a place for its contribution to that round; False if there is none. Learners that
        wait send theirs unasked, as many as `algorithm.overlap` steps bring."""
        learner, num_bytes = member.learner, self.expected(round_.fragment, as_values)
        if num_bytes <= round_.promised.get(learner, -1):
            return True
        if self.run.config.algorithm.wait == "never":
            earlier = [one for one in self.run.book.open.values() if one.number < round_.number]
            if any(learner in one.unanswered and one.unanswered[learner].waits for one in earlier):
                return False
            if not self.has_place(member, round_.number, num_bytes):
                return False
        round_.promised[learner] = num_bytes
        return True

    def has_place(self, member: Member, number: int, num_bytes: float) -> bool:
        """For a contribution to the round with that number."""
        others = sum(size for of_round, size in self._taken(member) if of_round != number)
        return not others or others + num_bytes <= self._bytes

    @property
    def _bytes(self) -> float:
        return room_bytes(max(self.run.elements), self.run.config.algorithm.max_in_flight)

    def _taken(self, member: Member) -> Iterator[tuple[int, float]]:
        """(round, bytes) of all that is here or may still come. What comes after its round has
        closed is dropped at once, before any that was asked for later."""
        run, learner = self.run, member.learner
        for round_ in run.book.all():
            held = round_.contributions.get(learner) or round_.finals.get(learner)
            if held is not None:
                yield round_.number, held.header.payload.num_bytes
            elif round_.closed_s is None:
                yield round_.number, round_.promised.get(learner, 0)
        for fragment, inbox in run.final_inbox.items():
            if learner in inbox:
                yield run.book.next_number_of(fragment), inbox[learner].header.payload.num_bytes
        for number, early in run.early.items():
            if learner in early:
                yield number, early[learner].header.payload.num_bytes
        for fragment, final in member.finals.items():
            if final.pull is None or final.done or learner in run.final_inbox.get(fragment, ()):
                continue
            round_ = run.book.open.get(fragment)
            is_open = round_ is not None and round_.number == final.pull.round
            if final.pull.round >= run.book.next_round or (
                is_open and not round_.involves(learner)
            ):
                yield final.pull.round, final.promised
