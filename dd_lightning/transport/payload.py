"""The tensors of one fragment as bytes, and back: one codec for both directions and both ends.

A learner encodes contributions by the run's codec (`algorithm.codec`); buffers and version 0 travel
as they are. Whoever receives checks the bytes against their header and against the run's layout;
what does not hold is refused whole. Tensors may stay encoded until they are needed (`open`).
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial
from itertools import repeat
from operator import attrgetter
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash
from torch import Tensor

from dd_lightning.algorithm import Codec, outer_gradient
from dd_lightning.algorithm.bundles import (
    Bundle,
    Bundled,
    Flat,
    by_name,
    dtypes_of,
    each_bundle,
    joined,
    runs_of,
)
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
    takes_bundles,
    works_in_pieces,
)
from dd_lightning.algorithm.keyframes import KeyframeCodec
from dd_lightning.algorithm.sums import (
    PIECE,
    Difference,
    Joined,
    as_source,
    as_tensor,
    computed,
    fill,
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
from dd_lightning.transport.tables import RAW, Table

BYTE_COUNT = "byte count"
CHECKSUM = "checksum"
CODEC = "codec"
LAYOUT = "layout"

CHANGE = "change"  # kind of a payload: from one version of Θ to the next

WIDEST_BYTES = 8  # of an element: float64

MOST_TABLES = 8  # for each fragment; learners may send other buffers in each round

_ROUNDED, _KEYFRAME = Int8Codec(), KeyframeCodec()
Steps = Mapping[Bundle, Callable[[int], None]]
"""For bundles that are still to move: what moves the piece with a given index."""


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
        return Table(self.payload.parts, shapes).tensors(self.data).views()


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


def encode_values(tensors: Mapping[str, Tensor], threads: int = 1) -> Encoded:
    """Float32 values in name order, copied once: later changes of the tensors do not show."""
    shapes = tensors.shapes if isinstance(tensors, Bundled) else _shapes_of(tensors)
    return _copied(Table(_float32_parts(tensors, shapes), shapes), tensors, None, threads)


def _shapes_of(tensors: Mapping[str, Tensor]) -> dict[str, tuple[int, ...]]:
    return {name: tensor.shape for name, tensor in tensors.items()}


def _float32_parts(names: Collection[str], shapes: Mapping[str, Any]) -> tuple[TensorPart, ...]:
    return tuple(TensorPart(name, "float32", 0, math.prod(shapes[name])) for name in sorted(names))


Maker = Callable[[int, Tensor], None]  # writes the piece of a bundle with that index


def _made(
    table: Table, makers: Mapping[Bundle, Maker], steps: Steps | None = None, threads: int = 1
) -> Encoded:
    """New float32 values in name order, in one pass over memory: each piece is moved, made, and
    added to the checksum while it is in the cache."""
    places, steps = table.elements, steps or {}
    _in_pieces({bundle: step for bundle, step in steps.items() if bundle not in makers}, threads)
    new, digest = Flat(large_empty(places.length), places, table.bundles), xxhash.xxh3_64()
    outs = {bundle: pieces(new.make(bundle)) for bundle in makers}
    begins = {job: places.spans(job[0])[0].start + job[1] * PIECE for job in _pieces_of(makers)}
    jobs = sorted(begins, key=begins.__getitem__)

    def make(job: tuple[Bundle, int]) -> None:
        bundle, index = job
        if bundle in steps:
            steps[bundle](index)
        fill(outs[bundle], index, makers[bundle])

    numbers, ends = new.flat.numpy(), [*map(begins.get, jobs[1:]), places.length]
    for job, end, _ in zip(jobs, ends, in_threads(make, jobs, threads), strict=False):
        digest.update(numbers[begins[job] : end])  # all that lies before the next job is made
    return described(RAW.name, "values", table.parts, numbers.view(np.uint8), digest.hexdigest())


def _pieces_of(bundles: Collection[Bundle]) -> list[tuple[Bundle, int]]:
    return [(one, index) for one in bundles for index in range(-(-one.shape.numel() // PIECE))]


def _in_pieces(work: Steps, threads: int) -> None:
    for _ in in_threads(lambda job: work[job[0]](job[1]), _pieces_of(work), threads):
        pass


def _copied(table: Table, tensors: Mapping[str, Any], steps: Steps | None, threads: int) -> Encoded:
    makers = {}
    for bundle in table.bundles:
        if (found := joined(tensors, bundle)) is not None:
            makers[bundle] = _copying(found)
        else:
            makers |= {lone: _copying(joined(tensors, lone)) for lone in bundle.apart()}
    return _made(table, makers, steps, threads)


def _copying(tensor: Tensor | Joined | Opened) -> Maker:
    return as_source(tensor).put


def _adding(before: Tensor | Joined, changes: Sequence[Opened]) -> Maker:
    """One after the other. Syncer and learners both do it here, and so get the same bits."""
    old = pieces(before)

    def add(index: int, new: Tensor) -> None:
        changes[0].add(index, old[index], new)
        for change in changes[1:]:
            change.add(index, new.clone(), new)

    return add


def _changing(
    before: Tensor | Joined, theta: Tensor | Joined, change: Opened, then: Maker
) -> Maker:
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
        self._sizes = {name: math.prod(shape) for name, shape in self._shapes.items()}
        # not in every payload, and not by the run's codec but for `Payload.unfrozen`
        self._optional = {tensor.name for tensor in tensors if not tensor.is_trained}
        self._frozen = {tensor.name for tensor in tensors if tensor.kind == "frozen"}
        self._tables: dict[Any, Table] = {}
        self._others: dict[str, PayloadCodec] = {}  # that thin links use, by their codec's name
        if is_adaptive(codec):
            others = (
                resolve("codec", "int2", CODECS),
                resolve("codec", "int1", CODECS),
                _KEYFRAME,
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

    @property
    def takes_bundles(self) -> bool:
        """Whether the changes of Θ can be read in any bundles."""
        return takes_bundles(self._of_changes)

    @cached_property
    def is_compiled(self) -> bool:
        """Whether the model is so large that compiled loops pay for their loading."""
        buffers = self._optional - self._frozen
        sizes = [size for name, size in self._sizes.items() if name not in buffers]
        return self.makes_up and (max(sizes, default=0) >= PIECE or sum(sizes) >= 8 * PIECE)

    def warm_up(self) -> None:
        """Let the codec load what it needs for a model of this size. That may take seconds, so it
        is done before training."""
        for one in {self, self.in_bits(1)} if self.is_compiled else ():
            one.codec.encode(torch.zeros(PIECE, dtype=torch.float32))

    def encode(self, contribution: Contribution) -> Encoded:
        """Tensors in name order. Values that the codec has no difference for travel as they are.

        A codec that makes up for its rounding gets what is owed too, and what it leaves out this
        time is noted in the contribution.
        """
        encoded = self.in_bits(getattr(contribution.header, "bits", 0))._encode_layout(contribution)
        if isinstance(contribution.header, SnapshotPart):  # an install begins without a residual
            contribution.left_out.data = {}
        if extra := contribution.extra():
            return Encoded(msgspec.structs.replace(encoded.payload, extra=extra), encoded.data)
        return encoded

    def _encode_layout(self, contribution: Contribution) -> Encoded:
        anchor = contribution.anchor
        if anchor is not None and works_in_pieces(self.codec):
            return self._encode_moves(contribution, anchor)
        is_initial = not isinstance(contribution.header, ContributionHeader)
        by_codec = anchor is not None or not (is_initial or self.sends_deltas)
        codec = self.codec if by_codec else RAW
        if type(codec) is NoCodec:
            return self._encode_raw(contribution.values)
        unfrozen = self._unfrozen(contribution.values, anchor or {})
        as_is = self._optional.difference(unfrozen)

        def encode(name: str) -> tuple[TensorPart, Any]:
            tensor, used = contribution.values[name], codec
            if name in as_is:
                used = RAW
            elif anchor is not None:
                tensor = outer_gradient(anchor[name], tensor)
                if name in (contribution.owed or ()):
                    tensor += contribution.owed[name]
            chunk = used.encode(tensor)
            if anchor is not None and (share := _feedback_of(used)):
                sent = used.decode(chunk, tensor.shape, tensor.dtype)
                contribution.left_out[name] = share * (tensor - sent)
            return TensorPart(name, dtype_name(tensor.dtype), 0, tensor.numel()), chunk

        threads = self.threads if type(codec) is TopKCodec else 1  # a user's may keep state
        found = list(in_threads(encode, sorted(contribution.values), threads))
        parts, data = [part for part, _ in found], b"".join(chunk for _, chunk in found)
        kind = "values" if anchor is None else "delta"
        return described(codec.name, kind, parts, data, unfrozen=unfrozen)

    def _unfrozen(self, new: Collection[str], old: Collection[str]) -> tuple[str, ...]:
        """Of what was frozen, all that has an old value to differ from."""
        both = self._frozen and self._frozen.intersection(new).intersection(old)
        return tuple(sorted(both))

    def _encode_raw(self, values: Mapping[str, Tensor]) -> Encoded:
        names = sorted(values)
        tensors = list(map(values.__getitem__, names))
        dtypes = map(dtype_name, map(attrgetter("dtype"), tensors))
        parts = tuple(map(TensorPart, names, dtypes, repeat(0), map(Tensor.numel, tensors)))
        data: Any = _in_one(runs_of(tensors)) if tensors else None
        if data is None:
            table = Table(parts, _shapes_of(values))
            data = _room_for(table)
            for bundle in table.bundles:
                table.copy(joined(values, bundle), data, bundle)
        return described(RAW.name, "values", parts, data)

    def _encode_moves(self, contribution: Contribution, anchor: Mapping[str, Tensor]) -> Encoded:
        """Differences, piece by piece: none is in memory as a whole."""
        values, share = contribution.values, _feedback_of(self.codec)
        owed = getattr(contribution.owed, "data", contribution.owed) or {}
        unfrozen = self._unfrozen(values, anchor)
        table = self._table(self._parts_of_moves(values, anchor, unfrozen), self.codec, unfrozen)
        data, writers, coded = _room_for(table), {}, set(table.coded)
        left_out: Any = {}
        if self.makes_up and share:
            places = table.coded_elements
            left_out = Flat(large_empty(places.length, torch.bfloat16), places, table.coded)
        for bundle in table.bundles:
            if bundle not in coded:
                table.copy(joined(values, bundle), data, bundle)
                continue
            owing = joined(owed, bundle) if bundle.names[0] in owed else None
            move = Difference(joined(anchor, bundle), joined(values, bundle), owing)
            opened: Any = table.open(data, bundle)
            if share and not self.makes_up:  # its writer does not tell what it leaves out
                _in_pieces({bundle: opened.writer(move, None)}, self.threads)
                left_out |= bundle.views((computed(move) - computed(opened)).mul_(share))
            else:
                writers[bundle] = opened.writer(move, left_out.make(bundle) if share else None)
        _in_pieces(writers, self.threads)
        if self.makes_up and 0 < share < 1:
            left_out.flat.mul_(share)
        contribution.left_out.data = left_out  # only now: training may read an earlier encoding's
        return described(self.codec.name, "delta", table.parts, data, unfrozen=unfrozen)

    def _parts_of_moves(
        self, values: Mapping[str, Tensor], anchor: Mapping[str, Tensor], unfrozen: Collection[str]
    ) -> tuple[TensorPart, ...]:
        """A difference is float32, or float64 where an input is. All else keeps its dtype."""
        names, as_is = sorted(values), self._optional.difference(unfrozen)
        dtypes = dict.fromkeys(names, "float32")
        for tensors in (values, anchor):
            if torch.float64 in dtypes_of(tensors):
                wide = [name for name in names if name not in as_is]
                dtypes |= {name: "float64" for name in wide if tensors[name].dtype == torch.float64}
        dtypes |= {name: dtype_name(values[name].dtype) for name in as_is.intersection(names)}
        lengths = map(self._sizes.__getitem__, names)
        return tuple(map(TensorPart, names, dtypes.values(), repeat(0), lengths))

    def tensors(self, encoded: Encoded) -> Flat:
        """Views of what `encode_values` put in."""
        return self._table(encoded.payload.parts).tensors(encoded.data)

    def exact(
        self,
        held: Encoded,
        theta: Mapping[str, Tensor],
        steps: Steps | None = None,
        threads: int = 1,
    ) -> Encoded:
        """Return `theta` as `encode_values` does, once it has made `steps`. It follows `held`."""
        return _copied(self._table(self._parts_after(held, theta)), theta, steps, threads)

    def _parts_after(self, held: Encoded, theta: Collection[str]) -> tuple[TensorPart, ...]:
        """A fragment only ever gains tensors: those that are no longer frozen."""
        parts = held.payload.parts
        return parts if len(parts) == len(theta) else _float32_parts(theta, self._shapes)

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
        before, makers, parts = self.tensors(held), {}, self._parts_after(held, theta)
        unfrozen = self._unfrozen(theta, before)
        table = self._table(parts, self._of_changes, unfrozen)
        data, coded = _room_for(table), set(table.coded)
        for bundle in table.bundles:
            tensor = joined(theta, bundle)
            makers[bundle] = _copying(tensor)
            if bundle not in coded:
                table.copy(as_tensor(tensor).float(), data, bundle)
                continue
            old, change = before.make(bundle), table.open(data, bundle)
            then = _adding(old, [change]) if self.makes_up else makers[bundle]
            makers[bundle] = _changing(old, tensor, change, then)
        whole = _made(self._table(parts), makers, steps, threads)
        return described(self._of_changes.name, CHANGE, parts, data, unfrozen=unfrozen), whole

    def keyframe(
        self, target: Encoded, distances: Mapping[str, np.ndarray], threads: int = 1
    ) -> tuple[Encoded, Encoded]:
        """As `change`, for all who hold values within `distances` of the target's rows. Tensors
        without distances travel as they are."""
        values, makers, parts = self.tensors(target), {}, target.payload.parts
        unfrozen = self._unfrozen(values, distances)
        table = self._table(parts, _KEYFRAME, unfrozen)
        data, coded = _room_for(table), set(table.coded)
        for bundle in table.bundles:
            tensor = values.make(bundle)
            if bundle in coded:  # each is alone
                frame: Any = table.open(data, bundle)
                frame.encode(tensor, distances[bundle.names[0]], threads)
                makers[bundle] = _adding(tensor, [frame])
            else:
                table.copy(tensor, data, bundle)
                makers[bundle] = _copying(tensor)
        whole = _made(self._table(parts), makers, None, threads)
        return described(_KEYFRAME.name, CHANGE, parts, data, unfrozen=unfrozen), whole

    def rounded(self, whole: Encoded, threads: int = 1) -> Encoded:
        """Return a fragment's values in 8 bits. Buffers, and what was frozen, stay as they are."""
        values, table = self.tensors(whole), self._table(whole.payload.parts, _ROUNDED)
        data = _room_for(table)
        for bundle in set(table.bundles).difference(table.coded):
            table.copy(values.make(bundle), data, bundle)
        opened: dict[Bundle, Any] = {bundle: table.open(data, bundle) for bundle in table.coded}
        _in_pieces({b: one.writer(as_source(values.make(b))) for b, one in opened.items()}, threads)
        return described(_ROUNDED.name, "values", table.parts, data)

    def downloaded(self, fragment: int, payload: Payload, data: memoryview | None) -> Encoded:
        """Return the float32 values of a whole fragment from the syncer, exact or `rounded`.

        Raises:
            PayloadError: nothing of the payload may be used.
        """
        codec = _ROUNDED if is_rounded(payload) else self._codec_of(payload)
        (found,) = self._opened(codec, fragment, payload, data, whole=True)
        return encode_values(found, self.threads)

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
            bundle: _copying(changes[-1].make(bundle))
            if bundle.names[0] in as_is
            else _adding(before.make(bundle), [change.make(bundle) for change in changes])
            for bundle in changes[-1].bundles
        }
        return _made(self._table(self._parts_after(held, changes[-1])), makers, None, self.threads)

    def open_changes(
        self, fragment: int, payload: Payload, data: memoryview | None, count: int = 1
    ) -> list[Bundled]:
        """The changes of Θ in a payload. Raises PayloadError as `open`."""
        if payload.codec in self._others:
            return self._others[payload.codec].open_changes(fragment, payload, data, count)
        if (payload.codec, payload.kind) != (self._of_changes.name, CHANGE):
            raise PayloadError(CODEC, f"{payload.kind} by codec {payload.codec}, not a change")
        if set(map(attrgetter("dtype"), payload.parts)) - {"float32"}:
            raise PayloadError(CODEC, "a change of something other than float32")
        return self._opened(self._of_changes, fragment, payload, data, whole=True, count=count)

    def open(
        self, fragment: int, payload: Payload, data: memoryview | None, *, whole: bool = False
    ) -> Bundled:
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
        return by_name(self.open(fragment, payload, data, whole=whole))

    def _opened(
        self,
        codec: Codec,
        fragment: int,
        payload: Payload,
        data: memoryview | None,
        *,
        whole: bool,
        count: int = 1,
    ) -> list[Bundled]:
        """The payload's parts, which come `count` times."""
        table = self._checked_table(codec, fragment, payload, whole)
        given, expected = 0 if data is None else data.nbytes, count * table.bytes.length
        if data is None or not given == payload.num_bytes == expected:
            raise PayloadError(
                BYTE_COUNT, f"{given} came, {payload.num_bytes} announced, {expected} expected"
            )
        if checksum(data) != payload.digest:
            raise PayloadError(CHECKSUM, f"{checksum(data)}, announced {payload.digest}")
        raw = np.frombuffer(data, np.uint8)
        raw = raw if raw.flags.writeable else raw.copy()
        return [_opened(table, copy) for copy in raw.reshape(count, table.bytes.length)]

    def _table(
        self,
        parts: tuple[TensorPart, ...],
        codec: Codec = RAW,
        unfrozen: tuple[str, ...] = (),
        check: Callable[[], None] = lambda: None,
    ) -> Table:
        """Return the table of such payloads. `check` is called before a new one is made."""
        key = (parts[:1], len(parts), id(codec), unfrozen)
        table = self._tables.get(key)
        if table is None or not (table.parts is parts or table.parts == parts):
            check()
            if len(self._tables) > MOST_TABLES * len(self._fragments):
                self._tables.clear()
            try:
                as_is = self._optional.difference(unfrozen)
                table = Table(parts, self._shapes, codec, as_is, set(unfrozen))
            except ValueError as error:
                raise PayloadError(CODEC, str(error)) from error
            self._tables[key] = table
        return table

    def _checked_table(self, codec: Codec, fragment: int, payload: Payload, whole: bool) -> Table:
        try:
            check_extra(payload.extra)
        except ValueError as error:
            raise PayloadError(LAYOUT, str(error)) from error
        check = cache(partial(self._check_parts, fragment, payload, whole))
        table = self._table(payload.parts, codec, payload.unfrozen, check)
        if (fragment, payload.kind, whole) not in table.checked:
            check()
            table.checked.add((fragment, payload.kind, whole))
        return table

    def _codec_of(self, payload: Payload) -> Codec:
        if payload.codec == RAW.name and payload.kind == "values":
            return RAW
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
            if (part.offset, part.length) != (0, self._sizes[part.name]):
                raise PayloadError(
                    LAYOUT,
                    f"{part.name} has elements {part.offset} to {part.offset + part.length}; "
                    f"its shape is {self._shapes[part.name]}, and only whole tensors are taken",
                )


