"""Migrates a run's settings, wherever they are stored: in YAML, checkpoints, logs or the mirror.

Format 1, up to 0.9.0, has no number, and its releases added settings one by one. A run that lacks a
setting gets the value that it ran with, and never today's default. So if you add a setting whose
default changes what a run does, raise `FORMAT` and give earlier runs their value here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dd_lightning.errors import SettingError

FORMAT = 2
# What runs did before these settings came.
ABSENT_OF_ALGORITHM = {"local_tensors": "", "clock": "own", "peer_state": "always"}
ABSENT_OF_SYNCER = {"checkpoint_history": 0, "mirror_every_s": 0.0}
ABSENT_OF_LAUNCH: dict[str, dict[str, Any]] = {
    "checkpoint": {"history": 0, "mirror_every_s": 0.0},
    "network": {"connections": None},
    "learner": {"data": None, "own_randomness": True},
    "chaos": {"faults": []},
}
NULL_OF_LAUNCH = {"checkpoint.history": 12, "network.learner_regions": []}  # what `null` meant
# Up to 0.9.0, `algorithm.auto_version` chose our own rules. What `auto` meant under version 1 has
# these names today. Version 2 differed from today's rules only in details that have no setting.
AUTO_OF_VERSION_1 = {"merge": "adaptive", "apply": "mix"}
TARGET = "_target_"
STREAMING = "dd_lightning.tasks.streaming."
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
    """Return the whole settings of a launch or of a syncer in today's format.

    Any other mapping only gets today's paths of classes. Raises SettingError for a later format.
    """
    if not isinstance(values.get("algorithm"), Mapping):
        return dict(with_todays_classes(dict(values)))
    if "format" in values:
        return migrate_given(values)
    values = dict(values)
    if values["algorithm"].get("preset") != "data_parallel":  # the baseline has none of these
        values["algorithm"] = {"auto_version": 1, **ABSENT_OF_ALGORITHM, **values["algorithm"]}
    if "task" not in values:
        return migrate_given({"format": FORMAT, **ABSENT_OF_SYNCER, **values})
    for group, absent in ABSENT_OF_LAUNCH.items():
        if isinstance(values.get(group), Mapping):
            values[group] = {**absent, **values[group]}
    for key, value in NULL_OF_LAUNCH.items():
        group, name = key.split(".")
        if name in values.get(group, ()) and values[group][name] is None:
            values[group] = {**values[group], name: value}
    values["task"] = _with_order(values["task"])
    return migrate_given({"format": FORMAT, **values})


def migrate_given(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings without their former keys. Those that were left out stay absent."""
    if values.get("format", FORMAT) != FORMAT:
        raise SettingError(
            f"the settings have format {values['format']!r}; allowed: {FORMAT}. If a later release "
            "has written them, upgrade dd-lightning."
        )
    given: dict[str, Any] = with_todays_classes(dict(values))
    given.pop("max_message_mib", None)  # it had no effect
    algorithm = given.get("algorithm")
    if isinstance(algorithm, dict) and algorithm.pop("auto_version", None) == 1:
        for name, explicit in AUTO_OF_VERSION_1.items():
            if algorithm.get(name) == "auto":
                algorithm[name] = explicit
    return given


def _with_order(task: Any) -> Any:
    """Up to 0.2.0, streamed data had no setting `order`, and was read sequentially."""
    data = task.get("data") if isinstance(task, Mapping) else None
    is_ours = isinstance(data, Mapping) and str(data.get(TARGET)).startswith(STREAMING)
    return {**task, "data": {"order": "sequential", **data}} if data and is_ours else task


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
