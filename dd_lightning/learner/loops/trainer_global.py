"""`validate_global`: validates the global weights, and keeps them for the best checkpoint."""

from __future__ import annotations

import copy
import functools
import logging
from collections.abc import Callable
from typing import Any

from torch import Tensor

from dd_lightning.learner.exchange.joining import Session
from dd_lightning.protocol import some_names

log = logging.getLogger(__name__)
PREFIX = "global/"
NOT_SCORED = (
    "%s is chosen by a metric of the global weights, but has this learner's own values of %s, "
    "since `on_save_checkpoint` has added or renamed them"
)


def validate_global(trainer: Any, session: Session, run: Callable[[], Any]) -> dict[str, Any]:
    """Evaluate the newest global weights that this learner has. All ranks call it.

    Callbacks take no part, so none is called twice. Loggers and `callback_metrics` get what the
    module logs, as "global/NAME". They get it first: a callback that watches "global/val_loss"
    finds it in the validation of the learner's own weights.

    Returns:
        A copy of the evaluated state if a checkpoint callback monitors it, or else nothing.
    """
    module = trainer.lightning_module
    callbacks = trainer.callbacks
    is_monitored = bool(_savers(trainer))
    session.swap_theta()
    trainer.callbacks = []
    vars(module)["log"] = functools.partial(_log_global, module.log)
    try:
        run()
        return _copied(trainer.strategy.lightning_module_state_dict()) if is_monitored else {}
    finally:
        trainer.callbacks = callbacks
        del vars(module)["log"]
        session.swap_theta()


def is_chosen_by_global_metric(trainer: Any, path: Any) -> bool:
    """Return whether a `ModelCheckpoint` saves this file for the score of the global weights."""
    return any(path in saver.best_k_models for saver in _savers(trainer))


def put_scored_weights(checkpoint: dict[str, Any], scored: dict[str, Any], path: Any) -> None:
    """Replace the learner's own weights in a checkpoint that is about to be written."""
    state = checkpoint.get("state_dict", {})
    if unknown := sorted(state.keys() - scored.keys()):
        log.warning(NOT_SCORED, path, some_names(unknown))
    state.update({name: scored[name] for name in state if name in scored})


def _savers(trainer: Any) -> list[Any]:
    return [
        saver
        for saver in trainer.checkpoint_callbacks
        if hasattr(saver, "best_k_models") and (saver.monitor or "").startswith(PREFIX)
    ]


def _copied(state: dict[str, Any]) -> dict[str, Any]:
    """Copy whole tensors to host memory. Shards stay on their devices, which their mesh names."""
    return {
        name: value.to("cpu", copy=True) if type(value) is Tensor else copy.deepcopy(value)
        for name, value in state.items()
    }


def _log_global(write: Callable[..., None], name: str, *arguments: Any, **options: Any) -> None:
    write(PREFIX + name, *arguments, **options)
