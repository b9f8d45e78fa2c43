"""Hugging Face models inside a module: a learner describes them, and `export` builds them again.

So `export --format hf` needs none of the user's code. The libraries are imported only to build.
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.errors import SettingError

LIBRARIES = ("peft", "transformers", "diffusers")


def find_pretrained(module: nn.Module) -> dict[str, Any]:
    """Return the outermost Hugging Face models in the module, by the prefix of their tensors."""
    found: dict[str, Any] = {}
    for path, child in module.named_modules():
        # `canonical_name` takes a tensor's name, so a stand-in is added and removed again.
        prefix = canonical_name(f"{path}.x" if path else "x").removesuffix("x")
        is_inside = any(prefix.startswith(outer) for outer in found)
        if not is_inside and _library_class(child) is not None:
            found[prefix] = child
    return found


def _library_class(model: nn.Module) -> type | None:
    """Return the model's class in its library, skipping subclasses made by FSDP or the user."""
    classes = [kind for kind in type(model).__mro__ if _library(kind) in LIBRARIES]
    return classes[0] if classes and hasattr(classes[0], "save_pretrained") else None


def _library(class_: type) -> str:
    return class_.__module__.partition(".")[0]


def describe(model: Any) -> dict[str, Any]:
    """Return the plain values from which `rebuild` makes such a model, without its weights."""
    class_ = _library_class(model)
    assert class_ is not None  # `find_pretrained` has found it
    found: dict[str, Any] = {"library": _library(class_), "class": class_.__name__}
    adapters = getattr(model, "peft_config", {}) if found["library"] != "diffusers" else {}
    if adapters:
        fields = {name: config.to_dict() for name, config in adapters.items()}
        found["adapters"] = json.loads(json.dumps(fields, default=plain))
    saved = (
        parameter for parameter in model.parameters() if parameter.requires_grad or not adapters
    )
    dtypes = {
        str(parameter.dtype).removeprefix("torch.")
        for parameter in saved
        if parameter.is_floating_point()
    }
    found["dtype"] = dtypes.pop() if len(dtypes) == 1 else "float32"
    if found["library"] == "peft":
        base = model.get_base_model()
        found["base"] = describe(base) if _library_class(base) else None
    elif found["library"] == "diffusers":
        found["config"] = json.loads(model.to_json_string())
    else:
        found["config"] = json.loads(model.config.to_json_string(use_diff=False))
        found["source"] = str(model.name_or_path)
        if (generation := getattr(model, "generation_config", None)) is not None:
            found["generation"] = json.loads(generation.to_json_string())
    return found


def plain(value: Any) -> Any:
    """Convert a value that JSON cannot hold into one that it can."""
    if hasattr(value, "tolist"):
        return value.tolist()
    return sorted(value) if isinstance(value, set) else str(value)


def rebuild(described: Mapping[str, Any], from_source: bool = False) -> Any:
    """Build a model with new weights from the result of `describe`.

    Args:
        from_source: load the weights of the model's source, if it has one, for its frozen part.

    Raises:
        ValueError: the library is missing, or the class is not one of its own.
    """
    name = "peft" if described.get("adapters") else described["library"]
    try:
        library = importlib.import_module(LIBRARIES[LIBRARIES.index(name)])
    except ImportError as error:
        raise SettingError(f"the run's model needs {name}: pip install {name}") from error
    if name == "peft":
        return _rebuild_adapters(library, described)
    class_: Any = getattr(library, described["class"], None)
    is_model = isinstance(class_, type) and issubclass(class_, nn.Module)
    if not is_model or described["class"] in ("PreTrainedModel", "ModelMixin"):
        raise _own_class()
    if name == "diffusers":
        return class_.from_config(described["config"])
    config = class_.config_class.from_dict(described["config"])
    if from_source and described["source"]:
        model = class_.from_pretrained(
            described["source"],
            config=config,
            dtype=dtype_in(described),
            ignore_mismatched_sizes=True,  # as of a new head, which the run has
        )
    else:
        model = class_(config)
        model.name_or_path = described["source"]
    if "generation" in described:
        model.generation_config = library.GenerationConfig.from_dict(described["generation"])
    return model


def dtype_in(described: Mapping[str, Any]) -> torch.dtype:
    """Return the dtype of a model's saved weights: float32, unless all share a 16-bit dtype."""
    short = {"bfloat16": torch.bfloat16, "float16": torch.float16}
    return short.get(described.get("dtype", ""), torch.float32)


def _rebuild_adapters(peft: Any, described: Mapping[str, Any]) -> Any:
    """Rebuild a model with its PEFT adapters on the meta device.

    If the original was not a peft model, but had its adapters added in place, the result is wrapped
    in the generic `PeftModel`.
    """
    base = described.get("base", described)
    if base is None:
        raise _own_class()
    wrap = peft.get_peft_model if described["library"] == "peft" else peft.PeftModel
    with torch.device("meta"):
        model = rebuild({**base, "adapters": None})
        for number, (name, fields) in enumerate(described["adapters"].items()):
            config = peft.PeftConfig.from_peft_type(**fields)
            if number == 0:
                model = wrap(model, config, adapter_name=name)
            else:
                model.add_adapter(name, config)
    return model


def _own_class() -> ValueError:
    return SettingError(
        "the run's model is of a class of your own, which export cannot build by itself; give "
        "--module your_package.YourModule, or use --format safetensors with --strip-prefix."
    )
