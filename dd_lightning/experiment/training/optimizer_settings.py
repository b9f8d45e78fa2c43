"""Makes a task's changed optimizer settings win over those in a learner's checkpoint."""

from __future__ import annotations

import hashlib
import json
import warnings
from collections.abc import Mapping
from typing import Any

import lightning.pytorch as pl
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.phases import OF_SCHEDULE, phases_of

KEY = "module_settings"  # in a checkpoint: a digest of `task.module`
Options = dict[str, Any]


class OptimizerSettings(pl.Callback):
    """On a resume, keeps the moments and the schedule's step, and takes all else from `values`.

    Torch restores rates and weight decay with the state. That is left alone unless `task.module`
    has changed, because a module may have lowered its own rate.
    """

    def __init__(self, values: Mapping[str, Any]) -> None:
        settings = values["task"]["module"]
        if phases := [phase for phase in phases_of(values) if phase.changes.keys() & OF_SCHEDULE]:
            settings = [settings, phases]
        text = json.dumps(settings, sort_keys=True, default=str)
        self._digest = hashlib.sha256(text.encode()).hexdigest()[:16]
        changed = values["launcher"].get("changed", ())
        self._was_changed = any(key.startswith("task.module") for key in changed)
        self._configured: list[Options] | None = None
        self._checkpoint: dict[str, Any] | None = None

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        checkpoint[KEY] = self._digest

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        # Without a digest, only the run's list of changed settings can tell.
        has_changed = checkpoint[KEY] != self._digest if KEY in checkpoint else self._was_changed
        if has_changed:
            self._checkpoint = checkpoint
            self._replace(trainer)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        self._configured = [_options(group) for group in _groups(trainer)]
        self._replace(trainer)

    def _replace(self, trainer: Any) -> None:
        """Put the configured options in place of the checkpoint's, once both are known.

        Either hook may come last. Sharded strategies load after `on_fit_start`, straight into the
        optimizers. All others load before it, and restore the optimizers afterwards.
        """
        if self._configured is None or self._checkpoint is None:
            return
        checkpoint = self._checkpoint
        self._checkpoint = None
        groups = _groups(trainer)
        for group, options in zip(groups, self._configured, strict=True):
            group.update(options)
        states = checkpoint.get("lr_schedulers", ())
        checkpoint["lr_schedulers"] = [
            _advanced(config.scheduler, state.get("last_epoch", 0))
            for config, state in zip(trainer.lr_scheduler_configs, states, strict=False)
        ]
        if not trainer.strategy.lightning_restore_optimizer:
            return
        saved = [
            group for state in checkpoint["optimizer_states"] for group in state["param_groups"]
        ]
        saved_sizes = [len(saved_group["params"]) for saved_group in saved]
        if saved_sizes != [len(group["params"]) for group in groups]:
            raise SettingError(
                "task.module has changed, and its optimizer has other parameter groups than "
                f"{trainer.ckpt_path}. Take the change back, or move this learner's checkpoints "
                "away, so that its optimizer starts anew."
            )
        for stored, group in zip(saved, groups, strict=True):
            stored.update(_options(group))


def _groups(trainer: Any) -> list[Options]:
    return [group for optimizer in trainer.optimizers for group in optimizer.param_groups]


def _options(group: Options) -> Options:
    return {name: value for name, value in group.items() if name != "params"}


def _advanced(scheduler: Any, steps: int) -> Any:
    """Return a new scheduler's state after so many steps. One that needs a metric starts anew."""
    if isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau):
        if isinstance(scheduler, LambdaLR):  # Its rate depends only on the step, so it can jump.
            scheduler.last_epoch = steps - 1
            steps = 1
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", r".*`optimizer\.step\(\)`")
            for _ in range(steps):
                scheduler.step()
    return scheduler.state_dict()
