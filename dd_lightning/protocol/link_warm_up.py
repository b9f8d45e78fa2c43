"""Gives learners with thin links their full say only after the first part of a run.

The weights change fastest early in training, so work that is a few steps old, or that began from
a coarse copy, then does more harm than good. During this warm-up such a learner counts as a
fraction of a learner, both in the merge and in the automatic outer learning rate.
"""

from __future__ import annotations

from dd_lightning.protocol import automatic
from dd_lightning.protocol.actions import WarmUp
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.members import PAUSED, TRAINING
from dd_lightning.protocol.run_state import RunState

MOST_MERGES = 16  # the warm-up lasts for so many merges of each fragment,
MOST_SHARE = 1 / 3  # but for no more than this share of the run
LEAST_WEIGHT = 0.01


def warm_up_of(run: RunState) -> WarmUp:
    """Return how the warm-up changes the next merge. It needs a learner with a good link."""
    members = run.in_state(TRAINING, PAUSED)
    weights = {one.learner: run.links.part(one).weight for one in members}
    thin = [learner for learner, weight in weights.items() if weight < 1]
    if len(thin) in (0, len(members)):
        return WarmUp()
    weight = max(weights[learner] for learner in thin)
    learners = max(run.config.learners or 0, len(members)) - len(thin) * (1 - weight)
    return WarmUp(tuple(thin), weight, _gain_ratio(run.config, learners))


def weight_at(step: int, sync_every: int, max_steps: int | None) -> float:
    """Return the factor of a thin link's merge weight at that step of the run."""
    length: float = MOST_MERGES * sync_every
    if max_steps:
        length = min(length, MOST_SHARE * max_steps)
    return max(LEAST_WEIGHT, min(1.0, step / length) ** 3)


def _gain_ratio(config: SyncerConfig, learners: float) -> float:
    """Return the automatic gain for so many learners, relative to that for the planned number.

    The result is 1 if the user has chosen another outer learning rate or optimizer.
    """
    outer, planned = config.algorithm.outer, config.learners or automatic.ASSUMED_LEARNERS
    if not automatic.has_automatic_gain(outer, planned):
        return 1.0
    gain = automatic.gain_for(outer["momentum"], min(learners, planned))
    return gain / automatic.gain_for(outer["momentum"], planned)
