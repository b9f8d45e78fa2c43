"""`Adapter`: all that a `Learner` knows of the training loop that calls it."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from importlib.metadata import entry_points
from typing import Any, Self

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.checks.base import Closure
from dd_lightning.learner.comm import Runtime
from dd_lightning.learner.options import Options
from dd_lightning.learner.process.stopping import SignalStop, TrainerStop
from dd_lightning.learner.shards import is_dtensor
from dd_lightning.scheduler import RUN_CONFIG

log = logging.getLogger(__name__)

MOST_SKIPPED = 100  # steps in a row, by the gradient scaler; about 15 are normal at the start
MOST_WITHOUT_STEP = 10_000  # calls of `step` in a row: more than anybody accumulates
OBSERVERS = "dd_lightning.observers"  # entry points: Learner -> functions to call after each step
BeforeStep = Callable[[Closure | None], Closure | None]


@dataclass
class Adapter:
    """Describes a training framework to its `Learner`.

    Make `Learner(model, optimizer, adapter=Adapter.of(model, Options.of(), "NAME"))`, and call it
    from the framework's hooks, on every rank:

    | when | call |
    |---|---|
    | a checkpoint was loaded | `load_state_dict` |
    | model and optimizer exist | `join` |
    | a training loader is made | `prepare` |
    | right before the first forward pass | `start` |
    | for each micro-batch | `saw` |
    | after each optimizer step | `boundary`, then read `done` |
    | around a validation | `pause`, `resume` |
    | after the last step | `finish` |
    | at the end, also after an error | `end` |

    The adapter's own methods suit most frameworks. Override one if your framework does its job.

    Attributes:
        options: the user's arguments.
        name: the framework's name in `status` and in reports.
        is_group: whether all ranks of torch.distributed's default group form this learner.
        root: the module as DDP or FSDP has wrapped it.
        timeout: the timeout of the process group.
        stop: the handler that records a SIGTERM.
        runtime: clock and connections; None for the real ones.
        counts_tokens: whether this rank counts its tokens; False if another rank counts the same
            batches, as under tensor parallelism.
        needs_loss: whether an optimizer step counts only if one of its batches had a loss.
        keeps_global: whether to keep the newest global weights in host memory for validation.
        most_skipped: the number of consecutive calls of `boundary` without an optimizer step at
            which the learner raises an error; None for no limit.
        sees_every_batch: if False, a step without a call of `saw` counts as one token.
        companions: objects that may be or hold copies of the model, such as an EMA.
        restores_data: whether the framework goes on in the data from its own checkpoint.
        draws_batches: whether the framework iterates over the loaders, and not the script.
        fetches_ahead: whether it takes one batch ahead from a loader without a length.
        keeps_rates: whether the framework's own counters and schedulers follow the run.
        passes_epochs: whether it runs the hooks of the epochs that a late learner has missed.
    """

    options: Options
    name: str
    is_group: bool = False
    root: nn.Module | None = None
    timeout: timedelta | None = None
    stop: SignalStop | TrainerStop = field(default_factory=SignalStop)
    runtime: Runtime | None = None
    counts_tokens: bool = True
    needs_loss: bool = False
    keeps_global: bool = False
    most_skipped: int | None = None
    sees_every_batch: bool = False
    companions: Sequence[Any] = ()
    restores_data: bool = False
    draws_batches: bool = False
    fetches_ahead: bool = False
    keeps_rates: bool = False
    passes_epochs: bool = False

    @classmethod
    def of(cls, model: nn.Module, options: Options, name: str = "PyTorch") -> Self:
        """Return the adapter of a loop that has set up its process group itself, if it has one."""
        has_ranks = dist.is_available() and dist.is_initialized()
        is_group = has_ranks and (
            dist.get_world_size() > 1 or any(map(is_dtensor, model.parameters()))
        )
        return cls(
            options,
            name,
            is_group,
            root=model,
            counts_tokens=not _shares_batches(model),
            most_skipped=MOST_WITHOUT_STEP,
        )

    def hook_steps(
        self, optimizers: Sequence[Optimizer], before_step: BeforeStep
    ) -> list[RemovableHandle]:
        """Have `before_step` called whenever an optimizer is about to change the weights."""

        @torch.compiler.disable
        def hook(_: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            # `args` begin with the optimizer
            if len(args) == 2 and callable(args[1]) and not isinstance(args[1], nn.Module):
                return (args[0], before_step(args[1]) or args[1]), kwargs
            closure = before_step(kwargs.get("closure"))
            return None if closure is None else (args, kwargs | {"closure": closure})

        return [optimizer.register_step_pre_hook(hook) for optimizer in optimizers]

    def observers(self, learner: object) -> list[Callable[[], None]]:
        """Return the functions that inject the faults of `dd-lightning run` after each step."""
        if RUN_CONFIG not in os.environ:
            return []
        points = entry_points(group=OBSERVERS)
        if not points:
            log.warning("the run's faults do not reach this loop: install dd_lightning again")
        return [observer for point in points for observer in point.load()(learner)]

    def answer_cut(self, syncers: Sequence[Attachment]) -> None:
        """Refuse the syncers' request for this learner's part of a distributed checkpoint."""
        for syncer in syncers:
            syncer.cuts.refuse(
                f"its loop ({self.name}) writes its own checkpoints; "
                "distributed ones need Lightning's Trainer"
            )

    def must_exit(self) -> bool:
        """Return whether SIGTERM requires the learner to raise SystemExit after this step."""
        return self.stop.is_agreed if self.is_group else self.stop.told


class TrainerAdapter(Adapter):
    """The adapter of Lightning's Trainer.

    Its methods do nothing, because the strategy and its callbacks handle these events.
    """

    def hook_steps(
        self, optimizers: Sequence[Optimizer], before_step: BeforeStep
    ) -> list[RemovableHandle]:
        return []

    def observers(self, learner: object) -> list[Callable[[], None]]:
        return []

    def answer_cut(self, syncers: Sequence[Attachment]) -> None:
        """Do nothing, because `CutRecorder` records the cut."""

    def must_exit(self) -> bool:
        return False


def _shares_batches(model: nn.Module) -> bool:
    """Return whether this rank is in a tensor-parallel group, and is not its first rank.

    The group is recognized by the names of the device mesh's dimensions.
    """
    meshes: set[Any] = {
        getattr(parameter, "device_mesh", None) for parameter in model.parameters()
    } - {None}
    return any(
        mesh.get_local_rank(name)
        for mesh in meshes
        for name in mesh.mesh_dim_names or ()
        if name in ("tp", "tensor_parallel")
    )
