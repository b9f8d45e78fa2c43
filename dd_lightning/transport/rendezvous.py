"""How a learner that knows one address finds the syncer's channel: a store that anybody may read.

It speaks as torch's TCPStore does, as far as reading needs it, so torch's own client reads it too.
Torch's server has no authentication and keeps whatever a stranger sends, without bound; ours cannot
be written to. Torch's client waits past its timeout for a server that stays silent, believes any
length, and prints a stack trace for each attempt that fails; ours makes one bounded attempt, and
checks everything as if a stranger had written it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import struct
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass

from dd_lightning.protocol import PROTOCOL_VERSION
from dd_lightning.transport.addresses import (
    Address,
    family_of,
    parse_address,
    require_loopback,
    unmapped,
)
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
LAST_OF_FIRST_RELEASE = 10  # the protocols of 0.1.0, whose clients do not say theirs
_GET_KEYS = b"".join(bytes([GET]) + key for key in _KEYS)

# The syncer's side
MOST_CONNECTIONS = 1000
LONGEST_S = 10.0  # that a connection stays open; learners ask once and leave
MOST_UNREAD_BYTES = 1024  # of a connection
MOST_KEYS, LONGEST_KEY = 16, 256  # of one question
STOP_S = 5.0
TELL_EVERY_S = 60.0  # of clients of another protocol, who may try every second

# The learner's side
MAX_ANSWER_BYTES = 64 << 10  # of one value
MAX_VALUE_CHARS = 256


def _release(protocol: int | None) -> str:
    """For messages. None: of a client that has not said it."""
    if protocol is None:
        return "an earlier protocol (dd-lightning 0.1.0)"
    if protocol == PROTOCOL_VERSION:
        return f"protocol {protocol} (dd-lightning {__version__})"
    release = "dd-lightning 0.1.0" if protocol <= LAST_OF_FIRST_RELEASE else "another release"
    return f"protocol {protocol} ({release})"


def rendezvous_values(
    run_id: str, channel_port: int, key_fingerprint: str = "", advertise: str = ""
) -> dict[str, str]:
    """What a syncer's store holds."""
    values = (str(PROTOCOL_VERSION), run_id, str(channel_port), key_fingerprint, advertise)
    return {PREFIX + key: value for key, value in zip(KEYS, values, strict=True)}


@dataclass(slots=True)
class _Client:
    host: str
    protocol: int | None = None


