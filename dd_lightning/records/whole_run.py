"""Adds the traffic and the rounds of a run's other syncers to the first one's summary.

Only several syncers before release 0.9.0 had an event log each. Now the first one's has all.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from dd_lightning.records.tape import TAPE


def other_syncers(run: Path) -> list[Path]:
    """Return the folders of the syncers after the first, as far as they have begun their tapes."""
    return sorted(tape.parent for tape in run.glob(f"shard-*-of-*/{TAPE}"))


def is_one_syncer(run: Path) -> bool:
    """Return whether the run's first syncer speaks for all, as it has since its last start."""
    return (run / "syncer" / "parts").is_dir() or not other_syncers(run)


def whole_summary(
    first: Mapping[str, Any], others: Sequence[Mapping[str, Any]], is_resumed_as_one: bool = False
) -> dict[str, Any]:
    """Return the summary of a run, given that of each syncer.

    Every syncer sees all steps and tokens, so those stay as the first has counted them.
    """
    whole = copy.deepcopy(dict(first))
    for other in others:
        whole["rounds"] += other["rounds"]
        if not is_resumed_as_one:
            whole["parameters_sha256"] = None  # each knows only that of its part
        for way, count in other["bytes"].items():
            whole["bytes"][way] += count
            for name in whole["per_learner"].keys() & other["per_learner"].keys():
                sent = other["per_learner"][name]["wire_bytes"][way]
                whole["per_learner"][name]["wire_bytes"][way] += sent
    return whole
