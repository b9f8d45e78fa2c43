"""Copies between an accelerator and host memory that run beside training.

A device does what it is given in order, and the training thread runs ahead of it. So that thread
never asks for a value. It begins copies on a stream beside the one that trains; whoever needs the
bytes waits for them, which is the thread that encodes. Numbers such as the loss are taken up at a
later step, when they have come.

Memory is bounded by a few fragments: pinned memory holds only what is in flight, and fragments that
are too large for the device move in pieces (`piece_size`).

On a CPU there is nothing to begin: tensors are where they are needed. Only what is saved or given
away of a learner's state is copied there too, in a thread.
"""

from __future__ import annotations

import functools
import itertools
import logging
import math
import operator
import threading
import weakref
from collections import UserDict, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, Protocol, TypeGuard

import torch
from torch import Tensor

from dd_lightning.algorithm.bundles import Bundle, Bundled, Flat, Places, bundles_of, joined
from dd_lightning.algorithm.sums import PIECE, in_threads, large_empty
from dd_lightning.errors import SettingError
from dd_lightning.learner.process.machine import (
    BLENDED_FRAGMENTS,
    MOST_OF_MODEL,
    PINNED_FRAGMENTS,
    STAGED_FRAGMENTS,
    piece_size,
)
from dd_lightning.learner.shards import row_major

log = logging.getLogger(__name__)

MOST_STAGED = 2  # fragments of Θ that wait on the device for their boundary
MOST_LEAVING = 6  # copies from the device in pinned memory: what two boundaries of `rebase` make
MOST_BRIEF = 3  # of these, snapshots that stay there until their round is over
SPAN = 32 * PIECE  # bytes that a thread copies at a time
LONGEST_S = 60.0  # bound on the wait for the one tensor that another thread is copying
CPU = torch.device("cpu")
KEPT_PACKINGS = 256  # a learner uses one or two for each fragment
Tensors = Mapping[str, Tensor]
Like = tuple[str, tuple[int, ...], torch.dtype]  # a tensor's name, shape and dtype
_DTYPE = operator.attrgetter("dtype")


class Event(Protocol):
    """What is needed of `torch.Event`."""

    def query(self) -> bool: ...
    def synchronize(self) -> None: ...


