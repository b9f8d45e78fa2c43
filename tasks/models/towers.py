"""The two towers of a CLIP: which begin with pretrained weights, and which are locked."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

from dd_lightning.algorithm.checks import check_number
from dd_lightning.algorithm.structure import blocks_of
from dd_lightning.errors import SettingError

TOWERS = ("image", "text")
CONFIGS = {"image": "vision_cfg", "text": "text_cfg"}
LIBRARIES = {"image": "timm", "text": "hf"}  # as open_clip's fields name them


@dataclass(frozen=True)
class Towers:
    """Holds `CLIPModule`'s settings for its towers. Raises SettingError for wrong ones."""

    pretrained: Sequence[str]
    locked: str | Sequence[str] | None
    unlocked_groups: int
    has_weights: bool

    def __post_init__(self) -> None:
        towers = self.pretrained
        allowed = (["image"], ["text"], [*TOWERS])
        if not isinstance(towers, Sequence) or sorted(towers, key=str) not in allowed:
            raise SettingError(
                f"pretrained_towers is {towers!r}; allowed: [image], [text], [image,text]."
            )
        if len(towers) == 1 and not self.has_weights:
            raise SettingError(
                f"pretrained_towers is {list(towers)}, but pretrained is false; name its weights."
            )
        if not all(self.has_weights and tower in towers for tower in self.locked_towers):
            raise SettingError(
                f"lock is {self.locked!r}; allowed: null, or a tower (image, text) that is "
                "pretrained, or [image,text]. Set pretrained, and name the tower in "
                "pretrained_towers."
            )
        if check_number("unlocked_groups", self.unlocked_groups, 0) and not self.locked_towers:
            raise SettingError("unlocked_groups is set, but no tower is locked; set lock too.")

    @property
    def locked_towers(self) -> tuple[Any, ...]:
        """The names of the locked towers."""
        if isinstance(self.locked, Sequence) and not isinstance(self.locked, str):
            return tuple(self.locked)
        return () if self.locked is None else (self.locked,)

    def check_config(self, fields: Mapping[str, Any]) -> None:
        """Refuse open_clip's own switch for pretrained weights, where the tower would be random."""
        for tower, library in LIBRARIES.items():
            switch = f"{library}_model_pretrained"
            is_random = not (self.has_weights and tower in self.pretrained)
            if is_random and fields.get(CONFIGS[tower], {}).get(switch):
                raise SettingError(
                    f"config.{CONFIGS[tower]}.{switch} is true, but would have no effect. Set "
                    f"pretrained=true and pretrained_towers=[{tower}] instead, and name the model "
                    f"as {tower}_tower."
                )

    def lock(self, network: Any, tower: str) -> None:
        """Freeze a tower. Frozen weights are in no fragment, so they never travel."""
        from open_clip.hf_model import HFTextEncoder

        if tower == "text" and isinstance(getattr(network, "text", None), HFTextEncoder):
            lock_text_encoder(network.text, int(self.unlocked_groups))
        else:
            getattr(network, f"lock_{tower}_tower")(int(self.unlocked_groups))

    def keep_statistics(self, network: nn.Module) -> None:
        """Keep locked BatchNorm layers from updating their statistics, which would then travel."""
        if "image" not in self.locked_towers:
            return
        for layer in network.modules():
            is_batch_norm = isinstance(layer, nn.modules.batchnorm._BatchNorm)
            if is_batch_norm and not layer.weight.requires_grad:
                layer.eval()


def copy_towers(source: nn.Module, network: nn.Module, towers: Sequence[str]) -> None:
    """Give these towers of the network the weights that they have in `source`."""
    weights = {
        name: value
        for name, value in source.state_dict().items()
        if not name.startswith("logit_")
        and ("image" if name.startswith("visual.") else "text") in towers
    }
    network.load_state_dict(weights, strict=False)


def lock_text_encoder(tower: Any, unlocked_groups: int) -> None:
    """Freeze a text tower of transformers but for its last groups, the projection first.

    open_clip's own `lock` finds the layers only in the architectures that it lists.
    """
    # The types differ for an architecture that open_clip does not list: see `ANY_TEXT_MODEL`.
    if type(tower.transformer.config).model_type == tower.config.model_type:
        groups = [members for _, members in tower.layer_groups()]
    else:
        groups = [[block] for block in (*blocks_of(tower.transformer), tower.proj)]
    tower.requires_grad_(False)
    for group in groups[::-1][:unlocked_groups]:
        for layer in group:
            layer.requires_grad_(True)


def freeze_unused_pooler(network: Any, text_config: Mapping[str, Any]) -> None:
    """Freeze a pooler of transformers that no caption passes, since DDP would wait for it."""
    encoder = getattr(getattr(network, "text", None), "transformer", None)
    pooler = getattr(encoder, "pooler", None)
    if pooler is not None and text_config.get("hf_pooler_type") != "cls_pooler":
        for weight in pooler.parameters():
            nn.init.zeros_(weight.requires_grad_(False))  # It must be the same in all learners.
