"""Settings of the models for pictures with text, which are checked before torch is imported."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from dd_lightning.errors import SettingError
from dd_lightning.tasks.optimizer import OptimizerConfig, build_config
from dd_lightning.tasks.text.settings import GPTConfig
from dd_lightning.tasks.vision.extra import require
from dd_lightning.tasks.vision.settings import ViTConfig

OBJECTIVES = ("contrastive", "caption", "both")
VIT = {"patch": 8, "width": 64, "depth": 3}  # what is not given; smaller than the networks' own
GPT = {"width": 64, "depth": 2}
OURS = ("vocabulary", "max_length")  # of a GPTConfig: the data's


@dataclass(frozen=True, slots=True)
class ContrastConfig:
    """Args:
    width: features that pictures and texts share, E.
    temperature: of the softmax at the start; learnt.
    min_temperature: where it stops falling.
    """

    width: int = 64
    temperature: float = 0.35
    min_temperature: float = 0.3

    def __post_init__(self) -> None:
        if not isinstance(self.width, int) or self.width < 1:
            raise SettingError(f"contrast.width is {self.width!r}, allowed are integers >= 1")
        if not 0 < self.min_temperature <= self.temperature <= 1:
            raise SettingError(
                f"contrast.temperature is {self.temperature!r}, allowed is "
                f"0 < min_temperature <= temperature <= 1 (min_temperature {self.min_temperature})"
            )


class Configs(NamedTuple):
    """Of the networks and the optimizer. `captioner`: its sequences begin with the picture."""

    vit: ViTConfig
    text: GPTConfig
    captioner: GPTConfig
    contrast: ContrastConfig
    optimizer: OptimizerConfig


def read_configs(settings: Mapping[str, Any]) -> Configs:
    """Of `task.module`, whatever its objective uses of them.

    Raises:
        ValueError: a setting is refused.
    """
    require("torchvision", "task.module")
    objective, size = settings["objective"], settings["size"]
    if objective not in OBJECTIVES:
        raise SettingError(f"task.module.objective is {objective!r}, allowed are {OBJECTIVES}")
    gpt = {**GPT, **(settings.get("gpt") or {})}
    if given := sorted(set(gpt) & set(OURS)):
        raise SettingError(f"gpt.{given[0]} is the data's: set task.data.vocabulary, text_length")
    vit = build_config(ViTConfig, "vit", {**VIT, **(settings.get("vit") or {})})
    vit.check_size(size)
    gpt["vocabulary"], length = settings["vocabulary"], settings["text_length"]
    picture = 1 + (size // vit.patch) ** 2  # its tokens
    return Configs(
        vit,
        build_config(GPTConfig, "gpt", {**gpt, "max_length": length}),
        build_config(GPTConfig, "gpt", {**gpt, "max_length": picture + length}),
        build_config(ContrastConfig, "contrast", settings.get("contrast") or {}),
        build_config(OptimizerConfig, "optimizer", settings.get("optimizer") or {}),
    )


def check_module(settings: Mapping[str, Any]) -> None:
    """Of `task.module`. Raises the ValueError that the module would raise."""
    read_configs(settings)
