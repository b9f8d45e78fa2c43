"""What `auto` stands for in the settings of the algorithm. docs/algorithm.md explains the rule."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any

from dd_lightning.algorithm.checks import MERGE_RULES
from dd_lightning.algorithm.outer import AUTO_MOMENTUM

LR = "outer.lr"
MOMENTUM = "outer.momentum"
OUTER = (LR, MOMENTUM)
# The settings below `algorithm` that may be `auto`.
NAMES = ("fragments", "sync_every", "halves_interval", LR, MOMENTUM)
SHORT_RUN_STEPS = 720  # 30 merges of each fragment, at H = 24
FRAGMENTS = 12  # of a short run; their number is always a multiple, so that syncers share them well
MOST_LOAD = 1.1  # of the largest balanced fragment, beside their mean
MOST_OF_DEVICE = 1 / 32  # of a GPU's memory: what one fragment may take there, as float32
DEFAULT_GPU_MEMORY_BYTES = 80e9
SMALL_GPU_BYTES = 8e9  # a model whose fragments fit there is decided without asking for the GPU
MOST_MOMENTUM = 0.9  # the papers'
HALF_MOMENTUM_MERGES = 42  # a run of so many merges gets half of that, as a constant momentum
ASSUMED_MERGES = 60  # of each fragment, where the run's length is unknown
ASSUMED_LEARNERS = 2
_AVERAGES = ("auto", "average", "whitened_average")  # merge rules that keep the average's length
AVERAGES = (*_AVERAGES, *(MERGE_RULES[name] for name in _AVERAGES))  # and their classes
LR_OF_OWN_OPTIMIZER = 0.7  # the rule is about SGD's gain, and says nothing of other optimizers


def momentum_for(merges: float) -> float:
    """Return a constant outer momentum for a run in which each fragment is merged so many times.

    The momentum's memory stays a small part of the run.
    """
    return MOST_MOMENTUM * merges / (merges + HALF_MOMENTUM_MERGES)


def gain_for(momentum: float, learners: float) -> float:
    """Return the gain lr / (1 - momentum): how far the global weights move if learners move by 1.

    The gain multiplies the inner learning rate. So it is 1 for one learner, and grows only as
    learners and momentum average noise out.
    """
    return 1 + 2 * (1 - 1 / math.sqrt(learners)) * momentum**2


def most_elements(gpu_memory: float) -> int:
    """Return the size of the largest fragment that a GPU of so many bytes copies in one piece."""
    return int(MOST_OF_DEVICE * gpu_memory / 4)


def fragments_for(steps: int | None, parameters: float, gpu_memory: float) -> int:
    """Return a run's fragments: more if it is long, and so many that the largest fits the GPU."""
    least = 1 if steps is None or steps < SHORT_RUN_STEPS else 2
    needed = MOST_LOAD * parameters / most_elements(gpu_memory)
    return FRAGMENTS * max(least, math.ceil(needed / FRAGMENTS))


def steps_along_average(algorithm: Mapping[str, Any]) -> bool:
    """Return whether the outer step is that of `algorithm.outer.auto_momentum`, at a rate of 1.

    Other rules, such as `rda`, lengthen the update themselves. They get the smaller `gain_for`.
    """
    merge = algorithm.get("merge")
    rule = merge.get("_target_") if isinstance(merge, dict) else merge
    return rule in AVERAGES and "_target_" not in algorithm["outer"]


def decide(
    algorithm: Mapping[str, Any],
    names: Collection[str],
    steps: int | None,
    learners: int | None,
    parameters: float = 0,
    gpu_memory: float = DEFAULT_GPU_MEMORY_BYTES,
) -> dict[str, Any]:
    """Return values for the settings in `names`, which suit the other settings of `algorithm`.

    Args:
        steps: the steps of each learner, or None if unknown.
        learners: the planned number of learners, or None if unknown.
        parameters: how many the model trains, or 0 if unknown.
        gpu_memory: the bytes of the smallest GPU.
    """
    fragments = fragments_for(steps, parameters if "fragments" in names else 0, gpu_memory)
    sync_every = fragments if "sync_every" in names else algorithm["sync_every"]
    learners = learners or ASSUMED_LEARNERS
    merges = ASSUMED_MERGES if steps is None else steps / sync_every
    momentum = _constant_momentum(algorithm["outer"], names, merges, learners)
    found: dict[str, Any] = {"fragments": fragments, "sync_every": fragments}
    # Merges that are less than twelve steps apart have raised the loss.
    found["halves_interval"] = "sync_every" in names and sync_every >= 2 * FRAGMENTS
    if steps_along_average(algorithm):
        # A momentum that the user has set must not raise the gain above that of `auto`.
        lr = 1.0 if MOMENTUM in names else min(1.0, math.sqrt(learners) * (1 - momentum))
        found[MOMENTUM] = AUTO_MOMENTUM
    else:
        is_own_optimizer = "_target_" in algorithm["outer"]
        lr = gain_for(momentum, learners) * (1 - momentum)
        lr = LR_OF_OWN_OPTIMIZER if is_own_optimizer else lr
        found[MOMENTUM] = round(momentum, 3)
    found[LR] = float(f"{lr:.3g}")
    return {name: found[name] for name in names}


def _constant_momentum(
    outer: Mapping[str, Any], names: Collection[str], merges: float, learners: int
) -> float:
    """Return the user's momentum, or else one for the run's length that suits the user's rate."""
    has_users_momentum = MOMENTUM not in names and _is_below(outer.get("momentum"), 1)
    if has_users_momentum:
        return float(outer["momentum"])
    momentum = momentum_for(merges)
    has_users_lr = LR not in names and _is_below(outer.get("lr"), 1e6)
    if has_users_lr:  # which must not raise the gain
        momentum = min(momentum, max(0.0, 1 - outer["lr"] / gain_for(momentum, learners)))
    return momentum


def value_of(algorithm: Mapping[str, Any], name: str) -> Any:
    """Return the algorithm's setting `name`, such as "outer.lr", or None if it is missing."""
    inner = name.removeprefix("outer.")
    return (algorithm if inner == name else algorithm["outer"]).get(inner)


def with_values(algorithm: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of `algorithm` updated with `values`, whose keys are among `NAMES`."""
    found = {**algorithm, "outer": dict(algorithm["outer"])}
    for name, value in values.items():
        inner = name.removeprefix("outer.")
        (found if inner == name else found["outer"])[inner] = value
    return found


def _is_below(value: Any, bound: float) -> bool:
    """Return whether `value` is a number in [0, bound). `check_outer` refuses other values."""
    return isinstance(value, int | float) and 0 <= value < bound
