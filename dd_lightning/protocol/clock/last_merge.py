"""The last merge of a run whose learners end together: one round of each fragment, with them all.

Without it the last learner to finish would be merged alone, and the final model would be its own.
"""

from __future__ import annotations

from dd_lightning.protocol.bandwidth.links import CLEAR_S
from dd_lightning.protocol.clock.progress import RunProgress
from dd_lightning.protocol.layout import first_transfer_s
from dd_lightning.protocol.members import FINISHING, JOINING, PAUSED, TRAINING, Member
from dd_lightning.protocol.room import is_small
from dd_lightning.protocol.rounds import PATIENCE
from dd_lightning.protocol.run_state import Round, RunState, SyncerPlugin


class LastMerge(SyncerPlugin):
    """Decides whom the last rounds wait for. `ending.py` asks for the work and opens them."""

    def __init__(self, run: RunState, progress: RunProgress) -> None:
        self.run = run
        self.progress = progress
        self._roster: set[str] | None = None  # its processes, once it has begun
        self._now = 0.0

    @property
    def is_due(self) -> bool:
        """Whether the run is at its end, and everybody who still trains is about to finish. No
        regular round opens then."""
        if self.progress.end is None:
            return False
        return all(map(self.progress.ends_soon, self.run.in_state(JOINING, TRAINING, PAUSED)))

    def waits(self, now: float) -> bool:
        """Return whether the last merge is due, but still waits for some learner's last step."""
        return self.is_due and self._roster is None and now < max(self._waits_until(), default=now)

    def _waits_until(self) -> list[float]:
        """Return a deadline for each learner that may still contribute, connected or not."""
        run = self.run
        timeouts = self.run.config.timeouts
        end = self.progress.end
        if end is None:
            return []
        busy = run.in_state(TRAINING, PAUSED)
        busy += [member for member in run.in_state(JOINING) if member.join.continues]
        times = [
            max(end.tell_s_of(member), member.stepped_s)
            + max(timeouts.round, PATIENCE * (member.steps.value or 0))
            for member in busy
        ]
        # a run of very few steps can end while some of its first learners load their weights
        first = [member for member in run.in_state(JOINING) if not member.start_step]
        times += [member.joined_s + timeouts.round for member in first]
        return times + [
            at_s + min(timeouts.rejoin, timeouts.lease) for at_s in run.exits.lost_at.values()
        ]

    def begin(self) -> None:
        """Make the finished learners the last merge's roster, when its first round opens."""
        if self._roster is None and self.is_due:
            self._roster = {member.join.incarnation for member in self.run.in_state(FINISHING)}

    def was_missed_by(self, member: Member) -> bool:
        """Return whether the last merge began without this learner."""
        return self._roster is not None and member.join.incarnation not in self._roster

    def goes_without(self, member: Member) -> bool:
        """Whether the learner's link is so thin that the last merge does not wait for it."""
        run = self.run
        links = self.run.links
        if run.config.algorithm.wait != "never" or not links.is_overloaded(member):
            return False
        if not (self.is_due or run.quiet(self._now)):
            return False
        members = [member for member in run.in_state(TRAINING, FINISHING) if not member.released]
        link = links.of(member)
        if link.full_s * len(run.versions) <= CLEAR_S:  # so short a wait is worth any work
            return False
        thin = [peer for peer in members if links.part(peer).takes_turns]
        has_every_turn = link.up.allowance.share == link.down.allowance.share == 1
        if 2 * len(thin) > len(members) and has_every_turn:
            return False  # most of the last work is worth a wait of less than H steps
        if not run.lineage.has_grown:  # it may hold the steps of a whole pass
            return False
        # a link that has brought nothing yet is not known to be faster
        return links.holds_up(member, [peer for peer in members if any(peer.account.merged)])

    def is_complete(self, now: float) -> bool:
        """Whether the global weights are the run's final ones."""
        run = self.run
        if not self.is_due or self.waits(now) or run.book.in_flight:
            return False
        return all(member.has_handed_in or member.released for member in run.in_state(FINISHING))

    def holds_back(self, round_: Round) -> bool:
        """Return whether a regular round must stay open for pending answers at the run's end.

        Otherwise some learners' last steps would be merged apart from the other learners'.
        """
        finishing = self.run.in_state(FINISHING)
        others_train_on = self.run.training and not self.is_due
        if round_.last or not finishing or others_train_on:
            return False
        if round_.unanswered and self.is_due:
            return True
        return any(
            self._owes(member, round_) and self._now < self._answer_s(member)
            for member in finishing
        )

    def _owes(self, member: Member, round_: Round) -> bool:
        final = member.finals.get(round_.fragment)
        if round_.involves(member.learner) or not member.account.pending(round_.fragment):
            return False
        if final is not None and final.done:
            return False
        if final is None or final.pull is None:
            has_left = is_small(self.run) or member.learner in round_.promised  # its pull
            return has_left and member.learner in round_.roster
        return final.pull.round == round_.number

    def _answer_s(self, member: Member) -> float:
        least_s = self.run.config.timeouts.pull_least
        if self.run.config.algorithm.wait == "overlap":  # unasked uploads have not been timed
            least_s = max(least_s, first_transfer_s(max(self.run.elements)))
        return member.handed_in_s + max(least_s, PATIENCE * (member.rho_s or 0.0))

    def after_event(self, now: float) -> None:
        """Note the time. If training goes on after all, reset the roster for a later last merge."""
        self._now = now
        if not self.is_due or self.run.recovery.is_under_way:
            self._roster = None

    def deadlines(self) -> list[float]:
        """Return the times at which the waits for learners' last steps and uploads end."""
        times = [self._answer_s(member) for member in self.run.in_state(FINISHING)]
        end = self.progress.end
        if end is not None:
            times += [end.tell_s, *map(end.tell_s_of, self.run.in_state(TRAINING, PAUSED))]
        return times + self._waits_until()
