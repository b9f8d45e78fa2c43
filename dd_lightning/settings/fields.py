"""Declares a setting: a field of a struct with its type and bounds, marks, default and help.

    keep: Annotated[AtLeast1, OF_THE_RUN] = 3
    '''The syncer keeps this many of its newest checkpoints.'''

Hydra's defaults, the checks and their messages, what a resume or a site may change, and the page
of settings all follow from such fields.
"""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, Flag, auto
from fnmatch import fnmatchcase
from typing import Annotated, Any, TypeVar, get_args, get_origin

import msgspec
from msgspec import Meta, Struct

M = TypeVar("M")

FINITE = 1e300  # as an upper bound, it refuses infinity
AtLeast0 = Annotated[int, Meta(ge=0)]
AtLeast1 = Annotated[int, Meta(ge=1)]
Seconds = Annotated[float, Meta(ge=0, le=1e9)]  # the upper bound refuses infinity
Positive = Annotated[float, Meta(gt=0, le=1e9)]


class May(Flag):
    """What may be done with a setting. Without this, it is the same at all times and sites."""

    NOTHING = 0
    RESUME = auto()  # A resume may change it for the whole run.
    RESUME_SITE = auto()  # A resume may change it for one site, as `launcher.sites.NAME.KEY`.
    JOIN = auto()  # A site's `join` may set it.
    PLAN = auto()  # It describes a site for a plan. `join` accepts it, without effect.
    # A site takes a new value from the syncer, without a new file. Never allow this for a setting
    # that could make a site run other code.
    SEND = auto()
    STEER = auto()  # It changes a task's training, and a learner goes on from its checkpoint.
    # A resume may give it without Hydra's `+`, although the default task or launcher lacks the key.
    ADD = auto()
    OPEN = auto()  # Any command line may give it without `+`, although no file lists it.


OF_THE_RUN = May.RESUME | May.SEND
OF_A_SITE = May.RESUME_SITE | May.JOIN
OF_THE_TASK = May.JOIN | May.ADD
STEERED = OF_THE_RUN | OF_A_SITE | OF_THE_TASK | May.STEER


class Role(Enum):
    """A setting without a role may change what a run learns."""

    OPERATES = auto()  # Under another value, a sweep's job is the same job. Sites do not get it.
    RECORDS = auto()  # Runs that differ only in it may be averaged.


@dataclass(frozen=True, eq=False)
class Keys:
    """What may be done with the keys inside a setting, unless their own fields say so.

    The first pattern that matches counts, and it also covers the keys below it.
    """

    patterns: Mapping[str, May]


@dataclass(frozen=True)
class Fixed:
    """A resumed run cannot change the setting, for this reason."""

    reason: str


@dataclass(frozen=True)
class Derived:
    """A launch works the value out itself. The text says what to give instead."""

    instead: str = ""


@dataclass(frozen=True)
class Spelled:
    """A launch has its own key for this setting of the syncer, which `config.yaml` uses."""

    key: str


@dataclass(frozen=True)
class ReadAs:
    """The mapping has the keys of this struct, and its owner reads it later."""

    struct: type[Struct]


class Only:
    """Only these choices of its group have the setting."""

    def __init__(self, *choices: str) -> None:
        self.choices = choices


@dataclass(frozen=True)
class Field:
    """One setting of a struct. Its `kind` has the bounds, and none of the `marks`."""

    owner: type[Struct]
    name: str
    kind: Any
    marks: tuple[Any, ...]
    declared: msgspec.structs.FieldInfo

    def mark(self, kind: type[M]) -> M | None:
        """Return its mark of this class, if it has one."""
        return next((mark for mark in self.marks if isinstance(mark, kind)), None)

    def permissions(self, inner: Sequence[str] = ()) -> May | None:
        """Return what its marks allow for it, or for the key with these parts inside it."""
        keys = self.mark(Keys)
        for pattern, allowed in keys.patterns.items() if keys and inner else ():
            if fnmatchcase(f"{'.'.join(inner)}.", f"{pattern}.*"):
                return allowed
        return May.SEND if self.mark(Fixed) else self.mark(May)

    @property
    def is_required(self) -> bool:
        """Whether it has no default."""
        return self.declared.required

    @property
    def default(self) -> Any:
        """The default, as a plain value."""
        factory = self.declared.default_factory
        return msgspec.to_builtins(factory() if callable(factory) else self.declared.default)

    @property
    def section(self) -> Any:
        """The struct whose fields are the keys inside this setting, or None."""
        if read_as := self.mark(ReadAs):
            return read_as.struct
        return self.kind if is_struct(self.kind) else None

    @property
    def help(self) -> str:
        """The text below the field, on one line."""
        return _docstrings(self.owner).get(self.name, "")


def is_struct(kind: Any) -> bool:
    """Whether this annotation is a struct of settings."""
    return isinstance(kind, type) and issubclass(kind, Struct)


@functools.cache
def fields_of(struct: type[Struct]) -> dict[str, Field]:
    """Return the settings of a struct by their names."""
    fields = {}
    for declared in msgspec.structs.fields(struct):
        is_marked = get_origin(declared.type) is Annotated
        kind, *marks = get_args(declared.type) if is_marked else [declared.type]
        for bounds in (mark for mark in marks if isinstance(mark, Meta)):
            kind = Annotated[kind, bounds]
        fields[declared.name] = Field(struct, declared.name, kind, tuple(marks), declared)
    return fields


def defaults_of(struct: type[Struct], choice: str = "") -> dict[str, Any]:
    """Return the defaults of the settings that users give, under this choice of their group."""
    defaults = {}
    for name, field in fields_of(struct).items():
        only = field.mark(Only)
        is_given = not (field.is_required or field.section or field.mark(Derived))
        if is_given and (only is None or choice in only.choices):
            defaults[name] = field.default
    return defaults


@functools.cache
def _docstrings(struct: type[Struct]) -> dict[str, str]:
    """Python keeps no docstring of an attribute, so this reads our own class's source."""
    (definition,) = ast.parse(inspect.getsource(struct)).body
    assert isinstance(definition, ast.ClassDef)
    return {
        ast.unparse(field.target): " ".join(ast.literal_eval(text.value).split())
        for field, text in itertools.pairwise(definition.body)
        if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr)
    }
