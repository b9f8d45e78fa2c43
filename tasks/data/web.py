"""HTTP requests and range downloads for remote data, each tried once. `fetch.py` retries them.

They use urllib, which follows `http_proxy`, bounds every wait for a byte but not a whole download,
tells one status from another, and works in a forked loader process. fsspec's client does none of
these.
"""

from __future__ import annotations

import base64
import html
import re
import ssl
import urllib.error
import urllib.request
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from http.client import HTTPResponse
from typing import Any
from urllib.parse import quote, unquote, urljoin, urlsplit

import fsspec

from dd_lightning.errors import DENIED
from dd_lightning.settings.masking import bare_url, mask

PASSING = (408, 425, 429)  # statuses below 500 after which another try may succeed
READ_THROUGH_BYTES = 2**20  # a shorter jump forward is cheaper than another request
_LINK = re.compile(r"""<a\s[^>]*?href=["']([^"'#?]+)["']""", re.IGNORECASE)
_URL_CHARACTERS = "%/:?=&;@+$,!~*'()[]"


class Refused(Exception):
    """An HTTP request has failed in a way that a retry would not change."""


class Unavailable(Exception):
    """The server is overloaded or away, and may have said for how long."""

    def __init__(self, status: str, retry_after_s: float) -> None:
        super().__init__(status)
        self.retry_after_s = retry_after_s


class _Redirects(urllib.request.HTTPRedirectHandler):
    """Forwards authentication headers on a redirect only if it stays on the same server."""

    def redirect_request(self, req: urllib.request.Request, *args: Any, **kwargs: Any) -> Any:
        moved = super().redirect_request(req, *args, **kwargs)
        if moved is not None and urlsplit(moved.full_url)[:2] == urlsplit(req.full_url)[:2]:
            moved.unredirected_hdrs.update(req.unredirected_hdrs)
        return moved


def is_http(url: str) -> bool:
    return url.startswith(("http://", "https://"))


def shown(url: str) -> str:
    """Return `url` for logs: without its password and its query, which may be a signature."""
    return bare_url(url).partition("?")[0] if is_http(url) else str(mask(url))


def request(
    url: str,
    timeout_s: float,
    method: str = "GET",
    start: int | None = None,
    end: int | None = None,
    headers: Mapping[str, str] | None = None,
) -> Any:
    """Return an open response, for the bytes from `start` to `end` if the server supports ranges.

    `headers` may carry a token. They default to fsspec's configured headers for the protocol.

    Raises:
        FileNotFoundError, PermissionError, Refused: the failure is permanent.
        Unavailable, OSError: another try may succeed.
    """
    parts = urlsplit(url)
    login, _, host = parts.netloc.rpartition("@")
    path, query = (quote(part, safe=_URL_CHARACTERS) for part in (parts.path, parts.query))
    bare = parts._replace(netloc=host, path=path, query=query).geturl()
    http_request = urllib.request.Request(
        bare, method=method, headers={"User-Agent": "dd-lightning"}
    )
    secret_headers = dict(headers or fsspec.config.conf.get(parts.scheme, {}).get("headers", {}))
    if login:
        secret_headers["Authorization"] = (
            f"Basic {base64.b64encode(unquote(login).encode()).decode()}"
        )
    for name, value in secret_headers.items():
        http_request.add_unredirected_header(name, value)
    if start is not None:
        http_request.add_header("Range", f"bytes={start}-{'' if end is None else end - 1}")
    try:  # a new opener each time: it reads the proxies from the environment
        return urllib.request.build_opener(_Redirects).open(http_request, timeout=timeout_s)
    except urllib.error.HTTPError as error:
        if error.code == 416:  # `start` is the end of the file
            return error
        with error:
            raise _failure(error) from None
    except urllib.error.URLError as error:
        if isinstance(error.reason, ssl.SSLCertVerificationError):
            raise Refused(str(error.reason)) from None
        if is_refused_by_proxy(error.reason):
            raise PermissionError(str(error.reason)) from None
        raise ConnectionError(str(error.reason)) from None


def is_refused_by_proxy(error: object) -> bool:
    """Return whether a proxy has refused a connection.

    urllib and httpx give its status only as text.
    """
    message = f"{type(error).__name__}: {error}"
    status = re.search(r"(?:Tunnel connection failed|ProxyError): (\d{3})|HTTP (407)", message)
    return status is not None and int(status[1] or status[2]) in DENIED


