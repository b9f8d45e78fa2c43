"""Infers a role from a file's or folder's name: "train", "validation", "test", or None."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable

TRAIN = "train"
VALIDATION = "validation"
TEST = "test"
# These words name a split wherever they stand.
_PLAIN = {"train": TRAIN, "training": TRAIN, "test": TEST}
_PLAIN |= dict.fromkeys(("val", "valid", "validation"), VALIDATION)
# These do so only beside data that is named for training: `dev/` may be any folder.
_ALL = _PLAIN | dict.fromkeys(("dev", "eval", "evaluation"), VALIDATION)
_ALL |= dict.fromkeys(("testing", "holdout", "heldout"), TEST)
_ALL |= {word + end: role for word, role in _ALL.items() for end in ("set", "data")}


def role_of_word(word: str) -> str | None:
    """Return the role for a word that is known to name a split, as in a column `split`."""
    return _ALL.get(word.strip().lower())


def role_of_folder(name: str) -> str | None:
    """Return the role of `train`, `val2017` and the like; `test_tube` has none."""
    return _PLAIN.get(name.lower().rstrip("0123456789"))


def role_of_stem(name: str) -> str | None:
    """Return the role of a file whose whole stem names a split, such as `valid.txt`."""
    return _PLAIN.get(name.lower().partition(".")[0])


def role_of_words(name: str, beside_train: bool) -> str | None:
    """Return the role of the first word that names a split, as in `c4-validation.00000.json`.

    Args:
        beside_train: whether other names mark training data. If so, names such as `dev.jsonl` and
            `myTestSet.csv` count too.
    """
    roles = _ALL if beside_train else _PLAIN
    words = _words(name if beside_train else name.lower())
    return next((roles[word] for word in words if word in roles), None)


def paired_roles(names: Iterable[str]) -> dict[str, str]:
    """Return the roles of names that differ only in a word for a split, such as `cc3m_train` and
    `cc3m_val`. One name of each such group must be for training."""
    alike: defaultdict[tuple[str, ...], dict[str, str]] = defaultdict(dict)
    for name in sorted(names):
        words = _words(name)
        for at, word in enumerate(words):
            if word in _ALL:
                alike[*words[:at], "", *words[at + 1 :]][name] = _ALL[word]
    paired: dict[str, str] = {}
    for roles in alike.values():
        has_train_and_other = {TRAIN} < set(roles.values())
        if has_train_and_other:
            # A name that another of its words has held out stays held out.
            paired |= {name: roles[name] for name in roles if paired.get(name, TRAIN) == TRAIN}
    return paired


def roles_of_folders(folders: Iterable[str]) -> dict[str, tuple[str | None, ...]]:
    """Return the role of each component of each folder's path, by `role_of_folder` or else by
    `paired_roles`. A `training/` that holds `train/` and `val/` has no role itself."""
    paths = {folder: folder.split("/") if folder else [] for folder in folders}
    all_names = {name for names in paths.values() for name in names}
    paired = paired_roles(all_names)
    roles = {name: role_of_folder(name) or paired.get(name) for name in all_names}
    child_roles: defaultdict[tuple[str, ...], set[str | None]] = defaultdict(set)
    for names in paths.values():
        for depth in range(1, len(names)):
            if roles[names[depth - 1]] == TRAIN:
                child_roles[*names[:depth]].add(roles[names[depth]])
    # These folders hold a training split and another split, and nothing else.
    divided = {path for path, held in child_roles.items() if {TRAIN} < held and None not in held}
    return {
        folder: tuple(
            None if tuple(names[:depth]) in divided else roles[name]
            for depth, name in enumerate(names, 1)
        )
        for folder, names in paths.items()
    }


def _words(name: str) -> list[str]:
    return [word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)]
