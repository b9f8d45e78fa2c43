"""The base of the streaming DataModules: sharding, resumable positions, and the data's account.

Every loader process of every rank is a *reader* with a part of the data of its own. Each batch
travels with a receipt: its reader's state after it, and what was read for it. A receipt counts once
its batch has reached the model, so a checkpoint is never ahead of training.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader

from dd_lightning.errors import SettingError
from dd_lightning.host.cores import cores_of_rank
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.data.watched import watch
from dd_lightning.records.data_account import ACCOUNT, Account
from dd_lightning.settings.encodings import UTF8
from dd_lightning.stored.data_position import migrate_position
from dd_lightning.tasks.data.encodings import check_encoding
from dd_lightning.tasks.data.hub_datasets import share_listings
from dd_lightning.tasks.data.loading import in_workers
from dd_lightning.tasks.data.records import MAX_SKIPPED, Formats, Inspector
from dd_lightning.tasks.data.stream import StreamPlan
from dd_lightning.tasks.group_losses import in_named_set

from .batches import Batches, Ingredient, Receipt, Recipe
from .feeds import Feed, Mixture, check_records
from .pieces import DealtPieces
from .position import DataPosition, Reading
from .prepare import AUTO, MIXED, SEQUENTIAL, check_settings, whole_number
from .shares import Source
from .sources import Sources, find_sources
from .stream import LANES, SHUFFLE_BYTES, Mixing, RecordStream
from .training_account import TrainingAccount
from .validation import draw_validation

log = logging.getLogger(__name__)
# Of the state in checkpoints, by order; raise when the same position would name another sample.
FORMATS = {SEQUENTIAL: 2, MIXED: 3}
MAX_CHECKED = 2000  # documents or images for validation that the account looks at


class _Loader(DataLoader[Any]):
    """A DataLoader that starts at its DataModule's position, and hands it each `Receipt`."""

    def __init__(self, batches: Batches, data: StreamDataModule) -> None:
        super().__init__(
            batches,
            batch_size=None,
            collate_fn=_same,
            pin_memory=data.feeds_gpu if data.pin_memory is None else data.pin_memory,
            **in_workers(data.num_workers),
        )
        self._batches = batches
        self._data = data
        self._pieces: DealtPieces | None = None

    def dealt(self, slot: DataSlot) -> _Loader:
        """Read the pieces that the syncer deals, and no longer one fixed share."""
        self._pieces = self._data.dealt_pieces(is_alone=slot.learners == 1)
        watch(self, self._pieces)
        return self

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        self._data.begin()
        return self._along_routes(self._deliveries())

    def _deliveries(self) -> Iterator[Any]:
        """Start the readers behind the last batch that they have given."""
        self._batches.start, self._batches.states = self._data.after_receipts()
        self._batches.routes = {} if self._pieces is None else self._pieces.routes()
        return DataLoader.__iter__(self)

    def _along_routes(self, deliveries: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches. When the routes change, the readers begin anew with those."""
        changes = self._pieces.changes if self._pieces else 0
        while True:
            yield self._data.receive(next(deliveries))
            if self._pieces is not None and self._pieces.changes != changes:
                changes = self._pieces.changes
                with torch.random.fork_rng(devices=[]):  # a replay knows its routes at once
                    deliveries = self._deliveries()


def _same(batch: Any) -> Any:
    return batch


class StreamDataModule(pl.LightningDataModule):
    """Endless training batches from files as they are; the position is part of the checkpoint.

    A subclass gives `formats`, `recipe` and `val_dataloader`.

    Args:
        train: a file, folder, glob, brace list or URL, a list of these, or a mixture:
            `{PATH: WEIGHT}` or `[{"path": ..., "weight": ...}]`. A data set on the hub is
            `{"path": "OWNER/NAME", "subset": ..., "split": ...}`. False: it only validates.
        validation: the validation data, in the same forms as `train`. None takes the `val` files
            below `train`, or else a held-out part. False turns validation off, and holds nothing
            out. `{NAME: DATA}` gives a loader for each set, whose batches name it as
            `validation_set`.
        batch_size: the number of samples in each rank's batch.
        num_workers: loader processes of a rank. "auto": none on a CPU; on a GPU `auto_workers`, or
            as many as the rank has CPUs to spare.
        seed: the seed of the data order. It does not affect which data is held out.
        data_slot, num_data_slots: this learner's own share of `train`.
        validation_samples: the most samples to validate on, or None for all. Every learner gets the
            same samples.
        shuffle_buffer: documents or images that are shuffled together.
        max_skipped: share of bad samples, and of damaged files, above which reading fails.
        shuffle_bytes: the most memory that `shuffle_buffer` takes in a reader.
        order: "mixed", or "sequential": one file after another, chosen by their suffixes.
        pin_memory: whether batches use pinned memory. None pins them when training on a GPU.
        encoding: the encoding of text files that have no byte order mark.
    """

    auto_workers = 8

    def __init__(
        self,
        train: Any = "",
        validation: Any = None,
        batch_size: int = 8,
        num_workers: int | str = AUTO,
        seed: int = 0,
        data_slot: int = 0,
        num_data_slots: int = 1,
        validation_samples: int | None = 512,
        shuffle_buffer: int = 1000,
        max_skipped: float = MAX_SKIPPED,
        shuffle_bytes: int = SHUFFLE_BYTES,
        order: str = MIXED,
        pin_memory: bool | None = None,
        encoding: str = UTF8,
    ) -> None:
        super().__init__()
        self.prepare_data_per_node = False  # see `setup`
        check_settings(train=train, validation=validation, max_skipped=max_skipped, order=order)
        self.train = train
        self.validation = validation
        self.max_skipped = max_skipped
        self.batch_size = whole_number("batch_size", batch_size)
        self.num_workers = num_workers
        self.order = order
        self.pin_memory = pin_memory
        self.encoding = check_encoding(encoding)
        self.shuffle_bytes = whole_number("shuffle_bytes", shuffle_bytes)
        self.seed = whole_number("seed", seed)
        self.shuffle_buffer = whole_number("shuffle_buffer", shuffle_buffer)
        self.validation_samples = validation_samples
        if validation_samples is not None:
            self.validation_samples = whole_number("validation_samples", validation_samples)
        self.data_slot = data_slot
        self.num_data_slots = num_data_slots
        self._plan()  # refuses a wrong slot before anything starts
        self.listed = Account()  # what listing the files has found
        self._read = TrainingAccount()
        self._position = DataPosition()
        self._stored_readers: int | None = None  # of this rank, in the loaded checkpoint

    @property
    def batches_consumed(self) -> int:
        """The batches that have reached the model on this rank, restored ones included."""
        return self._position.batches

    @batches_consumed.setter
    def batches_consumed(self, batches: int) -> None:
        self._position.batches = batches

    @property
    def formats(self) -> Formats:
        """The reader of `train` and `validation`."""
        raise NotImplementedError

    @property
    def checking_formats(self) -> Formats:
        """A reader like `formats` that finds all that can be wrong with a sample."""
        return self.formats

    def recipe(self) -> Recipe:
        """Return the recipe for training batches.

        The Trainer has its module when this is called.
        """
        raise NotImplementedError

    @cached_property
    def sources(self) -> Sources:
        """The files, listed once. Raises ValueError for a wrong path."""
        return find_sources(self.train, self.validation, self.formats, self.listed, self.order)

    def prepare_data(self) -> None:
        """List the files and read a sample of each source: wrong settings show before training.

        Raises:
            ValueError: a path is wrong, or a source has no usable sample.
        """
        if "sources" not in self.__dict__:  # Lightning calls it before every validation
            for source in self.sources.train:
                self.probe(source, self.checking_formats)

    def setup(self, stage: str) -> None:
        """Hand the hub's listings, which rank 0 has made in `prepare_data`, to the other ranks."""
        if self.trainer is not None and self.trainer.world_size > 1:
            share_listings(self.trainer.strategy.broadcast)

    def probe(self, source: Source, formats: Formats) -> None:
        """Raise ValueError unless the source has a sample that loads."""
        check_records(_unshuffled(source, formats, Mixing()), 1, Account(), self.max_skipped)

    def account(self) -> Account:
        """Return the account of the files, what is left out, and what training has read so far.

        The first validation samples are read, so that the account also names the bad ones among
        them.

        Raises:
            ValueError: there is nothing to validate on, or too much of it is bad.
        """
        checked = Account()
        for source in self.sources.validation:
            count = min(self.validation_samples or MAX_CHECKED, MAX_CHECKED)
            if source.held_out and not source.is_small:  # its rows lie far apart
                count = 1
            stream = _unshuffled(source, self.checking_formats, Mixing())
            try:
                check_records(stream, count, checked, self.max_skipped)
            except SettingError as error:
                raise SettingError(
                    f"validation on {self.listed.held_out}: {error}; see task.data.validation"
                ) from error
        total = self._read.total(self.listed)
        total.add(Account(notes=checked.notes))
        return total

    def from_module(self, name: str) -> Any:
        """Return an attribute of the LightningModule that is trained.

        Raises ValueError without it.
        """
        module = None if self.trainer is None else self.trainer.lightning_module
        if not hasattr(module, name):
            raise SettingError(
                f"{type(self).__name__} takes `{name}` from the LightningModule of its Trainer, "
                f"but {'it has no Trainer' if module is None else 'that has none'}"
            )
        return getattr(module, name)

    def offered(self, name: str) -> Any:
        """Return an attribute of the LightningModule, or None if it has none."""
        try:
            return self.from_module(name)
        except SettingError:
            return None

    def validation_set(
        self, ingredient: Ingredient, setting: str = "validation", is_whole: bool = False
    ) -> list[Any]:
        """Draw at most `validation_samples` samples from the ingredient's sources, or all.

        Raises:
            ValueError: there is no validation sample, or too many samples are bad.
        """
        account = Account()
        count = None if is_whole else self.validation_samples
        sources = ingredient.sources
        inspectors = {
            source.name: Inspector(source.name, len(source.files), account, self.max_skipped)
            for source in sources
        }

        def feed(source: Source, mixing: Mixing) -> Feed:
            stream = _unshuffled(source, ingredient.formats, mixing)
            return ingredient.make_feed(stream, inspectors[source.name], 1)

        if self.order == MIXED:
            samples = draw_validation(sources, feed, count)
        else:
            with closing(Mixture([feed(source, Mixing()) for source in sources])) as mixture:
                samples = mixture.take(count)
        if sources and not samples:
            why = "; ".join(account.lines_of("skipped")) or self.listed.held_out
            raise SettingError(
                f"there is no sample to validate on ({why}): give task.data.{setting}"
            )
        return samples

    def _validation_loaders(self, collate: Callable[[Any], Any]) -> list[DataLoader[Any]]:
        """Return a loader for each named validation set, or else a single one."""
        return [
            DataLoader(
                samples,  # type: ignore[arg-type]
                self.batch_size,
                collate_fn=partial(in_named_set, name, collate) if name else collate,
            )
            for name, samples in self._validation_sets.items()
        ]

    @cached_property
    def _validation_sets(self) -> dict[str, list[Any]]:
        sets: dict[str, list[Source]] = {}
        for source in self.sources.validation:
            sets.setdefault(source.set_name, []).append(source)
        return {
            name: self._draw_validation(sources) for name, sources in (sets or {"": []}).items()
        }

    def _draw_validation(self, sources: Sequence[Source]) -> list[Any]:
        raise NotImplementedError

    def train_dataloader(self) -> DataLoader[Any]:
        if self.train is False:
            raise SettingError("task.data.train is false, which only validates: name the data")
        is_mixed = self.order == MIXED
        mixing = Mixing(LANES if is_mixed else 1, self.shuffle_bytes, is_mixed)
        plan = self._plan()
        window = self.shuffle_buffer
        return _Loader(Batches(self.recipe(), plan, window, self.max_skipped, mixing), self)

    @property
    def feeds_gpu(self) -> bool:
        """Whether the Trainer's device is a CUDA GPU."""
        strategy = getattr(self.trainer, "strategy", None)
        return strategy is not None and strategy.root_device.type == "cuda"

    @property
    def num_workers(self) -> int:
        """The number of this rank's loader processes.

        With "auto" a resumed run keeps the checkpoint's number, on which the data position depends.
        """
        if self._workers != AUTO:
            return int(self._workers)
        if self._stored_readers is not None:
            return self._stored_readers if self._stored_readers > 1 else int(self.feeds_gpu)
        if self.trainer is None or not self.feeds_gpu:
            return 0
        spare = cores_of_rank(self.trainer.num_devices) - 1  # one core trains
        return max(1, min(self.auto_workers, spare))

    @num_workers.setter
    def num_workers(self, value: int | str) -> None:
        self._workers = value if value == AUTO else whole_number("num_workers", value)

    def begin(self) -> None:
        """Start a loader, behind the last batch that has reached the model."""
        if self._position.stored:
            self._position.adopt(self._reading())
        if self.batches_consumed:  # This learner may have been restarted.
            self._read.restore(self._account_file())
        self._position.receipts.clear()  # of batches that were fetched ahead and never trained on

    def after_receipts(self) -> tuple[int, dict[int, dict[str, Any]]]:
        """Return the number of batches that the readers have given, and their states then."""
        return self._position.after_receipts()

    def dealt_pieces(self, is_alone: bool) -> DealtPieces:
        """Return the reading by which a learner has its sources dealt."""
        self.begin()
        sources = [*self.sources.train, *self.further_sources]
        return DealtPieces(
            sources, lambda: self.after_receipts()[1], self.data_slot, self.num_data_slots, is_alone
        )

    def receive(self, delivery: tuple[Any, Receipt]) -> Any:
        """Keep a delivery's receipt and return its batch.

        Without a Trainer, the batch counts as trained on immediately.
        """
        batch, receipt = delivery
        self._position.receipts.append(receipt)
        if self.trainer is None:
            self._read.add(self._position.consume())
        return batch

    def on_after_batch_transfer(self, batch: Any, dataloader_idx: int) -> Any:
        if self.trainer is not None and self.trainer.training and self._position.receipts:
            self._read.add(self._position.consume())
            if self._read.is_due:
                self._read.write(self._account_file(), self.listed)
        return batch

    def teardown(self, stage: str) -> None:
        self._read.write(self._account_file(), self.listed)

    def on_exception(self, exception: BaseException) -> None:
        self._read.write(self._account_file(), self.listed)

    def skip_to(self, batches: int) -> None:
        """Skip forward to the position after the first `batches` batches, but never backward.

        Call this before the training dataloader is made. A short skip is exact, and a long skip is
        estimated: see `Feed.skip`.
        """
        self._position.skip_to(batches)

    def state_dict(self) -> dict[str, Any]:
        """Return the data positions of all ranks. Every rank must call this, as Lightning does."""
        if self._position.stored:
            self._position.adopt(self._reading())
        self._read.write(self._account_file(), self.listed)
        return self._position.state_dict(self._reading())

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the data position, unless it was saved for other files or another data slot."""
        if state_dict.get("readers", {}).get("format") == FORMATS[SEQUENTIAL]:
            self._keep_sequential(state_dict)
        sources = [*self.sources.train, *self.further_sources]
        stored = _migrated(state_dict, sources)
        self._position.load_state_dict(stored, self._plan())
        if stored["stream"]:
            self._stored_readers = stored["readers"].get("num_workers")

    @property
    def further_sources(self) -> list[Source]:
        """The sources for training beside those of `train`."""
        return []

    def _keep_sequential(self, state_dict: Mapping[str, Any]) -> None:
        """Take the sequential order and held-out part, if a checkpoint is of these files."""
        if self.order == SEQUENTIAL:
            return
        try:
            sequential = find_sources(
                self.train, self.validation, self.formats, Account(), SEQUENTIAL
            ).train
        except SettingError:  # so it is of other files, which `DataPosition.adopt` says
            return
        sequential += self.further_sources
        ranks = _migrated(state_dict, sequential).get("ranks", ())
        places = {name for states in ranks for state in states.values() for name in state["feeds"]}
        if sequential[0].identity in places:
            log.info("data: the checkpoint's position is in the sequential order, which goes on")
            self.order = SEQUENTIAL
            self.listed = Account()
            # Forget every cached property, since these were computed in the mixed order.
            for name in list(self.__dict__):
                if isinstance(getattr(type(self), name, None), cached_property):
                    del self.__dict__[name]

    def _account_file(self) -> Path | None:
        if self.trainer is None:
            return None
        name = f"{ACCOUNT}-slot{self.data_slot}-rank{self.trainer.global_rank}.json"
        return Path(self.trainer.default_root_dir) / name

    def _plan(self) -> StreamPlan:
        # The Trainer's ranks are the learner's; RANK in the environment may be anyone's.
        ranks = (self.trainer.global_rank, self.trainer.world_size) if self.trainer else (0, 1)
        return StreamPlan(self.seed, self.data_slot, self.num_data_slots, *ranks)

    def _reading(self) -> Reading:
        plan = self._plan()
        stream = {"data_slot": self.data_slot, "num_data_slots": self.num_data_slots}
        readers = {
            "format": FORMATS[self.order],
            "seed": self.seed,
            "ranks": plan.num_ranks,
            "num_workers": max(1, self.num_workers),
            "shuffle_buffer": self.shuffle_buffer,
            "shuffle_bytes": self.shuffle_bytes,
        }
        return Reading(plan, self.batch_size * plan.num_ranks, stream, readers)


def _migrated(state_dict: Mapping[str, Any], sources: Sequence[Source]) -> dict[str, Any]:
    by_hash = {
        source.identity_at(source.weight): (source.identity, source.weight) for source in sources
    }
    return migrate_position(state_dict, by_hash)


def _unshuffled(source: Source, formats: Formats, mixing: Mixing) -> RecordStream:
    return RecordStream(source, source.part, formats, 0, 1, mixing, source.held_out)
