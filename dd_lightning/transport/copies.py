"""The coarse copies of a fragment, which learners with thin downlinks hold.

`protocol/delivery/download_plan.py` decides which copies exist. The syncer has the values of one
copy for each group of learners. Of any other copy that somebody may hold, it has only a bound on
each row's distance to the main copy, which is enough for a keyframe and takes a 256th of the
memory.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from dd_lightning.algorithm.bundles import Bundle, Flat
from dd_lightning.algorithm.keyframes import row_distances
from dd_lightning.algorithm.sums import as_tensor
from dd_lightning.protocol.actions import MAIN, ROUNDED, CoarseCopy, CopyId, DownloadPlan
from dd_lightning.transport.payload import Encoded, PayloadCodec

Distances = Mapping[Bundle, np.ndarray]  # of each row
ROUNDING = 1 / 250  # of a row's greatest magnitude: more than rounding to 8 bits moves a value


@dataclass(frozen=True, slots=True)
class Copies:
    """What the syncer keeps beside one version of the main copy.

    Attributes:
        changes: what leads to each coarse copy of this version, by its name. A copy without an
            entry can only be sent whole.
        held: this version's coarse copies, by the learners who get them.
    """

    values: Mapping[CopyId, Encoded] = field(default_factory=dict)
    distances: Mapping[CopyId, Distances] = field(default_factory=dict)
    changes: Mapping[str, Encoded] = field(default_factory=dict)
    held: Mapping[str, Encoded] = field(default_factory=dict)

    def next(
        self,
        codec: PayloadCodec,
        plan: DownloadPlan,
        number: int,
        before: Encoded,
        main: Encoded,
        moved: Distances,
        threads: int = 1,
    ) -> Copies:
        """Return the copies of version `number`. They include a new main copy, if the plan asks
        for a keyframe of it.

        Args:
            before, main: the main copy before and after the merge.
            moved: a bound on their distance.
        """
        old = {**self.values, (number - 1, MAIN): before}
        distances = {
            copy: _further(self.distances[copy], moved)
            for copy in plan.traced
            if copy in self.distances
        }
        distances[number - 1, MAIN] = dict(moved)
        sources = {copy for order in plan.copies for copy in order.sources}
        # A joiner has got its version rounded to 8 bits, which adds that error to the distance.
        rounded = [
            version for version, name in sources if name == ROUNDED and (version, MAIN) in distances
        ]
        if rounded:
            target = codec.tensors(main)
            sizes = {bundle: _distances(bundle, target, None, threads) for bundle in moved}
            for version in rounded:
                distances[version, ROUNDED] = {
                    bundle: rows + ROUNDING * (sizes[bundle] + rows)
                    for bundle, rows in distances[version, MAIN].items()
                }
        values = {copy: old[copy] for copy in plan.kept if copy in old}
        changes = {}
        for order in plan.copies:
            made = main
            if found := _advance(codec, order, old, distances, main, threads):
                changes[order.name], made = found
            values[number, order.name] = made
            own = codec.tensors(made)
            target = codec.tensors(main)
            apart = {bundle: _distances(bundle, own, target, threads) for bundle in moved}
            if order.name == MAIN:
                main = made
                distances = {
                    copy: _further(distance, apart) for copy, distance in distances.items()
                }
            else:
                distances[number, order.name] = apart
        coarse = (order for order in plan.copies if order.name != MAIN)
        held = {
            learner: values[number, order.name] for order in coarse for learner in order.learners
        }
        return Copies(values, distances, changes, held)


def _distances(bundle: Bundle, own: Flat, other: Flat | None, threads: int) -> np.ndarray:
    """Return the `row_distances` of each of a bundle's tensors, one after the other."""
    tensor = as_tensor(own.make(bundle))
    target = None if other is None else as_tensor(other.make(bundle))
    if bundle.is_lone:
        return row_distances(tensor, target, threads)
    difference = tensor if target is None else tensor - target
    return np.asarray(np.abs(bundle.to_rows(difference.numpy(), "a")).max(1))


def _further(distances: Distances, moved: Distances) -> Distances:
    """Return a copy's distances to the main one, after that has moved."""
    return {bundle: rows + moved[bundle] for bundle, rows in distances.items()}


def _advance(
    codec: PayloadCodec,
    order: CoarseCopy,
    values: Mapping[CopyId, Encoded],
    distances: Mapping[CopyId, Distances],
    main: Encoded,
    threads: int,
) -> tuple[Encoded, Encoded] | None:
    """Return the download that updates a coarse copy, and the values that the copy then has.

    Return None if one of `order.sources` was dropped because the global weights were replaced.
    """
    if not all(source in (values if order.bits else distances) for source in order.sources):
        return None
    if order.bits:
        source = values[order.sources[0]]
        return codec.in_bits(order.bits).change(source, codec.tensors(main), None, threads)
    # A keyframe must bring every source to the same values, so the farthest one counts.
    of_sources = [distances[source] for source in order.sources]
    farthest: dict[str, np.ndarray] = {}
    for bundle in set(of_sources[0]).intersection(*of_sources):
        rows = np.max([distance[bundle] for distance in of_sources], 0)
        farthest.update(zip(bundle.names, np.split(rows, bundle.first_rows[1:-1]), strict=True))
    return codec.keyframe(main, farthest, threads)
