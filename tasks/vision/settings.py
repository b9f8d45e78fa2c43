"""Settings of the picture models, which are checked before torch is imported."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.tasks.optimizer import OptimizerConfig, build_config

from . import networks
from .extra import require


@dataclass(frozen=True, slots=True)
class ViTConfig:
    """Sizes of a VisionTransformer (Dosovitskiy et al. 2021).

    Args:
        patch: pixels of a patch's side; divides the picture's.
        expansion: hidden features of a block's MLP, as a multiple of the width.
    """

    patch: int = 2
    width: int = 48
    depth: int = 3
    heads: int = 4
    expansion: int = 2

    def __post_init__(self) -> None:
        _positive(self, "vit")
        if self.width % self.heads:
            raise SettingError(
                f"vit.width {self.width} is not a multiple of vit.heads {self.heads}: each head "
                f"takes width/heads features; try width={self.heads * -(-self.width // self.heads)}"
            )

    def build(self, size: int, classes: int) -> Any:
        """The network: `[B, 3, size, size]` to `[B, classes]`."""
        self.check_size(size)
        return networks.vit(size, classes, **asdict(self))

    def check_size(self, size: int) -> None:
        """Raise ValueError for pictures that patches do not divide."""
        if size % self.patch:
            raise SettingError(
                f"vit.patch is {self.patch}, which does not divide task.data.size {size}: choose a "
                "divisor"
            )


@dataclass(frozen=True, slots=True)
class ResNetConfig:
    """Sizes of a ResNet (He et al. 2016) with BatchNorm, in its shape for small pictures: three
    stages after a 3x3 stem that keeps the resolution.

    Args:
        width: features of the first stage; the others have twice and four times as many.
        depth: basic blocks (two convolutions each) of a stage.
    """

    width: int = 16
    depth: int = 1

    def __post_init__(self) -> None:
        _positive(self, "resnet")

    def build(self, size: int, classes: int) -> Any:
        """The network, which takes any size of 4 or more."""
        return networks.resnet(classes, **asdict(self))


def _positive(config: ViTConfig | ResNetConfig, name: str) -> None:
    for field in config.__dataclass_fields__:
        value = getattr(config, field)
        if not isinstance(value, int) or value < 1:
            raise SettingError(f"{name}.{field} is {value!r}, allowed are integers >= 1")


ARCHITECTURES: dict[str, type[ViTConfig] | type[ResNetConfig]] = {
    "vit": ViTConfig,
    "resnet": ResNetConfig,
}


def network_config(
    architecture: str, size: int, fields: Mapping[str, Mapping[str, Any]]
) -> ViTConfig | ResNetConfig:
    """The settings of the chosen network; those of the other one are checked too.

    Args:
        fields: of each, by its name.

    Raises:
        ValueError: a setting is refused.
    """
    require("torchvision", "task.module")
    if architecture not in ARCHITECTURES:
        raise SettingError(
            f"task.module.architecture is {architecture!r}, allowed are {tuple(ARCHITECTURES)}"
        )
    configs = {
        name: build_config(kind, name, fields.get(name) or {})
        for name, kind in ARCHITECTURES.items()
    }
    chosen = configs[architecture]
    if isinstance(chosen, ViTConfig):
        chosen.check_size(size)
    return chosen


def check_module(settings: Mapping[str, Any]) -> None:
    """Of `task.module`. Raises the ValueError that the module would raise."""
    network_config(settings["architecture"], settings["size"], settings)
    build_config(OptimizerConfig, "optimizer", settings.get("optimizer") or {})
