"""Compares what joining learners know with what the model holds, and names what stays missing.

Nothing here decides a merge, or asks how one is decided. It looks only at the tokens before and
after, so a mistake in those rules is reported like any other loss.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from dd_lightning.protocol import holding
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import BY_STEPS, Join
from dd_lightning.protocol.recovery.catching_up import can_catch_up
from dd_lightning.protocol.recovery.lineage import FAR, NEAR, Weights
from dd_lightning.protocol.recovery.standings import round_tokens
from dd_lightning.protocol.recovery.survivors import RestartedRun

PACE_ERROR = 1.1  # the factor by which a learner's schedule may be quicker than its size explains
LACKS = (
    "the model lacks the steps from {step} to {reached} in some or all fragments, up to {tokens:,} "
    "tokens: no learner has brought them back to this syncer. Unless one that holds them returns "
    "soon, train them again with `dd-lightning rollback RUN --to-step {step}`"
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


@dataclass(slots=True)
class Claim:
    """The training that one fragment of the model should come to hold.

    Say that a syncer resumes from step 100, and a learner returns with weights of step 160 that
    hold 16,000 tokens. Once the run moves on to step 160, the claim is (100, 160, 160, 16000). If
    the run moves on to step 200 without anybody's weights, only `reached` becomes 200.

    Attributes:
        step: the step of the fragment in the model when the claim was made.
        reached: the step up to which the run counts the training as done.
        covered: the step up to which `tokens` include that training.
        tokens: the most that a learner has held in this fragment.
        learner: the learner that held them.
        beyond: the tokens that this learner's own fragment lacks, unlike its others.
    """

    step: int
    reached: int
    covered: int
    tokens: int
    learner: str = ""
    beyond: int = 0

    @property
    def is_counted_on(self) -> bool:
        """Whether the run has moved past steps that the model lacks."""
        return self.reached > self.step


class Gap(NamedTuple):
    """Steps that the run counts as done, and that a fragment lacks."""

    first_step: int
    last_step: int
    tokens: int


class Shortfalls:
    """Keeps a claim on each fragment until a merge meets it, or until no learner can."""

    def __init__(self, run: RestartedRun) -> None:
        self.run = run
        self._claims: dict[int, Claim] = {}
        self._lost: dict[int, Gap] = {}  # by fragment
        self._tokens_when_named: dict[int, int] = {}  # in a fragment, when its gap was found
        self._recovered: set[int] = set()  # fragments whose last merge was a recovery merge
        # fragments that lack a rollback, each with a start of the syncer whose weights have it
        self._sound_from: dict[int, int] = {}
        self._given_up: dict[str, dict[int, int]] = run.by_learner({})  # tokens, by fragment
        self._saved_step = 0  # of the checkpoint
        self._repeating: dict[str, None] = run.by_learner({})  # whose data may repeat
        self._has_later_merges = False  # than the checkpoint
        # data slots whose position is older than the weights, each with the step of that position
        self._behind: dict[int, int] = {}

    def _claim(self, fragment: int) -> Claim:
        tokens, step = self.run.lineage.contents(fragment)
        return self._claims.setdefault(fragment, Claim(step, step, step, tokens))

    def _claim_surplus(self, member: Member, fragments: Iterable[int]) -> list[int]:
        """Claim and return the fragments of which the learner holds clearly more than the model."""
        lineage = self.run.lineage
        slack = NEAR * round_tokens(self.run, member)
        found = []
        for fragment in fragments:
            tokens = lineage.held_by(member, fragment).tokens
            if tokens > lineage.contents(fragment).tokens + slack:
                found.append(fragment)
                claim = self._claim(fragment)
                if tokens > claim.tokens:
                    claim.tokens = tokens
                    claim.learner = member.learner
        return found

    def joined(self, member: Member) -> None:
        """Compare the weights with which a learner has come.

        Of a checkpoint that does not state its tokens, the step tells them roughly.
        """
        run = self.run
        join = member.join
        if join.continues:
            self._claim_surplus(member, range(len(member.versions)))
        elif join.run_id and run.initialized and not (join.generation or join.saved):
            ahead = join.step + join.start_step - run.progress
            tokens = round(ahead * (run.sizes.batch_of(member) or 1))
            is_comparable = run.config.algorithm.shares_clock and join.bound == BY_STEPS
            if is_comparable and ahead > self._usual_steps and tokens > NEAR * round_tokens(run):
                text = NOT_TAKEN.format(learner=member.learner, tokens=tokens)
                run.warn_once(text, text)

    def gave_up(self, member: Member) -> None:
        """Compare the saved weights that a learner gave up for a download that then broke off."""
        run = self.run
        stated = enumerate(member.join.contents[: len(run.versions)])
        held = {fragment: saved.tokens for fragment, saved in stated if saved}
        if surplus := self._surplus(held):
            self._given_up[member.learner] = held
            text = GIVEN_UP.format(learner=member.learner, tokens=surplus)
            run.warn_once(f"given up {member.learner}", text)

    def _surplus(self, held: Mapping[int, int]) -> int:
        """Return by how many tokens these fragments exceed the model's; 0 if that is usual."""
        contents = self.run.lineage.contents
        most = max((tokens - contents(index).tokens for index, tokens in held.items()), default=0)
        return most if most > (NEAR + 1) * round_tokens(self.run) else 0

    def knows_rollback(self, join: Join) -> None:
        """Report a learner's later rollback, unless the model is from before its step."""
        run = self.run
        tokens, step = join.rolled_back_to or (0, 0)
        undone = (
            max(run.lineage.contents(fragment).tokens for fragment in range(len(run.versions)))
            - tokens
        )
        if undone > 0 and run.progress > step:
            text = ROLLBACK_MISSING.format(learner=join.learner, step=step, tokens=undone)
            run.report_problem(UNDONE, text)
            self._sound_from = {p: epoch for p, (epoch, _) in enumerate(join.versions)}

    def takes(self, learner: str) -> None:
        """Take back the warnings that the model goes without a learner that is now a source."""
        run = self.run
        for key in [key for key in run.notices.warned if key.startswith(f"not taken {learner} ")]:
            run.end_problem(key, f"the weights of learner {learner} are recovered after all")

    def left(self, member: Member) -> None:
        """Note what a learner takes with it that the run's step counts already."""
        fragments = self._recovered.union(holding.withheld_from(member))
        self._count_on(
            self._claim_surplus(member, sorted(fragments)), self.run.progress, is_held=True
        )

    def asked_for_weights(self, member: Member) -> None:
        """Note what a survivor holds by now, since it has trained on while the recovery waited."""
        for fragment in self._claim_surplus(member, holding.withheld_from(member)):
            claim = self._claims[fragment]
            if not claim.is_counted_on:  # else the steps that the run counts on are known
                self._count_on([fragment], self.run.progress, is_held=True)
            if claim.learner == member.learner and holding.is_as_joined(member, fragment):
                held = self.run.lineage.held_by(member, fragment)
                claim.tokens = max(claim.tokens, held.tokens + claim.beyond)

    def jumped(self, reached: int, holder: Member | None) -> None:
        """Note that the run moves on to this step. `holder` has those steps, if a learner has."""
        run = self.run
        fragments = range(len(self.run.versions))
        if holder is not None:
            self._count_on(self._claim_surplus(holder, fragments), reached, is_held=True)
            self._count_on(self._claim_unrecovered(holder, reached), reached, is_held=True)
        elif (run.merges or run.history.resumed) and reached - run.progress >= self._usual_steps:
            self._count_on(fragments, reached, is_held=False)

    def went_back(self, holder: Member) -> None:
        """Count only on the steps of this learner, to which the run has gone back."""
        self._claims.clear()
        self.jumped(self.run.progress, holder)
        for member in self.run.live:
            if member.join.continues:
                self._claim_surplus(member, range(len(member.versions)))

    def _claim_unrecovered(self, holder: Member, reached: int) -> list[int]:
        """Claim and return the learner's fragments that hold far fewer steps than its others, or
        than its schedule has `reached`.

        It has such weights if a crash has cut a recovery short. Under a token budget, the run's
        steps do not compare with a learner's, and lost tokens do not count toward the budget.
        """
        run = self.run
        if run.config.budget_tokens is not None:
            return []
        own = [holder.work(fragment)[0] for fragment in range(len(holder.versions))]
        merged = {
            fragment: stated.step
            for fragment, version in enumerate(holder.versions)
            if (stated := holder.join.contents_of(fragment, version))
        }
        # Only the fewest own steps surely came after the last merge: a thin link keeps older ones.
        furthest = max(merged.values(), default=0) + min(own, default=0)
        follows = run.config.algorithm.shares_clock and holder.bound == BY_STEPS
        slowness = run.sizes.slowness_of(holder.learner) if follows else None
        if follows and merged:  # it may have begun far into the run, on weights that lacked that
            furthest = max(furthest, min(reached, holder.join.start_step) + min(own))
        if slowness and merged:
            # A slow learner's schedule moves by several steps with each of its own.
            skipped = round((slowness * PACE_ERROR - 1) * max(own))
            furthest = max(furthest, reached - skipped)
        usual = FAR * run.config.algorithm.sync_every * run.links.stretch
        found = []
        for fragment, merged_step in merged.items():
            step = merged_step + own[fragment]
            if furthest - max(step, run.lineage.contents(fragment).step) > usual:
                found.append(fragment)
                lacking = round((furthest - step) * run.sizes.batch_of(holder) / (slowness or 1))
                tokens = run.lineage.held_by(holder, fragment).tokens + lacking
                claim = self._claim(fragment)
                claim.tokens = max(claim.tokens, tokens)
                claim.learner = claim.learner or holder.learner
                claim.beyond = lacking if claim.learner == holder.learner else 0
        return found

    def _count_on(self, fragments: Iterable[int], reached: int, is_held: bool) -> None:
        """Extend the claims to the step `reached`. `is_held` says that a learner has had it."""
        for fragment in fragments:
            if reached - self.run.lineage.contents(fragment).step >= self._usual_steps:
                claim = self._claim(fragment)
                claim.reached = max(claim.reached, reached)
                if is_held:
                    claim.covered = max(claim.covered, reached)

    @property
    def _usual_steps(self) -> float:
        """By how many steps a fragment may be behind the run."""
        return NEAR * self.run.config.algorithm.sync_every * self.run.links.stretch

    def resumes_data(self, member: Member) -> None:
        """Note that a new process takes its position in the data from the checkpoint."""
        if member.data_slot in self._behind:
            saved = self._behind[member.data_slot]
            self.run.note(DATA_REPEATS.format(learner=member.learner, saved=saved))
        else:
            self._repeating[member.learner] = None

    def merged(self, fragment: int, before: int, source: Weights | None, is_recovery: bool) -> None:
        """Take a merge of a fragment that had `before` tokens.

        For a recovery merge, `source` are the weights that it builds on. It has none if no survivor
        was left to take part.
        """
        if is_recovery:
            self._recovered.add(fragment)
        else:
            self._recovered.discard(fragment)
        if source is not None:
            source_start, _ = source.version  # the start of the syncer that made these weights
            self._take_rollback(fragment, source_start)
            # What was merged since the gap was found is replaced, and so is no part of the gain.
            without = self._tokens_when_named.pop(fragment, before)
            self._narrow_gap(fragment, source.tokens - without)
            self._narrow_claim(fragment, before)
            self._clear_given_up()
            if source.inherited > before:
                self._outrun_data_positions(source_start)
        if self._has_later_merges:
            for learner in self._repeating:
                self.run.note(DATA_REPEATS.format(learner=learner, saved=self._saved_step))
            self._repeating.clear()

    def _take_rollback(self, fragment: int, source_start: int) -> None:
        """End the problem of a missing rollback once all fragments have weights from after it."""
        if source_start == self._sound_from.get(fragment):
            del self._sound_from[fragment]
            if not self._sound_from:
                self.run.end_problem(UNDONE, ROLLBACK_TAKEN)

    def _narrow_claim(self, fragment: int, before: int) -> None:
        """Take that share of a claim's steps off it which a recovery has brought of its tokens."""
        claim = self._claims.get(fragment)
        gained = self.run.lineage.contents(fragment).tokens - before
        if claim is not None and gained > 0 and (missing := self._missing(fragment)) > 0:
            claim.step += (claim.reached - claim.step) * gained // (gained + missing)

    def _narrow_gap(self, fragment: int, gained_tokens: int) -> None:
        """Take recovered tokens off a fragment's gap, and end the warnings with the last gap."""
        if fragment not in self._lost:
            return
        run = self.run
        gap = self._lost.pop(fragment)
        left = gap.tokens - gained_tokens
        if left > (NEAR + 1) * round_tokens(run):
            self._lost[fragment] = gap._replace(tokens=left)
        elif not self._lost:
            for key in [key for key in run.notices.warned if key.startswith("lacks ")]:
                run.end_problem(key)
            run.note("the steps that the model lacked are recovered")

    def _clear_given_up(self) -> None:
        for learner, held in list(self._given_up.items()):
            if not self._surplus(held):
                del self._given_up[learner]
                text = f"what {learner} had given up is recovered"
                self.run.end_problem(f"given up {learner}", text)

    def _outrun_data_positions(self, source_start: int) -> None:
        """Note that the weights are now newer than the checkpoint's positions in the data."""
        run = self.run
        for slot in () if self._has_later_merges else range(run.config.num_data_slots):
            self._behind.setdefault(slot, self._saved_step)
        self._has_later_merges = True
        for member in run.live:  # it may have begun under a start that has left no checkpoint
            if min((start for start, _ in member.join.versions), default=0) > source_start:
                run.note_once(DATA_MAY_REPEAT.format(learner=member.learner))

    def _missing(self, fragment: int) -> int:
        run = self.run
        claim = self._claims[fragment]
        uncovered = round((claim.reached - claim.covered) * run.sizes.batch)
        return claim.tokens + uncovered - run.lineage.contents(fragment).tokens

    def settle(self, fragment: int, is_final: bool = False) -> None:
        """Drop the fragment's claim if it is met, and warn if no learner can meet it any more."""
        for member in self.run.live if is_final and fragment in self._claims else ():
            self._count_on(
                self._claim_surplus(member, list(self._claims)), self.run.progress, is_held=True
            )
        claim = self._claims.get(fragment)
        if claim is None:
            return
        run = self.run
        missing = self._missing(fragment)
        usual = (NEAR + 1) * round_tokens(run, run.members.get(claim.learner))
        if missing > usual:
            if not is_final and missing - self._most_to_come(fragment) <= usual:
                return
            self._name(fragment, claim, missing)
        del self._claims[fragment]

    def _most_to_come(self, fragment: int) -> int:
        """Return the most tokens that one of the connected learners could add to the fragment."""
        run = self.run
        newest = run.lineage.contents(fragment).tokens
        most = run.survivors.coming(fragment)
        for member in run.live:
            if self._claim_surplus(member, [fragment]):
                most = max(most, run.lineage.held_by(member, fragment).tokens - newest)
            if can_catch_up(run, member, fragment) and run.survivors.carries_any(member):
                most = max(most, member.account.pending(fragment))
        return most

    def _name(self, fragment: int, claim: Claim, missing: int) -> None:
        run = self.run
        self._tokens_when_named[fragment] = run.lineage.contents(fragment).tokens
        if not claim.is_counted_on:
            key = f"not taken {claim.learner} {run.arrivals.joins.get(claim.learner)}"
            run.warn_once(key, NOT_TAKEN.format(learner=claim.learner, tokens=missing))
            return
        first, _, earlier = self._lost.get(fragment, Gap(claim.step, 0, 0))
        self._lost[fragment] = Gap(first, claim.reached, max(earlier, missing))
        alike = {
            p: other.step for p, other in self._claims.items() if other.reached == claim.reached
        }
        step = min(first, *alike.values())
        tokens = max(map(self._missing, alike))
        text = LACKS.format(step=step, reached=claim.reached, tokens=tokens)
        run.warn_once(f"lacks {claim.reached}", text)

    @property
    def is_recovering(self) -> bool:
        """Whether some fragment still waits for steps: of the outage, or of a slow recovery."""
        run = self.run
        oldest = run.progress - (NEAR + 1) * run.config.algorithm.sync_every
        fragments = self._recovered | run.fragments.reanchor
        if run.history.resumed:  # its learners train on while the first round waits for the others
            fragments |= run.lineage.as_restored()
        is_slow = any(run.lineage.contents(fragment).step < oldest for fragment in fragments)
        return is_slow or any(claim.is_counted_on for claim in self._claims.values())

    def label(self) -> dict[str, Any]:
        """Return what a checkpoint says of its weights if they are not all of the run's step."""
        if not self.is_recovering:
            return {}
        steps = [
            self.run.lineage.contents(fragment).step for fragment in range(len(self.run.versions))
        ]
        for fragment, claim in self._claims.items():
            if claim.is_counted_on:
                steps[fragment] = claim.step
        is_mixed = max(steps) - min(steps) >= self._usual_steps
        return {"progress": min(steps), "is_mixed": is_mixed, "fragment_steps": steps}

    def state(self) -> dict[str, list[list[int]]]:
        """Return the lost steps with their tokens, and the slots whose data would repeat."""
        unheard = sorted(self._behind.keys() - self.run.positions.confirmed)
        return {
            "gaps": [[fragment, *lost] for fragment, lost in sorted(self._lost.items())],
            "slots_behind": [[slot, self._behind[slot]] for slot in unheard],
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Begin with the core's state in a checkpoint, once the run has taken it over."""
        run = self.run
        for fragment, step, reached, amount in state["gaps"]:
            self._lost[fragment] = Gap(step, reached, amount)
        self._recovered = set(range(len(state.get("fragment_steps", ()))))
        self._saved_step = run.progress
        self._behind = dict(state["slots_behind"])
