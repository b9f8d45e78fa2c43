"""Migrates a run's settings, wherever they are stored: in YAML, checkpoints, logs or the mirror.

Format 1, up to 0.9.0, has no number, and its releases added settings one by one. A run that lacks a
setting gets the value that it ran with, and never today's default. So if you add a setting whose
default changes what a run does, raise `FORMAT` and give earlier runs their value here.
"""

from __future__ import annotations

import copy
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
# What `null` meant.
NULL_OF_LAUNCH = {("checkpoint", "history"): 12, ("network", "learner_regions"): []}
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
    settings: dict[str, Any] = with_todays_classes(dict(values))  # a copy
    algorithm = settings.get("algorithm")
    if not isinstance(algorithm, dict):
        return settings
    if "format" in settings:
        return migrate_given(settings)
    if algorithm.get("preset") != "data_parallel":  # the baseline has none of these
        settings["algorithm"] = {"auto_version": 1, **ABSENT_OF_ALGORITHM, **algorithm}
    settings = _of_launch(settings) if "task" in settings else ABSENT_OF_SYNCER | settings
    return {"format": FORMAT, **migrate_given(settings)}


def migrate_given(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings without their former keys. Those that were left out stay absent."""
    given: dict[str, Any] = with_todays_classes(dict(values))
    if given.get("format", FORMAT) != FORMAT:
        raise SettingError(
            f"the settings have format {given['format']!r}; allowed: {FORMAT}. If a later release "
            "has written them, upgrade dd-lightning."
        )
    if "format" in given:
        return given
    given.pop("max_message_mib", None)  # it had no effect
    algorithm = given.get("algorithm")
    if isinstance(algorithm, dict) and algorithm.pop("auto_version", None) == 1:
        for name, explicit in AUTO_OF_VERSION_1.items():
            if algorithm.get(name) == "auto":
                algorithm[name] = explicit
    return given


def _of_launch(settings: dict[str, Any]) -> dict[str, Any]:
    """Complete the settings that only a launch has."""
    settings.setdefault("merge_threads", 1)
    for group, absent in ABSENT_OF_LAUNCH.items():
        if isinstance(own := settings.get(group), dict):
            settings[group] = copy.deepcopy(absent) | own
    for (group, name), meant in NULL_OF_LAUNCH.items():
        if isinstance(own := settings.get(group), dict) and own.get(name) is None:
            own[name] = copy.copy(meant)
    # Up to 0.2.0, streamed data had no setting `order`, and was read sequentially.
    data = settings["task"].get("data") if isinstance(settings["task"], dict) else None
    if isinstance(data, dict) and str(data.get(TARGET)).startswith(STREAMING):
        data.setdefault("order", "sequential")
    # Up to 0.9.0, a text tower that `hf_model_name` named kept the tokenizer of `model`.
    text: Any = settings["task"]
    for key in ("module", "config", "text_cfg"):
        text = text.get(key) if isinstance(text, dict) else None
    if isinstance(text, dict) and text.get("hf_model_name"):
        text.setdefault("hf_tokenizer_name", None)
    return settings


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
