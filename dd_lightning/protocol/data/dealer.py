"""Deals the places of each data set to its learners, so that none is read twice in a pass.

A learner reads its home from the front. Before it begins the next pass, it helps the slower ones
with theirs from the back. So equally fast learners read fixed parts whenever their messages come,
and one that is cut off can go on in its home without meeting its helpers.

What a failure costs a pass:

- A killed learner: nothing if it comes back, and otherwise its lease, which stays unread.
- A learner that is cut off beyond its lease: the places of its home that helpers have read too.
- A crash of the syncer: each learner's last lease, which may be dealt again. Every lease tells
  its learner what is dealt, and the learners tell that to the restarted syncer.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from dd_lightning.protocol.data.hands import MOST_RANGES, Deck, Hand, Places, Range
from dd_lightning.protocol.members import GONE, JOINING, Member
from dd_lightning.protocol.messages import Holding, Lease

MOST_DECKS = 256  # beyond which the one that was read longest ago is forgotten
MOST_PASSES = 32  # in one lease
MOST_GRANTED = 64  # ranges in one lease
# Far from the end of a pass a lease is longer than wanted, which saves messages: up to so many
# times, and up to this share of the free places around it.
MOST_TIMES = 16
MOST_SHARE = 1 / 8


class Reader(msgspec.Struct):
    """A data slot's reading of one data set. The fields are as in its latest `Holding`."""

    hand: Hand
    part: int
    batch: int = 0
    wanted: int = 0
    keeps_part: bool = False
    has_left: bool = False  # and has given its lease back

    @property
    def last_pass(self) -> int:
        """The pass in which it has stopped. What it has given back may be of that pass."""
        hand = self.hand
        if self.has_left and hand.ranges:
            return (hand.ranges[-1][1] - 1) // hand.size
        return hand.pass_number


