"""The parts of `RunState`, one for each subject that has no class of its own elsewhere.

They decide nothing. Each knows which of its values a checkpoint keeps. The others are of one start
of the syncer, and begin anew with the next.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import asdict, dataclass, field
from typing import Any

from dd_lightning.protocol.accounts import Account, PastLives, ledger_rows
from dd_lightning.protocol.messages import Contents, RoundKey

MOST_SAID = 256  # warnings, and notes, that the status shows; the tape has all
MERGING = "merging"
GATHERING = "gathering"
COLLECTING = "collecting"
RETURNING = "returning"


@dataclass(slots=True)
class FirstWeights:
    """Version 0, while a learner hands it in."""

    missing: set[int] = field(default_factory=set)  # fragments
    learner: str | None = None
    heard_s: float = 0.0  # when it was asked, or last handed in a fragment


@dataclass(slots=True)
class Fragments:
    """What is known of each fragment, besides its newest version."""

    made_by: list[RoundKey] = field(default_factory=list)  # the round that made that version
    contains: list[dict[str, int]] = field(default_factory=list)  # each learner's newest step in it
    kept_from: list[int] = field(default_factory=list)  # the oldest version that is kept

    def begin(self, count: int, epoch: int) -> None:
        """Begin with so many fragments, which this start has not merged yet."""
        self.made_by = [(epoch, 0)] * count
        self.contains = [{} for _ in range(count)]
        self.kept_from = [0] * count

    def state(self) -> dict[str, Any]:
        return {"contains": [dict(sorted(steps.items())) for steps in self.contains]}

    def restore(self, state: Mapping[str, Any]) -> None:
        self.contains = [dict(steps) for steps in state["contains"]]


@dataclass(slots=True)
class Arrivals:
    """Who has joined the run, by learner id."""

    sessions: dict[str, tuple[str, int]] = field(default_factory=dict)  # to learner and generation
    # Replaced learners stand in the order of their replacement, on which `forgetting.py` relies.
    generations: dict[str, int] = field(default_factory=dict)
    forgotten_generation: int = 0  # new ids begin above it, since a forgotten one may recur
    joins: dict[str, int] = field(default_factory=dict)
    slots: dict[str, int] = field(default_factory=dict)  # of the data
    first_join_s: float = math.inf  # when a learner first reached this start of the syncer
    ever_joined: bool = False  # in this start

    def state(self) -> dict[str, Any]:
        return {
            "generations": dict(self.generations),
            "forgotten_generation": self.forgotten_generation,
            "joins": dict(self.joins),
            "slots": dict(self.slots),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self.generations = dict(state["generations"])
        self.forgotten_generation = state["forgotten_generation"]
        self.joins.update(state["joins"])  # in place, since `by_learner` knows this table
        self.slots = dict(state["slots"])


@dataclass(slots=True)
class Exits:
    """Who has left the run, and how near its end is."""

    lost_at: dict[str, float] = field(default_factory=dict)  # when a generation ended unplanned
    revoked: set[str] = field(default_factory=set)  # learners that the operator has declared gone
    revoked_s: float = -math.inf  # when a learner's key was last revoked
    finished: set[str] = field(default_factory=set)
    is_plan_done: bool = False  # by some learner: it has finished, and not stopped early
    is_at_its_end: bool = False  # the lost have no steps left either, since they follow the run
    rests_since_s: float | None = None  # all have left, and more may come
    begins_anew: set[str] = field(default_factory=set)  # had finished, and may train once more

    def state(self, handed_in: set[str]) -> dict[str, Any]:
        """Learners that have `handed_in` all their work count as finished."""
        return {"finished": sorted(self.finished | handed_in), "plan_done": self.is_plan_done}

    def restore(self, state: Mapping[str, Any]) -> None:
        self.finished = set(state["finished"])
        self.is_plan_done = bool(self.finished) and state["plan_done"]


@dataclass(slots=True)
class Tokens:
    """What became of the learners' tokens, and which ones absent learners have not trained."""

    accounts: dict[str, Account] = field(default_factory=dict)  # by incarnation
    past: dict[str, PastLives] = field(default_factory=dict)  # the sums of closed ones, by learner
    forgone: float = 0.0  # that absent learners would have trained in the steps so far
    missed_steps: dict[str, int] = field(default_factory=dict)  # by planned ones of unknown size

    def ledger(self, learner: str, fragments: int) -> list[dict[str, int]]:
        """Return the learner's tokens by fragment, summed over its incarnations."""
        own = [account for account in self.accounts.values() if account.learner == learner]
        past = [self.past[learner]] if learner in self.past else []
        return ledger_rows([*own, *past], fragments)

    def fold(self, account: Account) -> None:
        """Add the closed account of a process that another has followed to its learner's sum."""
        zeros = [0] * account.fragments
        past = self.past.setdefault(account.learner, PastLives(list(zeros), list(zeros)))
        past.add(account)
        del self.accounts[account.incarnation]

    def state(self) -> dict[str, Any]:
        return {
            "accounts": [account.state() for account in self.accounts.values()],
            "past": {learner: asdict(past) for learner, past in self.past.items()},
            "forgone_tokens": self.forgone,
            "missed_steps": dict(self.missed_steps),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        accounts = [Account.restore(row) for row in state["accounts"]]
        self.accounts = {account.incarnation: account for account in accounts}
        past = deepcopy(state["past"])
        self.past = {learner: PastLives(**row) for learner, row in past.items()}
        self.forgone = state["forgone_tokens"]
        self.missed_steps = dict(state["missed_steps"])


@dataclass(slots=True)
class History:
    """The run's earlier starts and its rollbacks. An *epoch* is the number of a start."""

    resumed: bool = False  # an earlier epoch of the run has been
    was_stopped: bool = False  # at the checkpoint; so no learner has trained on
    restored_epoch: int = 0  # in which the checkpoint was written
    restored_training: int | None = None  # learners that trained at the checkpoint
    lineage_epoch: int = 0  # last restore from a cut: what learners did before it may be undone
    rollbacks: int = 0
    rolled_back_to: Contents | None = None  # by the last of them
    rollback_epoch: int = 0  # the first after the last of them
    learners_epoch: int = 0  # a learner's, which this one is not above: start again above it

    def state(self) -> dict[str, Any]:
        return {
            "rolled_back_to": self.rolled_back_to and list(self.rolled_back_to),
            "lineage_epoch": self.lineage_epoch,
            "rollbacks": self.rollbacks,
            "rollback_epoch": self.rollback_epoch,
        }

    def restore(self, state: Mapping[str, Any], epoch: int, contents: Contents) -> None:
        """Go on in this epoch from a checkpoint whose richest fragment has these contents."""
        self.was_stopped = state["stopped"]
        self.restored_epoch = state.get("records_epoch", state["epoch"])
        self.restored_training = max(1, state["training"])
        self.lineage_epoch = state["lineage_epoch"]
        self.rollbacks = state["rollbacks"]
        self.rollback_epoch = state["rollback_epoch"]
        if state.get("is_rollback"):  # it undoes what was trained before it, and not what since
            self.lineage_epoch = self.rollback_epoch = min(epoch, state["epoch"] + 1)
            self.rolled_back_to = contents
        elif state["rolled_back_to"]:
            self.rolled_back_to = Contents(*state["rolled_back_to"])


@dataclass(slots=True)
class RecoveryState:
    """What the rest of the core needs to know of a recovery (`recovery/phases.py`)."""

    phase: str = MERGING
    awaited: list[str] = field(default_factory=list)  # the learners for whom the gathering waits
    may_wait: bool = True  # False once an operator wants the run saved with those who are back
    moved_s: float = 0.0  # when a pass last made progress
    step_before: int = 0  # of the run, when ordinary rounds ceased
    furthest: int = 0  # the highest step at which it has been since

    @property
    def is_under_way(self) -> bool:
        """Whether ordinary rounds wait."""
        return self.phase != MERGING


@dataclass(slots=True)
class Notices:
    """What the status shows to operators."""

    problems: set[str] = field(default_factory=set)  # keys of warnings that last and need somebody
    warned: dict[str, str] = field(default_factory=dict)  # by key, in the order they were said
    withdrawn: deque[str] = field(default_factory=lambda: deque(maxlen=MOST_SAID))  # keys
    notes: list[str] = field(default_factory=list)
    refusals: int = 0
    fenced: int = 0  # messages of ended generations, or of none

    def note(self, text: str) -> None:
        self.notes.append(text)
        del self.notes[:-MOST_SAID]

    def warn(self, key: str, text: str) -> bool:
        """Keep a warning, and return whether it is news. One that was withdrawn is not."""
        if key in self.warned:
            return False
        self.warned[key] = text
        passing = [other for other in self.warned if other not in self.problems]
        for old in passing[:-MOST_SAID]:
            del self.warned[old]
        return key not in self.withdrawn

    def withdraw(self, key: str) -> None:
        if self.warned.pop(key, None) is not None and key not in self.withdrawn:
            self.withdrawn.append(key)
