"""Reads the faults of a chaos plan from the event log, and tells for a report what followed each.

An example is "12.0 s: kill, learner 1: dead (closed) +0.1 s, joined (state: peer) +4.2 s".
"""

from __future__ import annotations

import builtins
from collections import defaultdict
from typing import NamedTuple

from dd_lightning.records.follower import savable
from dd_lightning.records.tape import Event, Observer

SYNCER = "syncer"
# Who injects a fault and the syncer, who writes the tape, have clocks of their own: what followed a
# fault may seem to be a little older.
SKEW_S = 0.25
# The kinds of *signs*, which are the events that can follow a fault. For the syncer, JOINED is its
# restart, and STEPPED is its first merge after that.
DEAD, JOINED, STEPPED = range(3)
MOST_SIGNS = 256  # of a learner. They are kept because faults reach the tape only at a run's end.


class Fault(NamedTuple):
    """A planned fault."""

    kind: str
    target: str  # id of a learner, or "syncer"
    at_s: float | None  # None: it did not happen
    text: str  # what happened, and what followed


def describe_fault(event: Event) -> str:
    """`kill, learner 1`; where the fault did not happen also what was planned, and why not."""
    target = event["target"]
    whom = target if target.startswith(SYNCER) else f"learner {target}"
    text = f"{event.get('action') or event['kind']}, {whom}"
    if event["fired"] is not None:
        return text
    planned = ", ".join(f"{name} {value}" for name, value in event["planned"].items())
    return f"{text}: planned ({planned}), did not fire: {event['why']}"


@savable
class Faults(Observer):
    """Finds what followed each fault: dead, joined again, first step, in seconds after it."""

    def __init__(self) -> None:
        self.num_fired = 0
        self.restarts: list[float] = []  # of the syncer
        self._planned: list[Event] = []
        # by target: when, which of the three, in words
        self._signs = defaultdict[str, list[tuple[float, int, str]]](list)
        self._dropped_s = float("-inf")  # time of the newest sign that is no longer kept
        self._starts = 0
        self.rollbacks: list[float] = []
        self._rolls_back = False  # the next start of the syncer belongs to a rollback

    def list(self) -> builtins.list[Fault]:
        """All faults by their time; those that did not happen are last."""
        found = []
        for event in self._planned:
            at_s = None
            text = describe_fault(event)
            if event["fired"] is not None:
                at_s = event["t_s"]
                followed = ", ".join(self._followed(event["target"], at_s)) or "nobody was lost"
                text = f"{at_s:.1f} s: {text}: {followed}"
            found.append(Fault(event.get("action") or event["kind"], event["target"], at_s, text))
        return sorted(found, key=lambda fault: (fault.at_s is None, fault.at_s or 0.0))

    def happened(self) -> builtins.list[Fault]:
        """Those that did, by their time."""
        return [fault for fault in self.list() if fault.at_s is not None]

    def _followed(self, target: str, at_s: float) -> builtins.list[str]:
        """The first sign of each kind until the target's next fault."""
        # The loss of a further syncer ends the start of the first.
        target = SYNCER if target.startswith(SYNCER) else target
        signs = self._signs.get(target, [])
        is_before_signs = not signs or at_s - SKEW_S < signs[0][0]
        if target != SYNCER and is_before_signs and at_s - SKEW_S <= self._dropped_s:
            return ["what followed is in the event log"]
        others = (
            planned["t_s"]
            for planned in self._planned
            if planned["fired"] is not None
            and planned["target"] == target
            and planned["t_s"] > at_s
        )
        until_s = min(others, default=float("inf"))
        found: dict[int, str] = {}
        for sign_s, kind, text in signs:
            # a step before it has joined is an old one
            if at_s - SKEW_S <= sign_s < until_s and (kind != STEPPED or JOINED in found):
                found.setdefault(kind, f"{text} +{max(0.0, sign_s - at_s):.1f} s")
        return list(found.values())

    def on_fault(self, event: Event) -> None:
        self._planned.append(event)
        if event["fired"] is not None:
            self.num_fired += 1

    def on_syncer_start(self, event: Event) -> None:
        self._starts += 1
        if self._starts > 1:
            if not self._rolls_back:
                self.restarts.append(event["t_s"])
            self._rolls_back = False
            text = f"restarted (start {event['epoch']})"
            self._signs[SYNCER].append((event["t_s"], JOINED, text))

    def on_rollback(self, event: Event) -> None:
        if not event.get("is_branch"):
            self.rollbacks.append(event["t_s"])
        self._rolls_back = True

    def on_rewind(self, event: Event) -> None:
        self.rollbacks.append(event["t_s"])

    def on_merge(self, event: Event) -> None:
        signs = self._signs[SYNCER]
        if signs and signs[-1][1] == JOINED:
            signs.append((event["t_s"], STEPPED, "first merge"))

    def on_dead(self, event: Event) -> None:
        self._add(event, DEAD, f"dead ({event['cause']})")

    def on_leave(self, event: Event) -> None:
        if event["cause"] != "finished":
            self._add(event, DEAD, f"left ({event['cause']})")

    def on_join(self, event: Event) -> None:
        state = "lived on" if event["continues"] else f"state: {event['state_from']}"
        self._add(event, JOINED, f"joined ({state})")

    def on_state(self, event: Event) -> None:
        if event["state"] == "training":
            self._add(event, STEPPED, "first step")

    def on_forgotten(self, event: Event) -> None:
        self._signs.pop(event["learner"], None)
        self._dropped_s = event["t_s"]

    def _add(self, event: Event, kind: int, text: str) -> None:
        signs = self._signs[event["learner"]]
        signs.append((event["t_s"], kind, text))
        if len(signs) > MOST_SIGNS:
            self._dropped_s = max(self._dropped_s, signs.pop(0)[0])
