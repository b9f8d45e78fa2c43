"""Decides which older versions of a fragment the syncer keeps.

An upload is a difference from the version that its learner holds, and a download is a chain of
changes from there. Either needs that *base*, so a version is forgotten once nobody holds it.
"""

from __future__ import annotations

from dd_lightning.protocol.actions import Forget
from dd_lightning.protocol.delivery.downloads import KEPT_CHANGES, Downloads
from dd_lightning.protocol.members import LOST, Member
from dd_lightning.protocol.messages import ContributionHeader, Version
from dd_lightning.protocol.run_state import RunState

KEPT_VERSIONS = 4  # of a fragment, which the syncer keeps so that differences can be anchored


class KeptVersions:
    """Keeps `Fragments.kept_from`, and tells the driver what it may forget."""

    def __init__(self, run: RunState, downloads: Downloads) -> None:
        self.run = run
        self.downloads = downloads

    def will_keep(self, fragment: int, base: Version) -> bool:
        """Whether the next round of the fragment can merge a difference from that version."""
        return self.keeps(fragment, base, coming=len(self.run.book.of(fragment)))

    def keeps(self, fragment: int, base: Version, coming: int = 0) -> bool:
        """Whether that version is still kept after so many `coming` merges."""
        epoch, newest = self.run.versions[fragment]
        oldest = max(self.run.fragments.kept_from[fragment], newest + coming - KEPT_VERSIONS + 1)
        return base[0] == epoch and base[1] >= oldest

    def forget_older(self, fragment: int) -> None:
        """Keep of a fragment what the learners have, and what accepted contributions begin at. One
        that is still to come may begin earlier: it is then asked for as values."""
        run = self.run
        held = [
            version for member in run.members.values() for version in self._needed(member, fragment)
        ]
        uploads = [upload for of_round in run.book.early.values() for upload in of_round.values()]
        uploads += run.book.final_inbox.get(fragment, {}).values()
        uploads += [upload for round_ in run.book.of(fragment) for upload in round_.ordered()]
        for header in (upload.header for upload in uploads):
            if isinstance(header, ContributionHeader) and header.fragment == fragment:
                held.append(header.base)
        oldest = min((version for version in held if version[0] == run.epoch), default=None)
        if oldest is not None and oldest[1] > run.fragments.kept_from[fragment]:
            run.fragments.kept_from[fragment] = oldest[1]
            run.actions.append(Forget(fragment, oldest))

    def _needed(self, member: Member, fragment: int) -> list[Version]:
        """Where the learner's next contribution begins, and the next changes that it gets."""
        epoch, newest = self.run.versions[fragment]
        applied = member.versions[fragment]
        oldest_base = (epoch, newest - KEPT_VERSIONS + 1)
        if self.downloads.copies.is_coarse(member, fragment):
            return []
        if not member.live:
            return [applied] if member.state == LOST and applied >= oldest_base else []
        needed = [
            version
            for version in member.outbox.versions(fragment)
            if newest - version[1] <= KEPT_CHANGES
        ]
        return [*needed, max(applied, oldest_base)] if applied[0] == epoch else needed
