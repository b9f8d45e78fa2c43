"""Scores a language model on tasks of lm-evaluation-harness, as a part of its validation."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import lightning.pytorch as pl

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.reading import did_you_mean

SETTING = "evaluate.harness"


class Harness(pl.Callback):
    """Runs the tasks of `evaluate.harness` after each validation, while the model is on its device.

    Attributes:
        scores: of the last validation, by names such as `hellaswag_acc_norm`.

    Raises:
        SettingError: the harness is not installed, or does not know a task.
    """

    def __init__(self, values: Mapping[str, Any]) -> None:
        self.scores: dict[str, float] = {}
        self._tasks = list(value_at(values, SETTING) or ())
        self._limit = value_at(values, f"{SETTING}_samples")
        self._batch_size = value_at(values, "task.data.batch_size") or 1
        self._manager = _task_manager(self._tasks) if self._tasks else None

    def check(self, module: pl.LightningModule) -> None:
        """Raise SettingError unless the harness can score this module."""
        if self._tasks and getattr(module, "export_format", None) != "hf":
            raise refuse(SETTING, self._tasks, "none, except for task=causal_lm and task=vlm")

    def on_validation_end(self, trainer: pl.Trainer, pl_module: Any) -> None:
        if not self._tasks:
            return
        from lm_eval import simple_evaluate
        from lm_eval.models.huggingface import HFLM

        model = HFLM(
            pl_module.model.train(False),
            backend="causal",
            tokenizer=pl_module.tokenizer,
            batch_size=self._batch_size,
        )
        with trainer.precision_plugin.forward_context():
            found = simple_evaluate(
                model,
                tasks=self._tasks,
                task_manager=self._manager,
                limit=self._limit,
                bootstrap_iters=0,
                log_samples=False,
            )
        self.scores = {
            _name_of(task, key): float(value)
            for task, results in found["results"].items()
            for key, value in results.items()
            if "," in key and "_stderr," not in key and isinstance(value, int | float)
        }


def _name_of(task: str, key: str) -> str:
    """Name a score. The harness's key is its metric and its filter, as in `acc,none`."""
    return "_".join([task, *key.removesuffix(",none").split(",")])


def _task_manager(tasks: list[str]) -> Any:
    try:
        from lm_eval.tasks import TaskManager
    except ModuleNotFoundError as error:
        advice = "do: pip install 'lm-eval[hf]'"
        raise SettingError(f"{SETTING} needs lm-evaluation-harness; {advice}") from error
    names = [task for task in tasks if not Path(task).is_file()]
    manager = TaskManager(include_defaults=bool(names))  # It takes seconds to list those.
    for name in names:
        if name not in manager.all_tasks:
            allowed = "tasks of lm-evaluation-harness, or the YAML files of your own"
            raise refuse(SETTING, name, allowed, did_you_mean(name, manager.all_tasks).strip())
    return manager
