"""Carries out a task's `phases` in a learner, or in a member of the data-parallel baseline."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import lightning.pytorch as pl
from torch.optim import Optimizer

from dd_lightning.experiment.settings.phases import (
    ACCUMULATION,
    OF_DATA,
    OF_SCHEDULE,
    RATES,
    begun_by,
    changes_at,
    phases_of,
    with_changes,
)
from dd_lightning.experiment.training.task import is_seeded_before_setup
from dd_lightning.learner.checkpoints import restore_rng, rng_states
from dd_lightning.settings.nested import value_at

log = logging.getLogger(__name__)


class Phases(pl.Callback):
    """Gives each step the settings of its phase. It keeps no state that a checkpoint would need.

    New data settings make a new data module, which loads the state of the old one as after a
    resume. Create this callback just before the first data module, so that all draw the same split.

    Args:
        values: the learner's configuration.
        build_data: makes the learner's data module from such a configuration.
    """

    def __init__(
        self,
        values: Mapping[str, Any],
        build_data: Callable[[Mapping[str, Any]], pl.LightningDataModule],
    ) -> None:
        self._values = values
        self._build_data = build_data
        self._phases = phases_of(values)
        self._rng = rng_states()
        self._data_settings = [value_at(values, key) for key in OF_DATA]
        self._changes: dict[str, Any] = {}
        self._rate_ratio = 1.0  # by which the rates of a user's own optimizer are multiplied
        self._unscaled: dict[Optimizer, list[Any]] = {}  # its own rates, while they are multiplied
        self._step: int | None = None  # the `global_step` whose batches are being counted
        self._batches_left = 0  # until that step is made

    def setup(self, trainer: pl.Trainer, pl_module: Any, stage: str) -> None:
        if hasattr(pl_module, "optimizer_config"):  # The built-in schedule follows the phases.
            pl_module.phases_at = self._schedule_phases

    def _schedule_phases(self, step: int) -> list[tuple[int, dict[str, Any]]]:
        def fields(changes: Mapping[str, Any]) -> dict[str, Any]:
            return {key.rpartition(".")[2]: changes[key] for key in OF_SCHEDULE if key in changes}

        return [(phase.step, fields(phase.changes)) for phase in begun_by(self._phases, step)]

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        for optimizer in trainer.optimizers:
            optimizer.register_step_post_hook(lambda stepped, *_: self._unscale(stepped))
        if any(ACCUMULATION in phase.changes for phase in self._phases):
            # Lightning counts from the epoch's start, which would cut a phase's first step short.
            loop: Any = trainer.fit_loop.epoch_loop
            loop._accumulated_batches_reached = lambda: self._batches_left <= 0
        self._follow(trainer)

    def on_train_batch_start(self, trainer: pl.Trainer, *_: Any, **__: Any) -> None:
        if trainer.global_step != self._step or self._batches_left <= 0:  # a step may be repeated
            self._step = trainer.global_step
            self._batches_left = trainer.accumulate_grad_batches
        self._batches_left -= 1
        self._scale(trainer)

    def _scale(self, trainer: pl.Trainer) -> None:
        """Multiply the rates only until the step, so schedulers and checkpoints never see it."""
        for optimizer in trainer.optimizers if self._rate_ratio != 1 else ():
            self._unscaled[optimizer] = [group["lr"] for group in optimizer.param_groups]
            for group in optimizer.param_groups:
                group["lr"] = group["lr"] * self._rate_ratio

    def _unscale(self, optimizer: Optimizer) -> None:
        rates = self._unscaled.pop(optimizer, ())
        for group, rate in zip(optimizer.param_groups, rates, strict=False):
            group["lr"] = rate

    def on_train_batch_end(self, trainer: pl.Trainer, *_: Any, **__: Any) -> None:
        for optimizer in list(self._unscaled):  # It has not stepped in this batch.
            self._unscale(optimizer)
        self._follow(trainer)

    def _follow(self, trainer: Any) -> None:
        """Take the settings of the next step, if they are new."""
        step = getattr(trainer.strategy, "schedule_step", trainer.global_step)
        changes = changes_at(self._phases, step)
        if changes == self._changes:
            return
        self._changes = changes
        values = with_changes(self._values, changes)
        log.info("from step %d on, its phases change %s", step, ", ".join(changes) or "nothing")
        trainer.accumulate_grad_batches = value_at(values, ACCUMULATION)
        if not hasattr(trainer.lightning_module, "phases_at"):
            ratios = (changes[key] / value_at(self._values, key) for key in RATES if key in changes)
            self._rate_ratio = next(ratios, 1.0)
        data_settings = [value_at(values, key) for key in OF_DATA]
        if data_settings != self._data_settings:
            self._data_settings = data_settings
            self._replace_data(trainer, values)
            _reload(trainer.fit_loop)
            getattr(trainer.lightning_module, "on_data_change", lambda: None)()

    def _replace_data(self, trainer: Any, values: Mapping[str, Any]) -> None:
        state = trainer.datamodule.state_dict()
        trainer.datamodule.teardown(stage=trainer.state.fn)
        current = rng_states()
        restore_rng(self._rng)
        data = self._build_data(values)
        trainer._data_connector.attach_datamodule(trainer.lightning_module, data)
        if trainer.local_rank == 0 if data.prepare_data_per_node else trainer.is_global_zero:
            data.prepare_data()
        trainer.strategy.barrier()
        if is_seeded_before_setup(values):
            pl.seed_everything(values["seed"], workers=True, verbose=False)
        data.setup(stage=trainer.state.fn)
        restore_rng(current)
        if state:
            data.load_state_dict(state)


def _reload(loop: Any) -> None:
    """Give a running epoch a new loader. Lightning itself reloads only between two epochs."""
    running = loop._data_fetcher
    running.teardown()
    loop._combined_loader = None
    loop.setup_data()
    vars(running).update(vars(loop._data_fetcher))  # The epoch's loop holds on to this object.
    loop._data_fetcher = running