class Cursor:
    """What is dealt of one data set, and who holds what."""

    def __init__(self, deck: Deck) -> None:
        self.deck = deck
        self.borders = deck.borders
        self.size = self.borders[-1]
        self.dealt = Places()
        self.readers: dict[int, Reader] = {}  # by data slot
        self.answered: dict[int, tuple[int, int]] = {}  # a slot's generation and last request

    def hold(self, slot: int, reader: Reader) -> None:
        """Put what a learner holds in place of what it was leased."""
        if (former := self.readers.get(slot)) is not None and former.hand is not reader.hand:
            self._take_back(former.hand, min(reader.hand.first, former.hand.end))
        reader.hand.train_to(reader.hand.trained)
        for start, stop in reader.hand.ranges:
            self.dealt.add(start, stop)
        self.readers[slot] = reader

    def release(self, slot: int) -> None:
        """Take back what a learner has not trained on when it leaves."""
        reader = self.readers[slot]
        self.hold(slot, reader)
        self._take_back(reader.hand, reader.hand.trained)
        reader.has_left = True

    def _take_back(self, hand: Hand, count: int) -> None:
        for start, stop in hand.cut(count):
            self.dealt.remove(start, stop)

    def deal(self, slot: int, wanted: int, live: set[int], kept: set[int]) -> None:
        """Add places to a hand, and say where it goes on behind them.

        Args:
            live: the slots whose learners are there.
            kept: the parts of which other learners get nothing.
        """
        reader = self.readers[slot]
        hand = reader.hand
        others = {at: other for at, other in self.readers.items() if at != slot}
        present = [other for at, other in others.items() if at in live]
        taken = kept | {other.part for other in others.values() if not other.has_left}
        hand.home = self._home(reader.part, taken)
        lowest = self._lowest_pass(hand, reader.keeps_part, present)
        goal = hand.end + wanted
        free = self._free(hand, lowest, present, kept)
        for start, stop, is_help in itertools.islice(free, MOST_GRANTED * (wanted > 0)):
            sharers = len(present) + 1 if self.deck.in_order else 1
            ample = min(MOST_TIMES * wanted, int(MOST_SHARE * (stop - start)) // sharers)
            batch = max(1, reader.batch)
            count = min(stop - start, max(goal - hand.end, ample // batch * batch))
            granted = (stop - count, stop) if is_help else (start, start + count)
            hand.append(*granted)
            self.dealt.add(*granted)
            if hand.end >= goal:
                break
        shares_part = any(at < slot and other.part == reader.part for at, other in others.items())
        is_crowded = shares_part or (self.deck.in_order and not hand.is_alone)
        start, stop = self._first_at_home(hand, lowest)
        hand.then = (start + stop) // 2 if is_crowded else start  # others get the front
        self.dealt.coarsen(MOST_RANGES // 2)

    def _home(self, part: int, taken: set[int]) -> list[Range]:
        """Return a reader's part, with the following ones up to the next that has a reader."""
        count = len(self.deck.parts)
        if self.deck.in_order and taken <= {part}:
            return [(0, self.size)]
        following = min((other for other in taken if other > part), default=count)
        home = [(self.borders[part], self.borders[following])]
        if following == count and (lowest := min(taken | {part})):
            home.append((0, self.borders[lowest]))
        return home

    def _lowest_pass(self, hand: Hand, keeps_part: bool, present: list[Reader]) -> int:
        """Return the first pass from which a hand is dealt, and close those that all have left."""
        passes = [other.hand.pass_number for other in present]
        if not hand.end:  # a newcomer begins where the others are
            passes = passes or [other.last_pass for other in self.readers.values()]
            return min(passes) if present else max(passes)
        own = hand.pass_number
        self.dealt.add(0, (min([own, *passes]) - 1) * self.size)
        return max(0, own - (keeps_part or any(number < own for number in passes)))

    def _free(
        self, hand: Hand, lowest: int, present: list[Reader], kept: set[int]
    ) -> Iterator[tuple[int, int, bool]]:
        """Yield the free ranges that a hand may get, best first, and whether they are another's."""
        base = lowest * self.size
        for _ in range(MOST_PASSES):
            base = self.dealt.first_missing(base) // self.size * self.size
            for low, high in [(0, self.size)] if self.deck.in_order else hand.home:
                yield from ((*run, False) for run in self.dealt.missing(base + low, base + high))
            # A live learner keeps the places behind its lease, which it may draw before it hears.
            spared = Places(self.dealt.ranges)
            for other in present:
                end = other.hand.end
                for start, stop in other.hand.copy().places(end, end + other.wanted):
                    spared.add(start, stop)
            for part in kept:
                spared.add(base + self.borders[part], base + self.borders[part + 1])
            runs = spared.missing(base, base + self.size)
            yield from ((*run, True) for run in sorted(runs, key=lambda run: run[0] - run[1]))
            base += self.size

    def _first_at_home(self, hand: Hand, lowest: int) -> Range:
        base = lowest * self.size
        while True:  # a pass in which nothing is dealt comes soon
            base = self.dealt.first_missing(base) // self.size * self.size
            for low, high in hand.home:
                if runs := self.dealt.missing(base + low, base + high):
                    return runs[0]
            base += self.size


class Dealer:
    """Keeps a `Cursor` for each data set, and answers each `Holding` with a `Lease`."""

    def __init__(self, run: Any) -> None:
        self.run = run  # the `RunState` that holds this
        self.cursors: dict[str, Cursor] = {}  # by the deck's name, the latest to be read last

    def heard(self, slot: int, trained: Mapping[str, int]) -> None:
        """A learner reports how far it has trained its hands."""
        for name, count in trained.items():
            if (cursor := self.cursors.get(name)) and (reader := cursor.readers.get(slot)):
                reader.hand.trained = max(reader.hand.trained, count)

    def lease(self, member: Member, holding: Holding, _: Any, now: float) -> None:
        """Book what a learner holds, and deal it more if it wants any."""
        deck = holding.deck
        fits = holding.part < len(deck.parts) and holding.hand.size == sum(deck.parts)
        cursor = self.cursors.get(deck.name) or Cursor(deck)
        if not (fits and all(deck.parts) and cursor.deck == deck and holding.hand.is_sound):
            return  # no learner of ours sends that
        self.cursors[deck.name] = self.cursors.pop(deck.name, cursor)
        if len(self.cursors) > MOST_DECKS:
            del self.cursors[next(iter(self.cursors))]
        if holding.epoch < self.run.epoch and not member.welcome.get("cut"):
            for start, stop in holding.dealt:
                cursor.dealt.add(start, stop)
        slot = member.data_slot
        hand = self._hand_of(member, holding, cursor)
        wanted = holding.wanted
        cursor.hold(slot, Reader(hand, holding.part, holding.batch, wanted, holding.keeps_part))
        if holding.is_news:
            self._record(member, deck, hand)
        if not holding.number:
            return
        if holding.is_opening:
            wanted = max(0, wanted - (hand.end - hand.trained))
        cursor.deal(slot, wanted, *self._who_reads(cursor, slot))
        cursor.answered[slot] = member.generation, holding.number
        if holding.is_opening:
            self._record(member, deck, hand)
            self._shrink_homes(cursor, slot)
        self._send_lease(member, cursor)

    def _shrink_homes(self, cursor: Cursor, newcomer: int) -> None:
        """Renew the leases of those who would go on into a newcomer's part without asking."""
        part_start = cursor.borders[cursor.readers[newcomer].part]
        for slot, member in self._holders().items():
            generation, _ = cursor.answered.get(slot, (None, 0))
            if slot == newcomer or not member.live or generation != member.generation:
                continue
            if any(start <= part_start < stop for start, stop in cursor.readers[slot].hand.home):
                cursor.deal(slot, 0, *self._who_reads(cursor, slot))
                self._send_lease(member, cursor)

    def _send_lease(self, member: Member, cursor: Cursor) -> None:
        slot = member.data_slot
        generation, number = cursor.answered[slot]
        hand = cursor.readers[slot].hand.copy()
        dealt = cursor.dealt.ranges
        lease = Lease(generation, cursor.deck.name, number, hand, dealt, self.run.epoch)
        self.run.say(member.session, lease)

    def _holders(self) -> dict[int, Member]:
        """Return the members that have data slots, by their slots."""
        holders = (self.run.members.get(name) for name in self.run.arrivals.slots)
        return {member.data_slot: member for member in holders if member is not None}

    def _hand_of(self, member: Member, holding: Holding, cursor: Cursor) -> Hand:
        """Return the learner's hand, or for a new process the slot's, if that is further."""
        hand = holding.hand.copy()
        if not holding.is_opening or member.welcome.get("cut"):
            return hand
        slot = member.data_slot
        if (known := cursor.readers.get(slot)) is not None:
            return known.hand if known.hand.trained >= hand.trained else hand
        readers = (other.readers.get(slot) for other in self.cursors.values())
        is_unheard = not any(
            reader and reader.hand.trained != reader.hand.first for reader in readers
        )
        if is_unheard and not hand.trained:  # as after a checkpoint without hands
            hand.trained = holding.assumed
        return hand

    def _who_reads(self, cursor: Cursor, slot: int) -> tuple[set[int], set[int]]:
        """Return the slots that are there, and the parts that the learner of `slot` may not get."""
        run = self.run
        members = self._holders()
        live = {at for at, member in members.items() if member.live}
        for at, reader in cursor.readers.items():
            if at in members and members[at].state == GONE and not reader.has_left:
                cursor.release(at)
        if cursor.deck.in_order:
            return live, set()
        # Learners in lockstep are equally fast, and their run is to be the same every time.
        is_lockstep = run.config.algorithm.wait == "overlap"
        own = cursor.readers[slot]
        # A loop that keeps its part helps no live learner, which may be about to keep its own.
        kept = {
            reader.part
            for at, reader in cursor.readers.items()
            if at in live
            if own.keeps_part or reader.keeps_part or (is_lockstep and reader.batch == own.batch)
        }
        # Some learners are about to begin on this deck, as far as anybody can tell.
        coming = {at for at in live if members[at].state == JOINING}
        if own.keeps_part and not own.hand.pass_number:
            coming = set(live)
        if is_lockstep and not run.started:
            coming |= set(range(run.config.learners or 0))
        kept |= {at for at in coming - cursor.readers.keys() if at < len(cursor.deck.parts)}
        return live, kept - {own.part}

    def _record(self, member: Member, deck: Deck, hand: Hand) -> None:
        """Write a hand into the event log, for a replay."""
        self.run.write_row(
            "hand",
            learner=member.learner,
            generation=member.generation,
            deck=deck.name,
            hand=msgspec.to_builtins(hand),
        )

    def is_shared(self, name: str) -> bool:
        """Return whether several data slots have read this deck."""
        return name in self.cursors and len(self.cursors[name].readers) > 1

    def status(self, only: int | None = None) -> list[dict[str, Any]]:
        """Return how much of each data set is read, by all data slots or by `only` one."""
        rows = []
        for name, cursor in self.cursors.items():
            counts = {
                slot: reader.hand.trained
                for slot, reader in cursor.readers.items()
                if reader.hand.trained and only in (None, slot)
            }
            if counts:
                row = {"name": name, "size": cursor.size, "unit": cursor.deck.unit}
                rows.append(row | {"read": sum(counts.values()), "slots": sorted(counts)})
        return rows

    def state(self) -> list[Any]:
        """Return plain values for a checkpoint."""
        cursors = self.cursors.values()
        rows = [(own.deck, own.dealt.ranges, list(own.readers.items())) for own in cursors]
        plain: list[Any] = msgspec.json.decode(msgspec.json.encode(rows))
        return plain

    def restore(self, state: list[Any]) -> None:
        kind = list[tuple[Deck, list[Range], list[tuple[int, Reader]]]]
        for deck, dealt, readers in msgspec.convert(state, kind):
            cursor = self.cursors[deck.name] = Cursor(deck)
            cursor.dealt = Places(dealt)
            cursor.readers = dict(readers)
