"""Runs a batch, or a whole epoch, only for its hooks: it trains nothing, and leaves no trace."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Collection, Iterator
from typing import Any

from torch.nn.parameter import is_lazy

from dd_lightning.learner.checkpoints import restore_rng, rng_states
from dd_lightning.learner.shards import local_part
from dd_lightning.learner.wrappers import overridden
from dd_lightning.lightnings import PACKAGES

BATCH_HOOKS = ("on_train_batch_start", "on_before_optimizer_step", "on_train_batch_end")
END_HOOKS = ("on_train_batch_end", "on_validation_end", "on_train_epoch_end")
VALIDATION_HOOKS = (
    "on_validation_start",
    "on_validation_epoch_start",
    "on_validation_epoch_end",
    "on_validation_end",
)
JUDGES = ("Checkpoint", "EarlyStopping")  # they would take a missed epoch's metrics for real


def is_kind(callback: Any, names: Collection[str]) -> bool:
    """Return whether a callback has a class of one of these names."""
    return any(base.__name__ in names for base in type(callback).__mro__)


def is_ours(callback: Any) -> bool:
    """Return whether a callback is dd_lightning's own, also if `python -m` has started its file."""
    name = type(callback).__module__
    spec = getattr(sys.modules.get(name), "__spec__", None)
    return str(getattr(spec, "name", name)).startswith("dd_lightning.")


def has_hook(trainer: Any, hook: str, other_than: Collection[str] = ()) -> bool:
    """Return whether the script's module or a callback, unless of these kinds, defines a hook."""
    owners = (
        owner
        for owner in (trainer.lightning_module, *trainer.callbacks)
        if not (is_ours(owner) or is_kind(owner, other_than))
    )
    homes = (getattr(getattr(owner, hook), "__module__", "") for owner in owners)
    return not all(home.startswith(PACKAGES) for home in homes)


def hears_of_validation(trainer: Any) -> bool:
    """Return whether the script may act on a validation, in a hook that needs its batches."""
    prunes = any(is_kind(callback, ["ModelPruning"]) for callback in trainer.callbacks)
    onlookers = (*JUDGES, "ProgressBar")
    return prunes or any(has_hook(trainer, hook, onlookers) for hook in VALIDATION_HOOKS)


@contextlib.contextmanager
def idle_batch(trainer: Any) -> Iterator[None]:
    """Hide a batch from our own callbacks, and undo what it does to buffers and random numbers."""
    module = trainer.lightning_module
    rng = rng_states()
    buffers = [local_part(buffer.detach()) for buffer in module.buffers() if not is_lazy(buffer)]
    values = [buffer.to("cpu", copy=True) for buffer in buffers]
    with contextlib.ExitStack() as stack:
        for callback in filter(is_ours, trainer.callbacks):
            for hook in BATCH_HOOKS:
                stack.enter_context(overridden(callback, hook, _nothing))
        yield
    for buffer, value in zip(buffers, values, strict=True):
        buffer.copy_(value)
    restore_rng(rng)


@contextlib.contextmanager
def idle_optimizers(trainer: Any, on_step: Callable[[], None]) -> Iterator[None]:
    """Let the optimizers only run their closures, and drop the gradients afterwards."""

    def step(closure: Callable[[], Any] | None = None, **_: Any) -> Any:
        loss = None if closure is None else closure()
        on_step()
        return loss

    vars(step)["_wrapped_by_lr_sched"] = True  # else a scheduler warns of the replaced method
    with contextlib.ExitStack() as stack:
        for optimizer in trainer.optimizers:
            optimizer._opt_called = True
            stack.enter_context(overridden(optimizer, "step", step))
        yield
    trainer.lightning_module.zero_grad()


@contextlib.contextmanager
def missed_epoch(trainer: Any) -> Iterator[None]:
    """Mute all that would save, log or judge the metrics of an epoch that was not trained."""
    should_stop = trainer.should_stop
    with contextlib.ExitStack() as stack:
        stack.enter_context(overridden(trainer._logger_connector, "log_metrics", _nothing))
        for callback in trainer.callbacks:
            for hook in END_HOOKS if is_kind(callback, JUDGES) else ():
                stack.enter_context(overridden(callback, hook, _nothing))
        for config in trainer.lr_scheduler_configs:
            if is_kind(config.scheduler, ["ReduceLROnPlateau"]):
                stack.enter_context(overridden(config.scheduler, "step", _nothing))
        yield
    trainer.should_stop = should_stop


def _nothing(*_: Any, **__: Any) -> None:
    pass
