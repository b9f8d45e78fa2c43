"""Decides whether a learner gets a fragment's new version now, or first uploads what it holds.

A new version may overwrite a learner's unmerged work. So it is withheld for as long as a merge can
still take that work. `holding.py` has the states, and `downloads.py` the form of what is sent.
"""

from __future__ import annotations

from collections.abc import Iterable

from dd_lightning.protocol import holding
from dd_lightning.protocol.bandwidth.participation import has_late_work
from dd_lightning.protocol.delivery.downloads import Downloads
from dd_lightning.protocol.holding import Event
from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.lineage import NEAR
from dd_lightning.protocol.members import PAUSED, TRAINING, Member, Standing
from dd_lightning.protocol.messages import Version
from dd_lightning.protocol.run_state import Round, RunState


class Offers:
    """Causes every change of a member's `versions`, and of a fragment's `holding.State`."""

    def __init__(self, run: RunState, downloads: Downloads) -> None:
        self.run = run
        self.downloads = downloads

    def holds(self, member: Member, versions: Iterable[Version]) -> None:
        """Record the version of each fragment with which a learner joins."""
        member.versions = [(epoch, number) for epoch, number in versions]

    def holds_nothing(self, member: Member) -> None:
        """Send every fragment to a learner that joins without any, if the run has weights."""
        self.holds(member, [NOTHING_HELD] * len(self.run.versions))
        if self.run.initialized:
            for fragment in range(len(self.run.versions)):
                self.downloads.require(member, fragment)

    def applied(self, member: Member, fragment: int, version: Version) -> None:
        """Record that the learner has applied a newer version than it was known to hold."""
        member.versions[fragment] = version
        self.exchanged(member, fragment)

    def returned(self, member: Member) -> None:
        """Take the versions of a learner that has joined again, and follows."""
        for fragment, newest in enumerate(self.run.versions):
            if member.versions[fragment] < newest:
                holding.change(member, fragment, Event.MISSED)
                self._release_late(member, fragment)

    def set_apart(self, member: Member) -> None:
        """Send the learner nothing more until it is ordered to install a whole model."""
        for fragment in range(len(self.run.versions)):
            holding.change(member, fragment, Event.RELEASED)
            self.downloads.withdraw(member, fragment)

    def review(self, member: Member, fragment: int) -> None:
        """Stop waiting for weights that no merge should take.

        Besides outdated ones, these are rounded weights, whose error would enter the model, and
        those behind a thin link. Their upload would take too long, and that learner keeps its work.
        """
        run = self.run
        self._release_late(member, fragment)
        is_thin = run.links.part(member).takes_turns
        if is_thin or self.downloads.copies.holds_rounded(member, fragment):
            if holding.is_withheld(member, fragment) and run.links.is_stale(member, fragment):
                self.downloads.offer(member, fragment)
            holding.change(member, fragment, Event.RELEASED)

    def _fits(self, member: Member, fragment: int, merges_first: int = 0) -> bool:
        """Whether the learner's weights may enter an outer step, after so many merges."""
        lineage = self.run.lineage
        return lineage.admits(fragment, lineage.held_by(member, fragment), merges_first)

    def _release_late(self, member: Member, fragment: int) -> None:
        """Do not ask for weights that lack more than one merge (`lineage.py`).

        The learner uploads only its own work where the codec allows that. Else it first gets the
        newest version.
        """
        run = self.run
        if not holding.is_withheld(member, fragment):
            return
        # A finished learner's weights have to fit after the merges that are under way, too.
        if self._fits(member, fragment, len(run.book.of(fragment)) if member.finals else 0):
            return
        holding.change(member, fragment, Event.RELEASED)
        is_of_use = run.links.adapts and not run.links.is_stale(member, fragment)
        if is_of_use and member.account.pending(fragment):
            run.links.part(member).kept.add(fragment)
        else:
            self.downloads.require(member, fragment)

    def keep_returned_work(self, round_: Round) -> list[str]:
        """Return the learners that add the work of an outage to this closing round's result.

        Their uploads were too late for it. They upload that work in the next round.
        """
        run = self.run
        fragment = round_.fragment
        keeping = []
        for member in run.live if run.links.adapts else ():
            was_asked = member.learner in round_.roster
            is_in = round_.holds(member.learner, member.generation)
            if was_asked and not is_in and self._holds_an_outage(member, fragment):
                run.links.part(member).kept.add(fragment)
                keeping.append(member.learner)
        return keeping

    def _holds_an_outage(self, member: Member, fragment: int) -> bool:
        """Whether the learner has come back with rounds of work that may be added to a version."""
        run = self.run
        return (
            holding.is_as_joined(member, fragment)
            and member.unmerged_steps(fragment) >= NEAR * run.config.algorithm.sync_every
            and not run.links.is_stale(member, fragment)
            and not (member.finals or member.apart)
        )

    def merged(self, round_: Round) -> None:
        """Offer the round's result to every learner that is not to upload its own weights first."""
        run = self.run
        fragment = round_.fragment
        never_waits = run.config.algorithm.wait == "never"
        for member in run.live:
            if member.apart is not None:
                if member.apart.order:  # what it installs is to be as new as its link allows
                    self.downloads.offer(member, fragment)
                continue
            is_in = round_.holds(member.learner, member.generation)
            # Of a round that was opened before the learner re-attached, the roster names an
            # earlier generation, and it closed before this one could contribute.
            asked = member.learner in round_.roster
            asked = asked and (round_.number >= member.first_round or not never_waits)
            was_passed_over = never_waits and not (asked or is_in)
            if was_passed_over and self._has_just_returned(member, round_):
                holding.change(member, fragment, Event.MISSED)
            self.review(member, fragment)
            keeps_its_work = self.downloads.copies.keeps(member, fragment)
            would_lose_work = self._was_left_out(member, round_) and not keeps_its_work
            if would_lose_work and self._fits(member, fragment):
                holding.change(member, fragment, Event.MISSED)
                continue
            if holding.is_withheld(member, fragment):
                if not (asked or is_in):
                    continue
                holding.change(member, fragment, Event.RELEASED)
            if is_in or not self._overwrites_late_work(member, fragment):
                self.downloads.offer(member, fragment)

    def _has_just_returned(self, member: Member, round_: Round) -> bool:
        """Whether the learner came back with work on the version that has just been replaced.

        It is then treated as if it had come back after that merge.
        """
        fragment = round_.fragment
        epoch, newest = self.run.versions[fragment]
        held = member.versions[fragment]
        return (
            holding.is_as_joined(member, fragment)
            and held == (epoch, newest - 1)
            and member.account.pending(fragment) > 0
            and not (member.finals or fragment in member.outbox.needed)
            and not self.downloads.copies.keeps(member, fragment)
        )

    def _overwrites_late_work(self, member: Member, fragment: int) -> bool:
        """Whether the newest version was planned without the work that the learner has brought
        back, as when it joins during the merge. It then waits for the next version."""
        is_late = has_late_work(self.run, member, fragment) and not member.finals
        return is_late and not self.downloads.copies.keeps(member, fragment)

    @staticmethod
    def _was_left_out(member: Member, round_: Round) -> bool:
        """Whether the new version would overwrite work that this round did not wait for: the last
        of a finished learner, or that of one who trains, in a round for finished learners alone."""
        if not member.account.pending(round_.fragment):
            return False
        if final := member.finals.get(round_.fragment):
            return not final.done and not round_.holds(member.learner, member.generation)
        trains = member.state in (TRAINING, PAUSED)
        return round_.last and trains and not round_.was_asked(member.learner)

    def exchanged(self, member: Member, fragment: int) -> None:
        """Note that the learner's upload was accepted, or that it has applied a newer version."""
        holding.change(member, fragment, Event.EXCHANGED)

    def finished(self, member: Member) -> None:
        """Send a finished learner the fragments of which it has nothing left to upload."""
        for fragment in holding.withheld_from(member):
            if not member.account.pending(fragment):
                holding.change(member, fragment, Event.EMPTIED)
                self.downloads.require(member, fragment)

    def left_out(self, member: Member) -> None:
        """Withhold nothing from a finished learner whose last work is not waited for."""
        for fragment in holding.withheld_from(member):
            holding.change(member, fragment, Event.EMPTIED)

    def serve_reload(self, member: Member) -> None:
        """Send all fragments once the learner waits for them, so that none overtakes the order."""
        if member.must_reload:
            member.reload_served = member.reload_ordered
            if member.apart is not None:
                member.apart = Standing(member.account)
                return
            for fragment in range(len(self.run.versions)):
                holding.change(member, fragment, Event.RELEASED)
                self.downloads.require(member, fragment)
