"""Warnings about the learners' models, which the syncer shows with its own."""

from __future__ import annotations

from collections import Counter
from typing import Any

from dd_lightning.errors import some_names
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Remark, UnsavedBuffers
from dd_lightning.protocol.run_state import SyncerPlugin

MOST_REMARKS = 16  # of one learner


class Remarks(SyncerPlugin):
    """Says each remark once, whoever repeats it, and compares the learners' unsaved buffers."""

    def __init__(self) -> None:
        self.handlers = {Remark: self._remark, UnsavedBuffers: self._compare}
        self._said: Counter[str] = Counter()
        self._standing: dict[str, set[str]] = {}  # the warnings of each learner's present process
        self._digests: dict[str, dict[tuple[str, str], str]] = {}  # by learner, name and shape

    def attach(self, core: Any) -> None:
        super().attach(core)
        self.run.by_learner(self._said)
        self.run.by_learner(self._digests)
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
        own = {(name, shape): digest for name, shape, digest in message.buffers}
        self._digests[member.learner] = own
        for other, theirs in self._digests.items():
            if differing := [key[0] for key in own.keys() & theirs if own[key] != theirs[key]]:
                self.run.warn_once(
                    "unsaved buffers",
                    f"learners {other} and {member.learner} have different values in buffers with "
                    f"persistent=False ({some_names(differing)}), so they train different models. "
                    "Make these persistent, or build them from the same seed; if they may differ, "
                    "name them in algorithm.local_tensors",
                )
