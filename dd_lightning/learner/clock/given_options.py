"""Notices when a checkpoint undoes a learning rate or weight decay that the script has changed.

Torch restores these options with an optimizer's state. So a learner's checkpoint records which of
their values the script had given. If one is still in use after a restart, although the script no
longer gives it, then the change has had no effect. This only warns.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from torch.optim import Optimizer

from dd_lightning.learner.optimizers import as_number

NAMES = {"lr": "learning rate", "weight_decay": "weight decay"}
UNDONE = (
    "its checkpoint has restored the {name} {old:g}, which the script no longer gives, so the new "
    "value has no effect. To make it win, set it in the checkpoint when that is loaded, as "
    "docs/operating.md#a-scripts-learning-rate shows"
)


def compare_options(
    saved: Mapping[str, Sequence[float]], optimizers: Sequence[Optimizer], schedulers: Sequence[Any]
) -> tuple[dict[str, list[float]], list[str]]:
    """Return the record for the next checkpoint, and a warning for each change that was undone.

    Args:
        saved: the record of the checkpoint from which the learner has started, or an empty one.
    """
    record = {}
    warnings = []
    for option, name in NAMES.items():
        defaults = {as_number(optimizer.defaults.get(option)) for optimizer in optimizers}
        given = _typed_numbers() | defaults
        used = _in_use(option, optimizers, schedulers)
        undone = used.intersection(saved.get(option, ())) - given
        record[option] = sorted(used.intersection(given) | undone)
        if undone:
            warnings.append(UNDONE.format(name=name, old=max(undone)))
    return record, warnings


def _typed_numbers() -> set[float]:
    """Return the fractions on the command line, which may reach a group or a scheduler directly.

    Whole numbers are left out, since a seed of 1 is no learning rate of 1.
    """
    numbers = set()
    for word in sys.argv[1:]:
        with contextlib.suppress(ValueError):
            numbers.add(float(word.rpartition("=")[2]))
    return {number for number in numbers if not number.is_integer()}


def _in_use(option: str, optimizers: Sequence[Optimizer], schedulers: Sequence[Any]) -> set[float]:
    """Return the option's values in all parameter groups, before a schedule has scaled them."""
    values = []
    for optimizer in optimizers:
        own = [
            scheduler
            for scheduler in schedulers
            if getattr(scheduler, "optimizer", None) is optimizer
        ]
        base_rates = dict(enumerate(getattr(own[0], "base_lrs", ()) if own else ()))
        for index, group in enumerate(optimizer.param_groups):
            value = group.get(option)
            if option == "lr":
                value = group.get("max_lr", base_rates.get(index, group.get("initial_lr", value)))
            values.append(as_number(value))
    return {value for value in values if value}
