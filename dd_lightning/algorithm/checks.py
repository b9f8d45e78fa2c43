"""Settings that a user can get wrong: errors that teach, and from a setting to an object.

Our own invariants are asserted instead. Nothing here imports torch, so that a wrong setting is
refused at once: what a name stands for is imported when it is made.
"""

from __future__ import annotations

import importlib
import inspect
import math
import pkgutil
from collections.abc import Collection, Mapping
from numbers import Real
from typing import Any

from dd_lightning.errors import SettingError

# --------------------------------------------------------------------- what settings may name


# a value of `algorithm.average_tensors` that finds output heads by their names
DEFAULT_AVERAGE_PATTERN = r"(^|\.)(lm_head|head|unembed|output)\.weight$"
# the dotted path of each built-in choice, by name
MERGE_RULES: dict[str, str] = {
    "rda": "dd_lightning.algorithm.merge.RadialDirectional",
    "average": "dd_lightning.algorithm.merge.Average",
    "isotropic": "dd_lightning.algorithm.merge.Isotropic",
    "rda_rows": "dd_lightning.algorithm.merge.RadialDirectionalRows",
    "whitened": "dd_lightning.algorithm.merge.Whitened",
    "adaptive": "dd_lightning.algorithm.merge.Adaptive",
    "whitened_average": "dd_lightning.algorithm.merge.WhitenedAverage",
    "auto": "dd_lightning.algorithm.merge.WhitenedAverage",  # protocol/defaults/merge_choice.py
    "iso_c": "dd_lightning.algorithm.methods.IsoC",
    "sparse_average": "dd_lightning.algorithm.methods.SparseAverage",
}
CODECS: dict[str, str] = {
    "none": "dd_lightning.algorithm.codecs.NoCodec",
    "bf16": "dd_lightning.algorithm.codecs.BFloat16Codec",
    "int8": "dd_lightning.algorithm.codecs.Int8Codec",
    "int4": "dd_lightning.algorithm.codecs.Int4Codec",
    "int2": "dd_lightning.algorithm.codecs.Int2Codec",
    "int1": "dd_lightning.algorithm.codecs.Int1Codec",
    # These two give a thin link fewer bits; see protocol/bandwidth/link_plan.py.
    "auto": "dd_lightning.algorithm.codecs.Int4Codec",
    "auto_int2": "dd_lightning.algorithm.codecs.Int2Codec",
    "topk": "dd_lightning.algorithm.top_k.TopKCodec",
}
FRAGMENTERS: dict[str, str] = {
    "balanced": "dd_lightning.algorithm.fragments.balanced_fragments",
    "layer": "dd_lightning.algorithm.fragments.layer_fragments",
    "strided": "dd_lightning.algorithm.fragments.strided_fragments",
    "tensor": "dd_lightning.algorithm.fragments.tensor_fragments",
}


# --------------------------------------------------------------------- single values


def refuse(name: str, value: object, allowed: str, fix: str = "") -> SettingError:
    """Return (not raise) the error that says `name`, the `value` given and what is allowed."""
    message = f"{name} is {value!r}; allowed: {allowed}."
    return SettingError(f"{message} {fix}" if fix else message)


def check_number(
    name: str,
    value: object,
    minimum: float = -math.inf,
    maximum: float = math.inf,
    *,
    above: float | None = None,
    below: float | None = None,
    fix: str = "",
) -> float:
    """Return `value` as float if it is a finite real number within the bounds.

    Args:
        minimum, maximum: inclusive bounds.
        above, below: exclusive bounds, in addition.

    Raises:
        ValueError: otherwise (NaN, infinity and bool included).
    """
    bounds = [f">= {minimum:g}"] if minimum > -math.inf else []
    bounds += [f"> {above:g}"] if above is not None else []
    bounds += [f"<= {maximum:g}"] if maximum < math.inf else []
    bounds += [f"< {below:g}"] if below is not None else []
    allowed = "a finite number" + (" " + " and ".join(bounds) if bounds else "")
    if isinstance(value, bool) or not isinstance(value, Real):
        raise refuse(name, value, allowed, fix)
    number = float(value)
    inside = math.isfinite(number) and minimum <= number <= maximum
    inside = inside and (above is None or number > above) and (below is None or number < below)
    if not inside:
        raise refuse(name, value, allowed, fix)
    return number


def check_choice(name: str, value: str, allowed: Collection[str], fix: str = "") -> str:
    """Return `value` if it is one of `allowed`.

    Raises:
        ValueError: otherwise, listing what is allowed.
    """
    if not isinstance(value, str) or value not in allowed:
        raise refuse(name, value, " | ".join(allowed), fix)
    return value


