"""Lightning's `DDPStrategy` for a member that is a thread.

The loops, samplers, hooks and reductions of logged values are Lightning's. Only torch's wrapper
`DistributedDataParallel` is replaced, because it cannot leave out a member that is offline. Unused
parameters are allowed, as with `find_unused_parameters=True`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.fabric.plugins.environments import LightningEnvironment
from lightning.fabric.utilities.seed import reset_seed
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.utils.data import DataLoader

from dd_lightning.errors import SettingError
from dd_lightning.lab.simulate.ddp.collectives import ThreadGroup
from dd_lightning.lab.simulate.ddp.own_data import CommonEpochs
from dd_lightning.lab.simulate.ddp.ranks import ProcessState
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.data.tar_shards import is_pipeline


class _Machine(LightningEnvironment):
    """Each member is a node with one device, whatever the environment variables say."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        self._rank = rank

    def node_rank(self) -> int:
        return self._rank

    def local_rank(self) -> int:
        return 0

    def teardown(self) -> None:
        """No variable was set."""


class MemberStrategy(DDPStrategy):
    """The strategy of the member whose turn it is. Its Trainer needs `AverageGradients` first.

    Args:
        present: returns the ranks that are online. The others keep in step, so that they have the
            job's state when they return, but their gradients and buffers do not count.
        has_own_data: whether the member reads a learner's data, as `own_data.py` describes.
        shard: the part of each training loader that such a member takes; None is all of it.
    """

    def __init__(
        self,
        group: ThreadGroup,
        present: Callable[[], Sequence[int]],
        has_own_data: bool = False,
        shard: DataSlot | None = None,
    ) -> None:
        super().__init__(cluster_environment=_Machine(group.rank()))
        self.ranks = group.ranks
        self.is_accumulating = False
        self._group = group
        self._present = present
        self._has_own_data = has_own_data
        self._shard = shard
        self._is_alone = False
        self._are_buffers_due = True

    @property
    def global_rank(self) -> int:
        return 0 if self._is_alone else super().global_rank

    @property
    def world_size(self) -> int:
        return 1 if self._is_alone else super().world_size

    @contextmanager
    def alone(self) -> Iterator[None]:
        """In this block the member is rank 0 of 1, and has no process group."""
        was_alone = self._is_alone
        self._is_alone = True
        outside = ProcessState(rank=0).install()
        try:
            yield
        finally:
            outside.install()
            self._is_alone = was_alone

    def _configure_launcher(self) -> None:
        """All members are running already."""

    def setup_distributed(self) -> None:
        if not self._has_own_data:
            reset_seed()  # as DDPStrategy does
        self.set_world_ranks()

    def barrier(self, *arguments: Any, **options: Any) -> None:
        # The group appears only after `prepare_data`, around which Lightning would open sockets.
        if arguments == ("pre_setup",) and self.ranks.count > 1:
            dist.GroupMember.WORLD = self._group
        super().barrier(*arguments, **options)

    def configure_ddp(self) -> None:
        tensors = [*self._module.parameters(), *self._module.buffers()]
        if any(map(is_lazy, tensors)):
            raise SettingError(
                "the module has lazy layers without weights; allowed under "
                "algorithm=data_parallel, as under DDP: layers with shapes. Call the model once "
                "in its constructor."
            )
        self._copy_from_first("the first weights", tensors)

    def process_dataloader(self, dataloader: object) -> object:
        if not self._has_own_data or self.ranks.count == 1 or self._module.trainer.evaluating:
            return dataloader
        if self._module.trainer.sanity_checking:
            return dataloader
        is_divisible = isinstance(dataloader, DataLoader) or is_pipeline(dataloader)
        if self._shard is not None and is_divisible:
            with self.alone():
                dataloader = self._shard.shard(dataloader)
        return CommonEpochs(dataloader, self.ranks, self.alone)

    @contextmanager
    def block_backward_sync(self) -> Any:
        self.is_accumulating = True
        try:
            yield
        finally:
            self.is_accumulating = False

    def training_step(self, *arguments: Any, **options: Any) -> Any:
        self._share_buffers(is_synchronized=not self.is_accumulating)
        return super().training_step(*arguments, **options)

    def validation_step(self, *arguments: Any, **options: Any) -> Any:
        self._share_buffers(is_synchronized=False)
        return super().validation_step(*arguments, **options)

    def share_parameters(self) -> None:
        """Give every member the first one's parameters."""
        self._copy_from_first("the first weights", self._module.parameters())

    def average_gradients(self) -> None:
        """Give every member the mean of the gradients of those that are online."""
        if self.ranks.count == 1:
            return
        trained = [parameter for parameter in self._module.parameters() if parameter.requires_grad]
        self.ranks.meet("the mean of the gradients", trained, self._average)

    @property
    def _module(self) -> pl.LightningModule:
        assert self.lightning_module is not None
        return self.lightning_module

    def _share_buffers(self, is_synchronized: bool) -> None:
        """DDP broadcasts the buffers before a forward pass that follows a synchronized one."""
        if self._are_buffers_due:
            self._copy_from_first("the broadcast of the buffers", self._module.buffers())
        self._are_buffers_due = is_synchronized

    def _copy_from_first(self, operation: str, tensors: Iterable[Tensor]) -> None:
        def copy(by_rank: list[list[Tensor]]) -> None:
            for copies in zip(*by_rank, strict=True):
                first = copies[self._present()[0]]
                for tensor in copies:
                    if tensor.shape == first.shape:  # else it is a cache that each member grows
                        tensor.data.copy_(first.data)

        own_tensors = list(tensors)
        if own_tensors and self.ranks.count > 1:
            self.ranks.meet(operation, own_tensors, copy)

    def _average(self, by_rank: list[list[Tensor]]) -> None:
        first, *others = self._present()
        order = [*others, first]  # the order of a sum decides its last bit, so stored runs need it
        for copies in zip(*by_rank, strict=True):
            gradients = [copies[rank].grad for rank in order]
            shares = [gradient / len(order) for gradient in gradients if gradient is not None]
            mean = functools.reduce(torch.add, shares) if shares else None
            for parameter in copies:
                parameter.grad = None if mean is None else mean.clone()


class AverageGradients(pl.Callback):
    """Averages the gradients when DDP would have done so: before any hook can look at them."""

    def __init__(self, strategy: MemberStrategy) -> None:
        self._strategy = strategy
        self._are_averaged = False

    def on_after_backward(self, *_: Any, **__: Any) -> None:
        self._are_averaged = not self._strategy.is_accumulating
        if self._are_averaged:
            self._strategy.average_gradients()

    def on_before_optimizer_step(self, *_: Any, **__: Any) -> None:
        if not self._are_averaged:  # the module has called `loss.backward()` itself
            self._strategy.average_gradients()
        self._are_averaged = False
