"""Turns `task.data.train` and `task.data.validation` into the `Source`s that are streamed.

It lists the files, tells training files from validation files, and keeps the two apart.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.encodings import decode_text
from dd_lightning.tasks.data.fetch import open_file
from dd_lightning.tasks.data.files import (
    IMAGE_SUFFIXES,
    File,
    Roles,
    by_role,
    describe,
    list_files,
    role_of,
)
from dd_lightning.tasks.data.hub_datasets import dataset_files, is_hub_name
from dd_lightning.tasks.data.images import ImageFormats, folder_classes
from dd_lightning.tasks.data.records import (
    BadSample,
    Formats,
)
from dd_lightning.tasks.data.splits import TEST, TRAIN, VALIDATION
from dd_lightning.tasks.data.web import shown

from .prepare import MIXED, Component, read_mixture
from .shares import Source

CLASS_NAMES = "classnames.txt"  # beside the tars of CLIP's benchmarks


@dataclass(frozen=True, slots=True)
class Sources:
    """The components of the training and of the validation data."""

    train: list[Source]
    validation: list[Source]


def find_sources(
    train: Any, validation: Any, formats: Formats, account: Account, order: str = MIXED
) -> Sources:
    """List the files of `task.data.train` and `task.data.validation`; False means none.

    Without the latter, a component validates on its own `val` files, else on a held-out part.

    Raises:
        ValueError: a path is wrong, or holds nothing that `formats` reads.
    """
    named_sets = []
    if validation:
        named_sets = find_validation(validation, "validation", formats, account, order)
    reserved = {file.identity for source in named_sets for file in source.files}
    sources = Sources([], list(named_sets))
    descriptions = []  # of what each component holds out
    for component in [] if train is False else read_mixture(train, "task.data.train"):
        roles = _listed(component, "train", formats, account, order)
        files = [file for file in roles.train if not reserved or file.identity not in reserved]
        if not files:
            raise SettingError(
                f"task.data.train is {_name(component)}, all of whose files are for validation or "
                "testing: add others, or name these one by one"
            )
        source = _source(component, files, formats, order)
        account.sources.insert(len(sources.train), _describe("train", source))
        if named_sets:
            unused = [file for file in roles.validation if file.identity not in reserved]
            _leave_out(unused, "a validation set beside the one that is named", account)
        elif validation is False:
            _leave_out(roles.validation, "a validation set", account)
        elif roles.validation:
            sources.validation.append(_source(component, roles.validation, formats, order))
            account.sources.append(_describe("validation", sources.validation[-1]))
            descriptions.append(f"the files of {source.name} that are named for validation")
        else:
            source, held_out, description = source.split()
            sources.validation.append(held_out)
            descriptions.append(description)
        sources.train.append(source)
    if named_sets:
        account.held_out = "the files of task.data.validation"
    else:
        _check_apart(sources)
        account.held_out = "; ".join(descriptions)
    return sources


def find_validation(
    value: Any, role: str, formats: Formats, account: Account, order: str = MIXED
) -> list[Source]:
    """Return the sources of `task.data.ROLE`. A folder with splits gives `val`, or else `test`."""
    sources = []
    for component in read_mixture(value, f"task.data.{role}"):
        files = _listed(component, role, formats, account, order).validation
        source = _source(component, files, formats, order)
        sources.append(replace(source, set_name=component.set_name))
        account.sources.append(_describe(f"{role} {component.set_name}".strip(), source))
    return sources


def find_training(
    value: Any, role: str, formats: Formats, account: Account, order: str = MIXED
) -> list[Source]:
    """Return the sources of `task.data.ROLE`, which are only trained on: no part is held out."""
    sources = []
    for component in read_mixture(value, f"task.data.{role}"):
        roles = _listed(component, role, formats, account, order)
        _leave_out(roles.validation, "a validation set", account)
        if not roles.train:
            raise SettingError(f"task.data.{role} has files for validation or testing only")
        sources.append(_source(component, roles.train, formats, order))
        account.sources.append(_describe(role, sources[-1]))
    return sources


def class_names(
    train: Any,
    classes: Any = None,
    role: str = "train",
    image_column: str | None = None,
    label_column: str | None = None,
) -> tuple[str, ...]:
    """Return the classes of `task.data.ROLE`, in the order of their numbers.

    Args:
        classes: the number of classes, a list of names, or a text file with one name on each line.
            None takes the names from the data's folders, `ClassLabel` or classnames.txt.
        image_column, label_column: the Parquet or Arrow columns, if their names are unusual.

    Raises:
        ValueError: there are fewer than two classes, or `classes` does not fit the folders.
    """
    listed = Account()
    if isinstance(classes, str | os.PathLike):
        try:
            classes = _lines(Path(classes).expanduser().read_bytes())
        except OSError as error:
            raise SettingError(f"task.data.classes is {classes!r}, no file: {error}") from error
    if classes is not None and not isinstance(classes, int):
        names = tuple(map(str, classes)) if isinstance(classes, Sequence) else ()
    else:
        formats = ImageFormats((), image_column, label_column)
        names = _stored_classes(train, role, formats, listed)
        if names and classes not in (None, len(names)):
            raise SettingError(
                f"task.data.classes is {classes}, but task.data.{role} has {len(names)} "
                f"({', '.join(names[:8])}): leave task.data.classes out"
            )
        names = names or tuple(map(str, range(classes or 0)))
    if len(names) < 2:
        raise SettingError(
            f"task.data.{role} has the classes {list(names)}, needed are two or more: a folder for "
            "each, right below it or below its train/; or of Parquet and of tars task.data.classes "
            "as their number, a list of names or a file of names"
            + "".join(f"; {line}" for line in listed.lines_of("left_out"))
        )
    return names


def _stored_classes(
    value: Any, role: str, formats: ImageFormats, account: Account
) -> tuple[str, ...]:
    """Return the class names from the folders, else the files' schema, else a file beside them."""
    files = []
    for component in read_mixture(value, f"task.data.{role}"):
        roles = _listed(component, role, formats, account, MIXED)
        files += roles.train or roles.validation
    if not files or files[0].has_suffix(*IMAGE_SUFFIXES):
        return folder_classes(files)
    if names := formats.stored_classes(files[0]):
        return names
    content = b""
    if not files[0].named:
        with (
            suppress(OSError, SettingError),
            open_file(files[0].url.removesuffix(files[0].name) + CLASS_NAMES) as stream,
        ):
            content = stream.read()
    return _lines(content)


