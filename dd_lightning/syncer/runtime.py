"""What a syncer needs of the machine it runs on: time, threads, a disk, and a place to listen.

A simulation derives its own `SyncerRuntime`, so that the very same syncer runs in virtual time.
"""

from __future__ import annotations

import contextlib
import resource
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dd_lightning.crash_points import reach
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import Layout
from dd_lightning.syncer.folder import Disk
from dd_lightning.syncer.module import Bell, Merged
from dd_lightning.syncer.settings import SyncerSettings
from dd_lightning.syncer.shards.link import FromShard, Link, SocketLink
from dd_lightning.transport.addresses import (
    Address,
    Ports,
    free_pair,
    parse_address,
    require_loopback,
)
from dd_lightning.transport.keys import SyncerKeys, user_syncer_keys
from dd_lightning.transport.rendezvous import StoreServer, of_a_shard, rendezvous_values
from dd_lightning.transport.syncer_channel import SyncerChannel

MOST_FILES = 1 << 16
MOVED = (
    "the syncer listens at {new}, because its earlier port {old.port} or the next one is taken. "
    "Learners of `run` and `launch` find it, as do those that were given the run's folder. If "
    "others dial the earlier address, restart them with the new one, or free those ports and "
    "restart the syncer with --listen {old}."
)


@dataclass(frozen=True, slots=True)
class Listening:
    """Where learners find the run."""

    channel: SyncerChannel
    address: str
    caution: str = ""  # what is to be said of it
    refusals: deque[tuple[str, str]] = field(default_factory=deque)  # as in `StoreServer`


class SyncerRuntime:
    """The real machine."""

    idle_s = 0.0  # added to the server's longest poll, and to the time between two status files

    def __init__(self) -> None:
        self.disk = Disk()

    def timer(self) -> float:
        """Seconds, to measure how long something took."""
        return time.perf_counter()

    def after_merge(self, merged: Merged, layout: Layout, config: SyncerConfig) -> Merged:
        """Return the merge that the server is told of. A simulation lets its time pass here."""
        return merged

    def run_clock(self, began_wall_s: float, least_s: float) -> Callable[[], float]:
        """Seconds since the run began, over all starts of its syncer.

        Args:
            began_wall_s: Unix time of the run's first start.
            least_s: the last second that its tape names: no clock goes back.
        """
        zero_s = time.monotonic() - max(time.time() - began_wall_s, least_s)
        return lambda: time.monotonic() - zero_s

    def bell(self) -> Bell:
        """Of the training thread."""
        return Bell()

    def thread(self, work: Callable[[], None], name: str) -> threading.Thread:
        """One that is not started."""
        return threading.Thread(target=work, name=name, daemon=True)

    def link(
        self,
        part: tuple[int, int],
        addresses: Callable[[], Sequence[str]],
        keys: SyncerKeys | None,
        deliver: Callable[[FromShard], None],
    ) -> Link:
        """Return the first syncer's link to a further one; the arguments are as in `SocketLink`."""
        return SocketLink(part, addresses, keys and keys.to_dial(), deliver)

    def listen(
        self, settings: SyncerSettings, config: SyncerConfig, close: contextlib.ExitStack
    ) -> Listening:
        """Bind the given port, and the one after it for the messages' channel.

        Port 0 means any two that are free. A resumed syncer then takes its old ones, so that
        learners find it again; not on another machine. If they are taken it moves, and warns.

        Raises:
            OSError: the given address is taken.
            ValueError: it is open to other hosts without keys.
        """
        _allow_more_files()
        folder, given = settings.run_dir / "syncer", parse_address(settings.listen)
        host, name = given.host, config.advertise or socket.gethostname()
        old_port = _old_port(folder, name) if settings.resume and not given.port else 0
        address = Address(host, given.port or old_port or free_pair(host))
        cautions = []
        try:
            channel, store = _bind(address, settings, config, close)
        except OSError:
            if not old_port:
                raise
            address = Address(host, free_pair(host))
            channel, store = _bind(address, settings, config, close)
            cautions.append(MOVED.format(old=Address(host, old_port), new=address))
        try:
            Ports(str(address), name).write(folder)
        except OSError as error:
            cautions.append(
                f"ports.json cannot be written ({error.strerror}): a resumed syncer will listen on "
                "other ports, unless it is given these with --listen. Free space in the run's "
                "folder."
            )
        reach("start.ports_written")
        return Listening(channel, str(address), " ".join(cautions), store.refusals)


def _allow_more_files() -> None:
    """A learner takes up to 30 descriptors here, and the usual soft limit is 1,024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, MOST_FILES)), hard))


def _bind(
    address: Address, settings: SyncerSettings, config: SyncerConfig, close: contextlib.ExitStack
) -> tuple[SyncerChannel, StoreServer]:
    """The store at `address` and the channel at the next port: both, or neither and OSError."""
    host, keys = address.host, settings.keys
    if keys is None and not config.insecure:
        require_loopback(host, allowed=False)
        keys = user_syncer_keys()
    with contextlib.ExitStack() as bound:
        try:
            channel = SyncerChannel(host, address.port + 1, insecure=config.insecure, keys=keys)
        except OSError as error:
            raise OSError(f"{address} needs the port after it too. {error}") from None
        bound.callback(channel.close)
        reach("start.channel_bound")
        fingerprint = keys.fingerprint if keys is not None else ""
        values = rendezvous_values(config.run_id, channel.port, fingerprint, config.advertise or "")
        if config.shard is not None and config.part[1] > 1:
            values = of_a_shard(values, config.shard, config.other_shards)
        # plain by nature: it tells where the channel is, and nothing in it is trusted
        is_open = config.insecure or keys is not None
        store = StoreServer(str(address), values, is_open, channel.origins)
        bound.callback(store.close)
        bound.callback(channel.close)  # first, so that the store relays its last messages
        reach("start.store_serves")
        close.push(bound.pop_all())
    return channel, store


def _old_port(folder: Path, name: str) -> int:
    """Of the start before; 0 if it never wrote it, or was on another machine than `name`."""
    try:
        old = Ports.read(folder)
    except FileNotFoundError:
        return 0
    return parse_address(old.address).port if old.host in ("", name) else 0
