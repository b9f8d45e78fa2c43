"""A learner's side of the dealing: when it asks for places of a data set, and how it takes them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import msgspec

from dd_lightning.protocol.data.hands import Deck, Hand, Range
from dd_lightning.protocol.messages import Holding, Lease

AHEAD_S = 1.0  # of training that a learner holds, beyond two round trips
FIRST_BATCHES = 16  # which it asks for before its speed is known
LEAST_BATCHES = 4
SPACING_S = 0.05  # between two requests
REPORTED_STEPS = 1000  # after a draw's last move, in which reports repeat how far it is
ASK_AGAIN_S = 10.0  # if no answer has come


class Draw:
    """One learner's reading of one deck, over all its loaders and passes.

    Args:
        part: the part of a pass that is this learner's own.
        batch: the places in a batch of all its ranks; 0 if one place lasts for many batches.

    Attributes:
        drawn: the count up to which loaders have taken places, so that no lease may change them.
        seen: the count up to which they have reached the model. Their step may not be made yet.
        prefetch: the places that a loader takes as soon as it begins.
        keeps_part: the loop reads one part in each of its epochs, however slow it is.
        changes: counts the leases that have changed what the hand goes on with.
    """

    def __init__(self, deck: Deck, part: int, batch: int) -> None:
        self.deck = deck
        self.part = part % len(deck.parts)
        self.batch = batch
        self.hand = deck.first_hand(self.part)
        self.drawn = 0
        self.seen = 0
        self.prefetch = 0
        self.keeps_part = False
        self.changes = 0
        self._idle_steps = 0
        self._dealt: list[Range] = []  # to anybody, as the latest lease has said
        self._epoch = 0  # of the syncer that has said so
        self._number = 0  # of the latest request
        self._asked_s = -math.inf
        self._is_awaiting = False
        self._owes_news = False
        self._began: tuple[float, int] | None = None  # a time, and the count trained by then

    def places(self, start: int, stop: int) -> list[Range]:
        """Draw the places between two counts."""
        self.drawn = max(self.drawn, stop)
        return self.hand.places(start, stop)

    def opening(self, assumed: int, now: float) -> Holding:
        """Return a new process's first request.

        Args:
            assumed: how far it has read by its position, in case that the syncer knows no hand.
        """
        wanted = max(self.prefetch, FIRST_BATCHES * self.batch, 1)
        # It takes nothing from the parts of learners that are still starting.
        wanted = min(wanted, self.deck.parts[self.part])
        return self._request(wanted, now, is_opening=True, assumed=assumed, dealt=self._dealt)

    def due(self, now: float, round_trip_s: float) -> Holding | None:
        """Return what is to be said after a step, if anything."""
        self._began = self._began or (now, self.hand.trained)
        began_s, began_at = self._began
        wanted = max(self.prefetch + LEAST_BATCHES * self.batch, 1)
        if now > began_s:
            per_s = (self.hand.trained - began_at) / (now - began_s)
            by_time = min(per_s * (AHEAD_S + 2 * round_trip_s), self.hand.size / 16)
            wanted = max(wanted, int(by_time) // max(1, self.batch) * max(1, self.batch))
        is_low = self.hand.end - self.drawn < wanted
        if is_low and now >= self._asked_s + (ASK_AGAIN_S if self._is_awaiting else SPACING_S):
            return self._request(wanted, now)
        if self._owes_news and not self._is_awaiting:
            return self._holding(0, wanted)
        return None

    def rejoined(self, now: float) -> Holding:
        """Return what a syncer is to hear first, which may have missed or forgotten anything."""
        self._owes_news = True
        return self._request(max(self.prefetch, self.batch, 1), now, dealt=self._dealt)

    def _request(self, wanted: int, now: float, **fields: Any) -> Holding:
        self._number += 1
        self._asked_s = now
        self._is_awaiting = True
        return self._holding(self._number, wanted, **fields)

    def _holding(self, number: int, wanted: int, **fields: Any) -> Holding:
        is_news = self._owes_news
        self._owes_news = False
        return Holding(
            generation=0,
            deck=self.deck,
            hand=self.hand.copy(),
            part=self.part,
            number=number,
            wanted=wanted,
            batch=self.batch,
            keeps_part=self.keeps_part,
            is_news=is_news,
            epoch=self._epoch,
            **fields,
        )

    def is_answer(self, lease: Lease) -> bool:
        """Return whether a lease answers the latest request. A later answer replaces the first."""
        return (lease.deck, lease.number) == (self.deck.name, self._number)

    def open(self, lease: Lease | None, assumed: int) -> None:
        """Begin with the answer to `opening`, or with None if the syncer is offline."""
        if lease is None:
            self.hand.train_to(self.hand.trained or assumed)
        else:
            self._hear(lease)
        self._begin_with(self.hand if lease is None else lease.hand.copy())

    def take(self, lease: Lease) -> None:
        """Go on with a lease that `is_answer`."""
        self._hear(lease)
        if self.hand.follow(lease.hand, self.drawn):
            self.changes += 1
            self._owes_news = True

    def _hear(self, lease: Lease) -> None:
        self._is_awaiting = False
        self._dealt = lease.dealt
        self._epoch = lease.epoch

    def settle(self) -> None:
        """Book the places that the model has seen as trained."""
        self._idle_steps += 1
        if self.seen > self.hand.trained:
            self._idle_steps = 0
            self.hand.train_to(self.seen)

    @property
    def is_moving(self) -> bool:
        """Whether it was trained on so recently that the syncer may not have heard of it."""
        return self._idle_steps < REPORTED_STEPS

    def _begin_with(self, hand: Hand) -> None:
        self.hand = hand
        self.drawn = hand.trained
        self.seen = hand.trained

    def state(self) -> dict[str, Any]:
        """Return plain values for a checkpoint."""
        return {"hand": msgspec.to_builtins(self.hand), "dealt": self._dealt, "epoch": self._epoch}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._begin_with(msgspec.convert(state["hand"], Hand))
        self._dealt = [(start, stop) for start, stop in state["dealt"]]
        self._epoch = state["epoch"]
