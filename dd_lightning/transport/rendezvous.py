"""How a learner that knows one address finds the syncer's channel: a store that anybody may read.

It speaks as torch's TCPStore does, as far as reading needs it, so torch's own client reads it too.
Torch's server has no authentication and keeps whatever a stranger sends, without bound; ours cannot
be written to. Torch's client waits past its timeout for a server that stays silent, believes any
length, and prints a stack trace for each attempt that fails; ours makes one bounded attempt, and
checks everything as if a stranger had written it.

The store's port also leads to the channel: a connection that begins with ZeroMQ's greeting is
relayed there. So learners need one port, under whatever number a tunnel or port mapping gives it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import socket
import struct
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from dd_lightning.host.users import leads_to_another_user
from dd_lightning.protocol.messages import PROTOCOL_VERSION
from dd_lightning.transport.addresses import (
    Address,
    family_of,
    host_and_port,
    is_loopback,
    parse_address,
    require_loopback,
    unmapped,
)
from dd_lightning.transport.proxies import Proxy, configured_proxy, proxy_hint
from dd_lightning.transport.relay import Relay, limit_buffers, until_readable
from dd_lightning.transport.tcp import prefer_bbr
from dd_lightning.version import __version__

log = logging.getLogger(__name__)

PREFIX = "dd/"
KEYS = ("protocol", "run_id", "channel_port", "key_fingerprint", "advertise")

# As TCPStore has it: a client says a number first; then it waits for the keys, and asks for each.
VALIDATE, GET, WAIT, PING, MAGIC = 0, 3, 6, 13, 0x3C85F7CE
_KEYS = [struct.pack("=Q", len(f"/{PREFIX}{key}")) + f"/{PREFIX}{key}".encode() for key in KEYS]
_WAIT_FOR_KEYS = struct.pack("=BQ", WAIT, len(KEYS)) + b"".join(_KEYS)
# Any store echoes the four bytes of a ping. Ours are a mark and our protocol, for the syncer's log.
_MARK, _SAID = b"dd", struct.Struct("<2sH")
_GET_KEYS = b"".join(bytes([GET]) + key for key in _KEYS)
_PEER = f"/{PREFIX}peer".encode()  # the asker's address; only a store that relays has it
_GET_PEER = struct.pack("=BQ", GET, len(_PEER)) + _PEER
# One of several syncers writes its number after the run's id.
# Only then is it asked for the others' addresses.
_SHARD = re.compile(r".* shard=(\d{1,4})/(\d{1,4})")
_OTHERS = f"/{PREFIX}other_shards".encode()
_GET_OTHERS = struct.pack("=BQ", GET, len(_OTHERS)) + _OTHERS
ZEROMQ = b"\xff"  # the first byte of its greeting, and of no question to a TCPStore

# The syncer's side
MOST_CONNECTIONS = 1000
LONGEST_S = 10.0  # that a connection stays open; learners ask once and leave
READ_BYTES = 64 << 10  # of a connection at a time
MOST_KEYS, LONGEST_KEY = 16, 256  # of one question
LINGER_S = 1.0  # at the end, for relayed connections to deliver the syncer's last messages
ACCEPT_AGAIN_S = 0.1  # where the process is out of descriptors
TELL_EVERY_S = 60.0  # of clients of another protocol, who may try every second

# The learner's side
MAX_ANSWER_BYTES = 64 << 10  # of one value
MAX_VALUE_CHARS = 256


def _release(protocol: int | None) -> str:
    """For messages. None: of a client that has not said it."""
    if protocol is None:
        return "an unknown protocol"
    if protocol == PROTOCOL_VERSION:
        return f"protocol {protocol} (dd-lightning {__version__})"
    return f"protocol {protocol} (another release)"


def rendezvous_values(
    run_id: str, channel_port: int, key_fingerprint: str = "", advertise: str = ""
) -> dict[str, str]:
    """What a syncer's store holds."""
    values = (str(PROTOCOL_VERSION), run_id, str(channel_port), key_fingerprint, advertise)
    return {PREFIX + key: value for key, value in zip(KEYS, values, strict=True)}


