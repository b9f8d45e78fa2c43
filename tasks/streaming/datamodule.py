"""What the streaming DataModules share: who reads what, the position in checkpoints, the account.

Every loader process of every rank is a *reader* with a part of the data of its own. Each batch
travels with a receipt: its reader's state after it, and what was read for it. A receipt counts once
its batch has reached the model, so a checkpoint is never ahead of training.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from dd_lightning.errors import SettingError
from dd_lightning.records import ACCOUNT, Account
from dd_lightning.tasks.data import StreamPlan
from dd_lightning.tasks.data.records import MAX_SKIPPED, Formats, Inspector

from .feeds import Feed, Mixture, check_records
from .prepare import check_settings, whole_number
from .sources import Source, Sources, find_sources
from .stream import RecordStream

log = logging.getLogger(__name__)
FORMAT = 2  # of the state in checkpoints; raise when the same position would name another sample
WRITE_EVERY_S = 10.0  # the account
MAX_CHECKED = 2000  # documents or images for validation that the account looks at
MakeFeed = Callable[[RecordStream, Inspector, int | None], Feed]


@dataclass(frozen=True, slots=True)
class Ingredient:
    """Samples of one kind, of which each batch has `count`; picklable."""

    sources: Sequence[Source]
    formats: Formats
    make_feed: MakeFeed
    count: int


@dataclass(frozen=True, slots=True)
class Recipe:
    """How a training batch is made; picklable.

    Args:
        collate: of the samples of each ingredient, a key for whatever it draws at random (no other
            batch of the run has it), and the account.
    """

    ingredients: Sequence[Ingredient]
    collate: Callable[[list[list[Any]], tuple[int, ...], Account], Any]


class Receipt:
    """Of one batch. No dataclass and no tuple: the DataLoader passes it on untouched."""

    def __init__(self, reader: int, state: dict[str, Any], account: Account) -> None:
        self.reader, self.state, self.account = reader, state, account


class Batches(IterableDataset[tuple[Any, Receipt]]):
    """The endless batches of one rank. Batch n is made by reader n modulo their number, as the
    DataLoader collects them."""

    def __init__(self, recipe: Recipe, plan: StreamPlan, window: int, max_skipped: float) -> None:
        self._recipe, self._plan = recipe, plan
        self._window, self._max_skipped = window, max_skipped
        self.start = 0  # batches before the first
        self.states: dict[int, dict[str, Any]] = {}  # by reader, from some batch before `start`

    def __iter__(self) -> Iterator[tuple[Any, Receipt]]:
        process = get_worker_info()
        turn, readers = (process.id, process.num_workers) if process else (0, 1)
        reader = (self.start + turn) % readers
        first = len(range(reader, self.start, readers))  # this reader's batches before the start
        plan, ingredients = self._plan, self._recipe.ingredients
        with ExitStack() as stack:
            mixtures = [
                stack.enter_context(closing(self._mixture(one, reader, readers)))
                for one in ingredients
            ]
            feeds = [feed for mixture in mixtures for feed in mixture.feeds]
            state = self.states.get(reader, {"batches": 0, "feeds": []})
            for feed, stored in zip(feeds, state["feeds"], strict=False):
                feed.restore(stored)
            for mixture, one in zip(mixtures, ingredients, strict=True):
                mixture.skip((first - state["batches"]) * one.count)
            for number in itertools.count(first):
                account = Account()
                for feed in feeds:
                    feed.inspector.account = account
                samples = [m.take(one.count) for m, one in zip(mixtures, ingredients, strict=True)]
                key = (plan.seed, plan.data_slot, plan.rank, reader, number)
                batch = self._recipe.collate(samples, key, account)
                account.epochs = max(feed.progress for feed in feeds)
                state = {"batches": number + 1, "feeds": [feed.state() for feed in feeds]}
                yield batch, Receipt(reader, state, account)

    def _mixture(self, ingredient: Ingredient, reader: int, readers: int) -> Mixture:
        plan, feeds = self._plan, []
        for source in ingredient.sources:
            # slots first: they stay disjoint whatever ranks and loader processes each learner has
            part = source.part.share(plan.data_slot, plan.num_data_slots)
            part = part.share(plan.rank, plan.num_ranks).share(reader, readers)
            stream = RecordStream(source, part, ingredient.formats, plan.seed, self._window)
            inspector = Inspector(source.name, len(stream.files), Account(), self._max_skipped)
            feeds.append(ingredient.make_feed(stream, inspector, None))
        return Mixture(feeds)


class _Loader(DataLoader[Any]):
    """Begins where training is, and hands the receipts to its DataModule."""

    def __init__(self, batches: Batches, data: StreamDataModule) -> None:
        super().__init__(batches, batch_size=None, num_workers=data.num_workers, collate_fn=_same)
        self._batches, self._data = batches, data

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        self._batches.start, self._batches.states = self._data.begin()
        return map(self._data.receive, super().__iter__())


def _same(batch: Any) -> Any:
    return batch


class StreamDataModule(pl.LightningDataModule):
    """Endless training batches from files as they are; the position is part of the checkpoint.

    A subclass gives `formats`, `recipe` and `val_dataloader`.

    Args:
        train: a file, folder, glob, brace list or URL, a list of these, or a mixture:
            `{PATH: WEIGHT}` or `[{"path": ..., "weight": ...}]`.
        validation: the same. None: the `val` files below `train`, else a held-out part of it.
        batch_size: samples a step and rank.
        num_workers: loader processes of a rank.
        seed: of the order only.
        data_slot, num_data_slots: this learner's fixed, disjoint share of `train`.
        validation_samples: the same first ones for everyone, at most so many; None: all.
        shuffle_buffer: documents or images that are shuffled together.
        max_skipped: share of bad samples, and of damaged files, above which reading fails.
    """

    def __init__(
        self,
        train: Any = "",
        validation: Any = None,
        batch_size: int = 8,
        num_workers: int = 0,
        seed: int = 0,
        data_slot: int = 0,
        num_data_slots: int = 1,
        validation_samples: int | None = 512,
        shuffle_buffer: int = 1000,
        max_skipped: float = MAX_SKIPPED,
    ) -> None:
        super().__init__()
        check_settings(train=train, validation=validation, max_skipped=max_skipped)
        self.train, self.validation, self.max_skipped = train, validation, max_skipped
        self.batch_size = whole_number("batch_size", batch_size)
        self.num_workers = whole_number("num_workers", num_workers)
        self.seed = whole_number("seed", seed)
        self.shuffle_buffer = whole_number("shuffle_buffer", shuffle_buffer)
        self.validation_samples = validation_samples
        if validation_samples is not None:
            self.validation_samples = whole_number("validation_samples", validation_samples)
        self.data_slot, self.num_data_slots = data_slot, num_data_slots
        self._plan()  # refuses a wrong slot before anything starts
        self.batches_consumed = 0  # that reached the model on this rank, restored ones included
        self.listed = Account()  # what listing the files has found
        self._read = Account()  # what training has read
        self._states: dict[int, dict[str, Any]] = {}
        self._stored: Mapping[str, Any] | None = None  # a checkpoint's, until the slot is known
        self._floor = 0  # by `skip_to`
        self._receipts: deque[Receipt] = deque()
        self._written_s: float | None = None

    @property
    def formats(self) -> Formats:
        """The reader of `train` and `validation`."""
        raise NotImplementedError

    @property
    def checking_formats(self) -> Formats:
        """The same, finding all that can be wrong with a sample."""
        return self.formats

    def recipe(self) -> Recipe:
        """How training batches are made; the Trainer has its module by now."""
        raise NotImplementedError

    @cached_property
    def sources(self) -> Sources:
        """The files, listed once. Raises ValueError for a wrong path."""
        return find_sources(self.train, self.validation, self.formats, self.listed)

    def prepare_data(self) -> None:
        """List the files and read a sample of each source: wrong settings show before training.

        Raises:
            ValueError: a path is wrong, or a source has no usable sample.
        """
        if "sources" not in self.__dict__:  # Lightning calls it before every validation
            for source in self.sources.train:
                self.probe(source, self.checking_formats)

    def probe(self, source: Source, formats: Formats) -> None:
        """Raise ValueError unless the source has a sample that loads."""
        check_records(
            RecordStream(source, source.part, formats, 0, 1), 1, Account(), self.max_skipped
        )

    def account(self) -> Account:
        """The files, what is left out of them, what training has read so far, and the bad ones
        among the first samples for validation, which are read for that.

        Raises:
            ValueError: there is nothing to validate on, or too much of it is bad.
        """
        found = Account()
        for source in self.sources.validation:
            count = min(self.validation_samples or MAX_CHECKED, MAX_CHECKED)
            stream = RecordStream(source, source.part, self.checking_formats, 0, window=1)
            try:
                check_records(stream, count, found, self.max_skipped)
            except SettingError as error:
                raise SettingError(
                    f"validation on {self.listed.held_out}: {error}; see task.data.validation"
                ) from error
        total = self._training_account()
        total.add(Account(notes=found.notes))
        return total

    def _training_account(self) -> Account:
        total = Account()
        total.add(self.listed)
        total.add(self._read)
        return total

    def from_module(self, name: str) -> Any:
        """An attribute of the LightningModule that is trained. Raises ValueError without it."""
        module = None if self.trainer is None else self.trainer.lightning_module
        if not hasattr(module, name):
            raise SettingError(
                f"{type(self).__name__} takes `{name}` from the LightningModule of its Trainer, "
                f"but {'it has no Trainer' if module is None else 'that has none'}"
            )
        return getattr(module, name)

    def validation_set(self, ingredient: Ingredient, setting: str = "validation") -> list[Any]:
        """The first `validation_samples` of one pass over the ingredient's sources.

        Raises:
            ValueError: there is none, or too much is bad.
        """
        feeds, account = [], Account()
        for source in ingredient.sources:
            stream = RecordStream(source, source.part, ingredient.formats, 0, window=1)
            inspector = Inspector(source.name, len(stream.files), account, self.max_skipped)
            feeds.append(ingredient.make_feed(stream, inspector, 1))
        with closing(Mixture(feeds)) as mixture:
            samples = mixture.take(self.validation_samples)
        if not samples:
            why = "; ".join(account.lines_of("skipped")) or self.listed.held_out
            raise SettingError(
                f"there is no sample to validate on ({why}): give task.data.{setting}"
            )
        return samples

    def train_dataloader(self) -> DataLoader[Any]:
        batches = Batches(self.recipe(), self._plan(), self.shuffle_buffer, self.max_skipped)
        return _Loader(batches, self)

    def begin(self) -> tuple[int, dict[int, dict[str, Any]]]:
        """The loader begins: the batches before its first, and its readers' states."""
        self._adopt()
        is_back = self.trainer is not None and self.batches_consumed and not self._read.read
        if is_back and (file := self._account_file()).is_file():
            self._read = Account.load(file)  # of this learner before it was restarted
        self._receipts.clear()  # of batches that were fetched ahead and never trained on
        return self.batches_consumed, dict(self._states)

    def receive(self, delivery: tuple[Any, Receipt]) -> Any:
        """The batch of a delivery. Without a Trainer it counts as trained on at once."""
        batch, receipt = delivery
        self._receipts.append(receipt)
        if self.trainer is None:
            self._consume()
        return batch

    def on_after_batch_transfer(self, batch: Any, dataloader_idx: int) -> Any:
        if self.trainer is not None and self.trainer.training and self._receipts:
            self._consume()
            if self._written_s is None or time.monotonic() - self._written_s > WRITE_EVERY_S:
                self._write_account()
        return batch

    def teardown(self, stage: str) -> None:
        self._write_account()

    def on_exception(self, exception: BaseException) -> None:
        self._write_account()

    def skip_to(self, batches: int) -> None:
        """Go on after the first `batches` batches; never backward. Called before the training
        dataloader is made. A short way is exact, a long one estimated: see `Feed.skip`."""
        self._floor = max(self._floor, batches)
        self.batches_consumed = max(self.batches_consumed, batches)

    def state_dict(self) -> dict[str, Any]:
        """The positions of all ranks, so every rank calls it, as Lightning does."""
        self._adopt()
        self._write_account()
        plan = self._plan()
        ranks: list[Any] = [self._states] * plan.num_ranks
        if plan.num_ranks > 1:
            dist.all_gather_object(ranks, self._states)
        return {
            "batches": self.batches_consumed,
            "stream": self._stream(),
            "readers": self._readers(),
            "ranks": [dict(states) for states in ranks],
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue where `state_dict` stopped; a position in other data is not used."""
        self._stored = state_dict

    def _adopt(self) -> None:
        """Take over the checkpoint's state, now that the syncer has said which slot is ours."""
        if (stored := self._stored) is None:
            return
        self._stored, self._states, self.batches_consumed = None, {}, self._floor
        if different := _differences(stored.get("stream", {}), self._stream()):
            log.warning(
                "data: the checkpoint's position (%d batches) is not used: it belongs to another "
                "stream (%s); this one starts at %d batches",
                *(stored.get("batches", 0), different, self._floor),
            )
            return
        self.batches_consumed = max(self._floor, stored["batches"])
        if different := _differences(stored["readers"], self._readers()):
            log.warning(
                "data: the checkpoint's position is of other readers (%s): this learner's share is "
                "dealt anew, and what it has read in this epoch may come once more",
                different,
            )
            return
        self._states = dict(stored["ranks"][self._plan().rank])

    def _consume(self) -> None:
        receipt = self._receipts.popleft()
        self._states[receipt.reader] = receipt.state
        self._read.add(receipt.account)
        self.batches_consumed += 1

    def _account_file(self) -> Path:
        assert self.trainer is not None
        name = f"{ACCOUNT}-slot{self.data_slot}-rank{self.trainer.global_rank}.json"
        return Path(self.trainer.default_root_dir) / name

    def _write_account(self) -> None:
        if self.trainer is None or not self._read.read:
            return
        self._written_s = time.monotonic()
        try:
            self._training_account().write(self._account_file())
        except OSError as error:  # a full disk is for checkpoints to complain about
            log.warning("data: its account cannot be written: %s", error)

    def _plan(self) -> StreamPlan:
        # The Trainer's ranks are the learner's; RANK in the environment may be anyone's.
        ranks = (self.trainer.global_rank, self.trainer.world_size) if self.trainer else (0, 1)
        return StreamPlan(self.seed, self.data_slot, self.num_data_slots, *ranks)

    def _stream(self) -> dict[str, Any]:
        """With any of these changed, what was read says nothing about what is to be read."""
        files = [source.identity for one in self.recipe().ingredients for source in one.sources]
        return {"files": files, "data_slot": self.data_slot, "num_data_slots": self.num_data_slots}

    def _readers(self) -> dict[str, Any]:
        """With any of these changed, a reader's state names another sample."""
        return {
            "format": FORMAT,
            "seed": self.seed,
            "ranks": self._plan().num_ranks,
            "num_workers": max(1, self.num_workers),
            "shuffle_buffer": self.shuffle_buffer,
        }


def _differences(stored: Mapping[str, Any], ours: Mapping[str, Any]) -> str:
    changed = [name for name in ours if stored.get(name) != ours[name]]
    return "; ".join(f"{name} {stored.get(name)} there, {ours[name]} here" for name in changed)
