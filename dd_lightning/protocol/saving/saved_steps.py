"""Finds the checkpoints of a run's syncers that belong together. It needs no torch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

Key = TypeVar("Key")


@dataclass(frozen=True, slots=True)
class SavedStep:
    """Says at which point of the run one syncer has saved its part of the model.

    Attributes:
        tolerance: by how many steps another syncer's part may differ. It is 0 for a periodic
            checkpoint. For any other, as at a stop, it is about `sync_every`, which is also how far
            the fragments of a single syncer are apart.
        is_mixed: after an outage only some of its fragments had caught up, so it fits no other.
        finished_by: identifies the last work of the learners, if all of them had finished.
    """

    step: int
    tolerance: int = 0
    is_mixed: bool = False
    finished_by: str = ""

    @classmethod
    def of(cls, state: Mapping[str, Any]) -> SavedStep:
        """Read it from the core's state in a checkpoint of any release."""
        last = state["accounts"] if state["finished"] and not state["training"] else ()
        return cls(
            step_of(state),
            state.get("step_tolerance", state["config"]["algorithm"]["sync_every"]),
            state.get("is_mixed", False),
            " ".join(sorted(f"{one['incarnation']}:{one['odometer']}" for one in last)),
        )


def flaws(state: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each way in which a checkpoint's fragments are not of one step."""
    said = []
    if state.get("is_mixed"):
        steps = sorted({*state.get("fragment_steps", ())}) or "before and after an outage"
        said.append(f"it was saved during a recovery, so its fragments are of the steps {steps}")
    for step, reached in sorted({(gap[1], gap[2]) for gap in state.get("gaps", ())}):
        said.append(f"some or all of its fragments lack the steps from {step} to {reached}")
    return said


def are_of_one_step(parts: Sequence[SavedStep]) -> bool:
    """Return whether these checkpoints, one of each syncer, form one model."""
    if len(parts) == 1 or (parts[0].finished_by and len({one.finished_by for one in parts}) == 1):
        return True
    steps = [one.step for one in parts]
    is_near = max(steps) - min(steps) <= min(one.tolerance for one in parts)
    return is_near and not any(one.is_mixed for one in parts)


def common_checkpoint(
    histories: Sequence[Mapping[Key, SavedStep]], at_most: int | None = None
) -> list[Key] | None:
    """Return the key of each syncer's part of the newest common checkpoint, or None.

    Args:
        histories: the checkpoints of each syncer, newest first.
        at_most: only checkpoints at or before this step count.
    """
    allowed = [
        {key: one for key, one in history.items() if at_most is None or one.step <= at_most}
        for history in histories
    ]
    if not all(allowed):
        return None
    for key, first in allowed[0].items():
        keys = [key, *(_nearest(history, first) for history in allowed[1:])]
        if are_of_one_step([history[one] for history, one in zip(allowed, keys, strict=True)]):
            return keys
    return None


def _nearest(history: Mapping[Key, SavedStep], wanted: SavedStep) -> Key:
    def distance(key: Key) -> tuple[bool, bool, int]:
        one = history[key]
        fits = are_of_one_step([wanted, one])
        return not fits, one.finished_by != wanted.finished_by, abs(one.step - wanted.step)

    return min(history, key=distance)


def step_of(core: Mapping[str, Any]) -> int:
    """Return the run's step from the core's state in a checkpoint of any release."""
    return int(next((core[name] for name in ("progress", "furthest", "clock") if name in core), 0))
