"""One pass (an epoch) over a watched loader: its number, its indices, and how far it is read.

`position.py` decides where a pass begins. `as_they_come` gives the indices of an undisturbed pass,
and `Stream` those of the passes after a restart.
"""

from __future__ import annotations

import gc
import itertools
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import GeneratorType
from typing import Any, NamedTuple

import torch

from dd_lightning.learner.checkpoints import host_rng_states, restore_rng
from dd_lightning.learner.data import seeking
from dd_lightning.learner.data.seeking import Mark, States

MOST_WRAPPERS = 4  # iterators around a loader's, such as `enumerate`
SHORTENED = (
    "this pass has ended {skipped} batches early, because the restarted learner has trained on "
    "those before. Read the loader with `for`, or keep its passes whole with "
    "Learner(skip_to=lambda batches: None)"
)


class Place(NamedTuple):
    """A batch of a loader: the number of the pass, and the batches of that pass before it."""

    number: int
    offset: int

    def position(self, length: int) -> int:
        """Return the batches before it, if every pass counts as `length` batches."""
        return self.number * length + self.offset

    def within(self, limit: float) -> Place:
        """Return the place itself, or the next pass if passes end after `limit` batches."""
        return self if self.offset < limit else Place(self.number + 1, 0)


@dataclass(eq=False)
class Pass:
    """A pass over a loader of `length` batches, which begins at `start`.

    Attributes:
        ahead: the batches that a wrapper takes before the loop gets them, as accelerate's does.
        read: the batches that were taken from the pass.
        saved: the checkpoint's place, if the pass goes on where an earlier process has stopped.
        mark: what a later process needs to draw this pass's order again.
    """

    start: Place
    length: int
    ahead: int = 0
    read: int = 0
    batch_size: int = 0
    counters: dict[str, int] = field(default_factory=dict)
    saved: Place | None = None
    is_exhausted: bool = False
    mark: Mark | None = None
    iterator: Callable[[], Any] = lambda: None  # a weak reference

    @property
    def is_open(self) -> bool:
        """Whether the loop still holds its iterator."""
        return self.iterator() is not None

    @property
    def position(self) -> int:
        """The position after the last batch that the loop has got."""
        given = self.read if self.is_exhausted else self.read - self.ahead
        return min(self.start.position(self.length) + given, (self.start.number + 1) * self.length)


class Batches:
    """A loader's iterator, which counts the batches of its pass.

    Args:
        after_batch: is told of each batch that is taken.
        instead: is asked before each batch. It may return another iterator, with which the pass
            goes on.
    """

    def __init__(
        self,
        batches: Iterator[Any],
        current: Pass,
        after_batch: Callable[[Pass], None],
        instead: Callable[[Pass], Iterator[Any] | None] | None = None,
    ) -> None:
        self._batches = batches
        self._pass = current
        self._after_batch = after_batch
        self._instead = instead
        current.iterator = weakref.ref(self)

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Any:
        if self._instead is not None and (other := self._instead(self._pass)) is not None:
            self._batches = other
            self._instead = None
        try:
            batch = next(self._batches)
        except StopIteration:
            self._pass.is_exhausted = True
            if skipped := self._pass.start.offset:  # `for` ignores the text, and `next()` shows it
                raise StopIteration(SHORTENED.format(skipped=skipped)) from None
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


def is_replayed(current: Pass) -> bool:
    """Return whether `itertools.cycle` is taking a batch, and will repeat this pass for ever.

    It has no other sign, so all objects are searched. Call it once, from within the pass.
    """
    sources: list[Any] = [found for found in gc.get_objects() if type(found) is itertools.cycle]
    for _ in range(MOST_WRAPPERS):
        inner = gc.get_referents(*sources)
        inner += [part for parts in inner if type(parts) is tuple for part in parts]  # of `zip`
        sources = [source for source in inner if hasattr(type(source), "__next__")]
        # A generator that runs, such as Fabric's or tqdm's, is waiting for this very batch.
        running = (type(source) is GeneratorType and source.gi_running for source in sources)
        if any(running) or any(source is current.iterator() for source in sources):
            return True
    return False


def as_they_come(loader: Any, sampler: Any, current: Pass) -> Iterator[Any]:
    """Return the sampler's own indices, and note the pass's number and mark.

    The sampler is called at the same moments as without us, so it draws the same random numbers.
    """
    before = torch.get_rng_state()
    early = seeking.mark_of(loader, current.start.number)
    indices = iter(sampler)
    has_drawn = not torch.equal(before, torch.get_rng_state())
    is_lazy = hasattr(indices, "gi_frame") and not has_drawn  # it draws at its first index

    def noted() -> Iterator[Any]:
        number = max(current.start.number, seeking.epoch_of(loader))
        current.start = Place(number, 0)
        mark = seeking.mark_of(loader, number) if is_lazy else early
        current.mark = Mark(**{**mark, "number": number})
        yield from indices

    return noted()


class Stream:
    """The random numbers from which a loader's orders come after a restart.

    If the restart has skipped batches, the script's generators are no longer where they would have
    been. The loader then keeps the undisturbed stream for itself, so that later passes have the
    orders that they would have had.
    """

    def __init__(self) -> None:
        self._apart: States | None = None

    def resumed(
        self, loader: Any, sampler: Any, current: Pass, mark: Mark, is_exact: bool
    ) -> Iterator[Any]:
        """Yield the indices of the pass in which the learner was interrupted.

        Args:
            is_exact: the script's generators are as they were right after the last trained batch.
        """
        own = host_rng_states()  # the script's, which drawing the order must not disturb
        is_apart = mark["is_apart"] or not is_exact
        seeking.go_to_pass(loader, sampler, mark, current.start.number)
        draws_from_script = not is_apart and not current.start.offset
        if draws_from_script:
            restore_rng(own)
        seeking.set_epoch(loader, current.start.number)
        indices = _begun(loader, sampler, current, is_apart)
        self._apart = host_rng_states() if is_apart else None
        if not draws_from_script:
            restore_rng(own)
        yield from indices

    def later(self, loader: Any, sampler: Any, current: Pass) -> Iterator[Any]:
        """Yield the indices of a pass after the resumed one."""
        seeking.set_shuffling_epoch(loader, current.start.number)
        if self._apart is None:
            yield from _begun(loader, sampler, current, is_apart=False)
            return
        own = host_rng_states()
        restore_rng(self._apart)
        if loader.generator is None and not seeking.keeps_its_workers(loader):
            seeking.draw_seed_of_workers(None)
        indices = _begun(loader, sampler, current, is_apart=True)
        self._apart = host_rng_states()
        restore_rng(own)
        yield from indices


def _begun(loader: Any, sampler: Any, current: Pass, is_apart: bool) -> Iterator[Any]:
    """Draw the order of a pass now, and return its indices from the pass's start on."""
    number, offset = current.start
    current.mark = seeking.mark_of(loader, number, is_apart)
    indices = iter(sampler)
    # A lazy sampler draws its random numbers only at its first index, so one is taken now.
    first = list(itertools.islice(indices, offset, offset + 1))
    return itertools.chain(first, indices)
