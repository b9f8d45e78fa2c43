"""Recall of image-text retrieval, where an image may have several captions and the reverse.

Shapes: N pairs, Q queries, C candidates, D the embedding.
"""

from __future__ import annotations

import torch
from torch import Tensor

RECALL_AT = (1, 5, 10)
QUERIES_AT_ONCE = 1024  # bounds the memory of the scores


def recalls(
    images_ND: Tensor, texts_ND: Tensor, image_keys_N: Tensor, text_keys_N: Tensor
) -> dict[str, float]:
    """Return `image_to_text_r1` and so on: the share of queries with a match in their k best.

    Args:
        images_ND, texts_ND: normalized embeddings of the pairs.
        image_keys_N, text_keys_N: equal for the same image, or the same text, which counts once.
    """
    images, image_of_pair = _distinct(images_ND, image_keys_N)
    texts, text_of_pair = _distinct(texts_ND, text_keys_N)
    ranks = {
        "image_to_text": _ranks(images, texts, image_of_pair, text_of_pair),
        "text_to_image": _ranks(texts, images, text_of_pair, image_of_pair),
    }
    return {
        f"{direction}_r{k}": float((rank < k).float().mean())
        for direction, rank in ranks.items()
        for k in RECALL_AT
    }


def _distinct(embeddings_ND: Tensor, keys_N: Tensor) -> tuple[Tensor, Tensor]:
    """Return one embedding for each distinct key, and each pair's index into them."""
    keys, index_N = keys_N.unique(return_inverse=True)
    distinct = embeddings_ND.new_empty(len(keys), embeddings_ND.shape[1])
    distinct[index_N] = embeddings_ND
    return distinct, index_N


def _ranks(queries_QD: Tensor, candidates_CD: Tensor, query_N: Tensor, match_N: Tensor) -> Tensor:
    """Count for each query the wrong candidates that score at least as high as its best match."""
    ranks = []
    for start in range(0, len(queries_QD), QUERIES_AT_ONCE):
        scores_QC = queries_QD[start : start + QUERIES_AT_ONCE] @ candidates_CD.T
        here_N = (query_N >= start) & (query_N < start + len(scores_QC))
        matches_QC = torch.zeros_like(scores_QC, dtype=torch.bool)
        matches_QC[query_N[here_N] - start, match_N[here_N]] = True
        best = scores_QC.masked_fill(~matches_QC, -torch.inf).amax(1, keepdim=True)
        ranks.append((~(scores_QC < best) & ~matches_QC).sum(1))  # a tie or NaN is no success
    return torch.cat(ranks)
