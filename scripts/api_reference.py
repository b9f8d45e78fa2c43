"""Turns docstrings into the entries of docs/api.md. `generate_docs.py` calls this.

An entry begins with a comment that has the line `::: PATH [MEMBER ...]`, and ends at `END`.
Griffe reads the source without importing it.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import griffe

ROOT = Path(__file__).resolve().parents[1]
END = "<!-- end of entry -->"
ENTRY = re.compile(rf"(?P<comment><!--\n::: (?P<names>[^\n]+)\n-->\n).*?{END}", re.DOTALL)
STARS = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}
LITERAL_BLOCK = re.compile(r"::\n((?:\n+    .*)+)")  # as reStructuredText marks an example
LINE_WIDTH = 80


def with_entries(page: str) -> str:
    package = griffe.load("dd_lightning", search_paths=[ROOT], allow_inspection=False)

    def entry(match: re.Match[str]) -> str:
        path, *members = match["names"].split()
        subject = package[path.removeprefix("dd_lightning.")]
        blocks = [f"### `{subject.name}`", *describe(subject)]
        for name in members:
            blocks += [f"#### `{subject.name}.{name}`", *describe(subject[name])]
        return match["comment"] + "\n" + "\n\n".join([*blocks, END])

    return ENTRY.sub(entry, page)


def describe(subject: Any) -> Iterator[str]:
    """Yield the signature and the docstring as blocks of Markdown."""
    if subject.is_function or (subject.is_class and subject.parameters):
        yield f"```py\n{signature(subject)}\n```"
    if subject.docstring is None:
        raise SystemExit(f"docs/api.md lists {subject.path}, which needs a docstring.")
    for section in subject.docstring.parse("google", warnings=False, returns_multiple_items=False):
        match section.kind.value:
            case "text":
                yield LITERAL_BLOCK.sub(fenced, section.value)
            case "other parameters":
                yield table("option", section.value)
            case "parameters":
                yield table("argument", section.value)
            case "attributes":
                yield table("attribute", section.value)
            case "returns":
                yield f"**Returns:** {section.value[0].description}"
            case "raises":
                for error in section.value:
                    yield f"**Raises** `{error.annotation}`: {error.description}"
            case kind:
                raise SystemExit(f"{subject.path} has a section of the unknown kind {kind!r}.")


def fenced(block: re.Match[str]) -> str:
    return f":\n\n```py\n{textwrap.dedent(block[1]).strip()}\n```"


def signature(subject: Any) -> str:
    words: list[str] = []
    for parameter in subject.parameters:
        if parameter.name in ("self", "cls"):
            continue
        has_star = any(word.startswith("*") for word in words)
        if parameter.kind is griffe.ParameterKind.keyword_only and not has_star:
            words.append("*")
        word = STARS.get(parameter.kind, "") + parameter.name
        if parameter.annotation is not None:
            word += f": {parameter.annotation}"
        if parameter.default is not None and parameter.kind not in STARS:
            word += f" = {parameter.default}"
        words.append(word)
    result = f" -> {subject.returns}" if subject.is_function and subject.returns else ""
    line = f"{subject.name}({', '.join(words)}){result}"
    if len(line) <= LINE_WIDTH:
        return line
    return "\n".join([f"{subject.name}(", *(f"    {word}," for word in words), f"){result}"])


def table(heading: str, items: Iterable[Any]) -> str:
    rows = [f"| {heading} | meaning |", "|---|---|"]
    for item in items:
        meaning = " ".join(item.description.split()).replace("|", r"\|")
        rows.append(f"| `{item.name}` | {meaning} |")
    return "\n".join(rows)
