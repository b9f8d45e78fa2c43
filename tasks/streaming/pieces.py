"""Streamed data as the syncer deals it: each source is a deck of pieces of its files.

A data slot's share of a source is cut into pieces, and all readers of a learner divide one piece
after another. A position's `epoch` is then the count of its piece in the learner's hand.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from typing import Any, NamedTuple

from dd_lightning.learner.data.dealt import deck_of
from dd_lightning.learner.data.passes import Pass, Reading
from dd_lightning.protocol.data.hands import Hand
from dd_lightning.protocol.data.leases import Draw
from dd_lightning.tasks.data.records import Part

from .shares import Source
from .stream import FEW_LANES, Item, Position, RecordStream

MOST_PIECES = 32  # of a data slot's share


def pieces_of_share(source: Source, slots: int) -> int:
    """Return into how many pieces a share is cut. Each must have enough chunks to mix them."""
    chunks = sum(file.pieces or 1 for file in source.files)
    return max(1, min(MOST_PIECES, chunks // (slots * FEW_LANES)))


class Route(NamedTuple):
    """The pieces of one source that a learner reads, as its loader processes know them."""

    hand: Hand
    slots: int
    slot: int

    @property
    def pieces(self) -> int:
        """Of a share."""
        return self.hand.size // self.slots

    def piece(self, source: Source, count: int) -> tuple[int, Part]:
        """Return the pass and the part of the source that come at a count."""
        places = self.hand.copy().places(count, count + 1)
        number, offset = divmod(count, self.pieces)
        slot = self.slot  # for a count that is forgotten, which only an estimate reads
        if places:
            number, place = divmod(places[0][0], self.hand.size)
            slot, offset = divmod(place, self.pieces)
        share = source.share(source.part, slot, self.slots)
        return number, source.share(share, offset, self.pieces)


class DealtStream(RecordStream):
    """One reader's records of the pieces of a route.

    Args:
        reader: the indices and counts by which a piece is divided: among ranks, then processes.
        arguments: those of `RecordStream`, whose part is this reader's of the slot's own share.
    """

    def __init__(self, route: Route, reader: Sequence[tuple[int, int]], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._route = route
        self._reader = reader
        self._arguments = arguments[2:]
        self.pieces = route.pieces

    def _stream(self, count: int) -> tuple[int, RecordStream]:
        number, part = self._route.piece(self.source, count)
        for index, readers in self._reader:
            part = self.source.share(part, index, readers)
        stream = RecordStream(self.source, part, *self._arguments)
        stream._warned = self._warned
        return number, stream

    def items(self, start: Position, epochs: int | None = None) -> Generator[Item, None, None]:
        empty = 0  # pieces in a row
        while empty <= self.pieces:
            count = start.epoch
            number, stream = self._stream(count)
            empty += 1
            with closing(stream.items(start._replace(epoch=number), number + 1)) as items:
                for record, position, progress, span in items:
                    empty = 0
                    before, after = ((at - number + count) / self.pieces for at in span)
                    position = position._replace(epoch=count)
                    yield Item(record, position, progress - number + count, (before, after))
            start = Position(count + 1)

    def position_at(self, progress: float) -> Position:
        count = int(progress)
        number, stream = self._stream(count)
        position = stream.position_at(progress - count + number)
        return position._replace(epoch=position.epoch - number + count)

    def progress_before(self, epoch: int, group: int) -> float:
        number, stream = self._stream(epoch)
        return stream.progress_before(number, group) - number + epoch


class DealtPieces(Reading):
    """Keeps a draw of each source as far as the readers' receipts say.

    Args:
        states: returns each reader's state behind the last batch that it has given.
        slot, slots: the learner's own share of the sources.
        is_alone: no other learner is planned, so there is no need to cut that share.
    """

    description = "the pieces of its files that the syncer deals"

    def __init__(
        self,
        sources: Sequence[Source],
        states: Callable[[], dict[int, Any]],
        slot: int,
        slots: int,
        is_alone: bool,
    ) -> None:
        super().__init__()
        self._names = [source.identity for source in sources]
        self._states = states
        self._slot = slot
        self._slots = slots
        for source in sources:
            pieces = 1 if is_alone else pieces_of_share(source, slots)
            for place in self._places(source.identity):
                pieces = place["pieces"]  # a checkpoint's position counts in its own
            deck = deck_of(source.identity, (pieces,) * slots, False, "pieces")
            self.draws.append(Draw(deck, slot, 0))

    def _places(self, name: str) -> list[dict[str, Any]]:
        """Return the readers' places in a source, behind the batches that they have given."""
        states = self._states()
        return [state["feeds"][name] for state in states.values() if name in state["feeds"]]

    def _counts(self, name: str) -> list[int]:
        return [place["position"][0] for place in self._places(name)] or [0]

    def assumed(self, position: int) -> Sequence[int]:
        return [min(self._counts(name)) for name in self._names]

    @property
    def changes(self) -> int:
        """Rises whenever the routes change."""
        return sum(draw.changes for draw in self.draws)

    def routes(self) -> dict[str, Route]:
        """Return the route of each source; none unless a learner has taken the loader."""
        pairs = zip(self._names, self.draws, strict=True) if self.position else ()
        return {name: Route(draw.hand.copy(), self._slots, self._slot) for name, draw in pairs}

    def saw(self, current: Pass) -> None:
        super().saw(current)
        for name, draw in zip(self._names, self.draws, strict=True):
            counts = self._counts(name)
            draw.seen = max(draw.seen, min(counts))
            draw.places(draw.seen, max(counts) + 1)
