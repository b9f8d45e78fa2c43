"""When the syncer writes a checkpoint, tries again, frees room, and copies one to its mirror.

The driver does the work that `WriteCheckpoint` and `CopyToMirror` ask for, and reports back. One
write and one copy are in flight at a time; whatever is asked for meanwhile is one more after it.

Two kinds of checkpoint are marked, so that thinning spares them: a *snapshot* at each multiple of
`keep_every_tokens` and at `keep_at_steps`, and a *replaced* one, whose weights a recovery is about
to overwrite.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import starmap
from typing import Any

from dd_lightning.protocol import worth
from dd_lightning.protocol.actions import CopyToMirror, WriteCheckpoint
from dd_lightning.protocol.config import AUTO, LEAST_CHECKPOINT_S, SyncerConfig
from dd_lightning.protocol.rounds import Rounds
from dd_lightning.protocol.run_state import RunState
from dd_lightning.protocol.saving.checkpoint_interval import checkpoint_interval_s

# The keys under which the problems of the two places are kept.
DISK = "checkpoint"
MIRROR = "mirror"
RETRY_S = (1.0, 60.0)  # first and longest pause after a failure
RESTS = 4  # between two checkpoints the disk rests so many times as long as the longest write
CHECKPOINTS_A_COPY = 20
MOST_SHARE = 0.05  # of the time that a slow disk spends on writing, under `auto`
HUNG = 10  # a write that takes so many times as long as expected tells nothing of the disk's speed
CRASH_COST = (
    "the syncer writes a checkpoint about every {every} (checkpoint_every_s); evaluations and "
    "rollbacks can use only these. If the syncer crashes, the learners hand in their work again. "
    "If they crash with it, up to {every} of training are lost"
)


def mirror_interval_s(config: SyncerConfig) -> float:
    """Return the least time between two periodic copies to the mirror."""
    if config.mirror_every_s is None:
        return CHECKPOINTS_A_COPY * config.least_checkpoint_s
    return config.mirror_every_s


@dataclass(slots=True)
class Job:
    """Work that is wanted now and then, and retried with exponential back-off."""

    wanted: bool = False
    in_flight: bool = False
    began_s: float = 0.0
    longest_s: float = 0.0  # of those that succeeded
    failures: int = 0  # in a row
    retry_s: float = 0.0  # it does not begin before
    moved_s: float = 0.0  # when it was last seen to make progress

    def is_due(self, now: float) -> bool:
        """Return whether the job is wanted, is not in flight, and has waited out its back-off."""
        return self.wanted and not self.in_flight and now >= self.retry_s

    def begin(self, now: float) -> None:
        """Record that the job was handed to the driver."""
        self.wanted = False
        self.in_flight = True
        self.began_s = now

    def succeeded(self, now: float) -> None:
        """Record that the driver has done the job, and reset the back-off."""
        self.in_flight = False
        self.failures = 0
        self.retry_s = 0.0
        self.longest_s = max(self.longest_s, now - self.began_s)

    def failed(self, now: float) -> None:
        """Record a failure, and schedule another try after a pause."""
        self.in_flight = False
        self.wanted = True
        self.retry_s = now + min(RETRY_S[0] * 2.0 ** min(self.failures, 16), RETRY_S[1])
        self.failures += 1


class Checkpoints:
    """Decides on the checkpoints of one start of the syncer. Those of consistent cuts are asked
    for by `cuts.py`."""

    def __init__(self, run: RunState, rounds: Rounds) -> None:
        self.run = run
        self.rounds = rounds
        self._is_snapshot_wanted = False
        self._awaited: dict[str, tuple[int, int]] = {}  # by finished learner: generation, merges
        self.write = Job()
        self.copy = Job(wanted=True)  # the mirror learns of this start at once
        is_restored = run.history.restored_training is not None
        self.saved_merges = run.merges if is_restored else -1  # in the newest checkpoint
        self.saved_finished = set(run.exits.finished)  # learners that it knows to be done
        self._saved_sizes = len(run.sizes.state())  # the number of learners whose sizes it knows
        self._asked_merges = -1  # in the one that is being written
        self.every_s = self._interval_s()  # as it was last planned
        self._due_s = 0.0
        # Where checkpoints are rare, a resumed run's first should hold all that learners hand in.
        # After exactly one merge of each fragment, the same one would always be the oldest in it,
        # and a run that goes back to such checkpoints again and again would hardly train that one.
        is_rare = is_restored and self.every_s > LEAST_CHECKPOINT_S
        self._due_merges = run.merges + (len(run.versions) * 4 // 3 if is_rare else 0)
        self._told_s = 0.0  # the interval that the operator was told
        self._is_disk_full = False
        self._saved_tokens = run.tokens_merged
        self._saved_step = run.progress
        self._snapshot_steps: list[int] = []  # of `keep_at_steps`, for which the newest one stands
        self._snapshot_merges = self._replaced_merges = -1
        self._keeps_replaced = False
        self.replaced: dict[str, int] | None = None  # names what `keep_replaced` has asked for
        self._copy_due_s = 0.0
        self._is_mirror_behind = False
        self._tensors_left = 0

    def request(self) -> None:
        """Request a checkpoint, which is written as soon as no merge is under way."""
        self.write.wanted = True

    def keep_replaced(self, is_wanted: bool) -> None:
        """Request a checkpoint that is kept because its weights are replaced, or end that wish."""
        self._keeps_replaced = is_wanted
        self.replaced = None
        self.write.wanted |= is_wanted

    def request_copy(self) -> None:
        """Have the mirror brought up to date, if there is one."""
        self.copy.wanted = True

    def request_if_due(self, now: float) -> None:
        """Request a checkpoint if there are new merges, and the interval or a snapshot is due."""
        run = self.run
        is_due = now >= self._due_s and run.merges >= self._due_merges and self._has_news
        if self.write.in_flight or self._is_snapshot_wanted:
            return
        if self._is_snapshot_due() and not self._is_torn:
            self._want_snapshot()
        elif not is_due or (self._is_torn and now < self._due_s + self.every_s):
            return
        self._due_s = now + self._interval_s()
        self.request()

    @property
    def _has_news(self) -> bool:
        return self.run.merges > max(0, self.saved_merges)

    @property
    def _is_torn(self) -> bool:
        """Whether only some fragments have had their first merge after a recovery. That merge holds
        all steps since the recovery's snapshots, so the other fragments may lack many."""
        lineage = self.run.lineage
        commits = starmap(lineage.is_commit, enumerate(self.run.versions))
        return lineage.has_grown and any(commits)

    def _interval_s(self) -> float:
        """Return the interval for the model's size. Several syncers write at the same time."""
        config = self.run.config
        layout = self.run.layout
        trained = [info for info in (layout.tensors if layout else ()) if info.is_trained]
        parameters = config.stands_for or sum(math.prod(info.shape) for info in trained)
        return checkpoint_interval_s(config, parameters / config.part[1])

    def _plan_next(self, now: float) -> None:
        """Set the time of the checkpoint after the one just written; a slow disk delays it."""
        run = self.run
        write = self.write
        every_s = self._interval_s()
        if run.config.checkpoint_every_s == AUTO:
            took_s = min(now - write.began_s, HUNG * run.whole_state_s)
            every_s = max(every_s, took_s / MOST_SHARE)
            self._due_s = write.began_s + every_s
        else:
            every_s = max(every_s, RESTS * min(write.longest_s, run.whole_state_s))
            self._due_s = now + every_s
        self.every_s = every_s
        if every_s > max(LEAST_CHECKPOINT_S, 2 * self._told_s):
            self._told_s = every_s
            every = f"{every_s / 60:.0f} minutes" if every_s >= 120 else f"{every_s:.0f} s"
            run.note(CRASH_COST.format(every=every))

    def _is_snapshot_due(self) -> bool:
        every = self.run.config.keep_every_tokens
        if every is not None and self.run.tokens_merged // every > self._saved_tokens // every:
            return True
        return bool(self._steps_reached())

    def _steps_reached(self) -> list[int]:
        """Return the steps of `keep_at_steps` that the run has reached since its last snapshot."""
        steps = self.run.config.keep_at_steps or ()
        return [step for step in steps if self._saved_step < step <= self.run.progress]

    def _want_snapshot(self) -> None:
        self._is_snapshot_wanted = True
        self._saved_tokens = self.run.tokens_merged
        is_same_file = self._snapshot_merges == self.run.merges
        self._snapshot_steps = self._snapshot_steps * is_same_file + self._steps_reached()
        self._saved_step = self.run.progress

    def _state(self) -> dict[str, Any]:
        """Return the run's state, with the mean loss and the snapshot mark for the history."""
        run = self.run
        state = self.run.state()
        means = [sum(member.losses) / len(member.losses) for member in run.live if member.losses]
        if means and math.isfinite(sum(means)):
            state["loss"] = sum(means) / len(means)
        if not self._is_snapshot_wanted and self._is_snapshot_due():
            self._want_snapshot()
        if self._is_snapshot_wanted or self._snapshot_merges == run.merges:  # the same file again
            self._snapshot_merges = run.merges
            state["snapshot"] = self._snapshot_steps or True
        if self._keeps_replaced or self._replaced_merges == run.merges:
            self._replaced_merges = run.merges
            state["replaced"] = True
        has_recovered = run.lineage.has_grown or (not run.merges and not run.history.resumed)
        step = worth.global_step(run)
        if run.recovery.is_under_way or not has_recovered or step < max(run.lineage.steps):
            state["progress"] = min(run.progress, step)  # only learners hold the later steps
        return state

    def request_last(self) -> bool:
        """Request a checkpoint of all merges, and return whether one is still to be written.

        It must also know the learners' sizes, or a small one may use up a resumed run's schedule.
        """
        run = self.run
        write = self.write
        has_news = self.saved_merges < run.merges or self._saved_sizes < len(run.sizes.state())
        unsaved = run.initialized and has_news
        if unsaved and not (write.in_flight and self._asked_merges >= run.merges):
            self.request()
        return unsaved or write.in_flight

    def request_for(self, learner: str) -> bool:
        """Request a checkpoint that records a learner as finished, with all its work.

        Returns whether that checkpoint is still to be written. A syncer that is resumed from an
        older one would wait for the learner.
        """
        is_saved = self.saved_merges >= self._merges_for(learner) and learner in self.saved_finished
        if not is_saved and not self.write.in_flight:
            self.request()
        return not is_saved

    def _merges_for(self, learner: str) -> int:
        """Return how many merges the checkpoint must hold for which a finished learner waits.

        While others train on, those are the merges up to its own last one.
        """
        run = self.run
        generation = run.members[learner].generation
        if run.exits.is_at_its_end or self._awaited.get(learner, (0, 0))[0] != generation:
            self._awaited[learner] = (generation, run.merges)
        return self._awaited[learner][1]

    def hand_out(self, now: float, *, merges_follow: bool = True) -> None:
        """Hand the jobs that are due to the driver.

        `merges_follow` is False if the syncer is moving.
        """
        run = self.run
        if run.initialized and self.write.is_due(now) and self.rounds.pause_merges():
            self.write.begin(now)
            self._asked_merges = run.merges
            self._saved_sizes = len(run.sizes.state())
            run.actions.append(WriteCheckpoint(self._state(), free_room=self._is_disk_full))
            if merges_follow:
                self.rounds.resume_merges()
        if self._is_mirror_behind and now >= self._copy_due_s:
            self.request_copy()
        if run.start.has_mirror and self.copy.is_due(now) and merges_follow:
            self.copy.begin(now)
            if self._is_mirror_behind:
                self._is_mirror_behind = False
                self._copy_due_s = now + mirror_interval_s(run.config)
            run.actions.append(CopyToMirror())
        if self.write.in_flight or self.copy.in_flight:
            self._report_hanging(now)

    def _report_hanging(self, now: float) -> None:
        flush_s = self.run.config.timeouts.flush
        for key, job, within_s in (
            (DISK, self.write, self.last_write_s(flush_s)),
            (MIRROR, self.copy, self.last_copy_s(flush_s)),
        ):
            if job.in_flight and now > max(job.began_s, job.moved_s) + within_s:
                text = f"writing the {key} takes more than {within_s:.0f} s: its storage may hang"
                self.run.report_problem(key, text)

    def saw_write(self, tensors_left: int, now: float) -> None:
        """Record how far the disk is, so that a slow write is not taken for one that hangs.

        The progress of a retry does not count, since a full disk may fail halfway for ever.
        """
        if tensors_left < self._tensors_left and not self.write.failures:
            self.write.moved_s = now
        self._tensors_left = tensors_left

    def written(self, state: dict[str, Any], now: float) -> None:
        """Record that the checkpoint with this state is on disk, and plan the next one."""
        run = self.run
        self.write.succeeded(now)
        self.saved_merges = max(self.saved_merges, state["merges"])
        self.saved_finished = set(state["finished"])
        self._is_disk_full = False
        if "replaced" in state:
            self.replaced = {key: state[key] for key in ("progress", "epoch", "merges")}
        self._is_snapshot_wanted &= "snapshot" not in state
        self._is_mirror_behind = True
        live = {member.learner for member in run.live}
        self._awaited = {name: awaited for name, awaited in self._awaited.items() if name in live}
        if "snapshot" in state:
            self.request_copy()
        self._plan_next(now)
        run.end_problem(DISK, "checkpoints are written again")

    def not_written(self, reason: str, now: float, is_disk_full: bool = False) -> None:
        """Report that a checkpoint could not be written, and schedule another try.

        Nothing is lost yet: finished learners stay until one is written, at most for
        `timeouts.flush`.
        """
        self.write.failed(now)
        self._is_disk_full = is_disk_full
        self.run.report_problem(
            DISK, f"no checkpoint: {reason} It is tried again; until then the run goes on without."
        )

    def copied(self, now: float, error: str = "") -> None:
        """Record the end of a copy to the mirror.

        With an `error`, report it and try again later.
        """
        if not error:
            self.copy.succeeded(now)
            self.run.end_problem(MIRROR, "the mirror is up to date again")
            return
        self.copy.failed(now)
        self.run.report_problem(
            MIRROR, f"the mirror is behind: {error}. It is tried again, and the run goes on."
        )

    def last_write_s(self, least_s: float) -> float:
        """Return how long the final checkpoint may show no progress, as during its fsync."""
        return max(least_s, 3 * self.write.longest_s, self.run.whole_state_s)

    def last_copy_s(self, least_s: float) -> float:
        """Return how long the final copy to the mirror may go without progress."""
        return max(least_s, 3 * self.copy.longest_s, 2 * self.run.whole_state_s)

    def deadlines(self) -> list[float]:
        """Return the times at which failed jobs are tried again."""
        return [job.retry_s for job in (self.write, self.copy) if job.wanted and job.failures]
