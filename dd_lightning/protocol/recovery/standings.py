"""Compares the whole models of survivors, by the tokens and the steps in each fragment.

A recovery chooses among learners, and not among their fragments. A survivor trains on after its
return, so its *standing* is what it held then, plus all that it has trained since.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import ge
from typing import NamedTuple, Protocol

from dd_lightning.protocol import holding
from dd_lightning.protocol.bandwidth.links import Links
from dd_lightning.protocol.clock.sizes import SizedRun, Sizes
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.recovery.lineage import FAR, MARGIN, NEAR, Lineage

MOST_MISSED_SHARE = 0.2  # of a long merge's steps: pauses and uneven speeds explain as much


class MeasuredRun(SizedRun, Protocol):
    """What this module uses of the `RunState`."""

    links: Links
    lineage: Lineage
    sizes: Sizes


def round_tokens(run: MeasuredRun, member: Member | None = None) -> float:
    """Return the tokens that one of the run's large learners trains between two merges."""
    batch = run.sizes.batch or (run.sizes.batch_of(member) if member else 0.0)
    return batch * run.config.algorithm.sync_every * run.links.stretch


def most_missed_steps(run: MeasuredRun) -> float:
    """Return the number of steps beyond which work is too valuable to be averaged away."""
    return FAR * run.config.algorithm.sync_every * run.links.stretch


class _AtReturn(NamedTuple):
    """One fragment of a survivor, as it has brought it."""

    tokens: int  # without those on the learner's odometer
    merged_step: int  # the run's step in its version


class Standings:
    """Keeps the standing of each survivor. Any other learner counts as holding the global model."""

    def __init__(self, run: MeasuredRun) -> None:
        self.run = run
        self._brought: dict[str, list[_AtReturn]] = run.by_learner({})

    def record(self, member: Member) -> None:
        """Measure the model with which a learner has returned."""
        lineage = self.run.lineage
        self._brought[member.learner] = [
            _AtReturn(
                lineage.held_by(member, fragment).tokens - member.account.odometer,
                (member.join.contents_of(fragment, version) or lineage.contents(fragment)).step,
            )
            for fragment, version in enumerate(member.versions)
        ]

    def forget(self, member: Member) -> None:
        self._brought.pop(member.learner, None)

    def knows(self, member: Member) -> bool:
        return member.learner in self._brought

    def tokens(self, member: Member) -> list[int]:
        """Return the tokens in each of the learner's fragments."""
        run = self.run
        if not self.knows(member):
            return [run.lineage.contents(fragment).tokens for fragment in range(len(run.versions))]
        return [held.tokens + member.account.odometer for held in self._brought[member.learner]]

    def steps_held(self, member: Member) -> list[int]:
        """Return the step that each of the learner's fragments holds, by the steps it has made."""
        found = []
        for fragment, (brought, _) in enumerate(self._steps(member)):
            newest = self.run.lineage.contents(fragment).step
            merged = brought if holding.is_as_joined(member, fragment) else newest
            found.append(merged + member.unmerged_steps(fragment))
        return found

    def _steps(self, member: Member) -> list[tuple[int, float]]:
        """Return each fragment's merged steps and the learner's own, both as steps of the run."""
        run = self.run
        if not self.knows(member):
            return [(run.lineage.contents(index).step, 0.0) for index in range(len(run.versions))]
        slowness = run.sizes.run_steps_in_one_of(member)
        return [
            (held.merged_step, slowness * member.work(fragment)[0])
            for fragment, held in enumerate(self._brought[member.learner])
        ]

    def has_even_work(self, member: Member) -> bool:
        """Return whether all fragments hold about equally many of the learner's own steps."""
        own = [steps for _, steps in self._steps(member)]
        return max(own) - min(own) <= max(most_missed_steps(self.run), MOST_MISSED_SHARE * max(own))

    def lags(self, member: Member, leader: Member) -> list[float]:
        """Return by how many steps each fragment is behind the leader's; 1 is the most that is
        harmless."""
        usual = most_missed_steps(self.run)
        pairs = zip(self._steps(member), self._steps(leader), strict=True)
        return [
            (merged + own - sum(held)) / max(usual, MOST_MISSED_SHARE * own)
            for held, (merged, own) in pairs
        ]

    def equals(self, member: Member, peers: Iterable[Member], is_strict: bool) -> Iterator[Member]:
        """Yield the peers that hold about as much training in every fragment, or more.

        They may lack a third of the new tokens, or only two rounds if the comparison `is_strict`.
        """
        run = self.run
        usual = round_tokens(run, member)
        least = []
        for fragment, tokens in enumerate(self.tokens(member)):
            merged = run.lineage.contents(fragment).tokens
            lenient = merged + (tokens - merged) / MARGIN - FAR * usual
            least.append(tokens - NEAR * usual if is_strict else lenient)
        for peer in peers:
            if all(map(ge, self.tokens(peer), least)) and max(self.lags(peer, member)) <= 1:
                yield peer
