"""The tensors of one fragment as bytes, and back: one codec for both directions and both ends.

A learner encodes contributions by the run's codec (`algorithm.codec`); buffers and version 0 travel
as they are. Whoever receives checks the bytes against their header and against the run's layout;
what does not hold is refused whole. Tensors may stay encoded until they are needed (`open`).
"""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash
from torch import Tensor

from dd_lightning.algorithm import Codec, outer_gradient
from dd_lightning.algorithm.checks import CODECS, resolve
from dd_lightning.algorithm.codecs import (
    BFloat16Codec,
    Int8Codec,
    NoCodec,
    Opened,
    codec_of_downloads,
    codec_of_uploads,
    dtype_from_name,
    dtype_name,
    works_in_pieces,
)
from dd_lightning.algorithm.keyframes import KeyframeCodec
from dd_lightning.algorithm.sums import (
    PIECE,
    Difference,
    as_source,
    computed,
    each_piece,
    in_threads,
    large_empty,
    pieces,
)
from dd_lightning.algorithm.top_k import TopKCodec
from dd_lightning.protocol.bandwidth.link_plan import is_adaptive
from dd_lightning.protocol.header_bytes import checksum
from dd_lightning.protocol.learner_core import is_rounded
from dd_lightning.protocol.messages import (
    Contribution,
    ContributionHeader,
    Payload,
    SnapshotPart,
    TensorInfo,
    TensorPart,
)
from dd_lightning.protocol.safeguards.guard import NON_FINITE
from dd_lightning.transport.extra import check_extra

BYTE_COUNT = "byte count"
CHECKSUM = "checksum"
CODEC = "codec"
LAYOUT = "layout"

CHANGE = "change"  # kind of a payload: from one version of Θ to the next

WIDEST_BYTES = 8  # of an element: float64

_RAW, _ROUNDED = NoCodec(), Int8Codec()
Steps = Mapping[str, Callable[[int], None]]
"""For tensors that are still to move, by name: what moves the piece with a given index."""


class PayloadError(ValueError):
    """A payload is refused. `reason` is one of the constants above, or `NON_FINITE`; learners and
    the tape see it."""

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail


@dataclass(frozen=True, slots=True)
class Encoded:
    """A payload's description and its bytes, which many sends may share: nobody writes to them."""

    payload: Payload
    data: memoryview

    def tensors(self, shapes: Mapping[str, tuple[int, ...]]) -> dict[str, Tensor]:
        """Views (not copies) of the float32 tensors that `encode_values` put in."""
        found, start = {}, 0
        flat = torch.frombuffer(self.data, dtype=torch.float32) if self.data.nbytes else None
        for part in self.payload.parts:
            whole = (
                torch.empty(0, dtype=torch.float32)
                if flat is None
                else flat[start : start + part.length]
            )
            found[part.name] = whole.view(shapes[part.name])
            start += part.length
        return found


def described(
    codec: str,
    kind: str,
    parts: Sequence[TensorPart],
    data: bytes | memoryview | np.ndarray,
    digest: str = "",
    unfrozen: tuple[str, ...] = (),
) -> Encoded:
    """These bytes with their description; `digest`: their `checksum`, if it is known."""
    view = memoryview(data)
    digest = digest or checksum(view)
    payload = Payload(
        codec=codec,
        kind=kind,
        parts=tuple(parts),
        num_bytes=view.nbytes,
        digest=digest,
        unfrozen=unfrozen,
    )
    return Encoded(payload, view)


def encode_values(
    tensors: Mapping[str, Tensor], steps: Steps | None = None, threads: int = 1
) -> Encoded:
    """Float32 values in name order, copied once: later changes of the tensors do not show."""
    makers = {name: _copying(tensor) for name, tensor in tensors.items()}
    return _made(tensors, makers, steps, threads)


Maker = Callable[[int, Tensor], None]  # writes the piece of a tensor with that index


