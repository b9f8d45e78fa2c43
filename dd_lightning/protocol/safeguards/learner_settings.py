"""Records the step from which a learner trains with changed settings.

A resume cannot know that step, because a learner that has lived on keeps its old settings until
it is restarted.
"""

from __future__ import annotations

from dd_lightning.protocol.members import Member
from dd_lightning.protocol.safeguards.health import WatchedRun
from dd_lightning.protocol.safeguards.loss_watch import LossWatch

OF_SAMPLES = {f"task.data.{key}" for key in ("train", "text", "path", "source", "text_field")}


class LearnerSettings:
    """Compares `Join.settings` with those of the learner's previous join, which `known` holds.

    An empty checksum there stands for a value that is not known.
    """

    def __init__(self, run: WatchedRun, loss_watch: LossWatch) -> None:
        self._run = run
        self._loss_watch = loss_watch
        self.known: dict[str, dict[str, str]] = run.by_learner({})
        self._unconfirmed: dict[str, None] = run.by_learner({})  # changed, and without a step since

    def joined(self, member: Member) -> None:
        """Record what has changed for a learner that has been placed in its schedule."""
        run = self._run
        learner = member.learner
        join = member.join
        new = join.settings
        if not new:
            return
        old = self.known.get(learner, new)
        self.known[learner] = new
        keys = sorted(key for key in {*old, *new} if old.get(key) not in ("", new.get(key)))
        if OF_SAMPLES.intersection(keys):
            self._loss_watch.has_new_data(member)
        # A process that has joined before took them then.
        if keys and not join.generation:
            step = member.pace.begins_at
            if step is None:
                step = max(join.step + join.start_step, member.start_step)
            run.write_row("settings_taken", learner=learner, keys=keys, step=step)
            run.note(f"from step {step} on, learner {learner} has its new {', '.join(keys)}")
            self._unconfirmed[learner] = None

    def stepped(self, member: Member) -> None:
        """Say the learning rate after a change, which a checkpoint may have undone."""
        if member.learner in self._unconfirmed and member.pace.rate is not None:
            del self._unconfirmed[member.learner]
            self._run.note(
                f"after that change, learner {member.learner} has the learning rate "
                f"{member.pace.rate:.3g} at step {member.pace.position}"
            )
