"""Reads any struct of settings from plain values, with errors that say what is allowed.

Nothing here imports torch, so that a wrong setting is refused at once.
"""

from __future__ import annotations

import difflib
import math
import warnings
from collections.abc import Iterable, Mapping
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgspec

from dd_lightning.errors import SettingError
from dd_lightning.settings.fields import FINITE, fields_of, is_struct

NOUNS = {
    bool: "true or false",
    dict: "a mapping",
    float: "a number",
    int: "an integer",
    list: "a list",
    NoneType: "null",
    str: "a text",
    tuple: "a list",
}
BOUNDS = {"ge": ">=", "gt": ">", "le": "<=", "lt": "<"}


def read_struct[T: msgspec.Struct](kind: type[T], values: Any, prefix: str = "") -> T:
    """Return a struct of settings from a plain mapping; None is an empty one.

    A struct whose settings are written in another shape than its fields has a class method
    `arranged`, which gets the mapping first.

    Args:
        prefix: of the settings' names in messages, as "timeouts.".

    Raises:
        SettingError: a setting is missing, unknown, or has a wrong type or value. It names the
            setting, what was given and what is allowed.
    """
    fields = fields_of(kind)
    if isinstance(values, kind):
        return values
    if not isinstance(values, Mapping | None):
        allowed = f"a mapping of {', '.join(fields)}"
        raise SettingError(f"{prefix.rstrip('.')} is {values!r}; allowed: {allowed}.")
    given = getattr(kind, "arranged", dict)(values or {})
    check_keys(given, fields, prefix)
    found = {}
    for name, field in fields.items():
        if name in given:
            found[name] = _read_setting(prefix + name, field.kind, given[name])
        elif field.is_required:
            raise SettingError(f"{prefix}{name} is missing, and has no default.")
    return kind(**found)


def check_fields(struct: msgspec.Struct, prefix: str = "") -> None:
    """Raise SettingError for a wrong type or value, which a struct's constructor lets pass."""
    check_values(type(struct), msgspec.structs.asdict(struct), prefix)


def check_values(kind: type[msgspec.Struct], values: Mapping[str, Any], prefix: str = "") -> None:
    """Raise SettingError if one of these settings of a struct has a wrong type or value."""
    for name, value in values.items():
        _read_setting(prefix + name, fields_of(kind)[name].kind, value)


def check_keys(values: Mapping[Any, Any], allowed: Iterable[str], prefix: str = "") -> None:
    """Raise SettingError for a key that is not among `allowed`; it names the nearest one."""
    allowed = list(allowed)
    for key in values:
        if str(key) not in allowed:
            raise SettingError(
                f"{prefix}{key} is not a setting; allowed: {', '.join(allowed)}."
                f"{did_you_mean(key, allowed, prefix)}"
            )


def warn(sentence: str) -> None:
    """Tell the user of a setting that is allowed, but has no effect or is rarely wanted."""
    warnings.warn(sentence, stacklevel=2)


def did_you_mean(given: object, allowed: Iterable[str], prefix: str = "", most: int = 1) -> str:
    """Return a sentence with the allowed names that are most like the given one, or ""."""
    near = difflib.get_close_matches(str(given), list(allowed), n=most)
    return f" Did you mean {' or '.join(prefix + name for name in near)}?" if near else ""


def in_words(kind: Any, value: Any = None) -> str:
    """Say what a type allows, such as "an integer >= 1, or all"."""
    origin = get_origin(kind)
    if origin in (Union, UnionType):
        return ", or ".join(in_words(option, value) for option in get_args(kind))
    if origin is Literal:
        return " | ".join(dict.fromkeys(map(str, get_args(kind))))
    if origin is not Annotated:
        return NOUNS.get(origin or kind, "a mapping")
    inner, meta = get_args(kind)
    # An upper bound above 1 is named only to somebody who has passed it.
    reached = max(1, value) if isinstance(value, int | float) else 1
    bounds = [
        f"{sign} {bound:,}" if isinstance(bound, int) else f"{sign} {bound:g}"
        for name, sign in BOUNDS.items()
        if (bound := getattr(meta, name)) is not None and (sign[0] == ">" or bound <= reached)
    ]
    if meta.le == FINITE and reached > FINITE:
        bounds[-1] = "finite"
    if inner is str and meta.min_length:
        bounds.append("that is not empty")
    return f"{meta.title or in_words(inner)} {' and '.join(bounds)}".strip()


def _read_setting(name: str, kind: Any, value: Any) -> Any:
    if is_struct(kind):
        return read_struct(kind, value, f"{name}.")
    if isinstance(value, float) and math.isnan(value):
        raise SettingError(f"{name} is nan; allowed: {in_words(kind)}.")
    if _is_whole(value) and not _takes_floats(kind):
        value = int(value)  # as 1e10
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        said = f"allowed: {in_words(kind, value)}"
        if isinstance(value, list | dict) and NOUNS.get(type(value), "") in said:
            text = str(error).partition(" - at ")[0]  # msgspec says what in it is wrong
            said = text[0].lower() + text[1:]
        raise SettingError(f"{name} is {value!r}; {said}.") from error


def _is_whole(value: Any) -> bool:
    return isinstance(value, float) and value.is_integer() and abs(value) < 2**63


def _takes_floats(kind: Any) -> bool:
    return kind in (float, Any) or any(map(_takes_floats, get_args(kind)))
