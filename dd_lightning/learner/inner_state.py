"""What a learner's inner optimizer keeps, given to a learner that has lost its own.

It travels as named tensors and numbers, in pieces, while the donor trains on. A donor loses neither
weights nor time. A receiver waits before its first step; after the last donor that fails, it begins
with an empty optimizer and a warning. In a group no rank ever holds more than one entry in full.
"""

from __future__ import annotations

import functools
import hashlib
import json
import logging
import math
import sys
import warnings
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.group import Group, Op, Order
from dd_lightning.learner.optimizers import BY_METRIC, set_option
from dd_lightning.learner.shards import (
    full_shape,
    gather,
    is_sharded,
    local_part,
    scatter,
)
from dd_lightning.learner.state.entries import is_plain
from dd_lightning.learner.transfers import BackgroundCopy, StateCopies
from dd_lightning.protocol.donations import (
    CHUNK_BYTES,
    MOST_DONORS,
    MOST_ENTRIES,
    SIZES,
    TAKES_LONG,
    WINDOW,
    Assembly,
    Entry,
    StateSource,
    TransferError,
)
from dd_lightning.protocol.messages import (
    DonateState,
    Inner,
    Message,
    StateChunk,
    StateComing,
    StateFailed,
    StateLoaded,
    StateOver,
    StateReceived,
    Welcome,
)

log = logging.getLogger(__name__)

_SHAPING = ("amsgrad", "centered", "nesterov")  # options that decide which entries there are
RATE = "dd_rate"  # the key of a group's rate, relative to the optimizer's default
_DTYPES: dict[str, torch.dtype] = {name: getattr(torch, name) for name in SIZES}
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
AHEAD_BYTES = WINDOW * CHUNK_BYTES  # put together and not sent yet
PORTIONS = 64  # in which a state is put together, where these are larger than that

# --------------------------------------------------------------------- what an optimizer keeps


