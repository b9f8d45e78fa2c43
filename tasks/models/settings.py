"""What can be checked of a model's settings without importing torch or the model's library."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from importlib.metadata import version
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.settings.reading import did_you_mean
from dd_lightning.tasks.optimizer import OptimizerConfig, build_config
from dd_lightning.tasks.vision.extra import require

# by class: its task, the extra of dd-lightning that brings its packages, and these
NEEDS = {
    "CausalLMModule": ("causal_lm", "hf", ("transformers",)),
    "VLMModule": ("vlm", "hf", ("transformers", "torchvision")),
    "CLIPModule": ("clip", "clip", ("open_clip",)),
    "ClassifierModule": ("classifier", "vision", ("torchvision",)),
}


def require_packages(class_name: str) -> None:
    """Raise ValueError, naming the extra to install, if a package of this module is missing."""
    task, extra, packages = NEEDS[class_name]
    for package in packages:
        require(package, f"task={task}", "vision" if package == "torchvision" else extra)
    if extra == "hf" and (installed := version("transformers")).startswith("4."):
        raise SettingError(
            f"task={task} needs transformers 5, but {installed} is installed: pip install "
            "'transformers>=5'"
        )


def check_module(settings: Mapping[str, Any]) -> None:
    """Check `task.module` before the run starts. Raises the ValueError that the module would."""
    if (class_name := settings["_target_"].rpartition(".")[2]) in NEEDS:
        require_packages(class_name)
    build_config(OptimizerConfig, "optimizer", settings.get("optimizer") or {})


def check_flag(name: str, value: object) -> bool:
    """Return `value`. Raises ValueError unless it is a bool: the text "no" would count as true."""
    if not isinstance(value, bool):
        raise SettingError(f"{name} is {value!r}; allowed: true, false.")
    return value


def check_fields(setting: str, fields: object, known: Collection[str]) -> None:
    """Raise ValueError unless `fields` is a mapping with known keys."""
    allowed = ", ".join(known)
    if not isinstance(fields, Mapping):
        raise SettingError(f"{setting} is {fields!r}; allowed: {{FIELD: VALUE}} of {allowed}.")
    for name in fields:
        if name not in known:
            hint = did_you_mean(name, known) or f" Allowed: {allowed}."
            raise SettingError(f"{setting}.{name} is no field.{hint}")


@contextmanager
def applying(setting: str, value: object, allowed: str) -> Iterator[None]:
    """Turn a library's refusal of a setting's value into a ValueError of one line."""
    try:
        yield
    except (TypeError, ValueError, AssertionError, ZeroDivisionError) as error:
        reason = str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__
        raise SettingError(f"{setting} is {value}: {reason}. Allowed: {allowed}.") from error
