"""The invariant of a run: the tokens that a fragment contains never fall, except by a rollback.

Each version knows its tokens, and a learner's weights contain those of their version plus its own.
They enter an outer step only if that version is the newest one, or the one before it, since the
newest may still be on its way. All other work is late: the learner adds it to the newest weights,
or drops it.

A *line* is a series of ordinary merges. Each commit of a pass begins a new one.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import Any, NamedTuple

from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Contents, Contribution, Version

MOST_LAG = 1  # merges that a learner's weights may lack
OUTDATED = "outdated"  # the verdict on a finished learner's weights that lack more
NEAR = 2  # learners in step with the run hold less than so many rounds of unmerged work
FAR = 4  # more rounds of work than this are too valuable to be averaged away


def descends(version: Version, ancestor: Version) -> bool:
    """Return whether a version is that one, or a later one on its line.

    A start of the syncer gives the checkpoint's version its own start number, and counts on.
    """
    return version[0] >= ancestor[0] and version[1] >= ancestor[1]


class Weights(NamedTuple):
    """A learner's fragment: a version with `inherited` tokens, and `steps` with `own` tokens."""

    version: Version
    inherited: int
    steps: int
    own: int

    @property
    def tokens(self) -> int:
        return self.inherited + self.own


@dataclass(slots=True)
class _Line:
    newest: Version  # under the start number with which it was made
    oldest: Version  # only its descendants enter an outer step
    tokens: int = 0  # of the newest version
    before: int = 0  # tokens of the version before it
    least: int = 0  # weights with fewer tokens would undo a long merge
    step: int = 0  # of the run, when the newest version's contributions were copied
    restored: int = -1  # the number of the checkpoint's version; -1 without a checkpoint
    saved_from: Version = (0, 0)  # `oldest`, as the checkpoint has it
    replaced_at: int = 0  # the number of its last commit in this start; 0: none


