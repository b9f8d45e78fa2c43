"""Reads a task's settings from the classes that take them, for `configuration_reference.py`.

A setting's meaning is its entry under `Args:`, else the comment beside or above its field.
"""

from __future__ import annotations

import inspect
import json
import pkgutil
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

OF_FILES = {  # by file of conf/ and prefix: the classes that no `_target_` names
    "task/text": {"task.data.": "tasks.text.prepare.TextData"},
    "task/text_moe": {"task.data.": "tasks.text.prepare.TextData"},
    "task/vision": {"task.data.": "tasks.vision.prepare.VisionData"},
    "task/vision_language": {"task.data.": "tasks.vision_language.prepare.VisionLanguageData"},
}
OF_ARGUMENTS = {  # a module's arguments that are mappings
    "optimizer": "tasks.optimizer.OptimizerConfig",
    "gpt": "tasks.text.settings.GPTConfig",
    "moe": "tasks.text.settings.MoEConfig",
    "vit": "tasks.vision.settings.ViTConfig",
    "resnet": "tasks.vision.settings.ResNetConfig",
    "contrast": "tasks.vision_language.settings.ContrastConfig",
}
NOT_FOR_USERS = ("data_slot", "num_data_slots")  # we set them
UNUSED = {  # what a shared class takes, and this task does not use or sets itself
    "task/clip": ("task.data.text",),
    "task/vlm": ("task.data.zero_shot",),
    "task/vision_language": ("task.module.gpt.vocabulary", "task.module.gpt.max_length"),
}


@dataclass(frozen=True, slots=True)
class Key:
    """A setting."""

    name: str  # dotted
    default: str  # as it is written
    meaning: str


def keys_behind(file: str, given: Mapping[str, str]) -> list[Key]:
    """Every setting of the classes that read this file, whose own keys and values are `given`."""
    classes = list(OF_FILES.get(file, {}).items())
    for name, value in given.items():
        if name.endswith("._target_"):
            classes.append((name.removesuffix("_target_"), value.removeprefix("dd_lightning.")))
    for argument, path in OF_ARGUMENTS.items():
        if any(name.startswith(f"task.module.{argument}.") for name in given):
            classes.append((f"task.module.{argument}.", path))
    keys: dict[str, Key] = {}
    for prefix, path in classes:
        for key in keys_of_class(path):
            name = prefix + key.name
            keys.setdefault(name, Key(name, key.default, key.meaning))
    return [key for name, key in keys.items() if not name.startswith(UNUSED.get(file, ()))]


def keys_of_class(path: str) -> Iterator[Key]:
    """The arguments of `dd_lightning.PATH`, with those that it hands on to its bases."""
    for kind in pkgutil.resolve_name(f"dd_lightning.{path}").__mro__:
        if not kind.__module__.startswith("dd_lightning"):
            return
        parameters = inspect.signature(kind).parameters.values()
        source = inspect.getsource(kind)
        for parameter in parameters:
            is_named = parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
            if is_named and parameter.name not in NOT_FOR_USERS:
                default = "???" if parameter.default is parameter.empty else parameter.default
                written = json.dumps(default, default=str).replace('"', "") or '""'
                yield Key(parameter.name, written, _meaning(parameter.name, source))
        if all(parameter.kind is not parameter.VAR_KEYWORD for parameter in parameters):
            return


def _meaning(name: str, source: str) -> str:
    """Find a setting's meaning in its class's source: under `Args:`, beside it, or above it."""
    docstring = source.split('"""')[1]
    match = (
        re.search(rf"^ {{8}}(?:\w+, )*{name}(?:, \w+)*: (.*(?:\n {{12}}.*)*)", docstring, re.M)
        or re.search(rf"^    {name}: .*?  # (.*)", source, re.M)
        or re.search(rf"((?:^    # .*\n)+)    {name}: ", source, re.M)
    )
    words = match[1].replace("# ", "").split() if match else []
    return " ".join(words).replace("None", "null").removesuffix(".")
