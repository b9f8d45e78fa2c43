"""Collects what gives a model's weights their meaning: its configuration, adapters and tokenizer.

Learners with equal shapes but another tokenizer would merge nonsense. So each sends these fields
when it joins, and `protocol/model/meaning.py` compares them.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any

from torch import nn

from dd_lightning.hub_models.pretrained import describe, find_pretrained, plain
from dd_lightning.learner.options import Options, is_batch_size
from dd_lightning.protocol.header_bytes import checksum

MOST_SHOWN = 60  # characters of a value; a longer one is cut, and gets a digest
PROBE = "The Learners' naïve  café, 12345 times:\n\tdef f(x): 東京 Привет 🙂"
# Entries of configurations that say where a model came from, or how it is run. Libraries also set
# some of them while they train or save, so they differ after a restart.
IGNORED = (
    *("_*", "*_version", "*name_or_path", "revision", "architectures", "auto_map*", "*dtype"),
    *("use_cache", "return_dict", "output_attentions", "output_hidden_states", "*_implementation"),
    *("*_checkpointing", "problem_type", "label2id"),
    *("bos_token_id", "eos_token_id", "pad_token_id"),
    *("inference_mode", "init_*", "initializer_*", "runtime_config", "modules_to_save"),
    *("target_modules", "processor_class", "*_processor_type", "device", "task_specific_params"),
)


def tokenizer_of(options: Options, *owners: Any) -> Any:
    """Return the tokenizer or processor from the options, or else from one of `owners`, or None."""
    if options.tokenizer is not None:
        return options.tokenizer
    for owner in owners:
        for name in ("processor", "tokenizer"):
            held = getattr(owner, name, None)
            if hasattr(held, "save_pretrained") and not isinstance(held, nn.Module):
                return held
    return None


def with_datamodule(options: Options, module: nn.Module, data: Any) -> Options:
    """Return the options with a data module's `skip_to`, batch size, tokenizer and meaning."""
    meaning = _stated(data) | dict(options.meaning or {})
    size = getattr(data, "batch_size", getattr(getattr(data, "hparams", None), "batch_size", None))
    return dataclasses.replace(
        options,
        batch_size=size if is_batch_size(size) else options.batch_size,
        skip_to=getattr(data, "skip_to", None),
        tokenizer=tokenizer_of(options, module, data),
        meaning=meaning,
    )


def meaning_of(module: nn.Module, options: Options) -> dict[str, str]:
    """Return the fields on which learners must agree, such as `config.hidden_act`."""
    found = _stated(module) | dict(options.meaning or {})
    found |= _of_processor(tokenizer_of(options, module))
    models = find_pretrained(module)
    for prefix, model in models.items():
        own = describe(model)
        where = prefix if len(models) > 1 else ""
        found |= _flat(f"{where}config", (own.get("base") or own).get("config", {}))
        found |= _flat(f"{where}adapter", own.get("adapters", {}))
    for child in module.modules():
        kind = type(child)
        if kind.__module__.startswith("sentence_transformers.") and kind.__name__ == "Pooling":
            pooling: Any = child
            found |= _flat("pooling", pooling.get_config_dict())
    return {str(name): _short(value) for name, value in found.items()}


def _stated(owner: Any) -> dict[str, Any]:
    return dict(owner.weights_meaning()) if hasattr(owner, "weights_meaning") else {}


def _of_processor(processor: Any) -> Iterator[tuple[str, Any]]:
    tokenizer = getattr(processor, "tokenizer", processor)
    if hasattr(tokenizer, "get_vocab"):
        tokens = sorted(tokenizer.get_vocab().items())
        yield "tokenizer.vocabulary", f"{len(tokens)} tokens {_digest(json.dumps(tokens))}"
        # its files differ between versions of the library; what it does to a text does not
        with contextlib.suppress(Exception):  # some take no plain text, or lack these characters
            yield "tokenizer.encoding", _digest(json.dumps(tokenizer.encode(PROBE, verbose=False)))
        for name in ("bos_token", "eos_token"):
            yield f"tokenizer.{name}", getattr(tokenizer, name, None)
        yield "tokenizer.chat_template", getattr(processor, "chat_template", None)
    elif hasattr(processor, "to_dict"):
        yield from _flat("processor", processor.to_dict())
    for name in ("image_processor", "feature_extractor"):
        if (part := getattr(processor, "__dict__", {}).get(name)) is not None:
            yield from _flat("processor", part.to_dict())


def _flat(path: str, config: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield a configuration's entries by dotted names, also those of its adapters and submodels."""
    for key, value in config.items():
        if any(fnmatchcase(str(key), pattern) for pattern in IGNORED):
            continue
        if isinstance(value, Mapping) and (path.endswith("adapter") or "model_type" in value):
            yield from _flat(f"{path}.{key}", value)
        else:
            yield f"{path}.{key}", value


def _short(value: Any) -> str:
    same = json.loads(json.dumps(value, default=plain), parse_float=_number)
    text = json.dumps(same, sort_keys=True)
    return text if len(text) <= MOST_SHOWN else f"{text[:MOST_SHOWN]}... {_digest(text)}"


def _number(text: str) -> float:
    """Parse a number so that 16.0 and 16 give the same value."""
    number = float(text)
    return int(number) if number.is_integer() else number


def _digest(text: str) -> str:
    return f"#{checksum(text.encode())[:12]}"
