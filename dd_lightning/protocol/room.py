"""How much of one learner's work the syncer holds at once: as much as one fragment in float32.

A contribution takes its place from the pull that asks for it until its merge is done. Under `int4`
seven fit. One in float32, as after a restart of the syncer, fills the room alone. A round opens
only when all who train have a place in it: rounds may be rarer, but nobody is left out.

Under `wait: overlap` learners send without a pull. Their places are kept ahead of time, in the
order of the rounds, and `RoomUpTo` tells them how far that has got. There one round may be open
that not all have a place in yet.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from dd_lightning.protocol.bandwidth.link_plan import cost
from dd_lightning.protocol.members import FINISHING, Member
from dd_lightning.protocol.messages import ContributionHeader, RoomUpTo

if TYPE_CHECKING:  # launchers use `room_bytes`, and import no torch
    from dd_lightning.protocol.run_state import Round, RunState

WHOLE_BYTES = 4  # of an element
INT4_BYTES = 0.52
LEAST_ELEMENTS = 1 << 22  # for so many there is always room: 16 MB


def room_bytes(elements: float, max_in_flight: int | str) -> float:
    """Of each learner, where a fragment has so many elements. Whoever sets
    `algorithm.max_in_flight` has room for as many."""
    fragments = max_in_flight if isinstance(max_in_flight, int) else 1
    return WHOLE_BYTES * max(fragments * elements, LEAST_ELEMENTS)


def is_small(run: RunState) -> bool:
    """Whether the whole model fits into the room, so that nobody ever waits for it."""
    most = room_bytes(max(run.elements, default=0), run.config.algorithm.max_in_flight)
    return WHOLE_BYTES * sum(run.elements) <= most


def needs_places_ahead(run: RunState) -> bool:
    """Whether learners send unasked, and there is no room for all that they could send."""
    return run.config.algorithm.wait == "overlap" and not is_small(run)


class Room:
    """Counts the bytes of contributions that are here or asked for."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        # bytes of an element, as they came last
        self._of_deltas: float | None = None
        self._of_values: dict[str, float] = run.by_learner({})  # each learner has its own dtype

    def saw(self, member: Member, header: ContributionHeader) -> None:
        """A contribution has come: the next ones are like it."""
        elements = self.run.elements[header.fragment]
        if 2 * elements < max(1, *self.run.elements):
            return  # of a small fragment, buffers may be the most
        if header.bits:
            self._of_deltas = self._of_deltas or INT4_BYTES * self.run.links.full.traffic
        elif header.payload.kind == "delta":
            self._of_deltas = self._size(header) / elements
        else:
            self._of_values[member.learner] = self._size(header) / elements

    @property
    def num_fitting(self) -> float:
        """How many contributions of the usual size fit."""
        width = self._of_deltas or max(self._of_values.values(), default=WHOLE_BYTES)
        return self._bytes // max(1, width * max(self.run.elements))

    @property
    def is_clogged(self) -> bool:
        """Whether last work is to be merged in rounds of its own, before any other: a finished
        learner has waited long for room, or a new process finds it taken by the one before.
        Never under `wait: overlap`, where learners tell the number of a round by their steps."""
        run = self.run
        if is_small(run) or needs_places_ahead(run):
            return False
        return any(
            member.learner in inbox
            for inbox in run.book.final_inbox.values()
            for member in run.training
        ) or any(
            not final.done and member.account.pending(fragment)
            for member in run.in_state(FINISHING)
            if member.has_waited and not member.released
            for fragment, final in member.finals.items()
        )

    def has_place(self, member: Member, number: int, as_values: bool) -> bool:
        """Whether its contribution to the round with that number fits. One alone always does."""
        others = sum(size for of_round, size, _ in self._taken(member) if of_round != number)
        return not others or others + self._expected(member, number, as_values) <= self._bytes

    def promise(self, round_: Round, member: Member, as_values: bool) -> bool:
        """Keep a place for its contribution to that round; False if there is none."""
        if round_.promised.get(member.learner) == as_values or is_small(self.run):
            return True
        if needs_places_ahead(self.run) and round_.number > member.room_upto:
            return False  # earlier rounds come first
        round_.promised.pop(member.learner, None)  # for a difference that was of no use
        if not self.has_place(member, round_.number, as_values):
            return False
        round_.promised[member.learner] = as_values
        return True

    def keep_places(self, member: Member) -> None:
        """`wait: overlap`: for its next contributions, one of each fragment at most."""
        book, before = self.run.book, member.room_upto
        opened = {round_.number for round_ in book.open.values()}
        first = min(opened, default=book.next_round)
        member.places = {n: whole for n, whole in member.places.items() if n >= first}
        for number in range(max(first, before + 1), book.next_round + book.fragments):
            if number in opened or number >= book.next_round:
                whole = self._may_come_whole(member, number)
                is_taken = member.learner in self.run.book.final_inbox.get(
                    book.fragment_of(number), {}
                )
                if (is_taken and number not in opened) or not self.has_place(member, number, whole):
                    break
                member.places[number] = whole
            member.room_upto = number
        if member.room_upto > before:
            self.tell(member)

    def tell(self, member: Member) -> None:
        """Say how far it may send unasked."""
        allowed = RoomUpTo(generation=member.generation, round=member.room_upto)
        self.run.say(member.session, allowed)

    def _may_come_whole(self, member: Member, number: int) -> bool:
        """A difference is surely enough only if it begins at the version that the round changes."""
        run, fragment = self.run, self.run.book.fragment_of(number)
        return member.versions[fragment] != run.versions[fragment] or any(
            round_.number != number for round_ in run.book.of(fragment)
        )

    def awaits(self, member: Member) -> bool:
        """Whether something is still to come that the learner was asked for."""
        return any(size and not is_here for _, size, is_here in self._taken(member))

    @property
    def _bytes(self) -> float:
        return room_bytes(max(self.run.elements), self.run.config.algorithm.max_in_flight)

    def _size(self, header: ContributionHeader) -> float:
        """Return a contribution's bytes; in a simulation, those of the model that it stands for."""
        payload = header.payload
        if not self.run.config.stands_for:
            return payload.num_bytes
        own = sum(part.length for part in payload.parts)
        return payload.num_bytes * self.run.elements[header.fragment] / max(1, own)

    def _expected(self, member: Member, number: int, as_values: bool) -> float:
        width = self._of_values.get(member.learner, WHOLE_BYTES)
        if not as_values and self._of_deltas is not None:
            width = self._of_deltas
        fragment = self.run.book.fragment_of(number)
        round_ = self.run.book.open.get(fragment)
        if round_ is not None and round_.number == number and member.learner in round_.bits:
            in_four_bits = (self._of_deltas or 0) / self.run.links.full.traffic or INT4_BYTES
            width = in_four_bits * cost(round_.bits[member.learner])
        return width * self.run.elements[fragment]

    def _taken(self, member: Member) -> Iterator[tuple[int, float, bool]]:
        """(round, bytes, whether it is here) of all that is here or may still come. What comes
        after its round has closed is dropped at once, before any that was asked for later."""
        run, book, learner = self.run, self.run.book, member.learner
        here = {
            round_.number: held
            for round_ in book.all()
            if (held := round_.contributions.get(learner) or round_.finals.get(learner))
        }
        here |= {
            book.next_number_of(f): of[learner]
            for f, of in run.book.final_inbox.items()
            if learner in of
        }
        here |= {number: of[learner] for number, of in run.book.early.items() if learner in of}
        for number, held in here.items():
            yield number, self._size(held.header), True
        opened = {round_.number: round_ for round_ in book.open.values()}
        asked = {
            number: whole
            for number, whole in member.places.items()
            if (number >= book.next_round or number in opened)
            and not ((final := member.finals.get(book.fragment_of(number))) and final.done)
        }
        asked |= {n: one.promised[learner] for n, one in opened.items() if learner in one.promised}
        for fragment, final in member.finals.items():
            pull = final.pull
            if pull is None or final.done or not member.account.pending(fragment):
                continue
            if pull.round >= book.next_round or pull.round in opened:
                asked[pull.round] = pull.values or asked.get(pull.round, False)
        for number in asked.keys() - here.keys():
            yield number, self._expected(member, number, asked[number]), False
