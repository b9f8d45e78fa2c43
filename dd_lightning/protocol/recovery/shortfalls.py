"""Names what a failure has cost: training that the model goes without, and data that repeats.

Nothing here decides a merge, or asks how one is decided. It looks only at the tokens before and
after, so a mistake in those rules is reported like any other loss.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from dd_lightning.protocol.accounts import DataPositions
from dd_lightning.protocol.bandwidth.links import Links
from dd_lightning.protocol.clock.sizes import SizedRun, Sizes
from dd_lightning.protocol.lineage import Lineage
from dd_lightning.protocol.members import Member, Standing
from dd_lightning.protocol.messages import BY_STEPS, Join
from dd_lightning.protocol.run_parts import RecoveryState

USUAL_ROUNDS = 3  # so much work is in no merge yet while nothing fails
GOES_BACK = (
    "the weights with which the run goes on do not hold the steps from {step} to {reached}, so the "
    "schedule returns to step {step}, and the run trains them again"
)
NOT_TAKEN = (
    "learner {learner} came with about {tokens:,} tokens more than the global weights, and these "
    "are not in the model. The run goes on from its own step, and trains other data instead"
)
GIVEN_UP = (
    "learner {learner} had given up its checkpoint's weights for a download when the syncer was "
    "lost. They held about {tokens:,} tokens more than the model. Unless another learner brings "
    "that training back, the run goes on without it"
)
UNDONE = "rollback missing"  # key of the problem
ROLLBACK_TAKEN = "a learner has brought the weights from after the rollback, so do not repeat it"
ROLLBACK_MISSING = (
    "learner {learner} knows of a rollback to step {step}, which this syncer's checkpoint lacks. "
    "So the model may again hold about {tokens:,} tokens that were undone. Repeat it with "
    "`dd-lightning rollback RUN --to-step {step}`"
)
DATA_REPEATS = (
    "learner {learner} continues its data from a checkpoint of the syncer. The model has kept "
    "later training, so some of its batches since about step {saved} may be trained twice"
)
DATA_MAY_REPEAT = (
    "the model has regained training from before an earlier crash of the syncer. If learner "
    "{learner} was restarted after that crash, some of its batches may be trained twice"
)


class RecoveringRun(SizedRun, Protocol):
    """What `Shortfalls` uses of the `RunState` that holds it."""

    epoch: int
    initialized: bool
    lineage: Lineage
    links: Links
    positions: DataPositions
    recovery: RecoveryState
    sizes: Sizes

    def note_once(self, text: str) -> None: ...


class Shortfalls:
    """Warns of each loss, and takes the warning back if a later commit makes up for it."""

    def __init__(self, run: RecoveringRun) -> None:
        self.run = run
        self._missed: dict[str, float] = run.by_learner({})  # the worth that makes up for its loss
        self._sound_start = 0  # of the syncer, whose weights have the rollback that these lack
        self._gaps: list[list[int]] = []  # as a stored checkpoint has named them
        self._saved_step = 0  # of the checkpoint
        self._saved_tokens = 0  # in all of its fragments together
        self._repeating: dict[str, None] = run.by_learner({})  # whose data may repeat
        self._has_later_merges = False  # than the checkpoint
        # data slots whose position is older than the weights, each with the step of that position
        self._behind: dict[int, int] = {}
        # for each data slot: the newest start of the syncer in a reader's weights, and that reader
        self._readers: dict[int, tuple[int, str]] = {}

    def _name(self, member: Member, worth: int, text: str) -> None:
        run = self.run
        batch = run.sizes.batch or run.sizes.batch_of(member)
        usual = USUAL_ROUNDS * batch * run.config.algorithm.sync_every * run.links.stretch
        surplus = worth - run.lineage.worth
        if surplus > usual:
            self._missed[member.learner] = worth - usual
            said = text.format(learner=member.learner, tokens=surplus)
            run.warn_once(f"not taken {member.learner}", said)

    # ------------------------------------------------------------------ training

    def joined(self, member: Member) -> None:
        """Name the training in a checkpoint that does not state its tokens, by its step."""
        run = self.run
        join = member.join
        is_new = not (join.continues or join.generation or join.saved)
        is_comparable = run.config.algorithm.shares_clock and join.bound == BY_STEPS
        if is_new and is_comparable and join.run_id and run.initialized:
            ahead = join.step + join.start_step - run.progress
            tokens = round(ahead * (run.sizes.batch_of(member) or 1))
            if ahead > USUAL_ROUNDS * run.config.algorithm.sync_every:
                self._name(member, run.lineage.worth + tokens, NOT_TAKEN)

    def gave_up(self, member: Member) -> None:
        """Compare the saved weights that a learner gave up for a download that then broke off."""
        saved = [contents.tokens for contents in member.join.contents if contents]
        self._name(member, min(saved, default=0), GIVEN_UP)

    def overwrites(self, member: Member, standing: Standing) -> None:
        """Compare a model that the global one is about to replace."""
        if not standing.has_handed_in:
            self._name(member, standing.worth, NOT_TAKEN)

    def went_on(self) -> None:
        """Compare the models of the learners that ordinary rounds, or the end, go without."""
        for member in self.run.members.values():
            if member.apart is not None and member.apart.is_richer:
                self._name(member, member.apart.worth, NOT_TAKEN)

    def went_back(self, step: int, reached: int) -> None:
        """Say that the schedule has followed the weights to an earlier step."""
        if reached - step > USUAL_ROUNDS * self.run.config.algorithm.sync_every:
            self.run.note(GOES_BACK.format(step=step, reached=reached))

    def knows_rollback(self, join: Join) -> None:
        """Report a learner's later rollback, unless the model is from before its step."""
        run = self.run
        tokens, step = join.rolled_back_to or (0, 0)
        undone = max(map(run.lineage.contents, range(len(run.versions)))).tokens - tokens
        if undone > 0 and run.progress > step:
            text = ROLLBACK_MISSING.format(learner=join.learner, step=step, tokens=undone)
            run.report_problem(UNDONE, text)
            self._sound_start = max(join.versions, default=(0, 0))[0]

    def commits(self, snapshots: Sequence[Standing]) -> None:
        """Take back the warnings that these snapshots make up for, before they are merged."""
        run = self.run
        best = max(snapshots, key=lambda snapshot: snapshot.worth)
        start, _ = max(best.versions)  # of the syncer that made its base
        for learner, worth in list(self._missed.items()):
            if worth <= best.worth:
                del self._missed[learner]
                text = f"the training that learner {learner} held is recovered after all"
                run.end_problem(f"not taken {learner}", text)
        if start == self._sound_start:
            run.end_problem(UNDONE, ROLLBACK_TAKEN)
        if start < run.epoch and sum(base.tokens for base in best.bases) > self._saved_tokens:
            self._outrun_data_positions(start)

    # ------------------------------------------------------------------ data

    def reads(self, member: Member) -> None:
        """Note a data slot's reader, whose place in the data outlives it."""
        reader = min((start for start, _ in member.join.versions), default=0), member.learner
        self._readers[member.data_slot] = max(reader, self._readers.get(member.data_slot, reader))

    def resumes_data(self, member: Member) -> None:
        """Note that a new process takes its position in the data from the checkpoint."""
        if member.data_slot in self._behind:
            saved = self._behind[member.data_slot]
            self.run.note(DATA_REPEATS.format(learner=member.learner, saved=saved))
        else:
            self._repeating[member.learner] = None

    def _outrun_data_positions(self, start: int) -> None:
        """Note that the weights are now newer than the checkpoint's positions in the data."""
        run = self.run
        for slot in () if self._has_later_merges else range(run.config.num_data_slots):
            self._behind.setdefault(slot, self._saved_step)
        self._has_later_merges = True
        for learner in self._repeating:
            run.note(DATA_REPEATS.format(learner=learner, saved=self._saved_step))
        self._repeating.clear()
        for begun, learner in self._readers.values():
            if begun > start:  # it may have begun under a start that has left no checkpoint
                run.note_once(DATA_MAY_REPEAT.format(learner=learner))

    # ------------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, list[list[int]]]:
        """Return the steps that the weights are known to lack, and the slots that would repeat."""
        unheard = sorted(self._behind.keys() - self.run.positions.confirmed)
        return {
            "gaps": self._gaps,
            "slots_behind": [[slot, self._behind[slot]] for slot in unheard],
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Begin with the core's state in a checkpoint, once the run has taken it over."""
        self._gaps = state["gaps"]
        self._saved_step = self.run.progress
        saved = map(self.run.lineage.contents, range(len(state["versions"])))
        self._saved_tokens = sum(contents.tokens for contents in saved)
        self._behind = dict(state["slots_behind"])