def of_a_shard(values: Mapping[str, str], shard: str, others: Sequence[str]) -> dict[str, str]:
    """Return `rendezvous_values` as one of several syncers has them; `shard` is as in "1/3"."""
    run_id = f"{values[PREFIX + 'run_id']} shard={shard}"
    return {**values, f"{PREFIX}run_id": run_id, f"{PREFIX}other_shards": ",".join(others)}


@dataclass(slots=True)
class _Client:
    connection: socket.socket
    peer: str  # host:port
    protocol: int | None = None
    unread: bytes = b""

    async def read(self, length: int) -> bytes:
        loop = asyncio.get_running_loop()
        while len(self.unread) < length:
            if not (piece := await loop.sock_recv(self.connection, READ_BYTES)):
                raise ConnectionError
            self.unread += piece
        data, self.unread = self.unread[:length], self.unread[length:]
        return data

    async def read_key(self) -> bytes:
        (length,) = struct.unpack("=Q", await self.read(8))
        return await self.read(min(length, LONGEST_KEY))


class StoreServer:
    """Serves `values` at `listen` until `close`, in a thread. Port 0: any free one, known at once
    as `address`. Given the `origins` of a `SyncerChannel`, it also relays connections to that.

    Raises OSError if the port is taken, ValueError if others could reach it without `insecure`.
    """

    def __init__(
        self,
        listen: str,
        values: Mapping[str, str],
        insecure: bool = False,
        origins: dict[str, str] | None = None,
    ) -> None:
        address = parse_address(listen)
        host, port = address.host, address.port
        require_loopback(host, insecure)
        takes_both = host == "::" and socket.has_dualstack_ipv6()
        try:
            self._listener = socket.create_server(
                (host, port), family=family_of(host), backlog=1024, dualstack_ipv6=takes_both
            )
        except OSError as error:
            raise OSError(
                f"The syncer cannot listen on {address}: {error.strerror or error}. Stop what uses "
                f"port {port}, give another one, or {Address(host, 0)} for any free port."
            ) from None
        self.address = str(Address(host, self._listener.getsockname()[1]))
        self._values = {f"/{key}".encode(): value.encode() for key, value in values.items()}
        self.refusals: deque[tuple[str, str]] = deque(maxlen=1)  # host and reason, for the status
        self._tell_s = 0.0  # not before
        self._relays = origins is not None
        self._origins = {} if origins is None else origins
        self._open: set[socket.socket] = set()
        self._asking = 0  # connections that are not relayed
        self._listener.setblocking(False)
        self._relay = Relay("store")
        self._relay.start(self._listen())

    def close(self) -> None:
        """Frees the address."""
        self._relay.close(LINGER_S)
        for connection in (self._listener, *self._open):
            connection.close()

    async def _listen(self) -> None:
        while True:
            await until_readable(self._listener)
            try:
                connection, peer = self._listener.accept()
            except OSError:
                await asyncio.sleep(ACCEPT_AGAIN_S)
                continue
            self._open.add(connection)
            self._relay.start(self._serve(_Client(connection, host_and_port(peer))))

    async def _serve(self, client: _Client) -> None:
        with client.connection as connection, contextlib.suppress(OSError):
            connection.setblocking(False)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._asking < MOST_CONNECTIONS and await self._talk(client):
                await self._to_channel(client)
        self._open.discard(connection)

    async def _talk(self, client: _Client) -> bool:
        """Answers up to the first question that a reader would not ask. True: the client wants
        the channel instead, and nothing of it has been read."""
        self._asking += 1
        try:
            async with asyncio.timeout(LONGEST_S):
                await until_readable(client.connection)
                if client.connection.recv(1, socket.MSG_PEEK) == ZEROMQ:
                    return self._relays
                while (answer := await self._answer(client)) is not None:
                    await asyncio.get_running_loop().sock_sendall(client.connection, answer)
                    await asyncio.sleep(0)  # one who asks without pause must not hold the loop
                return False
        finally:
            self._asking -= 1

    async def _to_channel(self, client: _Client) -> None:
        host = unmapped(client.connection.getsockname()[0])
        port = int(self._values[f"/{PREFIX}channel_port".encode()])
        prefer_bbr(client.connection.fileno())
        with socket.socket(family_of(host)) as local:
            local.setblocking(False)
            limit_buffers(local)
            local.bind((host, 0))
            name = host_and_port(local.getsockname())
            self._origins[name] = client.peer
            try:
                async with asyncio.timeout(LONGEST_S):
                    await asyncio.get_running_loop().sock_connect(local, (host, port))
                await self._relay.join(client.connection, local)
            finally:
                del self._origins[name]

    async def _answer(self, client: _Client) -> bytes | None:
        """To the next question; None closes the connection."""
        (kind,) = await client.read(1)
        if kind == VALIDATE:
            return b"" if await client.read(4) == struct.pack("=I", MAGIC) else None
        if kind == PING:
            echo = await client.read(_SAID.size)
            mark, protocol = _SAID.unpack(echo)
            client.protocol = protocol if mark == _MARK else None
            return echo
        if kind == WAIT:
            (count,) = struct.unpack("=Q", await client.read(8))
            keys = [await client.read_key() for _ in range(min(count, MOST_KEYS))]
            return b"\0" if all(key in self._values for key in keys) else None
        if kind == GET:
            key = await client.read_key()
            value = client.peer.encode() if key == _PEER and self._relays else self._values.get(key)
            if key == f"/{PREFIX}protocol".encode():
                self._tell_of(client)
            return None if value is None else struct.pack("=Q", len(value)) + value
        return None

    def _tell_of(self, client: _Client) -> None:
        """One of another protocol will never dial the channel, so only the store can say so."""
        if client.protocol != PROTOCOL_VERSION and time.monotonic() >= self._tell_s:
            self._tell_s = time.monotonic() + TELL_EVERY_S
            host = client.peer.rpartition(":")[0]
            reason = (
                f"it speaks {_release(client.protocol)}, this syncer {_release(PROTOCOL_VERSION)}. "
                "Install the same version of dd-lightning at both ends."
            )
            log.warning("a learner or operator at %s cannot join: %s", host, reason)
            self.refusals.append((host, reason))


