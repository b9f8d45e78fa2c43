"""Tells the syncer what it needs to compare the learners' data."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.hooks import RemovableHandle

from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.counting import BatchDigest, batch_of
from dd_lightning.learner.data.drawn import DrawnSamples
from dd_lightning.learner.data.fingerprint import digest_of
from dd_lightning.learner.data.splits import Sketch, sketch_split
from dd_lightning.learner.data.watched import has_indices
from dd_lightning.learner.loaders import length_of
from dd_lightning.learner.wrappers import UncopiedHook
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import DataSummary, FirstBatches, Message, Remark

log = logging.getLogger(__name__)
KEPT_LOADERS = 16
NOT_DIVIDED = (
    'data is "shard", but this learner trains on data that it has not divided. Iterate over '
    "`learner.prepare(loader)` in a plain loop, and over `fabric.setup_dataloaders(loader)` under "
    'Fabric; if the script divides the data itself, use data="none".'
)


class DataReport:
    """Collects what the loop shows of its data, and reports it after the first steps.

    Attributes:
        steps: the length of a training that ends after a number of epochs; otherwise 0.
        training: the training loader, if one was seen.
        loaders: those that the learner has taken until its first step.
        inputs: the model's forward passes with gradients, while the first batches are watched.
    """

    def __init__(self, adapter: Adapter) -> None:
        self.steps = 0
        self.training: Any = None
        self._held_out: Any = None
        self.loaders: list[Any] = []
        self._options = adapter.options
        self.inputs = 0
        self._first_batch: str | None = None  # its digest
        self._digest = BatchDigest()
        self._drawn = DrawnSamples()
        self._hook: RemovableHandle | None = None
        self._has_stepped = False
        self._has_summed_up = False

    def take(self, loader: Any) -> None:
        """Record a loader. The longest is for training, and the others may be for validation."""
        if not self._has_stepped:
            self.loaders = [*self.loaders, loader][-KEPT_LOADERS:]
        if length_of(loader) > length_of(self.training):
            self.training = loader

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
        self._note_first(batch)
        self._digest.add(batch)
        if not self._drawn.is_over:
            guarded("whether the learners' batches differ", None, self._drawn.add, batch)

    def _note_first(self, batch: Any) -> None:
        """Take the digest of the first batch, if that may be of a stream which nobody divides."""
        if self._first_batch is not None or batch is None:
            return
        has_stream = any(not (has_indices(own) or length_of(own)) for own in self.loaders)
        is_refusable = has_stream and self._options.deals and self._options.data != "shard"
        subject = "whether the learners' batches differ"
        self._first_batch = guarded(subject, "", digest_of, batch) if is_refusable else ""

    def news(
        self, is_part: bool, is_dealt: bool, is_compared: bool, config: SyncerConfig
    ) -> Iterator[Message]:
        """Yield the messages about the first batches that are due after a step.

        Args:
            is_compared: the learner is to be refused if it repeats another's data.
        """
        mode = self._options.data
        asks = is_compared and self._options.deals
        is_divided = is_part or is_dealt or config.learners == 1
        if not self._has_stepped and mode == "shard" and not is_divided:
            log.warning(NOT_DIVIDED)
            yield Remark(generation=0, text=NOT_DIVIDED)
        self._has_stepped = True
        digest = "" if self._digest.is_over else self._digest.take()
        if digest and not is_dealt:  # two passes over ordered data begin alike
            yield FirstBatches(
                generation=0, digest=digest, asks=asks and not self._digest.is_constant
            )
        if not self._drawn.is_over:
            is_stream = self.training is None and not is_dealt
            self._drawn.is_over = not is_stream or mode == "none" or config.learners == 1
        if self._digest.is_over and not self._drawn.is_over:  # equal batches have their own advice
            yield from (replace(sketch, asks=asks) for sketch in self._drawn.take(is_part))
        if self._digest.is_over and self._drawn.is_over:
            self.close()

    def first_summary(self, batch: Any, decks: list[str]) -> DataSummary | None:
        """Return the summary before the first step. It asks for a verdict if one could refuse.

        Args:
            decks: those that other learners must read too.
        """
        self._note_first(batch)
        summary = self.take_summary()
        may_leak = summary is not None and bool(summary.held_out) and self._options.deals
        is_unasked = bool(decks) and self._options.data == "auto"  # its epochs are shorter
        if not (may_leak or decks or self._first_batch or self.steps):
            return summary
        first = self._first_batch or ""
        return replace(
            summary or DataSummary(0),
            asks=may_leak or is_unasked or bool(self._first_batch),
            asks_length=bool(self.steps),
            decks=tuple(decks[:KEPT_LOADERS]),
            first_batch=first,
        )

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
        )

    def close(self) -> None:
        """Take the hook off the model."""
        if self._hook is not None:
            self._hook.remove()
