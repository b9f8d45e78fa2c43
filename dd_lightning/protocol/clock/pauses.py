"""Measures the pauses that all learners take, so that nobody's schedule skips steps for them.

Equal learners validate, save and load at different moments. Whoever pauses falls behind, and
catches up when the others pause. If each skipped what it had missed, all would lose steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dd_lightning.protocol.clock.sizes import reached_by_most, size_of
from dd_lightning.protocol.members import PAUSED, TRAINING, Member
from dd_lightning.protocol.run_state import RunState

PAUSES_APART = 2  # a learner may have saved and validated, while another has done neither yet
MOST_LEEWAY = 0.2  # of the schedule, so that the learners' rates stay alike


@dataclass(slots=True)
class History:
    """What this start of the syncer has seen of one learner, over all its generations."""

    steps: int = 0
    longest_s: float = 0.0  # between two steps, beyond the usual time of a step
    longest_after: int = 0  # the steps before that pause


class Pauses:
    """Tells how far pauses alone may take a learner from the run's step.

    Attributes:
        shared_s: the longest pause that most learners have taken.
        expected_s: the same, but with the pause that a younger learner has yet to come to.
    """

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.shared_s = 0.0
        self.expected_s = 0.0
        self._histories: dict[str, History] = run.by_learner({})

    def stepped(self, member: Member, steps: int, now: float) -> None:
        """Take a report of so many new steps."""
        history = self._histories.setdefault(member.learner, History())
        pause_s = _pause_s(member, steps, now)
        if pause_s > history.longest_s:
            history.longest_s = pause_s
            history.longest_after = history.steps
        history.steps += steps
        member.pace.stepped_s = now

    def measure(self, slack: int, now: float) -> None:
        """Bring both attributes up to date. Learners `slack` steps apart count as equally old."""
        members = [
            member
            for member in self.run.members.values()
            if member.state in (TRAINING, PAUSED) and member.pace.step_s
            if member.learner in self._histories
        ]
        if len(members) < 2:
            return
        seen = {member.learner: self._with_present_pause(member, now) for member in members}
        longest = max(seen.values(), key=lambda history: history.longest_s)
        taken = {name: history.longest_s for name, history in seen.items()}
        # A loop pauses by its own count of steps, which is lower in a learner that came later.
        to_come = {
            name: longest.longest_s
            for name, history in seen.items()
            if history.steps <= longest.longest_after + slack
        }
        self.shared_s = _of_most(members, taken)
        self.expected_s = _of_most(members, taken | to_come)

    def _with_present_pause(self, member: Member, now: float) -> History:
        history = self._histories[member.learner]
        pause_s = _pause_s(member, 1, now)
        if pause_s > history.longest_s:
            return History(history.steps, pause_s, history.steps)
        return history

    def leeway(self, member: Member) -> int:
        """Return by how many steps pauses may put this learner behind the run, or ahead of it."""
        return self._steps(member, self.expected_s)

    def wait_s(self, member: Member) -> float:
        """Return how long the learner may need to catch up at the end, with its own pauses."""
        lag = self._steps(member, self.shared_s)
        return lag * self.run.step_s + PAUSES_APART * self.shared_s if lag else 0.0

    def _steps(self, member: Member, pause_s: float) -> int:
        run = self.run
        # A learner that was told another pace has proved slower or faster than the run.
        is_equal = member.pace.sent_pace == 1 and run.config.budget_tokens is None
        if not (is_equal and run.step_s):
            return 0
        most = MOST_LEEWAY * (member.join.max_steps or 0)
        return int(min(PAUSES_APART * pause_s / run.step_s, most))


def _pause_s(member: Member, steps: int, now: float) -> float:
    """Return the time since the learner's last step, less what so many steps usually take."""
    pace = member.pace
    if pace.stepped_s is None or not pace.step_s:
        return 0.0
    return now - pace.stepped_s - steps * pace.step_s


def _of_most(members: Sequence[Member], pauses_s: dict[str, float]) -> float:
    """Return a pause that is no longer than those of the learners with most of the tokens."""
    return -reached_by_most(map(size_of, members), lambda size: -pauses_s[size.learner])
