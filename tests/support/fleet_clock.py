"""Fleets whose learners follow the run's progress, as a loop with `max_steps` does."""

from __future__ import annotations

from msgspec.structs import replace

from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.clock.follower import Follower
from tests.fleet import Fleet
from tests.fleet_learner import BOUNDARY, Life


class FollowingLife(Life):
    """`spec.steps` is its `max_steps`. `course` has (time, position, the run's) for each step."""

    def make_link(self, join, now):
        self.follower, self.position, self.course = Follower(), self.step0, []
        self.together, self.finished_s = False, None
        super().make_link(replace(join, max_steps=self.spec.steps, bound=msg.BY_STEPS), now)

    def deliver(self, message, payload, now):
        if isinstance(message, msg.Welcome) and self.core is None:
            self.move(self.position if message.position is None else message.position)
        elif isinstance(message, msg.Clock):
            self.follower.take(message)
        elif isinstance(message, msg.Released):
            self.together = message.together
        super().deliver(message, payload, now)

    def move(self, position):
        self.position, self.follower.may_go_back, clock = position, False, self.follower.clock
        followed = clock and (clock.epoch, clock.number)
        self.link.progress.schedule = {"position": position, "clock": followed}

    def boundary(self, now, stepped):
        if stepped:
            self.move(self.follower.position(self.core.step, self.position, self.spec.steps))
            self.course.append((now, self.position, self.fleet.core.run.progress))
        super().boundary(now, stepped)

    def after_step(self, now, waits):
        if not self.fleet.config.algorithm.shares_clock:
            return super().after_step(now, waits)
        self.next_step(now)

    def next_step(self, now):
        if not self.fleet.config.algorithm.shares_clock:
            return super().next_step(now)
        if not self.told and self.position < self.spec.steps:
            return super().next_step(now)
        self.finished_s = now
        self.core.finish()
        self.link.finish(self.core.join_state(), "done", now)
        self.fleet.at(now, lambda t: self.boundary(t, False), BOUNDARY)


class ClockFleet(Fleet):
    life = FollowingLife

    @property
    def last_merge_s(self):
        return self.events("merge")[-1]["t_s"]

    def share_merged(self, learner):
        rows = self.finish()[learner]
        return sum(row["merged"] for row in rows) / sum(row["processed"] for row in rows)
