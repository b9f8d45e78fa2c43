"""Keeps merged work as a checkpoint before a recovery merge replaces it."""

from __future__ import annotations

from dd_lightning.protocol.recovery.sources import next_merge
from dd_lightning.protocol.run_state import Round, RunState, SyncerPlugin
from dd_lightning.protocol.saving.checkpoints import Checkpoints

REPLACED = (
    "a learner has returned with {new:,} tokens in its weights, and these replace the global "
    "weights, which have {old:,}. "
)
KEPT = "Those are kept as the checkpoint of step {progress}, syncer/step-{epoch}-{merges}.ckpt"
NOT_KEPT = "No checkpoint of those could be written within {seconds:.0f} s"


class Replacement(SyncerPlugin):
    """Holds such a merge back until the checkpoint is on disk, or has failed for long."""

    def __init__(self, run: RunState, checkpoints: Checkpoints) -> None:
        self.run = run
        self.checkpoints = checkpoints
        self._since_s: float | None = None  # when the checkpoint was requested
        self._text = ""

    def holds_back(self, round_: Round) -> bool:
        run = self.run
        if not run.survivors.has_new_rival:
            return False
        return next_merge(run, round_.fragment, round_.ordered()).replaces

    def after_event(self, now: float) -> None:
        run = self.run
        checkpoints = self.checkpoints
        if self._since_s is None:
            if round_ := next(filter(self.holds_back, run.book.open.values()), None):
                self._begin(round_, now)
            return
        if checkpoints.replaced is not None:
            self._end(KEPT.format(**checkpoints.replaced), now)
        elif now >= self.deadlines()[0]:
            self._end(NOT_KEPT.format(seconds=now - self._since_s), now)

    def _begin(self, round_: Round, now: float) -> None:
        lineage = self.run.lineage
        source = next_merge(self.run, round_.fragment, round_.ordered()).source
        assert source is not None  # it replaces merged work
        old = lineage.contents(round_.fragment).tokens
        self._since_s = now
        self._text = REPLACED.format(new=source.tokens, old=old)
        self.checkpoints.keep_replaced(True)
        self.run.survivors.is_keeping = True

    def _end(self, outcome: str, now: float) -> None:
        run = self.run
        run.warn_once(self._text, self._text + outcome)
        self._since_s = None
        run.survivors.has_new_rival = run.survivors.is_keeping = False
        self.checkpoints.keep_replaced(False)
        for round_ in list(run.book.open.values()):
            self.checkpoints.rounds.close_if_ready(round_, now)

    def deadlines(self) -> list[float]:
        if self._since_s is None:
            return []
        since_s = max(self._since_s, self.checkpoints.write.moved_s)
        return [since_s + self.checkpoints.last_write_s(self.run.config.timeouts.flush)]
