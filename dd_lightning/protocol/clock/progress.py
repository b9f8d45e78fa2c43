"""The run's progress, which every learner's schedule follows (`algorithm.clock=run`).

A learner has two counts: the *steps* that it has made, and its *position* in its schedule. The
syncer derives one figure from all learners' steps, or from the merged share of a token budget.
Where a position strays from it, the syncer sends a `Clock`: where the run was at one of that
learner's steps, and how far it moves with each further one. So a learner needs neither a wall clock
nor a connection to follow, and learners that keep pace are never corrected.

The learners that train are the *voters*. Each has a *lead*: the step to which its own steps would
have taken the run. The run's progress is the median of these, weighted by the voters' tokens.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from dd_lightning.protocol import worth
from dd_lightning.protocol.clock.corrections import Corrections
from dd_lightning.protocol.clock.sizes import Size, reached_by_most, size_of
from dd_lightning.protocol.clock.speed import RunSpeed, typical_step_s
from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.members import PAUSED, TRAINING, Member
from dd_lightning.protocol.messages import Progress
from dd_lightning.protocol.rounds import PATIENCE
from dd_lightning.protocol.run_state import RunState


@dataclass(frozen=True, slots=True)
class End:
    """Records that an up-to-date learner has finished training."""

    at_s: float
    position: int
    max_steps: int | None
    tell_s: float  # from then on, those who are still training skip their last steps
    waits_s: dict[str, float]  # so much later those do who may be behind only by their pauses

    def tell_s_of(self, member: Member) -> float:
        """Return when this learner is told to skip its last steps."""
        return self.tell_s + self.waits_s.get(member.learner, 0.0)


class RunProgress:
    """The syncer's side: advances `RunState.progress`, and corrects learners that stray from it."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.end: End | None = None
        self.speed = RunSpeed(run)
        self.corrections = Corrections(run, self.speed)
        # learners that reload, and are then put at the run's step
        self._undone: dict[str, None] = run.by_learner({})
        # learners that have stepped since the last review: their report, and position before it
        self._stepped: dict[str, tuple[Member, Progress, int]] = {}
        self._held_at: int | None = None  # the step of a rollback that this start ends for

    def begin_anew(self, position: int) -> None:
        """Reset the run's progress to `position`, as the syncer begins another training."""
        self.run.progress = position
        self.run.exits.is_at_its_end = False
        self.end = None

    def place(self, member: Member) -> int | None:
        """Return where a new process begins its schedule, or None to leave that to the process."""
        run = self.run
        join = member.join
        if member.reload:
            self._undone[member.learner] = None
        if not self.speed.follows(member):
            return None
        self._compare_length(member)
        is_anew_after_cut = join.cut and not member.counts_at_once
        if join.continues and not is_anew_after_cut:
            return None
        own = join.step + join.start_step
        if join.generation:  # an earlier welcome has placed it
            return max(0, own)
        if not run.initialized or (run.start.rebuilt_ms and not run.started):  # only learners know
            run.progress = max(run.progress, own)
        target = self.speed.target(member)
        length = join.max_steps or math.inf
        if target >= length and not own and run.arrivals.joins[member.learner] == 1:
            run.warn_once(
                f"after the end {member.learner}",
                f"learner {member.learner} came when the run had made its {length} steps, so it "
                "trains nothing. Start it earlier or give the run more steps; under "
                "algorithm.clock=own each learner makes all its steps.",
            )
        # At the edge of the slack, a learner would be moved right after its first step.
        tolerance = max(2, min(self.speed.slack - 1, length / 20))
        is_near = abs(own - target) <= tolerance and max(own, target) < length
        return own if is_near else int(min(target, length))

    def _compare_length(self, member: Member) -> None:
        run = self.run
        own = member.given_steps
        others = (
            peer.given_steps for peer in run.live if peer is not member and self.speed.follows(peer)
        )
        length = next(others, run.config.max_steps)
        if own and length not in (None, own) and run.config.budget_tokens is None:
            run.warn_once(
                f"length {member.learner}",
                f"learner {member.learner} has max_steps={own}, the run has {length}: their "
                "schedules differ, and they do not end together. Give all the same max_steps.",
            )

    # ------------------------------------------------------------------ reports

    def reported(self, member: Member, message: Progress, steps: int, now: float) -> None:
        """Take a report of `steps` new steps: advance the run, and correct the learner."""
        run = self.run
        pace = member.pace
        member.bound = message.bound or member.bound
        if message.max_steps not in (None, member.join.max_steps):
            member.join = replace(member.join, max_steps=message.max_steps)
        if steps:
            self.speed.pauses.stepped(member, steps, now)
        pace.step_s = typical_step_s(member)
        if message.position is None and member.bound:
            return  # it has not begun to train
        before = pace.position
        pace.position = member.own_steps if message.position is None else message.position
        if self._held_at is not None:
            self.corrections.hold(member, self._held_at, now)
            return
        if member.learner in self._undone and self._is_going_back(member, message, now):
            return
        if pace.lead is None:
            others = (peer for peer in self._voters(now) if peer is not member)
            pace.lead = self._catch_up(member, is_alone=not any(others))
        else:
            pace.lead += steps * self.speed.worth
        if steps:
            pace.bunch = steps - 1
            self._stepped[member.learner] = (member, message, before)
            if not run.pacer.is_active:
                self.review(now)

    def _catch_up(self, member: Member, is_alone: bool) -> int:
        """Take a learner's first position, and return where its own steps would take the run.

        The run jumps to a learner that has trained through an outage, if its weights are used.
        Else the run stays at the step of its weights, and the learner's schedule goes back.
        """
        run = self.run
        position = member.pace.position
        if not member.join.continues:
            return position
        if self.speed.counts_steps(member):
            if member.apart or run.recovery.is_under_way:
                return min(position, run.progress)
            held = worth.step_of(run, member, worth.measure(run, member))
            if position > held + worth.round_steps(run):
                position = max(run.progress, held)
        elif member.apart and not member.apart.is_richer and self.speed.follows(member):
            return min(position, run.progress)
        if is_alone or run.recovery.is_under_way:
            if not run.recovery.is_under_way:
                run.clock.count_outage(member, max(0, position - run.progress))
            if position > run.progress and self.speed.counts_steps(member):
                self.speed.count_missed(position - run.progress)
            run.progress = max(run.progress, position)
        return position

    def follow(self, step: int) -> None:
        """During a recovery, put the run at the step of the weights that it will go on with."""
        run = self.run
        state = run.recovery
        if self.end is not None or not all(map(self.speed.counts_steps, run.live)):
            return
        run.progress = step
        if state.is_under_way:
            state.furthest = max(state.furthest, step)
            return
        run.shortfalls.went_back(step, state.furthest)
        if step > state.step_before:
            self.speed.count_missed(step - state.step_before)

    def count_on_from_here(self, *members: Member) -> None:
        """Keep these learners' former positions from taking the run there again."""
        for member in members:
            if member.pace.lead is not None and self.speed.counts_steps(member):
                member.pace.lead = self.run.progress

    def review(self, now: float) -> None:
        """Advance the run by the steps that were reported, and correct those who reported them."""
        stepped = list(self._stepped.values())
        self._stepped = {}
        if not stepped or self._held_at is not None:
            return
        self._advance([member for member, _, _ in stepped], now)
        for member, message, before in stepped:
            if self.speed.follows(member) and member.live and not self.ends(member):
                self.corrections.correct(member, message, before, now)

    def _voters(self, now: float) -> list[Member]:
        """Return the learners whose steps move the run.

        A paused one counts for `timeouts.round`. The steps of one that is apart are in no merge.
        """
        since_s = now - self.run.config.timeouts.round
        is_merging = not self.run.recovery.is_under_way
        found = [
            member
            for member in self.run.members.values()
            if member.state == TRAINING or (member.state == PAUSED and member.stepped_s > since_s)
            if member.pace.lead is not None and member.pace.step_s
            if not (is_merging and member.apart and self.speed.counts_steps(member))
        ]
        return [member for member in found if self.speed.follows(member)] or found

    def _advance(self, stepped: Sequence[Member], now: float) -> None:
        """Advance the run to the step reached by the learners that bring most of the tokens."""
        run = self.run
        voters = [voter for voter in self._voters(now) if not self.ends(voter)]
        if not voters:
            return
        sizes = list(map(size_of, voters))
        paces = {voter.learner: voter.pace for voter in voters}
        self._measure_speed(voters, sizes, now)
        if run.config.budget_tokens is not None and self.speed.follows(voters[0]):
            awaits_tokens = run.recovery.is_under_way or any(voter.is_returning for voter in voters)
            run.progress = max(self.speed.target(voters[0]), run.progress if awaits_tokens else 0)
            return
        if run.recovery.is_under_way and all(map(self.speed.counts_steps, run.live)):
            return  # the run is at the step of its weights
        reached = int(reached_by_most(sizes, lambda size: paces[size.learner].lead or 0))
        if not self.speed.follows(voters[0]):  # a straggler's last steps do not lengthen the run
            reached = min(reached, max(member.pace.position for member in run.members.values()))
        if reached > run.progress:
            self._count_what_is_missed(reached - run.progress, voters[0])
            run.progress = reached
        # A learner that comes to set the pace later must go on from about where the run is.
        # The steps of a small one do not make up for a pause of the large ones.
        for member in stepped:
            tolerance = self.speed.tolerance(member)
            ahead = self.speed.slack if self.speed.is_small(member) else tolerance
            most = run.progress + ahead + self.speed.bunch
            member.pace.lead = min(max(member.pace.lead or 0, run.progress - tolerance), most)

    def _measure_speed(self, voters: Sequence[Member], sizes: list[Size], now: float) -> None:
        """Derive the run's step time and token rate from the learners that set its pace."""
        step_s = {voter.learner: voter.pace.step_s for voter in voters}
        self.speed.tokens_per_s = sum(size.tokens_per_s for size in sizes)
        self.speed.bunch = max(voter.pace.bunch for voter in voters)
        # Negated, since a shorter step is the better one.
        self.run.step_s = -reached_by_most(sizes, lambda size: -step_s[size.learner])
        self.run.sizes.measure(sizes, now)
        self.speed.weigh_steps(voters)
        self.speed.pauses.measure(self.speed.slack, now)

    def _count_what_is_missed(self, steps: int, voter: Member) -> None:
        """Count the training that absent learners have not done in the run's latest steps."""
        run = self.run
        if not run.sizes.are_all_present:
            trained = self.speed.tokens_per_s * run.step_s / self.speed.worth
            run.tokens.forgone += steps * max(0.0, run.sizes.step_tokens - trained)
        if self.speed.counts_steps(voter):
            self.speed.count_missed(steps)

    # ------------------------------------------------------------------ rollbacks

    def roll_back(self, step: int, now: float) -> None:
        """Announce a rollback, so that no learner finishes while the syncer carries it out.

        If the rollback fails, the syncer's next start moves the learners forward again.
        """
        self._held_at = step
        for member in self.run.live:
            member.pace.sent_s = -math.inf
            self.corrections.hold(member, step, now)

    def _is_going_back(self, member: Member, message: Progress, now: float) -> bool:
        """Take a reloading learner to the run's step, and return False once it is there.

        The reload discards the steps that it makes until then, so they do not move the run.
        """
        pace = member.pace
        target = self.speed.target(member)
        if not self.speed.follows(member):
            self._name_missing_steps(member, "counts its own steps", "Lengthen its loop")
        elif not member.join.generation:
            pass  # a new process was placed by its welcome
        elif all(version == NOTHING_HELD for version in member.versions):
            self.corrections.hold(member, target, now)
            return True
        elif pace.sent_back is None or (message.clock or (0, 0)) < pace.sent_back:
            # Any of the repeats will do: over a long round trip, a newer one is always on its way.
            if pace.sent_back is None or now >= pace.sent_s + self.run.config.timeouts.pull_least:
                pace.lead = self.run.progress
                scale, overtime = self.speed.budget_terms(member)
                self.corrections.send(
                    member, now, target, self.speed.slowness(member) * scale, True, overtime
                )
                pace.sent_back = pace.sent_back or pace.sent
            return True
        self._undone.pop(member.learner, None)
        return False

    def _name_missing_steps(self, member: Member, why: str, remedy: str) -> None:
        run = self.run
        join = member.join
        if max(join.epoch, join.state_epoch) < run.history.rollback_epoch:
            run.warn_once(
                f"not repeated {member.learner}",
                f"learner {member.learner} {why}, so it does not repeat the steps that the "
                f"rollback has undone: they are missing from the model. {remedy} to train them.",
            )

    # ------------------------------------------------------------------ the end

    def _name_steps_undone_at_end(self, member: Member) -> None:
        is_ahead = member.pace.position > self.run.progress + self.speed.slack
        if member.learner in self._undone and is_ahead:
            remedy = "When the run has ended, roll its folder back and resume it"
            self._name_missing_steps(member, "had made its last step already", remedy)

    def has_run_ahead(self, member: Member) -> bool:
        """Return whether a learner has used up its schedule alone, long before the run. Its
        batches are small, or the model lacks its steps."""
        run = self.run
        position = member.pace.position
        is_far = position > run.progress + 2 * (self.speed.slack + self.speed.slowness(member))
        has_run_ahead = is_far and (self.speed.is_small(member) or self._has_returned(member))
        if has_run_ahead:
            self._name_steps_undone_at_end(member)
            run.warn_once(
                f"ran ahead {member.learner}",
                f"learner {member.learner} has reached step {position} of its schedule alone. The "
                f"model is only at step {run.progress}, and the run needs its other learners to "
                "finish. Start this one again if it is to help",
            )
        return has_run_ahead

    def _has_returned(self, member: Member) -> bool:
        return member.join.continues and self.speed.counts_steps(member)

    def finished(self, member: Member, now: float) -> None:
        """Record that a learner's loop has ended, and end the run if it has come about as far."""
        self.review(now)
        run = self.run
        position = member.pace.position
        self._name_steps_undone_at_end(member)
        if not run.config.algorithm.shares_clock or self.ends(member):
            return
        if run.config.budget_tokens is not None and not run.has_met_budget:
            return
        stride = self.speed.slowness(member)
        most_ahead = 2 * (self.speed.slack + stride) + self.speed.pauses.leeway(member)
        if run.has_met_budget or position <= run.progress + most_ahead:
            # A slow learner that has sped up skips to its end early, so the others get ample time.
            left = 0 if run.has_met_budget else position - run.progress
            run.progress = max(run.progress, position)
            tell_s = now + max(self.speed.slack, PATIENCE * left) * self.run.step_s
            waits_s = {peer.learner: self.speed.pauses.wait_s(peer) for peer in run.live}
            self.end = End(now, position, member.join.max_steps, tell_s, waits_s)
            run.exits.is_at_its_end = all(map(self.ends, run.members.values()))

    def ends(self, member: Member) -> bool:
        """Return whether the run's end is also the end of this learner's schedule."""
        if self.end is None or not self.speed.follows(member):
            return False
        return self.run.has_met_budget or (member.join.max_steps or 0) <= (self.end.max_steps or 0)

    def ends_soon(self, member: Member) -> bool:
        """Return whether the learner ends with the run, or by its own count within H steps."""
        end = self.end
        if end is None:
            return False
        is_near = 0 <= end.position - member.pace.position <= self.run.config.algorithm.sync_every
        is_alike = member.join.max_steps == end.max_steps and member.step > 0
        return self.ends(member) or self.run.has_met_budget or (is_near and is_alike)

    def tell_the_end(self, now: float) -> None:
        """Move the learners that are still training to the end of their schedules."""
        if self.end is None or now < self.end.tell_s:
            return
        for member in self.run.in_state(TRAINING, PAUSED):
            sent_s = member.pace.sent_s
            tell_s = self.end.tell_s_of(member)
            is_due = sent_s < tell_s or now >= sent_s + self.run.config.timeouts.pull_least
            if now >= tell_s and is_due and self.ends(member):
                self.corrections.send(member, now, member.join.max_steps or 0, 0.0, False, 0)
