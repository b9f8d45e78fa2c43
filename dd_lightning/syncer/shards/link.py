"""The first syncer's connection to a further one, and the transfer of checkpoints' parts over it.

The first syncer always dials, with the key that all syncers of a run have. So a further syncer
needs to know no address.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Protocol

from dd_lightning.protocol import messages
from dd_lightning.syncer.shards.messages import (
    Order,
    Piece,
    ReadPiece,
    Report,
    Trouble,
    WritePiece,
    report_in,
    wrap,
)
from dd_lightning.transport.frames import Disconnected
from dd_lightning.transport.keys import DialKeys
from dd_lightning.transport.learner_channel import ChannelError, LearnerChannel
from dd_lightning.transport.rendezvous import Rendezvous, lookup

DIAL_S = 5.0  # bounds each half of one attempt: the rendezvous, and the channel
REDIAL_S = 0.2
POLL_S = 0.5
RETRY_S = 0.005  # while the connection takes no more orders
LAST_WORD_S = 2.0  # for the other end to read the last order, and to close
PIECE_BYTES = 1 << 19  # below the size from which a header is compressed
WINDOW = 32  # pieces on their way: 1.3 Gbit/s over a round trip of 100 ms
STALL_S = 120.0  # a transfer without a piece for so long has failed
NO_ADDRESS = "its address is not known"


@dataclass(frozen=True, slots=True)
class Linked:
    """The connection stands, so orders arrive from now on."""

    address: str


@dataclass(frozen=True, slots=True)
class Unlinked:
    """The connection has ended, or an attempt has failed."""

    reason: str


@dataclass(frozen=True, slots=True)
class FromShard:
    """An event of the link to the syncer with this number."""

    index: int
    event: Report | Linked | Unlinked


class Link(Protocol):
    """What the first syncer needs of a link. A simulation has its own."""

    def send(self, order: Order) -> None:
        """Send an order without waiting. It is dropped if the connection ends first."""

    def fetch(self, part: str, file: IO[bytes], moved: Callable[[], None]) -> None:
        """Download a part into a file, and call `moved` for each piece. Raises OSError."""

    def push(self, source: Path) -> None:
        """Upload a part. Raises OSError."""

    def close(self, last: Order | None) -> None:
        """End the link, after a last order if there is one."""


class _Line(LearnerChannel):
    OWN_KEY = "--key to the first syncer"
    DECODE = staticmethod(messages.decode_at_first_syncer)


class SocketLink:
    """A `Link` in a thread of its own, which dials until it is closed.

    Args:
        part: which of how many syncers is expected at the other end.
        addresses: returns where it may be. They are tried in that order.
        deliver: is called in the link's thread with each event.
    """

    def __init__(
        self,
        part: tuple[int, int],
        addresses: Callable[[], Sequence[str]],
        keys: DialKeys | None,
        deliver: Callable[[FromShard], None],
    ) -> None:
        self._part = part
        self._addresses = addresses
        self._keys = keys
        self._deliver = deliver
        self._orders: deque[messages.BetweenSyncers] = deque()
        self._line: _Line | None = None
        self._found: Rendezvous | None = None  # where the last line has led
        self._closing = threading.Event()
        self._close_by_s = 0.0
        self._thread = threading.Thread(target=self._run, name="syncer-link", daemon=True)
        self._thread.start()

    def send(self, order: Order) -> None:
        if (line := self._line) is not None:
            self._orders.append(wrap(order))
            line.wake()

    def close(self, last: Order | None) -> None:
        if last is not None:
            self.send(last)
            self._close_by_s = time.monotonic() + LAST_WORD_S
        self._closing.set()
        if (line := self._line) is not None:
            line.wake()
            self._thread.join(LAST_WORD_S + POLL_S)

    def _run(self) -> None:
        while not self._closing.is_set():
            try:
                with contextlib.closing(self._dial()) as line:
                    self._serve(line)
            except (OSError, ValueError) as error:
                self._line = None
                self._tell(Unlinked(" ".join(str(error).split())))
            self._closing.wait(REDIAL_S)

    def _tell(self, event: Report | Linked | Unlinked) -> None:
        if not self._closing.is_set():
            self._deliver(FromShard(self._part[0], event))

    def _dial(self) -> _Line:
        errors = []
        for address in self._addresses():
            try:
                found = lookup(address, DIAL_S)
                if found.part != self._part:
                    raise ChannelError(f"{address} is number {found.part[0]} of {found.part[1]}.")
                line = self._open(found)
            except (OSError, ValueError) as error:
                errors.append(str(error))
                continue
            self._orders.clear()
            self._found = found
            self._line = line
            self._tell(Linked(address))
            return line
        raise ChannelError(" ".join(errors) or NO_ADDRESS)

    def _open(self, found: Rendezvous) -> _Line:
        return _Line(found, most_bytes=0, connect_timeout_s=DIAL_S, keys=self._keys)

    def _serve(self, line: _Line) -> None:
        """Pass orders and reports on until the link is closed. Raises ChannelError."""
        while not self._closing.is_set() or time.monotonic() < self._close_by_s:
            while self._orders and line.send(self._orders[0]):
                self._orders.popleft()
            for report in _reports(line, RETRY_S if self._orders else POLL_S):
                self._tell(report)

    # ------------------------------------------------------------------ parts, in any thread

    def fetch(self, part: str, file: IO[bytes], moved: Callable[[], None]) -> None:
        with self._second_line() as line:
            (first,) = self._answers(line, [ReadPiece(part, 0)])
            file.write(first.data)
            offsets = range(PIECE_BYTES, first.size, PIECE_BYTES)
            for piece in self._answers(line, (ReadPiece(part, offset) for offset in offsets)):
                file.write(piece.data)
                moved()

    def push(self, source: Path) -> None:
        size = source.stat().st_size
        with self._second_line() as line, open(source, "rb") as file:
            offsets = range(0, size, PIECE_BYTES)
            pieces = (WritePiece(source.name, at, size, file.read(PIECE_BYTES)) for at in offsets)
            deque(self._answers(line, pieces), maxlen=0)

    def _second_line(self) -> contextlib.closing[_Line]:
        """Open a connection on which a part holds up no order."""
        assert self._found is not None  # a report has asked for the transfer
        return contextlib.closing(self._open(self._found))

    def _answers(self, line: _Line, orders: Iterable[Order]) -> Iterator[Piece]:
        """Send the orders, with at most `WINDOW` unanswered, and yield their answers."""
        waiting = iter(orders)
        unanswered = 0
        window = 1  # the other end lets little wait of a session that it has not heard yet
        heard_s = time.monotonic()
        while True:
            while unanswered < window and (order := next(waiting, None)) is not None:
                if not line.send(wrap(order)):
                    raise ChannelError(f"{line.address}: the connection is gone")
                unanswered += 1
            if not unanswered:
                return
            if self._closing.is_set() or time.monotonic() > heard_s + STALL_S:
                raise ChannelError(f"{line.address}: the transfer has stopped")
            for report in _reports(line, POLL_S):
                if not isinstance(report, Piece):
                    raise ChannelError(report.reason if isinstance(report, Trouble) else "no piece")
                unanswered -= 1
                window = WINDOW
                yield report
                heard_s = time.monotonic()


def _reports(line: _Line, timeout_s: float) -> Iterator[Report]:
    for event in line.poll(timeout_s):
        if isinstance(event, Disconnected):
            raise ChannelError(event.reason)
        assert isinstance(event.message, messages.BetweenSyncers)  # the line decodes no other
        yield report_in(event.message)
