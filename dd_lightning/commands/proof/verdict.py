"""Judges the records of one case."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from dd_lightning.commands.proof.training import (
    EXACT_MERGES,
    KILLED_AT,
    SAVED_AT,
    WIDTH,
    Case,
    Record,
)

TOLERANCE = 1e-5  # above float32's rounding, and a hundredth of what one step moves a weight
LEAST_GAIN = 0.8  # of the plain Trainer's; half of the words give at most 0.5
MACHINES_FAULT = "the fault is this machine's, since plain Lightning fails too"
CRITERION = (
    f"A case passes if every merge is exact to {TOLERANCE:g}, and each learner's loss falls by at "
    f"least {LEAST_GAIN:.0%} of the plain Trainer's fall. Speed and memory are not judged."
)


def share_learned(records: Mapping[str, Sequence[Record]]) -> float:
    """Return the smallest fall of a learner's loss, as a share of the plain Trainer's fall."""
    untrained, plain = records["plain"][0].losses
    highest = np.max([record.losses[-1] for record in records["default"]])  # NaN, if there is one
    return float((untrained - highest) / (untrained - plain)) if plain < untrained else math.nan


def faults(case: Case, records: Mapping[str, Sequence[Record]]) -> Iterator[str]:
    """Yield a sentence for each thing that is wrong. A NaN fails every comparison here."""
    untrained, plain = records["plain"][0].losses
    if not plain < 0.5 * untrained:
        yield f"{MACHINES_FAULT}: its loss went from {untrained:.2f} to {plain:.2f}"
    exact = records["exact"]
    for rank in range(case.ranks):
        for number in range(EXACT_MERGES):
            both = [exact[learner * case.ranks + rank].merges[number] for learner in (0, 1)]
            mean = np.mean([before for before, _ in both], axis=0)
            for learner, (_, after) in enumerate(both):
                distance = np.abs(after - mean).max()
                if not distance <= TOLERANCE:
                    yield (
                        f"after merge {number + 1}, rank {rank} of learner {learner} is "
                        f"{distance:.1e} away from the mean of the learners' weights"
                    )
    for index, record in enumerate(records["default"]):
        loss = record.losses[-1]
        if not untrained - loss >= LEAST_GAIN * (untrained - plain):
            yield f"learner {index // case.ranks} ends at loss {loss:.2f}, not near {plain:.2f}"
    if case.kills and not records["default"][-1].losses[0] < 0.99 * untrained:
        yield "the killed learner has come back without the run's weights"
    first_step = records["default"][-1].first_step
    if case.is_preempted and first_step < KILLED_AT:
        yield "the learner has not saved at SIGTERM"
    elif case.resumes and not case.is_preempted and first_step != SAVED_AT:
        yield "the killed learner has come back without its checkpoint"
    if case.width > WIDTH and not records["default"][0].has_compiled_codecs:
        yield "the compiled codecs were not used"
