"""Contrastive training of an image and a text encoder, with open_clip's models and losses."""

from __future__ import annotations

import copy
import functools
import inspect
import logging
import math
import re
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import xxhash
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from dd_lightning.algorithm.checks import check_number
from dd_lightning.errors import SettingError
from dd_lightning.settings.reading import did_you_mean
from dd_lightning.tasks.data.records import BadSample

from . import hub
from .base import ONLY_A_BOUND, Batch, PretrainingModule, Sums
from .blocks import parameters_on_meta
from .classifier import top_k_hits
from .published_towers import ImageTower, TextTower
from .retrieval import recalls
from .settings import (
    applying,
    check_fields,
    check_flag,
    require_packages,
)
from .towers import CONFIGS, LIBRARIES, TOWERS, Towers, copy_towers, freeze_unused_pooler

log = logging.getLogger(__name__)
LOSSES = ("clip", "siglip")
PROMPTS = {"simple": "SIMPLE_IMAGENET_TEMPLATES", "openai": "OPENAI_IMAGENET_TEMPLATES"}
MAX_LOGIT_SCALE = math.log(100)  # as in CLIP
SIGLIP_START = {"init_logit_scale": math.log(10), "init_logit_bias": -10.0}  # as in SigLIP
TOKENIZER_FIELDS = ("hf_tokenizer_name", "tokenizer_kwargs", "tokenizer_mode")  # of text_cfg
OF_TOKENIZER = ("hf_tokenizer_name", "tokenizer_kwargs", "hf_model_config", "context_length")
TIMM_ONLY = ("ratio", "re_prob", "re_count")  # fields of aug_cfg
NOT_WITH_TIMM = ("color_jitter_prob", "gray_scale_prob")
CHECKPOINTS = (".safetensors", ".bin", ".pth")  # what open_clip looks for in a folder
CONTEXT_LENGTH = 77  # open_clip's default
PRESETS = Path(__file__).with_name("open_clip_configs")  # ours, in open_clip's format


