"""The state of one learner's fragment at the syncer. `offers.py` decides when it changes.

The protocol page draws this state machine. No other module touches the two sets of `Member` in
which the states are stored.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any

from dd_lightning.protocol.members import Member


class State(Enum):
    FOLLOWING = auto()  # it gets every version, and a pull waits until it has applied the newest
    AS_HELD = auto()  # it gets every version, and its next pull takes whichever version it holds
    WITHHELD = auto()  # as AS_HELD, but it gets no version, which would overwrite its work


class Event(Enum):
    MISSED = auto()  # a version was made without its work
    EXCHANGED = auto()  # its upload was accepted, or it has applied a newer version
    EMPTIED = auto()  # it has finished, and has no work left for a merge
    RELEASED = auto()  # it has had its turn, or no merge can take its weights


TRANSITIONS = {  # any other event leaves the state as it is
    (State.FOLLOWING, Event.MISSED): State.WITHHELD,
    (State.AS_HELD, Event.MISSED): State.WITHHELD,
    (State.AS_HELD, Event.EXCHANGED): State.FOLLOWING,
    (State.AS_HELD, Event.RELEASED): State.FOLLOWING,
    (State.WITHHELD, Event.EMPTIED): State.AS_HELD,
    (State.WITHHELD, Event.RELEASED): State.FOLLOWING,
}


def state_of(member: Member, fragment: int) -> State:
    if fragment in member.withheld:
        return State.WITHHELD
    return State.AS_HELD if fragment in member.held_pull else State.FOLLOWING


def change(member: Member, fragment: int, event: Event) -> None:
    """Make the transition that this event causes, if there is one."""
    state = TRANSITIONS.get((state_of(member, fragment), event))
    if state is None:
        return
    if state is State.WITHHELD:
        member.withheld.add(fragment)
    else:
        member.withheld.discard(fragment)
    if state is State.FOLLOWING:
        member.held_pull.discard(fragment)
    else:
        member.held_pull.add(fragment)


def is_withheld(member: Member, fragment: int) -> bool:
    return fragment in member.withheld


def is_pulled_as_held(member: Member, fragment: int) -> bool:
    return fragment in member.held_pull


def withheld_from(member: Member) -> list[int]:
    return sorted(member.withheld)


def to_plain(member: Member) -> dict[str, list[int]]:
    """Return the states as a distributed checkpoint stores them."""
    return {"held_pull": sorted(member.held_pull), "withheld": sorted(member.withheld)}


def restore(member: Member, stored: Mapping[str, Any]) -> None:
    member.held_pull = set(stored["held_pull"])
    member.withheld = set(stored["withheld"])


def is_as_joined(member: Member, fragment: int) -> bool:
    """Whether the learner still trains on the version with which it has joined."""
    stated = member.join.versions
    return fragment < len(stated) and stated[fragment] == member.versions[fragment]
