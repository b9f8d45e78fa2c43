"""Codec `topk`: the largest elements of each block in two bits, as in SparseLoCo.

A tensor's bytes begin with the four values that the codes stand for, in float32. Then comes each
kept element, block by block: its code in two bits, and its place in the block in as few bits as
that needs. The least significant bit comes first.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import torch
from torch import Tensor

from dd_lightning.algorithm.checks import check_number
from dd_lightning.algorithm.codecs import Bytes

SIDE = 64  # of a block, or else the largest divisor of that dimension below it
CODE_BITS = 2
LEVELS = 4
BIN_WIDTH = 1.5  # in standard deviations of the kept values
HEADER_BYTES = 4 * LEVELS


@dataclass(frozen=True, slots=True)
class TopKCodec:
    """Sends a sparse difference to the syncer. The global weights come back exactly.

    Args:
        density: the share of each block that is sent; at least one element is.
        feedback: the share of what was not sent that is added to the next difference.
    """

    name: ClassVar[str] = "topk"
    encodes: ClassVar[Literal["values", "delta"]] = "delta"
    density: float = 1 / 32
    feedback: float = 0.95

    def __post_init__(self) -> None:
        check_number("codec.density", self.density, maximum=1, above=0)
        check_number("codec.feedback", self.feedback, 0, 1)

    def num_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        blocks = _Blocks(shape, self.density)
        return HEADER_BYTES + (blocks.count * blocks.kept * blocks.bits + 7) // 8

    def encode(self, tensor: Tensor) -> bytes:
        if not tensor.numel():
            return bytes(HEADER_BYTES)
        blocks = _Blocks(tensor.shape, self.density)
        rows = blocks.split(tensor.detach().cpu())
        places = rows.abs().topk(blocks.kept).indices
        levels, codes = _quantize(rows.gather(1, places).flatten().double())
        words = (places.flatten() * LEVELS + codes).numpy().astype("<u2")
        bits = np.unpackbits(words[:, None].view(np.uint8), 1, blocks.bits, "little")
        return levels.float().numpy().tobytes() + np.packbits(bits, bitorder="little").tobytes()

    def decode(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        raw = np.frombuffer(buffer, np.uint8)
        blocks = _Blocks(shape, self.density)
        if raw.size != (expected := self.num_bytes(shape, dtype)):
            raise ValueError(
                f"buffer holds {raw.size} bytes; shape {tuple(shape)} takes exactly {expected}. "
                "The message is truncated or belongs to another layout."
            )
        levels = torch.tensor(raw[:HEADER_BYTES].view("<f4").tolist(), dtype=dtype)
        count = blocks.count * blocks.kept * blocks.bits
        bits = np.unpackbits(raw[HEADER_BYTES:], count=count, bitorder="little")
        packed = bits.reshape(-1, blocks.bits) @ (1 << np.arange(blocks.bits, dtype=np.int16))
        words = torch.from_numpy(packed).long().view(blocks.count, blocks.kept)
        if (words >= blocks.size * LEVELS).any():
            raise ValueError(f"buffer names a place outside a block of {blocks.size} elements.")
        rows = torch.zeros(blocks.count, blocks.size, dtype=dtype)
        return blocks.join(rows.scatter_(1, words // LEVELS, levels[words % LEVELS]))


class _Blocks:
    """Cuts a tensor into blocks. All dimensions after the first count as the columns."""

    def __init__(self, shape: Sequence[int], density: float) -> None:
        rows = math.prod(shape[:1])
        columns = math.prod(shape[1:])
        height, width = (
            next(side for side in range(SIDE, 0, -1) if length % side == 0)
            for length in (rows, columns)
        )
        self._shape = tuple(shape)
        self._grid = (rows // height, height, columns // width, width)
        self.size = height * width
        self.count = rows * columns // self.size
        self.kept = max(1, round(density * self.size))
        self.bits = CODE_BITS + (self.size - 1).bit_length()

    def split(self, tensor: Tensor) -> Tensor:
        """Return a matrix with a row for each block."""
        return tensor.reshape(self._grid).transpose(1, 2).reshape(self.count, self.size)

    def join(self, rows: Tensor) -> Tensor:
        """Undo `split`."""
        down, height, across, width = self._grid
        return rows.view(down, across, height, width).transpose(1, 2).reshape(self._shape)


def _quantize(values: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean of each bin, and each value's bin.

    A value that is not finite spoils its bin's mean, so the syncer refuses the upload.
    """
    spread = BIN_WIDTH * float(values.std()) if len(values) > 1 else 0.0
    scaled = ((values - values.mean()) / spread).nan_to_num()
    codes = (scaled + LEVELS // 2).round().clamp(0, LEVELS - 1).long()
    return codes.bincount(values, LEVELS) / codes.bincount(minlength=LEVELS).clamp(min=1), codes
