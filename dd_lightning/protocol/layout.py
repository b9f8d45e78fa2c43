"""The layout: which tensor is in which fragment, which rule merges it, and its fingerprint.

Computed by the syncer from the first learner's tensors and the run's configuration; every other
learner must bring the same tensors, or is refused with the first difference named.
"""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from dd_lightning.algorithm import balanced_fragments
from dd_lightning.algorithm.checks import FRAGMENTERS, resolve
from dd_lightning.algorithm.fragments import (
    check_partition,
    cut_large,
    shape_of,
    shape_up_to,
    split_name,
)
from dd_lightning.errors import SettingError
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.protocol.saving.checkpoint_interval import DISK_RATE

LEAST_RATE = 50e6 / 8  # bytes a second, that a link is expected to have for the first values
THINNEST_RATE = 2e6 / 8  # bytes a second, below which a learner gives up on its first weights
SMALL_MODEL = 16_000_000  # elements that take 10 s at `LEAST_RATE`: a joiner simply waits for them


def whole_state_s(elements: int) -> float:
    """How long it may take to write, read or copy so many weights with their optimizer's state."""
    return 12 * elements / DISK_RATE


def first_transfer_s(elements: int) -> float:
    """How long so many first values may travel, whole and in float32."""
    return 4 * elements / LEAST_RATE


def first_fragment_wait_s(elements: int, fragments: int) -> float:
    """Return how long a learner allows for the next fragment of a model's first weights."""
    return max(first_transfer_s(elements), 4 * elements / fragments / THINNEST_RATE)


def syncer_of(fragment: int, syncers: int) -> int:
    """Return the number of the syncer that stores a fragment."""
    return fragment % syncers


def fragments_of(part: tuple[int, int], fragments: int) -> range:
    """Return the fragments that number K of N syncers stores, where `part` is (K, N)."""
    index, count = part
    return range(index, fragments, count)


def interleaved[Row](parts: Sequence[Sequence[Row]]) -> list[Row]:
    """Return a table by fragment, given each syncer's table of the fragments that it stores."""
    longest = max(map(len, parts))
    return [part[index] for index in range(longest) for part in parts if index < len(part)]


@dataclass(frozen=True, slots=True)
class Layout:
    """`fragments[p]`: names of its parameters in name order, then of its buffers, then of what was
    frozen when the run began. Of that nothing travels, and Θ has nothing, until a learner has
    trained it.

    Large tensors are cut by rows. Their parts are tensors of their own here, and so they are to
    everybody but a learner's module, and whoever puts Θ into one."""

    tensors: tuple[TensorInfo, ...]
    fragments: tuple[tuple[str, ...], ...]
    averaged: frozenset[str]
    fingerprint: str
    local: str = ""  # pattern of the tensors that are left out

    @property
    def num_fragments(self) -> int:
        """P, which may be lower than asked for when there are fewer tensors."""
        return len(self.fragments)

    @property
    def most_elements(self) -> int:
        """Of the largest fragment."""
        shapes = self.shapes
        return max(sum(math.prod(shapes[name]) for name in names) for names in self.fragments)

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Of every tensor, by name."""
        return {tensor.name: tensor.shape for tensor in self.tensors}

    @property
    def frozen(self) -> tuple[str, ...]:
        """Names of the parameters that were frozen when the run began."""
        return tuple(tensor.name for tensor in self.tensors if tensor.kind == "frozen")

    def elements(self) -> tuple[int, ...]:
        """Elements per fragment that are trained from the start."""
        sizes = {t.name: math.prod(t.shape) for t in self.tensors if t.is_trained}
        return tuple(sum(sizes.get(name, 0) for name in names) for names in self.fragments)

    def other_buffers(self, tensors: Sequence[TensorInfo]) -> tuple[TensorInfo, ...]:
        """Our buffers that are not among these tensors, or not in that shape."""
        theirs = {(one.name, one.shape) for one in tensors if one.kind == "buffer"}
        buffers = (one for one in self.tensors if one.kind == "buffer")
        return tuple(one for one in buffers if (one.name, one.shape) not in theirs)

    def difference(self, tensors: Sequence[TensorInfo], has_grown: bool = False) -> str | None:
        """The first difference between these parameters and ours, in words; None when equal.
        Buffers do not count: they come, go and change their shape while a model trains.

        Args:
            has_grown: they may be more, since they are of a learner's checkpoint of this run.
        """
        ours = {one.name: one for one in in_one_piece(self.tensors) if one.kind != "buffer"}
        theirs = {one.name: one for one in _shared(tensors, self.local) if one.kind != "buffer"}
        for name in sorted(ours if has_grown else {*ours, *theirs}):
            if name not in theirs:
                return f"it lacks {name} {list(ours[name].shape)}"
            if name not in ours:
                return f"it has {name} {list(theirs[name].shape)}, which the run's model lacks"
            mine, its = ours[name], theirs[name]
            # the same parameter may be frozen at one learner and trained at another
            kinds = {mine.kind, its.kind} - {"frozen", "head"}
            if mine.shape != its.shape or len(kinds) > 1:
                return (
                    f"its {name} is {its.kind} {list(its.shape)}, "
                    f"the run's is {mine.kind} {list(mine.shape)}"
                )
        return None


def _shared(tensors: Iterable[TensorInfo], local: str) -> list[TensorInfo]:
    """Without those that each learner keeps for itself."""
    return [one for one in tensors if not (local and re.search(local, split_name(one.name)[0]))]


def in_one_piece(tensors: Iterable[TensorInfo]) -> list[TensorInfo]:
    """As a module has them, in the same order."""
    found: dict[str, TensorInfo] = {}
    for tensor in tensors:
        name, rows = split_name(tensor.name)
        if rows is not None:
            shape = max(shape_up_to(rows, tensor.shape), found[name].shape if name in found else ())
            tensor = msgspec.structs.replace(tensor, name=name, shape=shape)
        found[name] = tensor
    return list(found.values())


def as_cut(tensors: Iterable[TensorInfo], names: Iterable[str]) -> list[TensorInfo]:
    """A module's tensors as a layout has them that gives them these names."""
    parts: dict[str, list[TensorInfo]] = {}
    by_name = {tensor.name: tensor for tensor in tensors}
    for name in names:
        whole, rows = split_name(name)
        if rows is not None:
            shape = shape_of(rows, by_name[whole].shape)
            part = msgspec.structs.replace(by_name[whole], name=name, shape=shape)
            parts.setdefault(whole, []).append(part)
    return [part for name, one in by_name.items() for part in parts.get(name, [one])]