class StoreServer:
    """Serves `values` at `listen` until `close`, in a thread. Port 0: any free one, known at once
    as `address`.

    Raises OSError if the port is taken, ValueError if others could reach it without `insecure`.
    """

    def __init__(self, listen: str, values: Mapping[str, str], insecure: bool = False) -> None:
        address = parse_address(listen)
        host, port = address.host, address.port
        require_loopback(host, insecure)
        takes_both = host == "::" and socket.has_dualstack_ipv6()
        try:
            self._listener = socket.create_server(
                (host, port), family=family_of(host), backlog=128, dualstack_ipv6=takes_both
            )
        except OSError as error:
            raise OSError(
                f"The syncer cannot listen on {address}: {error.strerror or error}. Stop what uses "
                f"port {port}, give another one, or {Address(host, 0)} for any free port."
            ) from None
        self.address = str(Address(host, self._listener.getsockname()[1]))
        self._values = {f"/{key}".encode(): value.encode() for key, value in values.items()}
        self._tell_s = 0.0  # not before
        self._open: set[asyncio.StreamWriter] = set()
        self._loop, self._closing = asyncio.new_event_loop(), asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="store", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Frees the address."""
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join(STOP_S)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._listen())

    async def _listen(self) -> None:
        options = {"sock": self._listener, "limit": MOST_UNREAD_BYTES}
        server = await asyncio.start_server(self._serve, **options)
        await self._closing.wait()
        server.close()
        for connection in self._open:
            connection.close()

    def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._open.add(writer)
        talk = asyncio.create_task(self._talk(reader, writer))
        talk.add_done_callback(lambda _: (writer.close(), self._open.discard(writer)))

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """One connection; it ends with the first question that a reader would not ask."""
        client = _Client(unmapped((writer.get_extra_info("peername") or ("unknown",))[0]))
        with contextlib.suppress(ConnectionError, TimeoutError, asyncio.IncompleteReadError):
            async with asyncio.timeout(LONGEST_S):
                while len(self._open) <= MOST_CONNECTIONS:
                    answer = await self._answer(reader, client)
                    if answer is None:
                        return
                    writer.write(answer)
                    await writer.drain()

    async def _answer(self, reader: asyncio.StreamReader, client: _Client) -> bytes | None:
        """To the next question; None closes the connection."""
        (kind,) = await reader.readexactly(1)
        if kind == VALIDATE:
            return b"" if await reader.readexactly(4) == struct.pack("=I", MAGIC) else None
        if kind == PING:
            echo = await reader.readexactly(_SAID.size)
            mark, protocol = _SAID.unpack(echo)
            client.protocol = protocol if mark == _MARK else None
            return echo
        if kind == WAIT:
            (count,) = struct.unpack("=Q", await reader.readexactly(8))
            keys = [await _key(reader) for _ in range(min(count, MOST_KEYS))]
            return b"\0" if all(key in self._values for key in keys) else None
        if kind == GET:
            value = self._values.get(key := await _key(reader))
            if key == f"/{PREFIX}protocol".encode():
                self._tell_of(client)
            return None if value is None else struct.pack("=Q", len(value)) + value
        return None

    def _tell_of(self, client: _Client) -> None:
        """One of another protocol will never dial the channel, so only the store can say so."""
        if client.protocol != PROTOCOL_VERSION and time.monotonic() >= self._tell_s:
            self._tell_s = time.monotonic() + TELL_EVERY_S
            log.warning(
                "a learner or operator at %s cannot join: it speaks %s, this syncer %s. Install "
                "the same version of dd-lightning at both ends.",
                client.host, _release(client.protocol), _release(PROTOCOL_VERSION),
            )  # fmt: skip


async def _key(reader: asyncio.StreamReader) -> bytes:
    (length,) = struct.unpack("=Q", await reader.readexactly(8))
    return await reader.readexactly(min(length, LONGEST_KEY))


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


def lookup(address: str, timeout_s: float) -> Rendezvous:
    """One attempt to read the store at `address`, within `timeout_s` seconds.

    Raises ValueError for an address that cannot be read, RendezvousError if it is closed or holds
    nonsense (ProtocolMismatch: another version), RendezvousTimeout if it did not answer.
    """
    target = parse_address(address)
    deadline = time.monotonic() + timeout_s
    try:
        remote = socket.create_connection((target.host, target.port), timeout_s)
    except TimeoutError:
        raise RendezvousTimeout(f"{target}: no connection within {timeout_s:g} s.") from None
    except OSError as error:
        cause = error.strerror or error
        raise RendezvousError(f"{target}: {cause}. Is the syncer running there?") from None
    with remote:
        try:
            said = _SAID.pack(_MARK, PROTOCOL_VERSION)
            remote.sendall(struct.pack("=BIB", VALIDATE, MAGIC, PING) + said + _WAIT_FOR_KEYS)
            _receive(remote, len(said) + 1, deadline)
            remote.sendall(_GET_KEYS)
            values = {key: _answer(remote, deadline) for key in KEYS}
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
    return _checked(target, values, remote.family)


def _answer(remote: socket.socket, deadline: float) -> bytes:
    """The next value: a length and so many bytes. Raises ValueError for one that is too long."""
    (length,) = struct.unpack("=Q", _receive(remote, 8, deadline))
    if length > MAX_ANSWER_BYTES:
        raise ValueError
    return _receive(remote, length, deadline)


def _receive(remote: socket.socket, length: int, deadline: float) -> bytes:
    data = b""
    while len(data) < length:
        remote.settimeout(max(0.001, deadline - time.monotonic()))
        piece = remote.recv(length - len(data))
        if not piece:
            raise ConnectionError
        data += piece
    return data


def _checked(target: Address, raw: dict[str, bytes], family: socket.AddressFamily) -> Rendezvous:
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
    host = values["advertise"] or target.host
    if host != target.host:  # else the channel is dialled as the store was reached
        family = family_of(host)
    return Rendezvous(host, int(port), values["key_fingerprint"], family == socket.AF_INET6)
