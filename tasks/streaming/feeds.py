"""From records to samples: packed token sequences, decoded images, and mixtures of sources.

A feed's state is a few numbers that name its next sample. What it has read ahead is not in it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import numpy as np

from dd_lightning.errors import SettingError
from dd_lightning.records import Account
from dd_lightning.tasks.data.images import Example, decoded
from dd_lightning.tasks.data.progress import ProgressLog
from dd_lightning.tasks.data.records import BadSample, Inspector, attempt

from .stream import Item, Position, RecordStream

# Skipping reads through at most so much; the rest of the way is estimated from it.
EXACT_TOKENS = 2**22
EXACT_IMAGES = 5000
ENCODED_BYTES = 2**17  # of text that goes to the tokenizer at once
Encode = Callable[[list[str]], list[list[int]]]


def check_records(stream: RecordStream, count: int, account: Account, max_skipped: float) -> None:
    """Load records until `count` are good; the bad ones are noted.

    Raises:
        ValueError: too many are bad, or none is good.
    """
    inspector = Inspector(stream.source.name, len(stream.files), account, max_skipped)
    progress, good = ProgressLog(f"checking {stream.source.name}", "samples", count), 0
    with closing(stream.items(Position(), epochs=1)) as items:
        for item in items:
            progress.advance()
            if (good := good + inspector.accept(item.record, attempt(item.record.load))) == count:
                break
    if not good:
        raise inspector.nothing_read()


class Feed:
    """The samples of one source for one reader.

    Args:
        epochs: after which `take` gives None; None: it never does.
    """

    exact_samples: int

    def __init__(self, stream: RecordStream, inspector: Inspector, epochs: int | None) -> None:
        self.stream, self.inspector, self._epochs = stream, inspector, epochs
        self.drawn = 0  # samples
        self.progress = 0.0  # epochs
        self._position = Position()
        self._items = stream.items(self._position, epochs)
        self._good_at: float | None = None  # progress of the last good record

    def take(self) -> Any:
        """The next sample. Raises ValueError where too much is bad, or there is nothing."""
        raise NotImplementedError

    def state(self) -> dict[str, Any]:
        """Plain values for `restore`."""
        return {"position": list(self._position), "drawn": self.drawn, "progress": self.progress}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on with the sample that came after `state`."""
        self.drawn, self.progress = state["drawn"], state["progress"]
        self._move(Position(*state["position"]))

    def skip(self, count: int) -> None:
        """Pass `count` samples: up to `exact_samples` one by one, the others by a jump whose length
        is estimated from the bytes that all samples so far have taken."""
        exact = min(count, self.exact_samples)
        progress = ProgressLog("finding its place in the data", "samples", exact)
        for _ in range(exact):
            self._pass_one()
            progress.advance()
        if count > exact and not self.stream.source.has_sizes:
            exact += self._pass_file(count - exact)
        if count > exact:
            self.progress *= (self.drawn + count - exact) / self.drawn
            self.drawn += count - exact
            self._move(self.stream.position_at(self.progress))

    def close(self) -> None:
        """Close the file that is being read."""
        self._items.close()

    def _pass_one(self) -> None:
        self.take()

    def _pass_file(self, most: int) -> int:
        """Pass the rest of a file; how many samples that were. Where sizes are unknown, only whole
        files tell how far a reader has come."""
        file = self._position[:2]
        for passed in range(most):
            if self._position[:2] != file:
                self.progress = self.stream.progress_before(*self._position[:2])
                return passed
            self._pass_one()
        return most

    def _move(self, position: Position) -> None:
        self.close()
        self._position, self._good_at = position, None
        self._items = self.stream.items(position, self._epochs)

    def _accept(self, item: Item, loaded: Any) -> bool:
        """Account for a record and step behind it; whether it is good."""
        self._position = item.position._replace(taken=item.position.taken + 1)
        self.progress = item.progress
        is_good = self.inspector.accept(item.record, loaded, item.position.epoch == 0)
        if is_good or self._good_at is None:
            self._good_at = item.progress
        elif item.progress > self._good_at + 2:
            raise self.inspector.nothing_read()
        return is_good

    def _at_end(self) -> None:
        if self._epochs is None:
            raise SettingError(
                f"{self.inspector.source} has too few samples for each rank and loader process of "
                "each data slot to get one: add data, or lower task.data.num_workers"
            )


class ImageFeed(Feed):
    """Gives `(Example, its record's name, the epoch)`, with the image decoded."""

    exact_samples = EXACT_IMAGES

    def take(self) -> tuple[Example, str, int] | None:
        return self._next(decodes=True)

    def _pass_one(self) -> None:
        self._next(decodes=False)

    def _next(self, decodes: bool) -> tuple[Example, str, int] | None:
        for item in self._items:
            example = attempt(partial(decoded, item.record.load) if decodes else item.record.load)
            if self._accept(item, example):
                self.drawn += 1
                read = self.inspector.account.read
                read["images"] += 1
                read["bytes"] += 0 if item.record.size else len(example.encoded)  # read only now
                return example, item.record.name, item.position.epoch
        self._at_end()
        return None