class Accelerator:
    """A device and two streams beside the one that trains; of whatever backend torch has.

    `send` is for the training thread, `fetch` for one that decodes, under the lock of `Staging`: a
    stream that is entered belongs to one thread. A learner has one, however many syncers it has.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._leaving: deque[weakref.ref[Copies]] = deque()  # in pinned memory, oldest first
        self._lock = threading.Lock()  # of `_leaving`
        self._reserve: list[Tensor] | None = None  # None: nothing was reserved yet
        self.brought: tuple[Copies, Fetched] | None = None  # for the merge that is being applied

    @property
    def memory(self) -> int | None:
        """The bytes of the device. The meta device has none."""
        return None if self.device.type == "meta" else self._total_memory()

    def _total_memory(self) -> int:
        module = torch.get_device_module(self.device)
        return int(module.get_device_properties(self.device).total_memory)

    def claim(self) -> None:
        """Make this the device of a new thread. It begins on device 0, and would open a context of
        half a gigabyte there, in another rank's memory."""
        torch.accelerator.set_device_index(self.device.index)

    def piece_size(self, fragment: int, model: int) -> int | None:
        """As the function of that name, for this device. Warns where more fragments would help."""
        memory = self._total_memory()
        size = piece_size(fragment, model, memory)
        if size is not None and fragment <= MOST_OF_MODEL * model:  # else it was meant: diloco
            log.warning(
                "A fragment of %d elements is too large for %s, so it is copied in pieces while "
                "training waits. Nobody waits in a new run with algorithm.fragments=auto and "
                "the syncer's setting gpu_memory_gb=%d.",
                fragment, self.device, memory // 2**30,
            )  # fmt: skip
        return size

    def reserve(self, num_bytes: int) -> None:
        """Take the memory for fragments of this size now, so that no later step lacks it.

        Torch keeps the pinned blocks for later copies. The device's room for staged fragments stays
        taken until `release`, so a batch that leaves too little fails in the first step.

        Raises:
            SettingError: the device or the host has too little.
        """
        if self._reserve is not None:
            return
        count = STAGED_FRAGMENTS + BLENDED_FRAGMENTS
        try:
            blocks = [
                torch.empty(num_bytes, dtype=torch.uint8, device=self.device) for _ in range(count)
            ]
            _ = [self.host_memory(num_bytes) for _ in range(PINNED_FRAGMENTS)]
        except RuntimeError as error:
            raise SettingError(
                f"this learner needs {count} blocks of {num_bytes / 1e9:.2g} GB on {self.device} "
                f"and {PINNED_FRAGMENTS} in pinned host memory, and cannot get them "
                f"({str(error).partition('.')[0]}). Shard the model over more GPUs, give the job "
                "more memory, or start a new run with a larger algorithm.fragments."
            ) from error
        self._reserve = blocks[:STAGED_FRAGMENTS]

    def release(self) -> None:
        """Free what `reserve` has kept on the device."""
        if self._reserve:
            self._reserve.clear()

    @functools.cached_property
    def _out(self) -> torch.Stream:
        return torch.Stream(device=self.device)

    @functools.cached_property
    def _in(self) -> torch.Stream:
        return torch.Stream(device=self.device)

    def host_memory(self, num_bytes: int) -> Tensor:
        """Pinned: copies to and from it need no thread to wait. Torch keeps it for later ones."""
        with torch.accelerator.device_index(self.device.index):  # another thread's may be another
            return torch.empty(num_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)

    def near(self, tensors: Tensors) -> Tensors:
        """These tensors on the device. Nobody waits for it."""
        if isinstance(tensors, Copies | Staged):
            return tensors.near(self)
        host = {name: tensor for name, tensor in tensors.items() if tensor.is_cpu}
        return {**tensors, **self.upload(host)} if host else tensors

    def pinned(self, tensors: Tensors, threads: int = 1) -> Packed:
        """A copy of tensors of the host, from which the device can take them by itself."""
        packing = Packing.of(tensors)
        flat = self.host_memory(packing.num_bytes)
        packed = Packed(packing, flat)
        _copy_on_host(packed, tensors, threads)
        return packed

    def upload(self, tensors: Tensors) -> Packed:
        """Copies on the device, made by the stream that trains."""
        return self.pinned(tensors).to(self.device)

    def download(self, packed: Packed, is_brief: bool = False) -> Copies:
        """Copies in host memory. Waits only where `MOST_LEAVING` earlier ones are still pinned, as
        at the end of a run, when all fragments leave at once."""
        for earlier in self._still_pinned()[: 1 - MOST_LEAVING]:
            earlier.land()
        host, event = self.send(packed.flat)
        copies = Copies(Packed(packed.packing, host), event, is_brief)
        with self._lock:
            self._leaving.append(weakref.ref(copies))
        return copies

    def land(self, threads: int = 1) -> None:
        """Move the copies that have come out of pinned memory, but for the newest brief ones."""
        pinned = self._still_pinned()
        staying = [id(one) for one in pinned if one.is_brief][-MOST_BRIEF:]
        for copies in pinned:
            if id(copies) not in staying and copies.has_come:
                copies.land(threads)

    def _still_pinned(self) -> list[Copies]:
        with self._lock:
            pinned = [one for ref in self._leaving if (one := ref()) is not None and one.is_pinned]
            self._leaving = deque(map(weakref.ref, pinned))
        return pinned

    def send(self, flat: Tensor) -> tuple[Tensor, Event]:
        """A copy in host memory, as the tensor is after all that was asked of the device so far."""
        host = self.host_memory(flat.nbytes)
        self._out.wait_stream(torch.accelerator.current_stream(self.device))
        with self._out:
            host.copy_(flat, non_blocking=True)
            flat.record_stream(self._out)  # its memory is not given away before
            return host, self._out.record_event()

    def tell(self, number: Tensor) -> tuple[Tensor, Event]:
        """As `send`, of a few numbers: at once, not behind the fragments that leave."""
        host = self.host_memory(number.nbytes).view(number.dtype)
        host.copy_(number.reshape(-1), non_blocking=True)
        return host, torch.accelerator.current_stream(self.device).record_event()

    def fetch(self, host: Tensor) -> tuple[Tensor, Event]:
        """A copy on the device, beside what it does now. `use` comes before its use."""
        with self._in:
            flat = torch.empty(host.shape, dtype=host.dtype, device=self.device)
            flat.copy_(host, non_blocking=True)
            return flat, self._in.record_event()

    def use(self, event: Event, flat: Tensor | None = None) -> None:
        """What is asked of the device from now on comes after the event."""
        stream = torch.accelerator.current_stream(self.device)
        stream.wait_event(event)
        if flat is not None:
            flat.record_stream(stream)


