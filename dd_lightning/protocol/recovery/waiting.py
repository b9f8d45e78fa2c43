"""Decides for whom a recovery waits, and for how long.

The first merge after a restart replaces what absent survivors have trained meanwhile. So it waits a
short time for all of them, and a long time for those that hold most of the tokens. The later merges
wait as long for a source that is cut off, and a long time for one that only pauses.
"""

from __future__ import annotations

from collections.abc import Sequence

from dd_lightning.errors import some_names
from dd_lightning.protocol.members import FINISHING, GONE, JOINING, TRAINING, Member
from dd_lightning.protocol.messages import Contribution
from dd_lightning.protocol.recovery.standings import most_missed_steps
from dd_lightning.protocol.recovery.survivors import AT_HAND, RestartedRun

AWAITED = "awaited"  # key of the problem
WAITS = (
    "the recovery merge waits for {names}, since the learners that are back hold less than half of "
    "the tokens. They train on meanwhile, for at most timeouts.recovery = {seconds:g} s. If the "
    "syncer has moved, copy the new site files to their sites. If a site is gone for good, revoke "
    "its key with `dd-lightning keys revoke`"
)
WAITS_FOR_PAUSED = (
    "the recovery merge waits for {names} to make a step, since only some fragments have been "
    "recovered from those weights. The others train on meanwhile, for at most timeouts.recovery = "
    "{seconds:g} s. If a learner hangs, restart it"
)


class RecoveryWait:
    """Holds rounds back until the survivors can take part in them.

    Attributes:
        awaited: the learners for whom the next merge waits.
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
        if self.awaited or self._would_compete(fragment):
            return True
        for member in () if survivors.plan else run.in_state(JOINING):
            if survivors.carries(member, fragment):
                returned_s = self._returned_s.setdefault(member.learner, member.joined_s)
                if now < returned_s + run.config.timeouts.reanchor:
                    return True
        return any(survivors.hands_in_soon(member, fragment) for member in run.in_state(FINISHING))

    def _would_compete(self, fragment: int) -> bool:
        """Return whether an ordinary round and one of a recovery would be open together.

        Whole weights fill a learner's link and its buffer, so each could wait for the other.
        """
        run = self.run
        survivors = run.survivors
        if survivors.plan is not None and not survivors.is_remaining(fragment):
            return bool(run.book.open)
        is_ordinary_open = not all(round_.reanchor for round_ in run.book.open.values())
        return is_ordinary_open and any(
            survivors.carries(member, fragment) for member in run.in_state(TRAINING)
        )

    def misses_source(self, fragment: int, uploads: Sequence[Contribution], now: float) -> bool:
        """Return whether a merge of these uploads would leave a recovery half done."""
        survivors = self.run.survivors
        given = {upload.learner for upload in uploads}
        return survivors.lacks_source(fragment, uploads) or any(
            member.learner not in given and survivors.owes(member, fragment)
            for member in self._absent_sources(now)
        )

    def _absent_sources(self, now: float) -> list[Member]:
        """Return the sources that owe fragments, cannot be asked now, and are still waited for."""
        run = self.run
        survivors = run.survivors
        timeouts = run.config.timeouts
        plan = survivors.plan
        if plan is None or not self.may_wait:
            return []
        found = []
        for member in survivors.sources:
            if member.state in (*AT_HAND, GONE) or member.learner in run.exits.revoked:
                continue
            if any(survivors.owes(member, fragment) for fragment in plan.remaining):
                since_s = plan.missed_since_s.setdefault(member.learner, now)
                wait_s = timeouts.recovery_s if self._is_worth_a_long_wait(member) else 0.0
                if now < since_s + max(timeouts.reanchor, wait_s):
                    found.append(member)
        return found

    def _is_worth_a_long_wait(self, source: Member) -> bool:
        """Return whether many of the source's steps are at stake, and it either is still connected
        or belongs to an absent majority."""
        run = self.run
        back = run.in_state(*AT_HAND)
        if not source.live and source.learner not in run.sizes.lacking(back):
            return False
        own_steps = max(map(source.unmerged_steps, range(len(source.versions))))
        return own_steps > most_missed_steps(run) or not any(run.survivors.equals(source, back))

    @property
    def _short_wait_ends_s(self) -> float:
        """Until when all that trained are awaited. Sites whose files are copied by hand return one
        by one, so each return begins that wait anew."""
        run = self.run
        plan = run.survivors.plan
        began = plan.missed_since_s if plan else self._returned_s
        return max(began.values(), default=run.arrivals.first_join_s) + run.config.timeouts.reanchor

    def deadlines(self) -> list[float]:
        run = self.run
        timeouts = run.config.timeouts
        if not self.awaited:
            return []
        if plan := run.survivors.plan:
            waits_s = (timeouts.reanchor, timeouts.recovery_s)
            return [began + wait for began in plan.missed_since_s.values() for wait in waits_s]
        return [self._short_wait_ends_s, run.arrivals.first_join_s + timeouts.recovery_s]

    def _absent_survivors(self, now: float) -> list[str]:
        """Return the learners for whom the first merge of this start waits."""
        run = self.run
        timeouts = run.config.timeouts
        if not (self.may_wait and run.history.resumed) or run.started:
            return []
        survivors = [member for member in run.live if member.join.continues]
        if not survivors:
            return []
        for member in survivors:
            self._returned_s.setdefault(member.learner, member.joined_s)
        back = run.in_state(*AT_HAND)
        awaited = []
        if now < run.arrivals.first_join_s + timeouts.recovery_s:
            awaited = run.sizes.missing(back, timeouts.round)
        if not awaited and now < self._short_wait_ends_s and self._needs_all(back):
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
        if run.survivors.plan is None:
            self.awaited = self._absent_survivors(now)
        else:
            self.awaited = [member.learner for member in self._absent_sources(now)]
        if self.awaited != before:
            run.end_problem(AWAITED)
        absent = [
            learner
            for learner in self.awaited
            if learner not in run.members or not run.members[learner].live
        ]
        is_paused = self.awaited and run.survivors.plan is not None
        if (absent or is_paused) and now >= self._short_wait_ends_s:
            names = some_names(self.awaited, 8)
            text = WAITS if absent else WAITS_FOR_PAUSED
            run.report_problem(AWAITED, text.format(names=names, seconds=timeouts.recovery_s))
