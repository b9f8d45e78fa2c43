"""An earlier data-parallel baseline, in which one Trainer makes the steps of all members (ranks).

It has no epochs and no process group. It stays for programs that use these released classes;
`algorithm=data_parallel` uses the package `ddp` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning.pytorch.utilities.model_helpers import is_overridden
from torch import Tensor

from dd_lightning.errors import SettingError
from dd_lightning.lab.simulate.time import RandomState
from dd_lightning.learner import TokenCounter, restore_rng, rng_states

# -------------------------------------------------------------------------------------------------
# The members and their data.


class Member:
    """One data-parallel rank. It has the data slot that the learner of its number would have.

    Args:
        data: the member's own DataModule. If that has no `state_dict`, a job that goes back to a
            checkpoint begins the data anew, as Lightning does.
        random: the state of the random generators with which the member's process would begin.
    """

    def __init__(self, index: int, data: pl.LightningDataModule, random: RandomState) -> None:
        self.index = index
        self.data = data
        self.random = random
        self.tokens = 0  # This and the next two count the current step.
        self.loss = 0.0  # the sum over its micro-batches
        self.batches = 0
        self._loader: Any = None
        self._batches: Iterator[Any] | None = None

    @property
    def mean_loss(self) -> float:
        return self.loss / max(1, self.batches)

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restart the member at a checkpoint's data position and random state."""
        self._loader = None
        with self.random.used():
            self.data.load_state_dict(dict(state["data"]))
            self._iterate()  # first: beginning to iterate draws a seed, which was drawn before
            restore_rng(state["random"])

    def state(self) -> dict[str, Any]:
        """Return the data position and the random state, as plain values and tensors."""
        with self.random.used():
            random = rng_states()
        return {"data": self.data.state_dict(), "random": random}

    def next_batch(self, trainer: pl.Trainer) -> Any:
        """Draw a batch and move it to the device, through the hooks that Lightning calls."""
        try:
            batch = next(self._iterate() if self._batches is None else self._batches)
        except StopIteration:  # a new epoch of its own
            batch = next(self._iterate())
        batch = trainer.precision_plugin.convert_input(batch)
        batch = self._owner("on_before_batch_transfer", trainer).on_before_batch_transfer(batch, 0)
        owner = self._owner("transfer_batch_to_device", trainer)
        batch = owner.transfer_batch_to_device(batch, trainer.strategy.root_device, 0)
        return self._owner("on_after_batch_transfer", trainer).on_after_batch_transfer(batch, 0)

    def _iterate(self) -> Iterator[Any]:
        if self._loader is None:
            self._loader = self.data.train_dataloader()
        self._batches = iter(self._loader)
        return self._batches

    def _owner(self, hook: str, trainer: pl.Trainer) -> Any:
        """The datamodule where it has this hook, else the module; as Lightning decides."""
        return self.data if is_overridden(hook, self.data) else trainer.lightning_module


class Tickets:
    """A stand-in for the Trainer's training loader, which numbers the micro-batches without end."""

    def __iter__(self) -> Iterator[Tensor]:
        number = 0
        while True:
            yield torch.tensor(number)
            number += 1

    def state_dict(self) -> dict[str, Any]:
        """Return no state, because the members keep their own positions."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore nothing; see `state_dict`."""


