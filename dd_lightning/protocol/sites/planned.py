"""Planned learners that are not there: how long an unfinished run waits, and what it says."""

from __future__ import annotations

import math

from dd_lightning.errors import some_names
from dd_lightning.protocol.members import LOST
from dd_lightning.protocol.run_state import RunState
from dd_lightning.protocol.sites.attendance import NOTABLE_SHARE
from dd_lightning.protocol.sites.site_states import NOT_BACK, NOT_JOINED, UNREACHABLE

WAITING = "queue"  # key of the warning
SILENT = (NOT_JOINED, NOT_BACK, UNREACHABLE, LOST)  # absences of a site that may still train
FAR_SHORT = 0.5  # of the expected tokens
FAILED_SHARE = 0.4  # either of two equal learners alone brings more


class PlannedLearners:
    """Keeps an unfinished run open for planned learners, whose jobs may be queued for hours."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.until_s = math.inf  # the end of the wait that is under way

    @property
    def never_came(self) -> str:
        """A clause for the run's last line; empty if all planned learners have joined."""
        run = self.run
        count = len(run.attendance.names()) if run.config.planned else self._count
        if not (unseen := self._unseen()):
            return ""
        came = f"{min(len(run.arrivals.generations), count)} of {count} planned learners came"
        return f"{came} (never came: {some_names(unseen, 8)})"

    def say_shortfall(self) -> str:
        """Say how far a finished run has fallen short of its tokens because learners were absent.

        Returns a clause for the run's last line if that is far, and else "".
        """
        run = self.run
        if not run.tokens.forgone or run.config.budget_tokens:
            return ""
        expected = self._expected_tokens
        share = run.tokens_merged / expected
        absent = run.attendance.absent().keys() & run.arrivals.generations.keys()
        text = (
            f"the run fell short while {some_names(absent) or 'a learner'} was absent: the model "
            f"has {run.tokens_merged:,.0f} tokens, {share:.0%} of the expected {expected:,.0f}"
        )
        if share < FAR_SHORT:
            run.warn_once("fell short", f"{text}. To train the rest, resume it with more steps")
            return text
        if absent or share < 1 - NOTABLE_SHARE:
            run.note(text)
        return ""

    @property
    def lacks_most_training(self) -> bool:
        """Whether learners were absent for so long that the run must not count as finished."""
        run = self.run
        least = FAILED_SHARE * self._expected_tokens
        return not run.config.budget_tokens and run.tokens_merged < least

    @property
    def _expected_tokens(self) -> float:
        """The tokens that the model would have if no learner had been absent.

        Merges overwrite some of every learner's steps. So the absent ones are taken to get the best
        merged share of the others, both of what they have trained and of what they have not.
        """
        run = self.run
        absent = run.members.keys() & run.attendance.absent().keys()
        present = map(self._merged_and_processed, run.members.keys() - absent)
        share = max((merged / processed for merged, processed in present if merged), default=1.0)
        unmerged = sum(
            max(0.0, share * processed - merged)
            for merged, processed in map(self._merged_and_processed, absent)
        )
        return run.tokens_merged + unmerged + share * run.tokens.forgone

    def _merged_and_processed(self, learner: str) -> tuple[float, float]:
        """Return these tokens of a learner, as the mean over the fragments."""
        rows = self.run.tokens.ledger(learner, len(self.run.versions))
        count = max(1, len(rows))
        return (
            sum(row["merged"] for row in rows) / count,
            sum(row["processed"] for row in rows) / count,
        )

    def are_awaited(self, now: float, since_s: float | None = None) -> bool:
        """Decide whether a run without learners keeps waiting, and say for whom and how long."""
        run = self.run
        missing = [
            *sorted(run.arrivals.slots.keys() - run.exits.finished - run.exits.revoked),
            *self._unseen(),
        ]
        queue_s = run.config.timeouts.queue_s
        may_come = self._count and missing and queue_s
        is_unplanned = run.config.algorithm.clock == "own" and not run.config.planned
        if run.is_done or is_unplanned or not may_come:
            return False
        self.until_s = min(self.until_s, (now if since_s is None else since_s) + queue_s)
        if now < self.until_s:
            run.report_problem(
                WAITING,
                f"nobody is training, and the run is not done (step {run.progress}). It waits "
                f"timeouts.queue = {queue_s:g} s for {some_names(missing, 8)}; `dd-lightning stop` "
                "or Ctrl-C ends it",
            )
        return now < self.until_s

    @property
    def unheard_until_s(self) -> float:
        """Until when `may_hold_work` waits."""
        return self.run.arrivals.first_join_s + self.run.config.timeouts.recovery_s

    def may_hold_work(self, now: float) -> bool:
        """Decide whether the end waits for planned sites that have not reported since a crash.

        Such a site may have trained on, and hold more than the model does.
        """
        run = self.run
        if not (self._count and run.history.resumed) or run.history.was_stopped:
            return False
        unheard = [
            name
            for name, absence in run.attendance.absent().items()
            if name not in run.members and absence.state in SILENT
        ]
        unheard += [f"of data slot {slot}" for slot in run.attendance.unnamed_slots()]
        if not unheard:
            return False
        text = f"learner {some_names(unheard, 8)} has not reported since the syncer's crash"
        if now >= self.unheard_until_s:
            run.warn_once("unheard", f"{text}, so whatever it has trained is not in the model")
            return False
        run.report_problem(
            WAITING,
            f"{text}, and may hold training that the model lacks. The run's end waits for it, up "
            f"to timeouts.recovery = {run.config.timeouts.recovery_s:g} s. If it is gone for good, "
            "revoke its key with `dd-lightning keys revoke`",
        )
        return True

    def one_came(self) -> None:
        """End the wait, because a learner has joined."""
        self.until_s = math.inf
        self.run.end_problem(WAITING)

    @property
    def _count(self) -> int:
        return self.run.config.learners or len(self.run.config.planned)

    def _unseen(self) -> list[str]:
        """List the planned learners that never joined, by name or else by data slot."""
        run = self.run
        if run.config.planned:
            return sorted(
                run.attendance.names() - run.arrivals.generations.keys() - run.exits.revoked
            )
        return [f"the learner of data slot {slot}" for slot in run.attendance.unnamed_slots()]
