"""How often checkpoints are written, by the size of the model. It needs no torch."""

from __future__ import annotations

import math

from dd_lightning.protocol.config import AUTO, LEAST_CHECKPOINT_S, SyncerConfig

DISK_RATE = 200e6  # bytes a second, that a disk is expected to have
BYTES_A_PARAMETER = 8  # in the syncer's checkpoint: a weight and its outer momentum
USUAL_SHARE = 0.005  # of the time, spent on writing
BETWEEN_FAILURES_S = 86400.0  # the assumed mean time between failures (MTBF)


def automatic_interval_s(num_bytes: float) -> float:
    """Return the seconds between checkpoints of this size, where the user sets no interval.

    Writing takes `USUAL_SHARE` of the time on an ordinary disk. For large models that would put too
    much work at risk, so the interval is at most Young's optimum, sqrt(2 * write time * MTBF).
    """
    write_s = num_bytes / DISK_RATE
    optimum_s = math.sqrt(2 * write_s * BETWEEN_FAILURES_S)
    return max(LEAST_CHECKPOINT_S, min(write_s / USUAL_SHARE, optimum_s))


def checkpoint_interval_s(config: SyncerConfig, parameters: float) -> float:
    """Return the seconds between the checkpoints of a syncer that holds so many parameters."""
    if config.checkpoint_every_s == AUTO:
        return automatic_interval_s(BYTES_A_PARAMETER * parameters)
    return config.least_checkpoint_s
