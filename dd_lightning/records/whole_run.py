"""Adds the traffic and the rounds of a launched run's other syncers to the first one's summary."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from dd_lightning.records.tape import TAPE


def other_syncers(run: Path) -> list[Path]:
    """Return the folders of the syncers after the first, as far as they have begun their tapes."""
    return sorted(tape.parent for tape in run.glob(f"shard-*-of-*/{TAPE}"))


def whole_summary(first: Mapping[str, Any], others: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the summary of a run, given that of each syncer.

    Every syncer sees all steps and tokens, so those stay as the first has counted them.
    """
    whole = copy.deepcopy(dict(first))
    for other in others:
        whole["rounds"] += other["rounds"]
        whole["parameters_sha256"] = None  # each knows only that of its part
        for way, count in other["bytes"].items():
            whole["bytes"][way] += count
            for name in whole["per_learner"].keys() & other["per_learner"].keys():
                sent = other["per_learner"][name]["wire_bytes"][way]
                whole["per_learner"][name]["wire_bytes"][way] += sent
    return whole
