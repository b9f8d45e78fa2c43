"""A learner's data: its random streams, the order of its loaders, and what it reports of them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from torch.utils.data import SequentialSampler

from dd_lightning.learner import checkpoints
from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.data.position import DataPosition, Restart
from dd_lightning.learner.data.randomness import RandomStreams, has_own_seed
from dd_lightning.learner.data.report import DataReport
from dd_lightning.learner.data.sharding import DataSlot, is_shard, shuffles
from dd_lightning.learner.data.watched import can_watch
from dd_lightning.learner.loaders import length_of
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import Message, Remark
from dd_lightning.stored.learner_state import LACKS_PLACE

COUNT_NOT_MOVED = (
    "its loader goes on at batch {batch}, which `enumerate` counts as 0. If the loop looks data up "
    "by that number, give the learner a `skip_to` that does nothing"
)


class Earlier(NamedTuple):
    """What a learner has of its earlier training.

    Attributes:
        has_ended: that training was another process's. This one still has its own loaders.
        restored: the learner's part of its checkpoint.
        loader: `DataPosition.state()` of that checkpoint.
        steps: its own steps in that checkpoint, and the run's step at which it goes on.
        counts_alone: the loop steps a scheduler, and ends by a count that only it knows. Batches
            that were skipped behind its checkpoint would shift the one against the other.
    """

    has_ended: bool
    has_checkpoint: bool
    restored: Mapping[str, Any]
    loader: Mapping[str, Any]
    steps: tuple[int, int]
    counts_alone: bool = False


class LearnerData:
    """What one `Learner` knows of the data on which its loop trains."""

    def __init__(self, adapter: Adapter, is_plain_loop: bool) -> None:
        self._adapter = adapter
        self._is_plain_loop = is_plain_loop
        self.streams = RandomStreams()
        self.report = DataReport(adapter)
        self.has_own_part: bool | None = None  # None: no training loader was seen
        self.position = DataPosition(adapter.draws_batches, self._inputs)
        self._has_unwatched_loader = False
        self._is_restarted = False  # it has drawn batches before, and has no `skip_to`

    def _inputs(self) -> int:
        return self.report.inputs

    def place(self, saved: int, reported: int, earlier: Earlier) -> int:
        """Return the position from which the data counts. Call it once `streams` are set.

        Args:
            saved: the position in the learner's checkpoint, or 0.
            reported: the furthest position that the syncer has heard of.
        """
        options = self._adapter.options
        position = checkpoints.position_of(options, saved, reported)
        has_drawn = bool(saved or reported)
        self._is_restarted = has_drawn and earlier.has_ended and not checkpoints.can_skip(options)
        restored = earlier.restored
        restart = None
        if self._is_restarted:
            stays_at_checkpoint = earlier.counts_alone and earlier.has_checkpoint
            restart = Restart(
                saved=saved,
                position=saved if stays_at_checkpoint else max(saved, reported),
                has_checkpoint=earlier.has_checkpoint,
                has_random_states="rng" in restored,
                is_in_todays_batches=bool(options.batch_size and restored.get("batch_size")),
                mark=restored.get(checkpoints.ORDER),
                restore_first_process=self.streams.restore_first_process,
                steps=earlier.steps,
            )
        self.position.begin(position, earlier.loader, restart)
        if LACKS_PLACE in restored or (self._adapter.restores_data and earlier.has_checkpoint):
            self.position.leave_to_script()
        return position

    def take_loader(self, loader: Any, slot: DataSlot, learners: int, ranks: int) -> None:
        """Record a loader, and under `data="seed"` give it an order of this learner's own."""
        mode = self._adapter.options.data
        self.streams.make_own()
        if not checkpoints.can_skip(self._adapter.options):
            guarded("the samplers of the loader", None, self.position.take, loader, ranks)
            if can_watch(loader):
                self.streams.salt_loaders_at(self.position.loader.salted_at)
            else:
                self._has_unwatched_loader = True
        if length_of(loader) > length_of(self.report.training):  # others are for validation
            self.report.training = loader
        self.has_own_part = self.has_own_part or guarded("the loader", False, is_shard, loader)
        if self._is_plain_loop and mode == "shard":
            self.has_own_part = self.has_own_part or None  # `prepare` may have been forgotten
        if mode == "seed":
            arguments = (loader, self.streams, slot, learners, ranks)
            guarded("the samplers of the loader", None, self.report.order.apply, *arguments)

    def news(self, config: SyncerConfig, is_compared: bool) -> Iterator[Message]:
        """Yield what the syncer is to hear after a step."""
        yield from self.report.news(self._adapter.options.data, self.has_own_part, config)
        summary = self.report.take_summary() if is_compared else None
        if summary:
            yield summary

    def description(self, slot: DataSlot) -> str:
        """Return how this learner's data differs from the others'."""
        return self.report.order.description(slot, bool(self.has_own_part))

    def repetition_remark(self) -> Remark | None:
        """Return the warning that a restarted learner's data begins anew, if it does.

        A loop that may look its data up by its own count gets a note of what was skipped.
        """
        position = self.position
        is_in_order = type(getattr(self.report.training, "sampler", None)) is SequentialSampler
        if is_in_order and position.skipped_in_pass and not self._adapter.draws_batches:
            return Remark(0, COUNT_NOT_MOVED.format(batch=position.skipped_in_pass), is_note=True)
        if not self._is_restarted or position.has_gone_on or position.is_left_to_script:
            return None
        loader = self.report.training
        is_watched = can_watch(loader) and not self._has_unwatched_loader
        if is_watched and not position.was_read:  # the script reads a copy, which it has placed
            return None
        sampler = getattr(loader, "sampler", None)
        is_unseeded = shuffles(sampler) and not has_own_seed(loader)
        if is_unseeded or self.streams.shuffles_anew(sampler):
            return None
        return Remark(0, checkpoints.DATA_BEGINS_ANEW)

    def close(self) -> None:
        """Take the hook off the model, and let go of the loaders."""
        self.position.close()
        self.report.close()
        self.report = DataReport(self._adapter)
