"""Loaders whose samples the syncer deals: the length of their epochs, and their batches."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.data.fingerprint import fingerprint
from dd_lightning.learner.data.orders import Order
from dd_lightning.learner.data.passes import MOST_REPEATED, Begin, Pass, Reading
from dd_lightning.learner.data.undealt import COUNT_NOT_MOVED
from dd_lightning.learner.loaders import length_of
from dd_lightning.protocol.data.hands import Deck, equal_parts, within_parts


def deck_of(seen: object, parts: tuple[int, ...], in_order: bool, unit: str) -> Deck:
    """Return the deck of some data. All learners that have `seen` the same of it get the same."""
    digest = hashlib.sha256(repr((seen, parts, in_order, unit)).encode()).hexdigest()
    return Deck(digest[:12], parts, in_order, unit)


class Dealt(Reading):
    """Makes each batch of the next places of a hand.

    Args:
        batch_size: the keys in a rank's batch; None if each key is a batch.
        rank, ranks: this rank takes every `ranks`-th key.
    """

    description = "what the syncer deals, so that no two learners read the same sample in a pass"

    def __init__(self, batch_size: int | None, rank: int, ranks: int) -> None:
        super().__init__()
        self._batch_size = batch_size
        self._rank = rank
        self._ranks = ranks
        self.step = (batch_size or 1) * ranks  # the places in a batch of all ranks
        self._seen: Pass | None = None  # the latest pass that has reached the model

    def keys(self, number: int, part: int, places: range) -> list[Any]:
        """Return the keys at some places of a part of a pass."""
        raise NotImplementedError

    def span(self, current: Pass, count: int) -> tuple[int, float]:
        """Return the count at which a pass begins, which is `count` or later, and its keys."""
        return count, math.inf

    def assumed(self, position: int) -> Sequence[int]:
        return [position * self.step]

    def open(self, loader: Any, begin: Begin, current: Pass) -> Iterator[Any]:
        if getattr(loader, "next_iter_state", None):  # torchdata's would skip once more
            loader.next_iter_state = None
        return super().open(loader, begin, current)

    def indices(self, loader: Any, sampler: Any, current: Pass) -> Iterator[Any]:
        """A pass begins behind the last trained batch, so a look at a batch costs none."""
        (draw,) = self.draws
        borders = draw.deck.borders
        count = draw.seen
        if self._seen is not None and self._seen.is_exhausted:
            count = max([count, *self._seen.marks])  # they are in the step that is being made
        count, left = self.span(current, count)
        keys: list[Any] = []
        while left > 0:
            size = int(min(self.step, left))
            while (missing := size - len(keys)) > 0:
                for place in within_parts(draw.places(count, count + missing), borders):
                    keys += self.keys(*place)
                count += missing
            own = keys[self._rank : size : self._ranks]
            del keys[:size]
            left -= size
            current.marks.append(count)
            yield own if self._batch_size else own[0]

    def saw(self, current: Pass) -> None:
        super().saw(current)
        self._seen = current
        while current.marks and current.booked < current.given:
            self.draws[0].seen = max(self.draws[0].seen, current.marks.popleft())
            current.booked += 1


class DealtLoader(Dealt):
    """A script's `DataLoader` over a data set with indices.

    Args:
        learners: among how many an epoch is divided.
        beside: the loaders that a script's own loop has prepared, of which some may be for
            validation. This one is added.

    Attributes:
        before_use: is called once, when the loader's length or its batches are next asked for.
    """

    def __init__(
        self, loader: Any, seed: int, ranks: int, learners: int, beside: list[Reading] | None = None
    ) -> None:
        source = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        self.order = Order(source, seed, ranks, length_of(loader.dataset))
        super().__init__(self.order.batch_size, self.order.rank, self.order.ranks)
        self.learners = 1 if self.order.is_part else learners
        self._beside = [] if beside is None else beside
        self._beside.append(self)
        self._has_validated = False
        self.before_use: Callable[[], None] | None = None

    @property
    def is_for_training(self) -> bool:
        """False for one that has only validated, or that is in order beside a likelier one."""
        if self.was_trained or self._has_validated or not self.order.is_sequential:
            return self.was_trained or not self._has_validated
        return all(
            isinstance(other, DealtLoader)
            and other.order.is_sequential
            and other.order.size <= self.order.size
            for other in self._beside
        )

    @property
    def _epoch(self) -> float:
        """The keys that all ranks together read in an epoch."""
        if self.order.is_endless:
            return math.inf
        keys = -(-self.order.length // (self.learners * self._ranks)) * self._ranks
        if not self.order.drop_last or self.order.length < self.step:
            return 0 if self.order.drop_last else keys
        return max(1, keys // self.step) * self.step

    def _use(self) -> None:
        if (call := self.before_use) is not None:
            self.before_use = None
            call()

    def length(self, whole: int) -> int:
        self._use()
        # A validation reads the whole loader, and may divide its sums by this length.
        is_validating = self._has_validated and not torch.is_grad_enabled()
        is_dealt = self.is_for_training and not is_validating
        return math.ceil(self._epoch / self.step) if is_dealt else whole

    def assumed(self, position: int) -> Sequence[int]:
        if not 0 < self._epoch < math.inf:
            return super().assumed(position)
        epochs, batches = divmod(position, math.ceil(self._epoch / self.step))
        return [epochs * int(self._epoch) + batches * self.step]

    def deck(self, loader: Any, part: int, parts: int, by_parts: bool) -> Deck:
        """Look at the data, and return its deck.

        Args:
            by_parts: also an order with a meaning is divided into parts, as DDP divides it.
        """
        order = self.order
        keys = order.of_pass(0)
        seen: list[Any] = guarded("which data set this is", [], fingerprint, loader, keys)
        unit = "samples" if order.batch_size and not isinstance(keys[0], list) else "batches"
        seen = [length_of(loader.dataset), order.is_random, seen or f"own data of part {part}"]
        in_order = not (order.is_random or by_parts)
        return deck_of(seen, equal_parts(order.size, parts), in_order, unit)

    def keys(self, number: int, part: int, places: range) -> list[Any]:
        deck = self.draws[0].deck
        if not deck.in_order:
            return self.order.keys(number, places, part, len(deck.parts))
        before = sum(deck.parts[:part])
        return self.order.keys(number, range(before + places.start, before + places.stop))

    def batches(self, loader: Any, begin: Begin) -> Iterator[Any]:
        self._use()
        self._has_validated = not torch.is_grad_enabled()
        return super().batches(loader, begin)

    def indices(self, loader: Any, sampler: Any, current: Pass) -> Iterator[Any]:
        return super().indices(loader, sampler, current) if self.is_for_training else iter(sampler)

    def saw(self, current: Pass) -> None:
        if not self.is_for_training:  # it is dealt from its next pass on, and keeps its length
            self.learners = 1
        self._has_validated = False
        super().saw(current)

    def span(self, current: Pass, count: int) -> tuple[int, float]:
        assert self.position is not None  # it has begun the pass
        if self.position.is_trainers:  # it goes on in the middle of its epoch
            return count, self._epoch - current.start.offset * self.step
        draw = self.draws[0]
        skipped = current.skipped * self.step
        is_whole = self.order.is_sequential and draw.deck.in_order and self.learners == 1
        if not (is_whole and draw.hand.is_alone):
            return count, self._epoch - skipped
        # The loop may look targets up by `enumerate`, so a pass begins where the loop believes.
        number, offset = divmod(draw.places(count, count + 1)[0][0], draw.hand.size)
        if current.is_resumed and not (number or skipped) and offset > MOST_REPEATED * self.step:
            self.note = COUNT_NOT_MOVED.format(batch=offset // self.step)
            return count, self._epoch - offset // self._ranks * self._ranks
        return count + (skipped - offset) % draw.hand.size, self._epoch - skipped
