"""When a round opens.

The first waits until enough learners train. Each opens when the run's clock has reached its step,
no other round of its fragment is under way, not too many are in all, and the syncer has room.
"""

from __future__ import annotations

import math

from dd_lightning.algorithm.grace import in_flight_bound
from dd_lightning.protocol.bandwidth import participation
from dd_lightning.protocol.bandwidth.head_start import head_start_s
from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.members import (
    FINISHING,
    GONE,
    JOINING,
    PAUSED,
    TRAINING,
    Member,
    median_rho,
    median_step,
)
from dd_lightning.protocol.messages import Rejoin
from dd_lightning.protocol.room import is_small, needs_places_ahead
from dd_lightning.protocol.rounds import Rounds
from dd_lightning.protocol.run_state import RunState


class Schedule:
    """Opens the rounds of one epoch, but for the last ones (`ending.py`)."""

    def __init__(self, run: RunState, rounds: Rounds) -> None:
        self.run, self.rounds, self.room = run, rounds, rounds.room
        self.opened_s = -math.inf  # when the last round opened
        self.first_training_s: float | None = None
        self.epoch_began_s: float | None = None  # `now` counts from the run's first start
        self._had_finished = set(run.exits.finished)  # at the checkpoint: nobody waits for them
        self._were_revoked = set(run.exits.revoked)

    def open_due(self, now: float) -> None:
        """Open every round that may open now, in order."""
        if (
            "start" in self.run.notices.warned
            and len(self.run.training) >= self.run.config.min_learners
        ):
            self.run.end_problem("start")
        self._keep_places(now)
        self._give_way(now)
        while self._next_is_due(now):
            self.opened_s = now
            participation.plan(self.run, now)
            self.rounds.open(now, self._able + self._handing_in)
            self.run.book.hasten(self.run.links.stretch)
            self._keep_places(now)
            self._set_clocks()

    def _give_way(self, now: float) -> None:
        """Cancel the round that holds up the next one, if all on its roster still wait for their
        base, while a learner that has come since could answer."""
        run, book = self.run, self.run.book
        fragment = book.fragment_of(book.next_round)
        round_ = book.open.get(fragment)
        if (
            round_ is None
            or round_.received
            or not (run.links.adapts and book.due(run.clock.value))
        ):
            return
        ready = {
            member.learner
            for member in self._able
            if not participation.awaits_base(run, member, fragment)
            if not run.links.is_stale(member, fragment)
        }
        asked = [run.members[learner] for learner in round_.unanswered]
        are_behind = all(participation.awaits_base(run, member, fragment) for member in asked)
        if are_behind and ready.difference(round_.roster):
            for member in asked:
                self.rounds.strike(round_, member.learner, now)

    @property
    def _able(self) -> list[Member]:
        """The learners that train, without those who are apart or wait for a whole model."""
        following = (one for one in self.run.training if not one.apart)
        return [one for one in following if not one.reload or max(one.versions) != NOTHING_HELD]

    @property
    def _handing_in(self) -> list[Member]:
        """The learners that are apart, and whose own work the next round takes."""
        fragment = self.run.book.fragment_of(self.run.book.next_round)
        return [one for one in self.run.training if one.apart and fragment in one.apart.to_hand_in]

    def _set_clocks(self) -> None:
        """`wait: overlap`: once the schedule has moved on, learners would wait for each round long
        before it opens. They join again, and their welcome has the new schedule."""
        run = self.run
        if run.config.algorithm.wait == "overlap":
            for member in run.in_state(TRAINING, PAUSED):
                if member.offset != run.book.offset:
                    run.say(member.session, Rejoin(generation=member.generation))

    def _keep_places(self, now: float) -> None:
        """Send the pulls that waited for room; under `wait: overlap`, give away what is free."""
        run = self.run
        if not run.initialized or is_small(run) or run.recovery.is_under_way:
            return
        if not needs_places_ahead(run):
            for round_ in run.book.open.values():
                for learner in round_.lacking_room:
                    round_.unanswered[learner].placed_s = now
                    self.rounds.send_pull(round_, run.members[learner])
            return
        for member in run.in_state(JOINING, TRAINING, PAUSED):
            self.room.keep_places(member)
            for round_ in list(run.book.open.values()):
                if member.learner in round_.finals:  # its process before has taken the place
                    self.rounds.strike(round_, member.learner, now)
                elif member.learner in round_.unanswered.keys() - round_.promised.keys():
                    self.rounds.send_pull(round_, member)

    def start_if_due(self, now: float) -> bool:
        """Return whether the wait for the first learners of this start is over."""
        run = self.run
        if run.initialized and not run.started and self._may_start(now):
            run.started = True
            run.write_row("start", epoch=run.epoch, training=[m.learner for m in run.training])
        return run.started

    def _next_is_due(self, now: float) -> bool:
        run, book = self.run, self.run.book
        if run.recovery.is_under_way or not self.start_if_due(now):
            return False
        algorithm = run.config.algorithm
        book.skip_lag(run.clock.value, algorithm.overlap if algorithm.wait == "overlap" else 0)
        training, fragment = self._able, book.fragment_of(book.next_round)
        waits_for_quorum = algorithm.on_lost_quorum == "wait"
        return (
            bool(training)
            and book.due(run.clock.value)
            and not book.busy(fragment)
            and now >= self._links_are_free_s
            and book.in_flight < self.most_in_flight
            and not (waits_for_quorum and len(training) < run.config.quorum)
            and self._has_room()
        )

    @property
    def _links_are_free_s(self) -> float:
        """When enough links can carry the next round."""
        return self.opened_s + self.run.links.least_interval_s(self.run.training)

    def _has_room(self) -> bool:
        """Whether no open round still needs a place, and all who train could contribute to the next
        one now. Where places are kept ahead, the next may open before all have theirs."""
        book = self.run.book
        if is_small(self.run):
            return True
        if self.room.is_clogged:
            return False
        if any(one.lacking_room for one in book.open.values()):
            return False
        number, fragment = book.next_round, book.fragment_of(book.next_round)
        return needs_places_ahead(self.run) or all(
            self.room.has_place(member, number, self.rounds.lacks_base(member, fragment))
            for member in self._able
            if not self.run.links.part(member).bits
        )

    def _may_start(self, now: float) -> bool:
        """Whether the run's first round may open: enough learners train, or `timeouts.start` is
        over. In a resumed run: as many are back as trained at the checkpoint, or the time is up."""
        run = self.run
        for plugin in run.plugins:
            if (answer := plugin.may_start()) is not None:
                return answer
        recovers = run.recovery.is_under_way  # which ends only after the start
        training = run.training + [one for one in run.in_state(FINISHING) if one.apart or recovers]
        if training and self.first_training_s is None:
            self.first_training_s = now
        if run.history.restored_training is not None:
            back = {member.learner for member in run.live if member.state != JOINING}
            back |= {member.learner for member in run.in_state(GONE)} - self._had_finished
            back |= run.exits.revoked - self._were_revoked
            steps = max((member.step - member.join.step for member in run.training), default=0)
            if run.history.was_stopped and steps >= run.config.algorithm.sync_every:
                return True  # nobody holds newer weights, and a longer wait would make a long round
            return len(back) >= run.history.restored_training or now >= self._all_are_back_by(now)
        if len(training) >= run.config.min_learners:
            return True
        began_s = self.first_training_s
        if not training or began_s is None or now < began_s + run.config.timeouts.start:
            return False
        run.warn_once(
            "start",
            f"rounds start with {len(training)} of min_learners="
            f"{run.config.min_learners} learners after timeouts.start",
        )
        return True

    def _all_are_back_by(self, now: float) -> float:
        """Until when the first round of a resumed run waits for those who trained: what it merges
        replaces what they did meanwhile. The others need as long for a step as the first."""
        first_s = math.inf if self.first_training_s is None else self.first_training_s
        return max(self.reanchor_by(now), first_s + (median_step(self.run.training) or 0.0))

    @property
    def planned_learners(self) -> int:
        """How many are to come; more may."""
        return max(self.run.config.min_learners, self.run.config.learners or 0)

    def first_joins_by(self) -> float:
        """Until when planned learners may come for the first time, though all others have finished:
        a short run is over before a slow machine has joined. In the past if none is missing."""
        run = self.run
        began_s = self.epoch_began_s if self.first_training_s is None else self.first_training_s
        settled = len(run.arrivals.slots.keys() | run.exits.revoked)
        if began_s is None or settled >= self.planned_learners or run.has_met_budget:
            return -math.inf
        return began_s + run.config.timeouts.start

    def reanchor_by(self, now: float) -> float:
        """Until when a resumed epoch waits for those who trained; counted from its first event."""
        if self.epoch_began_s is None:
            self.epoch_began_s = now
        return self.epoch_began_s + self.run.config.timeouts.reanchor

    @property
    def most_in_flight(self) -> int:
        """How many rounds may be open or merging now (`algorithm.max_in_flight`)."""
        run = self.run
        configured = run.config.algorithm.max_in_flight
        fragments = len(run.versions)
        if isinstance(configured, int):
            return min(configured, fragments)
        if run.config.algorithm.wait == "overlap":
            return fragments  # no learner runs more than `overlap` steps ahead
        training = run.training
        merged = [member for member in training if not member.is_left_out] or training
        ordinary = [member for member in merged if not run.links.part(member).bits]
        transfers = sorted(member.transfer_s for member in ordinary)
        return in_flight_bound(
            median_rho(ordinary or merged),
            median_step(training),
            (run.grace.spent.value or 0.0) + head_start_s(run, training),
            transfers[len(transfers) // 2] if transfers else 0.0,
            min(1.0, run.links.stretch) * run.config.algorithm.sync_every,
            fragments,
        )

    def deadlines(self, now: float) -> list[float]:
        """When the first round stops waiting for learners, or the next one for their links."""
        run = self.run
        if not run.initialized or run.started:
            return [self._links_are_free_s]
        if run.history.restored_training is not None:
            return [self._all_are_back_by(now)]
        began_s = self.first_training_s
        return [] if began_s is None else [began_s + run.config.timeouts.start]
