"""LoRA adapters of peft on a model of transformers: their settings, their places and the export."""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import nn

from dd_lightning.errors import SettingError
from dd_lightning.tasks.vision.extra import require

from .settings import applying, check_fields


def checked_lora(fields: Mapping[str, Any], pretrained: bool) -> Mapping[str, Any]:
    """Return the fields of a `LoraConfig`. Raises SettingError for wrong ones."""
    if not isinstance(fields, Mapping):
        raise SettingError(f"lora is {fields!r}; allowed: null, or fields of LoraConfig: {{r: 8}}.")
    if not pretrained:
        raise SettingError(
            "lora is set, but the language model is not pretrained: the frozen weights would stay "
            "random. Name a pretrained one and set pretrained=true, or set lora=null."
        )
    require("peft", "task.module.lora", "hf")
    from peft import LoraConfig

    check_fields("lora", fields, inspect.signature(LoraConfig).parameters)
    return fields


def with_adapters(
    network: Any, fields: Mapping[str, Any], without: Sequence[str] = (), whole: Sequence[str] = ()
) -> Any:
    """Add adapters, and freeze all else. Raises SettingError for fields that do not fit.

    Args:
        without: the names of the layers that get no adapter begin with one of these.
        whole: modules that are trained whole, and saved with the adapters.
    """
    from peft import LoraConfig, get_peft_model
    from transformers.pytorch_utils import Conv1D

    layers = dict(network.named_modules())
    excluded = {name for name in layers if name.startswith(tuple(without))}
    linear = {name for name, layer in layers.items() if isinstance(layer, nn.Linear | Conv1D)}
    linear -= excluded
    unfit, fused = _layers_without_adapters(layers, linear)
    spared = unfit | fused  # "all-linear" leaves these out
    names = ", ".join(sorted({name.rpartition(".")[2] for name in linear - spared}))
    with applying("lora", fields, f"values of peft's LoraConfig; as target_modules {names}"):
        defaults = {"task_type": "CAUSAL_LM", "target_modules": "all-linear"}
        config: Any = LoraConfig(**defaults | copy.deepcopy(dict(fields)))
        if config.target_modules == "all-linear":
            excluded |= spared
        if excluded:
            excluded_by_user = config.exclude_modules or ()
            if isinstance(excluded_by_user, str):  # a regular expression
                excluded_by_user = [name for name in linear if re.fullmatch(excluded_by_user, name)]
            config.exclude_modules = {*excluded_by_user, *excluded}
        if whole:
            config.modules_to_save = [*(config.modules_to_save or ()), *whole]
        adapted = get_peft_model(network, config, autocast_adapter_dtype=False)
        if wrong := unfit.intersection(adapted.targeted_module_names):
            raise SettingError(f"{min(wrong)} cannot use an adapter")
    return adapted


def _layers_without_adapters(
    layers: Mapping[str, nn.Module], linear: set[str]
) -> tuple[set[str], set[str]]:
    """Return the linear layers that cannot use an adapter, and those that fused kernels read.

    A router that chooses its experts returns several tensors. Mamba reads the weight of dt_proj
    past any adapter, and its fused kernels those of x_proj and out_proj too.
    """
    mixers = [name for name in layers if all(hasattr(layers[name], key) for key in ("A_log", "D"))]
    unfit = {name for name in linear if hasattr(layers[name], "top_k")}
    unfit |= linear & {f"{name}.dt_proj" for name in mixers}
    fused = linear & {f"{name}.{end}" for name in mixers for end in ("x_proj", "out_proj")}
    return unfit, fused


def merged(network: Any, adapter_folder: Path | None) -> Any:
    """Merge the network's adapters into its weights, if it has any, and return the plain model.

    Args:
        adapter_folder: gets the adapters alone.
    """
    if not hasattr(network, "merge_and_unload"):
        return network
    if adapter_folder is not None:
        network.save_pretrained(adapter_folder, save_embedding_layers=False)
    _untie_adapted(network)
    return network.merge_and_unload()


def _untie_adapted(network: Any) -> None:
    """Untie head and embeddings if one has an adapter, since merging it would change both."""
    layers = network.get_input_embeddings(), network.get_output_embeddings()
    embeddings, head = (getattr(layer, "base_layer", layer) for layer in layers)
    has_adapter = (embeddings, head) != layers
    if has_adapter and head.weight is embeddings.weight:
        head.weight = nn.Parameter(head.weight.detach().clone(), requires_grad=False)
        for config in (network.config, network.config.get_text_config()):
            config.tie_word_embeddings = False
