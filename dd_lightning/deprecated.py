"""Names of 0.1.0 that have moved or gone. They work, and using one gives a DeprecationWarning.

`import dd_lightning` loads this module, so it imports torch only inside its functions.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import importlib.util
import numbers
import re
import sys
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from dd_lightning.algorithm.checks import (
    DEFAULT_AVERAGE_PATTERN,
    FRAGMENTERS,
    check_choice,
    check_number,
    refuse,
    resolve,
)

if TYPE_CHECKING:
    from torch import Tensor, dtype, nn

F = TypeVar("F", bound=Callable[..., Any])
C = TypeVar("C", bound=type)
MOVED_TO_LAB = ("chaos", "launch", "network", "report", "simulate")
RENAMED = {"Path": "LinkPath"}  # in `network`


def _warn(old: str, advice: str, stacklevel: int = 4) -> None:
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
        _warn(module.__name__, f"import {home.__name__}", stacklevel=3)

        def forward(name: str) -> Any:
            if name == "Outage":
                return functools.partial(_outage, home.Outage)
            return getattr(home, RENAMED.get(name, name))

        vars(module)["__getattr__"] = forward


def _outage(
    kind: Any, regions: Iterable[str], start_s: float, seconds: float, every_s: float | None = None
) -> Any:
    first, *other = sorted(regions)
    where = {"pair": "-".join([first, *other])} if other else {"region": first}
    return kind(start_s, seconds, every_s, **where)


def find_moved_packages() -> None:
    """From now on `import` finds them under their old names."""
    if not any(isinstance(finder, MovedPackages) for finder in sys.meta_path):
        sys.meta_path.append(MovedPackages())


# --- Arguments that have changed ------------------------------------------------------------------


def also_with_kind_first(config: type) -> Any:
    """Lets `OptimizerConfig` also take the order `kind, lr, muon_lr, schedule, ...`."""
    init = config.__init__  # type: ignore[misc]

    @functools.wraps(init)
    def either(self: Any, *args: Any, **kwargs: Any) -> None:
        if args and isinstance(args[0], str):
            kwargs |= dict(zip(("kind", "lr", "muon_lr"), args, strict=False))
            args = (kwargs.pop("lr"), *args[3:]) if len(args) > 1 else ()
        init(self, *args, **kwargs)

    config.__init__ = either  # type: ignore[misc]
    return config


def also_from_layout(make_merger: Callable[..., Any]) -> Callable[[F], F]:
    """Lets `SyncerModule.__init__` take a layout, values and versions in place of a merger."""

    def convert(
        layout: Any,
        values: Any,
        config: Any,
        versions: Any,
        deliver: Callable[[Any], None] = lambda merged: None,
        keep_versions: Callable[[], bool] = lambda: False,
    ) -> tuple[Any, ...]:
        _warn("SyncerModule(layout, ...)", "give it a `Merger`")
        return make_merger(layout, values, config, versions, keep_versions), config, deliver

    def decorate(init: F) -> F:
        @functools.wraps(init)
        def either(self: Any, *args: Any, **kwargs: Any) -> None:
            if "layout" in kwargs or (args and type(args[0]).__name__ == "Layout"):
                args, kwargs = convert(*args, **kwargs), {}
            init(self, *args, **kwargs)

        return cast(F, either)

    return decorate


# --- Members that classes had ---------------------------------------------------------------------


def with_options_as_attributes(strategy: C) -> C:
    """Lets the strategy's arguments be read and set as its attributes."""

    def forward(name: str) -> property:
        def read(self: Any) -> Any:
            _warn(f"strategy.{name}", f"use `strategy.options.{name}`", stacklevel=3)
            return getattr(self.options, name)

        def write(self: Any, value: Any) -> None:
            _warn(f"setting strategy.{name}", "give it to the constructor", stacklevel=3)
            self.options = dataclasses.replace(self.options, **{name: value})

        return property(read, write)

    for name in ("tokens", "connect_timeout_s", "takeover", "data_slot"):
        setattr(strategy, name, forward(name))
    return strategy


class TextPrepare(ModuleType):
    """The module `tasks.text.prepare`, whose name was also that of a function of its package."""

    def __call__(self, data_config: Mapping[str, Any]) -> Any:
        _warn("tasks.text.prepare()", "use `TextData(...).prepare()`", stacklevel=3)
        names = {field.name for field in dataclasses.fields(self.TextData)} & set(data_config)
        return self.TextData(**{name: data_config[name] for name in names}).prepare()


# --- Names that `dd_lightning.algorithm` had ------------------------------------------------------


class Fragmenter(Protocol):
    """What the `_target_` of `algorithm.fragmentation` makes."""

    def __call__(self, sizes: dict[str, int], fragments: int) -> list[list[str]]:
        """Partition the names of `sizes` into at most `fragments` lists, none of them empty."""
        ...


