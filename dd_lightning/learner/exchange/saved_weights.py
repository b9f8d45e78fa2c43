"""Records in a learner's checkpoint which training its weights hold.

A new process offers these weights to each syncer, which takes them if the model lacks their
tokens. A script may have restored the learner without its model, so a checksum is compared first.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from dd_lightning.learner.attachment import Attachment
from dd_lightning.protocol.messages import Saved

KEY, DIGEST = "weights", "weights_digest"  # in a learner's state


def record(syncers: Sequence[Attachment]) -> dict[str, str]:
    """Return the entries for a learner's state; none while the module has no trained weights."""
    if not syncers or not all(one.has_trained_weights for one in syncers):
        return {}
    try:
        digest = syncers[0].values.sample_digest()
        parts = []
    except (
        RuntimeError
    ):  # a learner that leaves since its GPU has failed reports that error instead
        return {}
    for one in syncers:
        held = one.core.join_state()
        link = one.link
        of_run = (one.rollbacks, link.first_join.rolled_back_to, link.sizes)
        parts.append(Saved(held.versions, held.pending, held.contents, *of_run))
    return {KEY: msgspec.json.encode(parts).decode(), DIGEST: digest}


def offer(restored: Mapping[str, Any], learner: str, syncer: int) -> Saved | None:
    """Return what a process with this state tells the syncer of that number."""
    if KEY not in restored or not restored.get("run_id") or restored["learner"] != learner:
        return None
    parts = msgspec.json.decode(restored[KEY], type=list[Saved])
    return parts[syncer] if syncer < len(parts) else None
