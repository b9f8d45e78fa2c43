"""A model's files, such as its tokenizer, travel once from a learner into the syncer's checkpoints.

The syncer asks for one part at a time, so other messages never wait behind more than one.
"""

from __future__ import annotations

import base64
from typing import Any

from dd_lightning.protocol.learner_link import LearnerLink, LinkPlugin
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import FilesPart, FilesWanted, Message, Welcome
from dd_lightning.protocol.run_state import SyncerPlugin

PART_BYTES = 256 << 10
MOST_FILES_BYTES = 64 << 20


class FilesLink(LinkPlugin):
    """The learner's side: answers with parts of its archive."""

    messages = FilesWanted

    def __init__(self, archive: bytes) -> None:
        self._archive = archive

    def welcomed(self, link: LearnerLink, welcome: Welcome) -> None:
        self._send = link.send

    def receive(self, message: Message) -> bool:
        assert isinstance(message, FilesWanted)
        data = self._archive[message.offset : message.offset + PART_BYTES]
        self._send(
            FilesPart(generation=0, offset=message.offset, total=len(self._archive), data=data)
        )
        return False


class FilesCollector(SyncerPlugin):
    """Fetches the model's files from a learner whose model settings are those of the run.

    If that learner leaves before it has sent them all, the syncer asks another.
    """

    def __init__(self) -> None:
        self.handlers = {FilesPart: self._take}
        self._able: dict[str, Member] = {}
        self._sender: Member | None = None
        self._incarnation = ""  # of the process that `_received` is from
        self._received = bytearray()
        self._ask_again_s = 0.0

    def joined(self, member: Member, now: float) -> None:
        meaning = self.run.meaning
        if member.join.has_files and not meaning.files and not meaning.differing(member.join):
            self._able[member.learner] = member

    def after_event(self, now: float) -> None:
        self._able = {name: member for name, member in self._able.items() if member.live}
        before = self._sender
        self._sender = next(iter(self._able.values()), None)
        sender = self._sender
        if sender is None or (sender is before and now < self._ask_again_s):
            return
        if sender.join.incarnation != self._incarnation:
            self._incarnation = sender.join.incarnation
            self._received = bytearray()
        self._ask_again_s = now + self.run.config.timeouts.lease
        wanted = FilesWanted(generation=sender.generation, offset=len(self._received))
        self.run.say(sender.session, wanted)

    def deadlines(self) -> list[float]:
        return [] if self._sender is None else [self._ask_again_s]

    def _take(self, member: Member, part: FilesPart, _: Any, now: float) -> None:
        if member is not self._sender or part.offset != len(self._received):
            return
        if not part.offset < part.offset + len(part.data) <= part.total <= MOST_FILES_BYTES:
            del self._able[member.learner]  # no learner of ours sends that
            return
        self._received += part.data
        self._ask_again_s = now
        if len(self._received) == part.total:
            self.run.meaning.files = base64.b64encode(self._received).decode()
            self._able = {}
            self._received = bytearray()
