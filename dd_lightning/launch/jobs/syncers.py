"""The syncers of a launched run: their folders, command lines and ports.

The first one keeps its files in the run's folder, as a single syncer does, and decides all.
Number K of N has the folder `shard-K-of-N` there.
"""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from dd_lightning.experiment.run_files import KEYS
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.protocol.saving.checkpoint_interval import DISK_RATE
from dd_lightning.syncer.folder import SYNCER_CONFIG, list_checkpoints
from dd_lightning.transport.addresses import PORTS_A_SYNCER, parts_in, with_later_port
from dd_lightning.transport.keys import ALLOWED_FILE, SYNCER_FILE

LAST_WRITES = 4  # a checkpoint that is under way and the last one, and both to the mirror


def saving_s(run: Path) -> float:
    """Return how long a syncer on another machine may take to save at its end."""
    sizes = [0]
    for file in list_checkpoints(run / "syncer"):
        with contextlib.suppress(FileNotFoundError):
            sizes.append(file.stat().st_size)
    return LAST_WRITES * max(sizes) * parts_in(run) / DISK_RATE


def syncer_arguments(
    settings: Settings, run: Path, index: int, resume: bool, address: str = ""
) -> list[str]:
    """Return the arguments of `dd-lightning syncer` for one of the run's syncers.

    Args:
        address: where it listens; "": as `launcher.listen` says.
    """
    launcher = settings.launcher
    count = settings.experiment.syncers
    listen = address or with_later_port(launcher.listen, PORTS_A_SYNCER * index)
    words = ["--listen", listen, "--run-dir", str(run), "--config", str(run / SYNCER_CONFIG)]
    if count > 1:
        words += ["--shard", f"{index}/{count}"]
    if (keys := run / KEYS / SYNCER_FILE).exists():
        words += ["--key", str(keys), "--allow", str(run / KEYS / ALLOWED_FILE)]
    if launcher.metrics is not None:
        words += [f"--metrics={with_later_port(launcher.metrics, index)}"]
    if index:  # all else is the first syncer's business
        return words
    if resume:
        words += ["--resume"]
    for name, options in settings.loggers.items():
        words += ["--logger", f"{name}={json.dumps(options)}"]
    if launcher.mirror is not None:
        words += [f"--mirror={launcher.mirror}"]
    return words
