"""Decides in which fragments a survivor adds its own work to the newest version: it *catches up*.

A thin link may have left some of a source's fragments on old versions. Taking those would undo
merges, and overwriting them would lose the outage's training. So the source catches up, and then
uploads the result like its other fragments.
"""

from __future__ import annotations

from collections.abc import Iterable

from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.recovery.lineage import NEAR
from dd_lightning.protocol.recovery.standings import MeasuredRun, round_tokens

MOST_MISSES = 4  # rounds in a row that wait in vain for a survivor, before it is given up


class CatchUps:
    """Knows who is to keep its work when it next applies a fragment."""

    def __init__(self, run: MeasuredRun) -> None:
        # by learner and fragment: the rounds that have waited for that apply
        self._waited: dict[str, dict[int, int]] = run.by_learner({})

    def order(self, member: Member, fragments: Iterable[int]) -> None:
        own = self._waited.setdefault(member.learner, {})
        for fragment in fragments:
            own.setdefault(fragment, 0)

    def is_due(self, member: Member, fragment: int) -> bool:
        return fragment in self._waited.get(member.learner, ())

    def end(self, member: Member, fragment: int) -> None:
        del self._waited[member.learner][fragment]

    def forget(self, member: Member) -> None:
        self._waited.pop(member.learner, None)

    def count_miss(self, member: Member, fragment: int) -> None:
        """Count a round that was skipped for it. No fragment waits for a download for ever."""
        own = self._waited[member.learner]
        own[fragment] += 1
        if own[fragment] >= MOST_MISSES:
            del own[fragment]


def can_keep_work(run: MeasuredRun, member: Member, fragment: int) -> bool:
    """Return whether the learner could add its own work on a fragment to another version."""
    received = member.join.received
    # In weights from a file, a learner cannot tell its own work from their version.
    is_from_file = fragment >= len(received) or received[fragment] == NOTHING_HELD
    return run.links.adapts and not is_from_file and not member.finals


def can_catch_up(run: MeasuredRun, member: Member, fragment: int) -> bool:
    """Return whether catching up would bring the fragment nearer to the learner's others."""
    join = member.join
    if not can_keep_work(run, member, fragment) or not join.versions:
        return False
    lineage = run.lineage
    sync_every = run.config.algorithm.sync_every
    held = lineage.held_by(member, fragment)
    # A newest version with fewer tokens than the learner's own is of another line.
    is_on_the_line = held.inherited <= lineage.contents(fragment).tokens
    is_earlier = held.version[0] < run.epoch
    has_missed_merges = is_earlier and is_on_the_line and not lineage.admits(fragment, held)
    is_recovered = lineage.is_replaced(fragment, (run.epoch, 0))
    own = [member.work(index)[0] for index in range(len(join.versions))]
    # The fragments are judged together, since the learner trains on all until each is recovered.
    if not has_missed_merges or is_recovered or max(own) < NEAR * sync_every:
        return False
    # This counts steps, and not tokens: a missed merge may hold a peer's work of the same time.
    reached = [number * sync_every + own[index] for index, (_, number) in enumerate(join.versions)]
    newest = run.versions[fragment][1] * sync_every
    if held.tokens > lineage.contents(fragment).tokens + NEAR * round_tokens(run, member):
        otherwise = reached[fragment]  # the recovery would take its weights as they are
    else:
        otherwise = newest - NEAR * sync_every  # the download would also overwrite later steps
    # The newest version may hold its own last upload, if the syncer crashed before sending that.
    caught_up = newest + member.unmerged_steps(fragment)
    return abs(caught_up - max(reached)) < max(reached) - otherwise
