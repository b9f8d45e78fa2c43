"""Keyframes bring different copies of a tensor to the same values, in 4 bits an element.

A quantized change is of use only to a receiver that holds exactly what it was computed from. A
keyframe serves every receiver whose copy is *near* the target. It rounds the target to multiples of
a step, and sends each multiple modulo 16. The receiver takes the multiple with that remainder which
is nearest to its own value. So the sender needs only a bound on the distance, for each row.

The bytes are the float32 steps of all rows, then two remainders in each byte.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from dd_lightning.algorithm.codecs import Bytes, Int4Codec, Opened
from dd_lightning.algorithm.rounding import LEAST_SCALE, ROW
from dd_lightning.algorithm.sums import PIECE, each_piece, pieces

MODULUS = 16
REACH = 7  # steps that a copy may be off; rounding adds half a step, and 8 would be ambiguous
FINEST = 2.0**-16  # of a row's greatest value: finer steps would drown in float32's own rounding


def row_distances(tensor: Tensor, other: Tensor | None = None, threads: int = 1) -> np.ndarray:
    """Return the greatest difference from `other`, or from zero, in each row of `ROW` elements."""
    own = pieces(tensor)
    others = None if other is None else pieces(other)

    def of_piece(index: int) -> np.ndarray:
        difference = own[index] if others is None else own[index] - others[index]
        return np.asarray(np.abs(_rows(difference.numpy())).max(1))

    return np.concatenate([np.empty(0, np.float32), *each_piece(tensor.numel(), of_piece, threads)])


class Keyframe(Opened):
    """The keyframe of one tensor, in its bytes."""

    def __init__(self, buffer: Bytes, shape: Sequence[int]) -> None:
        super().__init__(shape, torch.float32)
        raw = np.frombuffer(buffer, np.uint8)
        end = 4 * math.ceil(self.shape.numel() / ROW)
        self._steps = raw[:end].view(np.float32)[:, None]
        self._codes = raw[end:]

    def encode(self, target: Tensor, distances: np.ndarray, threads: int = 1) -> None:
        """Fill the bytes, for receivers whose rows are within `distances` of the target's."""
        own = pieces(target)

        def write(index: int) -> None:
            rows = _rows(own[index].numpy())
            steps, codes = self._piece(index)
            finest = np.maximum(FINEST * np.abs(rows).max(1), LEAST_SCALE)
            steps[:, 0] = np.maximum(distances[index * PIECE // ROW :][: len(rows)] / REACH, finest)
            remainders = (np.rint(rows / steps).astype(np.int32) & MODULUS - 1).ravel()
            codes[:] = (remainders[0::2] | remainders[1::2] << 4)[: len(codes)]

        for _ in each_piece(target.numel(), write, threads):
            pass

    @np.errstate(all="ignore")  # damaged steps make values that fail their checksum
    def add(self, index: int, base: Tensor, out: Tensor) -> None:
        """Write the piece that the keyframe makes of the receiver's `base` into `out`."""
        steps, codes = self._piece(index)
        pairs = codes.astype(np.uint16)
        remainders = _rows(((pairs | pairs << 4) & 0x0F0F).view(np.uint8)).astype(np.float32)
        wraps = np.rint((_rows(base.numpy()) / steps - remainders) / MODULUS)
        out.numpy()[:] = ((remainders + MODULUS * wraps) * steps).ravel()[: len(out)]

    def _piece(self, index: int) -> tuple[np.ndarray, np.ndarray]:
        start = index * PIECE
        stop = (index + 1) * PIECE
        return self._steps[start // ROW : stop // ROW], self._codes[start // 2 : stop // 2]


class KeyframeCodec(Int4Codec):
    """Opens keyframes, which are as large as changes in `int4`. Only the syncer sends them."""

    name: ClassVar[str] = "keyframe"  # type: ignore[misc]

    def open(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Keyframe:
        return Keyframe(buffer, shape)


def _rows(flat: np.ndarray) -> np.ndarray:
    """Return the elements as full rows; zeros fill up the last one."""
    return (np.pad(flat, (0, -len(flat) % ROW)) if len(flat) % ROW else flat).reshape(-1, ROW)
