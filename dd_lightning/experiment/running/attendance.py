"""Follows on the event log how far each of a run's processes has come, and who is in the run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dd_lightning.experiment.running.roles import SYNCER, learner_role
from dd_lightning.protocol.safeguards.health import KEPT_OUT

# A learner is at work from its first step on, or when it had none left to do. A syncer is at work
# from its first merge on, or when it has ended the run in order.
STARTED, JOINED, AT_WORK = range(3)
FOLLOWED = ("syncer_start", "merge", "run_end", "join", "state", "leave", "dead")  # events
FOLLOWED_LINES = tuple(f'{{"event":"{kind}"'.encode() for kind in FOLLOWED)  # as they begin


class Attendance:
    """Knows the stage of each role's present process. It has no clock, file or process.

    Attributes:
        members: the ids of the learners that are in the run now, whoever has started them.
        kept_out: the roles of the learners that the syncer's guard has sent away.
    """

    def __init__(self) -> None:
        self.members: set[str] = set()
        self.kept_out: set[str] = set()
        self._stages: dict[str, int] = {}
        self._died: set[str] = set()
        self._epoch = 0

    def started(self, role: str) -> None:
        """Note a new process of this role. The next events are about it."""
        self._stages[role] = STARTED

    def died(self, role: str) -> None:
        """Note that the role's process has died, and is expected back."""
        self._stages[role] = STARTED
        self._died.add(role)

    def listens(self, role: str) -> None:
        """Note that the proxy or a further syncer, of which the log says nothing, is reachable."""
        self._stages[role] = AT_WORK

    def feed(self, event: Mapping[str, Any]) -> None:
        """Take the next event of those in `FOLLOWED`."""
        match event:
            case {"event": "syncer_start", "epoch": epoch}:
                self._epoch = epoch
                self.members.clear()  # those that live join again
                self._reach(SYNCER, JOINED)
            case {"event": "merge", "epoch": self._epoch}:
                self._reach(SYNCER, AT_WORK)
            case {"event": "run_end", "status": "finished"}:
                self._reach(SYNCER, AT_WORK)
            case {"event": "join", "learner": learner, "cause": cause}:
                # Other causes are new connections of a process, unless the syncer is new itself.
                if cause == "join" or learner not in self.members:
                    self._reach(learner_role(learner), JOINED)
                self.members.add(learner)
            case {"event": "state", "learner": learner, "state": "training" | "finishing"}:
                self._reach(learner_role(learner), AT_WORK)
            case {"event": "leave" | "dead" as kind, "learner": learner}:
                role = learner_role(learner)
                self.members.discard(learner)
                self.kept_out.discard(role)
                if event.get("cause") == KEPT_OUT:
                    self.kept_out.add(role)
                if kind == "leave":  # perhaps without a step, if it had died after its last one
                    self._reach(role, AT_WORK)

    def _reach(self, role: str, stage: int) -> None:
        """Go on by one stage. An event that skips one is a late one about the process before."""
        if self._stages.get(role) == stage - 1:
            self._stages[role] = stage

    def has_joined(self, role: str) -> bool:
        return self._stages.get(role, STARTED) != STARTED

    def missing(self) -> list[str]:
        """Return a sentence for each process that has died and is not at work again."""
        sentences = []
        for role in sorted(self._died):
            what = "had merged nothing yet" if role == SYNCER else "had not finished a step"
            if self._stages[role] == STARTED:
                what = "had not joined"
            if self._stages[role] != AT_WORK:
                sentences.append(f"{role} died, and its next life {what} when the run ended")
        return sentences
