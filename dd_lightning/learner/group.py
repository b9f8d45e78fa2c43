"""The ranks of one learner: what they agree on at a boundary, and what rank 0 has the others do.

Rank 0 alone talks to the syncer. The others obey its orders in `sections`, which open and close on
every rank alike. All collectives are issued by the training thread, or while that thread waits.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from enum import IntEnum
from typing import Any, Protocol

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn

from dd_lightning.errors import SettingError
from dd_lightning.learner.errors import CannotTakePart, CheckpointRefused, DataRefused
from dd_lightning.learner.process.interfaces import gloo_group
from dd_lightning.learner.process.stopping import SignalStop

MOST_ERROR_BYTES = 4000
KNOWN_S = 2.0  # how long rank 0 waits until the others know its error
PATIENCE_S = 5.0  # at most, before ranks that wait hear from rank 0
_OURS = (CannotTakePart, CheckpointRefused, DataRefused)
_RAISED = {
    kind.__name__: kind for kind in (*_OURS, ConnectionError, InterruptedError, TimeoutError)
}


class Stop(Protocol):
    """Whether this process was told to end (SIGTERM); `stopping.py` has those of the loops."""

    @property
    def told(self) -> bool:
        """This process got the signal; the other ranks know from the next boundary on."""

    def obey(self) -> None:
        """Some rank got it: the loop is to end after this step."""


class Op(IntEnum):
    """What rank 0 orders, and what comes with it."""

    END = 0  # of the section: flags, steps of the learner
    ERROR = 1  # rank 0 failed: its error's type and text
    WAIT = 2  # rank 0 waits for somebody else, and the ranks for it
    WELCOME = 3  # admitted: the syncer's message
    CUT = 4  # a consistent cut is recorded: its id
    LEASE = 14  # more of the data is dealt: the syncer's message

    WRITE = 5  # take tensors from rank 0: their names
    READ = 6  # hand this rank's shards of tensors to rank 0: their names
    UNITE = 13  # put a quantized DTensor together on all ranks: its name

    # Of the inner optimizers' state:
    STAGE = 7  # take an entry of another learner's state: the entry
    UNSTAGE = 8  # forget what has been staged
    COMMIT = 9  # what was staged becomes the state
    COPY = 10  # copy this rank's slices, and tell rank 0 what there is
    GIVE = 11  # hand an entry of the copy to rank 0: the rank that has it; the entry
    FORGET = 12  # the copy
    VALUE = 20  # the result of `shared`


@dataclass(frozen=True, slots=True)
class Order:
    """An `Op` with its numbers and bytes."""

    op: Op
    numbers: tuple[int, int]
    data: bytes


def _integers(numbers: Sequence[int]) -> Tensor:
    """On the CPU, whatever the user has made torch's default device."""
    return torch.tensor(numbers, dtype=torch.int64, device="cpu")


_BEFORE_JOINING: weakref.WeakKeyDictionary[Any, Group] = weakref.WeakKeyDictionary()  # by world


def own_rank() -> tuple[int, int]:
    """Return this process's rank, and the number of ranks."""
    has_ranks = dist.is_available() and dist.is_initialized()
    return (dist.get_rank(), dist.get_world_size()) if has_ranks else (0, 1)


def of_rank_zero[T](compute: Callable[[], T], kind: type[T]) -> T:
    """What rank 0 computes or raises, on all ranks. For the time before a learner has its Group.

    `compute` makes no collective. It may wait for longer than the process group's timeout, as for
    a syncer that is still queued.
    """
    if own_rank()[1] == 1:
        return compute()
    if dist.group.WORLD not in _BEFORE_JOINING:
        _BEFORE_JOINING[dist.group.WORLD] = Group(None, SignalStop())
    group = _BEFORE_JOINING[dist.group.WORLD]

    def patiently() -> T:
        with group.keeping_others_waiting():
            return compute()

    return group.shared(patiently, kind)


