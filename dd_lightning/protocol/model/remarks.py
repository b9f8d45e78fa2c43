"""Warnings about the learners' models, which the syncer shows with its own."""

from __future__ import annotations

from collections import Counter
from typing import Any

from dd_lightning.errors import some_names
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import DataVerdict, Remark, Sketch, UnsavedBuffers
from dd_lightning.protocol.run_state import SyncerPlugin

MOST_REMARKS = 16  # of one learner
ROUNDING = 0.03  # of a buffer's norm; bfloat16 moves a projection by about 0.002 of it
OTHER_BUFFERS = (
    "learners {0} and {1} have different values in buffers that are not sent ({2}), so they would "
    "train different models. Fill these in `__init__`, either from one seed or without "
    "persistent=False; if they may differ, name them in algorithm.local_tensors"
)


class Remarks(SyncerPlugin):
    """Says each remark once, and refuses a learner whose non-persistent buffers differ."""

    def __init__(self) -> None:
        self.handlers = {Remark: self._remark, UnsavedBuffers: self._compare}
        self._said: Counter[str] = Counter()
        self._standing: dict[str, set[str]] = {}  # the warnings of each learner's present process
        self._sketches: dict[str, dict[tuple[str, str], Sketch]] = {}  # by learner, name and shape

    def attach(self, core: Any) -> None:
        super().attach(core)
        self.run.by_learner(self._said)
        self.run.by_learner(self._sketches)
        self.run.by_learner(self._standing)

    def joined(self, member: Member, now: float) -> None:
        """Withdraw the warnings of a learner's former process. A new one repeats what holds."""
        if member.join.generation:
            return
        former = self._standing.pop(member.learner, set())
        for key in former.difference(*self._standing.values()):
            self.run.withdraw(key)

    def _remark(self, member: Member, message: Remark, _: Any, now: float) -> None:
        text = "".join(letter if letter.isprintable() else " " for letter in message.text)
        key = f"remark {text}"
        if message.is_note:
            if text not in self.run.notices.notes and self._said[member.learner] < MOST_REMARKS:
                self._said[member.learner] += 1
                self.run.note(text)
        elif len(self._standing.setdefault(member.learner, set())) < MOST_REMARKS:
            self._standing[member.learner].add(key)
            self.run.warn_once(key, f"learner {member.learner}: {text}")

    def _compare(self, member: Member, message: UnsavedBuffers, _: Any, now: float) -> None:
        own = {(name, shape): sketch for name, shape, sketch in message.buffers}
        key = f"buffers of {member.learner}"
        self._sketches.pop(member.learner, None)
        for other, theirs in self._sketches.items():
            common = sorted(own.keys() & theirs)
            differing = [buffer[0] for buffer in common if _differ(own[buffer], theirs[buffer])]
            if differing:
                text = OTHER_BUFFERS.format(other, member.learner, some_names(differing))
                self.run.warn_once(key, text)
                self.run.say(member.session, DataVerdict(member.generation, f"{text}."))
                return
        self._sketches[member.learner] = own
        self.run.withdraw(key)


def _differ(own: Sketch, theirs: Sketch) -> bool:
    tolerance = ROUNDING * max(own[0], theirs[0])
    return any(abs(mine - other) > tolerance for mine, other in zip(own, theirs, strict=True))
