"""A site as one `join` sees it: its file, its folder on this machine, and this process's rank.

The site's folder is laid out as a run's: `config.yaml`, and `learners/NAME` with checkpoints, data
accounts and log. The learner finds the syncer's address there too, so that it can change.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import sys
from pathlib import Path

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.jobs.learner_command import learner_identity
from dd_lightning.launch.sites.site_file import (
    SUFFIX,
    SiteFile,
    write_addresses,
    write_private,
)
from dd_lightning.scheduler import UNSENT, is_started_again
from dd_lightning.supervision.processes import THREAD_VARIABLES
from dd_lightning.syncer.folder import CONFIG

COMMAND = (sys.executable, "-m", "dd_lightning.cli")
STOP = "stop"  # a file in the site's folder: whoever runs the site there is to leave
FULL_BYTES = 1 << 20  # a disk with less room counts as full


def rank_in_job() -> tuple[int, int] | None:
    """This process's rank and the number of ranks, where torchrun or srun has started each."""
    env = os.environ
    if "TORCHELASTIC_RUN_ID" in env:
        return int(env["RANK"]), int(env["WORLD_SIZE"])
    if env.get("DD_RANKS") == "srun" or int(env.get("SLURM_STEP_NUM_TASKS", "1")) > 1:
        return int(env["SLURM_PROCID"]), int(env["SLURM_NTASKS"])
    return None


def show(text: str) -> None:
    """Print the text as it is."""
    with contextlib.suppress(OSError):  # a full disk or a closed pipe does not end the training
        print(text, end="", flush=True)


class LocalSite:
    """One site on this machine. Its folder is made in `parent`."""

    def __init__(self, file: SiteFile, parent: Path, interrupt: Interrupt) -> None:
        self.interrupt = interrupt
        self.file = file  # `Updates` replaces it from another thread, so keep no copy.
        self.folder = parent.absolute() / file.stem
        self.copy = self.folder / f"{file.name}{SUFFIX}"
        self.learner_folder = self.folder / "learners" / file.name
        self.unsent = self.learner_folder / "unsent.pt"
        self.rank, self.ranks = rank_in_job() or (0, 1)

    @property
    def is_unpacked(self) -> bool:
        """Whether the site's folder has this very file."""
        return self.copy.exists() and SiteFile.read(self.copy) == self.file

    def unpack(self) -> None:
        """Write the files that the site's processes read, and apply the site's proxy setting."""
        self.file.write(self.copy)
        write_private(self.folder / CONFIG, self.file.settings)
        if "://" in self.file.address:  # a tunnel's are there already
            write_addresses(self.folder, self.file.address.split(","))
        if self.file.proxy is not None:
            os.environ["DD_PROXY"] = self.file.proxy

    def join_command(self, wait_s: float, *flags: str) -> list[str]:
        """Return the `dd-lightning join` command for the unpacked copy of the site's file."""
        folder = f"--folder={self.folder.parent}"
        return [*COMMAND, "join", str(self.copy), folder, f"--wait={wait_s}", *flags]

    def say(self, text: str) -> None:
        """Print a line with the site's name."""
        show(f"site {self.file.name}: {text}\n")

    def is_told_to_end(self) -> bool:
        """Return whether a signal or `join --stop` has come."""
        return self.interrupt.requested or (self.folder / STOP).exists()

    def code_of_leaving(self) -> int:
        """Return the exit code of a site that was told to end."""
        is_evicted = self.interrupt.signal == signal.SIGTERM and is_started_again(default=False)
        return ExitCode.MOVED if is_evicted else ExitCode.INTERRUPTED

    def disk_problem(self) -> str:
        """Return what to tell the run if the site's disk is full, or else ""."""
        with contextlib.suppress(OSError):
            usage = shutil.disk_usage(self.folder)
            if usage.total and usage.free < FULL_BYTES:  # some mounted stores have no size
                return f"its disk is full. Free space in {self.folder}"
        return ""

    @property
    def is_under_srun(self) -> bool:
        return rank_in_job() is not None and "TORCHELASTIC_RUN_ID" not in os.environ

    def environment(self, experiment: Experiment) -> dict[str, str]:
        """Return the environment of the site's learner."""
        threads = os.environ.get("OMP_NUM_THREADS", str(experiment.launcher.threads_per_process))
        return {
            **dict.fromkeys(THREAD_VARIABLES, threads),
            **os.environ,
            **({"DD_RANKS": "srun"} if self.is_under_srun else {}),
            "PYTHONUNBUFFERED": "1",
            **learner_identity(str(self.folder), self.file.name, self.copy),
            UNSENT: str(self.unsent),
            "DD_CODEC": json.dumps(experiment.syncer.algorithm.codec),
        }
