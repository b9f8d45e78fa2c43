"""Compiles the codecs before a learner connects, so that no timeout runs meanwhile.

With an empty cache and a busy machine that takes a minute, which would look like a dead network.
"""

from __future__ import annotations

import torch
from torch import nn

from dd_lightning.algorithm.checks import CODECS, resolve
from dd_lightning.algorithm.sums import PIECE

# The run's codec is not known yet. These two have all loops of the default one between them.
COMPILED = ("int4", "int1")


def compile_codecs(module: nn.Module) -> None:
    """Do what `PayloadCodec.warm_up` may do for this model. A small one needs no compiler."""
    sizes = [
        weight.numel()
        for weight in module.parameters()
        if weight.requires_grad and not nn.parameter.is_lazy(weight)
    ]
    if max(sizes, default=0) >= PIECE or sum(sizes) >= 8 * PIECE:
        for name in COMPILED:
            resolve("codec", name, CODECS).encode(
                torch.zeros(PIECE, dtype=torch.float32, device="cpu")
            )
