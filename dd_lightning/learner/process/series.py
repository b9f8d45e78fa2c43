"""Recognizes a series of snapshots by its names, such as `epoch-3.pt` and `epoch-4.pt`."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

_NUMBER = re.compile(r"[0-9]+")
_NAMED = re.compile(r"(?<![a-z])(?:epoch|ep|step|iter|checkpoint|ckpt)[-_=]?([0-9]+)", re.I)


def is_numbered(path: str, numbers: Collection[int], since_ms: int) -> bool:
    """Return whether a path has one of these numbers as that of its snapshot.

    `run1/gpt2.pt` has numbers too. So the path must say what the number counts, or the file must
    have a neighbour as recent as `since_ms` whose name differs only in its numbers.
    """
    if any(int(number) in numbers for number in _NAMED.findall(path)):
        return True
    file = Path(path)
    if not any(number in numbers for number in _numbers(file.name)):
        return False
    others = (other for other in file.parent.glob("*") if _are_alike(other.name, file.name))
    return any(_is_recent(other, since_ms) for other in others)


def precedes(earlier: str, later: str) -> bool:
    """Return whether two files belong to snapshots of one series, in this order."""
    for first, second in zip(Path(earlier).parts, Path(later).parts, strict=False):
        if first != second:
            return _are_alike(first, second) and _numbers(first) < _numbers(second)
    return False


def _numbers(name: str) -> list[int]:
    return list(map(int, _NUMBER.findall(name)))


def _are_alike(first: str, second: str) -> bool:
    return first != second and _NUMBER.split(first) == _NUMBER.split(second)


def _is_recent(path: Path, since_ms: int) -> bool:
    try:
        return 1000 * path.lstat().st_mtime >= since_ms
    except FileNotFoundError:  # another learner has just deleted it
        return False
