"""Brings the global weights to a released learner that holds only an approximation of them.

The release does not wait for this download, which takes long over a thin link, and which many
scripts never use. The learner stays connected and asks for one fragment after the other, while its
script goes on. The download ends with the script at the latest.
"""

from __future__ import annotations

from typing import Any

from dd_lightning.protocol.actions import SendFragment
from dd_lightning.protocol.learner_link import ATTACHED, Deliver, LearnerLink
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Fragment, FragmentWanted, Message, Released, Version
from dd_lightning.protocol.run_state import SyncerPlugin

PATIENCE = 10  # the link is known to be thin, and earlier downloads may still be queued on it


class LastDownloads(SyncerPlugin):
    """The syncer's side: sends a released learner the whole fragments that it asks for."""

    def __init__(self) -> None:
        self.handlers = {FragmentWanted: self._send}

    def _send(self, member: Member, message: FragmentWanted, _: Any, now: float) -> None:
        run = self.run
        fragment = message.fragment
        if member.released and member.sent_whole < fragment < len(run.versions):
            member.sent_whole = fragment  # the learner asks in order, and repeats its question
            version = run.versions[fragment]
            upto = member.account.merged_upto[fragment]
            made_by = run.fragments.made_by[fragment]
            run.actions.append(
                SendFragment(member.session, member.generation, fragment, version, made_by, upto)
            )


class DownloadingLink(LearnerLink):
    """The learner's side. The download is given up if the connection breaks, or if a fragment takes
    far longer than one of the first weights may."""

    _lacking: dict[int, Version] | None = None  # from the release on
    is_released = False  # then a failure ends only the download
    stays = False  # after the release, since the learner may have a result to hand in

    def stay_no_longer(self) -> None:
        """The result is handed in, or there is none."""
        self.stays = False

    def receive(self, message: Message, payload: Any, now: float) -> None:
        is_current = self.phase == ATTACHED and getattr(message, "generation", 0) == self.generation
        lacks = getattr(message, "lacks", ()) if self._lacking is None else self._lacking
        stays = self.stays and isinstance(message, Released) and not message.stopped
        if is_current and isinstance(message, Released) and (lacks or stays):
            self._heard_s = now
            if self._lacking is None:  # the syncer repeats the release
                self._lacking = dict(enumerate(message.lacks))
                self._missing = None
                self.is_released = True
                self._uploads.clear()
                self._actions.append(Deliver(message))
                self._ask(self._lacking, now)
            elif self._lacking:
                self.send(FragmentWanted(generation=0, fragment=min(self._lacking)))
            return
        if is_current and isinstance(message, Released) and self._lacking == {}:
            self.goodbye("finished")  # not sooner, since the last fragment had to be decoded
        super().receive(message, payload, now)
        if is_current and self._lacking:
            asked = min(self._lacking)
            if take_exact(self._lacking, message) and asked not in self._lacking:
                self._ask(self._lacking, now)
        self._end_if_detached()

    def tick(self, now: float) -> None:
        super().tick(now)
        self._end_if_detached()

    def disconnected(self, cause: str = "connection closed") -> None:
        super().disconnected(cause)
        self._end_if_detached()

    def _ask(self, lacking: dict[int, Version], now: float) -> None:
        self._connect_by_s = now + PATIENCE * self._first_values_s if lacking else None
        if lacking:
            self.send(FragmentWanted(generation=0, fragment=min(lacking)))

    def _end_if_detached(self) -> None:
        """Keep a released learner from joining again."""
        if self._lacking is not None and self.phase != ATTACHED:
            self._lacking = None
            self._fail("the connection to the syncer has ended")


def take_exact(lacking: dict[int, Version], message: Message) -> bool:
    """If the message brings one of the lacking fragments, strike that off and return True."""
    if not isinstance(message, Fragment) or message.coarse or message.fragment not in lacking:
        return False
    is_new = message.version >= lacking[message.fragment]
    if is_new:
        del lacking[message.fragment]
    return is_new
