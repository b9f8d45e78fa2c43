"""Names that `dd_lightning.algorithm` had in 0.1.0. Using one gives a DeprecationWarning."""

from __future__ import annotations

import numbers
import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from dd_lightning import algorithm
from dd_lightning.algorithm.checks import (
    DEFAULT_AVERAGE_PATTERN,
    FRAGMENTERS,
    check_choice,
    check_number,
    refuse,
    resolve,
)
from dd_lightning.compatibility.deprecated import warn

if TYPE_CHECKING:
    from torch import Tensor, dtype, nn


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

    return merge_fragment([{"": gradient} for gradient in gradients], weights, Average())[1]


def average_rule_names(
    module: nn.Module, pattern: str | None = DEFAULT_AVERAGE_PATTERN
) -> set[str]:
    from dd_lightning.algorithm.fragments import canonical_name, embedding_names

    names = [canonical_name(name) for name, _ in module.named_parameters(remove_duplicate=False)]
    return embedding_names(module) | {
        name for name in names if pattern and re.search(pattern, name)
    }


def check_int(
    name: str, value: Any, minimum: int, maximum: int | None = None, fix: str = ""
) -> int:
    is_integer = isinstance(value, numbers.Integral) and not isinstance(value, bool)
    is_in_range = is_integer and value >= minimum and (maximum is None or value <= maximum)
    if not is_in_range:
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
    """Return what `dd_lightning.algorithm` had under this name.

    Raises AttributeError if nothing.
    """
    if name == "PRESETS":
        warn("dd_lightning.algorithm.PRESETS", _ADVICE[preset])
        return {name: preset(name) for name in ("paper", "short_run", "diloco", "streaming")}
    for value, advice in _ADVICE.items():
        if value.__name__ == name:
            warn(f"dd_lightning.algorithm.{name}", advice)
            return value
    raise AttributeError(f"module 'dd_lightning.algorithm' has no attribute {name!r}")


def add_old_names() -> None:
    """Make `dd_lightning.algorithm` find its old names, some of which lead to packages above it."""
    package = vars(algorithm)
    find = package["__getattr__"]
    names = package["__all__"]
    package["__getattr__"] = lambda name: find(name) if name in names else algorithm_name(name)
