"""Links whose speed jumps up and down, and a judge of whether healthy learners are merged.

On a busy machine a transfer takes now a tenth of the time between two rounds, and now several
times that time. The link's bits then fall and rise while downloads wait and rounds are open.
"""

from __future__ import annotations

import random

from tests.fleet import Fleet
from tests.fleet_learner import Life

SLOWEST = 3.0  # intervals between rounds, which a fragment in 4 bits takes in a slow spell


def flap(fleet: Fleet, learner: str, draw: random.Random) -> None:
    """Let each direction of the learner's link change between quick and slow spells."""
    spec = fleet.specs[learner]
    algorithm = fleet.config.algorithm
    interval_s = spec.step_s * algorithm.sync_every / max(2, algorithm.fragments)

    def begin_spell(now: float, direction: str, is_slow: bool) -> None:
        intervals = draw.uniform(1, SLOWEST) if is_slow else 0.1
        setattr(spec, direction, intervals * interval_s)
        lasts_s = interval_s * draw.uniform(3, 8)
        if fleet.core.ending.decided is None and now < 2 * spec.steps * spec.step_s:
            fleet.at(now + lasts_s, lambda at_s: begin_spell(at_s, direction, not is_slow))

    for direction in ("down", "transfer"):
        begin_spell(0.0, direction, is_slow=False)


class MergeJudge:
    """A hook that fails if a healthy learner trains for `most_s`, and none of its work is merged.

    Time in which tensors travel over the learner's link does not count. The judge reads what the
    learners do and what the driver merges, and not what the syncer believes of them.
    """

    def __init__(self, most_s: float) -> None:
        self.most_s = most_s
        self.longest_s = 0.0
        self._idle_s: dict[str, float] = {}  # of each healthy process, since its last merge
        self._judged_s = 0.0
        self._num_merges = 0

    def __call__(self, fleet: Fleet) -> None:
        merges = [merge for _, merge in fleet.merge_log[self._num_merges :]]
        merged = {held.incarnation for merge in merges for held in merge.contributions}
        before = self._idle_s
        self._idle_s = {}
        for life in fleet.current.values():
            if is_healthy(fleet, life) and life.incarnation not in merged:
                free_s = max(self._judged_s, life.busy_up, fleet.down_busy.get(life.name, 0.0))
                idle_s = before.get(life.incarnation, 0.0) + max(0.0, fleet.now - free_s)
                self._idle_s[life.incarnation] = idle_s
                self.longest_s = max(self.longest_s, idle_s)
                assert idle_s <= self.most_s, (
                    f"at {fleet.now:.1f} s, learner {life.name} has trained for {idle_s:.1f} s "
                    f"beside an idle link, and was not merged; open: {fleet.core.run.book.open}"
                )
        self._judged_s = fleet.now
        self._num_merges = len(fleet.merge_log)


def is_healthy(fleet: Fleet, life: Life) -> bool:
    """Whether this process trains, and is connected to a syncer that has begun to merge."""
    trains = life.alive and life.training and not (life.ended or life.core.finishing)
    is_disturbed = fleet.now < max(life.cut_until, life.paused_until)
    has_begun = fleet.syncer_up and fleet.core.run.started
    return trains and bool(life.session) and has_begun and not is_disturbed