# --------------------------------------------------------------------- the learner's side


class RendezvousError(ConnectionError):
    """No usable syncer at the address; the text names the address and the cause."""


class RendezvousTimeout(TimeoutError):
    """Nothing usable came from the address in time; the text names both."""


class ProtocolMismatch(RendezvousError):
    """The syncer speaks another version of the protocol: trying again will not help."""


@dataclass(frozen=True, slots=True)
class Rendezvous:
    """Where the channel of a run is, and which key its syncer says to have."""

    host: str
    channel_port: int
    key_fingerprint: str = ""
    ipv6: bool = False  # `host` is a name, to be dialled by its IPv6 address
    proxy: Proxy | None = None
    part: tuple[int, int] = (0, 1)  # which of how many syncers it is
    other_shards: tuple[str, ...] = ()  # their addresses, if it was given them


def lookup(address: str, timeout_s: float) -> Rendezvous:
    """One attempt to read the store at `address`, within `timeout_s` seconds.

    The channel is then dialled the way the store was reached, through `DD_PROXY` if that is set.
    Its own port is used where the syncer advertises a host for it, and on the syncer's machine.

    Raises ValueError for an address that cannot be read, RendezvousError if it is closed or holds
    nonsense (ProtocolMismatch: another version), RendezvousTimeout if it did not answer.
    """
    target, proxy = parse_address(address), configured_proxy()
    deadline = time.monotonic() + timeout_s
    with proxy.connect(target, timeout_s) if proxy else _connect(target, timeout_s) as remote:
        try:
            said = _SAID.pack(_MARK, PROTOCOL_VERSION)
            remote.sendall(struct.pack("=BIB", VALIDATE, MAGIC, PING) + said + _WAIT_FOR_KEYS)
            receive(remote, len(said) + 1, deadline)
            is_foreign = proxy is None and leads_to_another_user(remote)
            remote.sendall(_GET_KEYS + _GET_PEER)
            values = {key: _answer(remote, deadline) for key in KEYS}
            part, others, peer = (0, 1), "", None
            if shard := _SHARD.fullmatch(values["run_id"].decode("ascii", "replace")):
                part = (int(shard[1]), int(shard[2]))
                remote.sendall(_GET_OTHERS)
                peer = _answer(remote, deadline)
                others = _answer(remote, deadline).decode("ascii", "replace")
        except TimeoutError:
            raise RendezvousTimeout(
                f"{target}: no answer of a syncer within {timeout_s:g} s: either it is not ready "
                "yet, or something else listens there."
            ) from None
        except ValueError:
            raise RendezvousError(
                f"{target}: sent over {MAX_ANSWER_BYTES} bytes: no syncer's store."
            ) from None
        except OSError:
            raise RendezvousError(
                f"{target}: closed the connection: no syncer's store, or it ended."
            ) from None
        port, fingerprint, advertised = _checked(target, values)
        other_shards = tuple(filter(None, others.split(",")))
        if proxy is not None:
            return Rendezvous(
                target.host, target.port, fingerprint, False, proxy, part, other_shards
            )
        if is_foreign and not fingerprint:
            raise RendezvousError(
                f"{target}: another user of this machine listens there, without a key. Start "
                "your syncer on another port. To join that user's run, both need key files."
            )
        if not advertised and _needs_relay(remote, deadline, peer):
            port = target.port
    host = advertised or target.host
    family = remote.family if host == target.host else family_of(host)
    return Rendezvous(host, port, fingerprint, family == socket.AF_INET6, None, part, other_shards)


