"""A real Slurm whose nodes are all this machine: N `slurmd` on ports of loopback, nothing as root.

Debian's packages are unpacked into a folder of their own. They are never installed: with `srun` in
everybody's PATH, every Lightning Trainer would warn.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self

import psutil

from tests.support.apt_packages import unpack_packages

PACKAGES = (
    *("libhwloc15", "liblua5.1-0", "libmunge2", "munge"),
    *("slurm-client", "slurm-wlm-basic-plugins", "slurmctld", "slurmd"),
)
CACHE = Path.home() / ".cache" / "dd-lightning" / "slurm"
START_S, END_S = 60.0, 10.0
CONFIG = """\
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
SlurmUser={user}
SlurmdUser={user}
AuthType=auth/munge
AuthInfo=socket={folder}/munge.sock,cred_expire=5
CredType=cred/munge
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
MpiDefault=none
PluginDir={libraries}/slurm-wlm
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
ReturnToService=2
SlurmdTimeout=10
KillWait=10
SchedulerParameters=sched_interval=1,bf_interval=1
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""
PREEMPTING = """\
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
MessageTimeout=3
PartitionName=lent Nodes=ALL PriorityTier=1 GraceTime=60 PreemptMode=REQUEUE State=UP
PartitionName=owner Nodes=ALL PriorityTier=9 PreemptMode=OFF State=UP
PartitionName=closed Nodes=ALL PreemptMode=OFF State=DOWN Hidden=YES
"""


def unpack() -> Path:
    """The root of Slurm's files; fetched by apt where they are not there yet."""
    if (CACHE / "usr").exists():
        return CACHE
    CACHE.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE.parent) as scratch:
        root = Path(scratch) / "root"
        unpack_packages(PACKAGES, root)
        for program in list(root.glob("usr/sbin/*-wlm")):  # where installing would make the link
            link = program.with_name(program.name.removesuffix("-wlm"))
            link.unlink(missing_ok=True)
            link.symlink_to(program.name)
        root.rename(CACHE)
    return CACHE


class SlurmCluster:
    """Used in a `with` block. `environment` is for whoever talks to it; `more` are lines of
    slurm.conf."""

    def __init__(self, folder: Path, nodes: int, more: str = "") -> None:
        self.folder, self.nodes = folder, [f"n{number}" for number in range(1, nodes + 1)]
        root = unpack()
        libraries = next((root / "usr" / "lib").glob("*-linux-gnu"))
        paths = [root / "usr" / "bin", root / "usr" / "sbin", os.environ["PATH"]]
        self.environment = os.environ | {
            "SLURM_CONF": str(folder / "slurm.conf"),
            "PATH": os.pathsep.join(map(str, paths)),
            "LD_LIBRARY_PATH": f"{libraries}:{libraries}/slurm-wlm",
        }
        self._stepd = root / "usr" / "sbin" / "slurmstepd"
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        (folder / "state").mkdir(parents=True)
        folder.chmod(0o755)
        host = socket.gethostname().partition(".")[0]
        first = _free_ports(nodes + 1)
        user = os.environ.get("USER") or subprocess.check_output(["id", "-un"], text=True).strip()
        text = CONFIG.format(host=host, port=first, user=user, folder=folder, libraries=libraries)
        for number, name in enumerate(self.nodes, 1):
            own = f"NodeHostname={host} NodeAddr=127.0.0.1 Port={first + number} CPUs=4"
            text += f"NodeName={name} {own} RealMemory=16000 State=UNKNOWN\n"
        (folder / "slurm.conf").write_text(text + more)
        # Under cgroups version 2, slurmd asks systemd for a scope, which only root gets. No plugin
        # of this cluster uses cgroups, and the one for version 1 needs nothing at its start.
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        key = folder / "munge.key"
        key.write_bytes(os.urandom(128))
        key.chmod(0o400)

    def __enter__(self) -> Self:
        files = {"key-file": "key", "socket": "sock", "pid-file": "pid", "seed-file": "seed"}
        options = [f"--{name}={self.folder}/munge.{end}" for name, end in files.items()]
        try:
            self._start("munged", "--foreground", "--force", *options)
            deadline = time.monotonic() + START_S
            while not (self.folder / "munge.sock").exists():
                assert time.monotonic() < deadline, (self.folder / "munged.out").read_text()
                time.sleep(0.05)
            self._start("slurmctld", "-D", "-c")
            for node in self.nodes:
                self.start_node(node)
            while self.run("sinfo", "-h", "-t", "idle", "-o", "%D") != str(len(self.nodes)):
                assert time.monotonic() < deadline, self.run("sinfo", "-Nl")
                time.sleep(0.1)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.run("scancel", "--user", str(os.getuid()))
        self.run("scancel", "--user", str(os.getuid()), "--signal=KILL", "--full")
        for name in reversed(list(self._daemons)):
            self._end(name, signal.SIGTERM)

    def run(self, *command: str) -> str:
        """What a command of Slurm prints; "" where it fails."""
        done = subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=START_S
        )
        return done.stdout.strip()

    @contextlib.contextmanager
    def standing_still(self) -> Iterator[None]:
        """The controller does not answer meanwhile, as one that is overloaded."""
        self._daemons["slurmctld"].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._daemons["slurmctld"].send_signal(signal.SIGCONT)

    def preempt(self, node: str) -> None:
        """The node's owner wants it for a moment; with `PREEMPTING`."""
        options = ("--partition=owner", f"--nodelist={node}", "--exclusive", "--output=/dev/null")
        assert self.run("sbatch", *options, "--wrap=sleep 1")

    def start_node(self, node: str) -> None:
        """Also again, after `kill_node`."""
        self._start(node, "-D", "-N", node, "-d", str(self._stepd), program="slurmd")

    def kill_node(self, node: str) -> None:
        """As if its power were cut: its daemon and all that runs there."""
        self._end(node, signal.SIGKILL)
        marks = {f"SLURMD_NODENAME={node}", f"SLURM_CONF={self.folder}/slurm.conf"}
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if marks <= {f"{name}={value}" for name, value in process.environ().items()}:
                    parent = process.parent()
                    if parent is not None and parent.name().startswith("slurmstepd"):
                        parent.kill()
                    process.kill()

    def _start(self, name: str, *arguments: str, program: str = "") -> None:
        with open(self.folder / f"{name}.out", "ab") as out:
            self._daemons[name] = subprocess.Popen(
                [program or name, *arguments],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
                executable=shutil.which(program or name, path=self.environment["PATH"]),
            )

    def _end(self, name: str, number: int) -> None:
        daemon = self._daemons.pop(name)
        daemon.send_signal(number)
        try:
            daemon.wait(END_S)
        except subprocess.TimeoutExpired:
            daemon.kill()
            daemon.wait()


def _free_ports(count: int) -> int:
    """The first of so many in a row."""
    for first in range(17000, 30000, count):
        with contextlib.ExitStack() as close:
            try:
                for port in range(first, first + count):
                    probe = close.enter_context(socket.socket())
                    probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return first
    raise OSError("no free ports")