def accelerator_of(device: torch.device) -> Accelerator | None:
    """None for a CPU, whose memory is the host's. Raises ValueError for a Mac's GPU."""
    if device.type == "mps":  # torch has no `record_stream` for it
        raise SettingError(
            "this learner's module is on a Mac's GPU (mps), which cannot copy beside training; "
            'allowed: cpu, cuda, xpu. On a Mac, give the Trainer accelerator="cpu".'
        )
    return None if device.type == "cpu" else Accelerator(device)


# --------------------------------------------------------------------- many tensors in one piece


class Packing:
    """Where tensors lie in one piece of memory: one after the other, each in its own dtype.

    Attributes:
        places: by name, the dtype, shape, strides and first element of each.
        sizes: by name, their elements.
        dtypes: in their order.
    """

    def __init__(self, like: Sequence[Like]) -> None:
        self.places: dict[str, tuple[torch.dtype, tuple[int, ...], tuple[int, ...], int]] = {}
        self.sizes: dict[str, int] = {}
        end = 0
        for name, shape, dtype in like:
            first = -(-end // dtype.itemsize)
            self.places[name] = (dtype, shape, row_major(shape), first)
            self.sizes[name] = math.prod(shape)
            end = (first + self.sizes[name]) * dtype.itemsize
        self.names = list(self.places)
        self.dtypes = [dtype for _, _, dtype in like]
        self.kinds = set(self.dtypes)
        self.num_bytes = end

    def describes(self, tensors: Tensors) -> TypeGuard[Packed]:
        """Return whether these tensors are packed just so."""
        if not isinstance(tensors, Packed):
            return False
        return tensors.packing is self or tensors.packing.places == self.places

    @functools.cached_property
    def elements(self) -> Places:
        """Where the tensors lie, if they have one dtype."""
        return Places({name: shape for name, (_, shape, _, _) in self.places.items()})

    @staticmethod
    @functools.lru_cache(KEPT_PACKINGS)
    def like(like: tuple[Like, ...]) -> Packing:
        """Return the packing of such tensors, which is the same in every cycle."""
        return Packing(like)

    @staticmethod
    def of(tensors: Tensors) -> Packing:
        """Return the packing of these tensors."""
        if isinstance(tensors, Packed):
            return tensors.packing
        return Packing.like(tuple([(name, t.shape, t.dtype) for name, t in tensors.items()]))


class Packed(Bundled):
    """Tensors that lie in one piece of memory, `flat`, on any device.

    A view of a tensor is made when it is asked for, so the thread that reads it pays for it. The
    codecs ask for whole bundles.
    """

    def __init__(self, packing: Packing, flat: Tensor) -> None:
        self.packing = packing
        self.flat = flat
        self._typed = {
            dtype: flat[: len(flat) - len(flat) % dtype.itemsize].view(dtype)
            for dtype in packing.kinds
        }
        self.dtypes = packing.dtypes
        self.shapes = packing.elements.shapes

    @functools.cached_property
    def bundles(self) -> list[Bundle]:  # type: ignore[override]
        return bundles_of(self)

    def make(self, bundle: Bundle) -> Any:  # type: ignore[override]
        if len(self._typed) > 1:
            return joined({name: self[name] for name in bundle.names}, bundle)
        return Flat(self.vector, self.packing.elements, []).make(bundle)

    @property
    def vector(self) -> Tensor:
        """All elements, if they have one dtype."""
        (typed,) = self._typed.values()
        return typed

    @classmethod
    def empty(cls, packing: Packing, device: torch.device) -> Packed:
        """Memory for them."""
        if device.type == "cpu":
            return cls(packing, large_empty(packing.num_bytes, torch.uint8))
        return cls(packing, torch.empty(packing.num_bytes, dtype=torch.uint8, device=device))

    @classmethod
    def of(cls, tensors: Tensors, device: torch.device) -> Packed:
        """A copy of them."""
        packed = cls.empty(Packing.of(tensors), device)
        copy_into(list(packed.values()), list(tensors.values()))
        return packed

    @classmethod
    def joined(cls, packing: Packing, flats: list[Tensor], device: torch.device) -> Packed:
        """A copy of vectors of one dtype on that device, made in one operation."""
        packed = cls.empty(packing, device)
        torch.cat(flats, out=packed.vector)
        return packed

    def to(self, device: torch.device) -> Packed:
        """A copy on that device. Nobody waits for it if this one is pinned."""
        return Packed(self.packing, self.flat.to(device, non_blocking=True))

    def __getitem__(self, name: str) -> Tensor:
        dtype, shape, strides, first = self.packing.places[name]
        typed = self._typed[dtype]
        return typed.as_strided(shape, strides, typed.storage_offset() + first)


def as_packed(tensors: Tensors) -> Tensors:
    """Return tensors that lie in one vector as `Packed`, without a copy, and others as they are."""
    if not isinstance(tensors, Flat):
        return tensors
    like = zip(tensors.shapes, tensors.shapes.values(), itertools.repeat(tensors.flat.dtype))
    return Packed(Packing.like(tuple(like)), tensors.flat.view(torch.uint8))


@dataclass(frozen=True, slots=True)
class Fetched:
    """Tensors on their way to the device, beside training."""

    packing: Packing
    flat: Tensor
    event: Event

    @classmethod
    def of(cls, pinned: Packed, accelerator: Accelerator) -> Fetched | None:
        """Begin the copy; None if the device is full in the middle of a step."""
        try:
            return cls(pinned.packing, *accelerator.fetch(pinned.flat))
        except torch.OutOfMemoryError:  # at the step's boundary there is room
            return None

    def tensors(self, accelerator: Accelerator) -> Packed:
        """For the stream that trains. Nobody waits."""
        accelerator.use(self.event, self.flat)
        return Packed(self.packing, self.flat)


def in_pieces(sizes: Mapping[str, int], most: int) -> list[list[str]]:
    """The names in order, in pieces of at most so many elements; a larger tensor is one alone."""
    pieces: list[list[str]] = []
    room = -1
    for name, size in sizes.items():
        if size > room:
            pieces.append([])
            room = most
        pieces[-1].append(name)
        room -= size
    return pieces


def copy_into(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source into its target, with one call for each pair of dtypes.

    Up to torch 2.10, CUDA's `_foreach_copy_` silently writes all targets in the first one's dtype
    (pytorch/pytorch#173531).
    """
    kinds = list(zip(map(_DTYPE, targets), map(_DTYPE, sources), strict=True))
    for kind in dict.fromkeys(kinds):
        is_of_kind = [other == kind for other in kinds]
        alike = (list(itertools.compress(tensors, is_of_kind)) for tensors in (targets, sources))
        torch._foreach_copy_(*alike, non_blocking=True)


def _copy_on_host(targets: Tensors, sources: Tensors, threads: int) -> None:
    """Copy each source into the contiguous target of its name, in so many threads."""
    if isinstance(targets, Packed) and isinstance(sources, Packed):
        pairs = [(targets.flat, sources.flat)]  # the callers have packed them alike
    else:
        pairs = [(target, sources[name]) for name, target in targets.items()]
    if threads == 1 or sum(target.nbytes for target, _ in pairs) <= SPAN:
        copy_into([target for target, _ in pairs], [source for _, source in pairs])
        return
    spans: list[tuple[Tensor, Tensor]] = []
    for target, source in pairs:
        size = SPAN // target.element_size()
        spans += zip(target.view(-1).split(size), source.flatten().split(size), strict=True)
    for _ in in_threads(lambda span: span[0].copy_(span[1]), spans, threads):
        pass


# --------------------------------------------------------------------- from the device


class Copies(UserDict[str, Tensor]):
    """Tensors in host memory, or on their way there: whoever reads one first waits for all.

    They arrive in pinned memory, which is scarce, and leave it when they are first read.

    Args:
        is_brief: they are usually dropped within a few steps, so they are read where they arrive.
    """

    def __init__(self, packed: Packed, event: Event, is_brief: bool = False) -> None:
        self.data: Packed = packed  # type: ignore[assignment]
        self._event = event
        self._lock = threading.Lock()
        self.is_pinned, self.is_brief = True, is_brief

    @property
    def has_come(self) -> bool:
        """Whether `land` needs no wait."""
        return self._event.query()

    def wait(self) -> None:
        """Wait until they have come; in any thread."""
        self._event.synchronize()

    def land(self, threads: int = 1) -> None:
        """Wait for them, and move them into ordinary memory; in any thread."""
        with self._lock:
            if self.is_pinned:
                self.wait()
                landed = Packed.empty(self.data.packing, CPU)
                _copy_on_host(landed, self.data, threads)
                self.data, self.is_pinned = landed, False

    def pinned(self, accelerator: Accelerator, threads: int = 1) -> Packed:
        """Wait for them, and return them in pinned memory; in any thread."""
        with self._lock:
            self.wait()
            return self.data if self.is_pinned else accelerator.pinned(self.data, threads)

    def __getitem__(self, name: str) -> Tensor:
        if not self.is_brief:
            self.land()
        elif self.is_pinned:
            self.wait()
        return self.data[name]

    def near(self, accelerator: Accelerator) -> Packed:
        """On the device again. Nobody waits for it."""
        if accelerator.brought is not None and accelerator.brought[0] is self:
            return accelerator.brought[1].tensors(accelerator)
        if not self.is_pinned:
            return accelerator.upload(self.data)
        accelerator.use(self._event)
        return self.data.to(accelerator.device)


class Late:
    """One number that a device may still be computing."""

    def __init__(self, number: Tensor) -> None:
        accelerator = accelerator_of(number.device)
        self._event: Event | None = None
        self._number = number
        if accelerator is not None:
            self._number, self._event = accelerator.tell(number)

    @property
    def has_come(self) -> bool:
        """Whether `value` needs no wait."""
        if self._event is not None and self._event.query():
            self._event = None
        return self._event is None

    @property
    def value(self) -> Any:
        """Waits where it has not come."""
        if self._event is not None:
            self._event.synchronize()
        return self._number.item()


class LateRow(Late):
    """A vector that a device may still be computing."""

    @property
    def value(self) -> Any:
        """Its numbers. Read them only once they have come."""
        return self._number.tolist()


class LateNumbers:
    """Numbers in the order in which the device computes them."""

    def __init__(self, kind: type[Late] = Late) -> None:
        self._kind = kind
        self._coming: deque[Late] = deque()

    def add(self, number: Tensor) -> None:
        """One more."""
        self._coming.append(self._kind(number))

    def take(self, wait: bool = False) -> list[Any]:
        """Those that have come; all where somebody may `wait`."""
        found = []
        while self._coming and (wait or self._coming[0].has_come):
            found.append(self._coming.popleft().value)
        return found


# --------------------------------------------------------------------- to the device


class Staged(UserDict[str, Tensor]):
    """Tensors of Θ in host memory, which may be on the device when their boundary comes.

    Args:
        snapshot: what this learner last sent of them, which a rebase subtracts.
    """

    def __init__(self, tensors: Tensors, snapshot: Copies | None = None) -> None:
        self.data = tensors
        self._near: Fetched | None = None
        self._snapshot = snapshot  # until it is brought
        self._brought: tuple[Copies, Fetched] | None = None
        self.is_done = False  # used, or there is no room for it ahead of time

    @property
    def is_near(self) -> bool:
        """Whether it takes memory of the device."""
        return self._near is not None

    def bring(self, accelerator: Accelerator, threads: int = 1) -> None:
        """Pack the tensors into pinned memory, and begin the copy."""
        self._near = Fetched.of(accelerator.pinned(self.data, threads), accelerator)
        if self.is_done or self._near is None:  # it may have been used meanwhile
            self._near, self.is_done = None, True

    def bring_snapshot(self, accelerator: Accelerator, threads: int = 1) -> None:
        """Begin the copy of the snapshot too, unless that is done."""
        snapshot, self._snapshot = self._snapshot, None
        if snapshot is not None:
            fetched = Fetched.of(snapshot.pinned(accelerator, threads), accelerator)
            self._brought = fetched and (snapshot, fetched)
            if self.is_done:
                self._brought = None

    def near(self, accelerator: Accelerator) -> Packed:
        """On the device, once: nobody waits. What was not brought there is copied now."""
        self.is_done = True
        near, self._near = self._near, None
        if self._brought is not None:
            accelerator.brought = self._brought
        self._snapshot = self._brought = None
        return accelerator.upload(self.data) if near is None else near.tensors(accelerator)


class Staging:
    """The decoding threads' work on the device. It brings fragments of Θ there as they come, at
    most `MOST_STAGED` of all syncers at a time, and the snapshot that the oldest is rebased from.
    It also frees the pinned memory of what has left.

    Args:
        accelerator: None where there is nothing to do.
    """

    def __init__(self, accelerator: Accelerator | None = None) -> None:
        self._accelerator = accelerator
        self._waiting: list[weakref.ref[Staged]] = []  # one that is replaced by a newer one is gone
        self._lock = threading.Lock()  # each syncer's fragments have a decoding thread
        self._snapshots: dict[str, weakref.ref[Copies]] = {}  # by the name of their first tensor
        self.is_on = False  # until it is known that whole fragments fit on the device
        self.threads = 1  # that copy a fragment within host memory

    @property
    def has_device(self) -> bool:
        """Whether there is anything to do."""
        return self._accelerator is not None

    def claim_device(self) -> None:
        """To be called first in each thread that works beside training."""
        if self._accelerator is not None:
            self._accelerator.claim()

    def expect(self, snapshot: Copies) -> None:
        """The next merge of these tensors will probably be rebased from this snapshot."""
        if snapshot.data:
            self._snapshots[next(iter(snapshot.data))] = weakref.ref(snapshot)

    def add(self, tensors: Tensors) -> Tensors:
        """A fragment has come."""
        if not self.is_on:
            return tensors
        sent = (ref() for name in tensors if (ref := self._snapshots.get(name)))
        staged = Staged(tensors, next(filter(None, sent), None))
        with self._lock:
            self._waiting.append(weakref.ref(staged))
        self.go_on()
        return staged

    def go_on(self) -> None:
        """Bring what there is room for, oldest first."""
        if self._accelerator is None:
            return
        self._accelerator.land(self.threads)
        with self._lock:
            alive = [one for ref in self._waiting if (one := ref()) is not None and not one.is_done]
            self._waiting = [weakref.ref(one) for one in alive]
            for one in alive:
                if not one.is_near and sum(other.is_near for other in alive) < MOST_STAGED:
                    one.bring(self._accelerator, self.threads)
                if one is alive[0] and one.is_near:
                    one.bring_snapshot(self._accelerator, self.threads)


# --------------------------------------------------------------------- state, beside the next step


class BackgroundCopy:
    """Copies `tensors` in a thread; whoever calls `finish` takes part, so nobody waits idly.

    It is made in the thread that changed the tensors last.

    Parameters and optimizer state change only in an optimizer's step and in the applies after it.
    So a copy that begins between two steps may go on until just before the next one.

    The tensors must not change before `finish` has returned. Buffers that forward changes, RNG
    states and counters are not for this: copy them at once.
    """

    def __init__(self, tensors: Mapping[Any, Tensor]) -> None:
        self._todo = deque((key, tensor.detach()) for key, tensor in tensors.items())
        self._copies: dict[Any, Any] = dict.fromkeys(tensors)  # in their order
        self._left = len(self._todo)
        self._changed = threading.Condition()
        self._error: BaseException | None = None
        streams = {}  # of accelerators, beside those that train
        for device in {tensor.device for _, tensor in self._todo} - {CPU}:
            streams[device] = torch.Stream(device=device)
            streams[device].wait_stream(torch.accelerator.current_stream(device))
        name = "dd-lightning-copy"
        threading.Thread(target=self._work, args=(streams,), name=name, daemon=True).start()

    def finish(self) -> dict[Any, Tensor]:
        """The copies by their keys, on the CPU; copies here what is not begun yet.

        Raises:
            TimeoutError: the thread was stuck in one tensor for `LONGEST_S`.
            RuntimeError: a copy failed, in whichever thread.
        """
        self._work({})
        with self._changed:
            if not self._changed.wait_for(lambda: self._left == 0 or self._error, LONGEST_S):
                raise TimeoutError(
                    f"a copy of this learner's state has not ended within {LONGEST_S:g} s, "
                    f"{self._left} tensors to go"
                )
        if self._error is not None:
            raise RuntimeError(f"a copy of this learner's state failed: {self._error!r}")
        return self._copies

    def _work(self, streams: Mapping[torch.device, torch.Stream]) -> None:
        for device in streams:  # as `Accelerator.claim`
            torch.accelerator.set_device_index(device.index)
        while self._error is None:
            try:
                key, tensor = self._todo.popleft()
            except IndexError:
                return
            try:
                with torch.no_grad(), streams.get(tensor.device, nullcontext()):
                    copy = tensor.to("cpu", copy=True)
            except BaseException as error:  # told to whoever asks for the copies
                self._error, copy = error, tensor
            with self._changed:
                self._copies[key] = copy
                self._left -= 1
                self._changed.notify_all()


class StateCopies:
    """The copies that must be over before the state changes again; of the training thread."""

    def __init__(self) -> None:
        self._under_way: list[Callable[[], None]] = []

    def begin(
        self,
        tensors: Mapping[Any, Tensor],
        then: Callable[[dict[Any, Tensor]], None] = lambda copies: None,
        failed: Callable[[Exception], None] | None = None,
    ) -> BackgroundCopy:
        """Start one, of which `then` is told when it is settled.

        Args:
            failed: takes an error of the copy or of `then`, which `settle` would otherwise raise.
        """
        copy = BackgroundCopy(tensors)

        def finish() -> None:
            try:
                then(copy.finish())
            except Exception as error:
                if failed is None:
                    raise
                failed(error)

        self._under_way.append(finish)
        return copy

    def settle(self) -> None:
        """Just before a step or an apply: what is under way is finished. Raises as `finish`."""
        under_way, self._under_way = self._under_way, []
        for finish in under_way:
            finish()
