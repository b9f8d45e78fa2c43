"""Decides for whom a pass waits before it begins, and for how long.

A commit replaces what absent learners have trained meanwhile. So it waits a short time for all of
them. After a restart of the syncer, it waits a long time for those that hold most of the tokens.
"""

from __future__ import annotations

from dd_lightning.errors import some_names
from dd_lightning.protocol.members import AT_HAND, FINISHING, GONE
from dd_lightning.protocol.run_state import RunState

AWAITED = "awaited"  # key of the problem
WAITS = (
    "the recovery merge waits for {names}, since the learners that are back hold less than half of "
    "the tokens. They train on meanwhile, for at most timeouts.recovery = {seconds:g} s. If the "
    "syncer has moved, copy the new site files to their sites. If a site is gone for good, revoke "
    "its key with `dd-lightning keys revoke`"
)


class Gathering:
    """Keeps `RecoveryState.awaited`."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        # Only a learner's first return counts, so that a link that flaps prolongs no wait.
        self._returned_s: dict[str, float] = run.by_learner({})

    def review(self, is_pass_due: bool, now: float) -> bool:
        """Return whether anybody is still awaited, and tell the operator if that takes long."""
        run = self.run
        for member in run.live:
            if member.join.continues and (member.apart or not run.started):
                self._returned_s.setdefault(member.learner, member.joined_s)
        awaited = self._absent(is_pass_due, now) if run.recovery.may_wait else []
        if awaited != run.recovery.awaited:
            run.end_problem(AWAITED)
        run.recovery.awaited = awaited
        live = {member.learner for member in run.live}
        if not live.issuperset(awaited) and now >= self._short_wait_ends_s:
            seconds = run.config.timeouts.recovery_s
            run.report_problem(AWAITED, WAITS.format(names=some_names(awaited, 8), seconds=seconds))
        return bool(awaited)

    def end(self) -> None:
        """Begin the next wait anew."""
        self._returned_s.clear()

    def _absent(self, is_pass_due: bool, now: float) -> list[str]:
        run = self.run
        timeouts = run.config.timeouts
        if not self._returned_s:
            return []
        back = run.in_state(*AT_HAND)
        is_restart = not run.started and now < run.arrivals.first_join_s + timeouts.recovery_s
        if is_restart and (majority := run.sizes.missing(back, timeouts.round)):
            return majority
        is_last_merge = {member.state for member in back} == {FINISHING}
        needs_all = is_pass_due or (is_last_merge and run.config.algorithm.shares_clock)
        if not needs_all or now >= self._short_wait_ends_s:
            return []
        left = [member for member in run.members.values() if member.state == GONE]
        slots = {member.data_slot for member in (*back, *left)}
        return [size.learner for size in run.sizes.away(slots, timeouts.round)]

    @property
    def _short_wait_ends_s(self) -> float:
        """Sites whose files are copied by hand return one by one, so each return renews it."""
        return max(self._returned_s.values(), default=0.0) + self.run.config.timeouts.reanchor

    def deadlines(self) -> list[float]:
        run = self.run
        if not run.recovery.awaited:
            return []
        return [self._short_wait_ends_s, run.arrivals.first_join_s + run.config.timeouts.recovery_s]