class JobData(pl.LightningDataModule):
    """The Trainer's datamodule: tickets to train with, the first member's data to validate with.

    Its state is that of all members: the positions in their data and their random states.
    """

    def __init__(self, members: Sequence[Member]) -> None:
        super().__init__()
        self._members = members

    def setup(self, stage: str) -> None:
        for member in self._members:
            member.data.trainer = self.trainer
            member.data.setup(stage)

    def train_dataloader(self) -> Tickets:
        return Tickets()

    def val_dataloader(self) -> Any:
        data = self._members[0].data
        return data.val_dataloader() if is_overridden("val_dataloader", data) else []

    def state_dict(self) -> dict[str, Any]:
        # Outside of a step, the process's random state is that of member 0.
        self._members[0].random = RandomState.current()
        return {"members": [member.state() for member in self._members]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for member, state in zip(self._members, state_dict["members"], strict=True):
            member.restore(state)


# -------------------------------------------------------------------------------------------------
# The step.


class DataParallelStep(SingleDeviceStrategy):
    """A Lightning strategy that makes the steps of a job.

    As in DDP, each member's mean loss has the same weight, however many tokens it has. The Trainer
    does all else: precision, clipping, accumulation, schedules and callbacks. The hooks
    `on_train_batch_start` and `on_train_batch_end` get the micro-batch's number as their batch.

    Args:
        members: all members that the job may have, whether online or not.
        next_step: is called before each optimizer step, and returns the indices of the members
            that take part in it.
    """

    lightning_module: Any  # never None while it trains

    def __init__(
        self,
        members: Sequence[Member],
        next_step: Callable[[], Sequence[int]],
        device: torch.device | str = "cpu",
    ) -> None:
        super().__init__(device)
        self.members = members
        self._next_step = next_step
        self._present: list[Member] = []
        self._count_tokens: TokenCounter | None = None
        self._ticket = -1
        self._micro = -1  # micro-batch of the step under way, from 0
        self._batches: dict[int, Any] = {}

    def connect(self, model: Any) -> None:
        """Lightning would clear the gradients between `training_step` and its backward pass; the
        module's hook is called before the first one instead."""
        super().connect(model)
        model.optimizer_zero_grad = lambda *_: None

    def batch_to_device(self, batch: Any, *arguments: Any, **keywords: Any) -> Any:
        """Move a validation batch to the device, but not a training ticket."""
        if self.lightning_module.trainer.training:
            return batch
        return super().batch_to_device(batch, *arguments, **keywords)

    def training_step(self, ticket: Tensor, *arguments: Any, **keywords: Any) -> Any:
        """All members' forward passes, and all backward passes but the last, which is Lightning's.

        The first member comes last, since what its forward pass leaves in the module's buffers and
        random states is what stays: DDP also broadcasts the buffers of rank 0.
        """
        self._begin(int(ticket))
        self.members[0].random = RandomState.current()  # Draws outside of a step are member 0's.
        module = self.lightning_module
        (first, *others) = self._present
        if self._micro == 0:
            trainer = module.trainer
            place = trainer.current_epoch, trainer.fit_loop.batch_idx
            type(module).optimizer_zero_grad(module, *place, trainer.optimizers[0])
        # The other members' updates of buffers, such as BatchNorm's statistics, are undone below.
        buffers = [(buffer, buffer.clone()) for buffer in module.buffers() if others]
        total = 0.0
        for member in others:
            output = self._forward(member, arguments, keywords)
            loss = _loss(output) / len(self._present)
            self.backward(loss / module.trainer.accumulate_grad_batches, None)
            total += _value(output)
            with torch.no_grad():
                for buffer, value in buffers:
                    buffer.copy_(value)
        output = self._forward(first, arguments, keywords)
        self.members[0].random.restore()
        # the first member's gradient, with the mean loss of all as its value
        loss = _loss(output) / len(self._present) + total / len(self._present)
        return {**output, "loss": loss} if isinstance(output, Mapping) else loss

    def _begin(self, ticket: int) -> None:
        """Begin a micro-batch. An optimizer that repeats its closure gets the same batches."""
        if ticket == self._ticket:
            return
        self._ticket = ticket
        self._micro = (self._micro + 1) % self.lightning_module.trainer.accumulate_grad_batches
        if self._micro == 0:
            self._present = [self.members[index] for index in self._next_step()]
            for member in self._present:
                member.tokens = 0
                member.loss = 0.0
                member.batches = 0
        self._batches.clear()

    def _forward(self, member: Member, arguments: Any, keywords: Any) -> Any:
        member.random.restore()
        is_new = member.index not in self._batches
        if is_new:
            self._batches[member.index] = member.next_batch(self.lightning_module.trainer)
        batch = self._batches[member.index]
        output = super().training_step(batch, *arguments, **keywords)
        member.random = RandomState.current()
        if is_new:
            if self._count_tokens is None:
                self._count_tokens = TokenCounter(self.lightning_module, None)
            member.tokens += int(self._count_tokens(batch))
            member.loss += _value(output)
            member.batches += 1
        return output


def _loss(output: Any) -> Tensor:
    loss = output.get("loss") if isinstance(output, Mapping) else output
    if not isinstance(loss, Tensor):
        raise SettingError(
            f"training_step returned {type(output).__name__} without a loss; allowed under "
            "algorithm=data_parallel: a loss, or a mapping with one, from every member and step "
            "(and automatic_optimization)."
        )
    return loss


def _value(output: Any) -> float:
    return float(_loss(output).detach())