class TextFeed(Feed):
    """Gives `[length]` int64: documents back to back, of which no token is dropped. Only the last
    sequence of a finite feed is shorter.

    Args:
        encode: the ids of texts, each with its end mark.
        vocabulary: ids are below it; None: unknown.
    """

    def __init__(
        self,
        stream: RecordStream,
        inspector: Inspector,
        epochs: int | None,
        length: int,
        encode: Encode,
        vocabulary: int | None,
    ) -> None:
        super().__init__(stream, inspector, epochs)
        self.exact_samples = max(1, EXACT_TOKENS // length)
        self._length, self._encode, self._vocabulary = length, encode, vocabulary
        self._ahead: deque[tuple[Item, Any, np.ndarray]] = deque()
        self._offset = 0  # tokens that are used of the document at the position

    def take(self) -> np.ndarray | None:
        parts, missing = [], self._length
        while missing and (self._ahead or self._read_ahead()):
            item, loaded, ids = self._ahead[0]
            if not self._offset:
                if not self._accept(item, loaded):
                    self._ahead.popleft()
                    continue
                self.inspector.account.read["documents"] += isinstance(loaded.content, str)
            parts.append(ids[self._offset : self._offset + missing])
            missing -= len(parts[-1])
            self._offset += len(parts[-1])
            is_over = self._offset >= len(ids)
            self._position = item.position._replace(taken=item.position.taken + is_over)
            if is_over:
                self._offset = 0
                self._ahead.popleft()
        if missing:
            self._at_end()
        if not parts:
            return None
        self.drawn += 1
        self.inspector.account.read["tokens"] += self._length - missing
        return np.concatenate(parts)

    def state(self) -> dict[str, Any]:
        return {**super().state(), "offset": self._offset}

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self._offset = state["offset"]

    def _move(self, position: Position) -> None:
        super()._move(position)
        self._ahead.clear()
        self._offset = 0

    def _read_ahead(self) -> bool:
        loaded, size = [], 0
        for item in self._items:
            loaded.append((item, attempt(item.record.load)))
            if (size := size + item.record.size + 256) >= ENCODED_BYTES:  # empty ones count too
                break
        contents = [None if isinstance(one, BadSample) else one.content for _, one in loaded]
        texts = [content for content in contents if isinstance(content, str)]
        encoded = iter(self._encode(texts) if texts else ())
        for (item, one), content in zip(loaded, contents, strict=True):
            found = next(encoded) if isinstance(content, str) else content
            ids = np.array(() if found is None else found, dtype=np.int64)
            self._check(ids, item.record.name)
            self._ahead.append((item, one, ids))
        return bool(loaded)

    def _check(self, ids: np.ndarray, name: str) -> None:
        # as unsigned, a negative id is a large one
        if self._vocabulary and len(ids) and ids.view(np.uint64).max() >= self._vocabulary:
            raise SettingError(
                f"{name} has token ids from {ids.min()} to {ids.max()}, but the model's vocabulary "
                f"has {self._vocabulary}: use the model's own tokenizer; of token files see also "
                "task.data.token_dtype"
            )


class Mixture:
    """Draws from feeds by their sources' weights: always from the one that is furthest behind its
    share, so the proportions hold in every batch and nothing random needs to be stored."""

    def __init__(self, feeds: Sequence[Feed]) -> None:
        self.feeds = list(feeds)
        self._open = list(feeds)

    def take(self, count: int | None) -> list[Any]:
        """So many samples; fewer only where finite feeds end. None: all."""
        samples: list[Any] = []
        while self._open and (count is None or len(samples) < count):
            feed = min(self._open, key=lambda one: (one.drawn + 0.5) / one.stream.source.weight)
            if (sample := feed.take()) is None:
                self._open.remove(feed)
            else:
                samples.append(sample)
        return samples

    def skip(self, count: int) -> None:
        """Pass so many samples, see `Feed.skip`."""
        weights, before = (
            [f.stream.source.weight for f in self.feeds],
            [f.drawn for f in self.feeds],
        )
        total = sum(before) + count
        surely = total - len(weights)  # each is within half a sample per feed of its share of these
        drawn = [max(had, int(surely * w)) for had, w in zip(before, weights, strict=True)]
        for _ in range(total - sum(drawn)):
            drawn[min(range(len(drawn)), key=lambda i: (drawn[i] + 0.5) / weights[i])] += 1
        for feed, target in zip(self.feeds, drawn, strict=True):
            feed.skip(target - feed.drawn)

    def close(self) -> None:
        """Close the files that are being read."""
        for feed in self.feeds:
            feed.close()
