"""`start_epoch="auto"`: whether a script may wait for an epoch that a late learner would skip.

Code such as `if self.current_epoch == 3: unfreeze()` would never run in a learner that begins in
epoch 5. This file looks for such tests in the bytecode of the script's hooks, and runs nothing.
"""

from __future__ import annotations

import dis
import enum
from collections.abc import Iterator, Sequence
from types import FunctionType
from typing import Any

from dd_lightning.learner.guesses.code import functions_of, names_used

EPOCH_HOOKS = ("on_train_epoch_start", "on_train_epoch_end")
# Lightning's own callbacks that act when a certain epoch begins or ends
BY_EPOCH = {"BaseFinetuning", "StochasticWeightAveraging", "ModelPruning"}
TESTS = ("CONTAINS_OP", "POP_JUMP", "TO_BOOL", "UNARY_NOT")  # instructions
RAMPS = {"*", "/", "//", "**", "<", "<=", ">", ">="}  # operators
LITERALS = ("LOAD_CONST", "LOAD_SMALL_INT")


class Use(enum.Enum):
    """What a function does with the epoch."""

    AWAITS_FIRST = enum.auto()  # `epoch == 0`
    AWAITS_ANOTHER = enum.auto()  # `epoch == 3`
    RAMPS = enum.auto()  # `epoch / 4`, or `epoch >= 3`


def may_await_epoch(owner: Any) -> bool:
    """Return whether a module or callback may act in one particular epoch.

    A test for epoch 0 mostly means "once", so it does not count beside a ramp, which would begin
    again in that epoch.
    """
    if any(base.__name__ in BY_EPOCH for base in type(owner).__mro__):
        return True
    if "current_epoch" in names_used(owner, EPOCH_HOOKS):
        return True
    uses = {use for function in functions_of(owner) for use in _uses_of_epoch(function)}
    return Use.AWAITS_ANOTHER in uses or uses == {Use.AWAITS_FIRST}


def _uses_of_epoch(function: FunctionType) -> Iterator[Use]:
    """Yield the function's ramps, and its tests of the epoch by `==`, `!=`, `in` or `not`.

    Behind an offset or a variable, only a test against literals counts. A named number there is
    mostly the length of the training, as in `EPOCHS - 1`, and the last epoch is never skipped.
    """
    steps = [step for step in dis.get_instructions(function) if step.opname != "EXTENDED_ARG"]
    names = {"current_epoch"}
    for index, step in enumerate(steps):
        if "LOAD" not in step.opname or names.isdisjoint(_names_of(step)):
            continue
        # The epoch is loaded here. Other operands and offsets follow, and then what uses it.
        *before, use = _up_to_use(steps[index + 1 :])
        if use.opname in ("BINARY_OP", "COMPARE_OP") and {use.argrepr, use.argval} & RAMPS:
            yield Use.RAMPS
        is_direct = step.argval == "current_epoch" and not any(map(_is_offset, before))
        are_literal = (_is_offset(other) or other.opname in LITERALS for other in before)
        if not (is_direct or (all(are_literal) and len(_names_of(step)) == 1)):
            continue
        if use.argval in ("==", "!=") or use.opname.startswith(TESTS):
            compared = [other.argval for other in before]
            is_truth_test = not before and use.opname not in ("COMPARE_OP", "CONTAINS_OP")
            yield Use.AWAITS_FIRST if compared == [0] or is_truth_test else Use.AWAITS_ANOTHER
        if use.opname.startswith("STORE_FAST"):  # `epoch = self.current_epoch`
            names.add(_names_of(use)[0])


def _up_to_use(steps: Sequence[dis.Instruction]) -> Sequence[dis.Instruction]:
    """Return the steps up to the first that neither loads a value nor adds or subtracts one."""
    for count, step in enumerate(steps, 1):
        if not (_is_offset(step) or step.opname.startswith("LOAD")):
            return steps[:count]
    return steps


def _is_offset(step: dis.Instruction) -> bool:
    return step.opname == "BINARY_OP" and step.argrepr in ("+", "-")


def _names_of(step: dis.Instruction) -> list[str]:
    """From Python 3.13 on, one instruction can name two variables."""
    if "FAST" in step.opname:
        return step.argrepr.split(", ")
    return ["current_epoch"] if step.argval == "current_epoch" else []
