"""What the hooks between two epochs do to a model's tensors.

A buffer that only these hooks change, such as an annealed weight of a loss, is a schedule. A merge
would undo a change that is newer than the last upload, so each learner keeps its own.

The run's other tensors already have the effect of past epochs, such as a head that was reset. So
what the hooks do to them is undone when a learner passes through those epochs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.learner.shards import is_sharded, local_part
from dd_lightning.learner.state.entries import is_plain
from dd_lightning.protocol.model.fates import SMALL_CONSTANT_BYTES


def _small_buffers(module: nn.Module) -> dict[str, Tensor]:
    return {
        canonical_name(name): buffer.detach()
        for name, buffer in module.named_buffers()
        if not (is_lazy(buffer) or is_sharded(buffer) or buffer.is_meta) and is_plain(buffer)
        if buffer.nbytes <= SMALL_CONSTANT_BYTES
    }


def copies_of_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return copies of the buffers that are small enough to be schedules."""
    return {name: own.clone() for name, own in _small_buffers(module).items()}


class EpochHooks:
    """Finds the schedules among a module's buffers, and shields its other tensors. On every rank.

    Args:
        keep_own: is told the names of the schedules whenever these have changed.
    """

    def __init__(self, module: nn.Module, keep_own: Callable[[Collection[str]], None]) -> None:
        self.module = module
        self._keep_own = keep_own
        self._steady: dict[str, Tensor] = {}  # buffers that nothing but the hooks has changed
        self._schedules: set[str] = set()
        self._held: list[tuple[str, Tensor, Tensor]] = []  # a name, its tensor, and a copy

    def begin(self) -> None:
        """Watch the buffers from their present values on."""
        self._steady = copies_of_buffers(self.module)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Wrap the hooks that begin or end an epoch, or a validation."""
        for name in self._changed():
            del self._steady[name]
            self._schedules.discard(name)
        yield
        self._note(self._changed())

    def _changed(self) -> dict[str, Tensor]:
        buffers = _small_buffers(self.module) if self._steady else {}
        return {
            name: own
            for name, own in buffers.items()
            if name in self._steady and not torch.equal(own, self._steady[name].to(own.device))
        }

    def _note(self, changed: Mapping[str, Tensor]) -> None:
        self._steady |= {name: own.clone() for name, own in changed.items()}
        self._schedules.update(changed)
        self._keep_own(changed.keys())

    def go_back(self, first: Mapping[str, Tensor]) -> None:
        """Give the schedules these values, which are from before the first epoch."""
        buffers = _small_buffers(self.module)
        names = self._schedules.intersection(first, buffers)
        fitting = {name: first[name] for name in names if first[name].shape == buffers[name].shape}
        for name, values in fitting.items():
            buffers[name].copy_(values)
        self._note({name: buffers[name] for name in fitting})

    def hold(self) -> None:
        """Copy this rank's trained parameters and its buffers to host memory."""
        trained = (entry for entry in self.module.named_parameters() if entry[1].requires_grad)
        entries = (*trained, *self.module.named_buffers())
        own = ((name, local_part(tensor)) for name, tensor in entries if not is_lazy(tensor))
        self.release()  # so that memory never holds two copies
        self._held = [(canonical_name(name), part, part.to("cpu", copy=True)) for name, part in own]

    def undo(self, goes_on: bool = False) -> None:
        """Restore what `hold` has copied, except the schedules. Keep the copy if it `goes_on`."""
        for name, tensor, values in self._held:
            if name not in self._schedules:
                tensor.copy_(values)
        if not goes_on:
            self.release()

    def release(self) -> None:
        """Free what `hold` has copied."""
        self._held = []
