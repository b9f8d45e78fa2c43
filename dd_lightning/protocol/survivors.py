"""Recovers the training that a restarted syncer's checkpoint lacks, from the learners that hold it.

A *survivor* is a learner that has lived through the restart. The number of a version counts the
merges in its weights over all starts of the syncer, so versions show who holds the most. The
re-anchor of a fragment waits for those learners, leaves out all older weights, and continues the
survivors' count. A survivor that returns later gets another re-anchor if it is still ahead.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from dd_lightning.protocol.links import LinkedRun, Links
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import ContributionHeader, Version

NEAR = 2  # learners in step with each other may differ by so many merges' worth of training
MOST_MISSES = 4  # rounds in a row that wait in vain for a survivor, before it is given up
NOT_RECOVERED = (
    "the model has lost about {steps} steps in the syncer's restart, in some or all fragments. "
    "Learner {learner} held them, but could not upload its weights in time. Unless it returns "
    "soon, train them again with `dd-lightning rollback RUN --to-step {saved}`"
)
DATA_REPEATS = (
    "learner {learner} continues its data from a checkpoint. The model has kept later training, so "
    "some of its batches since about step {saved} may be trained twice"
)


class Source(NamedTuple):
    """The version of the survivor on whose weights a fragment was last re-anchored.

    Attributes:
        floor: versions of any other start lack that training if their number is lower.
    """

    epoch: int = 0
    number: int = 0
    floor: int = 0

    def outdates(self, version: Version) -> bool:
        """Return whether that version lacks this training, beyond a merge that was on its way."""
        least = self.number - 1 if version[0] == self.epoch else self.floor
        return max(0, version[1]) < least


class RestartedRun(LinkedRun, Protocol):
    """What `Survivors` uses of the `RunState` that holds it."""

    links: Links

    def warn_once(self, key: str, text: str) -> None: ...


class Survivors:
    """Compares what learners hold with the global weights.

    The *worth* of some weights is their merges, plus one for every H steps that no merge has.
    """

    def __init__(self, run: RestartedRun) -> None:
        self.run = run
        self._saved_step = 0  # of the checkpoint
        self._has_recovered = False  # merges that the checkpoint lacks
        self._uploaded: set[int] = set()  # fragments into which a survivor was merged
        self._lacking: set[int] = set()  # fragments of whose loss the operator was warned
        # These tables are by fragment.
        self._sources: dict[int, Source] = {}
        self._recovered: dict[int, int] = {}  # the most worth that a survivor has uploaded
        self._outage: dict[int, int] = {}  # the global weights' worth beyond their version
        self._claims: dict[int, tuple[int, int, str]] = {}  # the best one's merges, worth and id
        self._repeating: dict[str, None] = run.by_learner({})  # whose data may repeat

    def joined(self, member: Member) -> None:
        """Note what a learner that continues its work holds from before this start."""
        for fragment, version in enumerate(member.versions):
            if version[0] < self.run.epoch:
                steps = self._steps(member, fragment) * self.carries(member, fragment)
                claim = (version[1], self._worth(version, steps), member.learner)
                self._claims[fragment] = max(claim, self._claims.get(fragment, claim))

    def resumes_data(self, member: Member) -> None:
        """Note that a new process takes its position in the data from the checkpoint."""
        self._repeating[member.learner] = None

    def carries(self, member: Member, fragment: int) -> bool:
        """Return whether the learner holds training that the global fragment lacks."""
        if fragment not in member.withheld or member.given_up >= MOST_MISSES:
            return False
        return self.is_ahead(fragment, member.versions[fragment], self._steps(member, fragment))

    def is_ahead(self, fragment: int, version: Version, steps: int) -> bool:
        """Return whether a version, with so many unmerged steps, calls for a re-anchor."""
        run, newest = self.run, self.run.versions[fragment][1]
        if version[0] >= run.epoch or version[1] < newest - run.config.algorithm.max_stale:
            return False
        lead = self._worth(version, steps) - newest - self._outage.get(fragment, 0)
        has_lead = lead > NEAR and fragment not in self._uploaded
        return version[1] > newest or (has_lead and not self.is_outdated(fragment, version))

    def is_needed(self, member: Member, fragment: int, members: Sequence[Member]) -> bool:
        """Return whether the learner carries training that no much faster links could upload."""
        if not self.carries(member, fragment):
            return False
        version = member.versions[fragment]
        least = self._worth(version, self._steps(member, fragment)) - NEAR
        equals = [
            one
            for one in members
            if self.carries(one, fragment) or fragment not in self._outage
            if not Source(*version, floor=version[1]).outdates(one.versions[fragment])
            if one.versions[fragment][0] == version[0]  # it has trained through the same outage
            or self._worth(one.versions[fragment], self._steps(one, fragment)) >= least
        ]
        return not self.run.links.holds_up(member, equals)

    def is_outdated(self, fragment: int, version: Version) -> bool:
        """Return whether work on this version would pull the model back to before a recovery."""
        return fragment in self._sources and self._sources[fragment].outdates(version)

    def source(self, fragment: int, headers: Sequence[ContributionHeader]) -> Source:
        """Return the fragment's `Source` after a merge of these contributions."""
        (epoch, newest), known = self.run.versions[fragment], self._sources.get(fragment, Source())
        if not any(self.is_ahead(fragment, one.base, one.steps) for one in headers):
            return known
        survivors = [one for one in headers if one.base[0] < epoch]
        best = max(survivors, key=lambda one: (one.base[1], one.steps))
        others = [self._worth(one.base, one.steps) for one in headers if one.base[0] == epoch]
        lead = self._worth(best.base, best.steps) - max(others, default=0)
        if best.base[1] <= newest and lead <= NEAR:
            return known
        return Source(*best.base, floor=max(best.base[1], newest + 1))

    def merged(self, fragment: int, headers: Sequence[ContributionHeader], number: int) -> None:
        """Record the contributions of a merge, before its version becomes the run's."""
        run = self.run
        worth = [self._worth(one.base, one.steps) for one in headers if one.base[0] < run.epoch]
        self._sources[fragment] = self.source(fragment, headers)
        if fragment in run.reanchor:
            most = max(self._worth(one.base, one.steps) for one in headers)
            self._outage[fragment] = max(most - number, self._outage.get(fragment, 0))
        if worth:
            self._has_recovered |= number > run.versions[fragment][1] + 1
            self._recovered[fragment] = max(*worth, self._recovered.get(fragment, 0))
            self._uploaded.add(fragment)
        if self._repeating and self._has_recovered:
            for learner in self._repeating:
                run.note(DATA_REPEATS.format(learner=learner, saved=self._saved_step))
            self._repeating.clear()

    def warn_of_loss(self, fragment: int, is_final: bool = False) -> None:
        """Warn if a survivor has held training of the fragment that nobody can upload any more."""
        run = self.run
        if fragment not in self._claims:
            return
        if not is_final and any(self.carries(one, fragment) for one in run.live):
            return
        merges, worth, learner = self._claims[fragment]
        held = merges if fragment in self._uploaded else worth  # all survivors have trained on
        if (lost := held - self._recovered.get(fragment, 0)) > NEAR:
            steps = lost * run.config.algorithm.sync_every
            text = NOT_RECOVERED.format(steps=steps, learner=learner, saved=self._saved_step)
            if not self._lacking:
                run.warn_once(f"not recovered {learner}", text)
            self._lacking.add(fragment)
            return
        del self._claims[fragment]
        if self._lacking == {fragment}:
            run.note("the steps that the model had lost in the syncer's restart are recovered")
        self._lacking.discard(fragment)

    def state(self) -> list[list[int]]:
        """Return plain values for a checkpoint."""
        return [[fragment, *source] for fragment, source in sorted(self._sources.items())]

    def restore(self, state: Mapping[str, Any]) -> None:
        """Begin with the core's state in a checkpoint, once the run has taken it over."""
        self._sources = {p: Source(*source) for p, *source in state.get("sources", ())}
        self._recovered = {p: number for p, (_, number) in enumerate(self.run.versions)}
        self._saved_step = self.run.progress

    def _steps(self, member: Member, fragment: int) -> int:
        """Return the learner's steps since it has last applied the fragment before its join."""
        pending, waited = member.join.pending, member.step - member.join.step
        return waited + (pending[fragment][0] if fragment < len(pending) else 0)

    def _worth(self, version: Version, steps: int) -> int:
        return version[1] + steps // self.run.config.algorithm.sync_every
