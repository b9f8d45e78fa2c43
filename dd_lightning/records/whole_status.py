"""Puts the statuses of a run's several syncers together as the status of the run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

# of the run, and of each learner; the rest is the first syncer's
RUN_SUMS = ("open_rounds", "max_in_flight", "merges", "merges_per_min", "malformed", "refusals",
            "refused_queries", "fenced", "merges_of_start")  # fmt: skip
LEARNER_SUMS = ("version_gap", "bytes_up", "bytes_down", "bytes_up_per_s", "bytes_down_per_s")
LEARNER_MEANS = ("rounds_share", "tokens_merged", "tokens_lost", "tokens_pending")
LISTS = ("rounds", "versions", "averaged", "notes")
OF_EACH = ("state", "progress", "merges", "checkpoint", "mirror")


def whole_status(answers: Sequence[Mapping[str, Any] | str]) -> dict[str, Any]:
    """Return the run's status, which lists the state of each under `syncers`.

    Their parts of the model are of about the same size, so tokens are averaged.

    Args:
        answers: each syncer's status, or else why it has none. At least one has a status.
    """
    parts = [one for one in answers if not isinstance(one, str)]
    refused = {one["who"]: one for part in parts for one in part.get("refused", ())}
    whole = {
        **parts[0],
        **{name: sum(part[name] for part in parts) for name in RUN_SUMS},
        **{name: sum(part.get(name, 0) for part in parts) for name in ("bytes_up", "bytes_down")},
        **{name: [one for part in parts for one in part[name]] for name in LISTS},
        "refused": list(refused.values()),
        "syncers": [_one_syncer(one) for one in answers],
        "tokens_merged": fmean(part["tokens_merged"] for part in parts),
        "checkpoint": max((part["checkpoint"] for part in parts), key=_age_s),
        "learners": {
            name: _one_learner(
                [part["learners"][name] for part in parts if name in part["learners"]]
            )
            for name in sorted({name for part in parts for name in part["learners"]})
        },
    }
    whole["averaged"] = sorted(set(whole["averaged"]))
    missing = [
        f"syncer {index} is away, and its part is stalled: {one}"
        for index, one in enumerate(answers)
        if isinstance(one, str)
    ]
    if len({part["rollbacks"] for part in parts}) > 1:
        missing.append("only some syncers were rolled back: repeat `dd-lightning rollback`")
    for name in ("warnings", "problems"):
        said: dict[str, str] = {}
        for index, one in enumerate(answers):
            for text in () if isinstance(one, str) else one[name]:
                said.setdefault(text, f"syncer {index}: {text}" if index else text)
        whole[name] = list(said.values())
    whole["problems"] += missing
    whole["merge_age_s"] = max(part["merge_age_s"] for part in parts)
    whole["mirror"] = max(
        filter(None, (part["mirror"] for part in parts)), key=_age_s, default=None
    )
    return whole


def _one_syncer(status: Mapping[str, Any] | str) -> dict[str, Any]:
    if isinstance(status, str):
        return {"state": "away"}
    states = [one["state"] for one in status["learners"].values()]
    connected = sum(state not in ("lost", "gone") for state in states)
    return {name: status[name] for name in OF_EACH} | {"connected": connected}


def _age_s(checkpoint: Mapping[str, Any]) -> float:
    """Of one that was never written: as old as can be."""
    return float("inf") if checkpoint["age_s"] is None else checkpoint["age_s"]


def _one_learner(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    means = {}
    for name in LEARNER_MEANS:
        known = [row[name] for row in rows if row[name] is not None]
        means[name] = fmean(known) if known else None
    return {
        **rows[0],
        **{name: sum(row[name] for row in rows) for name in LEARNER_SUMS},
        **means,
        **{name: max(row[name] for row in rows) for name in ("faults", "kept_out")},
        "stalled": next((row["stalled"] for row in rows if row["stalled"]), ""),
        "last_error": next((row["last_error"] for row in rows if row["last_error"]), ""),
    }
