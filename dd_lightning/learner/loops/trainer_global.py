"""`validate_global`: validates the global weights, and keeps them for the best checkpoint."""

from __future__ import annotations

import copy
import functools
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from dd_lightning.errors import some_names
from dd_lightning.learner.group_session import Session

log = logging.getLogger(__name__)
PREFIX = "global/"
NOT_SCORED = (
    "%s is chosen by a metric of the global weights, but has this learner's own values of %s, "
    "since `on_save_checkpoint` has added or replaced them"
)


@dataclass(slots=True)
class Scored:
    """The state that has earned the metrics "global/*" at `step`.

    Attributes:
        dumped: the learner's own state as a checkpoint has got it, before the script's hooks.
    """

    step: int
    state: dict[str, Any]
    dumped: dict[str, Any] = field(default_factory=dict)

    def put_into(self, checkpoint: dict[str, Any], trainer: Any, path: Any) -> bool:
        """Replace the learner's own weights, if the file is saved for this score, and say so."""
        dumped = self.dumped
        self.dumped = {}
        savers = [saver for saver in _savers(trainer) if path in saver.best_k_models]
        is_current = trainer.global_step == self.step
        if not any(is_current or saver.save_top_k != -1 for saver in savers):
            return False
        saved = checkpoint.get("state_dict", {})
        of_script = []
        for name, value in saved.items():
            if name in self.state and value is dumped.get(name):
                saved[name] = self.state[name]
            elif name in self.state and _is_cast_of(dumped.get(name), value):
                saved[name] = self.state[name].to(value.dtype)
            else:
                of_script.append(name)
        if of_script:
            log.warning(NOT_SCORED, path, some_names(of_script))
        return True


def _is_cast_of(original: Any, value: Any) -> bool:
    return type(original) is type(value) is Tensor and original.to(value).equal(value)


def validate_global(trainer: Any, session: Session, run: Callable[[], Any]) -> Scored | None:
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
        if not is_monitored:
            return None
        return Scored(trainer.global_step, _copied(trainer.strategy.lightning_module_state_dict()))
    finally:
        trainer.callbacks = callbacks
        del vars(module)["log"]
        session.swap_theta()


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
