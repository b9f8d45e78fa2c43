"""Loaders that are left as the script has made them, and only find their place after a restart."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import SequentialSampler

from dd_lightning.learner.checkpoints import host_rng_states, restore_rng
from dd_lightning.learner.data.orders import generators_of
from dd_lightning.learner.data.passes import MOST_REPEATED, Begin, Pass, Place, Reading
from dd_lightning.learner.loaders import parts_of

COUNT_NOT_MOVED = (
    "its loader goes on at batch {batch} of a long first pass, which `enumerate` counts as 0. If "
    "the loop looks data up by that number, let the data set return the index of each sample"
)


class OwnOrder(Reading):
    """A loader with a length, in the order that its sampler draws."""

    _is_completed = False  # a resumed pass, from the next one

    def open(self, loader: Any, begin: Begin, current: Pass) -> Iterator[Any]:
        assert self.position is not None  # it has begun the pass
        number, offset = current.start
        is_own_loop = not self.position.is_trainers
        is_counted = is_own_loop and type(loader.sampler) is SequentialSampler
        if is_counted and (number or offset <= MOST_REPEATED):
            current.start = Place(number, 0)
        elif is_counted:
            self.note = COUNT_NOT_MOVED.format(batch=offset)
        self._is_completed = is_own_loop and not is_counted
        return super().open(loader, begin, current)

    def indices(self, loader: Any, sampler: Any, current: Pass) -> Iterator[Any]:
        if current.is_resumed and current.start.offset:
            return self._resumed(loader, sampler, current)
        # The sampler is called at the same moments as without us, so it draws the same numbers.
        early = _mark_of(loader)
        indices = iter(sampler)
        is_lazy = torch.equal(early["host"]["torch"], torch.get_rng_state())

        def noted() -> Iterator[Any]:
            self.mark = (_mark_of(loader) if is_lazy else early) | {"number": current.start.number}
            yield from indices

        return noted()

    def _resumed(self, loader: Any, sampler: Any, current: Pass) -> Iterator[Any]:
        """Yield the rest of the interrupted pass, in its order if the random states are known."""
        assert self.position is not None
        number, offset = current.start
        own = host_rng_states()
        mark = self.position.earlier_mark(loader)
        if mark["number"] == number:
            restore_rng(mark["host"])
            for generator, state in zip(generators_of(loader), mark["generators"], strict=False):
                generator.set_state(state.cpu())
        for part in parts_of(sampler):
            if callable(getattr(part, "set_epoch", None)):
                part.set_epoch(number)
        self.mark = _mark_of(loader) | {"number": number}
        indices = iter(sampler)
        first = list(itertools.islice(indices, offset, offset + 1))  # a lazy sampler draws now
        restore_rng(own)
        yield from itertools.chain(first, indices)
        if self._is_completed:  # a script's loop may count on `len(loader)` batches
            yield from itertools.islice(sampler, offset)


def _mark_of(loader: Any) -> dict[str, Any]:
    """Return the random generators from which the order of a pass is about to be drawn."""
    states = [generator.get_state() for generator in generators_of(loader)]
    return {"host": host_rng_states(), "generators": states}


class Stream(Reading):
    """A loader without indices, which reads its way back."""

    description = "the stream as the script has made it"

    def open(self, loader: Any, begin: Begin, current: Pass) -> Iterator[Any]:
        return _behind(begin, current.start.offset) if current.is_resumed else begin()


def _behind(begin: Begin, count: int) -> Iterator[Any]:
    """Yield the rest of the pass in which a stream is after so many batches of all its passes."""
    own = host_rng_states()
    batches = begin()
    read = sum(1 for _ in itertools.islice(batches, count))
    first = list(itertools.islice(batches, 1))
    restore_rng(own)
    if first or not read:
        yield from itertools.chain(first, batches)
    else:
        yield from _behind(begin, count % read)
