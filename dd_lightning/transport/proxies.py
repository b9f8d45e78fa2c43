"""Connections through the HTTP (CONNECT) or SOCKS5 proxy that `DD_PROXY` names.

The proxy resolves the syncer's name. With keys it sees only encrypted messages.

The handshakes are our own, because python-socks 3.2 fails on a SOCKS password that is not ASCII,
bounds each read but not the whole handshake, and takes a single read for an HTTP proxy's answer.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ipaddress
import os
import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes, urlsplit

from dd_lightning.errors import DENIED, SettingError
from dd_lightning.transport.addresses import Address
from dd_lightning.transport.relay import Relay, limit_buffers

DEFAULT_PORTS = {"http": 80, "socks5": 1080, "socks5h": 1080}
USUAL_VARIABLES = ("https_proxy", "all_proxy", "http_proxy")
MOST_HEADER_BYTES = 16 << 10
LOGIN = "Give DD_PROXY a valid USER:PASSWORD@ before its host, and start again"
HTTP_ADVICE = {
    "403": ". Many proxies allow only port 443",
    "401": f". {LOGIN}",
    "407": f". {LOGIN}",
}
# RFC 1928, and RFC 1929 for passwords
SOCKS5 = 5
NO_LOGIN = 0
PASSWORD = 2
CONNECT = 1
IPV4 = 1
NAME = 3
IPV6 = 4
NOT_ALLOWED = 2
SOCKS_ERRORS = {
    3: "network unreachable",
    4: "host unreachable",
    5: "connection refused",
    6: "timed out",
}


class ProxyError(ConnectionError):
    """The proxy cannot be reached, or does not connect to the syncer."""


class ProxyTimeout(ProxyError, TimeoutError):
    """The proxy has not answered in time."""


class ProxyRefused(ProxyError, PermissionError):
    """The proxy refuses the login or the destination, which waiting does not change."""


# A refused password is never sent again by this process: the message for each such proxy.
_refused_logins: dict[Proxy, str] = {}


@dataclass(frozen=True, slots=True)
class Proxy:
    """A proxy's address and login. It prints without the login."""

    scheme: str
    address: Address
    user: bytes = field(default=b"", repr=False)
    password: bytes = field(default=b"", repr=False)

    def __str__(self) -> str:
        return str(self.address).replace("tcp", self.scheme, 1)

    def connect(self, target: Address, timeout_s: float) -> socket.socket:
        """Open a connection to `target` through the proxy. Raises ProxyError."""
        if self in _refused_logins:
            raise ProxyRefused(_refused_logins[self])
        deadline = time.monotonic() + timeout_s
        failure = "cannot be reached"
        try:
            with contextlib.ExitStack() as close:
                where = (self.address.host, self.address.port)
                connection = close.enter_context(socket.create_connection(where, timeout_s))
                failure = "does not connect"
                ask = self._ask_http if self.scheme == "http" else self._ask_socks
                ask(connection, target, deadline)
                close.pop_all()
                return connection
        except OSError as error:
            what = f"{target}: the proxy {self} (DD_PROXY) {failure}"
            if isinstance(error, TimeoutError):
                raise ProxyTimeout(f"{what}: no answer within {timeout_s:g} s.") from None
            said = f"{what}: {error.strerror or error}."
            if not isinstance(error, ProxyRefused):
                raise ProxyError(said) from None
            if self.user and LOGIN in said:
                _refused_logins[self] = said
            raise ProxyRefused(said) from None

    def _ask_http(self, connection: socket.socket, target: Address, deadline: float) -> None:
        authority = str(target).removeprefix("tcp://")
        lines = [f"CONNECT {authority} HTTP/1.1", f"Host: {authority}"]
        if self.user:
            login = base64.b64encode(self.user + b":" + self.password).decode()
            lines.append(f"Proxy-Authorization: Basic {login}")
        connection.sendall("\r\n".join([*lines, "", ""]).encode())
        header = b""  # read byte by byte: what follows it is the syncer's
        while not header.endswith((b"\n\r\n", b"\n\n")) and len(header) < MOST_HEADER_BYTES:
            header += receive(connection, 1, deadline)
        status = re.match(r"HTTP/\S+ (\d{3})([ -~]{0,80})", header.decode("latin-1"))
        if status is None:
            raise ConnectionError("its answer is not HTTP")
        code, reason = status.groups()
        if not code.startswith("2"):
            kind = ProxyRefused if int(code) in DENIED else ConnectionError
            raise kind(f"{code}{reason}{HTTP_ADVICE.get(code, '')}")

    def _ask_socks(self, connection: socket.socket, target: Address, deadline: float) -> None:
        def ask(request: bytes, length: int) -> bytes:
            connection.sendall(request)
            return receive(connection, length, deadline)

        methods = bytes([NO_LOGIN, PASSWORD] if self.user else [NO_LOGIN])
        version, method = ask(bytes([SOCKS5]) + _counted(methods), 2)
        if version != SOCKS5:
            raise ConnectionError("its answer is not SOCKS5")
        login = b"\1" + _counted(self.user) + _counted(self.password)
        is_password_wrong = method == PASSWORD and method in methods and ask(login, 2)[1] != 0
        if method not in methods or is_password_wrong:
            raise ProxyRefused(f"it refuses the login. {LOGIN}")
        _, error, _, kind = ask(bytes([SOCKS5, CONNECT, 0]) + _socks_address(target), 4)
        if error == NOT_ALLOWED:
            raise ProxyRefused("not allowed by its rules")
        if error:
            raise ConnectionError(SOCKS_ERRORS.get(error, f"SOCKS error {error}"))
        length = {IPV4: 4, IPV6: 16}.get(kind) or receive(connection, 1, deadline)[0]
        receive(connection, length + 2, deadline)  # the proxy's own address and port


