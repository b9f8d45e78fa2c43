"""The run's progress, which every learner's schedule follows (`algorithm.clock=run`).

A learner has two counts: the *steps* that it has made, and its *position* in its schedule. The
syncer derives one figure from all learners' steps, or from the merged share of a token budget.
Where a position strays from it, the syncer sends a `Clock`: where the run was at one of that
learner's steps, and how far it moves with each further one. So a learner needs neither a wall clock
nor a connection to follow, and learners that keep pace are never corrected.

Of several syncers only the first sends clocks. The others take the run's step from the positions
that learners report, so a restart or a rollback cannot leave them with a count of their own.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from dd_lightning.errors import some_names
from dd_lightning.protocol.clock.sizes import reached_by_most, size_of
from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.members import PAUSED, TRAINING, Member
from dd_lightning.protocol.messages import BY_STEPS, Clock, ClockTaken, Progress
from dd_lightning.protocol.rounds import PATIENCE
from dd_lightning.protocol.run_state import RunState

SAME_PACE = 0.1  # learners whose speeds differ by less count one position for each step
RECENT_STEPS = 9  # that tell a learner's speed
FIRST_STEPS = 4  # any of which may compile; until they are made, a learner keeps the run's pace
JITTER_S = 0.05  # of reports: positions cannot be compared more exactly than this
OVERTIME = 0.1  # of its schedule: so much longer a learner without its syncer trains for a budget
GOES_ON = "schedule goes on"  # key of a warning
HOLD_S = 3600.0  # a learner that has heard of a rollback waits about this long for its weights


@dataclass(slots=True)
class Follower:
    """The learner's side: its position after each step, by the last `Clock`."""

    clock: Clock | None = None
    may_go_back: bool = False

    def take(self, clock: Clock) -> bool:
        """Follow this clock from now on. Returns False for one that a newer one has overtaken."""
        known = self.clock
        if known is not None and (clock.epoch, clock.number) <= (known.epoch, known.number):
            return False
        self.clock, self.may_go_back = clock, self.may_go_back or clock.back
        return True

    def position(self, step: int, before: int, max_steps: int | None) -> int:
        """Return the position after `step`, where the step before ended at position `before`."""
        if (clock := self.clock) is None:
            return before + 1
        position = int(clock.position + clock.pace * (step - clock.step))
        if max_steps is not None:
            position = min(position, max_steps - (position < max_steps + clock.overtime))
        return max(position, 0 if self.may_go_back else before)


@dataclass(frozen=True, slots=True)
class End:
    """Records that an up-to-date learner has finished training."""

    at_s: float
    position: int
    max_steps: int | None
    tell_s: float  # from then on, those who are still training skip their last steps


