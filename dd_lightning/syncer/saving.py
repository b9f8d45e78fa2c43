"""The first half of a stop: saves a run while its learners still train.

The learners hold whatever the last checkpoint lacks, so they are let go only once the disk has
taken a new one. The mirror is brought up to date in between.
"""

from __future__ import annotations

from collections.abc import Callable

from dd_lightning.protocol.run_parts import COLLECTING, RETURNING
from dd_lightning.protocol.saving.checkpoints import Checkpoints

TRIES = 2  # the second write to a full disk first deletes older checkpoints


class Saving:
    """Asks for a checkpoint of all merges so far, and then for a copy of it in the mirror.

    Args:
        least_s: how long the disk or the mirror may at least go without progress.
        uploaded: returns a number that changes during a copy; None leaves the mirror out.
        recovers: first merge the training that connected learners hold from an outage.

    Attributes:
        error: why there is no such checkpoint. A failing mirror is no error here, because the
            copy after the last checkpoint tries it again and reports it.
    """

    def __init__(
        self,
        checkpoints: Checkpoints,
        now: float,
        least_s: float,
        uploaded: Callable[[], int] | None = None,
        recovers: bool = False,
    ) -> None:
        self.error = ""
        self._checkpoints = checkpoints
        self._least_s = least_s
        self._uploaded = uploaded
        self._merges = checkpoints.run.merges
        self._moved_s = now
        self._refusals = 0
        self._recovers = recovers
        self._seen: int | None = None  # of `uploaded`

    def not_written(self, reason: str) -> None:
        """Record that the disk has refused a checkpoint."""
        self._refusals += 1
        if self._refusals >= TRIES:
            self.error = reason

    def copied(self, merges: int | None) -> None:
        """Record the merges that a copy has brought to the mirror; None: it has failed."""
        if merges is None or (merges >= self._merges and not self._recovers):
            self._uploaded = None

    def _awaits_recovery(self, now: float) -> bool:
        """Let a recovery go ahead without absent learners, and return whether it is under way."""
        run = self._checkpoints.run
        run.recovery.may_wait = False
        self._merges = run.merges
        self._moved_s = max(self._moved_s, run.recovery.moved_s)
        holds_more = any(member.apart and member.apart.is_richer for member in run.live)
        self._recovers = holds_more or run.recovery.phase in (COLLECTING, RETURNING)
        if self._recovers and now >= self._moved_s + self._checkpoints.last_copy_s(self._least_s):
            self.error = (
                "its learners hold training from an outage that is not merged yet. Stop it once "
                "`dd-lightning status` shows merges again; Ctrl-C ends it without that training."
            )
        return self._recovers

    def advance(self, now: float) -> bool:
        """Ask for what is still missing, and return whether the wait is over."""
        checkpoints = self._checkpoints
        if self._recovers and self._awaits_recovery(now):
            return bool(self.error)
        if self.error or not self._merges:
            return True
        if checkpoints.saved_merges < self._merges:  # first the disk
            job = checkpoints.write
            within_s = checkpoints.last_write_s(self._least_s)
            if now >= max(self._moved_s, job.moved_s) + within_s:
                self.error = f"the disk has made no progress for {within_s:.0f} s."
                return True
        elif self._uploaded is None:
            return True
        else:  # then the mirror
            job = checkpoints.copy
            seen = self._uploaded()
            if seen != self._seen:
                self._seen = seen
                self._moved_s = now
            if now >= self._moved_s + checkpoints.last_copy_s(self._least_s):
                return True
        if not job.in_flight:
            job.wanted = True
            job.retry_s = now
        return False
