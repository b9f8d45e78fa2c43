"""The roles by which a run names its jobs: "syncer", "syncer 1", "evaluator", "learner 0"."""

from __future__ import annotations

SYNCER = "syncer"
PROXY = "proxy"
EVALUATOR = "evaluator"
LEARNER_PREFIX = "learner "


def syncer_role(index: int) -> str:
    """The role of the syncer with this number, from 0: "syncer", "syncer 1" and so on."""
    return f"{SYNCER} {index}" if index else SYNCER


def syncer_index(role: str) -> int | None:
    """The number of the syncer that has this role; None for any other process."""
    kind, _, number = role.partition(" ")
    return int(number or 0) if kind == SYNCER else None


def learner_role(learner: str) -> str:
    """The role of the learner with this id."""
    return f"{LEARNER_PREFIX}{learner}"
