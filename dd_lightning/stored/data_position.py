"""Migrates the position of streamed data, which a learner's checkpoint holds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

SHUFFLE_BYTES = 2**27  # what readers had before that was a setting


def migrate_position(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a position with all of today's keys. A `batch_size` of None is not known.

    That of another datamodule belongs to no stream, so it is not used.
    """
    absent: dict[str, Any] = {"batches": 0, "batch_size": None, "stream": {}, "workers": []}
    readers = {"shuffle_bytes": SHUFFLE_BYTES, **stored.get("readers", {})}
    return {**absent, **stored, "readers": readers}