class RunProgress:
    """The syncer's side: advances `RunState.progress`, and corrects learners that stray from it."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.end: End | None = None
        self._bunch = 0  # by so many steps the reports may be behind
        self._tokens_per_s = 0.0  # of the learners whose steps move the run
        self._worth = 1.0  # of their steps, which is less while the large learners are away
        self._clocks = 0  # sent in this epoch
        # learners that reload, and are then put at the run's step
        self._undone: dict[str, None] = run.by_learner({})
        # undone ones, until the first syncer has moved them back
        self._not_back: dict[str, None] = run.by_learner({})
        # learners that have stepped since the last review: their report, and position before it
        self._stepped: dict[str, tuple[Member, Progress, int]] = {}
        self._held_at: int | None = None  # the step of a rollback that this start ends for

    @property
    def slack(self) -> int:
        """By how many steps a learner may differ from the run before it is corrected."""
        jitter = int(JITTER_S / self.run.step_s) if self.run.step_s else 0
        return max(2, self.run.config.algorithm.sync_every // 3, jitter)

    @property
    def step_worth(self) -> float:
        """How far a step of the present learners moves the run; below 1 if all are small."""
        return self._worth

    def follows(self, member: Member) -> bool:
        """Return whether the learner's schedule follows the run's progress."""
        return self.run.config.algorithm.shares_clock and member.bound == BY_STEPS

    def target(self, member: Member) -> int:
        """Return the position at which the learner's schedule should be."""
        budget = self.run.config.budget_tokens
        length = member.join.max_steps
        if budget is None or length is None:
            return self.run.progress
        first = self.run.first_step
        return first + int((length - first) * min(1.0, self.run.tokens_merged / budget))

    def begin_anew(self, position: int) -> None:
        """Reset the run's progress to `position`, as the syncer begins another training."""
        self.run.progress = position
        self.run.is_at_its_end = False
        self.end = None

    def place(self, member: Member) -> int | None:
        """Return where a new process begins its schedule, or None to leave that to the process."""
        run = self.run
        join = member.join
        if member.reload:
            self._undone[member.learner] = None
        if not self.follows(member):
            return None
        self._compare_length(member)
        if join.continues and not (join.cut and not member.counts_at_once):
            return None
        own = join.step + join.start_step
        if join.generation:  # an earlier welcome has placed it
            return max(0, own)
        if not run.initialized or (run.start.rebuilt_ms and not run.started):  # only learners know
            run.progress = max(run.progress, own)
        target = self.target(member)
        length = join.max_steps or math.inf
        if target >= length and not own and run.joins[member.learner] == 1:
            run.warn_once(
                f"after the end {member.learner}",
                f"learner {member.learner} came when the run had made its {length} steps, so it "
                "trains nothing. Start it earlier or give the run more steps; under "
                "algorithm.clock=own each learner makes all its steps.",
            )
        is_near = (
            abs(own - target) <= min(self.slack, max(2, length / 20)) and max(own, target) < length
        )
        return own if is_near else int(min(target, length))

    def _compare_length(self, member: Member) -> None:
        run = self.run
        own = member.join.max_steps
        others = (
            peer.join.max_steps for peer in run.live if peer is not member and self.follows(peer)
        )
        length = next(others, run.config.max_steps)
        if length not in (None, own) and run.config.budget_tokens is None:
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
        # not its first step, which may compile for minutes or find its batch ready
        durations = list(member.steps.recent)[1:][-RECENT_STEPS:]
        if not durations and member.step > member.join.step + 1:  # a report need not have any
            durations = list(member.steps.recent)
        typical = median if len(durations) > FIRST_STEPS else min
        pace.step_s = typical(durations or [0.0])
        if message.position is None and member.bound:
            return  # it has not begun to train
        before = pace.position
        pace.position = member.own_steps if message.position is None else message.position
        if self._held_at is not None:
            self._hold(member, self._held_at, now)
            return
        if member.learner in self._undone and self._is_going_back(member, message, now):
            return
        if pace.lead is None:
            others = (peer for peer in self._voters(now) if peer is not member)
            pace.lead = self._catch_up(member, is_alone=not any(others))
        else:
            pace.lead += steps * self._worth
            if self._was_moved_ahead(member, before + steps):
                self._jump(pace.position, None)
        if pace.position <= pace.lead + 3 * self.slack:
            self._not_back.pop(member.learner, None)
        if run.config.part[0] and member.learner not in self._not_back:
            pace.lead = pace.position
        if steps:
            pace.bunch = steps - 1
            self._stepped[member.learner] = (member, message, before)
            if not run.pacer.is_active:
                self.review(now)

    def _catch_up(self, member: Member, is_alone: bool) -> int:
        """Take a learner's first position, and return where its own steps would take the run.

        The run jumps to a learner that has trained through an outage, if its weights can be used.
        Else the run stays at the step of its weights, and the learner's schedule goes back. Several
        syncers could not agree on that, so they always jump.
        """
        run = self.run
        position = member.pace.position
        is_ahead = run.survivors.carries_any(member)
        is_usable = any(
            run.survivors.fits(member, fragment) for fragment in range(len(member.versions))
        )
        is_outdated = member.join.continues and not (is_ahead or is_usable)
        if is_outdated and self.follows(member) and run.config.part[1] == 1:
            return min(position, run.progress)
        if member.join.continues and self._is_small(member):
            position = min(position, max(run.progress, self._step_by_tokens(member)))
            self._not_back[member.learner] = None
        if (is_ahead or is_alone) and (member.join.continues or run.config.part[0]):
            self._jump(position, member if member.join.continues and not is_outdated else None)
        return position

    def _is_small(self, member: Member) -> bool:
        sizes = self.run.sizes
        return self._counts_steps(member) and sizes.worth(sizes.batch_of(member)) < 1

    def _step_by_tokens(self, member: Member) -> int:
        """Return the step of the run that a small learner's weights are worth."""
        batch = self.run.sizes.batch
        stated = enumerate(member.join.contents[: len(member.versions)])
        steps = (
            contents.step + int(member.account.pending(p) / batch)
            for p, contents in stated
            if contents
        )
        return max(steps, default=0)

    def _jump(self, reached: int, holder: Member | None) -> None:
        self.run.shortfalls.jumped(reached, holder)
        if holder is not None and reached > self.run.progress and self._counts_steps(holder):
            self._count_missed(reached - self.run.progress)
        self.run.progress = max(self.run.progress, reached)

    def _was_moved_ahead(self, member: Member, expected: int) -> bool:
        """Return whether the first syncer has moved a learner far beyond its own steps."""
        config = self.run.config
        if not config.part[0] or config.budget_tokens or member.learner in self._not_back:
            return False
        return member.pace.position - expected > config.algorithm.sync_every

    def review(self, now: float) -> None:
        """Advance the run by the steps that were reported, and correct those who reported them."""
        stepped = list(self._stepped.values())
        self._stepped = {}
        if not stepped or self._held_at is not None:
            return
        self._advance([member for member, _, _ in stepped], now)
        for member, message, before in stepped:
            if self.follows(member) and member.live and not self._waits(member, before):
                self._correct(member, message, now)

    def _waits(self, member: Member, before: int) -> bool:
        """Return whether the learner stays at its position, as told, until the run is there."""
        ahead = member.pace.position - self.target(member)
        if before != member.pace.position or ahead <= 0 or self._is_in_overtime(member):
            return False
        return self.run.config.budget_tokens is None or not self._has_to_go_back(member)

    def _tolerance(self, member: Member) -> float:
        """Return this learner's `slack`. A budget allows more, since tokens are merged in lumps."""
        scale, overtime = self._budget_terms(member)
        return self.slack * (max(2.0, scale) if overtime else 1)

    def _has_to_go_back(self, member: Member) -> bool:
        """Return whether the learner is too far ahead to wait for the run.

        Under a budget, the tokens that a learner brings back move the run only once they are
        merged. Until then its lead says nothing.
        """
        if self.run.config.budget_tokens is not None and member.is_returning:
            return False
        return member.pace.position - self.target(member) > 3 * self._tolerance(member)

    def taken(self, member: Member, message: ClockTaken, _: Any, now: float) -> None:
        """Record from which step on the learner follows a clock; a replay does the same."""
        clock = message.clock
        self.run.write_row(
            "clock",
            learner=member.learner,
            generation=member.generation,
            incarnation=member.join.incarnation,
            step=message.step,
            clock={name: getattr(clock, name) for name in clock.__struct_fields__},
        )

    def _voters(self, now: float) -> list[Member]:
        """Return the learners whose steps move the run.

        A paused one counts for `timeouts.round`.
        """
        since_s = now - self.run.config.timeouts.round
        found = [
            member
            for member in self.run.members.values()
            if member.state == TRAINING or (member.state == PAUSED and member.stepped_s > since_s)
            if member.pace.lead is not None and member.pace.step_s
        ]
        return [member for member in found if self.follows(member)] or found

    def _advance(self, stepped: Sequence[Member], now: float) -> None:
        """Advance the run to the step reached by the learners that bring most of the tokens."""
        run = self.run
        if not (voters := [voter for voter in self._voters(now) if not self.ends(voter)]):
            return
        sizes = list(map(size_of, voters))
        paces = {voter.learner: voter.pace for voter in voters}
        self._tokens_per_s = sum(size.tokens_per_s for size in sizes)
        self._bunch = max(voter.pace.bunch for voter in voters)
        self.run.step_s = -reached_by_most(sizes, lambda size: -paces[size.learner].step_s)
        run.sizes.measure(sizes, now)
        self._weigh_steps(voters)
        index, count = run.config.part
        if count > 1 and not self.follows(voters[0]):  # a median could differ between syncers
            run.progress = max(run.progress, *(voter.pace.position for voter in stepped))
            return
        if run.config.budget_tokens is not None and self.follows(voters[0]) and not index:
            awaits_tokens = any(member.is_returning for member in voters)
            run.progress = max(self.target(voters[0]), run.progress if awaits_tokens else 0)
            return
        reached = int(reached_by_most(sizes, lambda size: paces[size.learner].lead or 0))
        if not self.follows(voters[0]):  # a straggler's last steps do not lengthen the run
            reached = min(reached, max(member.pace.position for member in run.members.values()))
        if reached > run.progress and not run.sizes.are_all_present:
            trained = self._tokens_per_s * run.step_s / self._worth
            forgone = max(0.0, run.sizes.step_tokens - trained)
            run.forgone_tokens += (reached - run.progress) * forgone
        if reached > run.progress and self._counts_steps(voters[0]):
            self._count_missed(reached - run.progress)
        run.progress = max(run.progress, reached)
        if index:
            self._compare_with_first(voters, reached)
            return
        # should it come to set the pace, it goes on from where the run is
        least = run.progress - self.slack
        most = run.progress + self.slack + self._bunch
        for member in stepped:
            member.pace.lead = min(max(member.pace.lead or 0, least), most)

    def _count_missed(self, steps: int) -> None:
        """Count the steps that planned learners miss, until their sizes turn those into tokens."""
        run = self.run
        for name in run.config.planned:
            share = run.sizes.share_of(name)
            if name in run.members and run.members[name].join.continues and share is None:
                run.missed_steps.pop(name, None)  # it has trained while the syncer was away
            elif share is not None:
                run.forgone_tokens += run.missed_steps.pop(name, 0) * share * run.sizes.step_tokens
            elif name not in run.revoked and name not in run.finished_learners:
                run.missed_steps[name] = run.missed_steps.get(name, 0) + steps

    def _counts_steps(self, member: Member) -> bool:
        """Return whether the learner's steps move the run, and not a budget's merged tokens."""
        return self.follows(member) and self.run.config.budget_tokens is None

    def _weigh_steps(self, voters: Sequence[Member]) -> None:
        """While only small learners train, let their steps count by their tokens, and say so."""
        run = self.run
        before = self._worth
        worth = run.sizes.worth(self._tokens_per_s * run.step_s)
        away = run.sizes.missing(voters, math.inf) if worth < 1 else []
        self._worth = worth if away and self._counts_steps(voters[0]) else 1.0
        if self._worth < before == 1 and not run.config.part[0]:
            run.note(
                f"only small learners train while {some_names(away)} is away, so {1 / worth:.0f} "
                "of their steps count as one step of the run. That lasts until it returns or its "
                f"key is revoked, and at most {run.sizes.patience_s:.0f} s"
            )
        lacking = [] if run.sizes.are_all_present else run.sizes.lacking(run.live)
        if not lacking:
            run.end_problem(GOES_ON)
        elif before < self._worth == 1 and not run.sizes.missing(voters, math.inf):
            run.warn_once(
                GOES_ON,
                f"the schedule no longer waits for {some_names(lacking)}, so the run will fall "
                "short of its tokens. To prevent that, stop it until that learner can train",
            )

    def _compare_with_first(self, voters: Sequence[Member], reached: int) -> None:
        """Warn if all learners are new, and the first syncer has put them far behind this one."""
        run = self.run
        every = max(self.run.config.algorithm.sync_every, self.slack)
        made = max(voter.step - voter.join.step for voter in voters)
        if every < made <= 2 * every and reached < run.progress - 2 * every:
            run.warn_once(
                f"first part lost {run.progress}",
                f"the first syncer's part of the model lacks the steps from about {reached - made} "
                f"to {run.progress}, which the other parts now train twice. To take all parts back "
                f"together, run `dd-lightning rollback` with --to-step {max(0, reached - made)}",
            )

    def is_ahead(self, member: Member) -> bool:
        """Return whether the learner steps much faster than the run. Rounds do not follow it."""
        step_s = member.pace.step_s or math.inf
        return self.follows(member) and 1.5 * step_s < self.run.step_s

    def _correct(self, member: Member, message: Progress, now: float) -> None:
        run = self.run
        pace = member.pace
        if self.ends(member) or run.has_met_budget or run.config.part[0]:
            return
        is_on_its_way = pace.sent is not None and pace.sent != message.clock
        if is_on_its_way and now < pace.sent_s + run.config.timeouts.pull_least:
            return
        ratio = self._slowness(member)
        scale, overtime = self._budget_terms(member)
        target = self.target(member)
        error = pace.position - target
        slack = self._tolerance(member)
        needs_overtime = overtime and (message.clock is None or self._is_in_overtime(member))
        if needs_overtime or not -slack <= error <= slack + self._bunch:
            back = self._has_to_go_back(member)
            self._send(member, now, target, ratio * scale * self._worth, back, overtime)
            if ratio == self._worth == 1:
                pace.lead = run.progress

    def _is_in_overtime(self, member: Member) -> bool:
        """Return whether the learner is at its last position, and trains on for the budget.

        It then ends by itself unless new clocks keep coming.
        """
        last = (member.join.max_steps or math.inf) - 1
        return self.run.config.budget_tokens is not None and member.pace.position >= last

    def _budget_terms(self, member: Member) -> tuple[float, int]:
        """Return how a token budget maps to the learner's schedule; (1, 0) without a budget.

        The first number is the schedule positions per step of the run. The second is how far beyond
        `max_steps` the learner trains if the syncer does not tell it to end.
        """
        config = self.run.config
        length = member.join.max_steps
        if not config.budget_tokens or not length:
            return 1.0, 0
        tokens = self._tokens_per_s * self.run.step_s
        scale = max(0, length - self.run.first_step) * tokens / config.budget_tokens or 1.0
        return scale, math.ceil(OVERTIME * length + 2 * config.algorithm.sync_every * scale)

    def _slowness(self, member: Member) -> float:
        """Return how many steps the run makes in one of the learner's."""
        if len(member.steps.recent) < FIRST_STEPS or not (member.pace.step_s and self.run.step_s):
            return 1.0
        ratio = member.pace.step_s / self.run.step_s
        return 1.0 if abs(ratio - 1) < SAME_PACE else ratio

    def _send(
        self, member: Member, now: float, position: int, pace: float, back: bool, overtime: int
    ) -> None:
        run = self.run
        self._clocks += 1
        member.pace.sent = (run.epoch, self._clocks)
        member.pace.sent_s = now
        if run.config.part[0] == 0:  # of several syncers the first keeps the time
            clock = Clock(
                generation=member.generation,
                epoch=run.epoch,
                number=self._clocks,
                step=member.step,
                position=position,
                pace=pace,
                back=back,
                overtime=overtime,
            )
            run.say(member.session, clock)

    # ------------------------------------------------------------------ rollbacks

    def roll_back(self, step: int, now: float) -> None:
        """Announce a rollback, so that no learner finishes while the syncer carries it out.

        If the rollback fails, the syncer's next start moves the learners forward again.
        """
        self._held_at = step
        for member in self.run.live:
            member.pace.sent_s = -math.inf
            self._hold(member, step, now)

    def _hold(self, member: Member, step: int, now: float) -> None:
        """Tell a learner to stay at this step of its schedule while it trains on.

        Its position still advances very slowly, so that its loop ends if no syncer comes back.
        """
        if self.follows(member) and now >= member.pace.sent_s + self.run.config.timeouts.pull_least:
            left = max(1, (member.join.max_steps or 0) - step)
            pace = min(1.0, left * (member.pace.step_s or JITTER_S) / HOLD_S)
            self._send(member, now, step, pace, True, 0)

    def _is_going_back(self, member: Member, message: Progress, now: float) -> bool:
        """Take a reloading learner to the run's step, and return False once it is there.

        The reload discards the steps that it makes until then, so they do not move the run.
        """
        pace = member.pace
        target = self.target(member)
        if not self.follows(member):
            self._name_missing_steps(member, "counts its own steps", "Lengthen its loop")
        elif not member.join.generation:
            pass  # a new process was placed by its welcome
        elif all(version == NOTHING_HELD for version in member.versions):
            self._hold(member, target, now)
            return True
        elif self.run.config.part[0]:
            pace.lead = self.run.progress  # the first of several syncers takes it back
            self._not_back[member.learner] = None
        elif pace.sent_back is None or (message.clock or (0, 0)) < pace.sent_back:
            # Any of the repeats will do: over a long round trip, a newer one is always on its way.
            if pace.sent_back is None or now >= pace.sent_s + self.run.config.timeouts.pull_least:
                pace.lead = self.run.progress
                scale, overtime = self._budget_terms(member)
                self._send(member, now, target, self._slowness(member) * scale, True, overtime)
                pace.sent_back = pace.sent_back or pace.sent
            return True
        self._undone.pop(member.learner, None)
        return False

    def _name_missing_steps(self, member: Member, why: str, remedy: str) -> None:
        run = self.run
        join = member.join
        if max(join.epoch, join.state_epoch) < run.rollback_epoch:
            run.warn_once(
                f"not repeated {member.learner}",
                f"learner {member.learner} {why}, so it does not repeat the steps that the "
                f"rollback has undone: they are missing from the model. {remedy} to train them.",
            )

    # ------------------------------------------------------------------ the end

    def _name_steps_undone_at_end(self, member: Member) -> None:
        if member.learner in self._undone and member.pace.position > self.run.progress + self.slack:
            remedy = "When the run has ended, roll its folder back and resume it"
            self._name_missing_steps(member, "had made its last step already", remedy)

    def has_run_ahead(self, member: Member) -> bool:
        """Return whether a small learner has used up its schedule alone, long before the run."""
        run = self.run
        position = member.pace.position
        is_far = position > run.progress + 2 * (self.slack + self._slowness(member))
        if is_far := is_far and self._is_small(member):
            self._name_steps_undone_at_end(member)
            run.warn_once(
                f"ran ahead {member.learner}",
                f"learner {member.learner} has reached step {position} of its schedule alone, with "
                f"small batches. The run is only at step {run.progress}, and needs its other "
                "learners to finish. Start this one again if it is to help",
            )
        return is_far

    def finished(self, member: Member, now: float) -> None:
        """Record that a learner's loop has ended, and end the run if it has come about as far."""
        self.review(now)
        run = self.run
        position = member.pace.position
        self._name_steps_undone_at_end(member)
        self._not_back.pop(member.learner, None)
        if not run.config.algorithm.shares_clock or self.ends(member):
            return
        if run.config.budget_tokens is not None and not run.has_met_budget:
            return
        stride = self._slowness(member)
        if run.has_met_budget or position <= run.progress + 2 * (self.slack + stride):
            # A slow learner that has sped up skips to its end early, so the others get ample time.
            left = 0 if run.has_met_budget else position - run.progress
            run.progress = max(run.progress, position)
            tell_s = now + max(self.slack, PATIENCE * left) * self.run.step_s
            self.end = End(now, position, member.join.max_steps, tell_s)
            run.is_at_its_end = all(map(self.ends, run.members.values()))

    def ends(self, member: Member) -> bool:
        """Return whether the run's end is also the end of this learner's schedule."""
        if self.end is None or not self.follows(member):
            return False
        return self.run.has_met_budget or (member.join.max_steps or 0) <= (self.end.max_steps or 0)

    def ends_soon(self, member: Member) -> bool:
        """Return whether the learner ends with the run, or by its own count within H steps."""
        if (end := self.end) is None:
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
            is_due = sent_s < self.end.tell_s or now >= sent_s + self.run.config.timeouts.pull_least
            if is_due and self.ends(member):
                self._send(member, now, member.join.max_steps or 0, 0.0, False, 0)
