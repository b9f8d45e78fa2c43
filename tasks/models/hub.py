"""Configurations and tokenizers of transformers, by a preset's name, a hub name or a folder."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from dd_lightning.errors import OutageError, SettingError
from dd_lightning.settings.reading import did_you_mean
from dd_lightning.tasks.data.encoder import END_TOKENS
from dd_lightning.tasks.data.fetch import retried
from dd_lightning.tasks.data.refusals import is_busy, is_outage

BYTES = "bytes"  # the tokenizer that needs no download
C4_TOKENIZER = "google-t5/t5-small"  # SentencePiece, 32,000 pieces learned from C4
VOCABULARY_MULTIPLE = 128  # matrix products of such sizes are the fastest
PER_LAYER = ("layer_types", "mlp_layer_types", "no_rope_layers")  # lists in a configuration


def _transformer(layers: int, heads: int, width: int) -> dict[str, Any]:
    """Return the configuration of a decoder with QK-norm, rotary positions and tied embeddings.

    Its gated MLP has as many weights as a plain one of four times the width.
    """
    return {
        "model_type": "qwen3",
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": heads,
        "hidden_size": width,
        "head_dim": width // heads,
        "intermediate_size": 32 * round(width / 12),
        "max_position_embeddings": 2048,
        "tie_word_embeddings": True,
    }


_EXPERTS = {
    "model_type": "qwen3_moe",
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 64,
    "norm_topk_prob": True,
    "router_aux_loss_coef": 0.01,
}
# by name: the fields of the configuration, and the tokenizer
LANGUAGE_PRESETS: dict[str, tuple[dict[str, Any], str]] = {
    "tiny": (_transformer(2, 4, 64), BYTES),
    "tiny_moe": (_transformer(2, 4, 64) | _EXPERTS, BYTES),
    # the sizes of "Scaling Laws for DiLoCo" (arXiv 2503.09799, table 3)
    "ladder_35m": (_transformer(6, 8, 512), C4_TOKENIZER),
    "ladder_180m": (_transformer(12, 16, 1024), C4_TOKENIZER),
    "ladder_1300m": (_transformer(24, 32, 2048), C4_TOKENIZER),
}


@contextmanager
def loading(setting: str, name: object, allowed: str) -> Iterator[None]:
    """Turn a library's failure to load `name` into a SettingError or an OutageError of one line."""
    try:
        yield
    except Exception as error:
        reason = str(error).strip().partition("\n")[0].rstrip(".")
        if is_outage(error):
            raise OutageError(
                f"{setting} is {name!r}, which is no folder, and the hub does not answer: {reason}."
            ) from error
        if not isinstance(error, OSError | ValueError):
            raise
        raise SettingError(
            f"{setting} is {name!r}, which cannot be loaded: {reason}. Allowed: {allowed}."
        ) from error


def patiently(load: Callable[..., Any], name: str, **options: Any) -> Any:
    """Call a library's loader, and try again while the hub answers that it is busy."""
    return retried(name, lambda: load(name, **options), only=is_busy)


def located(name: object) -> str:
    """Expand `~` in a folder's path, and return a hub name unchanged."""
    return str(Path(str(name)).expanduser()) if str(name).startswith("~") else str(name)


def load_config(setting: str, name: str, presets: Mapping[str, Mapping[str, Any]]) -> Any:
    """Return the configuration of a preset, a hub model or a folder. Raises ValueError."""
    from transformers import AutoConfig

    if name in presets:
        return AutoConfig.for_model(**presets[name])
    with loading(setting, name, f"a hub name, a folder with a config.json, {', '.join(presets)}"):
        return patiently(AutoConfig.from_pretrained, located(name), trust_remote_code=False)


def with_fields(config: Any, setting: str, fields: Mapping[str, Any]) -> Any:
    """Return the configuration with `fields` set, and derived values such as layer types updated.

    Raises:
        ValueError: it has no such field. transformers would keep a mistyped one, without effect.
    """
    if not fields:
        return config
    values = config.to_dict()
    for name, value in fields.items():
        if name.lstrip("_") == "attn_implementation":
            raise SettingError(
                f"{setting}.{name} would have no effect; set task.module.attention={value} instead."
            )
        if not hasattr(config, name):
            raise SettingError(
                f"{setting}.{name} is no field of a {config.model_type} configuration."
                + did_you_mean(name, values)
            )
        if isinstance(value, Mapping) and hasattr(part := getattr(config, name), "to_dict"):
            values[name] = with_fields(part, f"{setting}.{name}", value).to_dict()
        else:
            values[config.attribute_map.get(name, name)] = value
    for name in PER_LAYER:
        if name not in fields and values.get(name):
            kinds = values[name]
            depth = values["num_hidden_layers"]
            values[name] = [kinds[layer % len(kinds)] for layer in range(depth)]
    heads = values.get("num_attention_heads")
    kv_heads = values.get("num_key_value_heads")
    if isinstance(heads, int) and isinstance(kv_heads, int) and kv_heads and heads % kv_heads:
        raise SettingError(
            f"{setting}.num_key_value_heads is {kv_heads}; allowed: a divisor of "
            f"num_attention_heads, which is {heads}."
        )
    try:
        return type(config).from_dict(values)
    except Exception as error:  # its validators raise classes of their own
        raise SettingError(
            f"{setting} is {dict(fields)}: {' '.join(str(error).split())}"
        ) from error