def _made(
    like: Mapping[str, Tensor | Opened],
    makers: Mapping[str, Maker],
    steps: Steps | None = None,
    threads: int = 1,
) -> Encoded:
    """New float32 values in name order, in one pass over memory: each piece is moved, made, and
    added to the checksum while it is in the cache."""
    parts = [TensorPart(name, "float32", 0, like[name].shape.numel()) for name in sorted(like)]
    flat, digest = large_empty(sum(part.length for part in parts)), xxhash.xxh3_64()

    def make(name: str, new: Tensor, index: int) -> Tensor:
        if steps and name in steps:
            steps[name](index)
        piece = new[index * PIECE : (index + 1) * PIECE]
        makers[name](index, piece)
        return piece

    for part, new in zip(parts, flat.split([part.length for part in parts]), strict=True):
        for piece in each_piece(part.length, functools.partial(make, part.name, new), threads):
            digest.update(piece.numpy())
    data = memoryview(flat.view(torch.uint8).numpy())
    return described(_RAW.name, "values", parts, data, digest.hexdigest())


def _copying(tensor: Tensor) -> Maker:
    return as_source(tensor).put


def _adding(before: Tensor, changes: Sequence[Opened]) -> Maker:
    """One after the other. Syncer and learners both do it here, and so get the same bits."""
    old = pieces(before)

    def add(index: int, new: Tensor) -> None:
        changes[0].add(index, old[index], new)
        for change in changes[1:]:
            change.add(index, new.clone(), new)

    return add


def _changing(before: Tensor, theta: Tensor, change: Opened, then: Maker) -> Maker:
    """Writes into `change` how `theta` differs from `before`, and `then` makes the piece."""
    write = change.writer(Difference(theta, before))

    def make(index: int, new: Tensor) -> None:
        write(index)
        then(index, new)

    return make


