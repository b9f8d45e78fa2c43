"""Turns the errors of Hydra and OmegaConf into one line that says what to type instead."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from hydra.errors import MissingConfigException, OverrideParseException
from omegaconf import Container, DictConfig, OmegaConf
from omegaconf.errors import (
    ConfigAttributeError,
    ConfigKeyError,
    InterpolationKeyError,
    OmegaConfBaseException,
)

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.network import LINK_SETTINGS, WanProfile
from dd_lightning.extras import SWEEP_CHOICES
from dd_lightning.settings.nested import flatten
from dd_lightning.settings.overrides import setting_as_typed
from dd_lightning.settings.reading import did_you_mean

WHOLE_FILES = ("experiment", "arm", "method", "condition")  # groups whose files set any setting
AS_FLAGS = {  # what people type after using `dd-lightning run`, and the setting that it is here
    **{f"--{name}": name for name in ("network", "chaos", "launcher", "seed", "task")},
    "--experiment": "experiment",
}


def check_flags(words: Sequence[str]) -> None:
    """Raise SettingError for a setting that was typed as a flag."""
    for word, following in zip(words, [*words[1:], "VALUE"], strict=False):
        flag, _, value = word.partition("=")
        if flag in AS_FLAGS:
            raise SettingError(
                f"{flag} is no flag of dd-lightning launch, which takes settings as KEY=VALUE. "
                f"Type {AS_FLAGS[flag]}={value or following} instead."
            )


def check_headers(config: DictConfig, choices: dict[str, Any]) -> None:
    """Raise SettingError if a chosen configuration file lacks its `# @package _global_` header."""
    for group in WHOLE_FILES:
        if group in config and choices.get(group):
            raise SettingError(
                f"{group}/{choices[group]}.yaml lacks Hydra's header, so its settings would have "
                "no effect. Make this its first line: # @package _global_"
            )


def one_line(error: BaseException) -> str:
    """Describe the error in one line: the setting, its value and what is allowed, if known."""
    if isinstance(error, MissingConfigException) and error.missing_cfg_file in SWEEP_CHOICES:
        return f"{error.missing_cfg_file} is missing; do: pip install 'dd-lightning[sweep]'"
    if isinstance(error, MissingConfigException) and error.options is not None:
        group, _, choice = (error.missing_cfg_file or "").rpartition("/")
        hint = did_you_mean(choice, map(str, error.options), f"{group}=")
        hint += f" For your own DIR/{group}/{choice}.yaml, add --config-dir DIR."
        return f"{group} is {choice!r}; allowed: {' | '.join(map(str, error.options))}.{hint}"
    if isinstance(error, OverrideParseException) and "=" not in error.override:
        return f"{error.override!r} is no setting; allowed: KEY=VALUE, as in algorithm.fragments=8."
    if isinstance(error, OverrideParseException):
        key, _, value = error.override.partition("=")
        return (
            f"{key} is {value!r}, which Hydra cannot read. A brace list, and text with a space or "
            f"one of , = ( ) [ ] {{ }}, needs quotes twice: {setting_as_typed(key, value)}"
        )
    key_errors = (ConfigKeyError, ConfigAttributeError)
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, key_errors) and isinstance(cause.parent_node, Container):
            return _unknown_key(cause)
        cause = cause.__cause__ or cause.__context__
    text = str(error)
    if isinstance(error, InterpolationKeyError) and (source := re.search(r"'(.+?)'", text)):
        name = error.full_key
        return f"{name} takes its value from {source[1]!r}, which is missing; set one of them."
    if isinstance(error, OmegaConfBaseException) and error.full_key:
        text = f"{error.full_key}: {error.msg or text}"
    return re.sub(r"\s*\n\s*", "; ", text.strip())


def _unknown_key(error: ConfigKeyError | ConfigAttributeError) -> str:
    """Say that a key is no setting, with the likeliest hint at what was meant."""
    parent = error.parent_node
    name = str(error.full_key)
    allowed = [str(key) for key in parent] if isinstance(parent, DictConfig) else []
    prefix, dot, key = name.rpartition(".")
    hint = did_you_mean(key, allowed, f"{prefix}{dot}")
    optional = (*LINK_SETTINGS, "mbit_s") if ".links." in name else WanProfile.__struct_fields__
    if name.startswith("network.") and key in optional:
        return f"{name} is not in this network's file. To add it, type +{name}=VALUE."
    below: Any = OmegaConf.to_container(parent) if isinstance(parent, DictConfig) else {}
    meant = [path for path in flatten(below, f"{prefix}{dot}") if path.endswith(f".{key}")]
    meant = [path for path in meant if not path.startswith("hydra.")]
    if meant:
        hint = f" Did you mean {' or '.join(meant)}?"
    if key == "_target_":  # Hydra merges a mapping into the one that is there
        hint = f" For a class of your own: '~{prefix}' '+{prefix}={{_target_: your.Class, ...}}'."
    return f"{name} is not a setting; allowed: {', '.join(allowed)}.{hint}"