def _lines(content: bytes) -> tuple[str, ...]:
    try:
        text = decode_text(content)
    except BadSample as error:
        raise SettingError("the file of class names is not UTF-8; save it as UTF-8.") from error
    return tuple(line.strip() for line in text.split("\n") if line.strip())


def _leave_out(files: Sequence[File], reason: str, account: Account) -> None:
    for file in files:
        account.note("left_out", reason, file.name)


def _listed(
    component: Component, key: str, formats: Formats, account: Account, order: str
) -> Roles:
    """List the files of a component of `task.data.KEY`, by their roles.

    A setting for validation gives only validation files.
    """
    setting = f"task.data.{key}"
    validates = key in ("validation", "zero_shot", "text_validation")
    choose = formats.select if order == MIXED else formats.select_by_suffix
    selection = (component.subsets, component.split, component.revision)
    if any(selection) or all(map(is_hub_name, component.paths)):
        sets = [dataset_files(path, *selection, setting) for path in component.paths]
        train, held, test = (
            [file for listing in sets for file in listing[split]]
            for split in (TRAIN, VALIDATION, TEST)
        )
        if validates:
            # A split that the user has named is listed under TRAIN, whatever its name.
            held = train if component.split else (held or test or train)
            train = []
        else:
            _leave_out(test, "a test set", account)
        return Roles(
            choose(train, setting, account) if train else [],
            choose(held, setting, account) if held else [],
        )
    files = choose(list_files(component.paths, setting, account), setting, account)
    if not validates:
        return by_role(files, account)
    roles = by_role(files, Account())
    has_train = any(role_of(file, beside_train=True) == TRAIN for file in roles.train)
    if roles.validation:
        return Roles([], roles.validation)
    if has_train and roles.test:  # a folder with splits, but none for validation
        return Roles([], roles.test)
    return Roles([], files)


def _source(component: Component, files: Sequence[File], formats: Formats, order: str) -> Source:
    if order == MIXED:
        return Source.mixed(_name(component), files, component.weight, formats)
    return Source.sequential(_name(component), files, component.weight)


def _name(component: Component) -> str:
    details = ", ".join(filter(None, (*component.subsets, component.split)))
    return ", ".join(map(shown, component.paths)) + (f" [{details}]" if details else "")


def _describe(role: str, source: Source) -> dict[str, object]:
    return describe(role, source.name, source.files, source.weight)


def _check_apart(sources: Sources) -> None:
    """Raise ValueError if one component of a mixture trains on what another validates on."""
    if len(sources.train) < 2:
        return
    for owner, held_out in zip(sources.train, sources.validation, strict=False):
        taken = {file.identity for file in held_out.files}
        for source in sources.train:
            shared = (file for file in source.files if file.identity in taken)
            if source is not owner and (file := next(shared, None)):
                raise SettingError(
                    f"task.data.train has {file.name} both in {source.name} and in "
                    f"{held_out.name}, so one would train on what the other holds out: name each "
                    "file once, or give task.data.validation"
                )
