"""Records in a learner's checkpoint which training its weights hold.

A new process offers these weights to the syncer, which takes them if the model lacks their
tokens. A script may have restored the learner without its model, so a checksum is compared first.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from dd_lightning.learner.attachment import Attachment
from dd_lightning.protocol.messages import Saved

# Keys in a learner's state.
KEY = "weights"
DIGEST = "weights_digest"


def record(syncers: Sequence[Attachment]) -> dict[str, str]:
    """Return the entries for a learner's state; none while the module has no trained weights."""
    if not syncers or not syncers[0].has_trained_weights:
        return {}
    syncer = syncers[0]
    try:
        digest = syncer.values.sample_digest()
    except RuntimeError:  # a learner that leaves since its GPU has failed reports that instead
        return {}
    held = syncer.core.join_state()
    of_run = (syncer.rollbacks, syncer.link.first_join.rolled_back_to, syncer.link.sizes)
    saved = Saved(held.versions, held.pending, held.contents, *of_run)
    return {KEY: msgspec.json.encode([saved]).decode(), DIGEST: digest}


def offer(restored: Mapping[str, Any], learner: str) -> Saved | None:
    """Return what a process with this state tells the syncer."""
    if KEY not in restored or not restored.get("run_id") or restored["learner"] != learner:
        return None
    (saved,) = msgspec.json.decode(restored[KEY], type=list[Saved])
    return saved
