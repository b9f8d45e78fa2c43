"""The guard around all code that only looks at a user's batch, loader or model."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

log = logging.getLogger(__name__)

_failed: set[str] = set()  # the subjects that the log has named


def guarded[T](subject: str, default: T, look: Callable[..., T], *arguments: Any) -> T:
    """Return `look(*arguments)`. If that raises, log it once for the subject and return `default`.

    `look` must make no collective call, since it may fail on one rank only.
    """
    try:
        return look(*arguments)
    except Exception as error:
        if subject not in _failed:
            _failed.add(subject)
            log.warning("%s could not be checked, and training goes on: %.200r", subject, error)
        return default
