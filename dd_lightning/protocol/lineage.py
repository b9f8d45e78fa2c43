"""The invariant of a run: every new version of a fragment descends from the one before it.

A learner's weights are a version plus its own steps. They enter a merge only if that version is
the newest one, or the one before it, since the newest may still be on its way. All other work is
late: the learner adds it to the newest weights, or drops it. Only a rollback breaks the line.

After a crash the run's line may go on beyond the checkpoint, in the weights of learners that have
lived on. Weights that descend from the checkpoint and hold more training than the global ones take
their place. That merge is a *re-anchor*: an average, without an outer step.

`Lineage.next` decides every merge by these rules.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from dd_lightning.protocol.messages import ContributionHeader, Version

MOST_LAG = 1  # merges that a learner's weights may lack
OUTDATED = "outdated"  # the verdict on a finished learner's weights that lack more


def descends(version: Version, ancestor: Version) -> bool:
    """Return whether a version is that one, or a later one on its line.

    A start of the syncer gives the checkpoint's version its own start number, and counts on.
    """
    return version[0] >= ancestor[0] and version[1] >= ancestor[1]


class Next(NamedTuple):
    """What a merge makes of its contributions.

    Attributes:
        number: of the new version. It counts H steps that no merge has had as one merge.
        floor: as in `Fragment`.
        source: the version that a re-anchor builds on; None for an outer step.
        takes: for each contribution, whether it is merged.
    """

    number: int
    floor: int
    source: Version | None
    takes: tuple[bool, ...]


@dataclass(slots=True)
class _Line:
    newest: Version  # under the start number with which it was made
    oldest: Version  # only its descendants are merged
    root: Version  # only its descendants may take the place of the global weights
    first: tuple[int, int] | None = None  # number and run's clock of this start's first merge
    due: int = 0  # the number that it would have if no round had fallen out since


class Lineage:
    """Knows the line of versions of each fragment, in one start of the syncer."""

    def __init__(self, epoch: int, sync_every: int, versions: Sequence[Version]) -> None:
        self._epoch, self._sync_every = epoch, sync_every
        before = [(0, max(0, number - MOST_LAG)) for _, number in versions]
        self._lines = [_Line(new, old, old) for new, old in zip(versions, before, strict=True)]

    def admits(self, fragment: int, version: Version, merges_first: int = 0) -> bool:
        """Return whether weights on this version may enter an outer step, after so many others."""
        line = self._lines[fragment]
        return descends(version, line.newest if merges_first else line.oldest)

    def leads(self, fragment: int, version: Version, steps: int) -> bool:
        """Return whether weights from before this start are to replace the global ones.

        The steps that no merge has count half, so that a learner which only kept pace with the
        run never replaces the work of the others.
        """
        line = self._lines[fragment]
        is_longer = version[1] + steps // (2 * self._sync_every) > max(line.newest[1], line.due)
        is_ahead = version[1] > line.newest[1] or (is_longer and descends(version, line.root))
        return version[0] < self._epoch and is_ahead

    def length(self, version: Version, steps: int) -> int:
        """Return the training in a learner's weights, in merges."""
        return version[1] + steps // self._sync_every

    def may_enter(self, header: ContributionHeader) -> bool:
        """Return whether a contribution can be merged. One in `bits` holds no weights, only the
        learner's own work, which is added to the newest version."""
        fragment, base = header.fragment, header.base
        is_own_work = bool(header.bits) and base[0] == self._epoch
        return (
            is_own_work or self.admits(fragment, base) or self.leads(fragment, base, header.steps)
        )

    def next(self, fragment: int, headers: Sequence[ContributionHeader]) -> Next:
        """Decide the merge of these contributions."""
        line = self._lines[fragment]
        leaders = [one for one in headers if self.leads(fragment, one.base, one.steps)]
        if not leaders:
            floor = max(line.oldest[1], line.newest[1] - MOST_LAG)
            return Next(line.newest[1] + 1, floor, None, tuple(map(self.may_enter, headers)))
        best = max(leaders, key=lambda one: (self.length(one.base, one.steps), one.base))
        (epoch, least), number = best.base, self.length(best.base, best.steps) + 1
        takes = tuple(
            one.base[0] == epoch and one.base[1] >= least - MOST_LAG and self.may_enter(one)
            for one in headers
        )
        return Next(number, number, best.base, takes)

    def opens(self, fragment: int, clock: int) -> None:
        """Note the run's clock at which a round opens. No answer changes until it is merged."""
        line = self._lines[fragment]
        if line.first is not None:
            line.due = line.first[0] + (clock - line.first[1]) // self._sync_every

    def merged(self, fragment: int, version: Version, source: Version | None, clock: int) -> None:
        """Add the version that was made by the round which opened at this clock."""
        line = self._lines[fragment]
        if line.first is None or source is not None:
            line.first = (version[1], clock)
        line.newest, line.oldest = version, line.newest if source is None else version
        if source is not None:
            line.root = (source[0], source[1] - MOST_LAG)

    def state(self) -> list[list[list[int]]]:
        """Return plain values for a checkpoint."""
        return [[list(line.newest), list(line.oldest)] for line in self._lines]

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from the core's state in a checkpoint. Those before 0.6.0 have no lines."""
        for line, (newest, oldest) in zip(self._lines, state.get("lines", ()), strict=False):
            line.newest, line.oldest, line.root = tuple(newest), tuple(oldest), tuple(oldest)
