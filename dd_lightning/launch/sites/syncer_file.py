"""The file from which `dd-lightning join` runs a further syncer on another machine.

Such a syncer needs only the syncers' key and its number. The first syncer tells it all else, and
keeps its part of each checkpoint.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec

from dd_lightning.errors import ExitCode, SettingError
from dd_lightning.experiment.run_files import KEYS
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.files import write_atomically
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.sites.site_file import FOLDER, write_private
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import read_checked
from dd_lightning.supervision.ending import MOST_LEAVE_S, end_all
from dd_lightning.supervision.processes import Child, Process, scrubbed_environment
from dd_lightning.supervision.restarts import HAND_BACK, RESTART, Decision, Restarts
from dd_lightning.supervision.supervisor import Job, Supervisor
from dd_lightning.syncer.folder import SYNCER_CONFIG
from dd_lightning.transport.addresses import Address, Ports, is_loopback, parse_address, part_folder
from dd_lightning.transport.keys import (
    ALLOWED_FILE,
    SYNCER,
    SYNCER_FILE,
    fingerprint,
    load_syncer_keys,
    make_private_folder,
)
from dd_lightning.version import __version__

FORMAT = 1
HEAD = """\
# SECRET: the key of the syncers of a dd_lightning run. Copy it to this syncer's machine alone, by a
# way you trust, and keep it readable by its user only (chmod 600). There: dd-lightning join FILE
"""


class SyncerFile(msgspec.Struct, frozen=True, kw_only=True):
    """The file's contents; the fields from `kind` to `secret` are a syncer's key file."""

    format: int = FORMAT
    version: str = __version__
    kind: str
    public: str
    secret: str
    index: int
    count: int
    address: str  # at which the sites and the first syncer reach it
    max_restarts: int | Literal["auto"]
    restart_after_s: float
    settings: dict[str, Any]  # as in the run's syncer.yaml

    @property
    def name(self) -> str:
        """What messages call it."""
        return f"syncer {self.index}"


def is_syncer_file(path: Path) -> bool:
    """Return whether `join` was given a syncer's file, and not a site's. Raises SettingError."""
    values = read_checked(path)
    return isinstance(values, dict) and values.get("kind") == SYNCER and "index" in values


def write_syncer_files(run: Path, settings: Settings) -> list[str]:
    """Write a file for each syncer in `launcher.other_syncers`. Return what to tell the user."""
    launcher = settings.launcher
    count = settings.experiment.syncers
    lines = []
    for index, address in enumerate(launcher.other_syncers or (), 1):
        folder = part_folder(run, index, count) / "syncer"
        folder.mkdir(parents=True, exist_ok=True)
        Ports(address).write(folder)  # where the first syncer and the sites' files look it up
        keys = load_syncer_keys(run / KEYS / SYNCER_FILE, run / KEYS / ALLOWED_FILE)
        file = SyncerFile(
            kind=SYNCER,
            public=keys.public.decode(),
            secret=keys.secret.decode(),
            index=index,
            count=count,
            address=address,
            max_restarts=settings.max_restarts,
            restart_after_s=settings.restart_after_s,
            settings=read_checked(run / SYNCER_CONFIG),
        )
        make_private_folder(run / FOLDER)
        path = run / FOLDER / f"syncer-{index}.key"
        write_private(path, msgspec.to_builtins(file), HEAD)
        lines.append(
            f"{file.name}: copy {path} to {parse_address(address).host} and run `dd-lightning join "
            f"{path.name}` there"
        )
    return lines


def run_syncer(path: Path, parent: Path, settings: Sequence[str], once: bool) -> int:
    """Run the syncer of a file, and restart it when it crashes. Return its last exit code.

    Args:
        parent: the folder below which it keeps its files.
        settings: `KEY=VALUE` of `dd-lightning syncer`, or `listen=tcp://HOST:PORT`.
    """
    values = read_checked(path)
    if values.get("version") != __version__:
        raise SettingError(
            f"{path} is of a run with dd-lightning {values.get('version')}, and this machine has "
            f"{__version__}; allowed: the same version at all syncers."
        )
    file = read_struct(SyncerFile, values)
    folder = parent / f"syncer-{file.index}-{fingerprint(file.public.encode())[:8]}"
    command = _command(file, path, folder, settings)
    restarts = None if once else Restarts(file.max_restarts, file.restart_after_s)
    with Interrupt() as interrupt:
        job = SyncerJob(file.name, command, folder / "syncer.log", restarts, interrupt)
        code = Supervisor().supervise(job, lambda: interrupt.requested).code
    return code if code >= 0 else ExitCode.FAILED


@dataclass
class SyncerJob(Job[Process]):
    """The supervisor's backend for such a syncer. Without `restarts` it is started once."""

    name: str
    command: Sequence[str]
    log: Path
    restarts: Restarts | None
    interrupt: Interrupt
    _has_listened = False

    def start(self) -> Process:
        self._has_listened = False
        return Child(self.name, self.command, self.log, scrubbed_environment(1))

    def watch(self, process: Process) -> None:
        if not self._has_listened and (address := process.said("listening")):
            self._has_listened = True
            print(f"{self.name} listens at {address}; its log is {self.log}", flush=True)

    def end(self, process: Process) -> None:
        """End only this syncer, which first waits until the run is saved."""
        end_all([process], MOST_LEAVE_S)

    def judge(self, process: Process, code: int, seconds: float) -> Decision:
        decision = Decision(HAND_BACK, "", code)
        if self.restarts is not None and not self.interrupt.requested:
            decision = self.restarts.after(code, had_started=bool(process.said("listening")))
        again = "; it is started again" if decision.what == RESTART else ""
        print(process.ending() + again, flush=True)
        return decision


def _command(file: SyncerFile, path: Path, folder: Path, settings: Sequence[str]) -> list[str]:
    """Write what the syncer reads, and return its command line."""
    make_private_folder(folder)
    write_private(folder / SYNCER_CONFIG, file.settings)
    write_atomically(folder / ALLOWED_FILE, "allowed: {}\n")  # it gets the first syncer's list
    dialled = parse_address(file.address)
    everywhere = "::" if ":" in dialled.host else "0.0.0.0"  # its address may be that of a NAT
    listen = str(dialled if is_loopback(dialled.host) else Address(everywhere, dialled.port))
    words = [f"--{word}" if word.startswith("listen=") else word for word in settings]
    return [
        *(sys.executable, "-m", "dd_lightning.cli", "syncer"),
        *("--shard", f"{file.index}/{file.count}", "--listen", listen, "--run-dir", str(folder)),
        *("--key", str(path), "--allow", str(folder / ALLOWED_FILE)),
        *("--config", str(folder / SYNCER_CONFIG), *words),
    ]
