"""Books what a merge has made, and follows the new version until the learners have applied it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from dd_lightning.protocol.actions import Merge, MergeResult
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.merges.intake import Intake
from dd_lightning.protocol.merges.round_rows import record_contribution, record_merge
from dd_lightning.protocol.messages import (
    Applied,
    Contribution,
    Installed,
)
from dd_lightning.protocol.rounds import Rounds
from dd_lightning.protocol.run_state import RunState
from dd_lightning.protocol.safeguards.guard import DEFERRED
from dd_lightning.protocol.safeguards.overshoot import Overshoot

LONE_MERGES = 4  # of each fragment, by the last learner alone, after which the operator is told


class Results:
    """Keeps the run's versions and accounts up to date with the merges of one start."""

    def __init__(self, run: RunState, rounds: Rounds, intake: Intake) -> None:
        self.run = run
        self.rounds = rounds
        self.intake = intake
        self.overshoot = Overshoot(run)
        self.lone_merges = 0  # in a row, of one learner after others have finished
        self.deliveries: dict[int, tuple[int, float, int]] = {}  # fragment: version, when, arrivals
        self._applied: set[int] = set()  # fragments that were applied since the last review

    def merged(self, merge: Merge, result: MergeResult, now: float) -> None:
        """The driver has merged: book the new version, the tokens, and who gets the fragment."""
        run = self.run
        self.rounds.merges_out -= 1
        fragment = merge.fragment
        key = (merge.epoch, merge.round)
        round_ = run.book.merging.pop(key)
        rejected = dict(result.rejected)
        staleness = dict(result.staleness)
        used = [held for held in merge.contributions if held.learner not in rejected]
        for held in merge.contributions:
            if held.learner in rejected:
                evidence = dict(result.evidence).get(held.learner, "")
                self._refuse_at_close(held, rejected[held.learner], evidence, now)
                continue
            header = held.work
            account = run.tokens.accounts[held.incarnation]
            account.merge(fragment, key, header.odometer, header.tokens, run.book_loss)
            run.health.merged(held.learner)
            steps = run.fragments.contains[fragment]
            steps[held.learner] = max(steps.get(held.learner, 0), header.step)
            record_contribution(self.run, held, "accepted", staleness.get(held.learner))
        if DEFERRED in rejected.values():
            self.rounds.deferred.add(fragment)
        if used:
            self.rounds.deferred.discard(fragment)
            run.merges += 1
            self.rounds.merged_at[fragment] = round_.clock
            if round_.commits is None:
                self.rounds.in_turn.add(fragment)
                self._extend_line(merge, used)
            else:
                self.rounds.in_turn.discard(fragment)
                run.lineage.committed(merge, round_.commits)
            run.versions[fragment] = merge.version
            run.fragments.made_by[fragment] = key
            self.rounds.downloads.copies.merged(
                fragment, merge.downloads, [run.members[c.learner] for c in used]
            )
            self.rounds.cancelled = 0
            run.withdraw("cancelled")
            record_merge(run, round_, merge, result, used, now)
            self._count_lone_merges(used)
            self.rounds.choice.merged(merge, result)
            run.links.merge_s.add(result.seconds)
            if result.outer_step is not None:
                self.overshoot.merged(*result.outer_step)
            self.deliveries[fragment] = (merge.version[1], round_.closed_s or now, 0)
        else:
            self.rounds.cancelled = 0  # contributions did come in time
            self.rounds.record_cancelled(round_)
        self.rounds.offers.merged(round_)
        self.rounds.lost_work.book()

    def _extend_line(self, merge: Merge, used: Sequence[Contribution]) -> None:
        run = self.run
        # The version is as old as its freshest contribution: learners have trained on since.
        age = min(run.members[held.learner].step - held.work.step for held in used)
        reached = run.recovery.step_before if run.recovery.is_under_way else run.progress
        step = max(run.lineage.contents(merge.fragment).step, reached - max(0, age))
        apart = {held.learner for held in used if run.members[held.learner].apart}
        run.lineage.merged(
            merge, used, step, run.links.stretch, run.links.adapts, run.sizes.small, apart
        )

    def _count_lone_merges(self, used: Sequence[Contribution]) -> None:
        """A merge of one contribution moves the global weights to that learner's. Many of them at
        the end undo the averaging, most where learners' data differ or repeat."""
        run = self.run
        learner = used[0].learner
        is_lone = len(used) == 1 and len(run.training) == 1 and run.exits.finished - {learner}
        self.lone_merges = self.lone_merges + 1 if is_lone else 0
        if self.lone_merges == LONE_MERGES * len(run.versions):
            run.note(
                f"learner {learner} trains on after the others have finished, so the global "
                "weights drift toward its data alone. Learners with the same max_steps end "
                "together under algorithm.clock=run."
            )

    def _refuse_at_close(self, held: Contribution, reason: str, evidence: str, now: float) -> None:
        member = self.run.members[held.learner]
        header = held.work
        if member.generation == header.generation and member.live:
            self.intake.refuse(member, header, reason, now, evidence)
        else:
            self.run.notices.refusals += 1
            record_contribution(self.run, replace(held, weight=0.0), reason)

    def delivered(self, fragment: int, version: int, now: float) -> None:
        """A fragment has arrived at a learner. How long a merge takes to reach as many learners as
        make a quorum is part of the grace window's rule."""
        newest = self.deliveries.get(fragment)
        if newest is None or newest[0] != version:
            return
        _, closed_s, arrivals = newest
        arrivals += 1
        quorum = self.run.config.quorum
        if arrivals <= quorum and arrivals == min(quorum, max(1, len(self.run.training))):
            self.run.grace.sync.add(now - closed_s)
        self.deliveries[fragment] = (version, closed_s, arrivals)

    def applied(self, member: Member, message: Applied) -> None:
        """A learner has applied a fragment. The work that this overwrote is lost, but it may still
        be in a contribution on its way to an open round: booked once none is open."""
        run = self.run
        if not 0 <= message.fragment < len(run.versions):
            return
        if message.reload:
            run.write_row(
                "reload",
                learner=member.learner,
                generation=member.generation,
                step=message.step,
                fragment=message.fragment,
                version=list(message.version),
            )
        if message.version > member.versions[message.fragment]:
            done = (message.step, message.fragment, message.version)
            run.record_apply(member, member.generation, done)
            self.rounds.offers.applied(member, message.fragment, message.version)
        self.rounds.lost_work.holds(
            member, message.fragment, message.odometer, message.tokens, message.cut
        )
        self._applied.add(message.fragment)

    def installed(self, member: Member, message: Installed) -> None:
        """A learner has applied all fragments at once. Its word of each may be lost or late."""
        run = self.run
        run.write_row(
            "install",
            learner=member.learner,
            generation=member.generation,
            step=message.step,
            versions=[list(version) for version in message.versions],
        )
        for fragment, version in enumerate(message.versions):
            self.rounds.downloads.applied(member, fragment, version)
            if version > member.versions[fragment]:
                run.record_apply(member, member.generation, (message.step, fragment, version))
                self.rounds.offers.applied(member, fragment, version)
            self.rounds.lost_work.holds(member, fragment, message.odometer, message.kept_tokens)
        self.rounds.lost_work.book()

    def review_applies(self) -> None:
        """Drop the versions, and book the work, that the learners have overwritten."""
        if self._applied:
            for fragment in sorted(self._applied):
                self.rounds.kept.forget_older(fragment)
            self._applied.clear()
            self.rounds.lost_work.book()
