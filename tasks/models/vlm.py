"""A vision-language model: an image's patches become tokens in a language model's input, which
then predicts a caption or answers. It is transformers' LLaVA, made of two models by name.

Shapes: B samples, C tokens of a caption, L tokens of a whole sequence.
"""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from dd_lightning.algorithm.checks import check_number
from dd_lightning.errors import SettingError
from dd_lightning.records.quality import SWAPPED
from dd_lightning.tasks.data.records import BadSample

from . import hub
from .base import Batch, PretrainingModule, Sums
from .causal_lm import balancing_weight, check_length, with_perplexity
from .chat import IMAGE_TOKEN, JOIN_PARTS, ConversationEncoder, chat_template_of
from .head_loss import IGNORED, HeadLoss, Prediction
from .lora import checked_lora, merged, with_adapters
from .pixels import as_picture, resized_weights, with_image_size
from .settings import check_fields, check_flag, require_packages

VISION_PRESETS: dict[str, dict[str, Any]] = {
    "tiny": {
        "model_type": "siglip_vision_model",
        "image_size": 32,
        "patch_size": 8,
        "hidden_size": 64,
        "intermediate_size": 128,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
    },
    "siglip_b16": {"model_type": "siglip_vision_model"},  # the defaults: ViT-B/16 at 224 pixels
}
# by type of image encoder: whether its first token is a class token, which is dropped
HAS_CLASS_TOKEN = {
    "siglip_vision_model": False,
    "clip_vision_model": True,
    "dinov2": True,
    "vit": True,
}
# Weights of these encoders that no patch passes. They are frozen, since DDP waits for a gradient
# of all others.
UNUSED = ("post_layernorm.", "layernorm.", "pooler.", "embeddings.mask_token")
PARTS = ("vision", "language")
PREFIXES = {  # of each part's weights
    "vision": ("model.vision_tower.",),
    "projector": ("model.multi_modal_projector.",),
    "language": ("model.language_model.", "lm_head."),
}
PEFT_PREFIX = "base_model.model."  # before those, under LoRA
PRETRAINED_LR = 5e-5  # nanoVLM's rate for its encoder and its language model
CONVERSATION_LENGTH = 2048
SHORT_ANSWER = 16  # tokens on average; longer answers are rarely right word for word
MOST_GENERATED = 48  # tokens of an example
LOGIT_FACTORS = ("logit_scale", "logits_scaling", "lm_head_multiplier")  # that LLaVA ignores


