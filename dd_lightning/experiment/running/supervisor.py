"""Which processes of a run are started again, and which of them take part in it.

`SupervisedProcesses` holds the running processes by role: "syncer", "proxy", "evaluator",
"learner 0". `Supervisor` reads on the run's tape how far each has come. When one ends, it decides
whether and when it is started again.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from dd_lightning.errors import REPLACED, ExitCode
from dd_lightning.experiment.running.restarts import GIVE_UP, RESTART, Restarts
from dd_lightning.experiment.running.roles import (
    EVALUATOR,
    LEARNER_PREFIX,
    PROXY,
    SYNCER,
    learner_role,
    syncer_index,
)
from dd_lightning.host.processes import Child
from dd_lightning.protocol.safeguards.health import KEPT_OUT
from dd_lightning.records.tape_parts import NewRows, uncompressed

# -------------------------------------------------------------------------------------------------
# How far each process has come, and what to do when it ends. No process in here.


FINISHED_CODE = ExitCode.FINISHED
KILLED_CODE = -signal.SIGKILL
LEFT_CODE = ExitCode.INTERRUPTED
LEFT_CODES = (LEFT_CODE, -signal.SIGTERM, -signal.SIGINT)  # the signals: before it had begun
MOVED_CODE = ExitCode.MOVED

# A learner is at work from its first step on, or when it had none left to do. A syncer is at work
# from its first merge on, or when it ended the run in order.
STARTED, JOINED, AT_WORK = "started", "joined", "at work"
FOLLOWED = ("syncer_start", "merge", "run_end", "join", "state", "leave", "dead")  # events
FOLLOWED_LINES = tuple(f'{{"event":"{kind}"'.encode() for kind in FOLLOWED)  # as they begin


@dataclass(slots=True)
class _Role:
    """The processes of one role, one after the other."""

    restarts: Restarts
    stage: str = STARTED  # of the present process
    has_died: bool = False  # one of them, and was to be started again
    is_kept_out: bool = False
    due_s: float | None = None  # of the next restart


@dataclass(slots=True)
class Supervisor:
    """Decides which ended processes are started again, and when.

    It follows `Restarts`, and takes a start as failed if the process ends before it has joined.

    Args:
        max_restarts: of each process; 0: none is started again.
        restart_after_s: from the end of a process to its next start; doubled by each failed start.
    """

    max_restarts: int
    restart_after_s: float
    members: set[str] = field(default_factory=set)  # ids of the learners that are in the run now
    _roles: dict[str, _Role] = field(default_factory=dict)
    _epoch: int = 0

    def started(self, role: str) -> None:
        """A process of this role was started; the tape's next events are about it."""
        restarts = Restarts(self.max_restarts, self.restart_after_s)
        self._roles.setdefault(role, _Role(restarts)).stage = STARTED

    def ended(self, role: str, code: int, now: float) -> tuple[str, str]:
        """The process has ended with this exit code (negative: by that signal).

        Returns:
            What to do about it, as in a `Decision`, and why.
        """
        known = self._roles[role]
        if known.is_kept_out and code != FINISHED_CODE:
            return GIVE_UP, "the guard keeps it out"
        code = LEFT_CODE if code in LEFT_CODES else code
        what, why, pause_s = known.restarts.after(code, had_started=known.stage != STARTED)
        if what == RESTART:
            known.stage, known.has_died, known.due_s = STARTED, True, now + pause_s
        return what, why

    def due(self, now: float) -> list[str]:
        """Roles to start again now; each is returned once and counts as started."""
        found = [role for role, due_s in self.waiting.items() if now >= due_s]
        for role in found:
            self._roles[role].due_s = None
        return found

    @property
    def waiting(self) -> dict[str, float]:
        """Roles that will be started again, and when."""
        return {role: one.due_s for role, one in self._roles.items() if one.due_s is not None}

    def cancel(self, prefix: str = "") -> None:
        """Cancel the restarts that are due, of all roles that begin with `prefix`."""
        for role, known in self._roles.items():
            if role.startswith(prefix):
                known.due_s = None

    # ------------------------------------------------------------------ who takes part in the run

    def feed(self, event: Mapping[str, Any]) -> None:
        """The next event of the tape, of those in `FOLLOWED`."""
        kind = event["event"]
        if kind == "syncer_start":
            self._epoch = event["epoch"]
            self.members.clear()  # those that live join again
            self._reach(SYNCER, JOINED)
        elif kind == "merge":
            if event["epoch"] == self._epoch:
                self._reach(SYNCER, AT_WORK)
        elif kind == "run_end":
            if event["status"] == "finished":
                self._reach(SYNCER, AT_WORK)
        elif kind == "join":
            # a new process, not a new connection of the old one; a restarted syncer may not know
            if event["cause"] == "join" or event["learner"] not in self.members:
                self._reach(learner_role(event["learner"]), JOINED)
            self.members.add(event["learner"])
        elif kind == "state":
            if event["state"] in ("training", "finishing"):
                self._reach(learner_role(event["learner"]), AT_WORK)
        else:  # it has left or is dead
            self.members.discard(event["learner"])
            if known := self._roles.get(learner_role(event["learner"])):
                known.is_kept_out = event.get("cause") == KEPT_OUT
            if kind == "leave":  # perhaps without a step: it had died after its last one
                self._reach(learner_role(event["learner"]), AT_WORK)

    def listens(self, role: str) -> None:
        """The proxy or a further syncer can be reached. The run's tape does not know of them."""
        self._reach(role, JOINED)
        self._reach(role, AT_WORK)

    def _reach(self, role: str, stage: str) -> None:
        known = self._roles.get(role)
        if known is None:
            return  # a learner that this launcher did not start
        if (known.stage, stage) == (STARTED, JOINED):
            known.stage = JOINED
        elif (known.stage, stage) == (JOINED, AT_WORK):  # else about the process before, late
            known.stage = AT_WORK

    def has_joined(self, role: str) -> bool:
        """Whether the present process of the role has."""
        return role in self._roles and self._roles[role].stage != STARTED

    def missing(self) -> list[str]:
        """A sentence for each process that died and is not at work again."""
        sentences = []
        for role, known in sorted(self._roles.items()):
            if not known.has_died or known.stage == AT_WORK:
                continue
            what = "had merged nothing yet" if role == SYNCER else "had not finished a step"
            if known.stage == STARTED:
                what = "had not joined"
            sentences.append(f"{role} died, and its next life {what} when the run ended")
        return sentences


