"""Migrates a run's settings, wherever they are stored: in YAML, checkpoints, logs or the mirror.

Settings have no number of their format. So every migration leaves today's settings as they are.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

TARGET = "_target_"
# Up to 0.9.0 the packages exported these classes. Each stands with the module that defines it.
FORMER_EXPORTS = {
    "dd_lightning.algorithm.BFloat16Codec": "codecs",
    "dd_lightning.learner.DecoupledDiLoCoMonitor": "monitor",
    "dd_lightning.tasks.data.ShardDataModule": "datamodule",
    "dd_lightning.tasks.models.PretrainingModule": "base",
    "dd_lightning.tasks.streaming.StreamDataModule": "datamodule",
    "dd_lightning.tasks.text.GPTConfig": "settings",
    "dd_lightning.tasks.text.MoEConfig": "settings",
    "dd_lightning.tasks.text.OptimizerConfig": "module",
    "dd_lightning.tasks.vision.ResNetConfig": "settings",
    "dd_lightning.tasks.vision.ViTConfig": "settings",
}
# Up to 0.9.0 these classes were in the lab, whose package `launch` also exported them.
FORMER_PLACES = {
    f"dd_lightning.lab.launch.{module}{name}": f"dd_lightning.experiment.training.callbacks.{name}"
    for module in ("", "callbacks.")
    for name in ("StepFloor", "StepLog")
}
# 0.1.0 had a class for each built-in fragmenter, which today has a name. They took no arguments.
FORMER_FRAGMENTERS = {
    "dd_lightning.algorithm.Balanced": "balanced",
    "dd_lightning.algorithm.Layer": "layer",
    "dd_lightning.algorithm.Strided": "strided",
    "dd_lightning.algorithm.TensorRuns": "tensor",
}


def migrate_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of an experiment or of a syncer in today's form."""
    # Up to 0.9.0 a syncer's settings had this key, which had no effect.
    kept = {key: value for key, value in values.items() if key != "max_message_mib"}
    return {key: with_todays_classes(value) for key, value in kept.items()}


def with_todays_classes(value: Any) -> Any:
    """Return nested settings in which every `_target_` of ours is where it is today."""
    if isinstance(value, list):
        return [with_todays_classes(item) for item in value]
    if not isinstance(value, dict):
        return value
    path = str(value.get(TARGET))
    if path in FORMER_FRAGMENTERS and len(value) == 1:
        return FORMER_FRAGMENTERS[path]
    settings = {key: with_todays_classes(item) for key, item in value.items()}
    if path in FORMER_PLACES:
        settings[TARGET] = FORMER_PLACES[path]
    if path in FORMER_EXPORTS:
        package, _, name = path.rpartition(".")
        settings[TARGET] = f"{package}.{FORMER_EXPORTS[path]}.{name}"
    return settings
