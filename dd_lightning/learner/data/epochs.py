"""Builds the note that tells the user how much of the data each learner reads in an epoch."""

from __future__ import annotations

from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import Remark

NOT_DIVIDED = (
    'data is "shard", but this learner trains on data that it has not divided. Iterate over '
    "`learner.prepare(loader)` in a plain loop, and over `fabric.setup_dataloaders(loader)` under "
    'Fabric; if the script divides the data itself, use data="none".'
)


def epoch_remark(mode: str, is_divided: bool | None, config: SyncerConfig) -> Remark | None:
    """Return a note that says what an epoch is in this run, or None if none is needed.

    The note becomes a warning if data is repeated or left out against the user's wish.

    Args:
        is_divided: whether the training loader is a learner's part; None if none was seen.
    """
    slots = config.num_data_slots
    planned = config.learners
    if planned == 1 or mode == "none":
        return None
    if is_divided is None:
        return Remark(generation=0, text=NOT_DIVIDED) if mode == "shard" else None
    if not is_divided:
        text = "an epoch is one pass of each learner over all that its loader gives"
        advice = '; data="shard" divides that among the learners' if mode == "seed" else ""
        return Remark(generation=0, text=text + advice, is_note=True)
    text = f"an epoch is one pass of all learners together: each reads 1/{slots} of the data"
    if planned != slots:
        text += (
            f". With fewer than {slots} learners the rest is left out: give the syncer "
            "learners=M, and no higher algorithm.max_learners"
        )
    return Remark(generation=0, text=text, is_note=planned == slots)