def _connect_devices(module: nn.Module) -> None:
    """Run one collective of all ranks on the model's accelerator.

    NCCL may hang if a group's first operation is a transfer between some of its ranks only.

    Raises:
        SettingError: the process group is bound to a GPU that has no part of the model.
    """
    places = dict.fromkeys(parameter.device for parameter in module.parameters())
    devices = [device for device in places if device.type not in ("cpu", "meta")]
    if not devices:
        return
    bound = dist.group.WORLD.bound_device_id
    if bound is not None and bound not in devices:
        raise SettingError(
            f"this rank's model is on {devices[0]}, but its process group is bound to {bound}. "
            "Since torch 2.15 a group takes the GPU of LOCAL_RANK, whatever set_device has chosen. "
            "Pass the model's device to init_process_group(device_id=...), or give each learner "
            "its GPUs by CUDA_VISIBLE_DEVICES."
        )
    dist.all_reduce(torch.zeros(1, device=bound or devices[0]))


class Group:
    """Collectives among the processes of one learner.

    A rank that is gone shows as a RuntimeError in the others at once (its connections close); one
    that hangs, or that they wait for in NCCL, after the process group's timeout. Either ends the
    whole learner, never another one.

    Args:
        timeout: of the process group; the longest that ranks wait for each other.
        stop: of this rank.
        module: the model whose tensors the ranks will exchange, if any.
    """

    def __init__(
        self, timeout: timedelta | None, stop: Stop, module: nn.Module | None = None
    ) -> None:
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self.stop = stop
        # Small numbers go between CPUs: a GPU's collective would make the training thread wait for
        # all that is queued on the device before it.
        gloo = dist.get_backend() == dist.Backend.GLOO
        if module is not None and not gloo:
            _connect_devices(module)
        self._control = None if gloo else gloo_group(timeout)
        _TO_CLOSE.add(self)
        self._timeout, self._in_section = timeout, False
        self._patience_s = min(PATIENCE_S, (timeout or timedelta.max).total_seconds() / 4)
        self._ordered_s = 0.0
        self._passes: list[dist.P2POp] = []  # sends and receives that have not begun
        self._is_at_once = False

    @property
    def leads(self) -> bool:
        """Whether this is rank 0."""
        return self.rank == 0

    def agree(self, tokens: int, has_stepped: bool, is_busy: bool = False) -> tuple[int, bool]:
        """One all-reduce of four integers: the tokens of all ranks, and whether rank 0 `is_busy`,
        which opens a section then. A SIGTERM that any rank has got stops them all.

        Raises:
            RuntimeError: an optimizer stepped on some ranks only.
        """
        lanes = _integers([tokens, has_stepped, is_busy, self.stop.told])
        dist.all_reduce(lanes, group=self._control)
        total, stepped, busy, stops = lanes.tolist()
        if stepped not in (0, self.size):
            raise RuntimeError(
                f"an optimizer step happened on {stepped} of this learner's {self.size} ranks: "
                "their parameters differ now. Let every rank step with every batch."
            )
        if stops:
            self.stop.obey()
        return total, busy > 0

    def all_gather(self, numbers: Sequence[int]) -> list[list[int]]:
        """Every rank's integers, the ranks in order; all have as many."""
        own = _integers(numbers)
        rows = [torch.empty_like(own) for _ in range(self.size)]
        dist.all_gather(rows, own, group=self._control)
        return [row.tolist() for row in rows]

    @property
    def has_own_path(self) -> bool:
        """Whether small messages go between the CPUs, beside the script's process group."""
        return self._control is not None and dist.is_initialized()

    def broadcast_flag(self, value: object, source: int) -> bool | None:
        """Return the value of rank `source` if it is a bool; each calls it at the same point."""
        code = _integers([int(value) if isinstance(value, bool) else -1])
        dist.broadcast(code, source, self._control)
        return None if code.item() < 0 else bool(code)

    def collect(self, data: bytes) -> list[bytearray]:
        """Of every rank, on rank 0 (empty on the others); each calls it at the same point."""
        lengths = _integers([0] * self.size)
        lengths[self.rank] = len(data)
        dist.all_reduce(lengths, group=self._control)
        if not self.leads:
            self.send(torch.frombuffer(bytearray(data), dtype=torch.uint8), 0)
            return []
        found = [bytearray(data), *(bytearray(length) for length in lengths.tolist()[1:])]
        for rank in range(1, self.size):
            self.receive(torch.frombuffer(found[rank], dtype=torch.uint8), rank)
        return found

    def shared[T](self, compute: Callable[[], T], kind: type[T]) -> T:
        """What rank 0 computes or raises, on all ranks; each calls it at the same point."""
        if self.leads:
            with self.section(lambda: (0, 0)):
                value = compute()
                self.order(Op.VALUE, data=msgspec.msgpack.encode(value))
            return value
        orders: list[Order] = []
        self.follow(orders.append)
        return msgspec.msgpack.decode(orders[0].data, type=kind)

    def wait_for_all(self) -> None:
        """Wait until all ranks have come here, or one is gone. A rank that exits at SIGTERM must do
        so, since srun, torchrun and Lightning then kill the others, of which one may be saving."""
        with contextlib.suppress(RuntimeError, ValueError):  # the second: the group is destroyed
            dist.all_reduce(_integers([0]), group=self._control)

    def another(self) -> dist.ProcessGroup:
        """A process group of the same ranks for another thread; every rank calls it."""
        return gloo_group(self._timeout)

    def close(self) -> None:
        """Destroy the gloo group that this object has made, and wait for its threads to end."""
        control, self._control = self._control, None
        if control is not None:
            with contextlib.suppress(ValueError):  # the script has destroyed all process groups
                dist.destroy_process_group(control)

    # ------------------------------------------------------------------ rank 0

    @contextlib.contextmanager
    def section(self, result: Callable[[], tuple[int, int]]) -> Iterator[None]:
        """Rank 0 acts for all in the block, the others are in `follow`.

        An error in the block is raised on every rank; ranks that are gone cannot be told.

        Args:
            result: (flags, steps) for the others at the end.
        """
        assert not self._in_section  # sections do not nest
        self._in_section, self._ordered_s = True, time.monotonic()
        try:
            yield
            self.order(Op.END, *result())
        except BaseException as error:
            with contextlib.suppress(RuntimeError):  # what torch raises where a rank is gone
                text = f"{type(error).__name__}\n{error}".encode()[:MOST_ERROR_BYTES]
                self.order(Op.ERROR, data=text)
                self._all_know()
            raise
        finally:
            self._in_section = False

    def order(self, op: Op, first: int = 0, second: int = 0, data: bytes = b"") -> None:
        """Say what comes next."""
        assert self._in_section  # else nobody listens
        self._ordered_s = time.monotonic()
        self.broadcast(_integers([op, first, second, len(data)]))
        if data:
            self.broadcast(torch.frombuffer(bytearray(data), dtype=torch.uint8))

    def still_waits(self) -> None:
        """To be called again and again while rank 0 waits for others than its ranks: these would
        take it for dead after the process group's timeout."""
        if self._in_section and time.monotonic() - self._ordered_s > self._patience_s:
            self.order(Op.WAIT)

    @contextlib.contextmanager
    def keeping_others_waiting(self) -> Iterator[None]:
        """Call `still_waits` from a thread, during a block that makes no collective itself."""
        is_over = threading.Event()

        def repeat() -> None:
            with contextlib.suppress(RuntimeError):  # a rank is gone, which the next order raises
                while not is_over.wait(self._patience_s / 4):
                    self.still_waits()

        thread = threading.Thread(target=repeat, name="dd-lightning-ranks", daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()

    # ------------------------------------------------------------------ the others

    def follow(self, obey: Callable[[Order], None]) -> Order:
        """Do what rank 0 orders until it ends the section; its last order.

        Raises:
            CannotTakePart, InterruptedError, TimeoutError: what rank 0 raised.
            RuntimeError: another error of rank 0.
        """
        while True:
            header = _integers([0] * 4)
            self.broadcast(header)
            op, first, second, length = header.tolist()
            data = torch.empty(length, dtype=torch.uint8, device="cpu")
            self.broadcast(data)
            order = Order(Op(op), (first, second), data.numpy().tobytes())
            if order.op == Op.END:
                return order
            if order.op == Op.ERROR:
                kind, _, text = order.data.decode(errors="replace").partition("\n")
                with contextlib.suppress(RuntimeError):
                    self._all_know()
                raise _RAISED.get(kind, RuntimeError)(
                    text if kind in _RAISED else f"rank 0 of this learner: {kind}: {text}"
                )
            if order.op != Op.WAIT:
                obey(order)

    def _all_know(self) -> None:
        """Wait for the others, but not long: who ends first cuts the connections of those who have
        not read everything."""
        reached = dist.all_reduce(_integers([0]), group=self._control, async_op=True)
        _TO_CLOSE.discard(self)  # a rank that hangs would hold `close` up for the group's timeout
        reached.wait(timedelta(seconds=KNOWN_S))
        _TO_CLOSE.add(self)

    # ------------------------------------------------------------------ tensors

    def connect_leader(self, device: torch.device) -> None:
        """Send one number each way between rank 0 and every other rank; each calls it."""
        with self.at_once():
            for rank in range(1, self.size) if self.leads else (0,):
                self.send(torch.zeros(1, device=device), rank)
                self.receive(torch.zeros(1, device=device), rank)

    def broadcast(self, tensor: Tensor) -> None:
        """From rank 0, into place; of any dtype."""
        dense = tensor.contiguous()
        if dense.numel():
            dist.broadcast(dense.view(-1).view(torch.uint8), 0, group=self._path(dense))
        if dense is not tensor:
            tensor.copy_(dense)

    def send(self, tensor: Tensor, rank: int) -> None:
        """To one rank."""
        self._pass(dist.isend, tensor.contiguous(), rank)

    def receive(self, tensor: Tensor, rank: int) -> None:
        """From one rank, into a contiguous tensor."""
        self._pass(dist.irecv, tensor, rank)

    @contextlib.contextmanager
    def at_once(self) -> Iterator[None]:
        """What is sent and received in the block travels together, at its end or at a `flush`.

        On an accelerator that is one operation of the device, however many ranks take part.
        """
        self._is_at_once = True
        try:
            yield
            self.flush()
        finally:
            self._is_at_once, self._passes = False, []

    def flush(self) -> None:
        """To be called before what was received is used, and before any collective."""
        passes, self._passes = self._passes, []
        for _, grouped in itertools.groupby(passes, lambda one: one.group):
            together = list(grouped)
            tensor = together[0].tensor
            # NCCL runs a batch on the current GPU, which a plain loop need not have set.
            with torch.cuda.device(tensor.device) if tensor.is_cuda else contextlib.nullcontext():
                for work in dist.batch_isend_irecv(together):
                    work.wait()  # on an accelerator its stream waits, not this thread

    def _pass(self, operation: Callable[..., Any], tensor: Tensor, rank: int) -> None:
        self._passes.append(dist.P2POp(operation, tensor, rank, self._path(tensor)))
        if not self._is_at_once:
            self.flush()

    def _path(self, tensor: Tensor) -> dist.ProcessGroup | None:
        return self._control if tensor.device.type == "cpu" else None


_TO_CLOSE: weakref.WeakSet[Group] = weakref.WeakSet()


@atexit.register
def _close_all() -> None:
    """Gloo's threads release a collective's tensors after it has returned, and need the GIL for
    that. If the interpreter is shutting down by then, a finished rank dies of SIGABRT."""
    for group in list(_TO_CLOSE):
        group.close()
