"""The one reader of YAML that people type: settings, network profiles, fault plans and keys.

Numbers are those of YAML 1.2: `7e-1` is 0.7, `050` is 50, and `12:00:00` is text, as dates are. A
repeated key is refused. Every error is a ValueError of one line that names file and line.

No library's reader does this. OmegaConf's takes Slurm's `12:00:00` for 43200. ruamel.yaml's takes
`no` for text, which is true to the constructor that gets it, while Hydra takes it for false.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Hashable, Mapping
from itertools import chain
from pathlib import Path
from typing import Any

import yaml
from yaml._yaml import CParser
from yaml.composer import Composer
from yaml.constructor import SafeConstructor
from yaml.resolver import Resolver

from dd_lightning.errors import SettingError
from dd_lightning.files import write_atomically
from dd_lightning.settings.encodings import encoding_of
from dd_lightning.stored.settings import migrate_settings

MAX_BYTES = 2**20  # of a file, and of its values once every alias is expanded
MAX_VALUES = 50_000  # keys, scalars, lists and mappings, once every alias is expanded
MAX_DEPTH = 32
CHECKSUM = "# Checksum, to delete if you change a value: "

_TAG = "tag:yaml.org,2002:"
_DIGITS = r"[0-9][0-9_]*"
_EXPONENT = r"[eE][-+]?[0-9]+"
_NUMBERS = {
    f"{_TAG}int": rf"[-+]?(?:{_DIGITS}|0x[0-9a-fA-F_]+|0o[0-7_]+|0b[01_]+)",
    f"{_TAG}float": (
        rf"[-+]?(?:(?:{_DIGITS}\.[0-9_]*|\.{_DIGITS})(?:{_EXPONENT})?|{_DIGITS}{_EXPONENT}"
        r"|\.(?:inf|Inf|INF))|\.(?:nan|NaN|NAN)"
    ),
}
# YAML takes these for letters, so that an indented key would silently become another one
_ODD_SPACES = re.compile(r"^ *(?:- *|[\w.-]+: *)?[\u00a0\u2000-\u200b\u202f\u3000]", re.MULTILINE)


def read_yaml(path: str | os.PathLike[str]) -> Any:
    """Return the values of a YAML file; None if it is empty.

    Raises:
        ValueError: it cannot be read, is no YAML, or is past one of this module's limits.
    """
    return parse_yaml(read_text(path), os.fspath(path))


def checksum_of(text: str) -> str:
    """Return a checksum that ignores lines of comment, and the line ends that a copy may change."""
    kept = "\n".join(line for line in re.split(r"\r?\n", text) if line and line[0] != "#")
    return f"{zlib.crc32(kept.encode()):08x}"


def checksum_line(*texts: str) -> str:
    """Return the comment that states the checksum of each text."""
    return f"{CHECKSUM}{' '.join(map(checksum_of, texts))}\n"


def stated_checksums(text: str) -> list[str] | None:
    """Return the checksums in a text's `checksum_line`, or None if it has none."""
    found = re.search(rf"^{CHECKSUM}(.*)", text, re.MULTILINE)
    return found[1].split() if found else None


def verified(text: str, path: Path) -> str:
    """Return a file's text. Raises SettingError if it states a checksum, and has another."""
    if stated_checksums(text) not in (None, [checksum_of(text)]):
        raise SettingError(
            f"{path} is damaged or was edited. Put back a copy of it. To keep an edit, delete the "
            "line of its checksum."
        )
    return text


def read_checked(path: Path) -> Any:
    """Read a file as `read_yaml` does, once it is `verified`."""
    return parse_yaml(verified(read_text(path), path), str(path))


def read_text(path: str | os.PathLike[str], max_bytes: int = MAX_BYTES, kind: str = "YAML") -> str:
    """Read a text file of at most `max_bytes`, in UTF-8 or as its byte order mark says.

    Raises:
        ValueError: it cannot be read, is larger, or is in another encoding.
    """
    try:
        with open(path, "rb") as file:
            data = file.read(max_bytes + 1)
    except OSError as error:
        raise SettingError(f"{path} cannot be read: {error.strerror}.") from error
    if len(data) > max_bytes:
        raise SettingError(f"{path} is too large; allowed: {max_bytes // 2**20} MiB of {kind}.")
    encoding = encoding_of(data)
    try:
        return data.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise SettingError(
            f"{path}, line {line}: this is not {encoding.upper()}; save the file as UTF-8."
        ) from None


def parse_yaml(text: str, name: str, words: str = "") -> Any:
    """Parse a YAML text as `read_yaml` does. `name` stands for the text in errors.

    Args:
        words: the last part of the keys whose lists hold text as typed, such as `050` or `no`.
    """

    def refusal(line: int, problem: str) -> ValueError:  # no excerpt: the line may hold a secret
        return SettingError(f"{name}, line {line + 1}: {' '.join(problem.split())}.")

    if odd := _ODD_SPACES.search(text) or yaml.reader.Reader.NON_PRINTABLE.search(text):
        problem = f"the invisible character U+{ord(odd[0][-1]):04X}; use plain spaces, and UTF-8"
        raise refusal(text.count("\n", 0, odd.start()), problem)
    try:
        return _Loader(text, words).get_single_data()
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line if error.problem_mark else 0
        raise refusal(line, _explain(error, "".join(text.split("\n")[line : line + 1]))) from None


