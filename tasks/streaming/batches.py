"""The training batches of one rank, as its loader processes make them."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset, get_worker_info

from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.records import (
    Formats,
    Inspector,
)
from dd_lightning.tasks.data.stream import StreamPlan

from .feeds import Feed, Mixture
from .pieces import DealtStream, Route
from .shares import Source
from .stream import MIXTURE_LANES, Mixing, RecordStream

MakeFeed = Callable[[RecordStream, Inspector, int | None], Feed]


@dataclass(frozen=True, slots=True)
class Ingredient:
    """Describes one kind of sample in a batch: its sources, and its `count`. It is picklable."""

    sources: Sequence[Source]
    formats: Formats
    make_feed: MakeFeed
    count: int


@dataclass(frozen=True, slots=True)
class Recipe:
    """How a training batch is made; picklable.

    Args:
        collate: builds a batch from each ingredient's samples, a random seed that is unique to the
            batch, and the `Account` in which it records truncations.
    """

    ingredients: Sequence[Ingredient]
    collate: Callable[[list[list[Any]], tuple[int, ...], Account], Any]


class Receipt:
    """Travels with a batch, and holds its loader process's state and an account of what was read.

    It is neither a dataclass nor a tuple, so that the DataLoader passes it on untouched.
    """

    def __init__(self, reader: int, state: dict[str, Any], account: Account) -> None:
        self.reader = reader
        self.state = state
        self.account = account


class Batches(IterableDataset[tuple[Any, Receipt]]):
    """The endless batches of one rank. Batch n is made by reader n modulo their number, as the
    DataLoader collects them."""

    def __init__(
        self, recipe: Recipe, plan: StreamPlan, window: int, max_skipped: float, mixing: Mixing
    ) -> None:
        self._recipe = recipe
        self._plan = plan
        self._mixing = mixing
        self._window = window
        self._max_skipped = max_skipped
        self.routes: dict[str, Route] = {}  # by the identity of each source that is dealt
        self.start = 0  # batches before the first
        self.states: dict[int, dict[str, Any]] = {}  # by reader, from some batch before `start`

    def __iter__(self) -> Iterator[tuple[Any, Receipt]]:
        process = get_worker_info()
        turn, readers = (process.id, process.num_workers) if process else (0, 1)
        reader = (self.start + turn) % readers
        first = len(range(reader, self.start, readers))  # this reader's batches before the start
        plan = self._plan
        ingredients = self._recipe.ingredients
        with ExitStack() as stack:
            mixtures = [
                stack.enter_context(closing(self._mixture(ingredient, reader, readers)))
                for ingredient in ingredients
            ]
            feeds = [feed for mixture in mixtures for feed in mixture.feeds]
            state = self.states.get(reader, {"batches": 0, "feeds": {}})
            for mixture, ingredient in zip(mixtures, ingredients, strict=True):
                mixture.restore(state["feeds"])
                mixture.skip((first - state["batches"]) * ingredient.count)
            # A source that has left the mixture keeps its place, in case that it comes back.
            places = {name: place | {"weight": 0} for name, place in state["feeds"].items()}
            for number in itertools.count(first):
                account = Account()
                for feed in feeds:
                    feed.inspector.account = account
                key = (plan.seed, plan.data_slot, plan.rank, reader, number)
                with _seeded(key):  # the same key gives the same crops
                    samples = [
                        mixture.take(ingredient.count)
                        for mixture, ingredient in zip(mixtures, ingredients, strict=True)
                    ]
                    batch = self._recipe.collate(samples, key, account)
                account.epochs = max(feed.epochs_read for feed in feeds)
                for mixture in mixtures:
                    places = places | mixture.state()
                state = {"batches": number + 1, "feeds": places}
                del samples  # as large as the batch
                yield batch, Receipt(reader, state, account)

    def _mixture(self, ingredient: Ingredient, reader: int, readers: int) -> Mixture:
        plan = self._plan
        feeds = []
        lanes = min(self._mixing.lanes, max(2, MIXTURE_LANES // len(ingredient.sources)))
        for source in ingredient.sources:
            # slots first: they stay disjoint whatever ranks and loader processes each learner has
            part = source.share(source.part, plan.data_slot, plan.num_data_slots)
            own = [(plan.rank, plan.num_ranks), (reader, readers)]
            for index, count in own:
                part = source.share(part, index, count)
            mixing = self._mixing._replace(lanes=lanes)
            settings = (ingredient.formats, plan.seed, self._window, mixing, source.held_out)
            if route := self.routes.get(source.identity):
                stream: RecordStream = DealtStream(route, own, source, part, *settings)
            else:
                stream = RecordStream(source, part, *settings)
            inspector = Inspector(source.name, len(stream.files), Account(), self._max_skipped)
            feeds.append(ingredient.make_feed(stream, inspector, None))
        return Mixture(feeds)


@contextmanager
def _seeded(key: tuple[int, ...]) -> Iterator[None]:
    """Seed the global generators during the `with` block, since transforms take no generator."""
    torch_state = torch.default_generator.get_state()
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    seed = int(np.random.SeedSequence(key).generate_state(1)[0])
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
    try:
        yield
    finally:
        torch.default_generator.set_state(torch_state)
        random.setstate(python_state)
        np.random.set_state(numpy_state)
