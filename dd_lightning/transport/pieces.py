"""Large payloads travel in pieces, over several connections at once.

One TCP connection fills a long or lossy path badly, and a cut would lose all that it carried. So
the bytes of a large payload leave their message. The message alone takes the data connection, which
keeps the order of messages. The pieces take connections of their own, each the next one that has
space, and arrive in any order. The other end says now and then how many it has put in their place,
and only `WINDOW` more are sent: so little waits there while it is busy. It counts the pieces of a
payload only once those before it are whole, so one slow connection cannot make payloads pile up.

What had arrived of a payload when its session ended is kept for a while. Where the next session
sends the same bytes again, it waits to be told which pieces are there, and leaves them out.
"""

from __future__ import annotations

import struct
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import replace

import numpy as np
import zmq

from dd_lightning.protocol import header_bytes
from dd_lightning.protocol.messages import Message
from dd_lightning.transport.frames import (
    CONTROL,
    DATA,
    PIECE_BYTES,
    PIECES,
    Arrival,
    Buffer,
    Send,
    decode_frames,
    is_cut,
    is_marked,
)

BYTES_PER_CONNECTION = 4 << 20  # of a model, for which one more connection of pieces is opened
AHEAD = 4  # pieces that a connection may hold before they go to the kernel
SLOWER = 8  # under loss, a connection may for a while be so many times slower than the others
WINDOW = 128  # pieces on their way: enough for 6 Gbit/s over a round trip of 150 ms
SAID_EVERY = 16  # pieces
KEPT_S = 60.0  # what had arrived of a payload, after its session
MOST_CUT_LEARNERS = 256  # whose interrupted download can go on; older entries are forgotten
MOST_KEPT = 64  # such payloads
ANSWER_S = 1.0  # a payload that is sent again waits so long to hear what has arrived of it
_HEAD = struct.Struct("<IQQ")  # of a piece: number of its payload, total bytes, offset
_TAKEN = struct.Struct("<cQ")  # its mark, and how many pieces of the session were taken
_TAKEN_MARK = b"+"  # with which no header begins
_NUMBER = struct.Struct("<I")  # of an answer: number of the payload; a byte for each piece follows


class WrongPieces(ValueError):
    """What came makes no payload, nor would what follows: the session is to end."""