def restored_layout(tensors: Sequence[TensorInfo], algorithm: AlgorithmConfig) -> Layout:
    """Of a checkpoint's tensors. They stay as they are cut there, or whole."""
    return build_layout(tensors, algorithm, cuts=False)


def build_layout(
    tensors: Sequence[TensorInfo],
    algorithm: AlgorithmConfig,
    part: tuple[int, int] = (0, 1),
    *,
    cuts: bool = True,
) -> Layout:
    """Fragments of `algorithm.fragmentation`, averaged names, and the fingerprint.

    `tensors` come in module order, which the `layer` and `strided` fragmentations read.

    Args:
        part: (k, n): every n-th fragment from the k-th on, which the k-th of n syncers stores.
        cuts: `balanced` fragments may have parts of large tensors; the others never do. False:
            the tensors are taken as they are, parts too.

    Raises:
        ValueError: no trainable tensor, a name twice, one that parts of tensors have, or fewer
            fragments than syncers.
    """
    if any(t.is_trained for t in tensors):
        tensors = _shared(tensors, algorithm.local_tensors)
        if not any(t.is_trained for t in tensors):
            raise SettingError(
                f"algorithm.local_tensors is {algorithm.local_tensors!r}, which matches every "
                "trained parameter; allowed: a pattern that leaves some to be merged"
            )
    else:
        raise SettingError("the model has no trainable tensor; unfreeze what is to be trained")
    if len({t.name for t in tensors}) != len(tensors):
        raise SettingError("two tensors of the model have one canonical name")
    for tensor in tensors:
        if cuts and split_name(tensor.name)[1] is not None:
            raise SettingError(f"{tensor.name!r} is the name of rows of a tensor; rename it")
    averages = {
        t.name
        for t in in_one_piece(tensors)
        if t.kind == "embedding" or (t.is_trained and algorithm.averages(t.name, t.kind == "head"))
    }
    if cuts and algorithm.fragmentation == "balanced":
        for is_trained in (True, False):
            shapes = {
                t.name: t.shape
                for t in tensors
                if t.kind != "buffer" and t.is_trained == is_trained
            }
            parts = cut_large(shapes, algorithm.fragments) if shapes else {}
            tensors = as_cut(tensors, [name for names in parts.values() for name in names])
    sizes = {t.name: math.prod(t.shape) for t in tensors if t.is_trained}
    fragmenter = resolve("algorithm.fragmentation", algorithm.fragmentation, FRAGMENTERS)
    fragments = [sorted(names) for names in fragmenter(sizes, algorithm.fragments)]
    check_partition(fragments, sizes, "algorithm.fragmentation")
    place = {split_name(n)[0]: index for index, names in enumerate(fragments) for n in names}
    for tensor in sorted(tensors, key=lambda t: t.name):
        if tensor.kind == "buffer" and algorithm.buffers:
            fragments[place.get(tensor.module, 0)].append(tensor.name)
    frozen = {t.name: math.prod(t.shape) for t in tensors if t.kind == "frozen"}
    if frozen:
        shares = balanced_fragments(frozen, min(len(frozen), len(fragments)))
        for names, more in zip(fragments, shares, strict=False):
            names += sorted(more)
    index, count = part
    if len(fragments) < count:
        raise SettingError(
            f"the model makes {len(fragments)} fragments, too few for {count} syncers; start fewer"
        )
    elements = [sum(sizes.get(name, 0) for name in names) for names in fragments]
    if not all(any(elements[first::count]) for first in range(count)):
        raise SettingError(
            "the model's trained tensors have no elements, as under DeepSpeed's ZeRO-3, or too few "
            "to give each syncer some; allowed: whole parameters, DTensors, or FSDP's shards"
        )
    fragments = fragments[index::count]
    averaged = frozenset(t.name for t in tensors if split_name(t.name)[0] in averages)
    by_name = {tensor.name: tensor for tensor in tensors}
    rows = []
    for index, names in enumerate(fragments):
        for tensor in [by_name[name] for name in sorted(names)]:
            rule = "average" if tensor.name in averaged else "rule"
            kind = rule if tensor.is_trained else tensor.kind
            rows.append((tensor.name, list(tensor.shape), kind, index))
    digest = hashlib.sha256(json.dumps(rows, separators=(",", ":")).encode()).hexdigest()[:16]
    divided = tuple(tuple(names) for names in fragments)
    return Layout(tuple(tensors), divided, averaged, digest, algorithm.local_tensors)
