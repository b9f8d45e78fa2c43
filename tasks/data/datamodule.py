"""What the tasks' LightningDataModules share: data slots, an endless resumable stream of training
batches, the same validation for everyone."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Protocol

import lightning.pytorch as pl
import numpy as np
from torch.utils.data import DataLoader

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account
from dd_lightning.tasks.group_losses import GroupedCollate

from .groups import Groups, first_groups, read_groups
from .loading import HALVES, check_loading, splits_of
from .own import REVISION
from .ready import ReadyShards
from .shards import Manifest, Shard, read_manifest
from .split import ALPHA, NATURAL, deal_samples, own_samples
from .stream import ShardLoader, ShardStream, StreamPlan

log = logging.getLogger(__name__)


class DataSettings(Protocol):
    """A frozen dataclass of what determines a data set: the fields of its `task.data`."""

    __dataclass_fields__: ClassVar[dict[str, Any]]

    def folder(self) -> Path:
        """Where the data set is, or will be."""
        ...

    def prepare(self) -> Path:
        """Build it where it does not exist yet; safe from many processes at once."""
        ...


class ShardDataModule(pl.LightningDataModule):
    """Batches of a prepared folder; the position is part of the checkpoint.

    A task derives from it: `settings`, `reader`, `collate`; `augment` where it draws at random.

    Args:
        batch_size: samples a step and rank.
        num_workers: loader processes; any number gives the same batches.
        seed: order of the training stream.
        data_slot, num_data_slots: this learner's own share of the training shards.
        validation_samples: the same first samples for everyone, at most so many.
        validation_half: "tune" and "report" share no sample: choose settings by one, and say what
            they reach on the other.
        split, split_alpha, split_seed: how samples are dealt to data slots, see `Split`.
        group_losses: validation batches say each sample's group, so that the module logs a
            validation loss of each (see `log_group_losses`).
        **data: fields of `settings`.
    """

    settings: type[DataSettings]

    def __init__(
        self,
        batch_size: int = 8,
        num_workers: int = 0,
        seed: int = 0,
        data_slot: int = 0,
        num_data_slots: int = 1,
        validation_samples: int = 256,
        validation_half: str = "all",
        split: str = "iid",
        split_alpha: float = ALPHA,
        split_seed: int = 0,
        group_losses: bool = False,
        **data: Any,
    ) -> None:
        super().__init__()
        allowed = sorted(self.settings.__dataclass_fields__)
        if unknown := sorted(set(data) - set(allowed)):
            raise SettingError(f"task.data has no {', '.join(unknown)}; allowed are also {allowed}")
        StreamPlan(seed, data_slot, num_data_slots)  # refuses a wrong slot before anything starts
        self.data = self.settings(**data)
        self.split = check_loading(
            self.data,
            self.splits(),
            batch_size=batch_size,
            validation_samples=validation_samples,
            validation_half=validation_half,
            group_losses=group_losses,
            split=split,
            split_alpha=split_alpha,
            split_seed=split_seed,
        )
        self.group_losses = group_losses
        self.batch_size = batch_size
        self.num_workers = num_workers
        self.seed = seed
        self.data_slot = data_slot
        self.num_data_slots = num_data_slots
        self.validation_samples = validation_samples
        self.validation_half = validation_half
        self.samples_consumed = 0
        self._stream: ShardStream | None = None
        self._is_prepared = False

    def reader(self) -> Callable[[Path], Sequence[Any]]:
        """A picklable function: the samples of one shard, in stored order."""
        raise NotImplementedError

    def collate(self) -> Callable[[list[Any]], Any]:
        """A picklable function: a batch of samples."""
        raise NotImplementedError

    def ready(self) -> ReadyShards | None:
        """The shards of `source=shards`, where the task has that."""
        return None

    def splits(self) -> tuple[str, ...]:
        """Names of the splits that this task's data has."""
        return splits_of(self.data)

    def augment(self, batch: Any, position: tuple[int, ...]) -> Any:
        """A training batch as the model sees it, on its device; random only as a function of
        `position`, which no other batch of any slot and rank shares."""
        return batch

    @property
    def batches_consumed(self) -> int:
        """Training batches that reached the model on this rank, restored ones included."""
        return self.samples_consumed // self.batch_size

    @cached_property
    def folder(self) -> Path:
        """Where the shards are, or will be; found once, since that may take reading the source."""
        return self.data.folder()

    def prepare_data(self) -> None:
        """Build the shards where they do not exist yet.

        Raises:
            ValueError: the source cannot be had, or the split leaves a data slot without samples.
        """
        if self._is_prepared:  # Lightning calls it before every validation
            return
        self.folder = self.data.prepare()
        if self.split.name != "iid":
            deal_samples(self.split, self.groups(), self.num_data_slots, num_ranks=1)
        self._is_prepared = True

    def account(self) -> Account:
        """What the prepared data is made of, and what was left out, skipped or cut for it."""
        manifest, own = self.manifest(), getattr(self.data, "own", lambda: None)()
        account = Account() if own is None else own.listed
        if own is None:
            shards = manifest.train + manifest.validation
            size = sum(shard.bytes for shard in shards)
            name = f"prepared shards of {manifest.info.get('source', self.folder.name)}"
            entry = {"role": "train", "path": name, "files": len(shards), "bytes": size}
            account.sources.append({**entry, "weight": 1.0})
        if "account" in manifest.info:
            account.add(Account.from_dict(manifest.info["account"]))
        else:
            train, held_out = (
                sum(shard.samples for shard in side)
                for side in (manifest.train, manifest.validation)
            )
            account.held_out = f"{held_out:,} of {train + held_out:,} samples"
        return account

    def manifest(self) -> Manifest:
        """Manifest of the prepared folder."""
        return read_manifest(self.folder)

    def weights_meaning(self) -> dict[str, Any]:
        """What the numbers in a batch stand for; all learners must agree in it."""
        manifest = self.manifest()
        found = {name: manifest.info.get(name) for name in ("classes", "words")}
        found["tokenizer"] = manifest.files.get("tokenizer.json")
        return {name: value for name, value in found.items() if value is not None}

    def groups(self) -> Groups | None:
        """Groups of the prepared folder's samples, where its source has any."""
        return read_groups(self.folder, self.manifest())

    def train_dataloader(self) -> DataLoader:
        self._stream = self._stream_of(self._plan())
        self._stream.start = self.samples_consumed
        return ShardLoader(self._stream, self._parts, self.num_workers)

    def _stream_of(self, plan: StreamPlan) -> ShardStream:
        shards = self.manifest().train
        owned = self._owned(shards, plan)
        return ShardStream(
            self.folder, shards, plan, self.batch_size, self.collate(), self._read(), owned
        )

    def _parts(self) -> list[ShardStream]:
        """The streams of the slots that help each other. Under a non-IID split none does."""
        slots = range(self.num_data_slots) if self.split.name == "iid" else [self.data_slot]
        return [self._stream_of(StreamPlan(self.seed, slot, self.num_data_slots)) for slot in slots]

    def _owned(self, shards: Sequence[Shard], plan: StreamPlan) -> dict[int, np.ndarray] | None:
        if self.split.name == "iid":
            return None
        owners = deal_samples(self.split, self.groups(), plan.num_data_slots, plan.num_ranks)
        return own_samples(owners, shards, plan.data_slot, plan.rank, plan.num_ranks)

    def val_dataloader(self) -> DataLoader:
        samples = self._validation()
        if (half := HALVES.index(self.validation_half)) > 0:
            samples = itertools.islice(samples, half - 1, None, 2)
        fixed = list(itertools.islice(samples, self.validation_samples))
        collate = self.collate()
        if self.group_losses:
            numbers = first_groups(self.groups(), len(fixed))
            fixed = list(zip(fixed, numbers, strict=True))
            collate = GroupedCollate(collate, self._group_names())
        return DataLoader(fixed, batch_size=self.batch_size, collate_fn=collate)

    def _group_names(self) -> tuple[str, ...]:
        """Of the groups as metrics have them: with the name of the natural split before them."""
        groups = self.groups()
        kind = next(name for name in self.splits() if name in NATURAL)
        return () if groups is None else tuple(f"{kind}_{slug}" for slug in groups.slugs())

    def fetch_shards(self) -> None:
        """Fetch every shard that is not here yet, for a training without a network.

        Raises:
            ValueError: one of them cannot be had, or is not what the manifest recorded.
        """
        manifest, ready = self.manifest(), self.ready()
        if ready is not None:
            have = ready.fetching(lambda path: None, manifest)
            for shard in manifest.train + manifest.validation:
                have(self.folder / shard.file)

    def _read(self) -> Callable[[Path], Sequence[Any]]:
        """`reader`, of shards that may have to be fetched first."""
        ready = self.ready()
        read = self.reader()
        return read if ready is None else ready.fetching(read, self.manifest())

    def _validation(self) -> Iterator[Any]:
        read = self._read()
        for shard in self.manifest().validation:
            yield from read(self.folder / shard.file)

    def on_after_batch_transfer(self, batch: Any, dataloader_idx: int) -> Any:
        # Counted here, not in the dataset: loader processes and Lightning's prefetching run ahead
        # of the model, and batches that they drop at a restart have not been consumed.
        if self.trainer is not None and self.trainer.training:
            plan = self._plan()
            batch = self.augment(
                batch, (plan.seed, plan.data_slot, plan.rank, self.samples_consumed)
            )
            self.samples_consumed += self.batch_size
            if self._stream is not None:
                self._stream.start = self.samples_consumed  # where a new iteration begins
        return batch

    def state_dict(self) -> dict[str, Any]:
        return {
            "samples": self.samples_consumed,
            "batches": self.batches_consumed,
            "stream": self._identity(),
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue where `state_dict` stopped; a position of another stream is not used.

        A learner calls `skip_to` afterwards, in either case.
        """
        ours, stored = self._identity(), state_dict["stream"]
        if different := [
            f"{name} {stored.get(name, 'iid')} there, {ours.get(name, 'iid')} here"
            for name in {**ours, **stored}
            if stored.get(name) != ours.get(name)
        ]:
            log.warning(
                "the data has changed since the checkpoint (%s), so its position is not used",
                "; ".join(different),
            )
            return
        self.samples_consumed = state_dict["samples"]
        if self._stream is not None:
            self._stream.start = self.samples_consumed

    def skip_to(self, batches: int) -> None:
        """Go on after the stream's first `batches` batches; never backward. Called before the
        training dataloader is made."""
        # after a change of the batch size, a checkpoint's exact place may lie within that batch
        if (batches - 1) * self.batch_size >= self.samples_consumed:
            self.samples_consumed = batches * self.batch_size
        if self._stream is not None:
            self._stream.start = self.samples_consumed

    def _plan(self) -> StreamPlan:
        # The Trainer's ranks are the learner's; RANK in the environment may be anyone's.
        rank, num_ranks = 0, 1
        if self.trainer is not None:
            rank, num_ranks = self.trainer.global_rank, self.trainer.world_size
        return StreamPlan(self.seed, self.data_slot, self.num_data_slots, rank, num_ranks)

    def _identity(self) -> dict[str, Any]:
        """What a position belongs to: with any of these changed it points into another stream."""
        plan = self._plan()
        return {
            "data": self.folder.name.removesuffix(REVISION),
            "seed": plan.seed,
            "data_slot": plan.data_slot,
            "num_data_slots": plan.num_data_slots,
            "num_ranks": plan.num_ranks,
            **({} if self.split.name == "iid" else {"split": self.split.identity}),
        }