class PayloadCodec:
    """For one layout and the run's codec.

    Args:
        tensors: of the layout.
        fragments: names of the tensors in each fragment.
        codec: the run's setting `algorithm.codec`.
        threads: that encode a learner's uploads and decode its downloads. They change no byte.
    """

    def __init__(
        self,
        tensors: Sequence[TensorInfo],
        fragments: Sequence[Sequence[str]],
        codec: Any,
        threads: int = 1,
    ) -> None:
        self.threads = threads
        self.codec = codec_of_uploads(resolve("algorithm.codec", codec, CODECS))
        self._of_changes = codec_of_downloads(self.codec) if self.makes_up else BFloat16Codec()
        self._fragments = fragments
        self._shapes = {tensor.name: tensor.shape for tensor in tensors}
        # not in every payload, and not by the run's codec but for `Payload.unfrozen`
        self._optional = {tensor.name for tensor in tensors if not tensor.is_trained}
        self._frozen = {tensor.name for tensor in tensors if tensor.kind == "frozen"}
        self._others: dict[str, PayloadCodec] = {}  # that thin links use, by their codec's name
        if is_adaptive(codec):
            others = (
                resolve("codec", "int2", CODECS),
                resolve("codec", "int1", CODECS),
                KeyframeCodec(),
            )
            self._others = {one.name: self._with(one) for one in others}

    def _with(self, codec: Codec) -> PayloadCodec:
        other = copy.copy(self)
        other.codec = codec
        other._of_changes = codec_of_downloads(codec)
        return other

    def in_bits(self, bits: int) -> PayloadCodec:
        """Return what encodes for a link that was given so many bits; for 0, the run's codec."""
        return self._others.get(f"int{bits}", self)

    @property
    def sends_deltas(self) -> bool:
        """Whether contributions travel as the difference from the values they began with."""
        return self.codec.encodes == "delta"

    @property
    def makes_up(self) -> bool:
        """Whether what rounding leaves out of a difference goes with the next one."""
        return self.sends_deltas and getattr(self.codec, "makes_up", False)

    def warm_up(self) -> None:
        """Let the codec load what it needs for a model of this size. That may take seconds, so it
        is done before training."""
        if self.makes_up:
            buffers = self._optional - self._frozen
            sizes = [math.prod(s) for name, s in self._shapes.items() if name not in buffers]
            if max(sizes, default=0) >= PIECE or sum(sizes) >= 8 * PIECE:
                for one in {self, self.in_bits(1)}:
                    one.codec.encode(torch.zeros(PIECE, dtype=torch.float32))

    def encode(self, contribution: Contribution) -> Encoded:
        """Tensors in name order. Values that the codec has no difference for travel as they are.

        A codec that makes up for its rounding gets what is owed too, and what it leaves out this
        time is noted in the contribution.
        """
        encoded = self.in_bits(getattr(contribution.header, "bits", 0))._encode_layout(contribution)
        if isinstance(contribution.header, SnapshotPart):  # an install begins without a residual
            contribution.left_out.clear()
        if extra := contribution.extra():
            return Encoded(msgspec.structs.replace(encoded.payload, extra=extra), encoded.data)
        return encoded

    def _encode_layout(self, contribution: Contribution) -> Encoded:
        anchor = contribution.anchor
        if anchor is not None and works_in_pieces(self.codec):
            return self._encode_moves(contribution, anchor)
        is_initial = not isinstance(contribution.header, ContributionHeader)
        by_codec = anchor is not None or not (is_initial or self.sends_deltas)
        codec = self.codec if by_codec else _RAW
        unfrozen = self._unfrozen(contribution.values, anchor or {})
        as_is = self._optional.difference(unfrozen)

        def encode(name: str) -> tuple[TensorPart, Any, Tensor | None]:
            tensor, used = contribution.values[name], codec
            if name in as_is:
                used = _RAW
            elif anchor is not None:
                tensor = outer_gradient(anchor[name], tensor)
                if name in (contribution.owed or ()):
                    tensor += contribution.owed[name]
            chunk = used.encode(tensor)
            if anchor is not None and (share := _feedback_of(used)):
                sent = used.decode(chunk, tensor.shape, tensor.dtype)
                contribution.left_out[name] = share * (tensor - sent)
            part = TensorPart(name, dtype_name(tensor.dtype), 0, tensor.numel())
            return part, chunk, tensor if type(used) is NoCodec else None

        threads = self.threads if type(codec) is TopKCodec else 1  # a user's may keep state
        found = list(in_threads(encode, sorted(contribution.values), threads))
        parts, chunks = [part for part, _, _ in found], [chunk for _, chunk, _ in found]
        plain = [tensor for _, _, tensor in found if tensor is not None]
        whole = _in_one(plain) if len(plain) == len(chunks) else None
        data = b"".join(chunks) if whole is None else whole
        kind = "values" if anchor is None else "delta"
        return described(codec.name, kind, parts, data, unfrozen=unfrozen)

    def _unfrozen(self, new: Collection[str], old: Collection[str]) -> tuple[str, ...]:
        """Of what was frozen, all that has an old value to differ from."""
        return tuple(sorted(self._frozen.intersection(new).intersection(old)))

    def _encode_moves(self, contribution: Contribution, anchor: Mapping[str, Tensor]) -> Encoded:
        """Differences, piece by piece: none is in memory as a whole."""
        values = {name: contribution.values[name] for name in sorted(contribution.values)}
        owed, moves, share = contribution.owed or {}, {}, _feedback_of(self.codec)
        unfrozen = self._unfrozen(values, anchor)
        for name in values.keys() - self._optional.difference(unfrozen):
            moves[name] = Difference(anchor[name], values[name], owed.get(name))
        parts = [
            TensorPart(name, dtype_name(moves.get(name, tensor).dtype), 0, tensor.numel())
            for name, tensor in values.items()
        ]
        data, chunks = self._room_for(parts, self.codec, unfrozen)
        for (name, tensor), chunk in zip(values.items(), chunks, strict=True):
            if name not in moves:
                _copy_bytes(tensor, chunk)
                continue
            left_out = None
            if self.makes_up and share:
                left_out = large_empty(tensor.numel(), torch.bfloat16).view(tensor.shape)
            opened = self.codec.open(memoryview(chunk), tensor.shape, moves[name].dtype)
            for _ in each_piece(tensor.numel(), opened.writer(moves[name], left_out), self.threads):
                pass
            if share and not self.makes_up:  # its writer does not tell what it leaves out
                left_out = computed(moves[name]) - computed(opened)
            if left_out is not None:  # only now: training may read that of an earlier encoding
                contribution.left_out[name] = left_out.mul_(share) if share < 1 else left_out
        return described(self.codec.name, "delta", parts, data, unfrozen=unfrozen)

    def tensors(self, encoded: Encoded) -> dict[str, Tensor]:
        """Views of what `encode_values` put in."""
        return encoded.tensors(self._shapes)

    def change(
        self,
        held: Encoded,
        theta: Mapping[str, Tensor],
        steps: Steps | None = None,
        threads: int = 1,
    ) -> tuple[Encoded, Encoded]:
        """What brings `held`, values of a fragment, to `theta`, but for rounding; and the values
        that it makes. Buffers, and what `held` lacks since it was frozen, travel as they are.

        Under a codec that does not make up for its rounding the values are `theta` itself. The
        change, in bfloat16, then only serves to find `held` again.
        """
        before, makers = self.tensors(held), {}
        parts = [TensorPart(name, "float32", 0, theta[name].numel()) for name in sorted(theta)]
        unfrozen = self._unfrozen(theta, before)
        as_is = self._optional.difference(unfrozen)
        data, chunks = self._room_for(parts, self._of_changes, unfrozen)
        for name, chunk in zip(sorted(theta), chunks, strict=True):
            tensor = theta[name]
            if name in as_is:
                _copy_bytes(tensor.float(), chunk)
                makers[name] = _copying(tensor)
            else:
                change = self._of_changes.open(memoryview(chunk), tensor.shape, torch.float32)
                then = _adding(before[name], [change]) if self.makes_up else _copying(tensor)
                makers[name] = _changing(before[name], tensor, change, then)
        whole = _made(theta, makers, steps, threads)
        return described(self._of_changes.name, CHANGE, parts, data, unfrozen=unfrozen), whole

    def keyframe(
        self, target: Encoded, distances: Mapping[str, np.ndarray], threads: int = 1
    ) -> tuple[Encoded, Encoded]:
        """As `change`, for all who hold values within `distances` of the target's rows. Tensors
        without distances travel as they are."""
        codec, values, makers = KeyframeCodec(), self.tensors(target), {}
        parts, unfrozen = target.payload.parts, self._unfrozen(values, distances)
        data, chunks = self._room_for(parts, codec, unfrozen)
        for (name, tensor), chunk in zip(values.items(), chunks, strict=True):
            if name in distances:
                frame = codec.open(memoryview(chunk), tensor.shape, torch.float32)
                frame.encode(tensor, distances[name], threads)
                makers[name] = _adding(tensor, [frame])
            else:
                _copy_bytes(tensor, chunk)
                makers[name] = _copying(tensor)
        whole = _made(values, makers, None, threads)
        return described(codec.name, CHANGE, parts, data, unfrozen=unfrozen), whole

    def rounded(self, whole: Encoded, threads: int = 1) -> Encoded:
        """Return a fragment's values in 8 bits. Buffers, and what was frozen, stay as they are."""
        parts = whole.payload.parts
        data, chunks = self._room_for(parts, _ROUNDED, ())
        for (name, tensor), chunk in zip(self.tensors(whole).items(), chunks, strict=True):
            if name in self._optional:
                _copy_bytes(tensor, chunk)
                continue
            opened = _ROUNDED.open(memoryview(chunk), tensor.shape, torch.float32)
            for _ in each_piece(tensor.numel(), opened.writer(as_source(tensor)), threads):
                pass
        return described(_ROUNDED.name, "values", parts, data)

    def downloaded(self, fragment: int, payload: Payload, data: memoryview | None) -> Encoded:
        """Return the float32 values of a whole fragment from the syncer, exact or `rounded`.

        Raises:
            PayloadError: nothing of the payload may be used.
        """
        if not is_rounded(payload):
            return encode_values(
                self.decode(fragment, payload, data, whole=True), None, self.threads
            )
        (found,) = self._opened(_ROUNDED, fragment, payload, data, whole=True)
        makers = {name: as_source(one).put for name, one in found.items()}
        return _made(found, makers, None, self.threads)

    def changed(
        self,
        fragment: int,
        held: Encoded,
        payload: Payload,
        data: memoryview | None,
        *,
        count: int = 1,
        known: int = 0,
    ) -> Encoded:
        """`held` after a change: the same bits that `change` made of it.

        Args:
            count: of the changes in `data`, one after the other.
            known: how many of them `held` has already.

        Raises:
            PayloadError: nothing of the payload may be used.
        """
        changes = self.open_changes(fragment, payload, data, count)[known:]
        if not changes:
            return held
        before, as_is = self.tensors(held), self._optional.difference(payload.unfrozen)
        if lacking := sorted(payload.unfrozen - before.keys()):
            raise PayloadError(LAYOUT, f"a change of {lacking[:3]}, which never came")
        makers = {
            name: _copying(last)
            if name in as_is
            else _adding(before[name], [one[name] for one in changes])
            for name, last in changes[-1].items()
        }
        return _made(changes[-1], makers, None, self.threads)

    def open_changes(
        self, fragment: int, payload: Payload, data: memoryview | None, count: int = 1
    ) -> list[dict[str, Tensor | Opened]]:
        """The changes of Θ in a payload. Raises PayloadError as `open`."""
        if payload.codec in self._others:
            return self._others[payload.codec].open_changes(fragment, payload, data, count)
        if (payload.codec, payload.kind) != (self._of_changes.name, CHANGE):
            raise PayloadError(CODEC, f"{payload.kind} by codec {payload.codec}, not a change")
        if any(part.dtype != "float32" for part in payload.parts):
            raise PayloadError(CODEC, "a change of something other than float32")
        return self._opened(self._of_changes, fragment, payload, data, whole=True, count=count)

    def open(
        self, fragment: int, payload: Payload, data: memoryview | None, *, whole: bool = False
    ) -> dict[str, Tensor | Opened]:
        """Tensors by name: every parameter that is trained from the start, and the others that
        were sent. Where the codec can decode piece by piece, they stay in its bytes.

        Args:
            whole: every buffer must be there too (version 0, and what the syncer sends).

        Raises:
            PayloadError: nothing of the payload may be used.
        """
        return self._opened(self._codec_of(payload), fragment, payload, data, whole=whole)[0]

    def decode(
        self, fragment: int, payload: Payload, data: memoryview | None, *, whole: bool = False
    ) -> dict[str, Tensor]:
        """As `open`, with every tensor decoded."""
        found = self.open(fragment, payload, data, whole=whole)
        return {
            name: computed(one) if isinstance(one, Opened) else one for name, one in found.items()
        }

    def _opened(
        self,
        codec: Codec,
        fragment: int,
        payload: Payload,
        data: memoryview | None,
        *,
        whole: bool,
        count: int = 1,
    ) -> list[dict[str, Tensor | Opened]]:
        """The payload's parts, which come `count` times."""
        self._check_parts(fragment, payload, whole)
        codecs = self._codecs(payload.parts, codec, payload.unfrozen)
        sizes = list(map(self._num_bytes, payload.parts, codecs))
        given, expected = 0 if data is None else data.nbytes, count * sum(sizes)
        if data is None or not given == payload.num_bytes == expected:
            raise PayloadError(
                BYTE_COUNT, f"{given} came, {payload.num_bytes} announced, {expected} expected"
            )
        if checksum(data) != payload.digest:
            raise PayloadError(CHECKSUM, f"{checksum(data)}, announced {payload.digest}")
        found, start = [], 0
        for _ in range(count):
            found.append({})
            for part, used, size in zip(payload.parts, codecs, sizes, strict=True):
                found[-1][part.name] = self._open_part(part, used, data[start : start + size])
                start += size
        return found

    def _room_for(
        self, parts: Sequence[TensorPart], codec: Codec, unfrozen: Collection[str]
    ) -> tuple[np.ndarray, list[np.ndarray]]:
        """Memory for the bytes of these parts, and the place of each in it."""
        sizes = list(map(self._num_bytes, parts, self._codecs(parts, codec, unfrozen)))
        data = large_empty(sum(sizes), torch.uint8).numpy()
        return data, np.split(data, np.cumsum(sizes, dtype=np.int64))[:-1]

    def _codecs(
        self, parts: Sequence[TensorPart], codec: Codec, unfrozen: Collection[str]
    ) -> list[Codec]:
        as_is = self._optional.difference(unfrozen)
        return [_RAW if part.name in as_is else codec for part in parts]

    def _codec_of(self, payload: Payload) -> Codec:
        if payload.codec == _RAW.name and payload.kind == "values":
            return _RAW
        for codec in (self.codec, self.in_bits(2).codec, self.in_bits(1).codec):
            if payload.codec == codec.name and payload.kind == codec.encodes:
                return codec
        raise PayloadError(
            CODEC,
            f"{payload.kind} by codec {payload.codec}; this run takes {self.codec.encodes} by "
            f"{self.codec.name}, or values by none",
        )

    def _check_parts(self, fragment: int, payload: Payload, whole: bool) -> None:
        if not 0 <= fragment < len(self._fragments):
            raise PayloadError(LAYOUT, f"fragment {fragment} of {len(self._fragments)}")
        try:
            check_extra(payload.extra)
        except ValueError as error:
            raise PayloadError(LAYOUT, str(error)) from error
        names = [part.name for part in payload.parts]
        known = set(self._fragments[fragment])
        needed = known - (self._frozen if whole else self._optional)
        if len(set(names)) != len(names) or set(names) - known or needed - set(names):
            odd = sorted((set(names) - known) | (needed - set(names)))
            raise PayloadError(LAYOUT, f"tensors of fragment {fragment} differ: {odd[:3]}")
        allowed = set() if payload.kind == "values" else self._frozen.intersection(names)
        if list(payload.unfrozen) != sorted(allowed.intersection(payload.unfrozen)):
            raise PayloadError(LAYOUT, f"no differences of what was frozen: {payload.unfrozen[:3]}")
        for part in payload.parts:
            if (part.offset, part.length) != (0, math.prod(self._shapes[part.name])):
                raise PayloadError(
                    LAYOUT,
                    f"{part.name} has elements {part.offset} to {part.offset + part.length}; "
                    f"its shape is {self._shapes[part.name]}, and only whole tensors are taken",
                )

    def _num_bytes(self, part: TensorPart, codec: Codec) -> int:
        try:
            return codec.num_bytes(self._shapes[part.name], dtype_from_name(part.dtype))
        except ValueError as error:
            raise PayloadError(CODEC, f"{part.name}: {error}") from error

    def _open_part(self, part: TensorPart, codec: Codec, data: memoryview) -> Tensor | Opened:
        shape = self._shapes[part.name]
        try:
            dtype = dtype_from_name(part.dtype)
            if works_in_pieces(codec) and dtype in (torch.float32, torch.float64):
                return codec.open(data, shape, dtype)
            return codec.decode(data, shape, dtype)
        except Exception as error:  # a codec may be the user's: its failure is the sender's
            raise PayloadError(CODEC, f"{part.name}: {type(error).__name__}: {error}") from error