def connections_for(most_bytes: int) -> tuple[bytes, ...]:
    """The connections for pieces of payloads of at most so many bytes: none for small models."""
    if most_bytes <= PIECE_BYTES:
        return ()
    return PIECES[: -(-most_bytes // BYTES_PER_CONNECTION)]


def tracked(data: Buffer) -> tuple[zmq.Frame, zmq.MessageTracker]:
    """A frame that is not copied, and what tells when it has left this process."""
    frame = zmq.Frame(data, track=True, copy=False, copy_threshold=0)
    return frame, frame.tracker


class Sender:
    """Sends one payload after the other.

    Args:
        was_cut: whether the payload with a checksum was on its way when a session ended.
    """

    def __init__(self, send: Send, was_cut: Callable[[str], bool] = lambda _: False) -> None:
        self._send, self._was_cut = send, was_cut
        self.digest = ""  # of the last payload in pieces
        self._begins_s = 0.0  # when its pieces leave, unless the other end answers sooner
        self._number = 0
        self._sent = self._taken = 0  # pieces of the session
        self._data = memoryview(b"")
        self._left: deque[int] = deque()  # offsets of the pieces to come
        self._under_way: dict[bytes, deque[zmq.MessageTracker]] = {}  # by connection

    @property
    def has_pieces(self) -> bool:
        """Whether `go_on` has something to send."""
        return bool(self._left)

    @property
    def is_free(self) -> bool:
        """Whether the last payload has left this process, so that the next may begin."""
        return not self._left and all(
            tracker.done for trackers in self._under_way.values() for tracker in trackers
        )

    def send(self, message: Message, header: bytes, payload: Buffer) -> bool:
        """Begin to send a message; ask only when this is free. False if nothing was sent."""
        if not is_cut(message):
            frame, tracker = tracked(payload)
            if not self._send(DATA, [header, frame]):
                return False
            self._under_way = {DATA: deque([tracker])}
            return True
        if not self._send(DATA, [header]):
            return False
        self._number += 1
        self.digest = message.payload.digest
        self._begins_s = time.monotonic() + ANSWER_S * self._was_cut(self.digest)
        self._data = memoryview(payload).cast("B")
        self._left = deque(range(0, self._data.nbytes, PIECE_BYTES))
        self._under_way = {}
        return True

    def go_on(self, connections: Iterable[bytes]) -> None:
        """Give pieces to the connections in turns, as far as they have space."""
        with_space = deque(connections if time.monotonic() >= self._begins_s else ())
        others = len(with_space) - 1
        while self._left and with_space and self._sent < self._taken + WINDOW:
            connection = with_space.popleft()
            trackers = self._under_way.setdefault(connection, deque())
            while trackers and trackers[0].done:
                trackers.popleft()
            # Queues shorten toward the payload's end, where all would wait for the slowest one.
            if len(trackers) >= AHEAD or len(trackers) * SLOWER * others > len(self._left):
                continue
            offset = self._left[0]
            head = header_bytes.seal(_HEAD.pack(self._number, self._data.nbytes, offset))
            frame, tracker = tracked(self._data[offset : offset + PIECE_BYTES])
            if self._send(connection, [head, frame]):
                self._left.popleft()
                self._sent += 1
                trackers.append(tracker)
                with_space.append(connection)
        if not self._left:
            self._data = memoryview(b"")  # only what is under way keeps it in memory

    def taken(self, word: Buffer) -> None:
        """The other end says how many pieces it has taken."""
        body = header_bytes.unseal(word)
        if len(body) != _TAKEN.size:
            raise WrongPieces(f"a number of pieces of {len(body)} bytes")
        self._taken = _TAKEN.unpack(body)[1]

    def leave_out(self, answer: Buffer) -> None:
        """The other end has some pieces already; `answer`: as made by `Payloads.receive`."""
        body = header_bytes.unseal(answer)
        if len(body) <= _NUMBER.size:
            raise WrongPieces(f"a list of pieces of {len(body)} bytes")
        if self._left and _NUMBER.unpack_from(body) == (self._number,):
            present = body[_NUMBER.size :]
            if len(present) != -(-self._data.nbytes // PIECE_BYTES):
                raise WrongPieces(f"{len(present)} pieces of {self._data.nbytes} bytes")
            self._left = deque(o for o in self._left if not present[o // PIECE_BYTES])
            self._begins_s = 0.0


# --------------------------------------------------------------------- the receiving end


class ArrivingPayload:
    """The bytes of one payload, as far as they are here."""

    def __init__(self, num_bytes: int) -> None:
        # numpy asks the system for large pages: filling it costs a third of a bytearray's
        self.data = memoryview(np.empty(num_bytes, np.uint8))
        self.present = bytearray(-(-num_bytes // PIECE_BYTES))  # by piece: 1 where it is here
        self.wire_bytes = 0  # of its pieces, in this session

    @property
    def is_whole(self) -> bool:
        """Whether all has come."""
        return all(self.present)

    def put(self, offset: int, piece: Buffer) -> None:
        """Raises WrongPieces for a piece that is none of this payload."""
        end = min(offset + PIECE_BYTES, self.data.nbytes)
        if offset % PIECE_BYTES or len(piece) != end - offset:
            raise WrongPieces(f"a piece of {len(piece)} bytes at {offset} of {self.data.nbytes}")
        self.data[offset:end] = piece
        self.present[offset // PIECE_BYTES] = 1

    def take_over(self, other: ArrivingPayload) -> None:
        """What `other` has of the same bytes, in a new session."""
        self.wire_bytes = other.wire_bytes
        for number, is_present in enumerate(other.present):
            if is_present:
                offset = number * PIECE_BYTES
                self.put(offset, other.data[offset : offset + PIECE_BYTES])


class KeptPayloads:
    """What had arrived when a session ended, by the checksum of the whole. Outlives sessions."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._kept: OrderedDict[str, tuple[float, str, ArrivingPayload]] = OrderedDict()
        self.sent_last: dict[str, str] = {}  # checksums of what was leaving then, by learner

    def put(self, digest: str, payload: ArrivingPayload, learner: str = "") -> None:
        """Keep it for `KEPT_S`; `learner`: who sent it, if one did."""
        self._kept[digest] = (self._clock(), learner, payload)
        self.forget_old()

    def take(self, digest: str, num_bytes: int, learner: str = "") -> ArrivingPayload | None:
        """The payload with that checksum and size, if some of it is here. Whatever else is kept of
        that learner is forgotten: it sends first the upload that it wants to go on with."""
        self.forget_old()
        *_, found = self._kept.pop(digest, (None,))
        for other in [key for key, (_, of, _) in self._kept.items() if learner and of == learner]:
            del self._kept[other]
        return found if found is not None and found.data.nbytes == num_bytes else None

    def forget_old(self) -> None:
        """Free what nobody has sent again."""
        while self._kept:
            digest, (put_s, *_) = next(iter(self._kept.items()))
            if len(self._kept) <= MOST_KEPT and self._clock() - put_s < KEPT_S:
                return
            del self._kept[digest]


class Payloads:
    """The payloads of one session, both ways, and the small messages beside them.

    Args:
        session: its name.
        kept: what had arrived in sessions before this one.
        most_bytes: of a payload that comes; a larger one is refused.
    """

    def __init__(self, session: str, send: Send, kept: KeptPayloads, most_bytes: int = 0) -> None:
        self.session, self.most_bytes = session, most_bytes
        self.learner = ""  # at the other end, once it was let in
        self.sender = Sender(send, self._was_cut)
        self._send, self._kept = send, kept
        self._queue: deque[tuple[Arrival, ArrivingPayload | None]] = deque()
        self._announced = 0  # payloads in pieces whose message has come
        self._finished = 0  # of them, handed out
        self._pieces = self._pieces_said = 0  # that have come, and that the other end knows of
        self._ahead: Counter[int] = Counter()  # pieces that are not counted yet, by payload
        self._arriving: dict[int, ArrivingPayload] = {}  # by number

    def receive(
        self,
        connection: bytes,
        frames: list[zmq.Frame],
        num_bytes: int,
        decode: Callable[[bytes | memoryview], Message],
    ) -> list[Arrival]:
        """What frames over any connection of the session make whole, in the order in which it was
        sent.

        Raises:
            Corrupt, WrongPieces: the session cannot go on.
            ValueError: this message alone is none of ours.
        """
        if connection == CONTROL:
            self._say_taken()  # in case the data connection had no space for it
            return [Arrival(self.session, *decode_frames(decode, CONTROL, frames), num_bytes)]
        if is_marked(connection, frames, _TAKEN_MARK):
            self.sender.taken(frames[0].buffer)
        elif connection == DATA:
            message, payload = decode_frames(decode, DATA, frames)
            self._take_message(Arrival(self.session, message, payload, num_bytes))
        elif len(frames) == 1:
            self.sender.leave_out(frames[0].buffer)
        elif len(frames) == 2:
            self._take_piece(frames[0].buffer, frames[1].buffer, num_bytes)
        else:
            raise WrongPieces(f"{len(frames)} frames, a piece has 2")
        whole = self._take_whole()
        self._say_taken()
        return whole

    @property
    def begun(self) -> tuple[Message, ...]:
        """The messages whose payloads are still arriving."""
        return tuple(here.message for here, arriving in self._queue if arriving is not None)

    def end(self) -> None:
        """The session has ended: nothing more leaves, what may come again is kept."""
        if self.sender.digest:
            self._kept.sent_last[self.learner] = self.sender.digest
            for gone in list(self._kept.sent_last)[:-MOST_CUT_LEARNERS]:
                del self._kept.sent_last[gone]
        self.sender = Sender(self._send)
        for here, arriving in self._queue:
            if arriving is not None:
                self._kept.put(here.message.payload.digest, arriving, self.learner)
        self._queue.clear()
        self._arriving.clear()

    def _was_cut(self, digest: str) -> bool:
        last = self._kept.sent_last
        return last.get(self.learner) == digest and bool(last.pop(self.learner))

    def _take_message(self, here: Arrival) -> None:
        """Of the data connection; without its payload, if that is cut."""
        if here.payload is not None:
            self._queue.append((here, None))
            return
        described = here.message.payload
        self._announced += 1
        arriving = self._payload(self._announced, described.num_bytes)
        kept = self._kept.take(described.digest, described.num_bytes, self.learner)
        if kept is not None:
            kept.take_over(arriving)  # the few pieces that have overtaken their message
            arriving = self._arriving[self._announced] = kept
            present = header_bytes.seal(_NUMBER.pack(self._announced) + arriving.present)
            self._send(PIECES[0], [present])  # if it is lost, all pieces come
        self._queue.append((here, arriving))

    def _take_piece(self, head: Buffer, data: Buffer, num_bytes: int) -> None:
        opened = header_bytes.unseal(head)
        if len(opened) != _HEAD.size:
            raise WrongPieces(f"a piece's head of {len(opened)} bytes")
        number, total, offset = _HEAD.unpack(opened)
        if number > self._finished:  # else it was here already, and left out too late
            arriving = self._payload(number, total)
            arriving.put(offset, data)
            arriving.wire_bytes += num_bytes
        if number > self._finished + 1:
            self._ahead[number] += 1
        else:
            self._pieces += 1

    def _say_taken(self) -> None:
        if self._pieces < self._pieces_said + SAID_EVERY:
            return
        if self._send(DATA, [header_bytes.seal(_TAKEN.pack(_TAKEN_MARK, self._pieces))]):
            self._pieces_said = self._pieces

    def _take_whole(self) -> list[Arrival]:
        whole = []
        while self._queue:
            here, arriving = self._queue[0]
            if arriving is not None:
                if not arriving.is_whole:
                    break
                self._finished += 1
                del self._arriving[self._finished]
                self._pieces += self._ahead.pop(self._finished + 1, 0)
                num_bytes = here.num_bytes + arriving.wire_bytes
                here = replace(here, payload=arriving.data, num_bytes=num_bytes)
            self._queue.popleft()
            whole.append(here)
        return whole

    def _payload(self, number: int, num_bytes: int) -> ArrivingPayload:
        """That payload: its message or a piece may come first."""
        found = self._arriving.get(number)
        if found is None:
            held = sum(payload.data.nbytes for payload in self._arriving.values())
            most = 2 * self.most_bytes + WINDOW * PIECE_BYTES  # the oldest, the newest, the rest
            if num_bytes > self.most_bytes or held + num_bytes > most:
                raise WrongPieces(f"a payload of {num_bytes} bytes, at most {self.most_bytes}")
            found = self._arriving[number] = ArrivingPayload(num_bytes)
        elif found.data.nbytes != num_bytes:
            raise WrongPieces(f"a payload of {num_bytes} bytes and of {found.data.nbytes}")
        return found
