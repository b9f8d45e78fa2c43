"""The merge rules of published methods, written against the public `MergeRule` alone."""

from __future__ import annotations

import torch
from torch import Tensor

from dd_lightning.algorithm.merge import weighted_average


class IsoC:
    """Merge rule `iso_c`, which IsoLoCo uses (arXiv 2607.03011).

    It takes the average, and sets all singular values of a matrix to their mean. Embeddings and
    heads are matrices like any other.
    """

    merges_all = True

    def __call__(self, gradients: list[Tensor], weights: list[float]) -> Tensor:
        mean = weighted_average(gradients, weights)
        if mean.ndim != 2:
            return mean
        left, values, right = torch.linalg.svd(mean, full_matrices=False)
        return torch.mm(left, right) * float(values.mean())


class SparseAverage:
    """Merge rule `sparse_average`, which SparseLoCo's code uses (arXiv 2508.15706).

    Each coordinate is averaged over the learners that sent it. A zero counts as not sent.
    """

    merges_all = True

    def __call__(self, gradients: list[Tensor], weights: list[float]) -> Tensor:
        senders = weighted_average([gradient != 0 for gradient in gradients], weights)
        return weighted_average(gradients, weights) / senders.masked_fill_(senders == 0, 1)
