"""Relates a learner's steps to the run's: what they are worth, and where its schedule belongs.

A step of the run is a step of the learners that bring most of the tokens. A learner's *slowness* is
its step time in such steps. A step's *worth* is 1, except while only learners with small batches
train: it is then their share of the run's batch. `progress.py` explains positions and voters.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

from dd_lightning.errors import some_names
from dd_lightning.protocol.clock.pauses import Pauses
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import BY_STEPS
from dd_lightning.protocol.run_state import RunState

SAME_PACE = 0.1  # learners whose speeds differ by less count one position for each step
RECENT_STEPS = 9  # that tell a learner's speed
FIRST_STEPS = 4  # any of which may compile; until they are made, a learner keeps the run's pace
JITTER_S = 0.05  # of reports: positions cannot be compared more exactly than this
OVERTIME = 0.1  # of its schedule: so much longer a learner without its syncer trains for a budget
GOES_ON = "schedule goes on"  # key of a warning


def typical_step_s(member: Member) -> float:
    """Return the seconds of the learner's recent steps, which one slow step does not change."""
    # not its first step, which may compile for minutes or find its batch ready
    durations = list(member.steps.recent)[1:][-RECENT_STEPS:]
    if not durations and member.step > member.join.step + 1:  # a report need not have any
        durations = list(member.steps.recent)
    typical = median if len(durations) > FIRST_STEPS else min
    return typical(durations or [0.0])


class RunSpeed:
    """The measures by which `progress.py` advances the run and `corrections.py` moves learners."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.pauses = Pauses(run)
        self.bunch = 0  # by so many steps the reports may be behind
        self.tokens_per_s = 0.0  # of the learners whose steps move the run
        self.worth = 1.0  # of their steps, which is less while the large learners are away

    @property
    def slack(self) -> int:
        """By how many steps a learner may differ from the run before it is corrected."""
        jitter = int(JITTER_S / self.run.step_s) if self.run.step_s else 0
        return max(2, self.run.config.algorithm.sync_every // 3, jitter)

    def tolerance(self, member: Member) -> int:
        """Return the `slack` of this learner, with what the learners' pauses add to it."""
        return self.slack + self.pauses.leeway(member)

    def follows(self, member: Member) -> bool:
        """Return whether the learner's schedule follows the run's progress."""
        return self.run.config.algorithm.shares_clock and member.bound == BY_STEPS

    def counts_steps(self, member: Member) -> bool:
        """Return whether the learner's steps move the run, and not a budget's merged tokens."""
        return self.follows(member) and self.run.config.budget_tokens is None

    def target(self, member: Member) -> int:
        """Return the position at which the learner's schedule should be."""
        budget = self.run.config.budget_tokens
        length = member.join.max_steps
        if budget is None or length is None:
            return self.run.progress
        first = self.run.first_step
        return first + int((length - first) * min(1.0, self.run.tokens_merged / budget))

    def is_ahead(self, member: Member) -> bool:
        """Return whether the learner steps much faster than the run. Rounds do not follow it."""
        step_s = member.pace.step_s or math.inf
        return self.follows(member) and 1.5 * step_s < self.run.step_s

    def is_small(self, member: Member) -> bool:
        """Return whether a step of this learner alone is worth less than a step of the run."""
        sizes = self.run.sizes
        return self.counts_steps(member) and sizes.worth(sizes.batch_of(member)) < 1

    def slowness(self, member: Member) -> float:
        """Return how many steps the run makes in one of the learner's."""
        if len(member.steps.recent) < FIRST_STEPS or not (member.pace.step_s and self.run.step_s):
            return 1.0
        ratio = member.pace.step_s / self.run.step_s
        return 1.0 if abs(ratio - 1) < SAME_PACE else ratio

    def budget_terms(self, member: Member) -> tuple[float, int]:
        """Return how a token budget maps to the learner's schedule; (1, 0) without a budget.

        The first number is the schedule positions per step of the run. The second is how far beyond
        `max_steps` the learner trains if the syncer does not tell it to end.
        """
        config = self.run.config
        length = member.join.max_steps
        if not config.budget_tokens or not length:
            return 1.0, 0
        tokens = self.tokens_per_s * self.run.step_s
        scale = max(0, length - self.run.first_step) * tokens / config.budget_tokens or 1.0
        return scale, math.ceil(OVERTIME * length + 2 * config.algorithm.sync_every * scale)

    def weigh_steps(self, voters: Sequence[Member]) -> None:
        """While only small learners train, let their steps count by their tokens, and say so."""
        run = self.run
        before = self.worth
        worth = run.sizes.worth(self.tokens_per_s * run.step_s)
        away = run.sizes.missing(voters, math.inf) if worth < 1 else []
        self.worth = worth if away and self.counts_steps(voters[0]) else 1.0
        has_begun_to_weigh = before == 1 and self.worth < 1
        has_ceased_to_weigh = before < 1 and self.worth == 1
        if has_begun_to_weigh:
            run.note(
                f"only small learners train while {some_names(away)} is offline, so "
                f"{1 / worth:.0f} of their steps count as one step of the run. That lasts "
                f"until it returns or its key is revoked, and at most {run.sizes.patience_s:.0f} s"
            )
        lacking = [] if run.sizes.are_all_present else run.sizes.lacking(run.live)
        if not lacking:
            run.end_problem(GOES_ON)
        elif has_ceased_to_weigh and not run.sizes.missing(voters, math.inf):
            run.warn_once(
                GOES_ON,
                f"the schedule no longer waits for {some_names(lacking)}, so the run will fall "
                "short of its tokens. To prevent that, stop it until that learner can train",
            )

    def count_missed(self, steps: int) -> None:
        """Count the steps that planned learners miss, until their sizes turn those into tokens."""
        run = self.run
        for name in run.config.planned:
            share = run.sizes.share_of(name)
            if name in run.members and run.members[name].join.continues and share is None:
                run.tokens.missed_steps.pop(name, None)  # it has trained while the syncer was away
            elif share is not None:
                missed = run.tokens.missed_steps.pop(name, 0)
                run.tokens.forgone += missed * share * run.sizes.step_tokens
            elif name not in run.exits.revoked and name not in run.exits.finished:
                run.tokens.missed_steps[name] = run.tokens.missed_steps.get(name, 0) + steps
