"""Keeps the cost of a message independent of the number of learners.

Handling a message touches only its sender's record. A *review* then looks at all learners: it moves
the clocks, opens rounds and sends fragments. A small run is reviewed after every message. In a
large one that would cost the square of its size, so the messages of a short time share one review.
"""

from __future__ import annotations

import math

FEW_LEARNERS = 8  # up to so many, every message is followed by a review
REVIEWS_A_STEP = 16  # at most, in a larger run
LONGEST_PAUSE_S = 0.5  # between two reviews, however long a step takes


class Pacer:
    """Says when the next review may take place.

    Attributes:
        is_owed: whether a review was put off, and so has to follow at `next_s`.
    """

    def __init__(self) -> None:
        self.next_s = -math.inf
        self.is_owed = False

    @property
    def is_active(self) -> bool:
        """Whether the run is so large that messages share their reviews."""
        return self.next_s > -math.inf

    def puts_off(self) -> bool:
        """Ask for a review after a message, and return whether it is left to a later tick."""
        self.is_owed = self.is_active
        return self.is_owed

    def begins_review(self, now: float) -> bool:
        """Return whether a tick at this time reviews the run. Otherwise a later one has to."""
        self.is_owed = now < self.next_s
        return not self.is_owed

    def reviewed(self, now: float, learners: int, step_s: float, latest_s: float) -> None:
        """Record a review of so many live learners. The next one is possible by `latest_s`."""
        pause_s = min(step_s / REVIEWS_A_STEP, LONGEST_PAUSE_S)
        next_s = max(now, min(now + pause_s, latest_s))
        self.next_s = next_s if learners > FEW_LEARNERS else -math.inf
