"""A run's folder with sites' files, and commands that run beside a test."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import psutil

from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.settings.site_settings import with_sites
from dd_lightning.experiment.settings.tree import Settings, check_settings
from dd_lightning.launch.sites.site_file import SiteFile, write_site_file
from tests.unit.test_launch_settings import resolved

WAIT_S = 600.0
BIN = Path(sys.executable).parent
LOOPBACK = "launcher.listen=tcp://127.0.0.1:0"


def settings_of(sites: object, *overrides: str) -> Settings:
    values = resolved("launcher=sites", *overrides)
    values["launcher"]["sites"] = sites
    return check_settings(with_sites(values))


def write_run(run: Path, sites: object, *overrides: str) -> dict[str, SiteFile]:
    """What the launcher writes; nothing is started."""
    settings = settings_of(sites, "launcher.address=tcp://home.example:29400", *overrides)
    write_configs(settings, run)
    return {name: write_site_file(run, settings.values, name) for name in settings.learner_ids}


def status_of(run: Path) -> dict:
    file = run / "syncer" / "status.json"
    return json.loads(file.read_text()) if file.exists() else {"learners": {}, "warnings": []}


class Command:
    """A process whose output is in a file."""

    def __init__(self, words: Sequence[object], folder: Path, env: dict[str, str]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._log = folder / f"command-{time.monotonic_ns()}.log"
        env = os.environ | env
        env["PATH"] = f"{BIN}:{env['PATH']}"
        with open(self._log, "w") as log:
            self.process = subprocess.Popen(
                [*map(str, words)], cwd=folder, env=env, stdout=log, stderr=log
            )

    @property
    def output(self) -> str:
        return self._log.read_text()

    def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert self.process.poll() is None and time.monotonic() < deadline, self.output
            time.sleep(0.05)

    def ends_with(self, code: int) -> str:
        assert self.process.wait(WAIT_S) == code, self.output
        return self.output

    def kill(self) -> None:
        """With all that it has started."""
        if self.process.poll() is None:
            for child in psutil.Process(self.process.pid).children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    child.kill()
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def commands() -> Iterator[Callable[..., Command]]:
    """`start(folder, *words, **environment)`; what still runs at the end is killed."""
    with contextlib.ExitStack() as close:

        def start(folder: Path, *words: object, **env: str) -> Command:
            command = Command(words, folder, env)
            close.callback(command.kill)
            return command

        yield start
