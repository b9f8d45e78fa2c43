"""The fragments that one syncer stores: it checks their uploads, and sends their versions."""

from __future__ import annotations

import logging
import mmap
import tempfile
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from dd_lightning.algorithm.codecs import Opened
from dd_lightning.protocol.actions import SendFragment
from dd_lightning.protocol.config import AlgorithmConfig, SyncerConfig
from dd_lightning.protocol.donations import CHUNK_BYTES
from dd_lightning.protocol.layout import Layout, syncer_of
from dd_lightning.protocol.messages import (
    ContributionHeader,
    Extra,
    Fragment,
    Initial,
    SnapshotPart,
    StateChunk,
    Version,
)
from dd_lightning.syncer.module import Merger, Theta
from dd_lightning.theta import SyncerCheckpoint, restored_extra
from dd_lightning.transport.payload import (
    WIDEST_BYTES,
    Encoded,
    PayloadCodec,
    PayloadError,
    encode_values,
    is_16_bit,
    require_finite,
)
from dd_lightning.transport.syncer_channel import SyncerChannel
from dd_lightning.transport.versions import Published

log = logging.getLogger(__name__)
LEAST_ON_DISK = 1 << 20  # bytes; smaller parts of a snapshot stay in memory


def on_disk(data: memoryview, folder: Path) -> memoryview:
    """Return the same bytes, mapped from a nameless file that goes with their last user.

    A pass holds a whole model of each source, which would not fit into the syncer's memory.
    """
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(data)
            file.flush()
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
    except OSError as error:
        log.warning("a learner's snapshot stays in memory, since %s refuses it: %s", folder, error)
        return data


def most_payload_bytes(most_elements: int) -> int:
    """Return the most that a learner may send at once: a fragment, or some optimizer state."""
    return max(WIDEST_BYTES * most_elements, CHUNK_BYTES)


class SendQueue:
    """What the connections have not taken yet: each takes one payload at a time.

    Pieces of a donor's state go first, since their receiver does not train before it has them. The
    donor's window bounds their number. Then fragments go, the newest version of each. What waits
    for several sessions is in memory once.
    """

    def __init__(self, channel: SyncerChannel) -> None:
        self._channel = channel
        self._waiting: dict[str, dict[int, tuple[Fragment, Encoded]]] = {}
        self._relayed: dict[str, deque[tuple[StateChunk, memoryview]]] = {}

    def put(self, session: str, message: Fragment, published: Encoded) -> None:
        """Send as soon as the session takes it."""
        self._waiting.setdefault(session, {})[message.fragment] = (message, published)
        self._flush(session)

    def relay(self, session: str, message: StateChunk, data: memoryview) -> None:
        """Send before any fragment that waits for the session."""
        waiting = self._relayed.setdefault(session, deque())
        if waiting and waiting[0][0].transfer != message.transfer:
            waiting.clear()  # of a donor that was given up
        waiting.append((message, data))
        self._flush(session)

    def flush(self) -> None:
        """Try again what waits."""
        for session in {**self._waiting, **self._relayed}:
            self._flush(session)

    def forget(self, session: str) -> None:
        """The session has ended."""
        self._waiting.pop(session, None)
        self._relayed.pop(session, None)

    def _flush(self, session: str) -> None:
        chunks = self._relayed.get(session, deque())
        while chunks:
            if not self._channel.send(session, *chunks[0]):
                return
            chunks.popleft()
        self._relayed.pop(session, None)
        waiting = self._waiting.get(session, {})
        for fragment, (message, published) in list(waiting.items()):
            if not self._channel.send(session, message, published.data):
                return
            del waiting[fragment]
        self._waiting.pop(session, None)


class StoredFragments:
    """The server thread's side of a syncer's fragments. The training thread's is the `Merger`.

    Args:
        folder: where the parts of snapshots wait for their commit.
        part: which of how many syncers this is.

    Attributes:
        published: the version of each fragment that the core knows as the newest.
        keeps_versions: contributions may be anchored at older versions, see `Merger`.
        heard: what the guards of the other syncers have learnt, until the `Merger` takes it.
    """

    def __init__(
        self, channel: SyncerChannel, folder: Path, part: tuple[int, int] = (0, 1)
    ) -> None:
        self.published: dict[int, Published] = {}
        self.keeps_versions = False
        self.heard: deque[Mapping[int, Any]] = deque()
        self.outgoing = SendQueue(channel)
        self._folder = folder
        self._part = part
        self._codec: PayloadCodec | None = None  # once the layout is known

    def open(
        self,
        header: ContributionHeader | Initial,
        data: Any,
        layout: Layout,
        algorithm: AlgorithmConfig,
    ) -> Mapping[str, Tensor | Opened]:
        """Return the tensors of a contribution, as it came, or of version 0.

        Raises:
            PayloadError: they may not be used.
        """
        index, count = self._part
        if syncer_of(header.fragment, count) != index:
            raise PayloadError("fragment", f"{header.fragment} is stored by another syncer")
        if self._codec is None:
            self._codec = PayloadCodec(layout.tensors, layout.fragments, algorithm.codec)
        if isinstance(header, SnapshotPart) and data is not None and data.nbytes > LEAST_ON_DISK:
            data = on_disk(data, self._folder)
        is_whole = isinstance(header, Initial)
        values = self._codec.open(header.fragment, header.payload, data, whole=is_whole)
        require_finite(values)
        # a model may mix dtypes: one 16-bit tensor is enough to need older versions
        self.keeps_versions |= any(map(is_16_bit, {part.dtype for part in header.payload.parts}))
        return values

    def set_initial(
        self, fragment: int, version: Version, values: Mapping[str, Tensor], extra: Iterable[Extra]
    ) -> str:
        """Publish a fragment's first values, and return their checksum."""
        assert self._codec is not None  # the values came by it
        whole = encode_values(values)
        self.published[fragment] = Published(self._codec, fragment, version, whole)
        self.published[fragment].extra = {record.name: record for record in extra}
        return whole.payload.digest

    def send(self, action: SendFragment) -> None:
        """Send a fragment as soon as the learner's connection takes it."""
        self.outgoing.put(action.session, *self.published[action.fragment].message(action))

    def make_merger(
        self,
        layout: Layout,
        versions: Sequence[Version],
        config: SyncerConfig,
        timer: Callable[[], float],
        restored: SyncerCheckpoint | None,
    ) -> Merger:
        """Return the merger of a checkpoint's weights or, without one, of the first weights."""
        values: dict[str, Tensor] = {} if restored is None else restored.values
        for published in self.published.values():
            values |= published.values.views()
        merger = Merger(
            Theta(layout, values),
            config.algorithm,
            versions,
            lambda: self.keeps_versions,
            timer,
            config.threads,
            held=None if restored is None else restored.state.pop("held", None),
            published=self.published,
            extra=() if restored is None else restored_extra(restored.state),
            part=self._part,
            heard=self.heard,
        )
        self.published = dict(merger.published)  # the same memory
        return merger
