"""A model of the time that a merge takes, and how much whitening fits between two steps.

The syncer, `estimate` and the simulator share it. Its constants are from
scripts/benchmarks/bench_merge.py on a core with AVX2, and those of 8-bit products from a core of
AMD's Zen 5. A real syncer corrects them by what it measures.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace

from dd_lightning.algorithm.products import LEAST_INT8_ROWS, has_int8_products
from dd_lightning.algorithm.structure import fused_matrix_shape
from dd_lightning.algorithm.whitening import TILE, operations
from dd_lightning.protocol.config import AUTO, SyncerConfig
from dd_lightning.protocol.layout import Layout

# Of whitening: operations a second in its large products and in its inverse, and the CPU seconds
# for a GB that its passes over memory take.
FLOAT32_SPEED = (55e9, 55e9, 0.8)
INT8_SPEED = (500e9, 120e9, 2.0)
# CPU seconds for a GB of float32.
CONTRIBUTION_S = {"none": 0.65, "bf16": 0.55, "int8": 0.3}  # for each contribution, by codec
FEW_BITS_S = 0.25  # the same under every other codec
OUTER_STEP_S = 0.9  # once in a merge, with the new version's bytes
TENSOR_S = 0.0017  # on one thread, for each large tensor, and for each `BUNDLE_BYTES` of small ones
BUNDLE_BYTES = 1e6
SMALL_TENSOR_S = 2e-5  # for each tensor of a bundle
LEAST_S = 0.001  # of any merge
USUAL_TENSORS = 400  # of a model that is known only by its size

STRIPS = (1, 2, 4, 8)  # into which `auto` may cut the widest matrix
MOST_BUSY = 0.8  # share of the syncer's time that merges may take
NEGLIGIBLE_S = 0.02  # whitening that takes less is always done


@dataclass(frozen=True, slots=True)
class MergeCost:
    """The cost of one merge of an average fragment.

    In all methods, `strips` is one of `STRIPS`, or 0 for a merge without whitening.

    Args:
        fragments: how many this syncer merges.
        elements, tensors: how many an average fragment has.
        matrices: how many of each shape are whitened in an average fragment.
        slowdown: how many times as long as the constants say this machine takes.
        has_int8: whether the CPU has AVX-512 VNNI. Plans and requests assume that it has.
    """

    config: SyncerConfig
    fragments: int
    elements: float
    tensors: float
    matrices: Mapping[tuple[int, int], float]
    slowdown: float = 1.0
    has_int8: bool = True

    @classmethod
    def of_layout(cls, config: SyncerConfig, layout: Layout, syncers: int = 1) -> MergeCost:
        """Return the cost for the fragments of a layout, which so many syncers share."""
        names = {name for names in layout.fragments for name in names}
        count = layout.num_fragments
        trained = [info for info in layout.tensors if info.is_trained and info.name in names]
        shapes: Counter[tuple[int, int]] = Counter()
        for info in trained:
            is_averaged = info.name in layout.averaged
            shape = None if is_averaged else fused_matrix_shape(info.name, info.shape)
            if shape and all(shape):
                shapes[shape[1:]] += shape[0]
        matrices = {shape: number / count for shape, number in shapes.items()}
        elements = sum(layout.elements()) / count
        return cls(config, math.ceil(count / syncers), elements, len(trained) / count, matrices)

    @classmethod
    def of_size(
        cls, config: SyncerConfig, parameters: float, syncers: int = 1, fragments: int | None = None
    ) -> MergeCost:
        """Return the cost for a usual transformer: a block of 12·width² parameters for each 128 of
        its width. `fragments` replaces `algorithm.fragments`."""
        count = fragments or config.algorithm.fragments
        width = min(TILE, round((parameters * 128 / 12) ** (1 / 3)))
        matrices = {(width, 2 * width): parameters / count / (2 * width**2)}
        own = math.ceil(count / syncers)
        return cls(config, own, parameters / count, USUAL_TENSORS / count, matrices)

    @classmethod
    def of_run(cls, config: SyncerConfig, layout: Layout) -> MergeCost:
        """Return the cost for a run's own model on this CPU, or for the one it stands in for."""
        syncers = config.part[1]
        if config.stands_for is None:
            return replace(cls.of_layout(config, layout, syncers), has_int8=has_int8_products())
        return cls.of_size(config, config.stands_for, syncers, layout.num_fragments)

    def tile(self, strips: int) -> int:
        """Return the most rows that are whitened together."""
        widest = min(TILE, max(map(min, self.matrices), default=0))
        return max(2, math.ceil(widest / strips))

    def whitening_s(self, strips: int) -> float:
        """Return the CPU seconds of whitening."""
        if not strips:
            return 0.0
        tile = self.tile(strips)
        seconds = 0.0
        for shape, count in self.matrices.items():
            rows = min(shape) / math.ceil(min(shape) / tile)
            uses_int8 = self.has_int8 and rows >= LEAST_INT8_ROWS
            large_per_s, inverse_per_s, gigabyte_s = INT8_SPEED if uses_int8 else FLOAT32_SPEED
            large, inverse = operations(*shape, tile)
            passes_s = gigabyte_s * math.prod(shape) * 4 / 1e9
            seconds += count * (large / large_per_s + inverse / inverse_per_s + passes_s)
        return self.slowdown * seconds

    def summing_s(self, contributions: int) -> float:
        """Return the CPU seconds of all other work that threads share."""
        each_s = CONTRIBUTION_S.get(str(self.config.algorithm.codec), FEW_BITS_S)
        return self.slowdown * self.elements * 4 / 1e9 * (OUTER_STEP_S + contributions * each_s)

    @property
    def serial_s(self) -> float:
        """The seconds of work that threads do not share."""
        pieces = min(self.tensors, 4 * self.elements / BUNDLE_BYTES)
        seconds = TENSOR_S * pieces + SMALL_TENSOR_S * (self.tensors - pieces)
        return self.slowdown * max(LEAST_S, seconds)

    def seconds(self, contributions: int, strips: int) -> float:
        """Return how long a merge takes on the syncer's threads."""
        cpu_s = self.summing_s(contributions) + self.whitening_s(strips if contributions > 1 else 0)
        return self.serial_s + cpu_s / self.config.threads

    def threads_needed(self, contributions: int, step_s: float, strips: int = 1) -> int:
        """Return the threads with which whitening delays a merge by at most a step, takes at most
        half of the time between two merges, and leaves the syncer some time to spare."""
        interval_s = step_s * self.config.algorithm.sync_every / self.fragments
        whitening_s = self.whitening_s(strips)
        needed = max(
            whitening_s / min(step_s, interval_s / 2),
            (whitening_s + self.summing_s(contributions)) / (MOST_BUSY * interval_s),
        )
        return max(1, math.ceil(min(needed, whitening_s / NEGLIGIBLE_S)))

    def strips(self, contributions: int, step_s: float) -> int:
        """Return the strips that the run's merge rule takes at this step time."""
        merge = self.config.algorithm.merge
        threads = self.config.threads
        if merge != AUTO:
            return int(merge in ("whitened", "adaptive", "whitened_average"))
        fit = (
            strip
            for strip in STRIPS
            if self.threads_needed(contributions, step_s, strip) <= threads
        )
        return next(fit, 0)

    def describe(self, strips: int) -> str:
        """Describe how the run merges, in words that complete "merges are ..."."""
        if strips > 1:
            return f"whitened in strips of {self.tile(strips):,} rows"
        return "whitened" if strips else "not whitened"

    def remedy(self, contributions: int, step_s: float) -> str:
        """Return advice on what the syncer needs to whiten whole matrices."""
        needed = self.threads_needed(contributions, step_s)
        return f"whole matrices need {needed} free cores at the syncer, and merge_threads={needed}"
