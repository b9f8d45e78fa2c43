"""Reads and changes nested mappings of settings by dotted keys.

OmegaConf has such functions too, but it would split a site's name at its dots, and would take a
`${` in a stored text for an interpolation.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


def value_at(values: Any, key: str) -> Any:
    """Return the value of a dotted key, or None where it is missing."""
    for name in _names(values, key):
        values = values.get(name) if isinstance(values, Mapping) else None
    return values


def set_value(values: dict[str, Any], key: str, value: Any) -> None:
    """Set a dotted key, and make the mappings that lead to it."""
    *groups, last = _names(values, key)
    for name in groups:
        if not isinstance(values.get(name), dict):
            values[name] = {}
        values = values[name]
    values[last] = value


def merged(base: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two nested mappings into a new one. The values of `own` win."""
    result = dict(base)
    for key, value in own.items():
        nested = isinstance(value, Mapping) and isinstance(base.get(key), Mapping)
        result[key] = merged(base[key], value) if nested else value
    return result


def flatten(values: Mapping[Any, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested settings by their dotted keys."""
    flat: dict[str, Any] = {}
    for key, value in values.items():
        name = f"{prefix}{key}"
        flat |= flatten(value, f"{name}.") if isinstance(value, Mapping) else {name: value}
    return flat


def is_below(key: str, parents: Iterable[str]) -> bool:
    """Whether a dotted key is one of `parents`, or lies inside one of them."""
    return any(f"{key}.".startswith(f"{parent}.") for parent in parents)


def _names(values: Any, key: str) -> list[str]:
    """Split a dotted key. A name that `values` has, such as a site's, keeps its own dots."""
    if not isinstance(values, Mapping) or "." not in key:
        return key.split(".")
    sections = (section for section in map(str, values) if key.startswith(f"{section}."))
    first = max(sections, key=len, default=key.partition(".")[0])
    return [first, *_names(values.get(first), key[len(first) + 1 :])]