class CLIPModule(PretrainingModule):
    """Trains on `{"pixel_values": [B, 3, H, W], "input_ids": [B, L]}`. Each pair is contrasted with
    the batches of all ranks of its learner, but not with other learners'.

    Validation logs `val_loss` (within each batch) and recall at 1, 5 and 10 in both directions
    over all pairs. Batches with `labels` and `class_names` in place of `input_ids`
    give `zero_shot_accuracy`. An image with its caption counts as one token.

    Args:
        model: a name of `open_clip.list_models()`, "tiny", `hf-hub:NAME`, or an export's folder.
        pretrained: True for the weights in that folder or on the hub; for a model of open_clip's
            list one of its tags, such as "laion2b_s34b_b79k", or a file, or True for the weights
            that a tower of timm or transformers has there.
        loss: "clip" (softmax) or "siglip" (sigmoid).
        config: fields of its open_clip configuration that are to differ.
        prompts: for zero-shot accuracy: "simple" (7), or "openai" (the 80 of published figures).
        decay_positions: weight decay also on the positional embeddings, which open_clip exempts.
        pretrained_towers: those of "image" and "text" that take these weights.
        lock: the pretrained tower that is not trained, "image" or "text", or a list of both.
        unlocked_groups: so many of its last groups of layers are trained nevertheless.
        micro_batch_size: the towers take so many pairs at a time, and the loss the whole batch.
        aug_cfg: fields of open_clip's `AugmentationCfg`.
        image_tower, text_tower: a model of timm, or of transformers with its tokenizer, in place
            of that tower of `model`, by name or folder. Its new projection is always trained.
        training: arguments of `PretrainingModule`.
    """

    export_format = "open_clip"
    plan_caveat = ONLY_A_BOUND

    def __init__(
        self,
        model: str = "ViT-B-32",
        pretrained: bool | str = False,
        loss: str = "clip",
        config: Mapping[str, Any] | None = None,
        prompts: str = "simple",
        decay_positions: bool = True,
        pretrained_towers: Sequence[str] = TOWERS,
        lock: str | Sequence[str] | None = None,
        unlocked_groups: int = 0,
        micro_batch_size: int | None = None,
        aug_cfg: Mapping[str, Any] | None = None,
        image_tower: str | None = None,
        text_tower: str | None = None,
        **training: Any,
    ) -> None:
        require_packages("CLIPModule")
        super().__init__(**training)
        self.save_hyperparameters()
        import open_clip

        if loss not in LOSSES:
            raise SettingError(f"loss is {loss!r}; allowed: {', '.join(LOSSES)}.")
        if prompts not in PROMPTS:
            raise SettingError(f"prompts is {prompts!r}; allowed: {', '.join(PROMPTS)}.")
        self._prompts = prompts
        self._decays_positions = check_flag("decay_positions", decay_positions)
        self._loss = loss
        changes = config or {}
        # `_base_config` is that of `model` as published, and `self.config` the one that is built.
        self._name, self._base_config = _find(model)
        _check_config(self._base_config, changes)
        self._published = _published_towers(image_tower, text_tower, self._base_config, changes)
        self.config = _changed_config(self._base_config, self._published, changes)
        self._has_checkpoint = _has_checkpoint(self._name, pretrained)
        has_other_tokenizer = text_tower is not None
        if self._lacks_tokenizer(changes.get("text_cfg", {})):
            self.config["text_cfg"] = _with_own_tokenizer(self.config["text_cfg"])
            has_other_tokenizer = True
        has_default_towers = pretrained_towers in (TOWERS, [*TOWERS])
        if self._published and not self._has_checkpoint and has_default_towers:
            # Without a checkpoint, only the towers of timm or transformers have weights to load.
            pretrained_towers = list(self._published) if pretrained else TOWERS
        self._towers = Towers(pretrained_towers, lock, unlocked_groups, bool(pretrained))
        self._pretrained = _checked_weights(self._name, pretrained, self.config, self._towers)
        self._towers.check_config(changes)
        self._micro_batch_size = micro_batch_size
        if micro_batch_size is not None:
            self._micro_batch_size = int(check_number("micro_batch_size", micro_batch_size, 1))
        self.config |= self._implied_config(pretrained)
        allowed = "values as in open_clip's model_configs"
        with applying("config", config, allowed) if config else nullcontext():
            self._preprocess = self._check_model()
        self._aug_cfg = aug_cfg or {}
        self._check_augmentation()
        text = self.config["text_cfg"]
        length = self._context_length = text.get("context_length", CONTEXT_LENGTH)
        if not has_other_tokenizer:
            with hub.loading("model", model, "a model whose tokenizer can be read"):
                self.tokenizer = open_clip.get_tokenizer(self._name, context_length=length)
        else:
            self.tokenizer = open_clip.tokenizer.HFTokenizer(
                text["hf_tokenizer_name"], length, **text["tokenizer_kwargs"]
            )
        self.encode_caption: Callable[[str], tuple[Tensor, bool]] = functools.partial(
            _encode_caption, self.tokenizer, int(self.tokenizer([""], output_mask=True)[1].sum())
        )
        self._pairs: list[tuple[Tensor, ...]] = []  # of a validation: embeddings, and keys
        self._class_embeddings: Tensor | None = None

    def _lacks_tokenizer(self, changes: Mapping[str, Any]) -> bool:
        """Whether the text tower is a model of transformers, and the tokenizer is another model's.

        `hf_tokenizer_name` among the changes insists on the tokenizer of `model`.
        """
        text = self.config["text_cfg"]
        if not text.get("hf_model_name") or "hf_tokenizer_name" in changes:
            return False
        if text["hf_model_name"] != self._base_config["text_cfg"].get("hf_model_name"):
            return "hf_model_name" in changes
        # A checkpoint has learned the ids of the tokenizer that open_clip gives it.
        return not (text.get("hf_tokenizer_name") or self._has_checkpoint)

    def _implied_config(self, pretrained: bool | str) -> dict[str, Any]:
        """Return the fields that the loss, or the tag of the pretrained weights, calls for."""
        import open_clip

        fields: dict[str, Any] = {}
        if self._loss == "siglip" and self.config.get("init_logit_bias") is None:
            fields |= SIGLIP_START
        is_tag = isinstance(pretrained, str)
        if is_tag and open_clip.get_pretrained_cfg(self._name, pretrained).get("quick_gelu"):
            fields["quick_gelu"] = True
        return fields

    def _check_model(self) -> dict[str, Any]:
        """Build the network without memory, and return its settings for preprocessing."""
        import open_clip

        with parameters_on_meta():
            network = self.build(weights=False)
        if type(network) not in (open_clip.CLIP, open_clip.CustomTextCLIP):
            raise SettingError(
                f"model is {self._name!r}, a {type(network).__name__}; allowed: a contrastive "
                "model of images and text, such as ViT-B-32."
            )
        if not any(weight.requires_grad for weight in network.parameters() if weight.numel() > 1):
            raise SettingError(
                "lock names both towers, so nothing would be trained; lock one, or set "
                "unlocked_groups=1 to train their projections."
            )
        return dict(open_clip.get_model_preprocess_cfg(network))

    def _check_augmentation(self) -> None:
        """Refuse what open_clip would leave out in silence, or fail on in a loader process."""
        from open_clip import AugmentationCfg
        from PIL import Image

        aug_cfg = self._aug_cfg
        check_fields("aug_cfg", aug_cfg, inspect.signature(AugmentationCfg).parameters)
        unused: tuple[str, ...]
        if aug_cfg.get("use_timm"):
            unused = NOT_WITH_TIMM
        elif aug_cfg.get("color_jitter_prob"):
            unused = TIMM_ONLY
        else:
            unused = (*TIMM_ONLY, "color_jitter")
        if name := next((name for name in (*unused, "naflex") if aug_cfg.get(name)), None):
            raise SettingError(
                f"aug_cfg.{name} would have no effect; allowed: scale, gray_scale_prob, and "
                "color_jitter with color_jitter_prob; or use_timm with scale, color_jitter, "
                f"{', '.join(TIMM_ONLY)}."
            )
        if aug_cfg:
            allowed = "values as of open_clip's --aug-cfg; color_jitter has four numbers"
            with applying("aug_cfg", aug_cfg, allowed), torch.random.fork_rng([]):
                self.image_transform(train=True)(Image.new("RGB", (64, 64)))

    def image_transform(self, train: bool) -> Callable[[Any], Tensor]:
        """Return open_clip's preprocessing of a PIL image; for training with its augmentation."""
        from open_clip.transform import PreprocessCfg, image_transform_v2

        with warnings.catch_warnings():  # it also names the items that it has used
            warnings.filterwarnings("ignore", "Unused augmentation cfg items")
            return image_transform_v2(PreprocessCfg(**self._preprocess), train, dict(self._aug_cfg))

    def build(self, weights: bool) -> nn.Module:
        """Make the network. A tower's weights are random, `model`'s, or a published tower's."""
        towers = self._towers
        loaded = towers.pretrained if weights and self._pretrained else ()
        from_model = [tower for tower in loaded if tower not in self._published]
        loads_whole_checkpoint = self._has_checkpoint and len(from_model) == len(TOWERS)
        network = self._create(self.config, weights=weights, loads=loads_whole_checkpoint)
        if from_model and not loads_whole_checkpoint:
            self._load_towers(network, from_model)
        for tower, published in self._published.items():
            if tower in loaded:
                published.load(network, self.config[CONFIGS[tower]])
        for tower in towers.locked_towers:
            if tower in self._published:
                self._published[tower].lock(network, int(towers.unlocked_groups))
            else:
                towers.lock(network, tower)
        if "text" in self._published or self.config["text_cfg"].get("hf_model_config"):
            freeze_unused_pooler(network, self.config["text_cfg"])
        return network

    def _load_towers(self, network: nn.Module, towers: Sequence[str]) -> None:
        """Give some towers the weights of `model`'s checkpoint, or else those of their library."""
        others = (CONFIGS[name] for name in TOWERS if name not in towers)
        config = self.config | {name: self._base_config[name] for name in others}
        if self._has_checkpoint:  # which may have been trained with the other loss
            config["init_logit_bias"] = self._base_config.get("init_logit_bias")
        # A new projection may be locked too, so every learner must initialize it alike.
        with torch.random.fork_rng([]):
            torch.default_generator.manual_seed(0)
            if self._has_checkpoint:
                source = self._create(config, weights=True, loads=True)
            else:
                source = self._create(config, weights=True, loads=False, from_library=towers)
            copy_towers(source, network, towers)

    def _create(
        self,
        config: Mapping[str, Any],
        weights: bool,
        loads: bool,
        from_library: Sequence[str] = (),
    ) -> nn.Module:
        """Make open_clip's model.

        Args:
            weights: False builds the model on the meta device.
            loads: whether to load the checkpoint of the whole model.
            from_library: the towers that load their pretrained weights from timm or transformers.
        """
        import open_clip

        config = copy.deepcopy(dict(config))
        config.pop("custom_text", None)  # open_clip chooses the class by its own copy
        for tower, library in LIBRARIES.items():
            if config[CONFIGS[tower]].get(f"{library}_model_name"):
                config[CONFIGS[tower]][f"{library}_model_pretrained"] = tower in from_library

        image = self._published.get("image")

        def should_log(record: logging.LogRecord) -> bool:
            # open_clip warns of random weights, even if a checkpoint is about to replace them.
            return loads or record.levelno >= logging.ERROR

        factory_log = logging.getLogger("open_clip.factory")
        factory_log.addFilter(should_log)
        try:
            return open_clip.create_model(
                self._name,
                pretrained=self._pretrained if isinstance(self._pretrained, str) else None,
                load_weights=loads,
                require_pretrained=loads,
                pretrained_text=False,
                force_custom_text=bool(config["text_cfg"].get("hf_model_name")),
                force_preprocess_cfg=image and image.preprocess,
                device="cpu" if weights else "meta",
                output_dict=True,
                **config | {"nonscalar_logit_scale": True},  # FSDP2 cannot shard a scalar
            )
        finally:
            factory_log.removeFilter(should_log)

    def group_options(self, name: str, group: Mapping[str, Any]) -> dict[str, Any]:
        is_exempt = not self._decays_positions and name in self.model.no_weight_decay()
        return {"weight_decay": 0.0} if is_exempt else {}

    def _contrast(self, output: Mapping[str, Tensor], rank: int, ranks: int) -> Tensor:
        """Return the contrastive loss of this rank's pairs against the pairs of all `ranks`."""
        from open_clip.loss import ClipLoss, SigLipLoss

        if self._loss == "siglip":
            return SigLipLoss(rank=rank, world_size=ranks)(**output)
        loss = ClipLoss(local_loss=True, gather_with_grad=True, rank=rank, world_size=ranks)
        return loss(**output)

    def loss(self, batch: Batch) -> Tensor:
        if self._loss == "clip" and len(batch["input_ids"]) * self.trainer.world_size < 2:
            raise SettingError(
                "a batch has one pair, whose contrastive loss is always 0; raise "
                "task.data.batch_size."
            )
        self._towers.keep_statistics(self.model)
        output = self._embed(batch["pixel_values"], batch["input_ids"])
        return self._contrast(output, self.global_rank, self.trainer.world_size)

    def _embed(self, *inputs: Tensor) -> dict[str, Tensor]:
        """Run the model, in micro-batches if it has any.

        Only their embeddings are kept, and the backward pass computes one micro-batch at a time
        again. So the gradients are those of the whole batch, as with open_clip's `--accum-freq`.
        """
        size = self._micro_batch_size
        if size is None or size >= len(inputs[0]):
            return dict(self.model(*inputs))
        parts = []
        for micro_batch in zip(*(tensor.split(size) for tensor in inputs), strict=True):
            torch.clear_autocast_cache()  # or the parts' gradients would be summed in 16 bits
            parts.append(checkpoint(self.model, *micro_batch, use_reentrant=False))
        features = [
            name for name, value in parts[0].items() if "features" in name and value is not None
        ]
        return parts[-1] | {name: torch.cat([part[name] for part in parts]) for name in features}

    def on_train_start(self) -> None:
        super().on_train_start()
        if (batches := self.trainer.accumulate_grad_batches) > 1 and self.global_rank == 0:
            log.warning(
                "trainer.accumulate_grad_batches=%d contrasts each batch only with itself. For one "
                "large contrastive batch, multiply task.data.batch_size instead, and set "
                "task.module.micro_batch_size to what fits.",
                batches,
            )

    def on_train_batch_end(self, outputs: Any, batch: Batch, batch_index: int) -> None:
        super().on_train_batch_end(outputs, batch, batch_index)
        if self._loss == "clip":
            with torch.no_grad():
                self.model.logit_scale.clamp_(0, MAX_LOGIT_SCALE)

    def count_tokens(self, batch: Batch) -> int:
        return len(batch["pixel_values"])

    def example_forward(self, data: Mapping[str, Any]) -> int:
        pairs = int(data["batch_size"])
        size = self._preprocess["size"]
        sides = (size, size) if isinstance(size, int) else size
        ids = torch.zeros(pairs, self._context_length, dtype=torch.long)
        self._embed(torch.empty(pairs, 3, *sides), ids)
        if (self._micro_batch_size or pairs) < pairs:
            self.recomputations += 1
        return pairs

    def on_validation_epoch_start(self) -> None:
        super().on_validation_epoch_start()
        self._pairs = []
        self._class_embeddings = None

    def measure(self, batch: Batch) -> Sums:
        images = batch["pixel_values"]
        if "labels" in batch:
            image_features = self._embed(images)["image_features"]
            scores = image_features @ self._embed_classes(batch["class_names"])
            return top_k_hits("zero_shot_accuracy", scores, batch["labels"])
        output = self._embed(images, batch["input_ids"])
        embeddings = (output[name].float().cpu() for name in ("image_features", "text_features"))
        self._pairs.append((*embeddings, _keys(images), _keys(batch["input_ids"])))
        return {"val_loss": (self._contrast(output, 0, 1) * len(images), len(images))}

    def _embed_classes(self, classes: Iterable[Any]) -> Tensor:
        """Return the mean embedding of each class's name in open_clip's prompts, `[D, classes]`."""
        import open_clip

        if self._class_embeddings is None:
            self._class_embeddings = open_clip.build_zero_shot_classifier(
                self.model,
                self.tokenizer,
                _in_words(list(classes)),
                getattr(open_clip, PROMPTS[self._prompts]),
                device=self.device,
            )
        return self._class_embeddings

    def summarize(self, means: dict[str, float]) -> dict[str, float]:
        batches = [batch for pairs in self.from_all_ranks(self._pairs) for batch in pairs]
        self._pairs = []
        if not batches:
            return means
        embeddings_and_keys = map(torch.cat, zip(*batches, strict=True))
        return means | recalls(*embeddings_and_keys)

    def weights_meaning(self) -> dict[str, Any]:
        """Return the configuration, which names the tokenizer and must be equal at all learners."""
        config = {"quick_gelu": False} | self.config
        return {f"config.{name}": value for name, value in config.items()}

    def export_open_clip(self, folder: Path) -> None:
        """Write what `open_clip.create_model_and_transforms(f"local-dir:{folder}")` loads."""
        from open_clip.push_to_hf_hub import save_for_hf

        config: dict[str, Any] = copy.deepcopy(self.config) | {"nonscalar_logit_scale": True}
        source = config["text_cfg"].get("hf_model_name")
        if source and Path(source).is_dir():  # open_clip reads the tower's config.json from there
            config["text_cfg"]["hf_model_name"] = str(Path(source).absolute())
        save_for_hf(self.model, self.tokenizer, config, folder, safe_serialization=True)


