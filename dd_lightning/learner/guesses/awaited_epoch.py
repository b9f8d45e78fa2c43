"""`start_epoch="auto"`: whether a script may wait for an epoch that a late learner would skip."""

from __future__ import annotations

import dis
from collections.abc import Sequence
from types import FunctionType
from typing import Any

from dd_lightning.learner.guesses.code import functions_of, names_used

EPOCH_HOOKS = ("on_train_epoch_start", "on_train_epoch_end")
# Lightning's own callbacks that act when a certain epoch begins or ends
BY_EPOCH = {"BaseFinetuning", "StochasticWeightAveraging", "ModelPruning"}
TESTS = ("CONTAINS_OP", "POP_JUMP", "TO_BOOL", "UNARY_NOT")  # instructions


def may_await_epoch(owner: Any) -> bool:
    """Return whether a module or callback may act in one particular epoch."""
    if any(base.__name__ in BY_EPOCH for base in type(owner).__mro__):
        return True
    if "current_epoch" in names_used(owner, EPOCH_HOOKS):
        return True
    return any(map(_tests_epoch, functions_of(owner)))


def _tests_epoch(function: FunctionType) -> bool:
    """Return whether `==`, `!=`, `in` or `not` tests the epoch, or a variable that holds it."""
    steps = [step for step in dis.get_instructions(function) if step.opname != "EXTENDED_ARG"]
    names = {"current_epoch"}
    for index, step in enumerate(steps):
        if "LOAD" not in step.opname or names.isdisjoint(_names_of(step)):
            continue
        use = _first_use(steps[index + 1 :])
        if use.argval in ("==", "!=") or use.opname.startswith(TESTS):
            return True
        if use.opname.startswith("STORE_FAST"):
            names.add(_names_of(use)[0])
    return False


def _first_use(steps: Sequence[dis.Instruction]) -> dis.Instruction:
    for before, step in zip([steps[0], *steps], steps, strict=False):
        if (before.argval, step.argval) == ("trainer", "max_epochs"):
            return step  # the last epoch is never skipped
        is_offset = step.opname == "BINARY_OP" and step.argrepr in ("+", "-")
        if not (is_offset or step.opname.startswith("LOAD")):
            return step
    return steps[-1]


def _names_of(step: dis.Instruction) -> list[str]:
    """From Python 3.13 on, one instruction can name two variables."""
    if "FAST" in step.opname:
        return step.argrepr.split(", ")
    return ["current_epoch"] if step.argval == "current_epoch" else []
