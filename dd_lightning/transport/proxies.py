"""Connections through the HTTP (CONNECT) or SOCKS5 proxy that `DD_PROXY` names.

The proxy resolves the syncer's name. With keys it sees only encrypted messages.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import http.client
import os
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from urllib.parse import unquote, urlsplit

import socks

from dd_lightning.errors import DENIED, SettingError
from dd_lightning.transport.addresses import Address
from dd_lightning.transport.relay import Relay, limit_buffers

DEFAULT_PORTS = {"http": 80, "socks5": 1080, "socks5h": 1080}
USUAL_VARIABLES = ("https_proxy", "all_proxy", "http_proxy")
LOGIN = "Give DD_PROXY a valid USER:PASSWORD@ before its host, and start again"
HTTP_ADVICE = {403: ". Many proxies allow only port 443", 401: f". {LOGIN}", 407: f". {LOGIN}"}
SOCKS_NOT_ALLOWED = "0x02"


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
    user: str = field(default="", repr=False)
    password: str = field(default="", repr=False)

    def __str__(self) -> str:
        return str(self.address).replace("tcp", self.scheme, 1)

    def connect(self, target: Address, timeout_s: float) -> socket.socket:
        """Open a connection to `target` through the proxy. Raises ProxyError."""
        if self in _refused_logins:
            raise ProxyRefused(_refused_logins[self])
        dial = self._through_http if self.scheme == "http" else self._through_socks
        try:
            return dial(target, timeout_s)
        except OSError as error:
            what = f"{target}: the proxy {self} (DD_PROXY) does not connect"
            if isinstance(error, TimeoutError):
                raise ProxyTimeout(f"{what}: no answer within {timeout_s:g} s.") from None
            said = f"{what}: {error.strerror or error}."
            if not isinstance(error, ProxyRefused):
                raise ProxyError(said) from None
            if self.user and LOGIN in said:
                _refused_logins[self] = said
            raise ProxyRefused(said) from None

    def _through_http(self, target: Address, timeout_s: float) -> socket.socket:
        authority = str(target).removeprefix("tcp://")
        headers = {"Host": authority}
        if self.user:
            login = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
            headers["Proxy-Authorization"] = f"Basic {login}"
        with contextlib.ExitStack() as close:
            connection = http.client.HTTPConnection(self.address.host, self.address.port, timeout_s)
            close.callback(connection.close)
            connection.set_tunnel(authority.rpartition(":")[0], target.port, headers)
            try:
                connection.connect()
            except OSError as error:  # it has the status only as text
                status = re.search(r"Tunnel connection failed: ((\d+)[ -~]{0,80})", str(error))
                if status is None:
                    raise
                kind = ProxyRefused if int(status[2]) in DENIED else ConnectionError
                raise kind(f"{status[1]}{HTTP_ADVICE.get(int(status[2]), '')}") from None
            except http.client.HTTPException:
                raise ConnectionError("its answer is not HTTP") from None
            close.pop_all()
            return connection.sock

    def _through_socks(self, target: Address, timeout_s: float) -> socket.socket:
        try:
            return socks.create_connection(
                (target.host, target.port),
                timeout_s,
                proxy_type=socks.SOCKS5,
                proxy_addr=self.address.host,
                proxy_port=self.address.port,
                proxy_username=self.user,
                proxy_password=self.password,
            )
        except socks.ProxyError as wrapped:
            error = wrapped.socket_err or wrapped
            if isinstance(error, socks.SOCKS5AuthError):
                raise ProxyRefused(f"it refuses the login. {LOGIN}") from None
            if str(error).startswith(SOCKS_NOT_ALLOWED):
                raise ProxyRefused("not allowed by its rules") from None
            raise error from None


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
            login = (unquote(part or "", errors="strict") for part in (url.username, url.password))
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