def _find(model: str) -> tuple[str, dict[str, Any]]:
    """Return open_clip's name for a model, and its configuration. Raises ValueError."""
    import open_clip

    name = hub.located(model)
    if (PRESETS / name).parent == PRESETS and (PRESETS / name).is_dir():
        name = f"local-dir:{PRESETS / name}"
    elif name not in open_clip.list_models() and Path(name).is_dir():
        name = f"local-dir:{name}"
    allowed = "a name of open_clip.list_models(), tiny, hf-hub:NAME, the folder of an export"
    with hub.loading("model", model, allowed):
        config = open_clip.get_model_config(name)
    if config is None:
        near = did_you_mean(model, open_clip.list_models(), most=3)
        raise SettingError(f"model is {model!r}; allowed: {allowed}.{near}")
    return name, config


def _published_towers(
    image: str | None, text: str | None, own: Mapping[str, Any], fields: Mapping[str, Any]
) -> dict[str, ImageTower | TextTower]:
    """Return the towers that replace those of the model with the configuration `own`."""
    towers: dict[str, ImageTower | TextTower] = {}
    if image is not None:
        towers["image"] = ImageTower(image, fields.get("vision_cfg", {}).get("image_size"))
    if text is not None:
        towers["text"] = TextTower(text, own["text_cfg"].get("context_length", CONTEXT_LENGTH))
    return towers


