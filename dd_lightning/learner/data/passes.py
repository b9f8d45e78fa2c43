"""One pass of a loop over a watched loader, and the base of the ways to read a loader."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from dd_lightning.learner.loaders import length_of
from dd_lightning.protocol.data.leases import Draw

Begin = Callable[[], Iterator[Any]]
MOST_REPEATED = 50  # batches of a first pass, so that `enumerate` counts them rightly


class Place(NamedTuple):
    """A batch of a loader: the number of the pass, and the batches of that pass before it."""

    number: int
    offset: int

    def within(self, limit: float) -> Place:
        """Return the place itself, or the next pass if passes end after `limit` batches."""
        return self if self.offset < limit else Place(self.number + 1, 0)


@dataclass(eq=False)
class Pass:
    """A pass over a loader of `length` batches (0 for a stream), which begins at `start`.

    Attributes:
        is_resumed: it goes on where an earlier process has stopped.
        skipped: the batches by which the script has shortened it.
        read: the batches that were taken from it.
        prefetched: how many of those are with a loader's workers, if their indices are counted.
        marks: what its reading has noted of each batch that was drawn and is not trained yet.
        booked: the batches whose marks were taken.
    """

    reading: Reading
    start: Place
    length: int
    is_resumed: bool = False
    skipped: int = 0
    read: int = 0
    prefetched: int = 0
    marks: deque[int] = field(default_factory=deque)
    booked: int = 0
    is_exhausted: bool = False
    iterator: Callable[[], Any] = lambda: None  # a weak reference

    @property
    def is_open(self) -> bool:
        """Whether the loop still holds its iterator."""
        return self.iterator() is not None

    @property
    def given(self) -> int:
        """The batches that the loop has got, without those that a wrapper has fetched ahead."""
        ahead = self.reading.ahead + self.prefetched
        return self.read if self.is_exhausted else max(0, self.read - ahead)

    @property
    def position(self) -> int:
        """The position after those. Every earlier pass counts as `length` batches."""
        return self.start.number * self.length + self.start.offset + self.given


class Reading:
    """Takes part in the passes over one loader, as soon as a learner has taken it.

    Attributes:
        position: the `DataPosition` of the learner that has taken the loader, or None.
        before_pass: is called as a pass begins, and may have a learner take the loader.
        ahead: the batches that a wrapper takes before the loop gets them, as accelerate's does.
        draws: what the syncer deals to this loader.
        learners: among how many its epochs are divided.
        latest: the pass that was begun last, unless it is for a validation.
        mark: what a checkpoint needs to draw the order of the present pass again.
        note: what the run is to say about the present pass.
    """

    description = "what its loader gives"

    def __init__(self) -> None:
        self.position: Any = None
        self.before_pass: Callable[[], None] | None = None
        self.ahead = 0
        self.draws: list[Draw] = []
        self.latest: Pass | None = None
        self.mark: dict[str, Any] | None = None
        self.note = ""
        self.learners = 1
        self.was_trained = False

    @property
    def is_for_training(self) -> bool:
        """False for a loader that seems to be for validation."""
        return True

    def length(self, whole: int) -> int:
        """Return the batches of a pass, of a loader that has `whole` batches by itself."""
        return whole

    def assumed(self, position: int) -> Sequence[int]:
        """Return how far each draw is after so many batches, if nobody has helped."""
        return [0] * len(self.draws)

    def batches(self, loader: Any, begin: Begin) -> Iterator[Any]:
        """Return the iterator of a new pass. `begin` returns the loader's own."""
        if self.before_pass is not None:
            self.before_pass()
        self.latest = None
        if self.position is None:
            return begin()
        if not torch.is_grad_enabled():  # a validation, for which nothing is dealt
            if not self.draws:
                return begin()
            whole = Pass(self, Place(0, 0), length_of(loader))
            return Batches(begin(), whole, self.position.was_validated_from)
        current = self.latest = self.position.begin_pass(loader, self)
        return Batches(self.open(loader, begin, current), current, self.position.was_taken_from)

    def open(self, loader: Any, begin: Begin, current: Pass) -> Iterator[Any]:
        """Make the loader's iterator. Within a pass, an undisturbed run draws no seed for that."""
        state = torch.get_rng_state()
        batches = begin()
        if current.is_resumed and current.start.offset:
            torch.set_rng_state(state)
        return batches

    def indices(self, loader: Any, sampler: Any, current: Pass) -> Iterator[Any]:
        """Return the indices of the batches of a pass."""
        return iter(sampler)

    def before_batch(self) -> None:
        """The loop is about to take a batch. A lease may have come since the last one."""

    def saw(self, current: Pass) -> None:
        """The batches that a pass has given have reached the model."""
        self.was_trained = True


class Batches:
    """A loader's iterator, which counts the batches of its pass."""

    def __init__(
        self, batches: Iterator[Any], current: Pass, after_batch: Callable[[Pass], None]
    ) -> None:
        self._batches = batches
        self._pass = current
        self._after_batch = after_batch
        current.iterator = weakref.ref(self)

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Any:
        self._pass.reading.before_batch()
        try:
            batch = next(self._batches)
        except StopIteration:
            self._pass.is_exhausted = True
            raise
        self._pass.read += 1
        self._after_batch(self._pass)
        return batch

    def __len__(self) -> int:
        return self._pass.length

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of a Trainer has no iterator: Lightning drops torch's, which it recognizes."""
        return type(None), ()

    def __getattr__(self, name: str) -> Any:
        if name == "_batches":
            raise AttributeError(name)
        return getattr(self._batches, name)
