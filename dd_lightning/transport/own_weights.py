"""Saves the first download of a learner that has built the same weights as the run's first one.

`protocol/delivery/first_download.py` decides that. The syncer then sends only the fragment's
header. The learner puts its own values in place of the bytes, and the header's checksum shows that
they are the same.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace
from torch import Tensor

from dd_lightning.protocol.messages import Fragment
from dd_lightning.transport.payload import Encoded, encode_values


def without_bytes(message: Fragment) -> tuple[Fragment, Encoded]:
    """Return what the syncer sends to a learner that holds the message's values."""
    payload = replace(message.payload, num_bytes=0)
    return replace(message, payload=payload), Encoded(payload, memoryview(b""))


def with_own_bytes(
    message: Fragment, data: memoryview | None, own: Mapping[str, Tensor] | None
) -> tuple[Fragment, memoryview | None]:
    """Return the message and its bytes, encoding the learner's `own` weights if no bytes came.

    The syncer sends only a header for first weights that the learner already holds. Any other
    message is returned unchanged.
    """
    if own is None or message.payload.num_bytes or message.since is not None:
        return message, data
    data = encode_values(own).data
    return replace(message, payload=replace(message.payload, num_bytes=data.nbytes)), data