def _connect(target: Address, timeout_s: float) -> socket.socket:
    hint = "" if is_loopback(target.host) else proxy_hint()
    try:
        return socket.create_connection((target.host, target.port), timeout_s)
    except TimeoutError:
        raise RendezvousTimeout(f"{target}: no connection within {timeout_s:g} s.{hint}") from None
    except OSError as error:
        cause = error.strerror or error
        raise RendezvousError(f"{target}: {cause}. Is the syncer running there?{hint}") from None


def _needs_relay(remote: socket.socket, deadline: float, peer: bytes | None) -> bool:
    """Whether the store relays, and is not itself the other end of a loopback connection.

    Args:
        peer: our address as the store sees it; None: that answer is still to be read.
    """
    own = remote.getsockname()
    try:
        peer = peer or _answer(remote, deadline)
        return peer != host_and_port(own).encode() or not is_loopback(own[0])
    except (OSError, ValueError):
        return False


def _answer(remote: socket.socket, deadline: float) -> bytes:
    """The next value: a length and so many bytes. Raises ValueError for one that is too long."""
    (length,) = struct.unpack("=Q", receive(remote, 8, deadline))
    if length > MAX_ANSWER_BYTES:
        raise ValueError
    return receive(remote, length, deadline)


def _checked(target: Address, raw: dict[str, bytes]) -> tuple[int, str, str]:
    """The channel's port, the fingerprint of its key, and its advertised host."""
    values = {}
    for key, value in raw.items():
        text = values[key] = value.decode("ascii", "replace")
        if len(text) > MAX_VALUE_CHARS or not text.isascii() or not text.isprintable():
            raise RendezvousError(f"{target}: {PREFIX}{key} in the store there is nonsense.")
    if values["protocol"] != str(PROTOCOL_VERSION):
        said = values["protocol"]
        raise ProtocolMismatch(
            f"{target}: the syncer speaks {_release(int(said)) if said.isdecimal() else repr(said)}"
            f", this end {_release(PROTOCOL_VERSION)}. Install the same version of dd-lightning at "
            "both ends."
        )
    port = values["channel_port"]
    if not port.isdecimal() or not 1 <= int(port) <= 65535:
        raise RendezvousError(
            f"{target}: {PREFIX}channel_port is {port!r}, not a port: no syncer has written it."
        )
    if not values["run_id"]:
        raise RendezvousError(f"{target}: {PREFIX}run_id is empty: no syncer has written it.")
    return int(port), values["key_fingerprint"], values["advertise"]


def receive(connection: socket.socket, length: int, deadline: float) -> bytes:
    """Read exactly `length` bytes before the monotonic `deadline`. Raises OSError."""
    data = b""
    while len(data) < length:
        connection.settimeout(max(0.001, deadline - time.monotonic()))
        piece = connection.recv(length - len(data))
        if not piece:
            raise ConnectionError("it closed the connection")
        data += piece
    return data
