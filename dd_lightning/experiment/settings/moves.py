"""When each learner is there, by the faults `join` and `leave`. All methods follow this."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.faults import JOIN, LEAVE, MOVES, Fault


@dataclass(frozen=True, slots=True)
class Move:
    """A learner joins or leaves. A `leave` with `seconds` is the `fault` of two moves."""

    at_s: float
    what: str
    fault: Fault

    @property
    def learner(self) -> str:
        return self.fault.target


def moves_of(faults: Iterable[Fault]) -> list[Move]:
    """Return the moves of these faults, the earliest first."""
    moves = []
    for fault in sorted(faults, key=lambda fault: fault.at_s or 0.0):
        if fault.kind in MOVES and fault.at_s is not None:
            moves.append(Move(fault.at_s, fault.kind, fault))
            if fault.lasts_s is not None:
                moves.append(Move(fault.at_s + fault.lasts_s, JOIN, fault))
    return sorted(moves, key=lambda move: (move.at_s, int(move.learner)))


def there_at_first(learners: Iterable[str], moves: Sequence[Move]) -> list[str]:
    """Return those of the planned learners whose first move is no join."""
    first_moves = {move.learner: move.what for move in reversed(moves)}
    return [learner for learner in learners if first_moves.get(learner) != JOIN]


def check_turns(learners: Iterable[str], moves: Sequence[Move]) -> None:
    """Raise SettingError unless each learner joins and leaves in turn."""
    there = set(there_at_first(learners, moves))
    for move in moves:
        if (move.what == LEAVE) != (move.learner in there):
            state = "there already" if move.what == JOIN else "not there"
            raise SettingError(
                f"learner {move.learner} is to {move.what} at {move.at_s:g} s, when it is {state}; "
                "allowed: joins and leaves in turn. A planned learner is there from the start, "
                "unless its first move is a join."
            )
        there ^= {move.learner}
