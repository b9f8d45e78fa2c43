"""Other ways to level the singular values of a merged update.

With this folder on PYTHONPATH, give for example `algorithm.merge={_target_:merge_variants.Reused}`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from dd_lightning.algorithm.merge import Whitened, weighted_average
from dd_lightning.algorithm.whitening import DAMPING

MUON = (3.4445, -4.775, 2.0315)  # coefficients of its Newton-Schulz iteration (Jordan et al., 2024)


class Levelled(Whitened):
    """`whitened` with another arithmetic. An update keeps its length."""

    def whiten(self, stacks: Mapping[str, Tensor], threads: int) -> None:
        for name, (matrix,) in stacks.items():
            wide = matrix.T if matrix.shape[0] > matrix.shape[1] else matrix
            if length := float(wide.norm()):
                levelled = self.level(name, wide / length)
                wide.copy_(levelled * (length / levelled.norm()))

    def level(self, name: str, update: Tensor) -> Tensor:
        """Return the new direction of an update of length 1, with no more rows than columns."""
        raise NotImplementedError


@dataclass(frozen=True)
class NewtonSchulz(Levelled):
    """Muon's iteration. With `bf16` every product is rounded to it."""

    iterations: int = 5
    bf16: bool = False

    def level(self, name: str, update: Tensor) -> Tensor:
        def rounded(tensor: Tensor) -> Tensor:
            return tensor.bfloat16().float() if self.bf16 else tensor

        (a, b, c) = MUON
        update = rounded(update)
        for _ in range(self.iterations):
            gram = rounded(update @ update.T)
            update = rounded(a * update + rounded(b * gram + c * gram @ gram) @ update)
        return update


@dataclass(frozen=True)
class Reused(Levelled):
    """One damped whitening matrix serves so many `merges` of a tensor."""

    merges: int = 4
    _counts: Counter[str] = field(default_factory=Counter, init=False)
    _matrices: dict[str, Tensor] = field(default_factory=dict, init=False)

    def level(self, name: str, update: Tensor) -> Tensor:
        if self._counts[name] % self.merges == 0:
            squares, vectors = torch.linalg.eigh(update @ update.T)
            scales = (squares + (DAMPING / 2) ** 2 * squares.mean()).rsqrt()
            self._matrices[name] = vectors * scales @ vectors.T
        self._counts[name] += 1
        return self._matrices[name] @ update


class IsoLoCo:
    """The average, with all singular values set to their mean (arXiv 2607.03011)."""

    def __call__(self, gradients: list[Tensor], weights: list[float]) -> Tensor:
        mean = weighted_average(gradients, weights)
        if mean.ndim != 2:
            return mean
        left, values, right = torch.linalg.svd(mean, full_matrices=False)
        return torch.mm(left, right) * float(values.mean())
