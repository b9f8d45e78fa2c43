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
from dd_lightning.protocol.members import PAUSED, TRAINING, Member
from dd_lightning.protocol.messages import Version
from dd_lightning.protocol.recovery.lineage import NEAR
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
        self.run.survivors.gives_up_weights(member)
        if self.run.initialized:
            for fragment in range(len(self.run.versions)):
                self.downloads.require(member, fragment)

    def applied(self, member: Member, fragment: int, version: Version) -> None:
        """Record that the learner has applied a newer version than it was known to hold."""
        member.versions[fragment] = version
        self.run.links.of(member).left_out_of.pop(fragment, None)
        self.exchanged(member, fragment)
        if self.run.survivors.has_caught_up(member, fragment):
            holding.change(member, fragment, Event.MISSED)

    def returned(self, member: Member) -> None:
        """Take the versions with which a learner has joined again."""
        run = self.run
        for fragment, (held, newest) in enumerate(zip(member.versions, run.versions, strict=True)):
            if held < newest:
                holding.change(member, fragment, Event.MISSED)
            elif held > newest or fragment in run.fragments.reanchor:
                holding.change(member, fragment, Event.RETURNED)
        for fragment in range(len(run.versions)):
            if run.survivors.has_caught_up(member, fragment):
                holding.change(member, fragment, Event.MISSED)
        member.is_back_in_time = not all(
            run.links.is_stale(member, fragment) for fragment in range(len(run.versions))
        )
        run.recovery.returned(member)
        self._release_all_late(member)

    def review_recovery(self) -> None:
        """Go on with the learners whose part has changed, as a recovery has begun or ended."""
        for member in self.run.recovery.review():
            self._release_all_late(member)

    def _release_all_late(self, member: Member) -> None:
        member.has_missed_recovery = self.run.recovery.has_missed_recovery(member)
        for fragment in holding.withheld_from(member) if self.run.initialized else ():
            self._release_late(member, fragment)

    def review(self, member: Member, fragment: int) -> None:
        """Stop waiting for weights that no merge should take.

        Besides outdated ones, these are rounded weights, whose error would enter the model, and
        those behind a thin link. Their upload would take too long, and that learner keeps its work.
        """
        run = self.run
        self._release_late(member, fragment)
        if run.survivors.carries(member, fragment) or fragment in run.fragments.reanchor:
            return
        if run.survivors.stands_by(member):
            return
        is_thin = run.links.part(member).takes_turns
        if is_thin or self.downloads.copies.holds_rounded(member, fragment):
            if holding.is_withheld(member, fragment) and run.links.is_stale(member, fragment):
                self.downloads.offer(member, fragment)
            holding.change(member, fragment, Event.RELEASED)

    def _release_late(self, member: Member, fragment: int) -> None:
        """Do not ask for weights that are off the run's line (`lineage.py`).

        The learner uploads only its own work where the codec allows that. Else it first gets the
        newest version.
        """
        run = self.run
        if not holding.is_withheld(member, fragment) or run.survivors.carries(member, fragment):
            return
        if run.survivors.stands_by(member):
            return
        # A finished learner's weights have to fit after the merges that are under way, too.
        coming_merges = len(run.book.of(fragment)) if member.finals else 0
        if run.survivors.fits(member, fragment, coming_merges):
            return
        holding.change(member, fragment, Event.RELEASED)
        is_replaced = run.lineage.is_replaced(fragment, member.versions[fragment])
        is_void = is_replaced and not holding.is_as_joined(member, fragment)
        is_of_use = run.links.adapts and not (is_void or run.links.is_stale(member, fragment))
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
            if not was_asked or is_in or not self._holds_an_outage(member, fragment):
                continue
            if not (run.survivors.is_reserve(member) or run.survivors.carries(member, fragment)):
                run.links.part(member).kept.add(fragment)
                keeping.append(member.learner)
        return keeping

    def _holds_an_outage(self, member: Member, fragment: int) -> bool:
        """Whether the learner has come back with rounds of work that may be added to a version."""
        run = self.run
        # The checkpoint's version is not stale, although an earlier start has made it.
        is_recent = not run.links.is_stale(member, fragment) or run.survivors.fits(member, fragment)
        return (
            holding.is_as_joined(member, fragment)
            and member.unmerged_steps(fragment) >= NEAR * run.config.algorithm.sync_every
            and is_recent
            and not member.finals
        )

    def merged(self, round_: Round) -> None:
        """Offer the round's result to every learner that is not to upload its own weights first."""
        run = self.run
        fragment = round_.fragment
        never_waits = run.config.algorithm.wait == "never"
        for member in run.live:
            is_in = round_.holds(member.learner, member.generation)
            # Of a round that was opened before the learner re-attached, the roster names an
            # earlier generation, and it closed before this one could contribute.
            asked = member.learner in round_.roster
            asked = asked and (round_.number >= member.first_round or not never_waits)
            was_passed_over = never_waits and not (asked or is_in)
            if run.survivors.is_reserve(member) and not is_in:
                holding.change(member, fragment, Event.MISSED)
                continue
            if was_passed_over and self._has_just_returned(member, round_):
                holding.change(member, fragment, Event.MISSED)
            if not is_in and holding.is_withheld(member, fragment):
                run.recovery.weigh(member)
            if not is_in and run.survivors.carries(member, fragment):
                continue
            self.review(member, fragment)
            keeps_its_work = self.downloads.copies.keeps(member, fragment)
            would_lose_work = self._was_left_out(member, round_) and not keeps_its_work
            if would_lose_work and run.survivors.fits(member, fragment):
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
        skips_versions = round_.source is not None
        return (
            holding.is_as_joined(member, fragment)
            and held[0] == epoch
            and (held[1] == newest - 1 or skips_versions)
            and member.account.pending(fragment) > 0
            and not (member.finals or fragment in member.outbox.needed)
            and not self.downloads.copies.keeps(member, fragment)
        )

    def _overwrites_late_work(self, member: Member, fragment: int) -> bool:
        """Whether the newest version was planned without the work that the learner has brought
        back, as when it joins during the merge. It then waits for the next version.

        So does one that a recovery has left out. On top of the sources' steps, its own steps of the
        same time would put this fragment far ahead of its others.
        """
        is_late = has_late_work(self.run, member, fragment) and not member.finals
        is_left_out = fragment in self.run.links.of(member).left_out_of
        return is_late and (is_left_out or not self.downloads.copies.keeps(member, fragment))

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
        if member.reload_served < member.reload_ordered:
            member.reload_served = member.reload_ordered
            self.run.survivors.gives_up_weights(member)
            for fragment in range(len(self.run.versions)):
                holding.change(member, fragment, Event.RELEASED)
                self.downloads.require(member, fragment)
