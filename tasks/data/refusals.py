"""Tells denied access to remote storage from an outage, and suggests a remedy."""

from __future__ import annotations

from collections.abc import Iterator

from dd_lightning.errors import DENIED

from . import web

# Errors of botocore, google-auth, Azure, paramiko and ftplib, by name: they need not be installed.
NO_LOGIN = (
    "NoCredentialsError",
    "PartialCredentialsError",
    "ProfileNotFound",
    "UnauthorizedSSOTokenError",
    "DefaultCredentialsError",
    "ClientAuthenticationError",
    "AuthenticationException",
    "error_perm",
)
_GOOGLE = "set GOOGLE_APPLICATION_CREDENTIALS, or FSSPEC_GCS_TOKEN=anon for a public bucket"
REMEDIES = {
    "hf": "check its name, accept its terms on the hub, and set HF_TOKEN or run `hf auth login`",
    "s3": "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or FSSPEC_S3_ANON=true for a public "
    "bucket",
    "gs": _GOOGLE,
    "gcs": _GOOGLE,
}


def remedy(url: str, error: BaseException) -> str | None:
    """Return advice if `error` says that access to `url` is denied, and None otherwise."""
    if any(type(cause).__name__ == "OfflineModeIsEnabled" for cause in _causes(error)):
        return "unset HF_HUB_OFFLINE, or download the files and name their folder"
    if any(map(web.is_refused_by_proxy, _causes(error))):
        return "the proxy refuses: check the login in https_proxy or http_proxy"
    if not any(map(_is_denial, _causes(error))):
        return None
    if web.is_http(url):
        return "give a login or a fresh signature in the URL, or headers in fsspec's configuration"
    return REMEDIES.get(url.partition("://")[0], "give a login in fsspec's configuration")


def is_outage(error: BaseException) -> bool:
    """Return whether a library has failed because its server is away or overloaded."""
    if any(map(web.is_refused_by_proxy, _causes(error))):
        return False
    kinds = {kind.__name__ for cause in _causes(error) for kind in type(cause).__mro__}
    if kinds & {"ConnectionError", "TimeoutError", "TransportError"}:  # the last is httpx's
        return "OfflineModeIsEnabled" not in kinds
    return is_busy(error)


def is_busy(error: BaseException) -> bool:
    """Return whether a server has answered that it cannot serve us now, as with a 429 or a 503."""
    return any(_status(cause) in (*web.PASSING, 500, 502, 503, 504) for cause in _causes(error))


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(8):  # a chain may be a ring
        if error is not None:
            yield error
            error = error.__cause__


def _is_denial(error: BaseException) -> bool:
    has_no_login = isinstance(error, PermissionError) or type(error).__name__ in NO_LOGIN
    return has_no_login or _status(error) in DENIED


def _status(error: BaseException) -> object:
    answer = getattr(error, "response", error)
    statuses = (getattr(answer, name, None) for name in ("status_code", "status", "code"))
    return next(filter(None, statuses), None)