class VLMModule(PretrainingModule):
    """Trains on `{"pixel_values": [B, 3, H, W], "input_ids": [B, C]}`, the captions as
    `encode_caption` makes them. A batch with `labels` has conversations, as `encode_conversation`
    makes them, padded at the end, and all their images in order, if any. Plain text in `text_ids`
    is trained on in the same step; the loss is the mean over the tokens of both.

    Validation logs `val_loss` (nats a token of the captions or answers), `perplexity`,
    `token_accuracy`, and `caption_accuracy`: the share that greedy decoding would write exactly.
    Of conversations with short answers, that share is also `answer_accuracy`. Each accuracy is
    logged again as `NAME_swapped`, for which every sample gets another one's image.

    Args:
        vision: a SigLIP, CLIP, DINOv2 or ViT by hub name or folder, or one of `VISION_PRESETS`.
        language: a causal language model, as `CausalLMModule` takes it. The folder of an export is
            named as both.
        pretrained: whether to load the weights of `vision` and `language`. Presets have none.
        tokenizer, config, chat_template: the language model's settings, as in `CausalLMModule`.
        caption_length: the most tokens of a caption, including its end token. The rest is cut.
        freeze: pretrained parts that are not trained: "vision", "language".
        conversation_length: tokens of a conversation with its images; longer ones are cut. None:
            2,048, or the model's positions if they are fewer.
        part_lr: the peak rate of "vision", "projector" and "language". "auto" is the optimizer's,
            but at most 5e-5 for a pretrained part. A part that is not named has the optimizer's.
        image_size: the side of an image in pixels. None: that of the encoder's preprocessing.
        lora: fields of peft's `LoraConfig`. The language model is then trained only through
            adapters, whose "auto" rate is the optimizer's.
        training: arguments of `PretrainingModule`.
    """

    export_format = "hf"
    plan_caveat = (
        "A sample counts as one image with a text of task.module.caption_length tokens. Set that "
        "to your texts' length, also for conversations."
    )

    def __init__(
        self,
        vision: str = "tiny",
        language: str = "tiny",
        pretrained: bool = False,
        tokenizer: str | None = None,
        config: Mapping[str, Any] | None = None,
        caption_length: int = 64,
        freeze: Sequence[str] = (),
        conversation_length: int | None = None,
        chat_template: str | None = None,
        part_lr: Mapping[str, float | str] | None = None,
        image_size: int | None = None,
        lora: Mapping[str, Any] | None = None,
        **training: Any,
    ) -> None:
        require_packages("VLMModule")
        super().__init__(**training)
        self.save_hyperparameters()
        self._sources = _sources(vision, language, check_flag("pretrained", pretrained), freeze)
        self._frozen = tuple(freeze)
        self._lora = None if lora is None else checked_lora(lora, "language" in self._sources)
        self._is_whole = vision == language and vision not in VISION_PRESETS
        if self._is_whole:
            self.config, self.processor = _llava(vision, tokenizer, config, image_size)
            self.tokenizer = self.processor.tokenizer
        else:
            self._text_config, self.tokenizer = hub.language_model(
                "language", language, "language" in self._sources, tokenizer, config or {}
            )
            self._vision_config, images = _image_encoder(vision)  # as its weights need it
            vision_config, images = with_image_size(self._vision_config, images, image_size)
            self.processor = _processor(vision_config, images, self.tokenizer)
            text = _with_llava_head(language, self._text_config, "language" in self._sources)
            self.config = _llava_config(vision_config, text, self.processor)
        if _has_experts(self.config.text_config):
            raise SettingError(
                f"language is {language!r}, a mixture of experts, which LLaVA does not balance; "
                "allowed: a dense model, such as Llama 3, SmolLM2 or GPT-2."
            )
        self._prefix = _image_prefix(self.processor)
        self.vocab_size: int = self.config.text_config.vocab_size
        length = self._caption_length = int(check_number("caption_length", caption_length, 2))
        check_length(self.config, len(self._prefix) + length, "task.module.caption_length")
        self.encode_caption: Callable[[str], tuple[Tensor, bool]] = functools.partial(
            _encode_caption, self.tokenizer, self.config.image_token_id, length
        )
        self.encode_conversation = self._conversation_encoder(chat_template, conversation_length)
        adapted = () if lora is None else ("language",)
        fine_tuned = [part for part in self._sources if part not in adapted]
        self._rates = _rates(part_lr or {}, self.optimizer_config.lr, fine_tuned)
        self._head_loss = HeadLoss()
        self._earlier_images: list[Tensor] = []  # of a validation

    def _conversation_encoder(self, file: str | None, length: int | None) -> ConversationEncoder:
        """Make the encoder, and give the processor that is exported the same template."""
        if length is None:
            positions = getattr(self.config.text_config, "max_position_embeddings", None)
            length = min(CONVERSATION_LENGTH, positions or CONVERSATION_LENGTH)
        length = int(check_number("conversation_length", length, 2))
        check_length(self.config, length, "task.module.conversation_length")
        tokenizer = self.processor.tokenizer
        tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token  # for batches of prompts
        template = chat_template_of(tokenizer, file).removeprefix(JOIN_PARTS)
        self.processor.chat_template = tokenizer.chat_template = JOIN_PARTS + template
        image_tokens = self._prefix.count(self.config.image_token_id)
        return ConversationEncoder(tokenizer, template, image_tokens, length)

    def group_options(self, name: str, group: Mapping[str, Any]) -> dict[str, Any]:
        name = name.removeprefix(PEFT_PREFIX)
        for part, rate in self._rates.items():
            if name.startswith(PREFIXES[part]):  # Muon's rate changes by the same factor
                return {"lr": group["lr"] * (rate / self.optimizer_config.lr)}
        return {}

    def image_transform(self, train: bool) -> Callable[[Any], Tensor]:
        """Return the exported image processor as a function from a PIL image to `pixel_values`."""
        return functools.partial(_pixel_values, self.processor.image_processor)

    def build(self, weights: bool) -> nn.Module:
        from transformers import AutoModelForImageTextToText as Auto

        config = copy.deepcopy(self.config)
        sources = self._sources if weights else {}
        if self._is_whole and sources:
            network = hub.load_weights(Auto, "vision", sources["vision"], config)
        else:
            network = Auto.from_config(config, dtype=torch.get_default_dtype())
            self._load_parts(network, sources)
        network.generation_config.eos_token_id = self.tokenizer.eos_token_id
        self.encode_conversation.stop_after_answers(network.generation_config)
        tower = network.model.vision_tower
        decoder = network.model.language_model
        if self._lora is not None:
            others = (*PREFIXES["vision"], *PREFIXES["projector"])
            network = with_adapters(network, self._lora, others, whole=["multi_modal_projector"])
        for name, weight in tower.named_parameters():
            name = name.removeprefix("vision_model.")  # transformers 5.0 has this further level
            weight.requires_grad_("vision" not in self._frozen and not name.startswith(UNUSED))
            if name.startswith("pooler."):
                nn.init.zeros_(weight)  # frozen weights must be the same in all learners
        if "language" in self._frozen and self._lora is None:
            decoder.requires_grad_(False)
            network.lm_head.requires_grad_(False)
        return network

    def _load_parts(self, network: Any, sources: Mapping[str, str]) -> None:
        from transformers import AutoModel, AutoModelForCausalLM

        if name := sources.get("vision"):
            config = copy.deepcopy(self._vision_config)
            options = {"add_pooling_layer": False} if config.model_type == "vit" else {}
            encoder = hub.load_weights(AutoModel, "vision", name, config, **options)
            tower = network.model.vision_tower
            _copy(resized_weights(encoder, tower), tower)
        if name := sources.get("language"):
            config = copy.deepcopy(self._text_config)
            language = hub.load_weights(AutoModelForCausalLM, "language", name, config)
            _copy(language.base_model.state_dict(), network.model.language_model)
            _copy(language.get_output_embeddings().state_dict(), network.lm_head)

    def _sequences(self, batch: Batch) -> tuple[Tensor, Tensor, Tensor]:
        """Return a batch's ids, the labels of their last positions, and its images."""
        ids = batch["input_ids"]
        labels = batch.get("labels")
        images = batch.get("pixel_values")
        if labels is None:
            labels = nn.functional.pad(ids, (1, 0), value=IGNORED)  # from the image's last token
            prefix = ids.new_tensor(self._prefix).expand(len(ids), -1)
            return torch.cat([prefix, ids.clamp(min=0)], dim=1), labels, batch["pixel_values"]
        return self._with_blank_image(ids, labels) if images is None else (ids, labels, images)

    def _predict(self, batch: Batch, mistakes: list[Tensor] | None = None) -> Prediction:
        # padding needs no mask: it comes last, and attention is causal
        ids, labels, images = self._sequences(batch)
        inputs = {"input_ids": ids, "pixel_values": images}
        return self._head_loss(self.model, labels, 0.0, "labels" in batch, mistakes, **inputs)

    def _with_blank_image(self, ids_BL: Tensor, labels_BL: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Add a row with an image and no label. Under DDP and FSDP2 the other ranks would wait
        forever for a rank that leaves out the image encoder."""
        from PIL import Image

        padding = (0, max(0, len(self._prefix) - ids_BL.shape[1]), 0, 1)
        ids_BL = nn.functional.pad(ids_BL, padding)
        ids_BL[-1, : len(self._prefix)] = ids_BL.new_tensor(self._prefix)
        image = self.image_transform(train=False)(Image.new("RGB", (64, 64), "gray"))
        labels_BL = nn.functional.pad(labels_BL, padding, value=IGNORED)
        return ids_BL, labels_BL, image[None].to(ids_BL.device)

    def _predict_text(self, ids_BL: Tensor) -> Prediction:
        check_length(self.config, ids_BL.shape[1], "the length of the plain text's sequences")
        return self._head_loss(self.model, ids_BL, input_ids=ids_BL)

    def loss(self, batch: Batch) -> Tensor:
        total, count, *_ = self._predict(batch)
        if (text := batch.get("text_ids")) is not None:
            on_text = self._predict_text(text)
            total = total + on_text.total
            count = count + on_text.tokens
        return total / count.clamp(min=1)

    def on_validation_epoch_start(self) -> None:
        super().on_validation_epoch_start()
        self._earlier_images = []

    def measure(self, batch: Batch) -> Sums:
        if "input_ids" not in batch:
            on_text = self._predict_text(batch["text_ids"])
            return {"validation_loss_text": (on_text.total, on_text.tokens)}
        sums = self._scores(batch)
        swapped = self._scores(self._with_other_images(batch))
        if "labels" in batch:
            sums["answer_tokens"] = (torch.as_tensor(sums["val_loss"][1]), len(batch["input_ids"]))
        return sums | {
            name + SWAPPED: value for name, value in swapped.items() if name != "val_loss"
        }

    def _scores(self, batch: Batch) -> Sums:
        mistakes: list[Tensor] = []
        total, count, _ = self._predict(batch, mistakes)
        (mistakes_B,) = mistakes
        samples = len(batch["input_ids"])  # without the row of a blank image
        return {
            "val_loss": (total, count),
            "token_accuracy": (count - mistakes_B.sum(), count),
            "caption_accuracy": ((mistakes_B[:samples] == 0).sum(), samples),
        }

    def _with_other_images(self, batch: Batch) -> Batch:
        """Give each sample a different image, of this batch or an earlier one, if there is any.

        A neighbour's image would not do, because several questions in a row often share one.
        """
        if (images := batch.get("pixel_values")) is None:
            return batch
        pool = [*images, *self._earlier_images]

        def another_image(index: int, image: Tensor) -> Tensor:
            candidates = pool[index:] + pool[:index]
            return next(
                (candidate for candidate in candidates if not candidate.equal(image)), image
            )

        others = [another_image(index, image) for index, image in enumerate(images)]
        self._earlier_images = [images[-1].clone(), others[-1].clone()]
        return {**batch, "pixel_values": torch.stack(others)}

    def validation_examples(self, batch: Batch) -> Iterator[dict[str, Any]]:
        """Yield each picture with the caption or first answer that the model writes for it."""
        ids_BL, labels_BC, images = self._sequences(batch)
        image_id = self.config.image_token_id
        tokens_per_image = self.config.image_seq_length
        counts = ((ids_BL == image_id).sum(1) // tokens_per_image).tolist()
        decode = functools.partial(self.tokenizer.decode, skip_special_tokens=True)
        for ids, labels, sample_images in zip(ids_BL, labels_BC, images.split(counts), strict=True):
            unlabelled = int((labels != IGNORED).int().argmax())
            answer = list(takewhile(lambda label: label != IGNORED, labels[unlabelled:].tolist()))
            prompt = ids[None, : len(ids) - len(labels) + unlabelled]
            if not answer:
                continue
            images_in_prompt = int((prompt == image_id).sum()) // tokens_per_image
            if not images_in_prompt:
                continue
            written = self.model.generate(
                input_ids=prompt,
                attention_mask=torch.ones_like(prompt),
                pixel_values=sample_images[:images_in_prompt],
                max_new_tokens=min(2 * len(answer), MOST_GENERATED),
                do_sample=False,
                suppress_tokens=[image_id, *range(len(self.tokenizer), self.vocab_size)],
                pad_token_id=self.tokenizer.eos_token_id,
            )
            yield {
                "picture": as_picture(sample_images[0], self.processor.image_processor),
                "prompt": decode(prompt[prompt != image_id]).strip(),
                "generated": decode(written[0, prompt.shape[1] :]).strip(),
                "expected": decode(answer).strip(),
            }

    def has_fixed_cost(self, batch: Batch) -> bool:
        return "labels" not in batch

    def summarize(self, means: dict[str, float]) -> dict[str, float]:
        if means.pop("answer_tokens", math.inf) <= SHORT_ANSWER:
            means |= {
                f"answer_accuracy{end}": means[f"caption_accuracy{end}"] for end in ("", SWAPPED)
            }
        return with_perplexity(means)

    def count_tokens(self, batch: Batch) -> Tensor:
        """Count the tokens of the images, the captions or conversations, and the plain text."""
        captions_BC = batch["input_ids"]
        text = batch["text_ids"].numel() if "text_ids" in batch else 0
        if "labels" in batch:
            return batch["attention_mask"].sum() + text
        return (captions_BC != IGNORED).sum() + len(captions_BC) * len(self._prefix) + text

    def example_forward(self, data: Mapping[str, Any]) -> int:
        """Call the parts one by one, because LLaVA finds an image's place by the ids' values."""
        llava = self.model if self._lora is None else self.model.get_base_model()
        parts = llava.eval().model
        side = self.config.vision_config.image_size
        patches = parts.vision_tower(torch.empty(data["batch_size"], 3, side, side))[0]
        images = parts.multi_modal_projector(patches[:, -self.config.image_seq_length :])
        length = len(self._prefix) - images.shape[1] + self._caption_length
        embed = self.model.get_input_embeddings()
        inputs = [torch.cat([images, embed(torch.zeros(len(images), length).long())], dim=1)]
        if data.get("text"):
            inputs.append(embed(torch.zeros(data["text_batch_size"], data["text_length"]).long()))
        for embeddings, unlabelled in zip(inputs, (len(self._prefix), 0), strict=False):
            hidden = parts.language_model(inputs_embeds=embeddings, use_cache=False)[0]
            self.model.lm_head(hidden[:, unlabelled:])
        return sum(embeddings.shape[:2].numel() for embeddings in inputs)

    def export_hf(self, folder: Path) -> None:
        """Write what `AutoModelForImageTextToText` and `AutoProcessor` load.

        LoRA adapters are merged into the weights, also in this module. If the image encoder is
        frozen, `adapter/` has all that was trained: the adapters and the projector.
        """
        self.model = merged(self.model, folder / "adapter" if "vision" in self._frozen else None)
        self.model.save_pretrained(folder)
        self.processor.save_pretrained(folder)


def _sources(vision: str, language: str, pretrained: bool, freeze: Sequence[str]) -> dict[str, str]:
    """Return where the weights of each pretrained part come from. Raises ValueError."""
    named: dict[str, tuple[str, Mapping[str, Any]]]
    named = {"vision": (vision, VISION_PRESETS), "language": (language, hub.LANGUAGE_PRESETS)}
    sources = {
        part: name for part, (name, presets) in named.items() if pretrained and name not in presets
    }
    if pretrained and not sources:
        raise SettingError(
            f"pretrained is true, but the presets {vision} and {language} have no weights; "
            "allowed: a hub name or a folder as vision or language, or pretrained=false."
        )
    if isinstance(freeze, str) or not set(freeze) <= sources.keys():
        raise SettingError(
            f"freeze is {freeze!r}; allowed: a list of parts ({', '.join(PARTS)}) that are "
            f"pretrained, which here are {list(sources)}."
        )
    return sources


def _rates(given: Mapping[str, Any], lr: float, pretrained: Container[str]) -> dict[str, float]:
    """Return the peak rate of each part that `part_lr` names. Raises SettingError."""
    check_fields("part_lr", given, PREFIXES)
    rates = dict(given)
    for part, rate in given.items():
        if rate == "auto":
            rates[part] = min(lr, PRETRAINED_LR) if part in pretrained else lr
        elif type(rate) not in (int, float) or not rate > 0:
            raise SettingError(
                f"part_lr.{part} is {rate!r}; allowed: auto, or a number > 0. To leave a part as "
                "it is, name it in freeze."
            )
    return rates


def _llava(
    name: str, tokenizer: str | None, fields: Mapping[str, Any] | None, image_size: int | None
) -> tuple[Any, Any]:
    """Return the configuration and the processor of an export. Raises ValueError."""
    from transformers import AutoProcessor

    config = hub.load_config("vision", name, VISION_PRESETS)
    is_ours = config.model_type == "llava" and config.vision_feature_layer == -1
    is_resized = is_ours and image_size not in (None, config.vision_config.image_size)
    if not is_ours or tokenizer or fields or is_resized:
        raise SettingError(
            f"vision and language are both {name!r}, a {config.model_type} model; allowed as both: "
            "an export of this task, without another tokenizer, config or image_size."
        )
    with hub.loading("vision", name, "an export of this task"):
        load = AutoProcessor.from_pretrained
        return config, hub.patiently(load, hub.located(name), trust_remote_code=False)


def _image_encoder(name: str) -> tuple[Any, Any]:
    """Return an image encoder's configuration and image processor. Raises ValueError."""
    from transformers import AutoImageProcessor, SiglipImageProcessor

    config = hub.load_config("vision", name, VISION_PRESETS)
    if config.model_type in ("siglip", "clip"):  # both towers
        config = config.vision_config
    if config.model_type not in HAS_CLASS_TOKEN:
        raise SettingError(
            f"vision is {name!r}, a {config.model_type} model; allowed: SigLIP, CLIP, DINOv2, ViT."
        )
    if config.model_type == "siglip_vision_model":
        config.vision_use_head = False
    if name in VISION_PRESETS:
        size = {"height": config.image_size, "width": config.image_size}
        return config, SiglipImageProcessor(size=size)
    with hub.loading("vision", name, "a model with a preprocessor_config.json"):
        load = AutoImageProcessor.from_pretrained
        return config, hub.patiently(load, hub.located(name), trust_remote_code=False)


def _processor(vision: Any, images: Any, tokenizer: Any) -> Any:
    """Return LLaVA's processor. Only its copy of the tokenizer gains the image token."""
    from transformers import LlavaProcessor

    tokenizer = copy.deepcopy(tokenizer)
    tokenizer.add_tokens([IMAGE_TOKEN], special_tokens=True)
    has_class_token = HAS_CLASS_TOKEN[vision.model_type]
    return LlavaProcessor(
        images,
        tokenizer,
        patch_size=vision.patch_size,
        vision_feature_select_strategy="default" if has_class_token else "full",
        num_additional_image_tokens=int(has_class_token),
    )


def _image_prefix(processor: Any) -> list[int]:
    """Return the ids that precede a caption: the start token, if any, and the image tokens."""
    from PIL import Image

    ids = [*map(int, processor(Image.new("RGB", (64, 64)), IMAGE_TOKEN)["input_ids"][0])]
    return ids[: ids.index(processor.image_token_id) + ids.count(processor.image_token_id)]


def _has_experts(text: Any) -> bool:
    """Return whether the model has experts, even without a balancing loss, as in DeepSeek-V3."""
    from transformers import AutoModel

    with torch.device("meta"):
        weights = AutoModel.from_config(copy.deepcopy(text)).state_dict()
    return bool(balancing_weight(text)) or any(".experts." in name for name in weights)


def _with_llava_head(name: str, text: Any, pretrained: bool) -> Any:
    """Return the configuration of a language model whose head LLaVA replaces by a plain matrix.

    Raises:
        ValueError: its own head does more, so it would not predict what it has learned.
    """
    from transformers import AutoModelForCausalLM

    with torch.device("meta"):
        network = AutoModelForCausalLM.from_config(copy.deepcopy(text))
    extras = [field for field in LOGIT_FACTORS if getattr(text, field, None) not in (None, 1)]
    if getattr(network.get_output_embeddings(), "bias", None) is not None:
        extras.append("bias")
    if pretrained and extras:
        raise SettingError(
            f"language is {name!r}, whose head has a {extras[0]}, which LLaVA's has not; allowed "
            "with pretrained=true: a model with a plain head, such as Llama, Qwen or GPT-2."
        )
    text = copy.deepcopy(text)
    if not hasattr(network.base_model, "embed_tokens"):  # LLaVA ties its head to this name only
        text.tie_word_embeddings = False
    return text


def _llava_config(vision: Any, text: Any, processor: Any) -> Any:
    from transformers import LlavaConfig

    text = copy.deepcopy(text)
    if processor.image_token_id >= text.vocab_size:
        text.vocab_size = hub.padded(processor.image_token_id + 1)
    return LlavaConfig(
        vision_config=vision,
        text_config=text,
        image_token_index=processor.image_token_id,
        image_seq_length=_image_prefix(processor).count(processor.image_token_id),
        vision_feature_layer=-1,
        vision_feature_select_strategy=processor.vision_feature_select_strategy,
    )


@torch.no_grad()
def _copy(source: Mapping[str, Tensor], target: nn.Module) -> None:
    """Copy weights by name. Rows that the vocabulary has gained get the mean of the others."""
    target_weights = target.state_dict()
    for name, value in source.items():
        if target_weights[name].shape != value.shape:
            target_weights[name][len(value) :] = value.mean(0)
            target_weights[name] = target_weights[name][: len(value)]
        target_weights[name].copy_(value)


def _pixel_values(image_processor: Any, image: Any) -> Tensor:
    return image_processor(image, return_tensors="pt")["pixel_values"][0]


def _encode_caption(tokenizer: Any, image_id: int, length: int, text: str) -> tuple[Tensor, bool]:
    """Return a caption as `length` ids, padded with -100, and whether it was cut."""
    ids = [token for token in tokenizer.encode(text, add_special_tokens=False) if token != image_id]
    if not ids:
        raise BadSample("caption without tokens", repr(text[:40]))
    ids.append(tokenizer.eos_token_id)
    return torch.tensor((ids + [IGNORED] * length)[:length]), len(ids) > length