def load_tokenizer(name: str) -> Any:
    """Load the tokenizer "bytes", or that of a hub model, a folder or a file of `tokenizers`.

    Raises:
        ValueError: it cannot be loaded, or has no token for the end of a document.
    """
    from transformers import AutoTokenizer

    if name == BYTES:
        return _byte_tokenizer()
    path = Path(located(name))
    source = str(path.parent) if path.is_file() else located(name)
    with loading("tokenizer", name, f"a hub name, a folder with a tokenizer, {BYTES}"):
        if (tokenizer := _lone_tokenizer(path)) is None:
            tokenizer = patiently(AutoTokenizer.from_pretrained, source, trust_remote_code=False)
        if len(tokenizer) <= len(tokenizer.all_special_ids):  # made up from a config.json alone
            raise ValueError("it has no vocabulary")
    if tokenizer.eos_token_id is None and tokenizer.sep_token_id is not None:  # as BERT's
        tokenizer.eos_token = tokenizer.sep_token
    if tokenizer.eos_token_id is None:
        vocabulary = tokenizer.get_vocab()
        tokenizer.eos_token = next((token for token in END_TOKENS if token in vocabulary), None)
    if tokenizer.eos_token_id is None:
        raise SettingError(
            f"tokenizer is {name!r}, which has no eos_token to end a document with; name one in "
            "its tokenizer_config.json."
        )
    return tokenizer


def _lone_tokenizer(path: Path) -> Any:
    """Load a tokenizer file whose name transformers would not look for; otherwise return None."""
    from transformers import PreTrainedTokenizerFast

    if path.is_file() and path.name != "tokenizer.json":
        with suppress(Exception):  # what `tokenizers` raises of a config.json or a vocab.txt
            return PreTrainedTokenizerFast(tokenizer_file=str(path))
    return None


def _byte_tokenizer() -> Any:
    """Build a tokenizer whose ids 0 to 255 are the bytes of UTF-8, and 256 ends a document."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast
    from transformers.convert_slow_tokenizer import bytes_to_unicode

    vocabulary = {letter: byte for byte, letter in bytes_to_unicode().items()}
    tokenizer = Tokenizer(models.BPE(vocabulary, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<|endoftext|>")


def language_model(
    setting: str, name: str, pretrained: bool, tokenizer: str | None, fields: Mapping[str, Any]
) -> tuple[Any, Any]:
    """Return the configuration of a causal language model, and its tokenizer.

    A model that starts from random weights gets the vocabulary of the tokenizer.

    Args:
        tokenizer: None takes the model's own.
        fields: the fields of the configuration to override.

    Raises:
        ValueError: it is no causal language model, or the tokenizer does not fit it.
    """
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

    config = load_config(
        setting, name, {key: preset[0] for key, preset in LANGUAGE_PRESETS.items()}
    )
    if type(config) not in MODEL_FOR_CAUSAL_LM_MAPPING or _sees_ahead(config, fields):
        raise SettingError(
            f"{setting} is {name!r}, a {config.model_type} model; allowed: a causal language "
            "model, such as GPT-2, Llama or Qwen."
        )
    default_tokenizer = LANGUAGE_PRESETS[name][1] if name in LANGUAGE_PRESETS else name
    loaded = load_tokenizer(tokenizer or default_tokenizer)
    if not pretrained and (tokenizer or default_tokenizer) != name:
        text = config.get_text_config()
        text.vocab_size = padded(len(loaded))
        text.bos_token_id = loaded.bos_token_id
        text.eos_token_id = loaded.eos_token_id
        text.pad_token_id = None  # its embedding would never be trained
    config = with_fields(config, "config", fields)
    if len(loaded) > (size := config.get_text_config().vocab_size):
        raise SettingError(
            f"tokenizer is {tokenizer or default_tokenizer!r} with {len(loaded):,} tokens, but "
            f"{name!r} has a vocabulary of {size:,}; allowed: a tokenizer that is no larger."
        )
    return config, loaded


def _sees_ahead(config: Any, fields: Mapping[str, Any]) -> bool:
    """Return whether the model is an encoder.

    BERT loads as a causal model, but can see its labels.
    """
    from transformers import MODEL_FOR_MASKED_LM_MAPPING

    if config.is_encoder_decoder or config.model_type == "xlnet":
        return True
    is_like_bert = (
        type(config) in MODEL_FOR_MASKED_LM_MAPPING or config.model_type == "bert-generation"
    )
    switch = "causal" if config.model_type == "xlm" else "is_decoder"
    return is_like_bert and not fields.get(switch, getattr(config, switch, False))


def padded(vocabulary: int) -> int:
    """Round a vocabulary's size up to a multiple for which matrix products are fast."""
    return -(-vocabulary // VOCABULARY_MULTIPLE) * VOCABULARY_MULTIPLE


def allows_hub_kernels() -> bool:
    """Return whether the user has asked for code from the hub, which transformers runs unasked."""
    return os.environ.get("USE_HUB_KERNELS", "").upper() in ("1", "ON", "YES", "TRUE")


def load_weights(auto_class: Any, setting: str, name: str, config: Any, **options: Any) -> Any:
    """Load a pretrained model in the training dtype, whichever dtype its files have.

    Raises:
        ValueError: its files cannot be read, or lack weights that `config` has.
    """
    import torch

    use_kernels = allows_hub_kernels()
    with loading(setting, name, "with pretrained=true a model whose weights fit its settings"):
        model, report = patiently(
            auto_class.from_pretrained,
            located(name),
            config=config,
            dtype=torch.get_default_dtype(),
            trust_remote_code=False,
            use_kernels=use_kernels,
            output_loading_info=True,
            ignore_mismatched_sizes=True,  # reported below
            **options,
        )
        mismatched = (entry[0] for entry in report["mismatched_keys"])
        if lacking := sorted({*report["missing_keys"], *mismatched}):
            raise SettingError(
                f"{len(lacking)} weights are missing or differ in shape: {lacking[0]}"
            )
    return model
