"""Donated optimizer state: a learner without a state of its own gets that of another learner.

A learner that starts at the run's clock (its process was killed and left no checkpoint, or it is
new) would begin with an empty inner optimizer. Instead it gets the state of one that trains with
the same optimizer. The state travels in pieces over the syncer, which keeps none of it: the
receiver acknowledges them, and the donor is at most a window of them ahead. When donor, receiver or
a link dies, that transfer is lost, and another donor begins anew.

Under `algorithm.peer_state=auto`, a state that would take long to come is not sent. The joiner then
begins with an empty optimizer, and warms up its learning rate (`learner/clock/rates.py`).

Here are the pieces, the learner's part (`StateLink`) and the syncer's (`Donations`). How a state is
read from an optimizer and put into one is in `learner/inner_state.py`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from dd_lightning.protocol.actions import RelayState
from dd_lightning.protocol.bandwidth.link_plan import WHOLE_BITS, cost
from dd_lightning.protocol.config import AUTO
from dd_lightning.protocol.header_bytes import checksum
from dd_lightning.protocol.layout import SMALL_MODEL
from dd_lightning.protocol.learner_link import LearnerLink, LinkPlugin
from dd_lightning.protocol.members import FINISHING, JOINING, PAUSED, TRAINING, Member, median_step
from dd_lightning.protocol.messages import (
    DonateState,
    Inner,
    Join,
    Message,
    StateChunk,
    StateComing,
    StateFailed,
    StateLoaded,
    StateOver,
    StatePart,
    StatePayload,
    StateReceived,
    Welcome,
)
from dd_lightning.protocol.run_state import SyncerPlugin

# --------------------------------------------------------------------- the pieces

CHUNK_BYTES = 1 << 20  # a contribution waits for one chunk at most, so it is small
LARGE_CHUNK_BYTES = 8 << 20  # on good links: the transport spreads it over all eight connections
LEAST_LARGE_WINDOW = 4
CHUNK_PARTS = 256  # of one chunk; bounds the header
WINDOW = 8  # chunks that a donor may be ahead of the acknowledgements
LARGEST_WINDOW = 64  # of a large model: 2 Gbit/s over two round trips of 130 ms
STAND_IN_CHUNKS = 8  # of a large model, that one chunk of its simulated stand-in is charged as
FASTER = 2.0  # a donor is passed over if another one uploads this many times faster
NOISE_S = 0.02  # smaller differences in the time of an upload say nothing about the links
MOST_DONORS = 3  # tried for one receiver
MOST_ENTRIES = 32  # of one parameter
SIZES = {
    "float64": 8, "int64": 8, "float32": 4, "int32": 4, "float16": 2, "bfloat16": 2, "int16": 2,
    "int8": 1, "uint8": 1, "bool": 1,
}  # fmt: skip
NOBODY = "no learner in training has the same inner optimizer"
TAKES_LONG = "a peer's state would take longer to come than a warm-up of the learning rate"
MOMENTS = 2  # float32 tensors that Adam keeps for each parameter


class TransferError(ValueError):
    """A transfer cannot go on: what came is not what was announced, or not what fits."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One tensor or number of an inner optimizer's state."""

    optimizer: int
    parameter: str
    key: str
    dtype: str
    shape: tuple[int, ...]
    number: bool = False

    @property
    def length(self) -> int:
        """Elements."""
        return math.prod(self.shape)

    @property
    def num_bytes(self) -> int:
        """Raises TransferError for a dtype that cannot travel."""
        if self.dtype not in SIZES:
            raise TransferError(f"{self.parameter}, {self.key}: {self.dtype} cannot travel")
        return SIZES[self.dtype] * self.length

    @classmethod
    def of(cls, part: StatePart) -> Entry:
        """The entry that `part` is of."""
        return cls(part.optimizer, part.parameter, part.key, part.dtype, part.shape, part.number)


