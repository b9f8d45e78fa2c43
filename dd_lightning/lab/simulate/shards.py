"""The further syncers of a simulated run: the product's own, with links that take no time.

A learner has one simulated connection for all syncers, which lie behind the same link. Its uploads
are handed to the syncer that stores the fragment, and all downloads share one queue. So the
learners see the same times with any number of syncers, unless merges take time.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import IO, Any

from dd_lightning.lab.simulate.network import Session, VirtualNetwork, VirtualSyncerChannel
from dd_lightning.lab.simulate.time import Actor
from dd_lightning.protocol.layout import syncer_of
from dd_lightning.protocol.messages import OF_A_FRAGMENT, Attach, BetweenSyncers, Message
from dd_lightning.stored.checkpoint import PARTS
from dd_lightning.syncer.fragments import SendQueue
from dd_lightning.syncer.shards.further import FurtherSyncer
from dd_lightning.syncer.shards.link import FromShard, Linked, Unlinked
from dd_lightning.syncer.shards.messages import Order, report_in, wrap
from dd_lightning.transport.frames import Arrival, Disconnected
from dd_lightning.transport.payload import Encoded

BOUNDLESS = 2**62  # bytes of a payload: nobody is a stranger here
_LINK_NUMBERS = count(1)


@dataclass(slots=True)
class Rack:
    """The syncers of a run that are up, and the first one's links to the others."""

    count: int
    first: FirstChannel | None = None
    further: dict[int, FurtherChannel] = field(default_factory=dict)
    links: dict[int, VirtualLink] = field(default_factory=dict)


class FirstChannel(VirtualSyncerChannel):
    """The first syncer's end of the learners' connections, which passes the others theirs."""

    outgoing: SendQueue  # the first syncer's, once it has started

    def __init__(self, network: VirtualNetwork, rack: Rack) -> None:
        super().__init__(network)
        self._rack = rack
        rack.first = self

    @property
    def accepts(self) -> bool:
        """Whether a learner can connect, which it does to all syncers or to none."""
        return len(self._rack.further) == self._rack.count - 1

    def accept(self, session: Session) -> None:
        super().accept(session)
        for index in range(self._rack.count):
            attach = Attach(syncer=index, addresses=(), most_bytes=BOUNDLESS)
            self._hand_to(index, Arrival(session.name, attach, None, 0))

    def arrived(self, session: Session, event: Arrival) -> None:
        if session.open_at_syncer:
            session.up += event.num_bytes
            message = event.message
            fragment = message.fragment if isinstance(message, OF_A_FRAGMENT) else 0
            self._hand_to(syncer_of(fragment, self._rack.count), event)

    def _hand_to(self, index: int, event: Arrival) -> None:
        if index == 0:
            self._tell(event)
        elif index in self._rack.further:
            self._rack.further[index].hand_over(event)

    def report(self, event: FromShard) -> None:
        """Queue an event of a link, in order with those of the learners."""
        self._tell(event)

    def end_soon(self, session: str, reason: str) -> None:
        """End a session that a further syncer has closed."""
        virtual_session = self._sessions.get(session)
        if virtual_session is not None and virtual_session.open_at_syncer:
            self.lost(virtual_session, reason)
            virtual_session.close_at_syncer()

    def allowed_keys(self) -> dict[bytes, str]:
        """Return no keys, since a simulated run has none."""
        return {}


class VirtualLink:
    """A `Link` whose orders are carried out within the call that sends them."""

    def __init__(self, index: int, rack: Rack) -> None:
        assert rack.first is not None  # The first syncer is the one that makes the links.
        self.session = ""  # by which the further syncer knows it; "": it is not connected
        self.first = rack.first
        self._index = index
        self._rack = rack
        rack.links[index] = self
        if index in rack.further:
            self.connect()
        else:
            self.lose()

    def connect(self) -> None:
        """Connect to a further syncer that has come up."""
        self.session = f"link {next(_LINK_NUMBERS)}"
        self.first.report(FromShard(self._index, Linked("virtual")))

    def lose(self) -> None:
        """Tell the first syncer that the further one is gone."""
        self.session = ""
        self.first.report(FromShard(self._index, Unlinked("its process has ended")))

    def send(self, order: Order) -> None:
        if self.session:
            self._rack.further[self._index].hand_over(Arrival(self.session, wrap(order), None, 0))

    def fetch(self, part: str, file: IO[bytes], moved: Callable[[], None]) -> None:
        with open(self._rack.further[self._index].parts / part, "rb") as source:
            shutil.copyfileobj(source, file)

    def push(self, source: Path) -> None:
        raise AssertionError("a simulated syncer finds its part in the first one's folder")

    def close(self, last: Order | None) -> None:
        del self._rack.links[self._index]
        if last is not None:
            self.send(last)
        if self.session:
            self._rack.further[self._index].hand_over(Disconnected(self.session, "it has ended"))
        self.session = ""


class FurtherChannel:
    """Offers a further syncer what a `SyncerChannel` does."""

    syncer: FurtherSyncer  # from `open` on

    def __init__(self, index: int, rack: Rack, network: VirtualNetwork, folder: Path) -> None:
        self.actor: Actor | None = None  # of its server's thread
        self.parts = folder / "syncer" / PARTS
        self._index = index
        self._rack = rack
        self._time = network.time

    def open(self, syncer: FurtherSyncer) -> None:
        """Let the first syncer and the learners reach this one."""
        self.syncer = syncer
        self._rack.further[self._index] = self
        if (link := self._rack.links.get(self._index)) is not None:
            link.connect()

    def close(self) -> None:
        """Remove this syncer from the run, as if its process had ended."""
        if self._rack.further.get(self._index) is self:
            del self._rack.further[self._index]
            if (link := self._rack.links.get(self._index)) is not None:
                link.lose()

    def hand_over(self, event: Arrival | Disconnected) -> None:
        """Let the syncer take an event at once; its own thread is parked meanwhile."""
        self.syncer.take(event)
        self.syncer.turn()

    def poll(self, timeout_s: float) -> list[Any]:
        assert self.actor is not None  # it is the caller
        self.actor.park(self._time.now + timeout_s)
        return []

    def wake(self) -> None:
        if self.actor is not None and not self.actor.ended:
            self.actor.wake()

    def send(self, session: str, message: Message, payload: Any = None) -> bool:
        link = self._rack.links.get(self._index)
        if link is None:
            return True  # it is lost, as on a connection that has just closed
        if isinstance(message, BetweenSyncers):
            link.first.report(FromShard(self._index, report_in(message)))
        else:
            link.first.outgoing.put(session, message, Encoded(message.payload, payload))  # type: ignore[arg-type, attr-defined]
        return True

    def close_session(self, session: str) -> None:
        if self._rack.first is not None:
            self._rack.first.end_soon(session, f"syncer {self._index} has closed it")

    def is_syncer(self, session: str) -> bool:
        return True

    def trust(self, session: str, most_bytes: int, learner: str = "") -> None:
        """Do nothing, since nobody is a stranger here."""

    def odd(self, session: str) -> None:
        """Do nothing: an upload may come for a session that this syncer has just dismissed."""

    def begun(self, session: str) -> tuple[Message, ...]:
        return ()

    def wire_bytes(self, session: str) -> tuple[int, int]:
        """Return no bytes, since the first syncer's channel counts all."""
        return 0, 0
