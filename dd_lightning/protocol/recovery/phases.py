"""The syncer's side of a recovery. It decides who is apart, and takes the run through its phases.

    MERGING ──► GATHERING ──► COLLECTING ──► RETURNING ──► GATHERING ──► MERGING

Ordinary rounds open only in MERGING. A pass is due whenever a learner that is apart is richer than
the global model, which covers crashes, outages and late sites. The steps that its sources make
meanwhile may be long work again, and then cause another pass, which sends only differences. Any
other learner that is apart hands in its own work, and installs the global model in place of its
own. No phase is saved: after a crash, the learners' models are compared anew.
"""

from __future__ import annotations

import math
from typing import Any

from dd_lightning.protocol import worth
from dd_lightning.protocol.actions import Merge, MergeResult
from dd_lightning.protocol.clock.progress import RunProgress
from dd_lightning.protocol.members import (
    AT_HAND,
    FINISHING,
    JOINING,
    PAUSED,
    TRAINING,
    Member,
    Standing,
)
from dd_lightning.protocol.merges.intake import Intake
from dd_lightning.protocol.merges.results import Results
from dd_lightning.protocol.messages import Contribution, Installed, SnapshotPart
from dd_lightning.protocol.recovery.gathering import Gathering
from dd_lightning.protocol.recovery.passes import Pass, Source
from dd_lightning.protocol.recovery.replacement import Replacement
from dd_lightning.protocol.run_parts import COLLECTING, GATHERING, MERGING, RETURNING
from dd_lightning.protocol.saving.checkpoints import Checkpoints
from dd_lightning.protocol.schedule import Schedule

# After so many passes in a row, the steps of one pass are taken to be a round's: the machines or
# links are too slow for anything shorter.
MOST_PASSES = 4


