"""Builds the syncer's state after a rollback from two checkpoints.

The fragments' versions, the clocks and the run's progress come from the checkpoint to which the run
returns. The learners' identities, data positions and token counts come from the newest checkpoint.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import asdict
from typing import Any

from dd_lightning.protocol.accounts import FORGOTTEN, PastLives

GO_ON = (
    "generations",
    "forgotten_generation",
    "joins",
    "slots",
    "positions",
    "slots_behind",
    "accounts",
    "past",
    "training",
    "sizes",
    "attendance",
    "health",
    "config",
)
OF_ONE_FILE = ("cut", "snapshot", "replaced", "is_mixed", "fragment_steps")


def rolled_back(
    target: Mapping[str, Any],
    newest: Mapping[str, Any],
    epoch: int,
    number: int,
) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the core's state after the rollback, and the tape's `lost` rows for what it undoes.

    Those tokens are negative where it returns to what an earlier rollback had left behind.

    Args:
        target, newest: the core's states in two checkpoints.
        epoch: a start number above all that the run has had.
        number: the number of this rollback.
    """
    state = deepcopy({**target, **{key: newest[key] for key in GO_ON}})
    for mark in OF_ONE_FILE:
        state.pop(mark, None)
    state |= {"epoch": epoch, "finished": [], "plan_done": False, "stopped": False}
    state["records_epoch"] = newest.get("records_epoch", newest["epoch"])
    state |= {"rollbacks": number, "is_rollback": True}
    undone = _merged(newest)
    lost = []
    zeros = [0] * len(state["versions"])
    known = state["generations"]
    for (learner, fragment), tokens in _merged(target).items():
        undone[learner if learner in known else FORGOTTEN, fragment] -= tokens
    for (learner, fragment), tokens in sorted(undone.items()):
        if tokens:  # booked on the learner's sum: the process that trained them may be long gone
            past = state["past"].setdefault(learner, asdict(PastLives(zeros, zeros)))
            past["merged"][fragment] -= tokens
            past["lost"][fragment] += tokens
            who = {"learner": learner, "generation": state["generations"].get(learner, 0)}
            lost.append(who | {"fragment": fragment, "tokens": tokens, "cause": "rollback"})
    return state, lost


def _merged(state: Mapping[str, Any]) -> Counter[tuple[str, int]]:
    """Return the merged tokens by learner and fragment."""
    merged: Counter[tuple[str, int]] = Counter()
    accounts = [(row["learner"], row) for row in state["accounts"]]
    for learner, row in (*accounts, *state["past"].items()):
        for fragment, tokens in enumerate(row["merged"]):
            merged[learner, fragment] += tokens
    return merged
