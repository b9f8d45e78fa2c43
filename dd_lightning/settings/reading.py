"""Reads any struct of settings from plain values, with errors that say what is allowed.

The lab's settings are read with this too, also by processes that must not import torch.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin

import msgspec

from dd_lightning.errors import SettingError

T = TypeVar("T", bound=msgspec.Struct)
WORDS = {  # of msgspec's messages
    "array": "a list",
    "bool": "true or false",
    "float": "a number",
    "int": "an integer",
    "object": "a mapping",
    "str": "a text",
}


def read_struct(kind: type[T], values: Any, prefix: str = "") -> T:
    """A struct of settings from a plain mapping; None is an empty one.

    Args:
        prefix: of the settings' names in messages, as "timeouts.".

    Raises:
        ValueError: a setting is missing, unknown, or has a wrong type or value. It names the
            setting, what was given and what is allowed.
    """
    if not isinstance(values, Mapping | None):
        raise SettingError(
            f"{prefix.rstrip('.')} is {values!r}; allowed: a mapping of "
            f"{', '.join(kind.__struct_fields__)}."
        )
    values = values or {}
    check_keys(values, kind.__struct_fields__, prefix)
    found = {}
    for field in msgspec.structs.fields(kind):
        name = f"{prefix}{field.name}"
        if field.name in values:
            found[field.name] = _read_setting(name, field.type, values[field.name])
        elif field.required:
            raise SettingError(f"{name} is missing, and has no default.")
    struct = kind(**found)  # its own checks first: they know what is allowed
    for name, value in found.items():
        if isinstance(value, float) and math.isnan(value):
            raise SettingError(f"{prefix}{name} is nan; allowed: a number.")
    return struct


def check_keys(values: Mapping[Any, Any], allowed: Iterable[str], prefix: str = "") -> None:
    """Raise ValueError for a key that is not among `allowed`; it names the nearest one."""
    allowed = list(allowed)
    for key in values:
        if str(key) not in allowed:
            raise SettingError(
                f"{prefix}{key} is not a setting; allowed: {', '.join(allowed)}."
                f"{did_you_mean(key, allowed, prefix)}"
            )


def did_you_mean(given: object, allowed: Iterable[str], prefix: str = "") -> str:
    """A sentence with the allowed name that is most like the given one, or ""."""
    near = difflib.get_close_matches(str(given), list(allowed), n=1)
    return f" Did you mean {prefix}{near[0]}?" if near else ""


def _read_setting(name: str, kind: Any, value: Any) -> Any:
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return read_struct(kind, value, f"{name}.")
    if _is_whole(value) and not _takes_floats(kind):
        value = int(value)  # as 1e10
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        text = str(error).partition(" - at ")[0]
        if text.startswith("Invalid enum value"):  # msgspec does not say which words it knows
            raise SettingError(f"{name} is {value!r}; allowed: {_in_words(kind)}.") from error
        if not isinstance(value, list | dict):  # of those, it says what in them is wrong
            text = re.sub(r"^Expected `([^`]+)`(.*?)(, got .*)?$", _allowed, text)
        raise SettingError(f"{name} is {value!r}; {text[0].lower()}{text[1:]}.") from error


def _is_whole(value: Any) -> bool:
    return isinstance(value, float) and value.is_integer() and abs(value) < 2**63


def _takes_floats(kind: Any) -> bool:
    return kind in (float, Any) or any(map(_takes_floats, get_args(kind)))


def _allowed(expected: re.Match[str]) -> str:
    """msgspec's "`int | null` >= 1" as "allowed: an integer or null >= 1"."""
    kinds = [WORDS.get(kind, kind) for kind in expected[1].split(" | ")]
    return f"allowed: {' or '.join(kinds)}{expected[2]}"


def _in_words(kind: Any) -> str:
    """`Literal["a", "b"] | int` as "a | b | int"."""
    if get_origin(kind) is Literal:
        return " | ".join(dict.fromkeys(map(str, get_args(kind))))
    if get_origin(kind) is Annotated:
        return _in_words(get_args(kind)[0])
    if get_args(kind):
        return " | ".join(map(_in_words, get_args(kind)))
    return "null" if kind is type(None) else kind.__name__
