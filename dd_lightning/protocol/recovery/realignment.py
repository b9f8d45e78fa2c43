"""Keeps the run's step with the weights that a restart or a recovery goes on with.

The step counts what learners have trained, before any of it is merged. So it may count steps that
the model never gets: those of a survivor that has since been lost, or those that new sites have
made while a source paused. The schedule then goes back, and the run trains them again.
"""

from __future__ import annotations

from dd_lightning.protocol.clock.progress import RunProgress
from dd_lightning.protocol.members import FINISHING, PAUSED, TRAINING, Member
from dd_lightning.protocol.recovery.lineage import NEAR

GOES_BACK = (
    "the weights with which the run goes on do not hold the steps from {step} to {reached}, so the "
    "schedule returns to step {step}, and the run trains them again"
)
GOES_FORWARD = "learner {learner} has brought lost steps back, so the schedule moves on to {step}"


class Realignment:
    """Moves `RunState.progress` at the first merge after a restart, and at those of a recovery."""

    def __init__(self, progress: RunProgress) -> None:
        self.progress = progress
        self.run = progress.run

    def before_merge(self) -> None:
        """Move the run if it is far from the step of the weights that this merge keeps."""
        run = self.run
        speed = self.progress.speed
        is_first = run.history.resumed and len(run.lineage.as_restored()) == len(run.versions)
        holders = run.survivors.sources or (run.in_state(TRAINING) if is_first else [])
        if not (holders and self._can_move):
            return
        holder = max(holders, key=lambda member: max(self._steps_with(member)))
        steps = self._steps_with(holder)
        usual = NEAR * run.config.algorithm.sync_every * run.links.stretch + speed.tolerance(holder)
        # The run never moves forward by more than it has gone back: the own steps of a fast learner
        # are more than the run's.
        regained = min(min(steps) - run.progress, run.survivors.steps_to_repeat)
        # A slow source skips steps all the time, which must not set the run back again and again.
        if run.progress - max(steps) > usual and (is_first or speed.slowness(holder) <= 1):
            if not self._has_richer_reserve(holder):
                self._go_back(max(steps), holder)
        elif regained > usual:
            self._go_forward(run.progress + regained, holder)

    @property
    def _can_move(self) -> bool:
        """Whether all learners would follow. A rebuilt run does not know its weights' step."""
        run = self.run
        if run.start.rebuilt_ms or self.progress.end or run.in_state(FINISHING):
            return False
        return all(map(self.progress.speed.counts_steps, run.live))

    def _has_richer_reserve(self, holder: Member) -> bool:
        """Return whether a waiting learner holds more tokens, and may yet replace these weights."""
        survivors = self.run.survivors
        least = min(survivors.standings.tokens(holder))
        return any(
            survivors.is_reserve(member) and min(survivors.standings.tokens(member)) > least
            for member in self.run.live
            if member.state != PAUSED
        )

    def _steps_with(self, holder: Member) -> list[int]:
        """Return each fragment's step, once this learner's weights are merged or recovered."""
        run = self.run
        steps = run.survivors.standings.steps_held(holder)
        for fragment, held in enumerate(steps):
            catches_up = run.survivors.catch_ups.is_due(holder, fragment)
            if catches_up or not run.survivors.is_source(holder):
                steps[fragment] = max(held, run.lineage.contents(fragment).step)
        return steps

    def _go_back(self, step: int, holder: Member) -> None:
        run = self.run
        run.note(GOES_BACK.format(step=step, reached=run.progress))
        run.survivors.steps_to_repeat += run.progress - step
        run.progress = step
        run.shortfalls.went_back(holder)
        self._count_on_from_here()

    def _go_forward(self, step: int, holder: Member) -> None:
        self.run.note(GOES_FORWARD.format(learner=holder.learner, step=step))
        self.run.survivors.steps_to_repeat -= step - self.run.progress
        self.progress.jump(step, holder)
        self._count_on_from_here()

    def _count_on_from_here(self) -> None:
        """Keep the learners' former positions from taking the run there again."""
        for member in self.run.live:
            member.pace.lead = self.run.progress
