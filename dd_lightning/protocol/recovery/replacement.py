"""Keeps merged work as a checkpoint before a commit replaces it."""

from __future__ import annotations

from dd_lightning.protocol.recovery.passes import Pass
from dd_lightning.protocol.run_state import RunState
from dd_lightning.protocol.saving.checkpoints import Checkpoints

REPLACED = (
    "a learner has returned with {new:,} tokens in its weights, and these replace the global "
    "weights, which have {old:,}. "
)
KEPT = "Those are kept as the checkpoint of step {progress}, syncer/step-{epoch}-{merges}.ckpt"
NOT_KEPT = "No checkpoint of those could be written within {seconds:.0f} s"


class Replacement:
    """Holds such a commit back until the checkpoint is on disk, or has failed for long."""

    def __init__(self, run: RunState, checkpoints: Checkpoints) -> None:
        self.run = run
        self.checkpoints = checkpoints
        self._since_s: float | None = None  # when the checkpoint was requested

    def is_kept(self, current: Pass, now: float) -> bool:
        """Ask for the checkpoint, and return whether the wait for it is over."""
        if self._since_s is None:
            self._since_s = now
            self.checkpoints.keep_replaced(True)
        if self.checkpoints.replaced is not None:
            outcome = KEPT.format(**self.checkpoints.replaced)
        elif now >= self.deadlines()[0]:
            outcome = NOT_KEPT.format(seconds=now - self._since_s)
        else:
            return False
        new = max(source.frozen.worth for source in current.done if source.frozen)
        text = REPLACED.format(new=new, old=self.run.lineage.worth)
        self.run.warn_once(text, text + outcome)
        self.cancel()
        return True

    def cancel(self) -> None:
        """Wait for no checkpoint."""
        self._since_s = None
        self.checkpoints.keep_replaced(False)

    def deadlines(self) -> list[float]:
        if self._since_s is None:
            return []
        since_s = max(self._since_s, self.checkpoints.write.moved_s)
        return [since_s + self.checkpoints.last_write_s(self.run.config.timeouts.flush)]