def info(url: str, timeout_s: float) -> dict[str, Any]:
    """Return a file's `size` (None if unknown), `ETag` and the like. Raises as `request` does."""
    try:
        response = request(url, timeout_s, "HEAD")
    except (PermissionError, Refused) as error:  # a signed URL is for GET alone
        if is_refused_by_proxy(error) or (str(error).startswith("HTTP 401") and "?" not in url):
            raise
        response = request(url, timeout_s)
    with response:
        version_headers = {
            name: response.headers[name] for name in ("ETag", "Content-MD5", "Last-Modified")
        }
        return {**version_headers, "size": _size(response)}


def links(folder: str, timeout_s: float) -> list[str]:
    """Return the URLs that a server's index page lists in `folder`. Folders end in a slash."""
    with request(folder, timeout_s) as response:
        is_page = response.headers.get_content_type() == "text/html"
        page = response.read().decode(errors="replace") if is_page else ""
    urls = {urljoin(folder, html.unescape(link)) for link in _LINK.findall(page)}
    return sorted(url for url in urls if url.startswith(folder) and url != folder)


class Download:
    """Reads a file over HTTP from any position. Consecutive reads reuse one response."""

    def __init__(
        self, url: str, timeout_s: float, headers: Mapping[str, str] | None = None
    ) -> None:
        self._url = url
        self._timeout_s = timeout_s
        self._headers = headers
        self._response: HTTPResponse | None = None
        self._position = 0  # of the response
        self._end: int | None = None  # of the response, if it is a range
        self._size: int | None = None
        self._version: tuple[int | None, str | None] | None = None  # size and ETag
        self._ranges: bool | None = None

    @property
    def size(self) -> int | None:
        """The file's size, if a response has told it."""
        return self._size

    def has_ranges(self) -> bool:
        """Return whether the server sends parts of the file. Raises as `request`."""
        if self._ranges is None:
            self._open(0, 1)
        return bool(self._ranges)

    def read(self, position: int, count: int, end: int | None = None) -> bytes:
        """Read at most `count` bytes, and none only at the file's end. Raises as `request` does.

        Args:
            end: the end of the range that is asked for, if a request is needed.
        """
        if self._size is not None and position >= self._size:
            return b""
        try:
            if self._reaches(position):
                # A server drops a response that lay idle. That is no outage: ask again at once.
                with suppress(ConnectionError) if self._ranges else nullcontext():
                    return self._read_on(position, count)
            self._open(position, end)
            return self._read_on(position, count)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End the response; the next `read` asks again."""
        if self._response is not None:
            self._response.close()
            self._response = None

    def _reaches(self, position: int) -> bool:
        """Return whether the open response is the cheapest way to `position`."""
        ahead = position - self._position
        is_outside_response = ahead < 0 or (self._end and position >= self._end)
        if self._response is None or is_outside_response:
            return False
        return not self._ranges or ahead <= READ_THROUGH_BYTES

    def _read_on(self, position: int, count: int) -> bytes:
        while self._position < position:
            if not self._next(min(position - self._position, READ_THROUGH_BYTES)):
                return b""
        return self._next(count)

    def _open(self, position: int, end: int | None) -> None:
        self.close()
        response = request(self._url, self._timeout_s, "GET", position, end, self._headers)
        self._response = response
        self._ranges = response.status != 200  # With 200, the server sends the whole file.
        self._position, self._end = (position, end) if self._ranges else (0, None)
        if response.status == 416:  # "Range Not Satisfiable": `position` is the end of the file.
            self._size = position
            return
        version = (_size(response), response.headers["ETag"])
        if self._version not in (None, version):
            raise Refused("it was changed on the server while it was read")
        self._size = version[0]
        self._version = version

    def _next(self, count: int) -> bytes:
        assert self._response is not None
        if self._position == self._size:
            return b""
        content = self._response.read1(count)
        if not content and self._size is not None:
            raise ConnectionError(f"broken off after {self._position} of {self._size} bytes")
        self._position += len(content)
        return content


def _size(response: HTTPResponse) -> int | None:
    header = response.headers["Content-Range" if response.status == 206 else "Content-Length"]
    total = (header or "").rpartition("/")[2]
    return int(total) if total.isdecimal() else None


def _failure(error: urllib.error.HTTPError) -> Exception:
    status = f"HTTP {error.code} {error.reason}"
    if error.code in PASSING or (error.code >= 500 and error.code != 501):
        retry_after = error.headers["Retry-After"] or ""
        return Unavailable(status, float(retry_after) if retry_after.isdecimal() else 0.0)
    if error.code in (404, 410):
        return FileNotFoundError(status)
    return PermissionError(status) if error.code in DENIED else Refused(status)