class InnerState:
    """Reads and writes the state of a module's optimizers by canonical parameter names.

    Of any torch optimizer whose state is tensors and plain numbers per parameter (SGD, Adam, AdamW,
    Adafactor, ...). Of the groups' options, only a rate that follows a metric is taken over.
    """

    def __init__(self, module: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self._is_outdated = False
        self._read(module, optimizers)
        self._announced = self.description

    def use(self, module: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        """Go on with new optimizers. Their state is donated only if they are like the first."""
        self._read(module, optimizers)
        self._is_outdated = self.description != self._announced

    def _read(self, module: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = list(optimizers)
        names = {parameter: canonical_name(name) for name, parameter in module.named_parameters()}
        self._parameters: dict[tuple[int, str], tuple[nn.Parameter, dict[str, Any]]] = {}
        self._staged: dict[Entry, Tensor] = {}  # of another learner's state
        self.why_not = "" if sys.byteorder == "little" else "this machine is not little-endian"
        for index, optimizer in enumerate(self._optimizers):
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    if parameter not in names:
                        self.why_not = "an optimizer has a parameter that the module does not name"
                        continue
                    if nn.parameter.is_lazy(parameter):
                        self.why_not = f"{names[parameter]} is lazy, and has no shape yet"
                        continue
                    self._parameters[index, names[parameter]] = (parameter, group)

    @property
    def description(self) -> str:
        """Digest of what two learners must have in common; "" where the state cannot travel."""
        if self.why_not:
            return ""
        rows = [
            [
                index, name, type(self._optimizers[index]).__qualname__,
                list(full_shape(parameter)), str(parameter.dtype),
                *(bool(group.get(option)) for option in (*_SHAPING, "momentum")),
            ]
            for (index, name), (parameter, group) in sorted(
                self._parameters.items(), key=lambda item: item[0]
            )
        ]  # fmt: skip
        return hashlib.sha256(json.dumps(rows).encode()).hexdigest()[:16]

    def entries(self) -> dict[Entry, Tensor]:
        """The state now: tensors as they are (not copied), numbers as tensors of one element; of a
        sharded parameter, this rank's slices.

        Raises:
            TransferError: a part of it is neither a tensor nor a number, or not in slices as its
                parameter is.
        """
        if self._is_outdated:
            raise TransferError("the donor has replaced its optimizer by one of another kind")
        found: dict[Entry, Tensor] = {}
        for (index, name), (parameter, group) in self._parameters.items():
            optimizer = self._optimizers[index]
            state = optimizer.state.get(parameter, {})
            if vars(optimizer).get(BY_METRIC) and parameter is group["params"][0]:
                state = state | {RATE: float(group["lr"]) / _default_rate(optimizer)}
            for key, value in state.items():
                if value is None:
                    continue
                number = isinstance(value, int | float)
                if number:
                    kind = torch.float64 if isinstance(value, float) else torch.int64
                    value = torch.tensor(value, dtype=kind, device="cpu")
                dtype = _NAMES.get(value.dtype) if isinstance(value, Tensor) else None
                if dtype is None or not is_plain(value):
                    what = type(value).__name__
                    raise TransferError(f"{name}, {key}: a {what} of an optimizer cannot travel")
                shape = tuple(value.shape)
                if is_sharded(parameter) and _layout(value) == _layout(parameter):
                    shape, value = full_shape(parameter), local_part(value)
                elif is_sharded(parameter) and (value.numel() > 1 or is_sharded(value)):
                    raise TransferError(f"{name}, {key}: not in shards as its parameter is")
                found[Entry(index, name, str(key), dtype, shape, number)] = value
        return found

    def fits(self) -> Callable[[Entry], None]:
        """Checks the entries of one transfer as they come: raises TransferError for one that is not
        of a parameter of ours, or larger than an optimizer needs for it."""
        counts: Counter[tuple[int, str]] = Counter()

        def check(entry: Entry) -> None:
            what, key = f"{entry.parameter}, {entry.key}", (entry.optimizer, entry.parameter)
            if key not in self._parameters:
                raise TransferError(f"{what}: not a parameter of this learner")
            shape = full_shape(self._parameters[key][0])
            counts[key] += 1
            if counts[key] > MOST_ENTRIES:
                raise TransferError(f"{what}: more than {MOST_ENTRIES} entries")
            entry.num_bytes  # noqa: B018 (raises for a dtype that cannot travel)
            # factored states are smaller, none is larger
            if entry.length > 1 and entry.shape != shape and entry.length >= math.prod(shape):
                raise TransferError(f"{what} has shape {entry.shape}, its parameter {shape}")
            if entry.number and (entry.shape != () or entry.dtype not in ("int64", "float64")):
                raise TransferError(f"{what}: {entry.dtype} {entry.shape} is not a number")

        return check

    def unstage(self) -> None:
        """Forget what has been staged."""
        self._staged.clear()

    def stage(self, entry: Entry, data: bytearray) -> None:
        """Keep an entry of another learner's state; the bytes become the tensor on the CPU.

        Raises:
            TransferError: a value is not finite.
        """
        self._staged[entry] = finite_tensor(entry, data)

    @torch.no_grad()
    def commit(self) -> None:
        """What was staged replaces the whole state."""
        for optimizer in self._optimizers:
            optimizer.state.clear()
        staged, self._staged = self._staged, {}
        for entry, tensor in staged.items():
            parameter, group = self._parameters[entry.optimizer, entry.parameter]
            optimizer = self._optimizers[entry.optimizer]
            if entry.key == RATE:
                if vars(optimizer).get(BY_METRIC):
                    set_option(
                        group, "lr", max(0.0, float(tensor.sum())) * _default_rate(optimizer)
                    )
                continue
            state = optimizer.state[parameter]
            on_device = entry.key != "step" or group.get("capturable") or group.get("fused")
            if entry.number:
                state[entry.key] = tensor.item()
            else:
                state[entry.key] = _laid_out_as(parameter, tensor) if on_device else tensor


def _default_rate(optimizer: Optimizer) -> float:
    return float(optimizer.defaults.get("lr") or 1.0)


def _layout(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.shape, getattr(tensor, "placements", None)


def _laid_out_as(parameter: Tensor, tensor: Tensor) -> Tensor:
    """On the parameter's device and with its strides, such as channels_last: fused optimizers pair
    elements by their place in memory."""
    if tensor.shape != parameter.shape or tensor.stride() == parameter.stride():
        return tensor.to(parameter.device)
    return torch.empty_like(parameter, dtype=tensor.dtype).copy_(tensor)


def raw_bytes(tensor: Tensor) -> memoryview:
    """The elements of a tensor on the CPU, shared with it where it is contiguous."""
    flat = tensor.contiguous().reshape(-1)
    return memoryview(flat.view(torch.uint8).numpy()) if flat.numel() else memoryview(b"")


def _empty(entry: Entry) -> Tensor:
    return torch.empty(entry.shape, dtype=_DTYPES[entry.dtype], device="cpu")


def finite_tensor(entry: Entry, data: bytearray) -> Tensor:
    """On the CPU, sharing the bytes. Raises TransferError where a value is not finite."""
    dtype = _DTYPES[entry.dtype]
    if not data:
        return _empty(entry)
    tensor = torch.frombuffer(data, dtype=dtype).reshape(entry.shape)
    if tensor.is_floating_point() and not bool(tensor.isfinite().all()):
        raise TransferError(f"{entry.parameter}, {entry.key} is not finite")
    return tensor


class GroupInnerState(InnerState):
    """On rank 0 its methods are called in sections of the group; the other ranks `follow`."""

    def __init__(self, module: nn.Module, optimizers: Sequence[Optimizer], group: Group) -> None:
        super().__init__(module, optimizers)
        self._group = group
        self._copy: BackgroundCopy | None = None
        self._owners: dict[Entry, int] = {}  # of what is copied: the first rank that has it
        self.in_shards = any(is_sharded(parameter) for parameter, _ in self._parameters.values())

    # ------------------------------------------------------------------ receiver

    def unstage(self) -> None:
        """As of one process, on every rank."""
        self._group.order(Op.UNSTAGE)
        super().unstage()

    def stage(self, entry: Entry, data: bytearray) -> None:
        """Keep an entry, on every rank what it needs of it.

        Raises:
            TransferError: not finite, or not to be divided as its parameter is.
        """
        whole = finite_tensor(entry, data)
        if self._is_divided(entry) is None:
            raise TransferError(f"{entry.parameter}, {entry.key}: cannot be divided among ranks")
        self._group.order(Op.STAGE, data=msgspec.msgpack.encode(entry))
        self._stage(entry, whole)

    def commit(self) -> None:
        """As of one process, on every rank."""
        self._group.order(Op.COMMIT)
        super().commit()

    @torch.no_grad()
    def _stage(self, entry: Entry, whole: Tensor | None) -> None:
        if self._is_divided(entry):
            parameter, _ = self._parameters[entry.optimizer, entry.parameter]
            kept = torch.zeros_like(parameter.detach(), dtype=_DTYPES[entry.dtype])
            scatter(parameter, whole, self._group, part=local_part(kept))
        else:
            kept = _empty(entry) if whole is None else whole
            self._group.broadcast(kept)
        self._staged[entry] = kept

    def _is_divided(self, entry: Entry) -> bool | None:
        """Whether ranks hold slices of it; None where that cannot be."""
        parameter, _ = self._parameters[entry.optimizer, entry.parameter]
        if not is_sharded(parameter):
            return False
        if entry.shape == full_shape(parameter):
            return True
        return False if entry.length <= 1 else None

    # ------------------------------------------------------------------ donor

    def copy_slices(self, copies: StateCopies) -> list[Entry]:
        """Begin a copy on every rank; what it holds.

        Raises:
            TransferError: the state of some rank cannot travel.
        """
        self._group.order(Op.COPY)
        self._owners = {}
        for rank, data in enumerate(self._group.collect(self._begin_copy(copies))):
            found = msgspec.msgpack.decode(data, type=list[Entry] | str)
            if isinstance(found, str):
                raise TransferError(found)
            for entry in found:
                self._owners.setdefault(entry, rank)
        return list(self._owners)

    def _begin_copy(self, copies: StateCopies) -> bytes:
        try:
            entries = self.entries()
            self._copy = copies.begin(entries, failed=lambda error: None)
            self._copy.finish()  # a failure must be known before the ranks exchange slices
        except Exception as error:
            return msgspec.msgpack.encode(str(error)[:1000])
        return msgspec.msgpack.encode(list(entries))

    def whole(self, entry: Entry) -> memoryview:
        """Of the copy."""
        owner = self._owners[entry]
        self._group.order(Op.GIVE, owner, data=msgspec.msgpack.encode(entry))
        tensor = self._give(entry, owner)
        assert tensor is not None  # this is rank 0
        return raw_bytes(tensor)

    def _give(self, entry: Entry, owner: int) -> Tensor | None:
        """On rank 0 the whole entry."""
        own = None if self._copy is None else self._copy.finish().get(entry)
        dtype, is_divided = _DTYPES[entry.dtype], self._is_divided(entry)
        if owner == 0 and not is_divided:
            return own
        whole = _empty(entry) if self._group.leads else None
        if is_divided:
            parameter, _ = self._parameters[entry.optimizer, entry.parameter]
            own = torch.empty(0, dtype=dtype, device="cpu") if own is None else own
            gather(parameter, self._group, into=whole, part=own)
        elif whole is not None:
            self._group.receive(whole, owner)
        elif self._group.rank == owner:
            assert own is not None  # the owner has it
            self._group.send(own, 0)
        return whole

    def forget(self) -> None:
        """The copy is needed no longer."""
        self._group.order(Op.FORGET)
        self._copy, self._owners = None, {}

    # ------------------------------------------------------------------ the others

    def follow(self, order: Order, copies: StateCopies) -> None:
        """Do what rank 0 does."""
        if order.op == Op.STAGE:
            self._stage(msgspec.msgpack.decode(order.data, type=Entry), None)
        elif order.op == Op.UNSTAGE:
            super().unstage()
        elif order.op == Op.COMMIT:
            super().commit()
        elif order.op == Op.COPY:
            self._group.collect(self._begin_copy(copies))
        elif order.op == Op.GIVE:
            self._give(msgspec.msgpack.decode(order.data, type=Entry), order.numbers[0])
        else:
            self._copy = None


# --------------------------------------------------------------------- giving and taking


class InnerExchange:
    """Of one learner, for one stay in the run. Called in the training thread; in a group on rank 0,
    in a section.

    A donor's state is copied between two steps, and handed over before the next one. One in shards
    is put together at later boundaries, entry by entry, a portion (or one entry) at each.
    Where the donor pauses or ends, `timeouts.donor` passes and another one is asked.

    Args:
        syncer: relays the states.
    """

    def __init__(self, state: InnerState, copies: StateCopies, syncer: Attachment) -> None:
        self.waiting = False  # for a peer's state
        self._state, self._copies = state, copies
        is_sharded = isinstance(state, GroupInnerState) and state.in_shards
        self._shards: GroupInnerState | None = state if is_sharded else None
        self._syncer, self._timeout_s = syncer, syncer.config.timeouts.donor
        self._heard_s = self._described_s = 0.0
        self._assembly: Assembly | None = None
        self._refused = 0  # the transfer that was refused last
        self._donating = 0  # the transfer that a copy is for
        self._source: StateSource | None = None  # of what is in shards
        self._left: deque[Entry] = deque()  # of it, not put together yet
        self._given_bytes, self._portion_bytes = 0, AHEAD_BYTES
        self._asked: DonateState | None = None  # a copy is to begin at the next boundary

    # ------------------------------------------------------------------ both

    def begin(self, donated: bool, now: float) -> None:
        """Say what the optimizer is; wait for a state if the syncer said that one comes."""
        self.waiting = donated
        self._heard_s = now
        self._tell(now)

    def welcomed(self, welcome: Welcome) -> None:
        """Under a new generation everything begins anew."""
        self._assembly, self._asked, self._refused = None, None, 0
        self._forget_copy()
        if self.waiting and not welcome.donated:
            self._without("the syncer was started anew")

    def take(self, message: Message, payload: memoryview | None, now: float) -> None:
        if isinstance(message, DonateState):
            self._asked = message
        elif isinstance(message, StateComing):
            self._heard_s = now
        elif isinstance(message, StateOver):
            self._over(message)
        elif isinstance(message, StateChunk) and self.waiting and payload is not None:
            self._heard_s = now
            self._receive(message, payload)

    # ------------------------------------------------------------------ receiver

    def tick(self, now: float) -> None:
        """While waiting: repeat the wish, which may have been lost, and give up in the end."""
        if not self.waiting:
            return
        if now >= self._heard_s + (MOST_DONORS + 1) * self._timeout_s:
            reason = f"nothing came for {(MOST_DONORS + 1) * self._timeout_s:g} s"
            self._syncer.say(StateFailed(generation=0, transfer=0, reason=reason))
            self._without(reason)
        elif now >= self._described_s + self._timeout_s / 3:
            self._tell(now)

    def _tell(self, now: float) -> None:
        self._described_s = now
        inner = Inner(generation=0, optimizer=self._state.description)
        self._syncer.comm.call(self._syncer.states.describe, self._syncer.link, inner)

    def _receive(self, message: StateChunk, payload: memoryview) -> None:
        number = message.transfer
        if number <= self._refused or (self._assembly and number < self._assembly.transfer):
            return  # of a donor that was given up
        if self._assembly is None or number > self._assembly.transfer:
            self._assembly = Assembly(number, self._state.fits())
            self._state.unstage()
        try:
            self._assembly.add(message, payload)
            for entry, data in self._assembly.completed():
                self._state.stage(entry, data)
        except TransferError as error:
            log.warning("a donated inner state is refused: %s", error)
            self._refused, self._assembly = number, None
            self._syncer.say(StateFailed(generation=0, transfer=number, reason=str(error)[:1000]))
            return
        received = StateReceived(generation=0, transfer=number, chunks=self._assembly.chunks)
        self._syncer.say(received)
        if self._assembly.complete:
            self._state.commit()
            self.waiting = False
            self._syncer.say(StateLoaded(generation=0, transfer=number, step=message.step))
            self._assembly = None

    def _over(self, message: StateOver) -> None:
        if self._asked is not None and self._asked.transfer == message.transfer:
            self._asked = None
        if self._donating == message.transfer:
            self._forget_copy()
        if self.waiting and message.transfer == 0:
            self._without(message.reason)

    def _without(self, reason: str) -> None:
        self.waiting, self._assembly = False, None
        self._state.unstage()
        if reason == TAKES_LONG:
            log.info("this learner begins with an empty inner optimizer: %s", reason)
            return
        warnings.warn(
            f"this learner begins with an empty inner optimizer: {reason}. To keep its own over "
            "a restart, let the script save a checkpoint and load it again. Under Lightning's "
            'Trainer, use ModelCheckpoint(save_last=True) and fit(..., ckpt_path="last").',
            stacklevel=3,
        )

    # ------------------------------------------------------------------ donor

    @property
    def has_work(self) -> bool:
        """Whether the next boundary has something to do."""
        return self._asked is not None or bool(self._left)

    def boundary(self, step: int) -> None:
        """After the applies of a boundary: begin the copy that was asked for, and put together what
        may be sent next."""
        asked, self._asked = self._asked, None
        if asked is not None:
            self._forget_copy()
            self._donating = asked.transfer
            try:
                self._begin_copy(asked.transfer, step)
            except TransferError as error:
                self._forget_copy()
                self._decline(asked.transfer, error)
        if self._shards is not None and self._source is not None:
            self._put_together(self._shards, self._source)

    def _begin_copy(self, transfer: int, step: int) -> None:
        def hand_over(copies: dict[Entry, Tensor]) -> None:
            if self._donating == transfer:  # else it is wanted no longer
                entries = [(entry, raw_bytes(tensor)) for entry, tensor in copies.items()]
                self._donate(StateSource(transfer, step, entries))

        if self._shards is None:
            decline = functools.partial(self._decline, transfer)
            try:
                self._copies.begin(self._state.entries(), then=hand_over, failed=decline)
            except Exception as error:  # an optimizer may keep anything as its state
                decline(error)
            return
        entries = self._shards.copy_slices(self._copies)
        self._left, self._given_bytes = deque(entries), 0
        self._portion_bytes = max(AHEAD_BYTES, sum(one.num_bytes for one in entries) // PORTIONS)
        self._source = StateSource(transfer, step, [(entry, None) for entry in entries])
        self._donate(self._source)

    def _decline(self, transfer: int, error: Exception) -> None:
        log.info("this learner cannot give its optimizer's state to another: %s", error)
        self._syncer.say(StateFailed(generation=0, transfer=transfer, reason=str(error)[:1000]))

    def _put_together(self, shards: GroupInnerState, source: StateSource) -> None:
        begun = self._given_bytes
        while self._left:
            ahead = self._given_bytes - source.taken_bytes
            if max(ahead, self._given_bytes - begun) >= self._portion_bytes:
                return
            entry = self._left.popleft()
            data = shards.whole(entry)
            self._given_bytes += data.nbytes
            self._syncer.comm.call(self._syncer.states.provide, source.transfer, entry, data)
        self._forget_copy()

    def _forget_copy(self) -> None:
        if self._shards is not None and self._donating:
            self._shards.forget()
        self._donating, self._source = 0, None
        self._left.clear()

    def _donate(self, source: StateSource) -> None:
        self._syncer.comm.call(self._syncer.states.donate, source)
