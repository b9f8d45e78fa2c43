"""Makes a model of timm or transformers a tower of open_clip, which plain open_clip can rebuild.

Each tower gets a new linear projection to the common embedding. Published weights have none, so it
is trained even if the tower is locked.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.settings.reading import did_you_mean

from . import hub
from .towers import lock_text_encoder

# open_clip reads a text tower's width by its `model_type`, and knows only a few. Under this one it
# reads `hidden_size`, which all configurations have, and the model's class stays what it is.
ANY_TEXT_MODEL = "modernbert"
IMAGE_TOWERS = (
    "a model of timm by its name, hub name or folder, such as resnet18.a1_in1k or "
    "vit_small_patch14_dinov2.lvd142m"
)


class ImageTower:
    """A model of timm. Its classifier becomes the projection, after the model's own pooling.

    Args:
        image_size: None takes that of the published weights.

    Attributes:
        config: open_clip's `vision_cfg`.
        preprocess: the normalization and interpolation that the weights expect.
    """

    def __init__(self, name: str, image_size: Any = None) -> None:
        with hub.loading("image_tower", name, IMAGE_TOWERS):
            self._source, architecture, arguments, published = _timm_model(hub.located(name))
        self._name = name
        arguments.pop("num_classes", None)  # open_clip passes this one and the pooling itself
        pooling = arguments.pop("global_pool", None)
        size = image_size or published["input_size"][-1]
        if published.get("fixed_input_size"):  # timm then resizes the positional embeddings
            arguments = {**arguments, "img_size": size}
        self.config = {
            "timm_model_name": architecture,
            "timm_model_kwargs": arguments,
            "timm_pool": pooling,
            "timm_proj": None,
            "image_size": size,
        }
        self.preprocess = {key: published[key] for key in ("mean", "std", "interpolation")}

    def load(self, network: Any, config: Mapping[str, Any]) -> None:
        """Give the network's tower the published weights."""
        import timm

        options = {"num_classes": 0, "global_pool": config["timm_pool"] or None}
        options |= config["timm_model_kwargs"]
        with hub.loading("image_tower", self._name, IMAGE_TOWERS):
            published = hub.patiently(timm.create_model, self._source, pretrained=True, **options)
        network.visual.trunk.load_state_dict(published.state_dict(), strict=False)

    def lock(self, network: Any, unlocked_groups: int) -> None:
        """Freeze all but the projection and the last groups of layers."""
        tower = network.visual
        tower.lock(0)
        heads = tower.trunk.get_classifier()  # A distilled model has two, which it averages.
        for projection in (tower.head, *(heads if isinstance(heads, tuple) else [heads])):
            projection.requires_grad_(True)
        groups = [members for name, members in tower.layer_groups() if name != "proj"]
        groups = [group for group in groups if not all(weight.requires_grad for weight in group)]
        for group in groups[::-1][:unlocked_groups]:
            for weight in group:
                weight.requires_grad_(True)


class TextTower:
    """A model of transformers with its tokenizer. The mean over a caption's tokens is projected.

    Attributes:
        config: open_clip's `text_cfg`.
    """

    def __init__(self, name: str, context_length: int) -> None:
        from open_clip.hf_configs import arch_dict

        self._name = hub.located(name)
        self._published = hub.load_config("text_tower", name, {})
        if not hasattr(self._published, "vocab_size") or hasattr(self._published, "vision_config"):
            raise SettingError(
                f"text_tower is {name!r}, a {self._published.model_type} model; allowed: a model "
                "of text alone, such as sentence-transformers/all-MiniLM-L6-v2."
            )
        tokenizer = hub.load_tokenizer(name)
        fields: dict[str, Any] = {}
        tokenizer_options: dict[str, Any] = {}
        if self._published.model_type not in arch_dict:
            fields["model_type"] = ANY_TEXT_MODEL
        if tokenizer.pad_token is None:  # as GPT-2's
            tokenizer.pad_token = tokenizer_options["pad_token"] = tokenizer.eos_token
        fields["pad_token_id"] = tokenizer.pad_token_id  # by which open_clip masks the padding
        positions = getattr(self._published, "max_position_embeddings", None) or context_length
        self.config = {
            "hf_model_name": self._name,
            "hf_model_config": fields,
            "hf_pooler_type": "mean_pooler",
            "hf_proj_type": "linear",
            "hf_tokenizer_name": self._name,
            "tokenizer_kwargs": tokenizer_options,
            "context_length": min(context_length, positions),
        }
        self.preprocess: dict[str, Any] = {}

    def load(self, network: Any, config: Mapping[str, Any]) -> None:
        """Give the network's tower the published weights. Raises SettingError if any is missing."""
        from transformers import AutoModel

        tower = network.text.transformer
        is_encoder_decoder = self._published.is_encoder_decoder  # Its encoder becomes the tower.
        has_pooler = hasattr(tower, "pooler")  # Mean pooling skips it, and files may lack it.
        options = {"add_pooling_layer": False} if has_pooler else {}
        with _without_load_report():
            kind = AutoModel if is_encoder_decoder else type(tower)
            whole = hub.load_weights(kind, "text_tower", self._name, self._published, **options)
        published = whole.encoder if is_encoder_decoder else whole
        tower.load_state_dict(tower.state_dict() | published.state_dict())

    def lock(self, network: Any, unlocked_groups: int) -> None:
        """Freeze all but the projection and the last layers."""
        lock_text_encoder(network.text, 1 + unlocked_groups)


@contextmanager
def _without_load_report() -> Iterator[None]:
    """Hide transformers' table of the heads that a tower leaves out. Missing weights raise."""

    def should_log(record: logging.LogRecord) -> bool:
        return "LOAD REPORT" not in record.getMessage()

    modeling_log = logging.getLogger("transformers.modeling_utils")
    modeling_log.addFilter(should_log)
    try:
        yield
    finally:
        modeling_log.removeFilter(should_log)


def _timm_model(name: str) -> tuple[str, str, dict[str, Any], dict[str, Any]]:
    """Return what timm loads, the architecture, its arguments, and the `pretrained_cfg`."""
    import timm
    from timm.models._hub import load_model_config_from_hf, load_model_config_from_path

    if Path(name).is_dir():
        source = f"local-dir:{name}"
        read = load_model_config_from_path
    else:
        name = name.removeprefix("hf-hub:").removeprefix("timm/")
        source = f"hf-hub:{name}"
        read = load_model_config_from_hf
        if "/" not in name:
            return name, name, {}, _registered(name)
    try:
        published, architecture, arguments = hub.patiently(read, name)
    except KeyError:  # the config.json of another library
        architecture = ""
    if not timm.is_model(architecture):
        raise ValueError("it is no model of timm, and open_clip takes no other image towers")
    return source, architecture, arguments, _registered(architecture) | published


def _registered(name: str) -> dict[str, Any]:
    import timm

    try:
        published = timm.get_pretrained_cfg(name, allow_unregistered=False)
    except RuntimeError:
        near = did_you_mean(name, [*timm.list_models(), *timm.list_pretrained()], most=3)
        raise ValueError(f"timm has no such model.{near}".rstrip("?")) from None
    assert published is not None
    return dict(published.to_dict())