def _changed_config(
    base: Mapping[str, Any],
    published: Mapping[str, ImageTower | TextTower],
    changes: Mapping[str, Any],
) -> dict[str, Any]:
    """Return a copy of a model's configuration with the published towers and the user's changes."""
    config = copy.deepcopy(dict(base))
    for tower, replacement in published.items():
        config[CONFIGS[tower]] = replacement.config
    text = dict(changes.get("text_cfg", {}))
    if text.get("hf_tokenizer_name", "") is None:  # null keeps the tokenizer of `model`
        del text["hf_tokenizer_name"]
    _check_same_tokenizer(config["text_cfg"], text)
    for name, value in {**changes, "text_cfg": text}.items():
        is_section = isinstance(value, Mapping)
        config[name] = {**config.get(name, {}), **value} if is_section else value
    return config


def _with_own_tokenizer(text: Mapping[str, Any]) -> dict[str, Any]:
    """Return a `text_cfg` with the tokenizer and the padding of the model that it names."""
    length = text.get("context_length", CONTEXT_LENGTH)
    own: dict[str, Any] = TextTower(text["hf_model_name"], length).config
    own["hf_model_config"] |= text.get("hf_model_config") or {}
    others = {name: value for name, value in text.items() if name not in TOKENIZER_FIELDS}
    return others | {name: own[name] for name in OF_TOKENIZER}