# -------------------------------------------------------------------------------------------------
# The running processes.


RESTART_NICE = 10  # until a process has joined again, so that its imports slow nobody's steps


class Ended(NamedTuple):
    """A process that has ended, what is done about it (as of `Supervisor.ended`), and why."""

    role: str
    child: Child
    what: str
    why: str


class SupervisedProcesses:
    """Starts, reaps and restarts the processes of a run; what an end means is the run's matter.

    Args:
        start: starts the process of a role: `start(role, again, nice)`. `again`: the role has had
            one before, so the syncer resumes.
        tape: of the run.
        say: shows the user a line.
        clock: seconds, monotonic.
    """

    def __init__(
        self,
        start: Callable[[str, bool, int], Child],
        supervisor: Supervisor,
        tape: Path,
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.children: dict[str, Child] = {}  # running ones, by role
        self.supervisor = supervisor
        self._start, self._say, self._clock = start, say, clock
        self._tape = NewRows(tape, uncompressed(tape).stop, FOLLOWED_LINES)
        self._nice: set[str] = set()  # roles whose process has a lower priority
        self._told_nice = False

    def start(self, role: str, again: bool = False, nice: int = 0) -> Child:
        """Start the process of a role."""
        child = self.children[role] = self._start(role, again, nice)
        self.supervisor.started(role)
        return child

    def joined(self, role: str) -> Child | None:
        """The role's running process, once it has joined the run (the proxy: at once)."""
        has_joined = role == PROXY or self.supervisor.has_joined(role)
        return self.children.get(role) if has_joined else None

    def learners(self) -> Iterator[tuple[str, Child]]:
        """Running learners by id."""
        for role, child in list(self.children.items()):
            if role.startswith(LEARNER_PREFIX):
                yield role.removeprefix(LEARNER_PREFIX), child

    def syncers(self) -> list[Child]:
        """The running syncers."""
        return [one for role, one in self.children.items() if syncer_index(role) is not None]

    @property
    def waiting(self) -> Collection[str]:
        """Roles that will be started again."""
        return self.supervisor.waiting

    def reap(self) -> list[Ended]:
        """Those that have ended since the last call. `restart_due` starts them again."""
        found = []
        for role, child in list(self.children.items()):
            if (code := child.exit_code()) is None:
                continue
            del self.children[role]
            child.kill()  # what it may have started itself
            self._nice.discard(role)
            self.follow()  # the tape so far is about the process that has ended
            if role == EVALUATOR:
                what, why = GIVE_UP, "an evaluator is not started again"
            elif code > 0 and syncer_index(role) is not None and REPLACED in child.tail():
                what, why = GIVE_UP, "another machine has taken over the run"
            else:
                what, why = self.supervisor.ended(role, code, self._clock())
            if what == RESTART:
                why_ended = f" ({child.reason()})" if code > 0 else ""  # a signal says it itself
                self._say(f"{child.description()}{why_ended}; it is started again")
            found.append(Ended(role, child, what, why))
        return found

    def restart_due(self) -> None:
        """Start again those whose time has come."""
        for role in self.supervisor.due(self._clock()):
            self.follow()
            self.start(role, again=True, nice=RESTART_NICE)
            self._nice.add(role)

    def follow(self) -> None:
        """Read the tape on; who has joined gets its full priority back."""
        for event in self._tape.read():
            self.supervisor.feed(event)
        if PROXY in self._nice and self.children[PROXY].said("ready") is not None:
            self.supervisor.listens(PROXY)
        for role in filter(syncer_index, self.children):
            if not self.supervisor.has_joined(role) and self.children[role].said("listening"):
                self.supervisor.listens(role)
        for role in sorted(filter(self.supervisor.has_joined, self._nice)):
            self._nice.discard(role)
            if not self.children[role].renice() and not self._told_nice:
                self._told_nice = True
                self._say(
                    f"restarted processes keep nice {RESTART_NICE}: "
                    "this user may not raise a priority (root may)"
                )
