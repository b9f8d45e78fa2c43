"""The run's one list of sites: who is expected, who is absent, and why.

A learner is expected if it is planned or has joined before. That lasts until it has finished,
another learner has taken its data slot, or the operator has revoked its key.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, Protocol

from dd_lightning.protocol.members import LOST, Member
from dd_lightning.protocol.recovery.shortfalls import RecoveringRun
from dd_lightning.protocol.run_parts import Arrivals, History, Notices, Tokens
from dd_lightning.protocol.sites.site_states import (
    CRASHED,
    LEFT,
    NOT_BACK,
    NOT_JOINED,
    QUEUED,
    REFUSED,
    REVOKED,
    STARTING,
    STOPPED,
    UNREACHABLE,
)

PHRASES = {
    NOT_JOINED: "has not joined yet",
    NOT_BACK: "has not come back since the resume",
    QUEUED: "is queued",
    STARTING: "is starting",
    CRASHED: "has crashed",
    REFUSED: "is refused",
    UNREACHABLE: "cannot be reached",
    LOST: "is lost",
    LEFT: "has left",
    REVOKED: "is no longer expected",
}
# What follows from a state says less than the state itself, and so does not replace it.
CONSEQUENCES = {CRASHED: (STARTING, UNREACHABLE), REFUSED: (CRASHED, UNREACHABLE)}
SIGNS_OF_LIFE = (QUEUED, STARTING, CRASHED, REFUSED)  # a site in such a state is not gone for good
REVOKE = "dd-lightning keys revoke --dir RUN/keys --learner"
REVIEW_EVERY_S = 1.0
NOTABLE_SHARE = 0.1  # of a run's steps or tokens; to miss less is routine


class Absence(NamedTuple):
    """Why a learner is absent. `state` is a key of `PHRASES`."""

    state: str
    reason: str = ""


class AttendedRun(RecoveringRun, Protocol):
    """What `Attendance` uses of the `RunState` that holds it."""

    tokens: Tokens
    arrivals: Arrivals
    history: History
    notices: Notices

    @property
    def is_done(self) -> bool: ...


class Attendance:
    """Keeps the reasons of absences over all starts of the syncer, and warns of unusual ones."""

    def __init__(self, run: AttendedRun) -> None:
        self.run = run
        self._absences: dict[str, Absence] = run.by_learner({})
        self._since_s: dict[str, float] = run.by_learner({})  # of absences that began in this start
        self._had_key: dict[str, None] = run.by_learner({})  # whom the allow-list has ever named
        self._crashed_at: dict[str, int] = run.by_learner({})  # steps of those still connected
        self._warned: set[str] = set()
        self._kills_left = Counter(run.config.planned_kills)
        self._due_s = 0.0

    # ------------------------------------------------------------------ the list

    def names(self) -> set[str]:
        """Return the planned and the known learners, as far as they have names."""
        run = self.run
        taken = set(run.arrivals.slots.values())
        # An old checkpoint may lack learners of which only the others have told.
        heard_of = {size.learner for size in run.sizes.largest if size.slot not in taken}
        added = self._had_key if run.config.planned else ()  # `add-site` makes a key
        reported = self._absences.keys() - run.arrivals.generations.keys()  # before they join
        return {*run.config.planned, *run.arrivals.slots, *heard_of, *added, *reported}

    def unnamed_slots(self) -> list[int]:
        """Return the data slots of planned learners whose names only their first join will tell."""
        run = self.run
        count = 0 if run.config.planned else run.config.learners or 0
        free = sorted(set(range(count)) - set(run.arrivals.slots.values()))
        return free[: max(0, count - len(self.names()))]

    def absent(self) -> dict[str, Absence]:
        """Return the learners of the list that are not connected, finished or stopped."""
        run = self.run
        present = {name for name, member in run.members.items() if member.live or member.released}
        names = self.names() - present - run.exits.finished
        return {name: self._absence(name) for name in sorted(names)}

    def _absence(self, name: str) -> Absence:
        run = self.run
        has_trained = name in run.arrivals.generations or run.sizes.share_of(name) is not None
        return self._absences.get(name, Absence(NOT_BACK if has_trained else NOT_JOINED))

    def is_added(self, name: str) -> bool:
        """Return whether the operator has given this learner a key beside the planned ones."""
        planned = self.run.config.planned
        return bool(planned) and name not in planned and name in self._had_key

    def _is_present(self, name: str) -> bool:
        return name in self.run.members and self.run.members[name].live

    # ------------------------------------------------------------------ what happens

    def joined(self, name: str, is_new_process: bool) -> None:
        """End a learner's absence. An unplanned crash is worth a warning, however short."""
        has_crashed = is_new_process and name in self.run.exits.lost_at
        if has_crashed and self._kills_left[name]:
            self._kills_left[name] -= 1
            if name not in self._warned:
                self.run.note(f"learner {name} is back")
        elif has_crashed and name not in self._warned:
            self._warn(name, f"learner {name} has crashed, and was started again. Look at its log")
        self._absences.pop(name, None)
        self._since_s.pop(name, None)
        self._crashed_at.pop(name, None)
        self.run.exits.revoked.discard(name)
        if name in self._warned:
            has_trained = self.run.members[name].generation > 1
            self._end_warning(name, f"learner {name} {'is back' if has_trained else 'has joined'}")

    def left(self, member: Member, cause: str, now: float) -> None:
        """Note the end of a generation, unless the site has already said more about it."""
        name = member.learner
        self._since_s[name] = now
        self._crashed_at.pop(name, None)
        if not member.released:
            state = LOST if member.state == LOST else LEFT
            self._absences.setdefault(name, Absence(state, cause.rstrip(": ")))

    def explain(self, name: str, state: str, reason: str = "") -> None:
        """Take the reason of an absence from a site, from the launcher, or from a refusal."""
        if state not in PHRASES or state == REVOKED or name in self.run.exits.revoked:
            return
        # Word of a crash may come before the connection closes, or before a new key is noticed.
        if state != CRASHED and (name not in self.names() or self._is_present(name)):
            return
        before = self._absence(name)
        if state in CONSEQUENCES.get(before.state, ()):
            return
        self._absences[name] = Absence(state, reason)
        if reason == STOPPED and before.reason != STOPPED:
            self._end_warning(name)
            self.run.note(f"learner {name} has left {STOPPED}")
        elif state == CRASHED:
            if name in self._warned and before.state != CRASHED:  # the warning lacked the cause
                self.run.note(f"learner {name} {PHRASES[state]} ({reason})")
            self._warn(name, self._describe(name, name in self._needed()))
        if self._is_present(name):
            self._crashed_at[name] = self.run.members[name].step

    def follow_keys(self, allowed: Collection[str], now: float) -> None:
        """Take the learners that the allow-list names now.

        A key need not bear its learner's name, so only a name that the list has lost is revoked.
        """
        run = self.run
        for name in set(allowed) - self._had_key.keys() - set(run.config.planned):
            self._since_s.setdefault(name, now)  # an added site is expected only from now on
        self._had_key |= dict.fromkeys([*run.config.planned, *allowed])
        names = self.names()
        for name in sorted(self._had_key.keys() - set(allowed)):
            if name not in names:
                del self._had_key[name]
            elif not self._is_present(name):
                self.revoke(name, now)
        for name in run.exits.revoked.intersection(allowed):
            run.exits.revoked.remove(name)
            self._absences[name] = Absence(NOT_JOINED, "it has a new key")
            self._since_s[name] = now
            run.sizes.recount()

    def revoke(self, name: str, now: float) -> None:
        """Stop expecting a learner: no merge, clock or end waits for it any more."""
        run = self.run
        if name in run.exits.revoked:
            return
        run.exits.revoked.add(name)
        run.exits.revoked_s = now
        run.exits.lost_at.pop(name, None)
        run.sizes.recount()
        self._absences[name] = Absence(REVOKED, "its key was revoked")
        self._end_warning(name)
        run.note(f"learner {name} is no longer expected, since its key was revoked")

    # ------------------------------------------------------------------ what the operator sees

    def review(self, now: float) -> None:
        """Warn once of each absence that is no longer routine, and keep that warning up to date."""
        if now < self._due_s:
            return
        self._due_s = now + REVIEW_EVERY_S
        for name, step in list(self._crashed_at.items()):
            if self.run.members[name].step > step + 1:  # it was another process under that name
                self.joined(name, is_new_process=False)
        absent = self.absent()
        needed = self._needed() if absent else []
        for name in self._warned - (self.names() - self.run.exits.finished):
            self._end_warning(name)
        for name in absent:
            if name in self._warned or self._is_overdue(name, name in needed, now):
                self._warn(name, self._describe(name, name in needed))

    def _needed(self) -> list[str]:
        """Return the absent learners if the run goes on without most of its tokens."""
        run = self.run
        if run.is_done or not run.live:
            return []
        return run.sizes.lacking(run.live)

    def _may_be_needed(self, name: str) -> bool:
        """Return whether much of the schedule has passed without a learner of unknown size."""
        run = self.run
        if name in run.exits.revoked or not run.max_steps:
            return False
        return run.tokens.missed_steps.get(name, 0) > NOTABLE_SHARE * run.max_steps

    def _is_overdue(self, name: str, is_needed: bool, now: float) -> bool:
        run = self.run
        if name in run.recovery.awaited:  # that wait has a warning of its own
            return False
        state, reason = self._absence(name)
        if reason == STOPPED or state == REVOKED:  # the operator knows
            return False
        away_s = now - max(self._since_s.get(name, 0.0), run.arrivals.first_join_s)
        if state == LOST and name in self._since_s and not self._kills_left[name]:
            return away_s >= run.config.timeouts.lease  # a broken connection is back sooner
        is_missed = is_needed or self._may_be_needed(name)
        is_routine = state in (QUEUED, STARTING, LEFT) and not is_missed
        return away_s >= run.config.timeouts.start and not (is_routine or run.is_done)

    def _describe(self, name: str, is_needed: bool) -> str:
        state, reason = self._absence(name)
        text = f"learner {name} {PHRASES[state]}"
        if reason:
            text += f" ({reason})"
        if is_needed:
            text += ", and the run is without most of its tokens"
        elif self._may_be_needed(name):
            text += (
                ". Its size is unknown, so the schedule does not wait for it. If it brings most of "
                "the tokens, stop the run until it can train"
            )
        if reason != STOPPED:
            text += ". Look at its job and its log"
        if name in self._had_key and state not in SIGNS_OF_LIFE:
            text += f". If it is gone for good: {REVOKE} {shlex.quote(name)}"
        return text

    def _warn(self, name: str, text: str) -> None:
        if name not in self._warned:
            self._warned.add(name)
            self.run.warn_once(f"absent {name}", text)
        self.run.notices.warned[f"absent {name}"] = text

    def _end_warning(self, name: str, note: str = "") -> None:
        self._warned.discard(name)
        self.run.end_problem(f"absent {name}", note)

    def problems(self) -> list[str]:
        """Return a sentence for each absent learner, if together they bring most of the tokens."""
        return [self._describe(name, True) for name in self._needed()]

    def status(self) -> dict[str, dict[str, Any]]:
        """Return the state, the reason and the share of the tokens of each absent learner."""
        unnamed = {f"(slot {slot})": Absence(NOT_JOINED) for slot in self.unnamed_slots()}
        return {
            name: absence._asdict() | {"tokens_share": self.run.sizes.share_of(name)}
            for name, absence in (self.absent() | unnamed).items()
        }

    # ------------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        """Return plain values for a checkpoint."""
        absences = {name: list(absence) for name, absence in self._absences.items()}
        return {"absences": absences, "had_key": sorted(self._had_key)}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from `state()`."""
        self._had_key |= dict.fromkeys(state["had_key"])
        for name, (kind, reason) in state["absences"].items():
            self._absences[name] = Absence(kind, reason)
            if kind == REVOKED:
                self.run.exits.revoked.add(name)
        self.run.sizes.recount()