def _is_hub_or_folder(name: str) -> bool:
    """Return whether a model is named `hf-hub:...` or `local-dir:...`."""
    return ":" in name


def _has_checkpoint(name: str, pretrained: bool | str) -> bool:
    """Whether the weights of a whole model are named, and not only those of single towers."""
    if name.startswith("local-dir:"):
        folder = Path(name.removeprefix("local-dir:"))
        return any(file.suffix in CHECKPOINTS for file in folder.iterdir())
    return _is_hub_or_folder(name) or isinstance(pretrained, str)


def _in_words(classes: list[str]) -> list[str]:
    """Turn class folders' names into words for a prompt, translating WordNet ids like n01440764."""
    words: dict[str, str] = {}
    if any(re.fullmatch(r"n\d{8}", name) for name in classes):
        from open_clip import IMAGENET_CLASSNAMES
        from timm.data import ImageNetInfo

        lemmas: Any = ImageNetInfo("imagenet-22k").label_descriptions(as_dict=True)
        words = {name: text.partition(",")[0] for name, text in lemmas.items()}
        words.update(zip(ImageNetInfo().label_names(), IMAGENET_CLASSNAMES, strict=True))
    return [words.get(name, name.replace("_", " ")) for name in classes]


def _check_config(own: Mapping[str, Any], fields: Mapping[str, Any]) -> None:
    """Raise ValueError for a field that open_clip does not know."""
    from open_clip import CLIP, CLIPTextCfg, CLIPVisionCfg

    check_fields("config", fields, {**own, **inspect.signature(CLIP).parameters})
    for name, kind in (("vision_cfg", CLIPVisionCfg), ("text_cfg", CLIPTextCfg)):
        check_fields(f"config.{name}", fields.get(name, {}), inspect.signature(kind).parameters)


