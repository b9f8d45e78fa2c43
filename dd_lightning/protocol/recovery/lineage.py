"""The invariant of a run: the tokens that a fragment contains never fall, except by a rollback.

Each version knows its tokens, and a learner's weights contain those of their version plus its own.
They enter an outer step only if that version is the newest one, or the one before it, since the
newest may still be on its way. All other work is late: the learner adds it to the newest weights,
or drops it.

After an outage, learners may hold more tokens than the global weights. Their weights then *lead*,
and take the place of the global ones. That merge is a *re-anchor*: an average, with no outer step.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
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
    is_as_restored: bool = True  # this start of the syncer has not merged it yet
    replaced_at: int = 0  # the number of its last re-anchor in this start; 0: none
    rivals: set[Version] = field(default_factory=set)  # weights on these may replace merged work


class Lineage:
    """Knows the line of versions of each fragment, in one start of the syncer."""

    def __init__(self, epoch: int, sync_every: int, versions: Sequence[Version]) -> None:
        self._epoch = epoch
        self._sync_every = sync_every
        self._taken: set[int] = set()  # earlier starts whose weights a re-anchor has built on
        self._was_taken: dict[str, bool] = {}  # by the first re-anchor that had the survivor
        self._lines = [_Line(version, (0, max(0, version[1] - MOST_LAG))) for version in versions]

    def begin_at(self, step: int) -> None:
        """Note the step of the run's first weights."""
        for line in self._lines:
            line.step = step

    # ------------------------------------------------------------------ measuring

    def contents(self, fragment: int) -> Contents:
        """Return what the fragment's newest version contains."""
        return Contents(self._lines[fragment].tokens, self._lines[fragment].step)

    def weights(
        self, fragment: int, version: Version, stated: Contents | None, steps: int, own: int
    ) -> Weights:
        """Measure weights on a version. Unless their learner has `stated` its contents, as files of
        releases before 0.7.0 do not, each merge counts as much as the newest one."""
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

    def _uploaded(self, upload: Contribution) -> Weights:
        """Measure a contribution. One in `bits` is the learner's own work on the newest version."""
        header = upload.work
        line = self._lines[header.fragment]
        work = (header.steps, header.tokens)
        if header.bits and header.base[0] == self._epoch:
            return Weights((self._epoch, line.newest[1]), line.tokens, *work)
        return self.weights(header.fragment, header.base, upload.contents, *work)

    # ------------------------------------------------------------------ deciding

    def admits(self, fragment: int, weights: Weights, merges_first: int = 0) -> bool:
        """Return whether these weights may enter an outer step, after so many other merges."""
        line = self._lines[fragment]
        oldest = line.newest if merges_first else line.oldest
        return descends(weights.version, oldest) and weights.tokens >= line.least

    def _continues(self, fragment: int, weights: Weights) -> bool:
        """Return whether these weights are from before this start, and lack no merged work."""
        is_earlier = weights.version[0] < self._epoch and self._lines[fragment].is_as_restored
        return is_earlier and self.admits(fragment, weights)

    def leads(self, fragment: int, weights: Weights) -> bool:
        """Return whether these weights call for a re-anchor."""
        line = self._lines[fragment]
        if self._continues(fragment, weights):  # an outer step on so much work would overshoot
            return weights.inherited > line.tokens or weights.steps >= NEAR * self._sync_every
        return self._is_rival(line, weights.version) and weights.tokens > line.tokens

    def _is_rival(self, line: _Line, version: Version) -> bool:
        """After its join, a learner may still apply a version that an earlier syncer had sent."""
        start, _ = version
        if start == self._epoch:
            return version in line.rivals
        return any(rival[0] == start and rival <= version for rival in line.rivals)

    def is_chosen(self, weights: Weights) -> bool:
        """Return whether other fragments were recovered from weights of the same earlier start.

        These are then taken too unless they hold fewer tokens, so that the model is of one line.
        """
        return weights.version[0] in self._taken

    def challenge(
        self, held: Mapping[int, Weights], round_tokens: float, is_source: bool = False
    ) -> bool:
        """Let a learner's fragments replace merged work, if they hold clearly more tokens.

        They are judged together, since fragments of two lines would not form a model. Returns
        whether any of them is a new rival. `is_source`: other fragments have been recovered from
        this learner, or are about to be.
        """
        trained = merged = 0.0  # its surplus in all tokens, and in those that were merged once
        for fragment, weights in held.items():
            line = self._lines[fragment]
            most = line.shared if weights.version[0] < self._epoch else line.tokens
            shared = min(weights.inherited, most)
            trained += weights.tokens - shared - MARGIN * (line.tokens - shared)
            merged += weights.inherited - line.tokens
        if max(trained, merged) <= FAR * round_tokens * len(held):
            held = {
                fragment: weights
                for fragment, weights in held.items()
                if self._completes(fragment, weights, round_tokens, is_source)
            }
        new = [fragment for fragment, weights in held.items() if self._is_new(fragment, weights)]
        for fragment in new:
            self._lines[fragment].rivals.add(held[fragment].version)
        return bool(new)

    def let_lead(self, fragment: int, version: Version) -> None:
        """Let weights on this version of the present start call for a re-anchor."""
        self._lines[fragment].rivals.add(version)

    def outdoes(self, fragment: int, weights: Weights, other: Weights, round_tokens: float) -> bool:
        """Return whether these weights would win a `challenge` once the others were recovered."""
        shared = min(weights.inherited, other.inherited)
        if weights.version[0] != other.version[0]:
            shared = min(shared, self._lines[fragment].shared)
        trained = weights.tokens - shared - MARGIN * (other.tokens - shared)
        return max(trained, weights.inherited - other.tokens) > FAR * round_tokens

    def _is_new(self, fragment: int, weights: Weights) -> bool:
        """Return whether these weights are no rival yet, and have not just lost to richer ones."""
        line = self._lines[fragment]
        has_lost = line.replaced_at and weights.tokens <= line.tokens
        return weights.version not in line.rivals and not has_lost

    def _completes(
        self, fragment: int, weights: Weights, round_tokens: float, is_source: bool
    ) -> bool:
        """Return whether the fragment has gone on without these weights, unlike the others."""
        line = self._lines[fragment]
        is_richer = weights.tokens > line.tokens + NEAR * round_tokens
        if is_source:
            is_earlier = weights.version[0] < self._epoch
            return is_richer and is_earlier and not self._continues(fragment, weights)
        has_gone_on = not (line.is_as_restored or line.replaced_at)
        return is_richer and has_gone_on and self.is_chosen(weights)

    def may_enter(self, upload: Contribution) -> bool:
        """Return whether a contribution can be merged."""
        fragment = upload.header.fragment
        weights = self._uploaded(upload)
        return self.admits(fragment, weights) or self.leads(fragment, weights)

    def is_just_recovered(self, fragment: int) -> bool:
        """Return whether a re-anchor has made the fragment's newest version."""
        line = self._lines[fragment]
        return 0 < line.replaced_at == line.newest[1]

    def as_restored(self) -> set[int]:
        """Return the fragments that this start of the syncer has not merged yet."""
        return {fragment for fragment, line in enumerate(self._lines) if line.is_as_restored}

    def is_replaced(self, fragment: int, version: Version) -> bool:
        """Return whether a re-anchor has put other weights in the place of this version."""
        return version < (self._epoch, self._lines[fragment].replaced_at)

    def richest(self, uploads: Sequence[Contribution]) -> Contribution:
        """Return the contribution whose weights hold the most tokens."""
        return max(uploads, key=lambda upload: self._uploaded(upload).tokens)

    def next(self, fragment: int, uploads: Sequence[Contribution]) -> Next:
        """Decide the merge of these contributions, so that it contains the most tokens."""
        line = self._lines[fragment]
        given = list(map(self._uploaded, uploads))
        admitted = tuple(self.admits(fragment, held) for held in given)
        leaders = [held for held in given if self.leads(fragment, held)]
        if best := self._best(fragment, leaders):
            takes = tuple(self._goes_with(best, upload) for upload in uploads)
            own = list(zip((held.own for held in given), takes, admitted, strict=True))
            brought = sum(tokens for tokens, is_taken, _ in own if is_taken)
            dropped = sum(tokens for tokens, is_taken, fits in own if fits and not is_taken)
            if best.inherited + brought > line.tokens + (0 if self.is_chosen(best) else dropped):
                number = (
                    max(line.newest[1] + 1, best.version[1] + best.steps // self._sync_every) + 1
                )
                return Next(number, number, best, takes, not self._continues(fragment, best))
        floor = max(line.oldest[1], line.newest[1] - MOST_LAG)
        return Next(line.newest[1] + 1, floor, None, admitted)

    def _best(self, fragment: int, leaders: Sequence[Weights]) -> Weights | None:
        """Return the richest of these weights. Those of the start from which other fragments were
        recovered give way only to clearly richer ones, so that the model is of one line."""
        ranked = sorted(leaders, key=lambda held: (held.tokens, held.version), reverse=True)
        chosen = next(filter(self.is_chosen, ranked), None)
        if chosen is not None and not self.outdoes(fragment, ranked[0], chosen, round_tokens=0):
            return chosen
        return next(iter(ranked), None)

    def _goes_with(self, best: Weights, upload: Contribution) -> bool:
        """Return whether a re-anchor averages this contribution with the leading weights.

        A site that has lost the syncer before the others lacks their last merges. It is taken if it
        brings more than it lacks, and then in all fragments alike.
        """
        held = self._uploaded(upload)
        if held.version[0] != best.version[0]:
            # Each start names the checkpoint's version anew, so both may have trained on that one.
            fragment = upload.work.fragment
            saved = self._lines[fragment].newest[1]
            return all(
                self._continues(fragment, weights) and weights.version[1] <= saved
                for weights in (held, best)
            )
        if abs(held.version[1] - best.version[1]) <= MOST_LAG:
            return True
        brings_more = held.own > best.inherited - held.inherited
        is_on_the_line = self._continues(upload.work.fragment, held)
        return is_on_the_line and self._was_taken.get(upload.learner, brings_more)

    def closed(self, uploads: Sequence[Contribution], made: Next) -> None:
        """Note whose weights a round has taken, once it has closed with these contributions."""
        if made.source is not None:
            for upload, is_taken in zip(uploads, made.takes, strict=True):
                if upload.work.base[0] == made.source.version[0] < self._epoch:
                    self._was_taken.setdefault(upload.learner, is_taken)

    def merged(
        self, merge: Merge, used: Sequence[Contribution], step: int, stretch: float = 1.0
    ) -> None:
        """Add the version that was made of these contributions, which are of the run's `step`.

        Rounds are `stretch` times rarer than planned.
        """
        line = self._lines[merge.fragment]
        given = list(map(self._uploaded, used))
        inherited = max(held.inherited for held in given)
        usual = self._sync_every * stretch
        long = max(int(held.own * (1 - FAR * usual / held.steps)) for held in given)
        is_replaced = merge.version[1] > line.newest[1] + 1  # by leading weights
        kept = min(line.tokens, inherited) if is_replaced else line.tokens
        line.before = line.tokens
        line.least = max(line.tokens, kept + long)
        line.tokens = max(line.least, inherited + sum(held.own for held in given))
        line.oldest = line.newest
        line.newest = merge.version
        line.step = step
        line.is_as_restored = False
        if is_replaced:
            line.oldest = merge.version
            line.shared = inherited
            line.rivals = set()
            line.replaced_at = merge.version[1]
            self._taken |= {held.version[0] for held in given} - {self._epoch}

    # ------------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        """Return plain values for a checkpoint."""
        return {
            "lines": [[list(line.newest), list(line.oldest)] for line in self._lines],
            "line_tokens": [[line.tokens, line.before, line.least] for line in self._lines],
        }

    def restore(self, state: Mapping[str, Any], merged: Sequence[int], step: int) -> None:
        """Go on from the core's state in a checkpoint of this step.

        Checkpoints before 0.6.0 have no lines. In those before 0.7.0, a fragment contains the
        tokens that the accounts have `merged`.
        """
        for fragment, (line, tokens) in enumerate(zip(self._lines, merged, strict=True)):
            line.tokens = tokens
            line.before = tokens - tokens // max(1, line.newest[1])
            if "line_tokens" in state:
                line.tokens, line.before, line.least = state["line_tokens"][fragment]
            if "lines" in state:
                line.newest, line.oldest = map(tuple, state["lines"][fragment])
            line.shared = line.tokens
            line.step = state["fragment_steps"][fragment] if "fragment_steps" in state else step