def _explain(error: yaml.MarkedYAMLError, line: str) -> str:
    if re.match(r" *\t", line):
        return "a tab; YAML is indented with spaces"
    if line.lstrip().startswith("```"):
        return "a Markdown fence; take this line out"
    if error.context and error.context_mark:
        return f"{error.problem} ({error.context}, from line {error.context_mark.line + 1})"
    return str(error.problem)


def _error(problem: str, mark: Any) -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(problem=problem, problem_mark=mark)


class _Loader(Composer, CParser, SafeConstructor, Resolver):
    """PyYAML's safe loader with limits, the numbers of YAML 1.2, and no repeated keys.

    Nodes are composed in Python, since the composer in C has no bound on its recursion.
    """

    def __init__(self, text: str, words: str) -> None:
        CParser.__init__(self, text)
        for base in (Composer, SafeConstructor, Resolver):
            base.__init__(self)
        self._words = words
        self._depth = self._values = self._characters = 0

    def compose_node(self, parent: Any, index: Any) -> Any:
        event: Any = self.peek_event()
        if isinstance(event, yaml.AliasEvent):
            node = super().compose_node(parent, index)
            self._count_expanded(node, self._depth, event.start_mark)
            return node
        self._count(event, self._depth, event.start_mark)
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        if isinstance(node, yaml.MappingNode):
            self._check_keys(node)
        return node

    def _count(self, item: yaml.Event | yaml.Node, depth: int, mark: Any) -> None:
        self._values += 1
        if isinstance(item, yaml.ScalarEvent | yaml.ScalarNode):
            self._characters += len(item.value)
        elif depth >= MAX_DEPTH:
            raise _error(f"nested too deeply; allowed: {MAX_DEPTH} levels", mark)
        if self._values > MAX_VALUES or self._characters > MAX_BYTES:
            allowed = f"{MAX_VALUES:,} values and {MAX_BYTES // 2**20} MiB, aliases expanded"
            raise _error(f"too much; allowed: {allowed}", mark)

    def _count_expanded(self, node: Any, depth: int, mark: Any) -> None:
        if node.end_mark is None:
            raise _error("an alias inside the value that it names", mark)
        self._count(node, depth, mark)
        if isinstance(node, yaml.CollectionNode):
            is_mapping = isinstance(node, yaml.MappingNode)
            for child in chain.from_iterable(node.value) if is_mapping else node.value:
                self._count_expanded(child, depth + 1, mark)

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        try:
            return super().construct_object(node, deep)
        except (ValueError, LookupError, AttributeError):  # as `!!int x`, or 5000 digits
            raise _error(f"no valid {node.tag.removeprefix(_TAG)}", node.start_mark) from None

    def construct_integer(self, node: yaml.ScalarNode) -> int:
        text = node.value.replace("_", "")
        return int(text, 10 if text.lstrip("+-").isdecimal() else 0)

    def _check_keys(self, node: yaml.MappingNode) -> None:
        lines: dict[Hashable, int] = {}
        for key, value in node.value:
            if not isinstance(key, yaml.ScalarNode) or key.tag == f"{_TAG}merge":
                continue
            name = self.construct_object(key)
            if not isinstance(name, Hashable):
                raise _error("a key must be a word or a number", key.start_mark)
            if name in lines:
                problem = f"the key {name!r} is repeated; line {lines[name]} has it too"
                raise _error(problem, key.start_mark)
            lines[name] = key.start_mark.line + 1
            has_words = self._words and str(name).rpartition(".")[2] == self._words
            if has_words and isinstance(value, yaml.SequenceNode):
                value.value = [*map(_as_text, value.value)]


def _as_text(node: yaml.Node) -> yaml.Node:
    if not isinstance(node, yaml.ScalarNode):
        return node
    return yaml.ScalarNode(f"{_TAG}str", node.value, node.start_mark, node.end_mark)


_REPLACED = {*_NUMBERS, f"{_TAG}timestamp", f"{_TAG}value"}
_Loader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag not in _REPLACED]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}
for _tag, _pattern in _NUMBERS.items():
    _Loader.add_implicit_resolver(_tag, re.compile(rf"(?:{_pattern})\Z"), list("-+.0123456789"))
_Loader.yaml_constructors = _Loader.yaml_constructors | {f"{_TAG}int": _Loader.construct_integer}


def write_stored(path: Path, values: Mapping[str, Any]) -> None:
    """Write a run's settings for `read_stored`, with a checksum, for their owner alone."""
    text = yaml.safe_dump(values, sort_keys=False, allow_unicode=True)
    write_atomically(path, checksum_line(text) + text, private=True)


def read_stored(path: Path) -> dict[str, Any]:
    """Read and migrate settings that a run has written, with the PyYAML rules that wrote them."""
    try:
        values = yaml.safe_load(verified(path.read_bytes().decode("utf-8-sig"), path))
    except OSError as error:
        raise SettingError(f"{path} cannot be read: {error.strerror}.") from error
    except (yaml.YAMLError, UnicodeError):  # no excerpt: the line may hold a secret
        raise SettingError(
            f"{path} cannot be read: it is no YAML. Put back the file that the run wrote."
        ) from None
    if not isinstance(values, dict):
        raise SettingError(f"{path} holds no settings; put back the file that the run wrote.")
    return migrate_settings(values)
