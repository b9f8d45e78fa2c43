"""What a name says that data is for: "train", "validation", "test", or None."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable

TRAIN, VALIDATION, TEST = "train", "validation", "test"
# These words name a split wherever they stand.
_PLAIN = {"train": TRAIN, "training": TRAIN, "test": TEST}
_PLAIN |= dict.fromkeys(("val", "valid", "validation"), VALIDATION)
# These do so only beside data that is named for training: `dev/` may be any folder.
_ALL = _PLAIN | dict.fromkeys(("dev", "eval", "evaluation"), VALIDATION)
_ALL |= dict.fromkeys(("testing", "holdout", "heldout"), TEST)
_ALL |= {word + end: role for word, role in _ALL.items() for end in ("set", "data")}


def role_of_word(word: str) -> str | None:
    """Of a word that is known to name a split, as in a column `split`."""
    return _ALL.get(word.strip().lower())


def role_of_folder(name: str) -> str | None:
    """The role of `train`, `val2017` and the like; `test_tube` has none."""
    return _PLAIN.get(name.lower().rstrip("0123456789"))


def role_of_stem(name: str) -> str | None:
    """Of a file by its whole name, as `valid.txt`."""
    return _PLAIN.get(name.lower().partition(".")[0])


def role_of_words(name: str, beside_train: bool) -> str | None:
    """Of a file by the first word of its name that has one, as in `c4-validation.00000.json.gz`.

    Args:
        beside_train: others are named for training. Then `dev.jsonl` and `myTestSet.csv` count too.
    """
    roles = _ALL if beside_train else _PLAIN
    words = _words(name if beside_train else name.lower())
    return next((roles[word] for word in words if word in roles), None)


def roles_of_folders(folders: Iterable[str]) -> dict[str, tuple[str | None, ...]]:
    """For each path of a folder, the role of each name in it.

    Besides `role_of_folder`, names have one that differ only in a word for a split, of which one is
    for training: `cc3m_train` and `cc3m_val`, `split=train` and `split=test`.
    """
    paths = {folder: folder.split("/") if folder else [] for folder in folders}
    alike: defaultdict[tuple[str, ...], dict[str, str]] = defaultdict(dict)
    for name in sorted({name for names in paths.values() for name in names}):
        words = _words(name)
        for at, word in enumerate(words):
            if word in _ALL:
                alike[*words[:at], "", *words[at + 1 :]][name] = _ALL[word]
    paired: dict[str, str] = {}
    for roles in alike.values():
        if {TRAIN} < set(roles.values()):
            paired |= roles
    return {
        folder: tuple(role_of_folder(name) or paired.get(name) for name in names)
        for folder, names in paths.items()
    }


def _words(name: str) -> list[str]:
    return [word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)]
