"""Migrates the position of streamed data, which a learner's checkpoint holds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

SHUFFLE_BYTES = 2**27  # what readers had before that was a setting


def migrate_position(
    stored: Mapping[str, Any], sources: Mapping[str, tuple[str, float]]
) -> dict[str, Any]:
    """Return a position with all of today's keys. A `batch_size` of None is not known.

    That of another datamodule belongs to no stream, so it is not used.

    Args:
        sources: the identity and the weight of today's sources, by the hash of both. Up to 0.9.0
            a position listed these hashes, and its readers' places in the same order.
    """
    absent: dict[str, Any] = {"batches": 0, "batch_size": None, "stream": {}, "workers": []}
    readers = {"shuffle_bytes": SHUFFLE_BYTES, **stored.get("readers", {})}
    position = {**absent, **stored, "readers": readers}
    if "files" not in position["stream"]:
        return position
    stream = dict(position["stream"])
    listed = [sources.get(name) for name in stream.pop("files")]
    known = [source for source in listed if source is not None]
    if len(known) < len(listed):  # it is of other files, or nobody can tell
        return position | {"stream": {}, "ranks": []}
    position["stream"] = stream

    def by_source(places: list[dict[str, Any]]) -> dict[str, Any]:
        pairs = zip(known, places, strict=False)
        return {
            name: place | {"origin": 0, "weight": weight, "pieces": 1}
            for (name, weight), place in pairs
        }

    position["ranks"] = [
        {reader: state | {"feeds": by_source(state["feeds"])} for reader, state in states.items()}
        for states in position["ranks"]
    ]
    return position
