"""Tells the syncer what it needs to compare the learners' data."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.announcement import log_remark
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.counting import BatchDigest, batch_of
from dd_lightning.learner.data.divided_twice import check_division
from dd_lightning.learner.data.drawn import DrawnSamples, sketch_indices
from dd_lightning.learner.data.epochs import epoch_remark
from dd_lightning.learner.data.order import DataOrder
from dd_lightning.learner.data.splits import Sketch, sketch_split
from dd_lightning.learner.data.tar_shards import parts_read
from dd_lightning.learner.loaders import length_of
from dd_lightning.learner.wrappers import UncopiedHook
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import DataSummary, FirstBatches, Message, Remark

log = logging.getLogger(__name__)
# Of a webdataset. Later, a learner rightly reads mostly what the next one has read before it.
COMPARED_PARTS = 2


class DataReport:
    """Collects what the loop shows of its data, and reports it after the first steps.

    Attributes:
        steps: the length of a training that ends after a number of epochs; otherwise 0.
        training: the training loader, if one was seen.
        order: what was done to the loaders.
        inputs: the model's forward passes with gradients, while the first batches are watched.
    """

    def __init__(self, adapter: Adapter) -> None:
        self.steps = 0
        self.training: Any = None
        self._held_out: Any = None
        self.order = DataOrder(adapter.options)
        self._knows_training_loaders = adapter.sees_every_batch
        self.inputs = 0
        self._has_seen_batch = False
        self._whole: Sketch = ()
        self._digest = BatchDigest()
        self._drawn = DrawnSamples()
        self._hook: RemovableHandle | None = None
        self._has_told_epoch = self._has_summed_up = False

    def hold_out(self, data: Any) -> None:
        """Record a validation loader or data set. Only the first is compared."""
        if self._held_out is None:
            self._held_out = data
            self._has_summed_up = False

    def watch(self, model: nn.Module, before_training: Callable[[], None]) -> None:
        """Take the first batches from the model's inputs, since a plain loop need not show them."""

        def before(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            if not torch.compiler.is_compiling() and module is model and torch.is_grad_enabled():
                before_training()
                self.inputs += 1
                self._add(batch_of(args, kwargs))

        if self._hook is None:
            hook = UncopiedHook(before)
            self._hook = model.register_forward_pre_hook(hook, with_kwargs=True, prepend=True)

    def saw(self, batch: Any) -> None:
        """Record a training batch."""
        if not self.inputs and batch is not None:
            self._add(batch)

    def _add(self, batch: Any) -> None:
        self._has_seen_batch = True
        self._digest.add(batch)
        if not self._drawn.is_over:
            guarded("whether the learners' batches differ", None, self._drawn.add, batch)

    def news(self, mode: str, is_divided: bool | None, config: SyncerConfig) -> Iterator[Message]:
        """Yield the messages about epochs and first batches that are due after a step."""
        if not self._has_told_epoch:
            self._has_told_epoch = True
            if remark := epoch_remark(mode, is_divided, config):
                log_remark(remark)
                yield remark
            if mode == "shard" and is_divided:
                yield from self._check_division()
            if config.learners != 1:
                yield from self._check_order()
        digest = "" if self._digest.is_over else self._digest.take()
        if digest:
            yield FirstBatches(generation=0, digest=digest)
        if not self._drawn.is_over:
            is_stream = self.training is None and parts_read(self.order.staggered) <= COMPARED_PARTS
            self._drawn.is_over = not is_stream or mode == "none" or config.learners == 1
        if self._digest.is_over and not self._drawn.is_over:  # equal batches have their own advice
            yield from self._drawn.take(bool(is_divided))
        if self._digest.is_over and self._drawn.is_over:
            self.close()

    def _check_order(self) -> Iterator[Message]:
        """Warn of an undivided stream, and have the syncer compare the parts of own samplers."""
        order = self.order
        counts_streams = self._knows_training_loaders or self.training is None
        warning = guarded("the stream", "", order.warning, self._has_seen_batch, counts_streams)
        if warning:
            log.warning(warning)
            yield Remark(generation=0, text=warning)
        if order.division is not None and order.division.indices:
            yield DataSummary(0, drawn=sketch_indices(order.division.indices), is_part=True)

    def _check_division(self) -> Iterator[Remark]:
        nothing: tuple[Sketch, str] = (), ""
        self._whole, warning = guarded("the data's parts", nothing, check_division, self.training)
        if warning:
            log.warning(warning)
            yield Remark(generation=0, text=warning)

    def take_summary(self) -> DataSummary | None:
        """Return the summary of the data, unless it is empty or was taken before."""
        if self._has_summed_up or (self.training is None and not self.steps):
            return None
        self._has_summed_up = True
        nothing: tuple[Sketch, Sketch] = (), ()
        trained, held_out = guarded(
            "the validation split", nothing, sketch_split, self.training, self._held_out
        )
        batches = length_of(self.training)
        if not (self.steps or batches):
            return None
        return DataSummary(
            generation=0,
            steps=self.steps,
            batches=batches,
            trained=trained,
            held_out=held_out,
            whole=self._whole,
        )

    def close(self) -> None:
        """Take the hook off the model."""
        if self._hook is not None:
            self._hook.remove()