def split_into_chunks(
    entries: Iterable[Entry], most_bytes: int | None = None
) -> list[tuple[StatePart, ...]]:
    """Chunks of at most `most_bytes` (or CHUNK_BYTES) and CHUNK_PARTS, in order; at least one,
    perhaps empty."""
    chunks: list[tuple[StatePart, ...]] = []
    parts: list[StatePart] = []
    room = most_bytes = most_bytes or CHUNK_BYTES
    for entry in entries:
        size, offset = SIZES[entry.dtype], 0
        while offset < entry.length or entry.length == offset == 0:
            if room < size or len(parts) == CHUNK_PARTS:
                chunks.append(tuple(parts))
                parts, room = [], most_bytes
            length = min(entry.length - offset, room // size)
            parts.append(
                StatePart(
                    entry.optimizer, entry.parameter, entry.key, entry.dtype, entry.shape,
                    offset, length, entry.number,
                )
            )  # fmt: skip
            offset, room = offset + length, room - size * length
            if entry.length == 0:
                break
    return [*chunks, tuple(parts)]


class StateSource:
    """What a donor sends: its entries' bytes, each held until its last chunk has been taken.

    Lost with the donor or its connection: the transfer, which begins anew with another donor.

    Args:
        entries: None for bytes that are provided later, in this order.
    """

    def __init__(
        self, transfer: int, step: int, entries: Sequence[tuple[Entry, memoryview | None]]
    ) -> None:
        self.transfer = transfer
        self.taken_bytes = 0
        self._step, self._upto, self._next = step, 0, 0
        self._bytes = {entry: data for entry, data in entries if data is not None}
        self._entries = [entry for entry, _ in entries]
        self.split(CHUNK_BYTES)

    def split(self, most_bytes: int) -> None:
        """Set the size of the chunks, before the first one is taken."""
        self._chunks = split_into_chunks(self._entries, most_bytes)
        self._needed = [tuple(Entry.of(part) for part in parts) for parts in self._chunks]

    def provide(self, entry: Entry, data: memoryview) -> None:
        """The bytes of an entry."""
        self._bytes[entry] = data

    def allow(self, upto: int) -> None:
        """Chunks below `upto` may be sent."""
        self._upto = max(self._upto, upto)

    @property
    def ready(self) -> bool:
        """Whether a chunk may be taken now."""
        allowed = self._next < min(self._upto, len(self._chunks))
        return allowed and all(entry in self._bytes for entry in self._needed[self._next])

    @property
    def over(self) -> bool:
        """Every chunk has been taken."""
        return self._next == len(self._chunks)

    def take(self) -> tuple[StateChunk, memoryview]:
        """The next chunk (generation 0) and its bytes, copied; call while `ready`."""
        parts = self._chunks[self._next]
        pieces = []
        for part, entry in zip(parts, self._needed[self._next], strict=True):
            size, end = SIZES[part.dtype], part.offset + part.length
            pieces.append(self._bytes[entry][size * part.offset : size * end])
            if end == entry.length:
                del self._bytes[entry]
        data = memoryview(b"".join(pieces))
        payload = StatePayload(parts=parts, num_bytes=data.nbytes, digest=checksum(data))
        number, self._next = self._next, self._next + 1
        self.taken_bytes += data.nbytes
        chunk = StateChunk(
            generation=0, transfer=self.transfer, chunk=number, last=self.over, step=self._step,
            payload=payload,
        )  # fmt: skip
        return chunk, data


class Assembly:
    """What a receiver has of one transfer.

    Args:
        check: raises TransferError for an entry that does not fit this learner.
    """

    def __init__(self, transfer: int, check: Callable[[Entry], None]) -> None:
        self.transfer = transfer
        self.chunks = 0  # that have come, in order
        self.step = 0
        self.complete = False
        self.entries: dict[Entry, bytearray] = {}
        self._filled: dict[Entry, int] = {}
        self._check = check

    def add(self, message: StateChunk, data: memoryview | bytes) -> None:
        """Take the next chunk; one that has come already is ignored.

        Raises:
            TransferError: out of order, a checksum, byte count, shape, dtype or name that does not
                hold. Nothing of the transfer may be used then.
        """
        if message.chunk < self.chunks:
            return
        if message.chunk != self.chunks:
            raise TransferError(f"chunk {message.chunk} came instead of {self.chunks}")
        data = memoryview(data)
        if data.nbytes != message.payload.num_bytes or data.nbytes > LARGE_CHUNK_BYTES:
            raise TransferError(f"{data.nbytes} bytes came, {message.payload.num_bytes} announced")
        if checksum(data) != message.payload.digest:
            raise TransferError("a chunk's checksum does not hold")
        start = 0
        for part in message.payload.parts:
            start = self._place(part, data, start)
        if start != data.nbytes:
            raise TransferError(f"{data.nbytes - start} bytes belong to nothing")
        self.chunks, self.step, self.complete = self.chunks + 1, message.step, message.last
        if self.complete and (torn := [e for e, n in self._filled.items() if n != e.length]):
            raise TransferError(f"{torn[0].parameter}, {torn[0].key}: elements are missing")

    def completed(self) -> list[tuple[Entry, bytearray]]:
        """Entries whose every byte has come, each handed out once."""
        done = [entry for entry in self.entries if self._filled[entry] == entry.length]
        return [(entry, self.entries.pop(entry)) for entry in done]

    def _place(self, part: StatePart, data: memoryview, start: int) -> int:
        entry = Entry.of(part)
        if entry not in self._filled:
            self._check(entry)
            self.entries[entry] = bytearray(entry.num_bytes)
            self._filled[entry] = 0
        size = SIZES[entry.dtype]
        end = start + size * part.length
        out_of_place = part.offset != self._filled[entry] or entry not in self.entries
        if out_of_place or part.offset + part.length > entry.length:
            raise TransferError(f"{entry.parameter}, {entry.key}: elements out of place")
        if end > data.nbytes:
            raise TransferError(f"{entry.parameter}, {entry.key}: bytes are missing")
        self.entries[entry][size * part.offset : size * (part.offset + part.length)] = data[
            start:end
        ]
        self._filled[entry] += part.length
        return end


# --------------------------------------------------------------------- the learner's part


class StateLink(LinkPlugin):
    """Of a learner's link: says what its inner optimizer is, and sends what it donates. A donation
    ends with the connection it goes over; the syncer then asks another learner."""

    messages = DonateState | StateChunk | StateComing | StateOver

    def __init__(self, wants_state: bool = False) -> None:
        self.wants_state = wants_state
        self._described: Inner | None = None  # said after every welcome
        self._source: StateSource | None = None
        self._asked = (0, 0)  # transfer, chunks allowed: may come before the copy is there
        self._chunk_bytes = CHUNK_BYTES
        self._asked_bytes = 0  # as in `DonateState`

    def joining(self, join: Join, first: Join) -> Join:
        if not self.wants_state:
            return replace(join, wants_state=False)
        return replace(join, wants_state=True, state_from=first.state_from)

    def welcomed(self, link: LearnerLink, welcome: Welcome) -> None:
        """Once a welcome promises no state, later joins do not ask for one."""
        self.wants_state = self.wants_state and welcome.donated
        if large := link.config.stands_for:  # contributions must still pass between two chunks
            own = sum(math.prod(one.shape) for one in link.first_join.tensors if one.is_trained)
            self._chunk_bytes = max(STAND_IN_CHUNKS * CHUNK_BYTES * own // large, *SIZES.values())
        if self._described is not None:
            link.send(self._described)

    def describe(self, link: LearnerLink, inner: Inner) -> None:
        """Say now, and after every join from now on, what the inner optimizer is."""
        self._described = inner
        link.send(inner)

    def receive(self, message: Message) -> bool:
        """Whether the training side gets it: all but a DonateState that only allows more chunks."""
        if isinstance(message, DonateState):
            return self._is_new(message)
        if isinstance(message, StateOver) and message.transfer == self._asked[0]:
            self.detached()
        return True

    def _is_new(self, message: DonateState) -> bool:
        """Whether this asks for a copy of the state, or for more chunks of it."""
        is_new = message.transfer != self._asked[0]
        upto = message.upto if is_new else max(message.upto, self._asked[1])
        self._asked = (message.transfer, upto)
        self._asked_bytes = min(message.chunk_bytes, LARGE_CHUNK_BYTES)
        if self._source is not None and self._source.transfer == message.transfer:
            self._source.allow(upto)
        return is_new

    def donate(self, source: StateSource) -> None:
        """The copy is there."""
        transfer, upto = self._asked
        if source.transfer == transfer:  # else it is wanted no longer
            if (chunk_bytes := self._asked_bytes or self._chunk_bytes) != CHUNK_BYTES:
                source.split(chunk_bytes)
            source.allow(upto)
            self._source = source

    def provide(self, transfer: int, entry: Entry, data: memoryview) -> None:
        """Bytes of the copy, where it comes in pieces."""
        if self._source is not None and self._source.transfer == transfer:
            self._source.provide(entry, data)

    def detached(self) -> None:
        """Nothing more is to be sent."""
        self._source, self._asked = None, (0, 0)

    @property
    def has_upload(self) -> bool:
        """Whether a chunk may be sent."""
        return self._source is not None and self._source.ready

    def next_upload(self, generation: int) -> tuple[Message, memoryview] | None:
        """The next chunk to send, and its bytes."""
        if self._source is None or not self._source.ready:
            return None
        chunk, data = self._source.take()
        if self._source.over:
            self._source = None
        return replace(chunk, generation=generation), data


# --------------------------------------------------------------------- the syncer's part


@dataclass(slots=True)
class Transfer:
    """One donor, one receiver."""

    number: int
    donor: Member
    relayed: int = 0  # chunks
    acknowledged: int = 0
    chunk_bytes: int = CHUNK_BYTES


@dataclass(slots=True)
class Receiver:
    """A joining learner that waits for a state."""

    member: Member
    since_s: float  # of the last progress
    tried: int = 0
    transfer: Transfer | None = None
    failed: tuple[str, ...] = ()  # donors whose transfer to it came to nothing


class Donations(SyncerPlugin):
    """Every transfer of a run; bounded by the learners in it."""

    def __init__(self) -> None:
        self.receivers: dict[str, Receiver] = {}
        self._given: dict[str, tuple[int, int]] = {}  # learner: how often, its last transfer
        self._last_number = 0
        self.handlers = {
            Inner: self._describe,
            StateChunk: self._relay,
            StateReceived: self._acknowledge,
            StateLoaded: self._loaded,
            StateFailed: self._failed,
        }

    def attach(self, core: Any) -> None:
        super().attach(core)
        self.run.by_learner(self._given)

    def admitted(self, member: Member) -> dict[str, Any]:
        """Whether a state is promised: to who lacks one, and does not begin at step 0."""
        donated = member.join.wants_state and self.run.initialized and member.start_step > 0
        if member.pace.begins_at is not None and member.pace.begins_at == member.join.max_steps:
            donated = False  # it has no step left
        donated = donated and self.run.config.algorithm.peer_state != "never"
        member.join_row_waits = donated
        return {"donated": donated}

    # ------------------------------------------------------------------ messages

    def _describe(self, member: Member, message: Inner, _: Any, now: float) -> None:
        """What inner optimizer a learner has; of one that waits it is the wish itself."""
        member.optimizer = message.optimizer
        if not member.welcome["donated"] or member.state != JOINING:
            return
        if member.learner not in self.receivers:
            if member.join_row is None:  # decided: it has not heard
                self._say_over(member, 0, "decided before")
                return
            self.receivers[member.learner] = Receiver(member, now)
        self.run.say(member.session, StateComing(generation=member.generation))

    def _relay(self, donor: Member, message: StateChunk, payload: Any, now: float) -> None:
        """Relay it; what nobody waits for is dropped, and the donor told."""
        found = self._of(message.transfer)
        if found is None or found[1].donor is not donor:
            self._say_over(donor, message.transfer, "nobody waits for it")
            return
        waiting, transfer = found
        beyond = message.chunk >= transfer.acknowledged + self._window_of(transfer)
        if message.chunk != transfer.relayed or beyond:
            return
        transfer.relayed += 1
        waiting.since_s = now
        donor.donated_until_s = now
        relayed = replace(message, generation=waiting.member.generation)
        self.run.actions.append(RelayState(waiting.member.session, relayed, payload))

    def _acknowledge(self, member: Member, message: StateReceived, _: Any, now: float) -> None:
        """An acknowledgement: the donor may send more."""
        found = self._of(message.transfer)
        if found is None or found[0].member is not member:
            return
        waiting, transfer = found
        if transfer.acknowledged < message.chunks <= transfer.relayed:
            transfer.acknowledged = message.chunks
            waiting.since_s = now
            self._ask(transfer)

    def _loaded(self, member: Member, message: StateLoaded, _: Any, now: float) -> None:
        """The receiver has what it needs."""
        found = self._of(message.transfer)
        if found is not None and found[0].member is member:
            self._record(member, found[1], "loaded")
            self._decide(member, "peer", message.step)

    def _failed(self, member: Member, message: StateFailed, _: Any, now: float) -> None:
        """Of a donor or a receiver: another donor, unless the receiver waits no longer."""
        if message.transfer == 0:
            if member.learner in self.receivers:
                self._give_up(self.receivers[member.learner], message.reason)
            return
        found = self._of(message.transfer)
        if found is not None and (found[0].member is member or found[1].donor is member):
            self._another(found[0], message.reason, now)

    # ------------------------------------------------------------------ time

    def after_event(self, now: float) -> None:
        """After every event: begin what may begin, end what cannot go on."""
        for waiting in list(self.receivers.values()):
            if waiting.member.state != JOINING:
                self._forget(waiting, "the receiver is gone")
                continue
            if waiting.transfer is not None:
                if not self._donates(waiting.transfer):
                    self._another(waiting, "the donor is gone", now)
                elif now >= waiting.since_s + (patience_s := self._patience_s(waiting)):
                    self._another(waiting, f"no progress for {patience_s:g} s", now)
            if waiting.transfer is None:
                self._begin(waiting, now)

    def deadlines(self) -> list[float]:
        """When `after_event` is needed next."""
        return [one.since_s + self._patience_s(one) for one in self.receivers.values()]

    @property
    def window(self) -> int:
        """Chunks that a donor may be ahead: those of a float32 fragment, within bounds."""
        chunks = min(max(4 * max(self.run.elements) // CHUNK_BYTES, WINDOW), LARGEST_WINDOW)
        return max(2, chunks // STAND_IN_CHUNKS) if self.run.config.stands_for else chunks

    def _window_of(self, transfer: Transfer) -> int:
        """Return `window` in the chunks of this transfer."""
        if transfer.chunk_bytes == CHUNK_BYTES:
            return self.window
        return max(LEAST_LARGE_WINDOW, self.window * CHUNK_BYTES // transfer.chunk_bytes)

    def _chunk_bytes(self, donor: Member, receiver: Member) -> int:
        """Return the size of a new transfer's chunks: at most that of a float32 fragment.

        A small chunk travels on one connection, which gets only a part of a long link. A large one
        would make a thin link's contributions wait.
        """
        run = self.run
        links = run.links
        is_thin = links.is_thin(links.of(donor).up) or links.is_thin(links.of(receiver).down)
        if is_thin or run.config.stands_for:
            return CHUNK_BYTES
        return min(max(1, 4 * max(run.elements) // CHUNK_BYTES) * CHUNK_BYTES, LARGE_CHUNK_BYTES)

    def _patience_s(self, waiting: Receiver) -> float:
        """Return for how long a transfer may make no progress.

        A donor begins its copy after the step that it is in, and has it a step later. A relayed
        chunk may queue behind a whole fragment on the receiver's link, which is no donor's fault.
        """
        run, transfer = self.run, waiting.transfer
        patience_s = max(run.config.timeouts.donor, 3 * (median_step(run.training) or 0.0))
        if transfer is None or transfer.relayed == transfer.acknowledged:
            return patience_s
        patience_s *= transfer.chunk_bytes // CHUNK_BYTES  # the receiver's link may be unmeasured
        return patience_s + run.links.of(waiting.member).down.seconds(cost(WHOLE_BITS))

    def close(self) -> None:
        """The run is over."""
        for waiting in list(self.receivers.values()):
            self._forget(waiting, "the run is over")

    # ------------------------------------------------------------------ pieces

    def _begin(self, waiting: Receiver, now: float) -> None:
        if waiting.tried >= MOST_DONORS:
            self._give_up(waiting, f"{waiting.tried} donors failed")
            return
        optimizer = waiting.member.optimizer
        others = [m for m in self.run.live if m is not waiting.member]
        able = [m for m in others if m.state == TRAINING and m.optimizer == optimizer != ""]
        able = [m for m in able if self.run.health.is_sound(m.learner)]
        able = self._best_connected([m for m in able if m.learner not in waiting.failed] or able)
        busy = {w.transfer.donor.learner for w in self.receivers.values() if w.transfer is not None}
        free = [m for m in able if m.learner not in busy]
        if self._takes_long(waiting.member, able):
            self._give_up(waiting, TAKES_LONG)
        elif free:
            chosen = min(free, key=lambda m: (*self._given.get(m.learner, (0, 0)), m.learner))
            self._last_number += 1
            number = self._last_number
            count = self._given.get(chosen.learner, (0, 0))[0]
            self._given[chosen.learner] = (count + 1, number)
            waiting.transfer = Transfer(
                number, chosen, chunk_bytes=self._chunk_bytes(chosen, waiting.member)
            )
            waiting.since_s = now
            self._ask(waiting.transfer)
        elif able:
            return  # each is donating; a transfer without progress ends
        elif now >= waiting.since_s + self._patience_s(waiting) or not any(
            self._may_donate_soon(m, optimizer) for m in others
        ):
            self._give_up(waiting, NOBODY)

    def _takes_long(self, receiver: Member, donors: list[Member]) -> bool:
        """Whether, under `peer_state=auto`, the transfer would outlast a warm-up of H steps."""
        run, links, algorithm = self.run, self.run.links, self.run.config.algorithm
        may_warm_up = algorithm.peer_state == AUTO and algorithm.shares_clock
        if not may_warm_up or sum(run.elements) <= SMALL_MODEL:
            return False
        size = MOMENTS * cost(WHOLE_BITS) * len(run.elements)
        up_s = min((links.of(one).up.seconds(size) for one in donors), default=0.0)
        return max(up_s, links.of(receiver).down.seconds(size)) > links.cycle_s

    def _best_connected(self, donors: list[Member]) -> list[Member]:
        """Return the donors whose uplink is about as fast as the best. Waiting for one of them is
        quicker than beginning with a slow one. A link that is not measured yet comes last."""
        measured = (self.run.links.of(one).up.full_s for one in donors)
        seconds = [math.inf if full_s is None else full_s for full_s in measured]
        most_s = FASTER * min(seconds, default=0.0) + NOISE_S
        return [one for one, its_s in zip(donors, seconds, strict=True) if its_s <= most_s]

    @staticmethod
    def _may_donate_soon(member: Member, optimizer: str) -> bool:
        may_fit = optimizer != "" and member.optimizer in ("", optimizer)
        begins = member.state == JOINING and member.join_row is None
        return may_fit and (member.state == PAUSED or begins)

    def _ask(self, transfer: Transfer) -> None:
        donor = transfer.donor
        message = DonateState(
            generation=donor.generation,
            transfer=transfer.number,
            upto=transfer.acknowledged + self._window_of(transfer),
            chunk_bytes=0 if transfer.chunk_bytes == CHUNK_BYTES else transfer.chunk_bytes,
        )
        self.run.say(donor.session, message)

    @staticmethod
    def _donates(transfer: Transfer) -> bool:
        return transfer.donor.state in (TRAINING, PAUSED, FINISHING)  # until it leaves

    def _of(self, number: int) -> tuple[Receiver, Transfer] | None:
        """The transfer of that number, and who waits for it."""
        for waiting in self.receivers.values():
            if waiting.transfer is not None and waiting.transfer.number == number:
                return waiting, waiting.transfer
        return None

    def _another(self, waiting: Receiver, reason: str, now: float) -> None:
        if waiting.transfer is not None:
            waiting.failed += (waiting.transfer.donor.learner,)
        self._end(waiting, reason)
        waiting.tried += 1
        waiting.since_s = now

    def _end(self, waiting: Receiver, reason: str) -> None:
        transfer, waiting.transfer = waiting.transfer, None
        if transfer is None:
            return
        self._record(waiting.member, transfer, reason)
        if self._donates(transfer):
            self._say_over(transfer.donor, transfer.number, reason)

    def _forget(self, waiting: Receiver, reason: str) -> None:
        self._end(waiting, reason)
        del self.receivers[waiting.member.learner]
        self.run.record_join(waiting.member)

    def _give_up(self, waiting: Receiver, reason: str) -> None:
        member = waiting.member
        self._end(waiting, reason)
        self._decide(member, "cold", 0)
        self.run.write_row(
            "donation", learner=member.learner, donor="", transfer=0, outcome=f"cold: {reason}"
        )
        self._say_over(member, 0, reason)

    def _say_over(self, member: Member, transfer: int, reason: str) -> None:
        """To a donor, or with transfer 0 to a receiver: it gets no state."""
        over = StateOver(generation=member.generation, transfer=transfer, reason=reason)
        self.run.say(member.session, over)

    def _decide(self, member: Member, state_from: str, step: int) -> None:
        del self.receivers[member.learner]
        self.run.record_join(member, state_from=state_from, state_step=step)

    def _record(self, receiver: Member, transfer: Transfer, outcome: str) -> None:
        self.run.write_row(
            "donation",
            learner=receiver.learner,
            donor=transfer.donor.learner,
            transfer=transfer.number,
            outcome=outcome,
            chunks=transfer.relayed,
        )
