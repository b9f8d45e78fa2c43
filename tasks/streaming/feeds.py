"""Turns records into samples: the base class of all feeds, and mixtures of sources.

A feed's state is a few numbers that name its next sample. What it has read ahead is not in it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any

import numpy as np

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.conversations import Messages
from dd_lightning.tasks.data.fetch import PIPE
from dd_lightning.tasks.data.progress import ProgressLog
from dd_lightning.tasks.data.records import BadSample, Inspector, attempt
from dd_lightning.tasks.data.texts import IGNORED

from .stream import Item, Position, RecordStream

# A module's `encode_conversation`: ids, labels, the images that fit, and whether it was cut.
# The tuple may have an attribute `dropped`, which names what its template does not print.
EncodeConversation = Callable[[Messages], tuple[Sequence[int], Sequence[int], int, bool]]


def encode_conversation(
    encode: EncodeConversation, messages: Messages, what: str = "conversation"
) -> tuple[np.ndarray, int, list[str]]:
    """Tokenize a conversation with `encode`.

    Raises BadSample if the chat template refuses it. Return the ids and labels as `[2, n]`, the
    number of images kept, and descriptions of what was cut.
    """
    try:
        ids, labels, images, was_cut = encoded = encode(messages)
    except SettingError:
        raise
    except ValueError as error:
        raise BadSample("refused by the chat template", error) from None
    cuts = [f"{part} that the chat template drops" for part in getattr(encoded, "dropped", ())]
    if was_cut:
        cuts.append(f"{what} that is too long")
    return np.array([ids, labels], dtype=np.int64), images, cuts


def check_answer(labels: np.ndarray) -> None:
    """Raise BadSample if truncation has left no labelled token."""
    if (labels[1:] == IGNORED).all():
        raise BadSample("no answer within the length of a sequence", "allow more tokens")


def check_records(stream: RecordStream, count: int, account: Account, max_skipped: float) -> None:
    """Load records until `count` are good; the bad ones are noted.

    Raises:
        ValueError: too many are bad, or none is good.
    """
    inspector = Inspector(stream.source.name, len(stream.files), account, max_skipped)
    progress = ProgressLog(f"checking {stream.source.name}", "samples", count)
    good = 0
    with closing(stream.items(Position(), epochs=1)) as items:
        for item in items:
            progress.advance()
            if inspector.accept(item.record, attempt(item.record.load)):
                good += 1
            if good == count:
                break
    if not good:
        raise inspector.nothing_read()


class Feed:
    """Supplies one loader process with its samples of one data source.

    Args:
        epochs: the number of passes over the data, after which `take` returns None. If this is
            None, the data repeats without end.
    """

    exact_samples: int  # `skip` reads through at most so many, and estimates the rest of the way
    least_pool = 0  # a validation set is chosen from at least so many samples

    def __init__(self, stream: RecordStream, inspector: Inspector, epochs: int | None) -> None:
        self.stream = stream
        self.inspector = inspector
        self._epochs = epochs
        self.drawn = 0  # samples
        self.progress = 0.0  # epochs
        self._span = (0.0, 0.0)  # of the last record
        self._position = Position()
        self._items = stream.items(self._position, epochs)
        self._good_at: float | None = None  # progress of the last good record
        self._paused: dict[str, Any] | None = None

    def take(self) -> Any:
        """Return the next sample.

        Raises ValueError if too many samples are bad, or there are none.
        """
        raise NotImplementedError

    def set_aside(self) -> list[Any]:
        """Return the samples of the records read so far that `take` would return only later."""
        return []

    @property
    def epochs_read(self) -> float:
        """The passes over the data that the samples so far amount to."""
        return self._span[1]

    def state(self) -> dict[str, Any]:
        """Return plain values for `restore`."""
        return {"position": self._position.plain(), "drawn": self.drawn, "progress": self.progress}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on with the sample that came after `state`."""
        self.drawn = state["drawn"]
        self.progress = state["progress"]
        self._move(Position(*state["position"]))

    def skip(self, count: int) -> None:
        """Skip `count` samples.

        Up to `exact_samples` are skipped one by one. The rest are skipped by a jump, whose length
        is estimated from the mean size of the samples so far.
        """
        exact = min(count, self.exact_samples)
        progress = ProgressLog("finding its place in the data", "samples", exact)
        for _ in range(exact):
            self._pass_one()
            progress.advance()
        if count > exact and self.stream.source.files[0].url.startswith(PIPE):
            exact += self._pass_file(count - exact)
        if count > exact:
            self.progress *= (self.drawn + count - exact) / (self.drawn + self._waiting())
            self.drawn += count - exact
            self._move(self.stream.position_at(self.progress))

    @contextmanager
    def resumed(self) -> Iterator[None]:
        """Continue reading where the last such `with` block ended. No file is open in between."""
        if self._paused is not None:
            self.restore(self._paused)
        try:
            yield
        finally:
            self._paused = self.state()
            self._move(self._position)

    def close(self) -> None:
        """Close the files that are being read."""
        self._items.close()

    def _waiting(self) -> int:
        """Return the number of samples that count in `progress`, but have not been drawn."""
        return 0

    def _pass_one(self) -> None:
        self.take()

    def _pass_file(self, most: int) -> int:
        """Skip the rest of the open files, and return the number of skipped samples.

        For pipes, only whole files tell how far a reader has come.
        """
        file = self._position[:2]
        for passed in range(most):
            if self._position[:2] != file:
                self.progress = self.stream.progress_before(*self._position[:2])
                return passed
            self._pass_one()
        return most

    def _move(self, position: Position) -> None:
        """Go on reading at `position`."""
        self.close()
        self._position = position
        self._good_at = None
        self._items = self.stream.items(position, self._epochs)

    def _accept(self, item: Item, loaded: Any) -> bool:
        """Account for a record, move the position past it, and return whether it is good."""
        self._position = item.position._replace(taken=item.position.taken + 1)
        self.progress = item.progress
        self._span = item.span
        is_first_pass = item.position.epoch < self.stream.pieces
        is_good = self.inspector.accept(item.record, loaded, is_first_pass)
        if is_good or self._good_at is None:
            self._good_at = item.progress
        elif (
            item.progress > self._good_at + 2 * self.stream.pieces
        ):  # two epochs without a good record
            raise self.inspector.nothing_read()
        return is_good

    def _at_end(self) -> None:
        """Raise SettingError if an endless feed has ended, which means that its share is empty."""
        if self._epochs is None:
            raise SettingError(
                f"{self.inspector.source} has too few samples for each rank and loader process of "
                "each data slot to get one: add data, or lower task.data.num_workers"
            )