class Balanced:
    name = "balanced"

    def __call__(self, sizes: dict[str, int], fragments: int) -> list[list[str]]:
        return resolve("fragmentation", self.name, FRAGMENTERS)(sizes, fragments)


class Layer(Balanced):
    name = "layer"


class Strided(Balanced):
    name = "strided"


class TensorRuns(Balanced):
    name = "tensor"


def agreement(gradients: Sequence[Tensor], weights: Sequence[float]) -> float:
    from dd_lightning.algorithm.merge import Average, merge_fragment

    return merge_fragment([{"": one} for one in gradients], weights, Average())[1]


def average_rule_names(
    module: nn.Module, pattern: str | None = DEFAULT_AVERAGE_PATTERN
) -> set[str]:
    from dd_lightning.algorithm.fragments import canonical_name, embedding_names

    names = [canonical_name(name) for name, _ in module.named_parameters(remove_duplicate=False)]
    return embedding_names(module) | {one for one in names if pattern and re.search(pattern, one)}


def check_int(
    name: str, value: Any, minimum: int, maximum: int | None = None, fix: str = ""
) -> int:
    is_integer = isinstance(value, numbers.Integral) and not isinstance(value, bool)
    if not is_integer or value < minimum or (maximum is not None and value > maximum):
        upto = "" if maximum is None else f" to {maximum}"
        raise refuse(name, value, f"an integer from {minimum}{upto}", fix)
    return int(value)


def from_delta(current: Tensor, base: Tensor, delta: Tensor) -> Tensor:
    from dd_lightning.algorithm.merge import outer_gradient

    return outer_gradient(outer_gradient(current, base), -delta)


def reanchored(
    current: Tensor, base: Tensor, local: Tensor, local_dtype: dtype | None = None
) -> Tensor:
    from dd_lightning.algorithm.merge import outer_gradient

    return from_delta(current, base, outer_gradient(base.to(local_dtype or local.dtype), local))


def grace_window(
    overlap: float,
    step: float,
    quorum: float,
    sync: float,
    safety: float = 0.8,
    cap: float | None = None,
) -> float:
    limit = step if cap is None else cap
    given = {"overlap": overlap, "step": step, "quorum": quorum, "sync": sync, "cap": limit}
    for name, value in given.items():
        check_number(name, value, 0)
    slack = overlap * step - quorum - sync
    return float(min(max(check_number("safety", safety, 0, 1) * slack, 0.0), limit))


def running_pairs(names: Iterable[str]) -> list[tuple[str, str]]:
    known = set(names)
    means = sorted(name for name in known if name.split(".")[-1] == "running_mean")
    pairs = [(mean, mean.removesuffix("mean") + "var") for mean in means]
    return [pair for pair in pairs if pair[1] in known]


def warn_few_merges(max_steps: int, sync_every: int, momentum: float) -> bool:
    merges = check_int("max_steps", max_steps, 0) // check_int("sync_every", sync_every, 1)
    if too_few := momentum >= 0.8 and merges < 30:
        warnings.warn(
            f"outer.momentum {momentum:g} needs more than {merges} merges per fragment to pay off.",
            stacklevel=2,
        )
    return too_few


def preset(name: str) -> dict[str, Any]:
    from dd_lightning.protocol.config import PRESETS, SyncerConfig

    given = {"learners": 1, "algorithm": {"preset": check_choice("algorithm", name, PRESETS)}}
    values = SyncerConfig.load(given).to_dict()["algorithm"]
    return {key: value for key, value in values.items() if key != "preset"}


_ADVICE: Mapping[Any, str] = {
    Fragmenter: "any callable with this signature will do",
    **dict.fromkeys((Balanced, Layer, Strided, TensorRuns), "use the function `*_fragments`"),
    agreement: "`merge_fragment` returns it",
    average_rule_names: "use `embedding_names`",
    check_int: "use `check_number`",
    **dict.fromkeys((from_delta, reanchored), "use `outer_gradient`"),
    grace_window: "use `GraceEstimator`",
    running_pairs: "`merge_buffers` finds them itself",
    warn_few_merges: "use `SyncerConfig.cautions`",
    preset: "use `SyncerConfig.load`",
}


def algorithm_name(name: str) -> Any:
    """What `dd_lightning.algorithm` had under this name. Raises AttributeError if nothing."""
    if name == "PRESETS":
        _warn("dd_lightning.algorithm.PRESETS", _ADVICE[preset])
        return {one: preset(one) for one in ("paper", "short_run", "diloco", "streaming")}
    for value, advice in _ADVICE.items():
        if value.__name__ == name:
            _warn(f"dd_lightning.algorithm.{name}", advice)
            return value
    raise AttributeError(f"module 'dd_lightning.algorithm' has no attribute {name!r}")