def _opened(table: Table, data: np.ndarray) -> Bundled:
    """Our own codecs open a bundle when it is asked for. Any other does so now: it may refuse."""
    read = partial(table.open, data)
    if takes_bundles(table.codec):
        return Bundled(table.shapes, table.bundles, read)
    found = {}
    for bundle in table.coded:
        try:
            found[bundle.names[0]] = read(bundle)
        except Exception as error:  # a codec may be the user's: its failure is the sender's
            detail = f"{bundle.names[0]}: {type(error).__name__}: {error}"
            raise PayloadError(CODEC, detail) from error

    def make(bundle: Bundle) -> Any:
        if bundle.names[0] not in found:
            return read(bundle)
        return joined(found, bundle) if bundle.is_lone or table.is_of_one_kind(bundle) else None

    return Bundled(table.shapes, table.bundles, make)


def _room_for(table: Table) -> np.ndarray:
    return large_empty(table.bytes.length, torch.uint8).numpy()


def _feedback_of(codec: Codec) -> float:
    """Return the share of an upload's error that is added to the next upload."""
    return getattr(codec, "feedback", float(getattr(codec, "makes_up", False)))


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
    for bundle, tensor in each_bundle(tensors):
        if not _is_finite(tensor):
            names = (name for name in bundle.names if not _is_finite(tensors[name]))
            raise PayloadError(NON_FINITE, next(names))


def _is_finite(tensor: Tensor | Joined | Opened) -> bool:
    if isinstance(tensor, Opened):
        return tensor.is_finite()
    flat = as_tensor(tensor).reshape(-1)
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
