"""Finds out which fragments of a run's first weights a learner holds, and so need not download.

The learner that has uploaded them holds them all. Another one does if it has built its model with
the same seed or from the same pretrained weights. It reports the checksums of its fragments, and
its downloads wait for that report. A fragment that has been merged meanwhile is sent whole.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dd_lightning.protocol import holding
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.run_state import SyncerPlugin

LEAST_ELEMENTS = 1 << 20  # a smaller model is downloaded about as fast as it is compared


class FirstDownload(SyncerPlugin):
    """Compares each new learner's weights with version 0 of the global ones."""

    def __init__(self) -> None:
        self._digests: dict[int, str] = {}  # of version 0, if it came in this start of the syncer

    def admitted(self, member: Member) -> dict[str, Any]:
        """Ask a new process for its checksums, if they could save it a download."""
        run = self.run
        join = member.join
        is_new = join.can_compare and not (join.generation or join.continues)
        is_worth_it = sum(run.elements) >= LEAST_ELEMENTS and self._has_unmerged
        member.owes_digests = (is_new or member.owes_digests) and is_worth_it
        return {"compare": member.owes_digests}

    def reported(self, member: Member, digests: Sequence[str]) -> None:
        """Take the checksums from a learner's report, which repeats them until it has loaded."""
        if member.owes_digests and digests:
            member.owes_digests = False
            member.own_digests = dict(enumerate(digests))

    def uploaded(self, fragment: int, digest: str) -> None:
        """Record a fragment of version 0, which its uploader holds."""
        self._digests[fragment] = digest
        if uploader := self.run.members.get(self.run.first_weights.learner or ""):
            uploader.own_digests[fragment] = digest

    def waits_for(self, member: Member) -> bool:
        """Whether the learner's downloads wait for its checksums."""
        return member.owes_digests and self._has_unmerged

    def take_held(self, member: Member) -> list[int]:
        """Return the queued fragments of the first weights that the learner already holds.

        Its checksums are then forgotten, so a fragment that has to be sent again is sent in full.
        """
        own = member.own_digests
        member.own_digests = {}
        return [
            fragment
            for fragment, digest in own.items()
            if self._digests.get(fragment) == digest
            and not self.run.versions[fragment][1]
            and fragment in member.outbox.waiting
            and not (holding.is_withheld(member, fragment) or member.apart)
        ]

    @property
    def _has_unmerged(self) -> bool:
        run = self.run
        return not run.initialized or any(
            not run.versions[fragment][1] for fragment in self._digests
        )
