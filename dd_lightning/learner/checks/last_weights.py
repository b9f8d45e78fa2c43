"""Detects that a script has replaced the trained weights at the end of training.

A script may restore its best checkpoint or swap in averaged weights. `Trail` detects a swap before
the last upload, which would otherwise be merged as a training update. `Uploaded` finds a swap
after the last upload. The learner then hands that model in (`exchange/result.py`).
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from dd_lightning.learner.checks.base import Check
from dd_lightning.learner.shards import is_dtensor, local_part
from dd_lightning.learner.state.entries import Entries, is_plain
from dd_lightning.learner.state.sample import (
    SAMPLE,
    copied_sample,
    rounded_sample,
    sample_of,
    spread,
)

FOLLOWED = 3  # parameters, spread over the model
MOST_STEPS = 8  # weights within so many steps' length of the trained ones count as those
LEAST_ROUNDING = 1e-5  # relative, of weights that were swapped out and computed back
MOST_COSINE = 0.6  # of two independent draws of a sample, in all but one case of several thousand


class Trail(Check):
    """Follows a few elements of this rank's trained parameters from step to step.

    Its events do not wait for the device. Its other methods do.
    """

    subject = "whether the trained weights were replaced"

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        dense = [
            parameter
            for parameter in parameters
            if is_plain(parameter) and local_part(parameter).numel()
        ]
        large = [parameter for parameter in dense if local_part(parameter).numel() >= SAMPLE]
        candidates = large or dense
        # The samples are concatenated, so they must lie on one device.
        together = [weight for weight in candidates if weight.device == candidates[0].device]
        self._parameters = spread(together, FOLLOWED)
        self._shapes = self._present_shapes()
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self._first = self._now = self._at_boundary = self._sample()
        self._step: tuple[Tensor, Tensor] | None = None  # before the last one, and after it

    def after_step(self) -> None:
        """A step with several optimizers is measured from its start, since each moves only some."""
        self._now = self._sample()
        self._step = self._at_boundary, self._now

    def after_merges(self) -> None:
        self._now = self._at_boundary = self._sample()

    @property
    def is_replaced(self) -> bool:
        """Whether the weights have moved far more since the last step than during that step."""
        return bool(self.run(self._is_replaced))

    def _is_replaced(self) -> bool:
        if self._step is None or self._shapes != self._present_shapes():
            return False
        samples = [*self._step, self._now, self._sample()]
        if len({sample.shape for sample in samples}) > 1:
            return False
        rounding = max(LEAST_ROUNDING, *(torch.finfo(sample.dtype).eps for sample in samples))
        before, after, trained, now = (sample.to("cpu", torch.float32) for sample in samples)
        near = MOST_STEPS * (after - before).norm() + rounding * trained.norm()
        return bool((now - trained).norm() > near)

    @property
    def is_untrained(self) -> bool:
        """Whether the weights were replaced, and each is as at the start or is drawn anew.

        That does not hold for an earlier checkpoint, a pruned model or one with a new head.
        """
        return self.is_replaced and bool(self.run(self._is_untrained))

    def _is_untrained(self) -> bool:
        samples = (self._first, self._now, self._sample())
        sizes = [len(view) for view in self._views]
        parts = (sample.to("cpu", torch.float32).split(sizes) for sample in samples)
        return all(
            torch.equal(now, first)
            or (now.all() and torch.cosine_similarity(now, trained, 0) < MOST_COSINE)
            for first, trained, now in zip(*parts, strict=True)
        )

    @property
    def has_moved(self) -> bool:
        """Whether the weights have changed at all since the last step. Waits for the device."""
        return bool(self.run(lambda: not torch.equal(self._now, self._sample())))

    def on_host(self) -> list[Tensor]:
        """Return each followed parameter's present sample."""
        return [copied_sample(parameter).cpu() for parameter in self._parameters]

    def _present_shapes(self) -> list[tuple[torch.Size, tuple[int, ...]]]:
        return [(part.shape, part.stride()) for part in map(local_part, self._parameters)]

    def _sample(self) -> Tensor:
        parts = [
            local_part(parameter) if is_dtensor(parameter) else parameter
            for parameter in self._parameters
        ]
        addresses = [part.data_ptr() for part in parts]
        if addresses != self._addresses:
            self._addresses = addresses
            self._views = [sample_of(part) for part in parts]
        return torch.cat(self._views) if self._views else torch.zeros(0, device="cpu")


class Uploaded(Check):
    """Finds the tensors that change after the last upload."""

    subject = "what changes after the last upload"

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._samples: dict[str, tuple[torch.Size, Tensor]] = {}

    @classmethod
    def of(cls, module: nn.Module) -> Uploaded:
        """Begin to follow a module that was just uploaded."""
        uploaded = cls(module)
        uploaded.run(uploaded.look)
        return uploaded

    def look(self) -> None:
        """Take the module's present values for those that the run has."""
        self.entries = Entries(self._module)
        self._samples = self._sample()

    def changed(self) -> list[str]:
        """Return the names of the tensors that have changed, appeared or gone since."""
        self.entries.refresh()
        now = self._sample()
        gone = [name for name in self._samples if name not in now]
        return [name for name in now if self._differs(name, now[name])] + gone

    def _differs(self, name: str, now: tuple[torch.Size, Tensor]) -> bool:
        if name not in self._samples:
            return True
        shape, before = self._samples[name]
        if shape != now[0] or before.shape != now[1].shape:  # FSDP may have it whole just now
            return not self.entries.by_name[name].is_pinned
        return not torch.equal(before, now[1])

    def _sample(self) -> dict[str, tuple[torch.Size, Tensor]]:
        tensors = {name: self.entries.find(name) for name in list(self.entries.by_name)}
        return {
            name: (local_part(tensor).shape, rounded_sample(tensor))
            for name, tensor in tensors.items()
            if tensor is not None and is_plain(tensor) and not tensor.is_meta
        }
