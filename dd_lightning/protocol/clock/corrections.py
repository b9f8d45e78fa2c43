"""Decides when a learner has strayed from the run's position, and sends it a `Clock`.

A learner's *position* is the step of its learning-rate schedule, and its *target* is where the run
wants it. A `Clock` tells it a position, and by how much that advances with each of its own steps.

    the learner is                          it is told
    within the tolerance of its target      nothing
    behind                                  to jump forward
    ahead                                   to stand still until the run is there
    over three tolerances ahead             to go back

Under a token budget the target follows the merged tokens. The budget may need more steps than
`max_steps`. These are *overtime*, which the learner spends at its last position.
"""

from __future__ import annotations

import math
from typing import Any

from dd_lightning.protocol.clock.speed import JITTER_S, RunSpeed
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Clock, ClockTaken, Progress
from dd_lightning.protocol.run_state import RunState

HOLD_S = 3600.0  # a learner that has heard of a rollback waits about this long for its weights


class Corrections:
    """Sends all clocks of one start of the syncer."""

    def __init__(self, run: RunState, speed: RunSpeed) -> None:
        self.run = run
        self.speed = speed
        self._clocks = 0  # sent so far

    def correct(self, member: Member, message: Progress, before: int, now: float) -> None:
        """Send a clock if the learner has strayed. `before` is its position before this report."""
        run = self.run
        pace = member.pace
        if run.has_met_budget or self._waits(member, before):
            return
        is_on_its_way = pace.sent is not None and pace.sent != message.clock
        if is_on_its_way and now < pace.sent_s + run.config.timeouts.pull_least:
            return
        slowness = self.speed.slowness(member)  # steps of the run in one of the learner's
        scale, overtime = self.speed.budget_terms(member)  # scale: positions in a step of the run
        target = self.speed.target(member)
        error = pace.position - target
        slack = self._tolerance(member)
        # A learner hears of its overtime with its first clock, and again while it is spending it.
        needs_overtime = overtime and (message.clock is None or self._is_in_overtime(member))
        # Reports come in bunches, so the run's own count may lag by `bunch` steps.
        has_strayed = not -slack <= error <= slack + self.speed.bunch
        if error > 0 and self._brings_tokens(member):
            # The syncer has restarted from an old checkpoint, and this learner has trained on. If
            # it were set back now, and the syncer crashed again before merging its weights, it
            # would train those tokens a second time. So it keeps its position.
            target = pace.position
            has_strayed = False
            needs_overtime = needs_overtime and not self._holds_budget(member)
        if needs_overtime or has_strayed:
            back = self._has_to_go_back(member)
            # `worth` is below 1 while only learners with small batches train.
            positions_per_step = slowness * scale * self.speed.worth
            self.send(member, now, target, positions_per_step, back, overtime)
            keeps_pace = slowness == self.speed.worth == 1
            if keeps_pace:
                pace.lead = run.progress  # its further steps count from where the run is now

    def hold(self, member: Member, step: int, now: float) -> None:
        """Tell a learner to stay at this step of its schedule while it trains on.

        Its position still advances very slowly, so that its loop ends if no syncer comes back.
        """
        is_due = now >= member.pace.sent_s + self.run.config.timeouts.pull_least
        if self.speed.follows(member) and is_due:
            steps_left = max(1, (member.join.max_steps or 0) - step)
            # At this pace the rest of its schedule takes `HOLD_S`.
            crawl = min(1.0, steps_left * (member.pace.step_s or JITTER_S) / HOLD_S)
            self.send(member, now, position=step, pace=crawl, back=True, overtime=0)

    def send(
        self, member: Member, now: float, position: int, pace: float, back: bool, overtime: int
    ) -> None:
        """Number and send a `Clock`, whose fields the arguments are."""
        run = self.run
        self._clocks += 1
        member.pace.sent = (run.epoch, self._clocks)
        member.pace.sent_s = now
        member.pace.sent_pace = pace
        clock = Clock(
            generation=member.generation,
            epoch=run.epoch,
            number=self._clocks,
            step=member.step,
            position=position,
            pace=pace,
            back=back,
            overtime=overtime,
        )
        run.say(member.session, clock)

    def taken(self, member: Member, message: ClockTaken, _: Any, now: float) -> None:
        """Record from which step on the learner follows a clock; a replay does the same."""
        clock = message.clock
        self.run.write_row(
            "clock",
            learner=member.learner,
            generation=member.generation,
            incarnation=member.join.incarnation,
            step=message.step,
            clock={name: getattr(clock, name) for name in clock.__struct_fields__},
        )

    def _waits(self, member: Member, before: int) -> bool:
        """Return whether the learner stays at its position, as told, until the run is there."""
        ahead = member.pace.position - self.speed.target(member)
        if before != member.pace.position or ahead <= 0 or self._is_in_overtime(member):
            return False
        return not self._has_to_go_back(member)

    def _tolerance(self, member: Member) -> float:
        """Return this learner's `slack`. A budget allows more, since tokens are merged in lumps."""
        scale, overtime = self.speed.budget_terms(member)
        return self.speed.tolerance(member) * (max(2.0, scale) if overtime else 1)

    def _has_to_go_back(self, member: Member) -> bool:
        """Return whether the learner is too far ahead to wait for the run."""
        if self._brings_tokens(member):
            return False
        return member.pace.position - self.speed.target(member) > 3 * self._tolerance(member)

    def _brings_tokens(self, member: Member) -> bool:
        """Return whether the learner brings training that the budget or the schedule lacks.

        It then seems ahead of its target only until its weights are merged.
        """
        run = self.run
        if run.config.budget_tokens is not None:
            if member.apart is None:
                return member.is_returning
            return member.apart.is_richer or run.recovery.is_under_way
        return bool(member.apart and member.apart.is_richer and not run.recovery.is_under_way)

    def _holds_budget(self, member: Member) -> bool:
        """Return whether the learner's own weights would meet the budget, once they are merged."""
        run = self.run
        held = [run.lineage.held_by(member, index).tokens for index in range(len(run.versions))]
        return (member.apart.worth if member.apart else min(held)) >= (
            run.config.budget_tokens or 0
        )

    def _is_in_overtime(self, member: Member) -> bool:
        """Return whether the learner is at its last position, and trains on for the budget.

        It then ends by itself unless new clocks keep coming.
        """
        last = (member.join.max_steps or math.inf) - 1
        return self.run.config.budget_tokens is not None and member.pace.position >= last
