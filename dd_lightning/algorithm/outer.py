"""The outer optimizer: any of torch.optim, by default SGD with Nesterov momentum.

`theta <- theta - lr * (delta + mu * b)`, `b <- mu * b + delta`, as `torch.optim.SGD` computes it
with delta in `.grad`; with lr 1 and momentum 0 theta becomes exactly theta - delta.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any

from dd_lightning.algorithm.checks import build, check_number, import_class, refuse
from dd_lightning.errors import SettingError

if TYPE_CHECKING:  # else imported where it is used: settings are checked before torch is there
    import torch
    from torch import nn

    from dd_lightning.algorithm.sums import Source

DEFAULT_OUTER: dict[str, Any] = {"lr": 0.7, "momentum": 0.9}
AUTO_MOMENTUM = "auto"  # `auto_momentum` gives each merge its own
HALF_MOMENTUM_MERGES = 3  # Nesterov's own schedule is t / (t + 3)
WHITENED_POWER = 0.75  # of the number of learners: the greatest gain of whitened merges
VECTOR = 16  # float32 numbers in the widest register that torch uses
MERGES_FOR_A_GAIN = 10  # a gain above √M needs so many times as many merges


def auto_momentum(weights: Sequence[float], merges: int, whitened: bool = False) -> float:
    """Return the momentum for a step of rate 1 along the average of these contributions.

    The average of M learners has 1 / √M of their noise, so the run can go √M times as far as one
    learner: the momentum is 1 - 1 / √M. Unequal weights count as fewer learners. A fragment's first
    merges get less, because their updates are long and soon outdated.

    A whitened average pays for a gain of up to M^¾, but not in a short run. The gain is also the
    number of merges that the momentum remembers, so it grows with a tenth of the merges so far.

    Args:
        weights: of the merged contributions.
        merges: how often the fragment has been merged, with this time.
        whitened: whether the average of these contributions is whitened.
    """
    learners = sum(weights) ** 2 / sum(weight * weight for weight in weights)
    gain = math.sqrt(learners)
    if whitened:
        gain = max(gain, min(learners**WHITENED_POWER, merges / MERGES_FOR_A_GAIN))
    return max(0.0, min(1 - 1 / gain, merges / (merges + HALF_MOMENTUM_MERGES)))


def build_outer_optimizer(
    parameters: Iterable[nn.Parameter], spec: Mapping[str, Any] | None = None
) -> torch.optim.Optimizer:
    """Return the outer optimizer of a fragment (its state is then per fragment).

    Args:
        parameters: Theta of the fragment.
        spec: `{lr, momentum}` for SGD, Nesterov where momentum > 0; a missing one takes its
            default (0.7, 0.9). Or `{_target_: torch.optim.Adam, lr: ...}`, other keys being
            arguments of that optimizer. Its `lr` or `momentum` is left out if it is None.

    Raises:
        ValueError: unknown keys, lr <= 0, momentum outside [0, 1), or no such optimizer.
    """
    import torch

    settings = DEFAULT_OUTER if spec is None else spec
    if "_target_" not in settings:
        check_outer(settings)
        settings = DEFAULT_OUTER | settings
        is_auto = settings["momentum"] == AUTO_MOMENTUM  # each merge then sets the group's own
        momentum = float((DEFAULT_OUTER if is_auto else settings)["momentum"])
        return torch.optim.SGD(
            list(parameters),
            lr=float(settings["lr"]),
            momentum=momentum,
            nesterov=momentum > 0,
            fused=True,  # one pass over memory
        )
    # A Hydra file cannot remove the keys that it inherits, but it can set them to null.
    settings = {
        key: value
        for key, value in settings.items()
        if value is not None or key not in DEFAULT_OUTER
    }
    _check_ranges(settings)
    path = settings["_target_"]
    cls = import_class("outer._target_", path)
    if not issubclass(cls, torch.optim.Optimizer):
        raise refuse("outer._target_", path, "a class of torch.optim.Optimizer")
    arguments = {key: value for key, value in settings.items() if key != "_target_"}
    try:
        return build("outer", cls, arguments, list(parameters))
    except ValueError as error:
        for key in DEFAULT_OUTER:
            if key in arguments and f"argument {key!r}" in str(error.__cause__):
                advice = f"If your file inherits it, set `{key}: null` there."
                raise SettingError(f"{error} {advice}") from error
        if isinstance(error, SettingError) or not cls.__module__.startswith("torch."):
            raise
        raise refuse("outer", arguments, f"what {path} takes ({error})") from error


def step_in_pieces(
    optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter], gradient: Source
) -> Callable[[int], None]:
    """The default optimizer's step of one bundle, as a function that moves one piece of it.

    With all pieces, in any order and thread, parameters and momentum are bit for bit as after
    `optimizer.step()`. The gradient is never in memory as a whole, and whoever reads a piece right
    after it has moved finds it in the cache.
    """
    import torch

    from dd_lightning.algorithm.bundles import packed
    from dd_lightning.algorithm.sums import pieces, scratch

    (group,) = optimizer.param_groups
    names = ("lr", "momentum", "nesterov", "dampening", "weight_decay", "maximize")
    settings = {name: group[name] for name in names}
    values, momentum = pieces(packed(parameters)), ()
    if group["momentum"]:
        states = list(map(optimizer.state.__getitem__, parameters))
        for parameter, state in zip(parameters, states, strict=True):
            if state.get("momentum_buffer") is None:
                state["momentum_buffer"] = torch.zeros_like(parameter)
        momentum = pieces(packed([state["momentum_buffer"] for state in states]))
    lengths = list(map(torch.Tensor.numel, parameters[:-1]))
    # torch rounds the elements behind a tensor's last full vector in another way, so they end a run
    ends = [end for end, size in zip(accumulate(lengths), lengths, strict=True) if size % VECTOR]

    def step(index: int) -> None:
        (delta,) = scratch("gradient", 1, len(values[index]))
        gradient.put(index, delta)
        sizes = [stop - start for start, stop in pairwise([0, *ends, len(delta)])]
        buffers = momentum[index].split(sizes) if momentum else ()
        runs = values[index].split(sizes), delta.split(sizes), buffers
        torch._fused_sgd_(*runs, is_first_step=False, **settings)

    return step


def measure_step(
    optimizer: torch.optim.Optimizer,
    parameters: Mapping[str, nn.Parameter],
    gradients: Mapping[str, Source],
) -> tuple[float, float] | None:
    """Describe the step that SGD with Nesterov momentum is about to take.

    Only the first piece of the largest tensor is read, so the cost does not grow with the model.

    Returns:
        The cosine between the outer gradient and the momentum so far, and the length of the step
        in lengths of that gradient. None for another optimizer, or without momentum or gradient.
    """
    import torch

    from dd_lightning.algorithm.sums import PIECE

    if not gradients or not isinstance(optimizer, torch.optim.SGD):
        return None
    name = max(sorted(gradients), key=lambda one: parameters[one].numel())
    group = optimizer.param_groups[0]
    momentum = optimizer.state.get(parameters[name], {}).get("momentum_buffer")
    if momentum is None or not (group["nesterov"] and group["momentum"] and momentum.numel()):
        return None
    momentum = momentum.reshape(-1)[:PIECE]
    gradient = torch.empty_like(momentum)
    gradients[name].put(0, gradient)
    length, before = float(gradient.norm()), float(momentum.norm())
    if not length * before > 0:
        return None
    lr, mu = group["lr"], group["momentum"]
    step = lr * float(torch.add(gradient * (1 + mu), momentum, alpha=mu * mu).norm())
    return float(gradient @ momentum) / (length * before), step / length


def check_outer(settings: Mapping[str, Any]) -> None:
    """Raise the ValueError of `build_outer_optimizer`, before there are any parameters."""
    if "_target_" in settings:
        import torch

        build_outer_optimizer([torch.nn.Parameter(torch.zeros(1))], settings)
        return
    _check_ranges(settings)
    unknown = sorted(str(key) for key in set(settings) - set(DEFAULT_OUTER))
    if unknown:
        fix = "For another optimizer or more arguments, add _target_: torch.optim.NAME."
        raise refuse("outer", unknown, "the keys " + ", ".join(DEFAULT_OUTER), fix)


def _check_ranges(settings: Mapping[str, Any]) -> None:
    if "lr" in settings:
        check_number("outer.lr", settings["lr"], above=0, fix="Plain averaging is lr 1.")
    if "momentum" in settings and (settings["momentum"] != AUTO_MOMENTUM or "_target_" in settings):
        fix = "Or give auto, which follows the run."
        check_number("outer.momentum", settings["momentum"], 0, below=1, fix=fix)