def _counted(data: bytes) -> bytes:
    if len(data) > 255:
        raise ConnectionError("SOCKS5 takes names and passwords of at most 255 bytes")
    return bytes([len(data)]) + data


def _socks_address(target: Address) -> bytes:
    port = target.port.to_bytes(2)
    try:
        ip = ipaddress.ip_address(target.host)
    except ValueError:
        return bytes([NAME]) + _counted(target.host.encode("idna")) + port
    return bytes([IPV4 if ip.version == 4 else IPV6]) + ip.packed + port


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


def configured_proxy() -> Proxy | None:
    """Return the proxy of `DD_PROXY`, if that is set. Raises SettingError."""
    text = os.environ.get("DD_PROXY", "").strip()
    if not text:
        return None
    with contextlib.suppress(ValueError):
        url = urlsplit(text if "://" in text else f"http://{text}")
        has_more = url.path.strip("/") or url.query or url.fragment
        if url.scheme in DEFAULT_PORTS and url.hostname and not has_more:
            address = Address(url.hostname, url.port or DEFAULT_PORTS[url.scheme])
            login = (unquote_to_bytes(part or "") for part in (url.username, url.password))
            return Proxy(url.scheme, address, *login)
    shown = re.sub(r"^(\w+://)?.*@", r"\1***@", text)
    raise SettingError(
        f"DD_PROXY is {shown!r}; allowed: http://HOST:PORT or socks5://HOST:PORT. A login goes "
        "before the host, percent-encoded, as USER:PASSWORD@."
    )


def proxy_hint() -> str:
    """Return advice for a failed direct dial if the environment names a proxy, or else ""."""
    for name in (*USUAL_VARIABLES, *map(str.upper, USUAL_VARIABLES)):
        if os.environ.get(name):
            return f" {name} is set, but not used: to dial through it, set DD_PROXY=${name}."
    return ""


class Tunnels:
    """`count` connections through a proxy, for ZeroMQ to dial at local addresses.

    Raises:
        ProxyError: one of them was not made within `timeout_s`.
    """

    def __init__(self, proxy: Proxy, target: Address, count: int, timeout_s: float) -> None:
        with ThreadPoolExecutor(count, "proxy") as pool:
            dials = [pool.submit(proxy.connect, target, timeout_s)]
            if proxy.user:
                dials[0].result()  # a password that has expired is sent only once
            dials += [pool.submit(proxy.connect, target, timeout_s) for _ in range(count - 1)]
        with contextlib.ExitStack() as close:
            made = (dial.result() for dial in dials if not dial.exception())
            self._unused = [close.enter_context(connection) for connection in made]
            for dial in dials:
                dial.result()  # raises the first failure, now that the others would be closed
            self._relay = Relay("proxy")
            self._sockets = close.pop_all()

    def take(self) -> tuple[Address, int]:
        """Return the next tunnel's local address, and the descriptor of its socket to the proxy.

        The address can be dialled once.
        """
        remote = self._unused.pop()
        listener = self._sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.setblocking(False)
        limit_buffers(listener)
        entrance = Address(*listener.getsockname())
        self._relay.start(self._carry(listener, remote))
        return entrance, remote.fileno()

    async def _carry(self, listener: socket.socket, remote: socket.socket) -> None:
        with listener:
            local, _ = await asyncio.get_running_loop().sock_accept(listener)
        with local:
            await self._relay.join(local, remote)

    def close(self, linger_s: float) -> None:
        """Close all tunnels, waiting at most `linger_s` for the bytes that they hold."""
        self._relay.close(linger_s)
        self._sockets.close()
