"""A report's curves of the merges, or of the steps of a data-parallel run."""

from __future__ import annotations

import copy
from collections import defaultdict

from dd_lightning.records.bounded import (
    MOST_ROWS,
    Clock,
    Curve,
    Downsampled,
    drop_oldest,
    retimed,
    retimed_each,
)
from dd_lightning.records.follower import savable
from dd_lightning.records.tape import Event, Observer, finite

MOST_MARKED = 120  # rounds whose contributions are kept
MOST_LOGGED = 4096  # names under which a merge rule logs
FORGOTTEN = ""  # in `shares`: all learners that are gone for good


@savable
class MergeCurves(Observer):
    """Collects the curves. Each row of a curve begins with its time."""

    def __init__(self) -> None:
        self.contributors: Curve = Downsampled(MOST_ROWS, "last")
        # The seconds until the quorum and of grace, or of the slowest member and the all-reduce.
        self.durations: Downsampled[tuple[float, float, float]] = Downsampled(MOST_ROWS, "longest")
        # The lowest and the highest version among the fragments.
        self.versions: Downsampled[tuple[float, int, int]] = Downsampled(MOST_ROWS, "last")
        self.agreements: Curve = Downsampled(MOST_ROWS, "last")  # where several contributed
        self.round_gaps: Curve = Downsampled(MOST_ROWS, "last")  # seconds between two openings
        self.shares = defaultdict[str, float](float)  # of merges' weight, by learner, summed
        # By learner: the time and round of its contributions, for one round in `marked_every`.
        self.contributed: dict[str, list[tuple[float, int]]] = defaultdict(list)
        self.marked_every = 1
        self._logged: dict[str, tuple[float, int]] = {}  # by the merge rule: sum and count
        self._versions: dict[int, int] = {}  # by fragment
        self._num_fragments = 0
        self._agreement_sum = 0.0
        self._opened_s: float | None = None  # of the newest round

    @property
    def mean_agreement(self) -> float | None:
        """The mean over all merges that had more than one contribution."""
        return self._agreement_sum / self.agreements.added if self.agreements else None

    @property
    def merge_means(self) -> dict[str, float]:
        """The mean over all merges of each number that the merge rule has logged."""
        return {name: total / count for name, (total, count) in self._logged.items()}

    @property
    def has_forgotten(self) -> bool:
        """Whether learners are gone for good, which have no lane and no curve any more."""
        return FORGOTTEN in self.shares

    def with_clock(self, clock: Clock) -> MergeCurves:
        """Return a copy whose drawn curves follow another clock. `round_gaps` is not drawn."""
        moved = copy.copy(self)
        for name, curve in vars(self).items():
            if isinstance(curve, Downsampled) and curve is not self.round_gaps:
                setattr(moved, name, retimed(curve, clock))
        moved.contributed = retimed_each(self.contributed, clock)
        return moved

    def on_layout(self, event: Event) -> None:
        self._num_fragments = len(event["elements"])

    def on_round_open(self, event: Event) -> None:
        if self._opened_s is not None:
            self.round_gaps.add((event["t_s"], event["t_s"] - self._opened_s))
        self._opened_s = event["t_s"]

    def on_contribution(self, event: Event) -> None:
        if event["verdict"] == "accepted" and event["round"] % self.marked_every == 0:
            self.contributed[event["learner"]].append((event["t_s"], event["round"]))

    def on_merge(self, event: Event) -> None:
        at_s = event["t_s"]
        self.contributors.add((at_s, len(event["contributors"])))
        self.durations.add((at_s, event["quorum_s"] or 0.0, event["grace_s"] or 0.0))
        agreement = finite(event["agreement"])
        if agreement is not None and len(event["contributors"]) > 1:
            self.agreements.add((at_s, agreement))
            self._agreement_sum += agreement
        self._add_versions(event)
        self._add_shares(event)
        self._add_logged(event)
        self._thin_marks()

    def on_all_reduce(self, event: Event) -> None:
        self.versions.add((event["t_s"], event["step"], event["step"]))
        self.contributors.add((event["t_s"], len(event["members"])))
        self.durations.add((event["t_s"], event["compute_s"], event["reduce_s"]))

    def on_forgotten(self, event: Event) -> None:
        self.shares[FORGOTTEN] += self.shares.pop(event["learner"], 0.0)
        self.contributed.pop(event["learner"], None)

    def _add_versions(self, merge: Event) -> None:
        self._versions[merge["fragment"]] = merge["version"][1]
        has_merged_all = len(self._versions) >= self._num_fragments
        lowest = min(self._versions.values()) if has_merged_all else 0
        self.versions.add((merge["t_s"], lowest, max(self._versions.values())))

    def _add_shares(self, merge: Event) -> None:
        weights = merge.get("weights") or ()
        total = sum(weights)
        for learner, weight in zip(merge["contributors"], weights, strict=False):
            self.shares[learner] += weight / total if weight else 0.0

    def _add_logged(self, merge: Event) -> None:
        for name, value in merge.get("logged", {}).items():
            if finite(value) is not None:
                total, count = self._logged.get(name, (0.0, 0))
                self._logged[name] = (total + value, count + 1)
        drop_oldest(self._logged, MOST_LOGGED)

    def _thin_marks(self) -> None:
        if self.contributors.added > MOST_MARKED * self.marked_every:
            self.marked_every *= 2
            for marks in self.contributed.values():
                marks[:] = [mark for mark in marks if mark[1] % self.marked_every == 0]