class Lineage:
    """Knows the line of versions of each fragment, in one start of the syncer."""

    def __init__(self, epoch: int, sync_every: int, versions: Sequence[Version]) -> None:
        self._epoch = epoch
        self._sync_every = sync_every
        self._lines = [_Line(version, (0, max(0, version[1] - MOST_LAG))) for version in versions]
        self._spans: deque[int] = deque(maxlen=3 * len(versions))  # steps of the last merges
        self.has_grown = False  # by an ordinary merge, since the last commit or this start

    def begin_at(self, step: int) -> None:
        """Note the step of the run's first weights."""
        for line in self._lines:
            line.step = step

    # ------------------------------------------------------------------ measuring

    def contents(self, fragment: int) -> Contents:
        """Return what the fragment's newest version contains."""
        return Contents(self._lines[fragment].tokens, self._lines[fragment].step)

    @property
    def worth(self) -> int:
        """The tokens in the poorest fragment."""
        return min((line.tokens for line in self._lines), default=0)

    @property
    def steps(self) -> list[int]:
        """The run's step in each fragment."""
        return [line.step for line in self._lines]

    @property
    def usual_steps(self) -> int:
        """The steps between two merges of a fragment, as observed; 0 if unknown."""
        return median_low(self._spans) if len(self._spans) > len(self._lines) else 0

    def lag(self, fragment: int, version: Version, tokens: int) -> float:
        """Return how many merges a version with so many tokens lacks; infinity if it is not on
        the line. Of an earlier start only the checkpoint's last two versions are known to be."""
        line = self._lines[fragment]
        start, number = version
        if self.is_replaced(fragment, version):
            return math.inf
        is_saved = line.restored - MOST_LAG <= number <= line.restored and tokens <= line.tokens
        if start < self._epoch and not (is_saved and descends(version, line.saved_from)):
            return math.inf
        return line.newest[1] - number

    @property
    def is_as_restored(self) -> bool:
        """Whether this start has neither merged nor committed anything."""
        return not self.has_grown and not any(line.replaced_at for line in self._lines)

    def is_commit(self, fragment: int, version: Version) -> bool:
        """Return whether the last commit has made this version."""
        replaced_at = self._lines[fragment].replaced_at
        return bool(replaced_at) and version == (self._epoch, replaced_at)

    def is_continued_by(self, versions: Sequence[Version]) -> bool:
        """Return whether weights on these versions have all merges of the restored checkpoint,
        and the global weights have had no others."""
        pairs = zip(versions, self._lines, strict=True)
        return self.is_as_restored and all(descends(held, line.oldest) for held, line in pairs)

    def weights(
        self, fragment: int, version: Version, stated: Contents | None, steps: int, own: int
    ) -> Weights:
        """Measure weights on a version. Unless their learner has `stated` its contents, each
        merge counts as much as the newest one."""
        line = self._lines[fragment]
        each = max(1, line.tokens - line.before)
        estimate = max(0, line.tokens + (version[1] - line.newest[1]) * each)
        return Weights(version, stated.tokens if stated else estimate, steps, own)

    def held_by(self, member: Member, fragment: int) -> Weights:
        """Measure the weights that a learner holds, as far as it has reported."""
        version = member.versions[fragment]
        steps, _ = member.work(fragment)
        stated = member.join.contents_of(fragment, version)
        return self.weights(fragment, version, stated, steps, member.account.pending(fragment))

    def uploaded(self, upload: Contribution) -> Weights:
        """Measure a contribution. One in `bits` is the learner's own work on the newest version."""
        header = upload.work
        line = self._lines[header.fragment]
        work = (header.steps, header.tokens)
        if header.bits:
            return Weights((self._epoch, line.newest[1]), line.tokens, *work)
        return self.weights(header.fragment, header.base, upload.contents, *work)

    # ------------------------------------------------------------------ deciding

    def admits(self, fragment: int, weights: Weights, merges_first: int = 0) -> bool:
        """Return whether these weights may enter an outer step, after so many other merges."""
        line = self._lines[fragment]
        oldest = line.newest if merges_first else line.oldest
        return descends(weights.version, oldest) and weights.tokens >= line.least

    def is_replaced(self, fragment: int, version: Version) -> bool:
        """Return whether a commit has put other weights in the place of this version."""
        replaced_at = self._lines[fragment].replaced_at
        return replaced_at > 0 and version < (self._epoch, replaced_at)

    def floor(self, fragment: int) -> int:
        """Return `Fragment.floor` for the fragment's next ordinary merge."""
        line = self._lines[fragment]
        return max(line.oldest[1], line.newest[1] - MOST_LAG)

    def merged(
        self,
        merge: Merge,
        used: Sequence[Contribution],
        step: int,
        stretch: float = 1.0,
        adds_late_work: bool = False,
        small: Container[str] = (),
        apart: Container[str] = (),
    ) -> None:
        """Add the version that was made of these contributions, which are of the run's `step`.

        Rounds are `stretch` times rarer than planned. If the codec `adds_late_work`, even richer
        weights do not undo a long merge. The steps of `small` learners do not make it long. The
        work of learners that are `apart` counts as one round's, to which the merge has scaled it.
        """
        line = self._lines[merge.fragment]
        usual = self._sync_every * stretch
        given = list(map(self.uploaded, used))
        for index, held in enumerate(given):
            if used[index].learner in apart and held.steps > usual:
                given[index] = held._replace(
                    steps=int(usual), own=int(held.own * usual / held.steps)
                )
        inherited = max(held.inherited for held in given)
        long = max(int(held.own * (1 - FAR * usual / held.steps)) for held in given)
        line.before = line.tokens
        line.least = line.tokens + max(0, long)
        line.tokens = max(line.least, inherited + sum(held.own for held in given))
        large = [upload.work for upload in used if upload.learner not in small]
        is_long = any(not work.bits and work.steps > FAR * usual for work in large)
        line.oldest = merge.version if is_long and adds_late_work else line.newest
        line.newest = merge.version
        self._spans.append(step - line.step)
        line.step = step
        self.has_grown = True

    def committed(self, merge: Merge, contents: Contents) -> None:
        """Begin a new line with the version that a commit has made."""
        line = self._lines[merge.fragment]
        line.before = line.least = line.tokens = contents.tokens
        line.step = contents.step
        line.oldest = line.newest = merge.version
        line.replaced_at = merge.version[1]
        self.has_grown = False

    # ------------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        """Return plain values for a checkpoint."""
        return {
            "lines": [[list(line.newest), list(line.oldest)] for line in self._lines],
            "line_tokens": [[line.tokens, line.before, line.least] for line in self._lines],
        }

    def restore(self, state: Mapping[str, Any], step: int) -> None:
        """Go on from the core's state in a checkpoint of this step."""
        for fragment, line in enumerate(self._lines):
            line.tokens, line.before, line.least = state["line_tokens"][fragment]
            line.newest, line.oldest = map(tuple, state["lines"][fragment])
            line.restored = line.newest[1]
            line.saved_from = line.oldest
            line.step = state["fragment_steps"][fragment] if "fragment_steps" in state else step
