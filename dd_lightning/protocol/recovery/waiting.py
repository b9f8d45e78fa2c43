"""Decides for whom a recovery waits, and for how long.

The first merge after a restart replaces what absent survivors have trained meanwhile. So it waits a
short time for all of them, and a long time for those that hold most of the tokens.
"""

from __future__ import annotations

from collections.abc import Sequence

from dd_lightning.errors import some_names
from dd_lightning.protocol.members import FINISHING, GONE, JOINING, TRAINING, Member
from dd_lightning.protocol.recovery.survivors import RestartedRun

AWAITED = "awaited"  # key of the problem
WAITS = (
    "the recovery merge waits for {names}, since the learners that are back hold less than half of "
    "the tokens. They train on meanwhile, for at most timeouts.recovery = {seconds:g} s. If the "
    "syncer has moved, copy the new site files to their sites. If a site is gone for good, revoke "
    "its key with `dd-lightning keys revoke`"
)


class RecoveryWait:
    """Holds rounds back until the survivors can take part in them.

    Attributes:
        awaited: the learners for whom the first merge of this start waits.
        may_wait: False once an operator wants the run saved with those who are back.
    """

    def __init__(self, run: RestartedRun) -> None:
        self.run = run
        self.awaited: list[str] = []
        self.may_wait = True
        # Only a survivor's first return counts, so that a link that flaps prolongs no wait.
        self._returned_s: dict[str, float] = run.by_learner({})

    @property
    def holds_merges(self) -> bool:
        return self.run.survivors.is_keeping or bool(self.awaited)

    def holds_round(self, fragment: int, now: float) -> bool:
        """Return whether a round that opened now would miss a survivor that is about to upload.

        A round asks only the learners that train: not one that has just returned, or has finished.
        """
        run = self.run
        survivors = run.survivors
        for member in () if survivors.has_source else run.in_state(JOINING):
            if survivors.carries(member, fragment):
                returned_s = self._returned_s.setdefault(member.learner, member.joined_s)
                if now < returned_s + run.config.timeouts.reanchor:
                    return True
        return any(survivors.hands_in_soon(member, fragment) for member in run.in_state(FINISHING))

    @property
    def _all_are_back_by_s(self) -> float:
        """Until when all that trained are awaited. Sites whose files are copied by hand return one
        by one, so each return begins that wait anew."""
        last_s = max(self._returned_s.values(), default=self.run.arrivals.first_join_s)
        return last_s + self.run.config.timeouts.reanchor

    def deadlines(self) -> list[float]:
        most_by_s = self.run.arrivals.first_join_s + self.run.config.timeouts.recovery_s
        return [self._all_are_back_by_s, most_by_s] if self.awaited else []

    def _find_awaited(self, now: float) -> list[str]:
        run = self.run
        timeouts = run.config.timeouts
        survivors = [member for member in run.live if member.join.continues]
        if not survivors:
            return []
        for member in survivors:
            self._returned_s.setdefault(member.learner, member.joined_s)
        back = [member for member in run.live if member.state in (TRAINING, FINISHING)]
        awaited = []
        if now < run.arrivals.first_join_s + timeouts.recovery_s:
            awaited = run.sizes.missing(back, timeouts.round)
        if not awaited and now < self._all_are_back_by_s and self._needs_all(back):
            left = [member for member in run.members.values() if member.state == GONE]
            slots = {member.data_slot for member in (*back, *left)}
            awaited = [size.learner for size in run.sizes.away(slots, timeouts.round)]
        return awaited

    def _needs_all(self, back: Sequence[Member]) -> bool:
        """Return whether the first merge would cost those that are not back yet their work."""
        if {member.state for member in back} == {FINISHING}:
            return self.run.config.algorithm.shares_clock  # it is the run's last merge then
        return any(map(self.run.survivors.carries_any, self.run.live))

    def review(self, now: float) -> None:
        """Bring `awaited` up to date, and tell the operator once the wait is not a short one."""
        run = self.run
        timeouts = self.run.config.timeouts
        before = self.awaited
        is_early = run.history.resumed and not run.started
        self.awaited = self._find_awaited(now) if self.may_wait and is_early else []
        if self.awaited != before:
            run.end_problem(AWAITED)
        absent = [
            learner
            for learner in self.awaited
            if learner not in run.members or not run.members[learner].live
        ]
        if absent and now >= self._all_are_back_by_s:
            text = WAITS.format(names=some_names(self.awaited, 8), seconds=timeouts.recovery_s)
            run.report_problem(AWAITED, text)