def _check_same_tokenizer(own: Mapping[str, Any], fields: Mapping[str, Any]) -> None:
    """Raise ValueError where the export would name another tokenizer than training has used."""
    for name in TOKENIZER_FIELDS:
        if name in fields and fields[name] != own.get(name):
            raise SettingError(
                f"config.text_cfg.{name} is set, but open_clip takes the tokenizer from the model. "
                "For a text tower of transformers with its tokenizer, set text_tower=NAME."
            )


def _checked_weights(
    name: str, pretrained: bool | str, config: Mapping[str, Any], towers: Towers
) -> bool | str:
    """Return `pretrained`. Raises ValueError if the model has no such weights."""
    import open_clip

    if pretrained is False:
        return False
    are_published = all(
        config[CONFIGS[tower]].get(f"{LIBRARIES[tower]}_model_name") for tower in towers.pretrained
    )
    if pretrained is True and (are_published or _has_checkpoint(name, pretrained)):
        return True
    if name.startswith(f"local-dir:{PRESETS}"):
        allowed = "false, since a preset has no weights"
    elif _is_hub_or_folder(name) and _has_checkpoint(name, pretrained):
        allowed = "true, false"
    elif _is_hub_or_folder(name):
        allowed = "false, since its folder has no weights; true only if all pretrained_towers are "
        allowed += "models of timm or transformers"
    else:
        tags = open_clip.list_pretrained_tags_by_model(name)
        if pretrained in tags or Path(hub.located(pretrained)).is_file():
            return hub.located(pretrained)
        allowed = ", ".join(["false", "a file", *tags])
        allowed += "; true only if all pretrained_towers are models of timm or transformers"
    raise SettingError(f"pretrained is {pretrained!r}; allowed for this model: {allowed}.")


def _encode_caption(tokenizer: Any, special: int, text: str) -> tuple[Tensor, bool]:
    """Return the ids of a caption, padded to the context length, and whether it was cut.

    Raises:
        BadSample: it has only the `special` tokens that an empty text has too.
    """
    ids, mask = tokenizer([text], output_mask=True)
    if mask.sum() <= special and not mask.all():
        raise BadSample("caption without tokens", repr(text[:40]))
    if not mask.all():
        return ids[0], False
    _, longer = tokenizer([text], context_length=ids.shape[1] + 1, output_mask=True)
    return ids[0], bool(longer.all())


def _keys(rows: Tensor) -> Tensor:
    """Return a hash of each row, by which equal images and equal captions are known."""
    flat = rows.flatten(1).cpu().contiguous().view(torch.uint8).numpy()
    return torch.tensor([xxhash.xxh3_64_intdigest(row.data) >> 1 for row in flat])
