"""Names of 0.1.0 that have moved or gone. They work, and using one gives a DeprecationWarning.

`import dd_lightning` loads this module, so it imports neither torch nor any module of ours.
The old names of `dd_lightning.algorithm` are in `deprecated_algorithm.py`.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import importlib.util
import sys
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])
C = TypeVar("C", bound=type)
MOVED_TO_LAB = ("chaos", "launch", "network", "report", "simulate")
RENAMED = {"Path": "LinkPath"}  # in `network`


def warn(old: str, advice: str, stacklevel: int = 4) -> None:
    warnings.warn(f"{old} is deprecated; {advice}.", DeprecationWarning, stacklevel=stacklevel)


# --- Packages that have moved ---------------------------------------------------------------------


class MovedPackages:
    """Finder and loader of `dd_lightning.network` and the like, and of their modules."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        parts = name.split(".")
        if parts[0] != "dd_lightning" or len(parts) < 2 or parts[1] not in MOVED_TO_LAB:
            return None
        spec = importlib.util.find_spec(name.replace(".", ".lab.", 1))
        is_package = spec is not None and spec.submodule_search_locations is not None
        return spec and importlib.util.spec_from_loader(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        home = importlib.import_module(module.__name__.replace(".", ".lab.", 1))
        warn(module.__name__, f"import {home.__name__}", stacklevel=3)

        def forward(name: str) -> Any:
            if name == "Outage":
                return _old_outage(home.Outage)
            return getattr(home, RENAMED.get(name, name))

        vars(module)["__getattr__"] = forward


@functools.cache
def _old_outage(kind: Any) -> type:
    """Return a class that makes today's outages from the old arguments, and fits `isinstance`."""

    class Old(type):
        def __call__(
            cls, regions: Iterable[str], start_s: float, seconds: float, every_s: Any = None
        ) -> Any:
            first, *other = sorted(regions)
            where = {"pair": "-".join([first, *other])} if other else {"region": first}
            return kind(start_s, seconds, every_s, **where)

        def __instancecheck__(cls, instance: Any) -> bool:
            return isinstance(instance, kind)

    return Old("Outage", (), {})


def find_moved_packages() -> None:
    """Make `import` find the moved packages under their old names."""
    if not any(isinstance(finder, MovedPackages) for finder in sys.meta_path):
        sys.meta_path.append(MovedPackages())


# --- Arguments that have changed ------------------------------------------------------------------


def also_with_kind_first(config: type) -> Any:
    """Let `OptimizerConfig` also take the order `kind, lr, muon_lr, schedule, ...`."""
    init = config.__init__  # type: ignore[misc]

    @functools.wraps(init)
    def either(self: Any, *args: Any, **kwargs: Any) -> None:
        if args and isinstance(args[0], str):
            kwargs |= dict(zip(("kind", "lr", "muon_lr"), args, strict=False))
            args = (kwargs.pop("lr"), *args[3:]) if len(args) > 1 else ()
        init(self, *args, **kwargs)

    config.__init__ = either  # type: ignore[misc]
    return config


def also_with_split_seventh(splits: Collection[str]) -> Callable[[F], F]:
    """Let `ShardDataModule.__init__` still take `split` as its seventh positional argument.

    That place now belongs to `validation_half`. A value in `splits` is taken to mean `split`.
    """

    def decorate(init: F) -> F:
        @functools.wraps(init)
        def either(self: Any, *args: Any, **kwargs: Any) -> None:
            if len(args) > 6 and args[6] in splits:
                warn("`split` as the seventh argument", "give it by name", stacklevel=3)
                args = (*args[:6], kwargs.pop("validation_half", "all"), *args[6:])
            init(self, *args, **kwargs)

        return cast(F, either)

    return decorate


def also_with_dtype_names(
    from_name: Callable[[Any], Any], default: str | None = None
) -> Callable[[C], C]:
    """Let a codec's `decode` and `num_bytes` take a dtype's name, or none with a `default`."""

    def read(given: Any) -> Any:
        if given is not None and not isinstance(given, str):
            return given
        warn("calling a codec without a `torch.dtype`", "give it one")
        return from_name(given)

    def decorate(codec: Any) -> Any:
        exact_decode = codec.decode
        exact_num_bytes = codec.num_bytes

        @functools.wraps(exact_decode)
        def decode(self: Any, buffer: Any, shape: Any, dtype: Any = default) -> Any:
            return exact_decode(self, buffer, shape, read(dtype))

        @functools.wraps(exact_num_bytes)
        def num_bytes(self: Any, shape: Any, dtype: Any = default) -> Any:
            return exact_num_bytes(self, shape, read(dtype))

        codec.decode = decode
        codec.num_bytes = num_bytes
        return codec

    return decorate


def also_from_layout(make_merger: Callable[..., Any]) -> Callable[[F], F]:
    """Let `SyncerModule.__init__` take a layout, values and versions in place of a merger."""

    def convert(
        layout: Any,
        values: Any,
        config: Any,
        versions: Any,
        deliver: Callable[[Any], None] = lambda merged: None,
        keep_versions: Callable[[], bool] = lambda: False,
    ) -> tuple[Any, ...]:
        warn("SyncerModule(layout, ...)", "give it a `Merger`")
        return make_merger(layout, values, config, versions, keep_versions), config, deliver

    def decorate(init: F) -> F:
        @functools.wraps(init)
        def either(self: Any, *args: Any, **kwargs: Any) -> None:
            if "layout" in kwargs or (args and type(args[0]).__name__ == "Layout"):
                args = convert(*args, **kwargs)
                kwargs = {}
            init(self, *args, **kwargs)

        return cast(F, either)

    return decorate


# --- Members that classes had ---------------------------------------------------------------------


def old_member(advice: str) -> Callable[[F], F]:
    """Mark a method that is only kept for programs of 0.1.0."""

    def decorate(method: F) -> F:
        @functools.wraps(method)
        def warning(*args: Any, **kwargs: Any) -> Any:
            warn(method.__name__, advice, stacklevel=3)
            return method(*args, **kwargs)

        return cast(F, warning)

    return decorate


@old_member("use `link` and `outages_of`")
def table(profile: Any) -> list[dict[str, str]]:
    """Return a row of text for each learners' region of a `WanProfile`; `*` marks assumptions."""

    def window(outage: Any) -> str:
        every = "" if outage.every_s is None else f" every {outage.every_s:g} s"
        return f"{outage.seconds:g} s at {outage.start_s:g} s{every}"

    rows = []
    for region in dict.fromkeys(profile.learner_regions if profile.needs_proxy else ()):
        link = profile.link(region)
        row = {"region": region, "syncer_region": profile.syncer_region}
        for name in (
            field for field in link.__struct_fields__ if field not in ("scale", "connections")
        ):
            value = getattr(link, name)
            text = f"{value:g}" if isinstance(value, float) else str(value)
            row[name] = text + "*" * (name in profile.assumed)
        rows.append(row | {"outages": ", ".join(map(window, profile.outages_of(region)))})
    return rows


class OldStrategyMembers:
    """A base class that gives the strategy its deprecated attributes."""

    runtime: Any
    _joined: Any

    @property
    @old_member("give the datamodule a method `skip_to(batches)`")
    def given_data_position(self) -> int:
        """Micro-batches of its data that were drawn before, as far as the syncer has heard."""
        return int(self._joined.welcome.data_position)

    @property
    @old_member("use `strategy.runtime`")
    def surroundings(self) -> Any:
        """The former name of `runtime`. In the former interface, `make_comm` is called `comm`."""
        return getattr(self.runtime, "given", self.runtime)

    @surroundings.setter
    @old_member("use `strategy.runtime`")
    def surroundings(self, given: Any) -> None:
        self.runtime = given and SimpleNamespace(
            given=given, now=given.now, incarnation=given.incarnation, make_comm=given.comm
        )


def with_options_as_attributes(strategy: C) -> C:
    """Let the strategy's arguments be read and set as its attributes."""

    def forward(name: str) -> property:
        def read(self: Any) -> Any:
            warn(f"strategy.{name}", f"use `strategy.options.{name}`", stacklevel=3)
            return getattr(self.options, name)

        def write(self: Any, value: Any) -> None:
            warn(f"setting strategy.{name}", "give it to the constructor", stacklevel=3)
            self.options = dataclasses.replace(self.options, **{name: value})

        current = getattr(strategy, name, None)  # reading these is not deprecated
        return property(read, write) if current is None else current.setter(write)

    for name in ("tokens", "connect_timeout_s", "takeover", "data_slot", "data", "identity"):
        setattr(strategy, name, forward(name))
    return strategy


class TextPrepare(ModuleType):
    """The module `tasks.text.prepare`, whose name was also that of a function of its package."""

    def __call__(self, data_config: Mapping[str, Any]) -> Any:
        warn("tasks.text.prepare()", "use `TextData(...).prepare()`", stacklevel=3)
        return from_fields(self.TextData, data_config).prepare()


def from_fields(kind: Any, settings: Mapping[str, Any]) -> Any:
    """Build the dataclass `kind` from those settings that are its fields."""
    names = {field.name for field in dataclasses.fields(kind)} & set(settings)
    return kind(**{name: settings[name] for name in names})