# --------------------------------------------------------------------- objects


def check_kind(kind: str, spec: Any, registry: Mapping[str, Any]) -> None:
    """Raise the ValueError of `resolve`; of a name, without importing what it stands for."""
    if not isinstance(spec, str):
        resolve(kind, spec, registry)
    elif spec not in registry:
        fix = (
            f"For your own, give a mapping: {kind}: {{_target_: your_package.YourClass}} "
            "(other keys are its arguments)."
        )
        raise refuse(kind, spec, " | ".join(registry), fix)


def resolve(kind: str, spec: Any, registry: Mapping[str, Any]) -> Any:
    """Return the object that a setting means.

    Args:
        kind: name of the setting (`merge`, `fragmentation`, `codec`), for messages.
        spec: a name in `registry`, a mapping with `_target_` (dotted path of a class; the other
            keys are its arguments), or an object that is returned as it is.
        registry: `MERGE_RULES`, `CODECS` or `FRAGMENTERS`.

    Raises:
        ValueError: an unknown name, a `_target_` that cannot be imported or is not such a class,
            or arguments that it does not take.
    """
    if isinstance(spec, str):
        check_kind(kind, spec, registry)
        found = pkgutil.resolve_name(registry[spec])
        return found() if isinstance(found, type) else found
    # checked before a class is called: settings also arrive over the wire, and a class such as
    # subprocess.Popen must not be started because a message names it
    is_codec = registry is CODECS or kind.endswith("codec")
    methods = ("encode", "decode", "num_bytes") if is_codec else ("__call__",)
    if isinstance(spec, Mapping):
        if "_target_" not in spec:
            fix = f"Write {kind}: {{_target_: your_package.YourClass}}, or a plain name."
            raise refuse(kind, dict(spec), "a mapping with the key _target_", fix)
        cls = import_class(f"{kind}._target_", spec["_target_"])
        if not _defines(cls, methods):
            raise refuse(f"{kind}._target_", spec["_target_"], f"a class with {', '.join(methods)}")
        spec = build(kind, cls, {key: value for key, value in spec.items() if key != "_target_"})
    elif isinstance(spec, type) or not _defines(type(spec), methods):
        allowed = f"{' | '.join(registry)}, a mapping with _target_, or an object with "
        raise refuse(kind, spec, allowed + ", ".join(methods))
    if is_codec and getattr(spec, "makes_up", False) and not hasattr(spec, "open"):
        raise SettingError(
            f"{kind} {type(spec).__name__} has makes_up = True and no method `open`, which error "
            "feedback needs. Add `open` (see dd_lightning.algorithm.InPieces), or remove makes_up."
        )
    if is_codec and hasattr(spec, "feedback"):
        check_number(f"{kind}.feedback", spec.feedback, 0, 1)
    return spec


def import_class(name: str, path: Any) -> type:
    """Return the class at a dotted path.

    Args:
        name: name of the setting, for messages.

    Raises:
        ValueError: not a dotted path, or nothing importable or no class is there.
    """
    if not isinstance(path, str) or "." not in path:
        raise refuse(name, path, "the dotted path of a class, such as torch.optim.Adam")
    module_name, _, attribute = path.rpartition(".")
    try:
        found = getattr(importlib.import_module(module_name), attribute)
    except (ImportError, AttributeError, ValueError) as error:
        fix = "Install the package, or put its folder on PYTHONPATH, on every machine of the run."
        raise refuse(name, path, f"an importable class ({error})", fix) from error
    if not isinstance(found, type):
        raise refuse(name, path, f"a class, not a {type(found).__name__}")
    return found


def build(name: str, cls: type, arguments: Mapping[str, Any], *positional: Any) -> Any:
    """Return cls(*positional, **arguments); arguments that it does not take are a ValueError."""
    try:
        signature = inspect.signature(cls)
        signature.bind(*positional, **arguments)
    except TypeError as error:
        known = list(signature.parameters)[len(positional) :]
        given = {str(key): value for key, value in arguments.items()}
        fix = f"Python says: {error}. Remove what is not among them; with Hydra: ~{name}.KEY."
        raise refuse(f"{name} ({cls.__name__})", given, "the keys " + ", ".join(known), fix) from (
            error
        )
    return cls(*positional, **arguments)


def _defines(cls: type, methods: tuple[str, ...]) -> bool:
    # not hasattr: every class has __call__ through its metaclass
    return all(any(method in vars(base) for base in cls.__mro__) for method in methods)
