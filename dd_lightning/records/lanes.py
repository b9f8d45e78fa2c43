"""The lanes of a report's timeline: when each learner trained, paused or was away."""

from __future__ import annotations

import copy
from collections import defaultdict
from itertools import pairwise
from typing import Any, NamedTuple

from dd_lightning.records.bounded import (
    MOST_OWN_ROWS,
    Clock,
    retimed_each,
)
from dd_lightning.records.follower import savable
from dd_lightning.records.tape import Event, Observer, finite

STEPPING = "stepping"
PAUSED = "paused"
HANDING_IN = "last upload"
AWAY = "away"
SHOWN_AS = {"training": STEPPING, "paused": PAUSED, "finishing": HANDING_IN, "lost": AWAY}


class Span(NamedTuple):
    """A time that a learner spent in one way."""

    began_s: float
    ended_s: float
    state: str


def _numbers_first(lane: tuple[str, Any]) -> tuple[float, str]:
    return int(lane[0]) if lane[0].isdecimal() else float("inf"), lane[0]


@savable
class Lanes(Observer):
    """Follows the state of every learner."""

    def __init__(self) -> None:
        self.first_step_s: float | None = None  # of any learner
        # By learner: since when it was in which state. Nothing is drawn for None.
        self._states: dict[str, list[tuple[float, str | None]]] = defaultdict(list)

    def spans(self, end_s: float) -> dict[str, list[Span]]:
        """Return the spans of each learner. The last one lasts until `end_s`."""
        return {
            learner: [
                Span(since_s, max(since_s, until_s), state)
                for (since_s, state), (until_s, _) in pairwise([*states, (end_s, None)])
                if state is not None
            ]
            for learner, states in sorted(self._states.items(), key=_numbers_first)
        }

    def with_clock(self, clock: Clock) -> Lanes:
        """Return a copy whose times follow another clock."""
        moved = copy.copy(self)
        moved._states = retimed_each(self._states, clock)
        moved.first_step_s = self.first_step_s and clock(self.first_step_s)
        return moved

    def close(self, at_s: float) -> None:
        """End the present span of every learner."""
        for learner in self._states:
            self._enter(learner, at_s, None)

    def on_join(self, event: Event) -> None:
        self._states.setdefault(event["learner"], [])  # It has a lane even without a step.

    def on_state(self, event: Event) -> None:
        state = SHOWN_AS.get(event["state"])
        states = self._states[event["learner"]]
        since_s, present = states[-1] if states else (0.0, None)
        if present == AWAY and state is None:
            return  # A learner that was lost is away until its next step.
        at_s = event["t_s"]
        began_s = finite(event.get("first_step_started_s"))
        # A learner reports its first step when that has ended. After a pause, that start is stale.
        if state == STEPPING and began_s is not None and began_s >= since_s:
            at_s = began_s
        self._enter(event["learner"], at_s, state)

    def on_dead(self, event: Event) -> None:
        self._enter(event["learner"], event["t_s"], AWAY)

    def on_leave(self, event: Event) -> None:
        self._enter(event["learner"], event["t_s"], None)

    def on_forgotten(self, event: Event) -> None:
        self._states.pop(event["learner"], None)

    def _enter(self, learner: str, at_s: float, state: str | None) -> None:
        states = self._states[learner]
        if not states or states[-1][1] != state:
            states.append((at_s, state))
        if state == STEPPING and (self.first_step_s is None or at_s < self.first_step_s):
            self.first_step_s = at_s
        if len(states) > MOST_OWN_ROWS:  # The shortest span is too thin to be drawn anyway.
            index = min(range(1, len(states) - 1), key=lambda i: states[i + 1][0] - states[i][0])
            del states[index]
            if states[index][1] == states[index - 1][1]:
                del states[index]
