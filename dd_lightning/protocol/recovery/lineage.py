"""The invariant of a run: the tokens that a fragment contains never fall, except by a rollback.

Each version knows its tokens, and a learner's weights contain those of their version plus its own.
They enter an outer step only if that version is the newest one, or the one before it, since the
newest may still be on its way. All other work is late: the learner adds it to the newest weights,
or drops it.

After an outage, learners may hold more tokens than the global weights. Their weights then *lead*,
and take the place of the global ones. That merge is a *re-anchor*: an average, with no outer step.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Contents, Contribution, Join, Version

MOST_LAG = 1  # merges that a learner's weights may lack
OUTDATED = "outdated"  # the verdict on a finished learner's weights that lack more
NEAR = 2  # learners in step with the run hold less than so many rounds of unmerged work
FAR = 4  # more rounds of work than this are too valuable to be averaged away
# Merged work is replaced only by so many times its tokens. A learner that has merely kept pace with
# the run holds a little more than the run, since each apply discards a few steps.
MARGIN = 1.5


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


class Next(NamedTuple):
    """What a merge makes of its contributions.

    Attributes:
        number: of the new version. It counts H steps that no merge has had as one merge.
        floor: as in `Fragment`.
        source: the weights that a re-anchor builds on; None for an outer step.
        takes: for each contribution, whether it is merged.
        replaces: whether merged work leaves the model.
    """

    number: int
    floor: int
    source: Weights | None
    takes: tuple[bool, ...]
    replaces: bool = False


@dataclass(slots=True)
class _Line:
    newest: Version  # under the start number with which it was made
    oldest: Version  # only its descendants enter an outer step
    tokens: int = 0  # of the newest version
    before: int = 0  # tokens of the version before it
    least: int = 0  # weights with fewer tokens would undo a long merge
    shared: int = 0  # at most so many tokens are also in weights from before this start
    step: int = 0  # of the run, when the newest version's contributions were copied
    merges: int = 0  # in this start of the syncer
    replaced_at: int = 0  # the number of its last re-anchor in this start; 0: none


class Lineage:
    """Knows the line of versions of each fragment, in one start of the syncer."""

    def __init__(self, epoch: int, sync_every: int, versions: Sequence[Version]) -> None:
        self._epoch = epoch
        self._sync_every = sync_every
        self._lines = [_Line(version, (0, max(0, version[1] - MOST_LAG))) for version in versions]

    def begin_at(self, step: int) -> None:
        """Note the step of the run's first weights."""
        for line in self._lines:
            line.step = step

    # ------------------------------------------------------------------ measuring

    def contents(self, fragment: int) -> Contents:
        """Return what the fragment's newest version contains."""
        return Contents(self._lines[fragment].tokens, self._lines[fragment].step)

    def newest(self, fragment: int, own: int = 0) -> Weights:
        """Measure the fragment's newest version, with `own` tokens on top of it."""
        line = self._lines[fragment]
        return Weights((self._epoch, line.newest[1]), line.tokens, 0, own)

    def weights(
        self, fragment: int, version: Version, stated: Contents | None, steps: int, own: int
    ) -> Weights:
        """Measure weights on a version. Unless their learner has `stated` its contents, each
        merge counts as much as the newest one."""
        line = self._lines[fragment]
        each = max(1, line.tokens - line.before)
        estimate = max(0, line.tokens + (version[1] - line.newest[1]) * each)
        return Weights(version, stated.tokens if stated else estimate, steps, own)

    def stated_by(self, join: Join, fragment: int, version: Version) -> Contents | None:
        """Return what a learner's join tells of a version, or None if the estimate is better.

        After its join, a learner may apply a version that an earlier syncer had sent. That version
        contains at least as much as the one that the learner has stated.
        """
        if fragment < len(join.versions) and version[0] < self._epoch:
            held = join.versions[fragment]
            if held[0] == version[0] and held < version:
                least = join.contents_of(fragment, held)
                estimate = self.weights(fragment, version, None, 0, 0).tokens
                return least if least and least.tokens > estimate else None
        return join.contents_of(fragment, version)

    def held_by(self, member: Member, fragment: int) -> Weights:
        """Measure the weights that a learner holds, as far as it has reported."""
        version = member.versions[fragment]
        steps, _ = member.work(fragment)
        stated = self.stated_by(member.join, fragment, version)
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

    def continues(self, fragment: int, weights: Weights) -> bool:
        """Return whether these weights are from before this start, and lack no merged work."""
        is_earlier = weights.version[0] < self._epoch and not self._lines[fragment].merges
        return is_earlier and self.admits(fragment, weights)

    def leads(self, fragment: int, weights: Weights, may_replace: bool = False) -> bool:
        """Return whether these weights call for a re-anchor.

        Weights that lack merged work do so only if their learner `may_replace` that.
        """
        line = self._lines[fragment]
        # An outer step on so much work would overshoot.
        is_far = weights.inherited > line.tokens or weights.steps >= NEAR * self._sync_every
        if self.continues(fragment, weights):
            return is_far
        is_richer = may_replace and weights.tokens > line.tokens
        return is_richer and (is_far or not self.admits(fragment, weights))

    def challenge(
        self,
        held: Mapping[int, Weights],
        round_tokens: float,
        coming: Mapping[int, Weights] | None = None,
    ) -> bool:
        """Return whether a learner's fragments hold clearly more tokens than the global ones.

        They are judged together, since fragments of two lines would not form a model. The weights
        that are `coming` stand in for the global ones. If some of those lack much training, the
        others are worth no more.
        """
        others = {index: (coming or {}).get(index) or self.newest(index) for index in held}
        most = min((other.tokens for other in others.values()), default=0) + FAR * round_tokens
        trained = merged = 0.0  # its surplus in all tokens, and in those that were merged once
        for fragment, weights in held.items():
            line = self._lines[fragment]
            other = others[fragment]
            is_of_one_start = weights.version[0] == other.version[0]
            shared = min(weights.inherited, other.inherited if is_of_one_start else line.shared)
            trained += weights.tokens - shared - MARGIN * max(0, min(other.tokens, most) - shared)
            merged += weights.inherited - other.tokens
        return max(trained, merged) > FAR * round_tokens * len(held)

    def is_just_recovered(self, fragment: int) -> bool:
        """Return whether a re-anchor has made the fragment's newest version, or the first merge
        after a restart. Its next merge waits for all other fragments, and so may be long."""
        line = self._lines[fragment]
        is_first = line.merges == 1 and self._epoch > 1
        return is_first or 0 < line.replaced_at == line.newest[1]

    def as_restored(self) -> set[int]:
        """Return the fragments that this start of the syncer has not merged yet."""
        return {fragment for fragment, line in enumerate(self._lines) if not line.merges}

    def is_replaced(self, fragment: int, version: Version) -> bool:
        """Return whether a re-anchor has put other weights in the place of this version."""
        return version < (self._epoch, self._lines[fragment].replaced_at)

    def richest(self, uploads: Sequence[Contribution]) -> Contribution:
        """Return the contribution whose weights hold the most tokens."""
        return max(uploads, key=lambda upload: self.uploaded(upload).tokens)

    def outer_step(self, fragment: int, uploads: Sequence[Contribution]) -> Next:
        """Return the ordinary merge of these contributions."""
        line = self._lines[fragment]
        admitted = tuple(self.admits(fragment, self.uploaded(upload)) for upload in uploads)
        floor = max(line.oldest[1], line.newest[1] - MOST_LAG)
        return Next(line.newest[1] + 1, floor, None, admitted)

    def reanchor(self, fragment: int, best: Weights, takes: tuple[bool, ...]) -> Next:
        """Return the merge that averages the leading weights with the others that it `takes`."""
        line = self._lines[fragment]
        number = max(line.newest[1] + 1, best.version[1] + best.steps // self._sync_every) + 1
        has_all = self.continues(fragment, best) or best.version == self.newest(fragment).version
        return Next(number, number, best, takes, not has_all)

    def merged(
        self,
        merge: Merge,
        used: Sequence[Contribution],
        step: int,
        stretch: float = 1.0,
        adds_late_work: bool = False,
        small: Container[str] = (),
    ) -> None:
        """Add the version that was made of these contributions, which are of the run's `step`.

        Rounds are `stretch` times rarer than planned. If the codec `adds_late_work`, even richer
        weights do not undo a long merge. The steps of `small` learners do not make it long.
        """
        line = self._lines[merge.fragment]
        given = list(map(self.uploaded, used))
        inherited = max(held.inherited for held in given)
        usual = self._sync_every * stretch
        long = max(int(held.own * (1 - FAR * usual / held.steps)) for held in given)
        is_replaced = merge.version[1] > line.newest[1] + 1  # by leading weights
        kept = min(line.tokens, inherited) if is_replaced else line.tokens
        line.before = line.tokens
        line.least = max(line.tokens, kept + long)
        line.tokens = max(line.least, inherited + sum(held.own for held in given))
        large = [upload.work for upload in used if upload.learner not in small]
        is_long = any(not work.bits and work.steps > FAR * usual for work in large)
        line.oldest = merge.version if is_long and adds_late_work else line.newest
        line.merges += 1
        line.newest = merge.version
        line.step = step
        if is_replaced:
            line.oldest = merge.version
            line.shared = inherited
            line.replaced_at = merge.version[1]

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
            line.shared = line.tokens
            line.step = state["fragment_steps"][fragment] if "fragment_steps" in state else step
