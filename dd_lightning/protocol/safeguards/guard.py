"""The guard decides which contributions of a round are outliers.

It sees sizes (root mean squares, so that fragments are comparable) and how far each learner's
schedule has raised its learning rate. `health.py` decides what becomes of a learner that is
refused. `README.md` beside this package has the rules.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean, median_high, median_low
from typing import Any, NamedTuple

NON_FINITE = "non-finite"
NORM = "norm"
FAULTS = (NON_FINITE, NORM)  # reasons after which the learner reloads
DEFERRED = "deferred"  # unusual, with no peer to compare to: the learner keeps that work for now

RECENT = 4  # merges of a fragment that tell what is usual
WARM_UP = 2  # merges of a fragment before its history is trusted
ABOVE_PEAK = 2.0  # times the largest usual update so far: passes, as when a schedule restarts
ABOVE_WEIGHTS = 3.0  # times the weights: an update that no schedule explains
LEAST_WEIGHTS = 0.1  # the size assumed of smaller weights, which may have begun at zero
BUFFER_SLACK = 6.0  # running statistics vary more than updates
ABSURD = 1e12  # the ratio that counts where nothing tells what is usual


@dataclass(frozen=True, slots=True)
class Measured:
    """The sizes of one contribution.

    Attributes:
        size: the root mean square of its outer gradient.
        span: the training that it covers, in units of `sync_every` steps.
        buffers: the size of each tensor that is averaged without the outer optimizer.
        rate_factor: the highest learning rate that its learner's schedule has reached, relative
            to the rate that the learner was configured with. A wrong setting does not show in it.
    """

    learner: str
    size: float
    span: float = 1.0
    buffers: Mapping[str, float] = field(default_factory=dict)
    rate_factor: float = 1.0

    @property
    def least(self) -> float:
        """The contribution's size per span if all its steps went the same way: a lower bound."""
        return self.size / max(1.0, self.span)

    @property
    def typical(self) -> float:
        """The contribution's size per span if its steps were a random walk."""
        return self.size / math.sqrt(self.span)


class Finding(NamedTuple):
    """Why a contribution is not merged: the tape's verdict, and the evidence in words."""

    reason: str
    evidence: str


NOT_FINITE = Finding(NON_FINITE, "its values are not finite")


@dataclass(slots=True)
class _History:
    """What was merged into one fragment."""

    recent: list[float] = field(default_factory=list)  # median sizes of the last merges
    at_full_rate: list[float] = field(default_factory=list)  # the same, divided by `rate_factor`
    peak: float = 0.0  # the largest such median of the run
    buffers: dict[str, float] = field(default_factory=dict)  # the largest size of each
    senders: list[str] = field(default_factory=list)  # learners whose buffers were merged


