"""Lets a cluster run's head job watch and stop the further syncers, which are jobs of their own."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.run_files import KEYS
from dd_lightning.experiment.running.roles import syncer_role
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.launch.clusters.engine import syncer_job
from dd_lightning.transport.addresses import locate, part_folder
from dd_lightning.transport.keys import OPERATOR, key_file, load_dial_keys
from dd_lightning.transport.learner_channel import OperatorChannel
from dd_lightning.transport.rendezvous import lookup

ASK_S = 5.0  # the timeout of a request to a syncer
LOOK_S = 0.5  # the pause between two polls
END_S = 10.0  # the wait for their end, which is short since they have nothing to save


class OtherSyncers:
    """Follows the further syncers by their jobs' exit code files, and ends them with the run."""

    def __init__(self, settings: Settings, folder: Path) -> None:
        self._folder = folder
        self._count = settings.experiment.syncers
        self._numbers = range(1, self._count if settings.launcher.is_cluster else 1)

    def _codes(self) -> dict[int, int]:
        """Return the exit codes of the jobs that have ended for good."""
        files = {index: syncer_job(self._folder, index) for index in self._numbers}
        contents = {
            index: file.read_text().strip() for index, file in files.items() if file.exists()
        }
        return {index: int(code) for index, code in contents.items() if code}

    def running(self) -> list[int]:
        """Return the numbers of the syncers whose jobs are queued or running."""
        return sorted({*self._numbers} - self._codes().keys())

    def watch(self, seconds: float) -> None:
        """Sleep for so long. Raises OSError if a job has failed for good."""
        for index, code in self._codes().items():
            if code and code != ExitCode.INTERRUPTED:
                raise OSError(
                    f"{syncer_role(index)} has ended with exit code {code} before its part of the "
                    "model was finished; see its log"
                )
        time.sleep(seconds)

    def _tell_to_stop(self) -> None:
        """Send `stop` to the reachable syncers that have missed the first one's last message."""
        key = key_file(self._folder / KEYS, OPERATOR, OPERATOR)
        for index in self.running():
            keys = load_dial_keys(key) if key.exists() else None
            with contextlib.suppress(OSError):  # it is queued, or has just ended
                address = locate(str(part_folder(self._folder, index, self._count)))
                endpoint = lookup(str(address), ASK_S)
                channel = OperatorChannel(endpoint, connect_timeout_s=ASK_S, keys=keys)
                with contextlib.closing(channel):
                    channel.ask("stop", ASK_S)

    def end(self) -> None:
        """Stop the syncers after the first has ended. Jobs that take longer are cancelled later."""
        until_s = time.monotonic() + END_S
        while self.running() and time.monotonic() < until_s:
            self._tell_to_stop()
            time.sleep(LOOK_S)
