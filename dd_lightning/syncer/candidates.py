"""The contributions of a merge as outer gradients, and their sizes for the guard."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from dd_lightning.algorithm.bundles import Bundle, Bundled, Flat, each_bundle, products_in
from dd_lightning.algorithm.merge import Move
from dd_lightning.algorithm.sums import Source, as_source, computed
from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.messages import Contribution, ContributionHeader
from dd_lightning.protocol.safeguards.guard import Finding, Guard, Measured


@dataclass(slots=True, eq=False)
class Candidate:
    """A contribution, as the outer gradient of each bundle of parameters.

    Attributes:
        trained: the names of all those parameters.
        moves: by the first name in each bundle. In a re-anchor, each parameter is alone.
        others: its buffers and what was frozen, as they came.
    """

    contribution: Contribution
    trained: Collection[str]
    moves: dict[str, Move]
    unfrozen: dict[str, Move]  # the same of what was frozen, where it came as a difference
    others: dict[str, Any]
    norm: float = 0.0

    @property
    def learner(self) -> str:
        """The id of the learner that sent it."""
        return self.contribution.learner

    @property
    def header(self) -> ContributionHeader:
        """The contribution's header."""
        assert isinstance(self.contribution.header, ContributionHeader)
        return self.contribution.header

    def parameter(self, name: str, held: Mapping[str, Tensor]) -> Tensor:
        """Return the learner's own values of a parameter; `held` has the global ones."""
        if self.header.payload.kind == "values":
            return self.contribution.values[name]
        return held[name] - computed(self.moves[name])

    def parameters(self, held: Flat) -> Bundled:
        """Return them all. Each is computed when it is asked for, so one at a time is in memory."""
        shapes = {name: held.shapes[name] for name in self.trained}
        apart = Bundle(shapes).apart()
        return Bundled(shapes, apart, lambda lone: self.parameter(lone.names[0], held))

    def measured(self, merges: int, sync_every: int) -> Measured:
        """Return the contribution's sizes for the guard.

        The outer gradient also spans the merges between its base and the global weights, which
        hold `merges`.
        """
        elements = sum(move.shape.numel() for move in self.moves.values())
        merges_between = abs(merges - self.header.base[1])
        return Measured(
            self.learner,
            self.norm / math.sqrt(max(1, elements)),
            max(1, self.header.steps) / sync_every + merges_between,
            sizes_of(self.others),
            self.header.rate_factor,
        )


def _squares(tensors: Mapping[str, Tensor | Source]) -> Iterator[tuple[Bundle, list[float]]]:
    for bundle, tensor in each_bundle(tensors):
        yield bundle, products_in(bundle, [as_source(tensor)]).view(-1).tolist()


def sizes_of(tensors: Mapping[str, Tensor | Source]) -> dict[str, float]:
    """Return the root mean square of each tensor's elements."""
    sizes = dict.fromkeys(tensors, 0.0)
    for bundle, squares in _squares(tensors):
        for name, square, numel in zip(bundle.names, squares, bundle.sizes, strict=True):
            sizes[name] = math.sqrt(square / max(1, numel))
    return sizes


def size_of(tensors: Mapping[str, Tensor | Source]) -> float:
    """Return the root mean square of all elements of the tensors."""
    found = list(_squares(tensors))
    elements = sum(bundle.shape.numel() for bundle, _ in found)
    return math.sqrt(sum(sum(squares) for _, squares in found) / max(1, elements))


def screen(
    guard: Guard,
    job: Merge,
    candidates: Sequence[Candidate],
    held: Flat,
    sync_every: int,
    merges: int,
) -> dict[str, Finding]:
    """Return the guard's findings by learner, and add all other contributions to its history."""

    def global_size(buffer: str | None) -> float:
        names = candidates[0].trained if buffer is None else [buffer]
        return size_of({name: held[name] for name in names if name in held})

    if job.reanchor and not job.is_trial:  # its trial has judged all fragments
        return {}
    measured = [candidate.measured(merges, sync_every) for candidate in candidates]
    found = {}
    if job.reanchor and not guard.knows(job.fragment):
        # In a rebuilt run the global weights are one learner's, perhaps the faulty one's.
        sizes = {candidate.learner: size_of(candidate.parameters(held)) for candidate in candidates}
        lived_on = [
            candidate.learner for candidate in candidates if candidate.header.base[0] < job.epoch
        ]
        found = guard.judge_weights(sizes, lived_on)
        measured = [
            replace(update, size=0.0) if math.isfinite(update.size) else update
            for update in measured
        ]
    found |= guard.judge(job.fragment, measured, global_size, job.can_defer)
    sound = [update for update in measured if update.learner not in found]
    if sound and not job.reanchor:
        guard.remember(job.fragment, sound)
    return found
