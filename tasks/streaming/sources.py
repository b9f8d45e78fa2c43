"""Which files are trained on and which validate: from the settings to `Source`s."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import xxhash

from dd_lightning.errors import SettingError
from dd_lightning.records import Account
from dd_lightning.tasks.data.files import (
    IMAGE_SUFFIXES,
    File,
    by_role,
    describe,
    keep,
    list_files,
    with_sizes,
)
from dd_lightning.tasks.data.images import ImageFormats, folder_classes
from dd_lightning.tasks.data.records import Formats, Part, decode_text
from dd_lightning.tasks.data.web import shown

from .prepare import Component, read_mixture

# Without a validation set, this share of the training data is held out, up to these amounts.
HELD_OUT = Fraction(1, 20)
HELD_OUT_BYTES = 2**27
HELD_OUT_IMAGES = 10_000  # of single files


@dataclass(frozen=True)
class Source:
    """Files laid end to end on the line from 0 to 1, each as long as its size, and a part of that
    line. Slots, ranks and loader processes divide the part among them: they need not talk, and
    there may be fewer files than readers.

    Args:
        name: for messages.
        files: in an order that depends on their names alone, so that each part is a fair sample.
        weight: its share of a mixture.
    """

    name: str
    files: tuple[File, ...]
    weight: float = 1.0
    part: Part = Part()  # noqa: RUF009 (a tuple)

    @classmethod
    def of(cls, component: Component, files: Sequence[File]) -> Source:
        """All of these files."""
        ordered = sorted(files, key=lambda file: _hash(file.name))
        return cls(", ".join(map(shown, component.paths)), tuple(ordered), component.weight)

    @cached_property
    def has_sizes(self) -> bool:
        """Whether all are known: those of single images and of a `pipe:` are not."""
        return all(file.size is not None for file in self.files)

    @cached_property
    def borders(self) -> np.ndarray:
        """`[files + 1]`: where each file begins, and the last ends. Without sizes, each has 1."""
        sizes = (max(1, file.size or 0) if self.has_sizes else 1 for file in self.files)
        return np.cumsum([0, *sizes])

    @cached_property
    def identity(self) -> str:
        """The same for every copy of these files, wherever it lies."""
        listing = "".join(f"{file.name}\0{file.size}\0" for file in self.files)
        return f"{_hash(f'{listing}{self.weight}{self.part}'):016x}"

    def split(self) -> tuple[Source, Source]:
        """What is trained on, and the end of the line, which is held out."""
        if self.has_sizes:
            most = HELD_OUT_BYTES
        else:
            most = HELD_OUT_IMAGES if self.files[0].has_suffix(*IMAGE_SUFFIXES) else 1
        border = 1 - min(HELD_OUT, Fraction(most, int(self.borders[-1])))
        return replace(self, part=Part(end=border)), replace(self, part=Part(start=border))


@dataclass(frozen=True, slots=True)
class Sources:
    """The components of the training and of the validation data."""

    train: list[Source]
    validation: list[Source]


def find_sources(train: Any, validation: Any, formats: Formats, account: Account) -> Sources:
    """List the files of `task.data.train` and `task.data.validation`.

    Without the latter, a component validates on its own `val` files, else on a held-out part.

    Raises:
        ValueError: a path is wrong, or holds nothing that `formats` reads.
    """
    given = find_validation(validation, "validation", formats, account) if validation else []
    taken = {file.identity for source in given for file in source.files}
    found, held_out = Sources([], list(given)), []
    for component in read_mixture(train, "task.data.train"):
        roles = by_role(_listed(component, "train", formats, account), account)
        files = [file for file in roles.train if file.identity not in taken]
        if not files:
            raise SettingError(
                f"task.data.train is {', '.join(map(shown, component.paths))}, all of whose files "
                "are for validation or testing: add others, or name these one by one"
            )
        source = Source.of(component, with_sizes(files))
        account.sources.insert(len(found.train), _describe("train", source))
        if given:
            used = [file for file in roles.validation if file.identity in taken]
            keep(roles.validation, used, "a validation set beside the one that is named", account)
        elif roles.validation:
            found.validation.append(Source.of(component, with_sizes(roles.validation)))
            account.sources.append(_describe("validation", found.validation[-1]))
            held_out.append(f"the files of {source.name} that are named for validation")
        else:
            source, end = source.split()
            found.validation.append(end)
            held_out.append(f"{float(100 * (1 - end.part.start)):.2g}% of {source.name}")
        found.train.append(source)
    _check_apart(found)
    account.held_out = "; ".join(held_out) or "the files of task.data.validation"
    return found


def find_validation(value: Any, role: str, formats: Formats, account: Account) -> list[Source]:
    """The sources of `task.data.ROLE`; of a folder that has `train` and `val`, the latter."""
    sources = []
    for component in read_mixture(value, f"task.data.{role}"):
        files = _listed(component, role, formats, account)
        files = by_role(files, Account()).validation or files
        sources.append(Source.of(component, with_sizes(files)))
        account.sources.append(_describe(role, sources[-1]))
    return sources


def find_training(value: Any, role: str, formats: Formats, account: Account) -> list[Source]:
    """The sources of `task.data.ROLE`, which are only trained on: no part is held out."""
    sources = []
    for component in read_mixture(value, f"task.data.{role}"):
        roles = by_role(_listed(component, role, formats, account), account)
        keep(roles.validation, [], "a validation set", account)
        if not roles.train:
            raise SettingError(f"task.data.{role} has files for validation or testing only")
        sources.append(Source.of(component, with_sizes(roles.train)))
        account.sources.append(_describe(role, sources[-1]))
    return sources


def class_names(train: Any, classes: Any = None, role: str = "train") -> tuple[str, ...]:
    """The classes of `task.data.ROLE`, in the order of their numbers.

    Args:
        classes: None: the names of its folders. Else their number, a list of names, or a text file
            with one name a line. Tars hold only numbers, so they need it.

    Raises:
        ValueError: there are fewer than two, or `classes` does not fit the folders.
    """
    listed = Account()
    if isinstance(classes, str | os.PathLike):
        try:
            lines = decode_text(Path(classes).expanduser().read_bytes())[0].split("\n")
        except OSError as error:
            raise SettingError(f"task.data.classes is {classes!r}, no file: {error}") from error
        classes = [line.strip() for line in lines if line.strip()]
    if classes is not None and not isinstance(classes, int):
        names = tuple(map(str, classes)) if isinstance(classes, Sequence) else ()
    else:
        files = []
        for component in read_mixture(train, f"task.data.{role}"):
            roles = by_role(_listed(component, role, ImageFormats(()), listed), listed)
            files += roles.train if role == "train" else roles.validation or roles.train
        names = folder_classes(files)
        if names and classes not in (None, len(names)):
            raise SettingError(
                f"task.data.classes is {classes}, but task.data.{role} has {len(names)} "
                f"({', '.join(names[:8])}): leave task.data.classes out"
            )
        names = names or tuple(map(str, range(classes or 0)))
    if len(names) < 2:
        raise SettingError(
            f"task.data.{role} has the classes {list(names)}, needed are two or more: a folder for "
            "each, right below it or below its train/; or of tars task.data.classes as their "
            "number, a list of names or a file of names"
            + "".join(f"; {line}" for line in listed.lines_of("left_out"))
        )
    return names


def _listed(component: Component, role: str, formats: Formats, account: Account) -> list[File]:
    setting = f"task.data.{role}"
    return formats.select(list_files(component.paths, setting, account), setting, account)


def _describe(role: str, source: Source) -> dict[str, object]:
    return describe(role, source.name, source.files, source.weight)


def _check_apart(sources: Sources) -> None:
    """Raises ValueError where one component of a mixture trains on what another validates on."""
    if len(sources.train) < 2:
        return
    for held_out in sources.validation:
        taken = {file.identity for file in held_out.files}
        for source in sources.train:
            shared = (file for file in source.files if file.identity in taken)
            if source.files is not held_out.files and (file := next(shared, None)):
                raise SettingError(
                    f"task.data.train has {file.name} both in {source.name} and in "
                    f"{held_out.name}, so one would train on what the other holds out: name each "
                    "file once, or give task.data.validation"
                )


def _hash(text: str) -> int:
    return xxhash.xxh3_64_intdigest(text.encode(errors="surrogateescape"))
