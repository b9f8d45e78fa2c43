"""Settings of the text models, which are checked before torch is imported."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.tasks.optimizer import OptimizerConfig, build_config

POSITIONS = ("rope", "learned")


@dataclass(frozen=True, slots=True)
class GPTConfig:
    """Sizes and options of a `GPT`.

    Args:
        max_length: longest sequence it accepts, in tokens.
        positions: "rope" rotates queries and keys (Su et al. 2021); "learned" adds an embedding.
        tie_embeddings: input embedding and output projection share one tensor.
        dropout: probability on attention, MLP and embedding; 0 keeps a run free of random draws.
    """

    vocabulary: int = 256
    max_length: int = 128
    width: int = 128
    depth: int = 4
    heads: int = 4
    positions: str = "rope"
    tie_embeddings: bool = True
    dropout: float = 0.0

    def __post_init__(self) -> None:
        for name in ("vocabulary", "max_length", "width", "depth", "heads"):
            value = getattr(self, name)
            if not isinstance(value, int) or value < 1:
                raise SettingError(f"gpt.{name} is {value!r}, allowed are integers >= 1")
        if self.width % self.heads:
            raise SettingError(
                f"gpt.width {self.width} is not a multiple of gpt.heads {self.heads}: each head "
                f"takes width/heads features; try width={self.heads * -(-self.width // self.heads)}"
            )
        if self.positions not in POSITIONS:
            raise SettingError(f"gpt.positions is {self.positions!r}, allowed are {POSITIONS}")
        if self.positions == "rope" and (self.width // self.heads) % 2:
            raise SettingError(
                f"gpt.positions=rope rotates pairs of features, but a head has "
                f"{self.width // self.heads} (width {self.width} / heads {self.heads}): make it "
                "even, or use positions=learned"
            )
        if not 0.0 <= self.dropout < 1.0:
            raise SettingError(f"gpt.dropout is {self.dropout!r}, allowed is 0 <= dropout < 1")


@dataclass(frozen=True, slots=True)
class MoEConfig:
    """Experts of each block.

    Args:
        experts: MLPs of a block, E.
        top_k: experts that a token passes through.
        expansion: hidden features of an expert, as a multiple of the width. With 4 / `top_k` a
            token costs what it does in the dense GPT.
        balance: weight of the load-balancing loss in the training loss.
    """

    experts: int = 4
    top_k: int = 2
    expansion: int = 2
    balance: float = 0.01

    def __post_init__(self) -> None:
        for name in ("experts", "top_k", "expansion"):
            value = getattr(self, name)
            if not isinstance(value, int) or value < 1:
                raise SettingError(f"moe.{name} is {value!r}, allowed are integers >= 1")
        if self.experts < 2:
            raise SettingError(
                "moe.experts is 1, allowed are integers >= 2; for one expert, the dense GPT, use "
                "task=text"
            )
        if self.top_k > self.experts:
            raise SettingError(
                f"moe.top_k is {self.top_k}, allowed are 1..moe.experts = 1..{self.experts}"
            )
        if self.balance < 0:
            raise SettingError(f"moe.balance is {self.balance!r}, allowed is balance >= 0")


def check_module(settings: Mapping[str, Any]) -> None:
    """Of `task.module`. Raises the ValueError that the module would raise."""
    for name, kind in (("gpt", GPTConfig), ("moe", MoEConfig), ("optimizer", OptimizerConfig)):
        build_config(kind, name, settings.get(name) or {})
