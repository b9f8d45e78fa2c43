"""Says where the tensors of a payload lie in its bytes, and which of them share a bundle.

A fragment's payloads have the same parts round after round, so this is worked out once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dd_lightning.algorithm.bundles import Bundle, Flat, Places, Shape, bundled
from dd_lightning.algorithm.codecs import (
    Codec,
    NoCodec,
    bundle_reader,
    dtype_from_name,
    takes_bundles,
    works_in_pieces,
)
from dd_lightning.algorithm.sums import Joined, as_tensor, large_empty
from dd_lightning.protocol.messages import TensorPart

RAW: Any = NoCodec()
WIDE = ("float32", "float64")  # what a codec's `open` takes


class Table:
    """Describes all payloads with these parts. Raises ValueError for a part that cannot travel.

    Args:
        as_is: the tensors that travel raw, whatever the codec.
        alone: those that share no bundle, so that others stay as they are when these are added.

    Attributes:
        checked: notes of whoever has found such a payload sound.
    """

    def __init__(
        self,
        parts: Sequence[TensorPart],
        shapes: Mapping[str, Shape],
        codec: Codec = RAW,
        as_is: Collection[str] = (),
        alone: Collection[str] = (),
    ) -> None:
        self.parts = tuple(parts)
        self.codec = codec
        self.checked: set[tuple[int, str, bool]] = set()
        self.shapes = {part.name: shapes[part.name] for part in parts}
        kinds: dict[tuple[bool, str], tuple[bool, str]] = {}  # so that each is in memory once
        self._kinds = {
            part.name: kinds.setdefault(kind := (part.name in as_is, part.dtype), kind)
            for part in parts
        }
        self.bytes = Places(self.shapes, list(map(self._num_bytes, parts)))
        self._shares = {kind: self._takes_bundles(*kind) for kind in kinds}
        of_parts = [
            kind if self._shares[kind] and name not in alone else None
            for name, kind in self._kinds.items()
        ]
        self.bundles = bundled(self.shapes, of_parts)
        self.coded = [bundle for bundle in self.bundles if not self._kinds[bundle.names[0]][0]]
        self._readers: dict[Bundle, Callable[[np.ndarray], Any]] = {}

    def _takes_bundles(self, is_raw: bool, dtype: str) -> bool:
        is_plain = is_raw or type(self.codec) is type(RAW)
        return is_plain or (takes_bundles(self.codec) and dtype in WIDE)

    def _num_bytes(self, part: TensorPart) -> int:
        codec = RAW if self._kinds[part.name][0] else self.codec
        try:
            return codec.num_bytes(self.shapes[part.name], dtype_from_name(part.dtype))
        except ValueError as error:
            raise ValueError(f"{part.name}: {error}") from error

    @cached_property
    def elements(self) -> Places:
        """Where the tensors lie in a flat tensor."""
        return Places(self.shapes)

    @cached_property
    def coded_elements(self) -> Places:
        """The same of those that the codec encodes, bundle by bundle."""
        return Places({name: self.shapes[name] for bundle in self.coded for name in bundle.names})

    def tensors(self, data: memoryview) -> Flat:
        """Return views of raw float32 bytes."""
        flat = torch.frombuffer(data, dtype=torch.float32) if data.nbytes else large_empty(0)
        return Flat(flat, self.elements, self.bundles)

    def open(self, data: np.ndarray, bundle: Bundle) -> Any:
        """Return a bundle in a payload's bytes, as a tensor, `Joined` or `Opened`. Return None if
        its tensors have to be opened apart."""
        kind = self._kinds[bundle.names[0]]
        codec: Any = RAW if kind[0] else self.codec
        dtype = dtype_from_name(kind[1])
        if bundle.is_lone:
            read = codec.open if works_in_pieces(codec) and kind[1] in WIDE else codec.decode
            return read(data[self.bytes.spans(bundle)[0]].data, bundle.shapes[0], dtype)
        if bundle not in self._readers:
            if not (self._shares[kind] and self.is_of_one_kind(bundle)):
                return None
            self._readers[bundle] = bundle_reader(codec, bundle, self.bytes, dtype)
        return self._readers[bundle](data)

    def is_of_one_kind(self, bundle: Bundle) -> bool:
        """Return whether its tensors have one dtype and one codec here."""
        return len(set(map(self._kinds.get, bundle.names))) == 1

    def copy(self, tensor: Tensor | Joined, data: np.ndarray, bundle: Bundle) -> None:
        """Put a bundle that travels raw into its places among a payload's bytes."""
        raw = np.frombuffer(RAW.encode(as_tensor(tensor)), np.uint8)
        for span in self.bytes.spans(bundle):
            data[span] = raw[: span.stop - span.start]
            raw = raw[span.stop - span.start :]