class Recovery:
    """Keeps `RunState.recovery` and each `Member.apart`, in one start of the syncer."""

    def __init__(
        self, schedule: Schedule, results: Results, checkpoints: Checkpoints, progress: RunProgress
    ) -> None:
        self.run = run = schedule.run
        self.current: Pass | None = None
        self._last: Pass | None = None  # whose commit the global weights still are
        self._schedule = schedule
        self._rounds = schedule.rounds
        self._results = results
        self._intake: Intake = results.intake
        self._checkpoints = checkpoints
        self._progress = progress
        self._gathering = Gathering(run)
        self._replacement = Replacement(run, checkpoints)
        self._last_order = 0
        self._passes = 0  # since the last ordinary round
        if run.history.resumed and not run.history.was_stopped:
            self._enter(GATHERING)

    # ------------------------------------------------------------------ who is apart

    def joined(self, member: Member, now: float) -> None:
        """Judge the model with which a learner has come."""
        run = self.run
        standing = worth.measure(run, member)
        self._await_again(member, now)
        if source := self.current and self.current.source_of(member):
            source.member = member
            source.sent_s = -math.inf
            source.heard_s = now
            source = None if self._has_installed(source) else source
        if not standing.bases:
            # It may hold some fragments of another line, from a download that has broken off.
            has_changed = bool(run.merges) or run.history.resumed
            is_apart = (bool(member.join.generation) and has_changed) or self._is_committing
        else:
            # In weights from a file, the learner cannot tell its own work from their base.
            is_apart = bool(source or member.welcome.get("resumes")) or not (
                member.counts_at_once or worth.follows(run, member, standing)
            )
        if is_apart:
            self._set_apart(member, standing)
        elif standing.bases and not member.counts_at_once:
            self._rounds.offers.returned(member)

    def _await_again(self, member: Member, now: float) -> None:
        """Let a source that has missed its commit install that, with its later steps on top."""
        last = self._last
        source = last and last.source_of(member)
        if not (source and source.owes_install) or self.current not in (None, last):
            return
        if member.versions == self.run.versions:  # only its word of the install was lost
            source.owes_install = False
            source.is_done = not source.is_given_up
        elif self.current or not self.run.book.merging:
            source.is_given_up = False
            self._rounds.cancel_all(now)
            self.current = last
            self._enter(RETURNING)

    def _has_installed(self, source: Source) -> bool:
        return self.run.recovery.phase == RETURNING and not source.owes_install

    def _set_apart(self, member: Member, standing: Standing | None = None) -> None:
        run = self.run
        member.apart = standing = standing or worth.measure(run, member)
        self._rounds.offers.set_apart(member)
        is_recent = (
            standing.bases and worth.merges_behind(run, standing) <= run.config.algorithm.max_stale
        )
        if is_recent and run.links.adapts and not member.welcome.get("resumes"):
            standing.to_hand_in = set(range(len(run.versions)))

    def _check_followers(self) -> None:
        """Set those apart whose work has become long while no round has opened."""
        run = self.run
        for member in run.live:
            if member.apart or member.counts_at_once or self._passes >= MOST_PASSES:
                continue
            standing = worth.measure(run, member)
            if standing.bases and not worth.ends_the_passes(run, member, standing):
                self._set_apart(member, standing)

    def _richer(self, now: float) -> list[Member]:
        """Mark the learners that are richer than the global model; return those that can upload."""
        run = self.run
        apart = [(member, member.apart) for member in run.live if member.apart]
        has_followers = any(
            not member.apart for member in run.in_state(TRAINING, PAUSED, FINISHING)
        )
        for member, standing in apart:
            is_rival = not (run.lineage.is_as_restored or worth.continues(run, member, standing))
            is_contested = has_followers and (run.lineage.has_grown or is_rival)
            standing.is_richer = not member.must_reload and worth.is_richer(
                run, member, standing, run.lineage.worth, is_contested
            )
        return [
            member
            for member, standing in apart
            if standing.is_richer and member.state != PAUSED and not member.released
            if now >= standing.rests_until_s
        ]

    def _models(self, *states: str) -> list[tuple[Member, Standing]]:
        """Return the models of the learners in these states."""
        members = [m for m in self.run.in_state(*states) if not (m.must_reload or m.released)]
        models = [(member, member.apart or worth.measure(self.run, member)) for member in members]
        return [(member, standing) for member, standing in models if standing.bases]

    # ------------------------------------------------------------------ messages and merges

    def part_came(self, member: Member, header: SnapshotPart, payload: Any, now: float) -> None:
        """Take a part of a snapshot."""
        member.account.saw(header.odometer)
        if self.current is not None:
            self.current.take(member, Contribution(header, payload), now)

    def download_came(self, member: Member, now: float) -> None:
        """Note that a fragment has reached a learner."""
        if source := self.current and self.current.source_of(member):
            source.heard_s = self.run.recovery.moved_s = now

    def installed(self, member: Member, message: Installed, _: Any, now: float) -> None:
        """Take the model that a learner has installed. It follows again, unless that is old."""
        run = self.run
        before = member.apart
        is_sound = len(message.versions) == len(message.contents) == len(run.versions)
        if message.order <= member.installed or not is_sound:
            return
        member.installed = message.order
        self._results.installed(member, message)
        if before is None or before.order == message.order:
            member.apart = None
            if source := self._last and self._last.source_of(member):
                source.owes_install = False
            self._progress.count_on_from_here(member)
            if self.current and self.current.is_committed:
                if (source := self.current.source_of(member)) and not source.is_given_up:
                    source.is_done = True
            elif message.kept_tokens:
                standing = worth.measure(run, member)
                is_enough = self._passes >= MOST_PASSES and worth.is_near(run, member, standing)
                if not (is_enough or worth.follows(run, member, standing)):
                    self._set_apart(member, standing)
        else:  # a newer order has overtaken this one
            member.apart = worth.measure(run, member)
            member.apart.order = before.order

    def merged(self, merge: Merge, result: MergeResult, now: float) -> None:
        """Take the result of any merge."""
        run = self.run
        if not merge.reanchor:
            self._results.merged(merge, result, now)
            self._passes = 0
            self._last = None
            for member, standing in self._models(PAUSED):
                if not member.apart and not worth.is_near(run, member, standing):
                    self._set_apart(member, standing)
            return
        assert self.current is not None
        run.recovery.moved_s = now
        if merge.is_trial:
            self.current.judged(merge, result, now)
            return
        self._results.merged(merge, result, now)
        self.current.merges_out -= 1
        if not self.current.merges_out:
            self.current.await_installs(now)
            self._last = self.current
            self._checkpoints.request()
            self._enter(RETURNING)

    # ------------------------------------------------------------------ the phases

    @property
    def _is_committing(self) -> bool:
        current = self.current
        return current is not None and current.is_committed and current.merges_out > 0

    def _enter(self, phase: str) -> None:
        run = self.run
        before = run.recovery.phase
        run.recovery.phase = phase
        if before == MERGING:
            run.recovery.step_before = run.recovery.furthest = run.progress
        elif phase == MERGING:
            self._follow_weights()
            self._progress.count_on_from_here(*run.live)
            run.shortfalls.went_on()

    def review(self, now: float) -> None:
        """Take the next steps after an event."""
        run = self.run
        state = run.recovery
        if not run.initialized:
            if run.start.weights_from and run.layout:
                self._richer(now)
                self._follow_weights()
            return
        if state.phase == MERGING and not any(member.apart for member in run.live):
            return
        if state.phase == RETURNING and self.current and self.current.is_over(now):
            self.current = None
            self._check_followers()
            state.phase = GATHERING
        elif state.phase == COLLECTING and self.current:
            self._collect(self.current, now)
        if self.current is None:
            self._gather(now)
        if state.phase != MERGING:
            self._richer(now)
            self._follow_weights()
        self._serve()

    def _gather(self, now: float) -> None:
        """Begin a pass or ordinary rounds, once nobody is awaited."""
        run = self.run
        due = self._richer(now)
        if run.recovery.phase == MERGING:
            if not due:
                return
            self._enter(GATHERING)
        is_waiting = not self._passes and self._gathering.review(bool(due), now)
        if is_waiting or not self._schedule.start_if_due(now) or run.book.merging:
            return
        if not due:
            self._check_followers()
            due = self._richer(now)
        if not due:
            self._gathering.end()
            self._enter(MERGING)
        elif any(member.state in AT_HAND for member in due):
            self._rounds.cancel_all(now)
            self._passes += 1
            self._last = None
            self.current = Pass(run, self._rounds, self._intake, now)
            self._enter(COLLECTING)
            self._collect(self.current, now)
        else:  # it has joined, and its first step may never come
            for member in due:
                if member.apart and now >= member.joined_s + run.config.timeouts.round:
                    member.apart.rests_until_s = now + run.config.timeouts.round

    def _collect(self, current: Pass, now: float) -> None:
        run = self.run
        if current.merges_out:
            return
        if not current.is_judged:
            self._add_sources(current, now)
            current.ask(now)
            if not current.is_over(now):
                return
        if not current.choose():
            self._replacement.cancel()
            self.abandon()
            for source in current.sources.values():  # or the same pass would begin again at once
                if (standing := source.member.apart) and source.frozen:
                    standing.rests_until_s = now + run.config.timeouts.round
        elif not current.is_judged:
            current.judge()
        elif not current.replaces_merged_work or self._replacement.is_kept(current, now):
            for member in run.live:
                standing = member.apart or worth.measure(run, member)
                standing.order = 0
                standing.to_hand_in = set()
                member.apart = standing
                self._rounds.offers.set_apart(member)
            run.shortfalls.commits([source.frozen for source in current.done if source.frozen])
            current.commit(now)

    def _add_sources(self, current: Pass, now: float) -> None:
        """Freeze the richest model at hand and those that go with it, also if they come late."""
        models = [
            (member, standing)
            for member, standing in self._models(*AT_HAND)
            if member.learner not in current.sources and now >= standing.rests_until_s
            if standing.is_richer or worth.is_whole(self.run, member, standing)
        ]
        if not models:
            return
        known = [source.member for source in current.sources.values() if not source.is_given_up]
        models += [
            (member, member.apart) for member in known if member.apart and member.apart.bases
        ]
        for member, standing in worth.companions(self.run, models):
            if member.learner not in current.sources:
                standing.order = 0
                standing.to_hand_in = set()
                member.apart = standing
                self._rounds.offers.set_apart(member)
                current.add(member, self._next_order(), now)

    def abandon(self) -> None:
        """End the pass under way, unless its trial or its commit is."""
        current = self.current
        if current is not None and not (current.merges_out or current.is_committed):
            current.abandon()
            self.current = None
            self._passes = 0
            self.run.recovery.phase = GATHERING

    def _serve(self) -> None:
        """Begin to send the global model to the learners that are to install it."""
        run = self.run
        phase = run.recovery.phase
        if self._is_committing:
            return
        for member in run.live:
            standing = member.apart
            if standing is None or standing.order:
                continue
            source = self.current and self.current.source_of(member)
            is_kept = source and source.owes_install and not source.is_given_up
            if standing.bases and not is_kept and not member.must_reload:
                may_be_source = phase == COLLECTING or (
                    phase == GATHERING and not worth.repeats_steps(run, member, standing)
                )
                if standing.is_richer or may_be_source:
                    continue
                if self._hands_in(member, standing):
                    continue
                run.shortfalls.overwrites(member, standing)
            standing.order = self._next_order()
            standing.unsent = set(range(len(run.versions)))
            standing.last = None
            for fragment in range(len(run.versions)):
                self._rounds.downloads.require(member, fragment)

    def _next_order(self) -> int:
        self._last_order += 1
        return self._last_order

    def _hands_in(self, member: Member, standing: Standing) -> bool:
        """Return whether ordinary rounds are still to take the learner's own work."""
        run = self.run
        others_merge = any(not peer.apart for peer in run.training) and self._progress.end is None
        if not others_merge or member.state in (PAUSED, FINISHING) or not any(standing.own):
            standing.to_hand_in = set()
        is_asked = any(round_.involves(member.learner) for round_ in run.book.all())
        return bool(standing.to_hand_in) or is_asked

    def _follow_weights(self) -> None:
        """Put the run at the step of the richest model that may yet be the global one."""
        run = self.run
        step = worth.global_step(run)
        is_merging = run.recovery.phase == MERGING
        models = [
            (member, standing)
            for member, standing in self._models(*AT_HAND, PAUSED, JOINING)
            if not (is_merging and member.apart)
            if self._is_source(member)
            or (standing.worth >= run.lineage.worth and (standing.is_richer or not member.apart))
        ]
        for member, standing in worth.companions(run, models) if models else ():
            held = worth.step_of(run, member, standing)
            near = worth.limit(run, member) if member.finals else worth.round_steps(run)
            position = member.pace.position
            step = max(step, position if abs(position - held) <= near else held)
        self._progress.follow(step)

    def _is_source(self, member: Member) -> bool:
        source = self.current and self.current.source_of(member)
        return bool(source and not source.is_given_up)

    def deadlines(self) -> list[float]:
        """Return when `review` has something to do."""
        if self.run.recovery.phase == MERGING:
            return []
        times = self._gathering.deadlines() + self._replacement.deadlines()
        return times + (self.current.deadlines() if self.current else [])
