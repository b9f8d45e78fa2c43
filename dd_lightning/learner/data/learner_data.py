"""A learner's data: its random streams, the order of its loaders, and what it reports of them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dd_lightning.learner import checkpoints
from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.data.randomness import RandomStreams, has_own_seed
from dd_lightning.learner.data.report import DataReport
from dd_lightning.learner.data.sharding import DataSlot, is_shard, shuffles
from dd_lightning.learner.loaders import length_of
from dd_lightning.protocol import (
    Message,
    Remark,
    SyncerConfig,
)


class LearnerData:
    """What one `Learner` knows of the data on which its loop trains."""

    def __init__(self, adapter: Adapter, is_plain_loop: bool) -> None:
        self._adapter = adapter
        self._is_plain_loop = is_plain_loop
        self.streams = RandomStreams()
        self.report = DataReport(adapter)
        self.has_own_part: bool | None = None  # None: no training loader was seen
        self.begins_anew = False  # it has drawn batches before, and cannot skip them

    def place(self, saved_batches: int, reported_batches: int) -> int:
        """Return the batch at which the data goes on, from the checkpoint's and the run's count."""
        options = self._adapter.options
        position = checkpoints.position_of(options, saved_batches, reported_batches)
        has_drawn = bool(position or reported_batches)
        self.begins_anew = has_drawn and not checkpoints.can_skip(options)
        return position

    def take_loader(self, loader: Any, slot: DataSlot, learners: int, ranks: int) -> None:
        """Record a loader, and under `data="seed"` give it an order of this learner's own."""
        mode = self._adapter.options.data
        self.streams.make_own()
        if length_of(loader) > length_of(self.report.training):  # others are for validation
            self.report.training = loader
        self.has_own_part = self.has_own_part or guarded("the loader", False, is_shard, loader)
        if self._is_plain_loop and mode == "shard":
            self.has_own_part = self.has_own_part or None  # `prepare` may have been forgotten
        if mode == "seed":
            arguments = (loader, self.streams, slot, learners, ranks)
            guarded("the seeds of the loader", None, self.report.order.apply, *arguments)

    def news(self, config: SyncerConfig, is_compared: bool) -> Iterator[Message]:
        """Yield what the syncer is to hear after a step."""
        yield from self.report.news(self._adapter.options.data, self.has_own_part, config)
        summary = self.report.take_summary() if is_compared else None
        if summary:
            yield summary

    def description(self, slot: DataSlot) -> str:
        """Return how this learner's data differs from the others'."""
        return self.report.order.description(slot, bool(self.has_own_part))

    def repetition_remark(self, has_checkpoint: bool) -> Remark | None:
        """Return the warning that the data begins anew, or None if the loader draws a new order.

        It is only a note if a Trainer's checkpoint has the loader's place.
        """
        loader = self.report.training
        sampler = getattr(loader, "sampler", None)
        is_unseeded = shuffles(sampler) and not has_own_seed(loader)
        if is_unseeded or self.streams.shuffles_anew(sampler):
            return None
        is_restored = has_checkpoint and self._adapter.restores_data
        return Remark(0, checkpoints.DATA_BEGINS_ANEW, is_note=is_restored)

    def close(self) -> None:
        """Take the hook off the model, and let go of the loaders."""
        self.report.close()
        self.report = DataReport(self._adapter)