def _feedback_of(codec: Codec) -> float:
    """Return the share of an upload's error that is added to the next upload."""
    return getattr(codec, "feedback", float(getattr(codec, "makes_up", False)))


def _copy_bytes(tensor: Tensor, out: np.ndarray) -> None:
    """A tensor as it is, into its place among a payload's bytes."""
    out[:] = np.frombuffer(_RAW.encode(tensor), dtype=np.uint8)


def _in_one(tensors: Sequence[Tensor]) -> memoryview | None:
    """The bytes of tensors that lie in memory one after the other; None where they do not."""
    if not tensors:
        return None
    storage = tensors[0].untyped_storage()
    begin = end = tensors[0].data_ptr()
    for tensor in tensors:
        is_here = tensor.is_cpu and tensor.untyped_storage().data_ptr() == storage.data_ptr()
        if not is_here or not tensor.is_contiguous() or tensor.data_ptr() != end:
            return None
        end += tensor.nbytes
    flat = torch.empty(0, dtype=torch.uint8)
    flat.set_(storage, begin - storage.data_ptr(), (end - begin,))
    return memoryview(flat.numpy())


def require_finite(tensors: Mapping[str, Tensor | Opened]) -> None:
    """Raise PayloadError (`NON_FINITE`) for a value that is not a finite number."""
    for name, tensor in tensors.items():
        if not (tensor.is_finite() if isinstance(tensor, Opened) else _is_finite(tensor)):
            raise PayloadError(NON_FINITE, name)


def _is_finite(tensor: Tensor) -> bool:
    flat = tensor.reshape(-1)
    if tensor.dtype == torch.float32 and math.isfinite(float(torch.dot(flat, flat))):
        return True  # the fastest pass; a sum of large squares may overflow all the same
    # no mask in memory: NaN goes through both ends
    return not flat.numel() or all(math.isfinite(float(end)) for end in torch.aminmax(flat))


def is_16_bit(dtype: str) -> bool:
    """Whether a dtype's name is a 16-bit type; not for unknown ones, whose payloads are refused."""
    try:
        return dtype_from_name(dtype).itemsize == 2
    except ValueError:
        return False
