"""Writes text so that Hydra, and a shell before it, read it back unchanged."""

from __future__ import annotations

import re
import shlex

# Hydra takes any other text for a number, a constant, or a part of its grammar.
_PLAIN = re.compile(
    r"[\w.-]*/[\w./-]*|\.+|(?!(?i:null|true|false|inf|nan)\Z)[A-Za-z][\w.-]*", re.ASCII
)


def quoted(text: str, quote: str = "'") -> str:
    """Return the text as a value in one of Hydra's overrides."""
    text = re.sub(r"(\\*)\$\{", r"\1\1\\${", text)
    if text == "???":  # OmegaConf has no escape for its missing value, so an interpolation makes it
        text = "${oc.select:_,?}??"
    escaped = re.sub(rf"(\\*)({quote}|\Z)", lambda found: _escaped(*found.groups()), text)
    return f"{quote}{escaped}{quote}"


def setting_as_typed(name: str, text: object) -> str:
    """Return the override `name=text` as one word of a printed command."""
    value = str(text) if _PLAIN.fullmatch(str(text)) else quoted(str(text), '"')
    return shlex.quote(f"{name}={value}")


def _escaped(backslashes: str, quote: str) -> str:
    """In Hydra's quotes, a backslash escapes only before a quote or the end."""
    return 2 * backslashes + (quote and f"\\{quote}")
