"""Gives a trained model other data to be scored on, as `dd-lightning evaluate` does."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.task import is_streamed
from dd_lightning.experiment.training.task import build_data
from dd_lightning.experiment.training.trained import Trained

PREFIX = "task.data."


def on_other_data(trained: Trained, settings: Sequence[str]) -> Trained:
    """Return the model with these `task.data.KEY=VALUE` in its configuration.

    Raises:
        SettingError: a setting is not of the data, or the data's numbers would mean something else.
    """
    values = copy.deepcopy(trained.values)
    changed = {_change(values["task"]["data"], setting) for setting in settings}
    if not is_streamed(values):
        _check_same_meaning(trained.values, values)
    elif "validation" in changed and values["task"]["data"]["validation"]:
        _leave_out_training_data(trained.values, values["task"]["data"])
    return replace(trained, values=values)


def _change(data: dict[str, Any], setting: str) -> str:
    """Put one setting into `task.data`, and return the key there that has changed."""
    try:
        (override,) = OverridesParser.create().parse_overrides([setting])
    except HydraException:
        override = None
    is_plain = override is not None and not (override.is_sweep_override() or override.is_delete())
    if override is None or not is_plain or not override.key_or_group.startswith(PREFIX):
        raise SettingError(
            f"{setting!r} is given; allowed: {PREFIX}KEY=VALUE, with one value that is written as "
            f"for a launch, such as {PREFIX}validation=books."
        )
    keys = override.key_or_group.removeprefix(PREFIX).split(".")
    for key in keys[:-1]:
        if not isinstance(data.get(key), dict):
            data[key] = {}
        data = data[key]
    data[keys[-1]] = override.value()
    return keys[0]


def _leave_out_training_data(of_run: Mapping[str, Any], data: dict[str, Any]) -> None:
    """Set `train` to false: its files may be on other machines, or be those that are scored."""
    original = build_data(of_run)
    has_own_classes = data.get("classes") is None and not hasattr(original, "zero_shot")
    if has_own_classes and hasattr(type(original), "classes"):  # They must keep their numbers.
        data["classes"] = list(original.classes)  # type: ignore[attr-defined]
    data["train"] = False


def _check_same_meaning(of_run: Mapping[str, Any], other: Mapping[str, Any]) -> None:
    """Refuse data that is prepared with another tokenizer or other classes than the model's."""
    meanings = []
    for values in (of_run, other):
        data: Any = build_data(values)
        if not hasattr(data, "weights_meaning"):
            return
        data.prepare_data()
        meanings.append(data.weights_meaning())
    of_model, of_data = meanings
    names = of_model | of_data
    differing = sorted(name for name in names if of_model.get(name) != of_data.get(name))
    if differing:
        raise SettingError(
            f"this data differs from the run's in its {' and '.join(differing)}, so the model's "
            "score would mean nothing; allowed: data that is encoded alike."
        )