class Guard:
    """Judges contributions against their peers and against what was merged before.

    Args:
        ratio: `algorithm.max_norm_ratio`; with None only non-finite updates are refused.
    """

    def __init__(self, ratio: float | None) -> None:
        self.ratio = ratio
        self._history: defaultdict[int, _History] = defaultdict(_History)

    def knows(self, fragment: int) -> bool:
        """Return whether the fragment has been merged often enough to tell what is usual."""
        return len(self._history[fragment].recent) >= WARM_UP

    def judge(
        self,
        fragment: int,
        round_: Sequence[Measured],
        global_size: Callable[[str | None], float],
        can_defer: bool = False,
    ) -> dict[str, Finding]:
        """Return what is wrong with the contributions of a round, by learner.

        Args:
            global_size: measures a global buffer or, given None, the fragment's parameters. That
                is a pass over them, so it is called only in doubt.
            can_defer: another learner could take part in a later round.
        """
        found = {update.learner: NOT_FINITE for update in round_ if not math.isfinite(update.size)}
        finite = [update for update in round_ if update.learner not in found]
        if self.ratio is None:
            return found
        for update in finite:
            peers = [other for other in finite if other.learner != update.learner]
            case = (fragment, update, peers, global_size, can_defer)
            if finding := self._judge_update(*case) or self._judge_buffers(*case):
                found[update.learner] = finding
        return found

    def judge_weights(
        self, sizes: Mapping[str, float], witnesses: Sequence[str]
    ) -> dict[str, Finding]:
        """Judge learners by the sizes of their weights, where the global ones are no yardstick."""
        found = {}
        for learner, size in sizes.items():
            peers = [sizes[other] for other in witnesses if other != learner]
            if self.ratio and peers and size > self.ratio * max(median_high(peers), LEAST_WEIGHTS):
                found[learner] = _outlier("its weights are", size, median_high(peers))
        return found

    def remember(self, fragment: int, merged: Sequence[Measured]) -> None:
        """Add the contributions that were merged to the fragment's history."""
        history = self._history[fragment]
        # Of two the smaller counts, so that one which diverges slowly does not raise its own bound.
        median = median_low if self.knows(fragment) else median_high
        if size := median([update.typical for update in merged]):
            history.recent = [*history.recent, size][-RECENT:]
            history.peak = max(history.peak, size)
        if size := median(_at_full_rate(merged)):
            history.at_full_rate = [*history.at_full_rate, size][-RECENT:]
        for update in merged:
            if update.buffers and update.learner not in history.senders:
                history.senders.append(update.learner)
            for name, size in update.buffers.items():
                history.buffers[name] = max(size, history.buffers.get(name, 0.0))

    def state_dict(self) -> dict[int, dict[str, Any]]:
        """Return the history as plain values."""
        return {fragment: asdict(history) for fragment, history in self._history.items()}

    def state_of(self, fragment: int) -> dict[int, dict[str, Any]]:
        """Return what `state_dict` has of one fragment."""
        return {fragment: asdict(self._history[fragment])} if fragment in self._history else {}

    def load_state_dict(self, state: Mapping[int, Mapping[str, Any]]) -> None:
        """Continue with a saved history."""
        self._history.update({fragment: _History(**row) for fragment, row in state.items()})

    def _usual(self, fragment: int, peers: Sequence[Measured]) -> float:
        """Return the size to expect. It is at least the model's mean, since a fragment may rest
        until some learner's data needs it, as an expert or a task's head does."""
        model = [history.recent[-1] for history in self._history.values() if history.recent]
        of_peers = median_high([peer.typical for peer in peers] or [0.0])
        return max(of_peers, fmean(model or [0.0]), *self._history[fragment].recent)

    def _fits_its_rate(self, fragment: int, update: Measured, peers: Sequence[Measured]) -> bool:
        """Return whether the others' updates would be about as large at this learner's rate."""
        assert self.ratio is not None
        histories = self._history.values()
        model = [history.at_full_rate[-1] for history in histories if history.at_full_rate]
        own = self._history[fragment].at_full_rate
        usual = max(median_high(_at_full_rate(peers)), fmean(model or [0.0]), *own)
        return update.least <= self.ratio * usual * update.rate_factor

    def _judge_update(
        self,
        fragment: int,
        update: Measured,
        peers: Sequence[Measured],
        global_size: Callable[[str | None], float],
        can_defer: bool,
    ) -> Finding | None:
        """Return a finding if the update is an outlier, and None otherwise.

        It passes if it is near the usual size, or if its learning rate explains it. Otherwise it is
        refused where peers or a history contradict it, and deferred where a later peer could tell.
        """
        assert self.ratio is not None
        usual = self._usual(fragment, peers)
        is_known = self.knows(fragment)
        peak = max(self._history[fragment].peak, fmean(h.peak for h in self._history.values()))
        if update.least <= max(self.ratio * usual, ABOVE_PEAK * peak):
            return None
        of_weights = update.size / max(global_size(None), LEAST_WEIGHTS)
        if of_weights <= ABOVE_WEIGHTS and self._fits_its_rate(fragment, update, peers):
            return None
        finding = _outlier("its update is", update.least, usual)
        if peers:  # in a run's first steps their rates may still be near zero
            return finding if is_known or of_weights > 1 / ABOVE_WEIGHTS else None
        if of_weights > (ABOVE_WEIGHTS if is_known else ABSURD):
            return finding
        is_doubtful = is_known or of_weights > ABOVE_WEIGHTS
        return finding._replace(reason=DEFERRED) if can_defer and is_doubtful else None

    def _judge_buffers(
        self,
        fragment: int,
        update: Measured,
        peers: Sequence[Measured],
        global_size: Callable[[str | None], float],
        can_defer: bool,
    ) -> Finding | None:
        """Return a finding if one of the contribution's buffers is an outlier, and None otherwise.

        Statistics follow a learner's data, so its first ones may be of almost any size. An unfrozen
        parameter comes as a difference, and its first difference may hold a single step.
        """
        assert self.ratio is not None
        history = self._history[fragment]
        is_known = self.knows(fragment) and update.learner in history.senders
        for name, size in update.buffers.items():
            others = [other.buffers[name] for other in peers if name in other.buffers]
            before = history.buffers.get(name, 0.0)
            usual = max(before, median_high(others or [0.0]))
            if size <= BUFFER_SLACK * self.ratio * usual:
                continue
            if size <= max(global_size(name), LEAST_WEIGHTS) / ABOVE_WEIGHTS:
                continue
            finding = _outlier(f"its {name} is", size, usual)
            if size > ABSURD * max(1.0, usual or global_size(name)):
                return finding
            if is_known and before and (peers or can_defer):
                return finding if peers else finding._replace(reason=DEFERRED)
        return None


def _at_full_rate(updates: Sequence[Measured]) -> list[float]:
    """Return each update's typical size at a `rate_factor` of 1, or [0] if all rates are zero."""
    sizes = [update.typical / update.rate_factor for update in updates if update.rate_factor]
    return sizes or [0.0]


def _outlier(subject: str, size: float, usual: float) -> Finding:
    how = f"{size / usual:.3g} times the usual size" if usual else f"of size {size:.3g}"
    return Finding(NORM, f"{subject} {how}")
