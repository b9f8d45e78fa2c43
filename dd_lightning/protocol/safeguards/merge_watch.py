"""A learner's own watch on whether its work is merged: when to warn, and when to dial again.

A learner never waits for its syncer, so nothing else in its log would show that it trains alone.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from dd_lightning.protocol.learner_link import ATTACHED, ENDED, LearnerLink
from dd_lightning.protocol.messages import Message, Pong, Verdict

LONGEST_PAUSE = 16  # between two alarms, in units of `timeouts.round`
SAME_REASON_S = 60.0  # between two warnings of the same refusal
MOST_REASONS = 16  # that are remembered


@dataclass(frozen=True, slots=True)
class Alarm:
    """A warning for the learner's log; with `redial`, the channel is to be replaced too."""

    text: str
    redial: bool = False


class MergeWatch:
    """Raises an alarm where the syncer says that it merges nothing of this learner, and where the
    learner has trained for `timeouts.round` without a syncer. While that lasts, the pauses between
    alarms double."""

    def __init__(self, link: LearnerLink) -> None:
        self._link = link
        self._stalled = ""  # the syncer's cause
        self._verdict_s = -math.inf  # when an upload was last known to have arrived
        self._attached: tuple[float, int] | None = None  # when it last was, and at which step
        self._alarm_s = -math.inf  # of the last alarm
        self._pause = 0  # rounds until the next
        self._refusals: dict[str, float] = {}  # when each was last told

    def heard(self, message: Message, now: float) -> None:
        """Take a message from the syncer."""
        if isinstance(message, Pong):
            self._stalled = message.stalled
        elif isinstance(message, Verdict):
            self._verdict_s = now

    def is_news(self, refusal: str, now: float) -> bool:
        """Return whether to warn of this refusal, which is False if it was warned of recently.

        Attempts to join follow each other every second.
        """
        if now < self._refusals.get(refusal, -math.inf) + SAME_REASON_S:
            return False
        if len(self._refusals) >= MOST_REASONS:
            self._refusals.clear()
        self._refusals[refusal] = now
        return True

    def check(self, now: float) -> Alarm | None:
        """Return the alarm that is due, if any."""
        link = self._link
        round_s = self._link.config.timeouts.round
        if link.phase == ATTACHED:
            self._attached = (now, link.held.step)
        else:
            self._stalled = ""
        alarm = self._alarm(now, round_s)
        quiet_s = now - self._alarm_s
        if alarm is None or quiet_s < self._pause * round_s:
            return None
        goes_on = quiet_s < (2 * self._pause + 1) * round_s
        self._alarm_s = now
        self._pause = min(2 * self._pause, LONGEST_PAUSE) if goes_on else 1
        return alarm

    def _alarm(self, now: float, round_s: float) -> Alarm | None:
        link = self._link
        if self._stalled:
            # A new channel cannot help where uploads arrive and are turned down.
            redial = now - self._verdict_s > round_s
            text = f"this learner trains, but the syncer merges none of its work: {self._stalled}"
            return Alarm(text + (". Dialling again" if redial else ""), redial)
        if self._attached is None or link.phase == ENDED:
            return None
        since_s, step = self._attached
        if now - since_s < round_s or link.held.step == step:
            return None
        return Alarm(
            f"this learner has trained {link.held.step - step} steps in {now - since_s:.0f} s "
            f"without its syncer at {link.address}, and keeps dialling: "
            f"{link.last_error or 'no answer'}"
        )
