"""The learner's side of the run's clock. `progress.py` has the syncer's side."""

from __future__ import annotations

from dataclasses import dataclass

from dd_lightning.protocol.messages import Clock


@dataclass(slots=True)
class Follower:
    """A learner's position after each step, by the last `Clock`."""

    clock: Clock | None = None
    may_go_back: bool = False  # the session resets it once the schedule has moved
    was_sent_back: bool = False

    def take(self, clock: Clock) -> bool:
        """Follow this clock from now on. Returns False for one that a newer one has overtaken."""
        known = self.clock
        if known is not None and (clock.epoch, clock.number) <= (known.epoch, known.number):
            return False
        self.clock = clock
        self.may_go_back |= clock.back
        self.was_sent_back |= clock.back
        return True

    def position(self, step: int, before: int, max_steps: int | None) -> int:
        """Return the position after `step`, where the step before ended at position `before`."""
        clock = self.clock
        if clock is None:
            return before + 1
        position = int(clock.position + clock.pace * (step - clock.step))
        if max_steps is not None:
            # Reaching `max_steps` ends the loop, so overtime is spent one step before it.
            is_over = position >= max_steps + clock.overtime
            position = min(position, max_steps if is_over else max_steps - 1)
        return max(position, 0 if self.may_go_back else before)