class Mixture:
    """Draws from feeds by their sources' weights: always from the one that is furthest behind its
    share, so the proportions hold in every batch and nothing random needs to be stored."""

    def __init__(self, feeds: Sequence[Feed]) -> None:
        self.feeds = list(feeds)
        self._open = list(feeds)
        self._origins = dict.fromkeys(feeds, 0)  # each feed's samples before these weights held

    def state(self) -> dict[str, Any]:
        """Return plain values for `restore`, by the identity of each source."""
        return {
            feed.stream.source.identity: feed.state()
            | {"origin": self._origins[feed], "weight": feed.stream.source.weight}
            | {"pieces": feed.stream.pieces}
            for feed in self.feeds
        }

    def restore(self, states: Mapping[str, Any]) -> None:
        """Let each source go on at its place. New weights hold from here on."""
        origins = {}
        for feed in self.feeds:
            state = states.get(feed.stream.source.identity)
            if state and state["pieces"] == feed.stream.pieces:
                feed.restore(state)
                if (state["weight"], state["drawn"]) == (feed.stream.source.weight, feed.drawn):
                    origins[feed] = state["origin"]
        is_unchanged = len(origins) == len(self.feeds)
        self._origins = origins if is_unchanged else {feed: feed.drawn for feed in self.feeds}

    def _drawn(self, feed: Feed) -> int:
        return feed.drawn - self._origins[feed]

    def take(self, count: int | None) -> list[Any]:
        """Return `count` samples, or all if it is None.

        There are fewer only if finite feeds end.
        """
        samples: list[Any] = []
        while self._open and (count is None or len(samples) < count):
            feed = min(
                self._open, key=lambda own: (self._drawn(own) + 0.5) / own.stream.source.weight
            )
            if (sample := feed.take()) is None:
                self._open.remove(feed)
            else:
                samples.append(sample)
        return samples

    def skip(self, count: int) -> None:
        """Skip `count` samples; see `Feed.skip`."""
        weights = [feed.stream.source.weight for feed in self.feeds]
        before = [self._drawn(feed) for feed in self.feeds]
        total = sum(before) + count
        # `take` keeps every feed close to its share. So all but the last few samples can be divided
        # by the weights, and only those are dealt one by one, by the rule of `take`.
        bulk = total - len(weights)
        drawn = [max(had, int(bulk * weight)) for had, weight in zip(before, weights, strict=True)]
        for _ in range(total - sum(drawn)):
            furthest_behind = min(range(len(drawn)), key=lambda i: (drawn[i] + 0.5) / weights[i])
            drawn[furthest_behind] += 1
        for feed, target in zip(self.feeds, drawn, strict=True):
            feed.skip(target - self._drawn(feed))

    def close(self) -> None:
        """Close the files that are being read."""
        for feed in self.feeds:
            feed.close()
