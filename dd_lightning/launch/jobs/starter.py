"""Starts each process of a run: its command line, environment and log file, and until it is ready.

Our own processes, but for the proxy, are forks of one server that has imported torch and Lightning
(`forks`). A user's script gets a fresh interpreter, because what it does above its imports counts.

A run has N syncers, a proxy (unless network=none and nothing disturbs the links), M learners and an
evaluator. Learner k reaches the syncers through the proxy at 127.0.1.(k+1), under the syncers' own
port numbers.
"""

from __future__ import annotations

import contextlib
import json
import signal
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from dd_lightning.experiment.run_files import KEYS
from dd_lightning.experiment.running.roles import (
    EVALUATOR,
    LEARNER_PREFIX,
    PROXY,
    learner_role,
    syncer_index,
    syncer_role,
)
from dd_lightning.experiment.settings.launcher import parse_listen
from dd_lightning.experiment.settings.learner import learner_values
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.files import write_atomically
from dd_lightning.host.cores import usable_cores
from dd_lightning.host.gpus import showing_only
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.host.users import close_to_others, make_own_folder, users_umask
from dd_lightning.launch.jobs.devices import COUNT, PROBLEM, deal_gpus, visible_gpus
from dd_lightning.launch.jobs.learner_command import learner_command, learner_identity
from dd_lightning.launch.jobs.preparation import PREPARE, make_data
from dd_lightning.launch.jobs.syncers import syncer_arguments
from dd_lightning.learner.process.machine import CPUS_PER_GPU
from dd_lightning.protocol.config import AUTO
from dd_lightning.supervision.forks import PYTHON, ForkServer
from dd_lightning.supervision.patience import AT_START_BYTES, Patience
from dd_lightning.supervision.processes import Child, ChildFailed, Process, scrubbed_environment
from dd_lightning.syncer.folder import CONFIG, CUTS, newest_checkpoint
from dd_lightning.transport.addresses import Address, held_pair
from dd_lightning.transport.keys import (
    LEARNER,
    key_file,
    make_user_key,
)

PROXY_CONFIG = "proxy.json"
PRELOADED = (
    "torch",
    "lightning.pytorch",
    "dd_lightning.learner.strategy",
    "dd_lightning.syncer.run",
    "dd_lightning.experiment.training.task",
    "dd_lightning.experiment.training.callbacks",
)
PRELOADED_BESIDE_SCRIPT = ("torch", "dd_lightning.syncer.run")
EVALUATOR_MAIN = "dd_lightning.experiment.training.evaluator"
READY_POLL_S = 0.05


class ProcessStarter:
    """Starts the processes of one run on this machine.

    Attributes:
        address: those of this machine's syncers, with commas between them, once they listen.
    """

    def __init__(
        self,
        settings: Settings,
        folder: Path,
        interrupt: Interrupt,
        say: Callable[[str], None] = print,
    ) -> None:
        self.address = ""
        self._settings = settings
        self._folder = folder
        self._interrupt = interrupt
        self._say = say
        self._gpus = deal_gpus(settings, visible_gpus())  # a guess, until `prepare` asks torch
        self._forks: ForkServer | None = None  # until `prepare`, each process is a new one
        self._since_s = time.time()
        self._early: dict[str, Child] = {}  # learners that run before `start` has asked for them
        self._held_ports = contextlib.ExitStack()  # their address, until a syncer takes it

    def start(self, role: str, again: bool = False) -> Child:
        """Start the process of a role. `again` says that the role has had one before."""
        if (index := syncer_index(role)) is not None:
            return self.start_syncer(again, index)
        if role == PROXY:
            return self.start_proxy(again)
        if role == EVALUATOR:
            command = [*PYTHON, "-m", EVALUATOR_MAIN, str(self._folder / CONFIG)]
            return self._start(EVALUATOR, command, keep_stdin=True)
        return self.start_learner(role.removeprefix(LEARNER_PREFIX))

    def prepare(self) -> None:
        """Start the fork server, make a task's data, and give out the GPUs.

        This may start a script's learners already, so call `end_early_learners` in the end.
        """
        threads = self._settings.launcher.threads_per_process
        if self._settings.experiment.is_script:
            self._prepare_beside_script(threads)
            return
        self._forks = _fork_server(PRELOADED, threads)
        make_data(self._settings, self._folder, self._say, self._forks)
        self._deal_gpus()

    def _prepare_beside_script(self, threads: int) -> None:
        """Let the script's learners import their libraries while the fork server does."""
        self._forks = _fork_server(PRELOADED_BESIDE_SCRIPT, threads)
        guessed_gpus = self._gpus
        try:
            if self._may_start_early:
                host, port = parse_listen(self._settings.launcher.listen)
                port = port or self._held_ports.enter_context(held_pair(host))
                self.address = str(Address(host, port))
                for learner in self._settings.learner_ids:
                    self._early[learner] = self.start_learner(learner)
            while not self._forks.is_ready(READY_POLL_S):  # Ctrl-C ends the launcher here
                pass
            self._deal_gpus()
        except BaseException:
            self.end_early_learners()
            raise
        if self._gpus != guessed_gpus:  # torch finds other GPUs than the device files have shown
            self.end_early_learners()

    @property
    def _may_start_early(self) -> bool:
        """Whether the learners are scripts whose syncer will soon listen."""
        settings = self._settings
        is_disturbed = settings.proxied or settings.faults.kinds
        is_plain = settings.experiment.syncers == 1 and not is_disturbed
        is_new = settings.resume is None  # a resumed syncer may load for longer than they wait
        is_local_script = settings.experiment.is_script and settings.launcher.is_local
        return is_local_script and is_new and is_plain

    def end_early_learners(self) -> None:
        """Kill the learners that began ahead of the syncer, unless `start` has taken them."""
        self._held_ports.close()
        while self._early:
            self._early.popitem()[1].kill()

    def _deal_gpus(self) -> None:
        """Give out the GPUs that torch finds, and say who has which."""
        command = [*PYTHON, "-m", "dd_lightning.launch.jobs.devices"]
        child = self._start(PREPARE, command)
        try:
            count = self.wait_for(child, COUNT)
        finally:
            child.kill()
        if self._settings.launcher.is_local and (problem := child.said(PROBLEM)):
            self._say(f"warning: {problem}")
        self._gpus = deal_gpus(self._settings, visible_gpus(count))
        if used := [f"{role}: {','.join(own)}" for role, own in self._gpus.items() if own]:
            self._say(f"GPUs of {'; '.join(used)}")

    def start_syncer(self, resume: bool = False, index: int = 0) -> Child:
        """Start a syncer; it listens once it has printed "listening".

        Args:
            resume: continue the run of the folder; within one launch on the same ports.
        """
        settings = self._settings
        folder = self._folder
        command = [*PYTHON, "-m", "dd_lightning.cli", "syncer"]
        if settings.syncer.merge_threads == AUTO and settings.syncer.reserved_cores is None:
            command += [f"reserved_cores={self._cores_of_others()}"]
        address = self.address.split(",")[index] if self.address else ""
        command += syncer_arguments(settings, folder, index, resume, address)
        if resume and settings.cut is not None and not index and not self._has_newer_checkpoint():
            command += ["--cut", settings.cut]
        environment = {"DD_LAUNCHED": "1"}  # the launcher writes the summary, with evaluations
        self._held_ports.close()
        # SIGINT ends the run, SIGTERM only this start of the syncer
        return self._start(syncer_role(index), command, environment, ends_by=signal.SIGINT)

    def _cores_of_others(self) -> int:
        """Return the cores that a syncer leaves to the run's other processes on its machine."""
        settings = self._settings
        cores = int(settings.proxied)
        for learner in settings.learner_ids if settings.launcher.is_local else ():
            ranks = learner_values(settings.values, learner)["learner"]["devices"]
            gpus = len(self._gpus.get(learner_role(learner), ()))
            cores += CPUS_PER_GPU * gpus or ranks * settings.launcher.threads_per_process
        free = max(0, usable_cores() - cores)
        return cores + free - free // settings.syncers_here

    def _has_newer_checkpoint(self) -> bool:
        """Whether the syncer has written one since this launch.

        Older ones may be from after the cut that the run continues from.
        """
        newest = newest_checkpoint(self._folder / "syncer")
        return newest is not None and newest.stat().st_mtime > self._since_s

    def start_proxy(self, again: bool = False) -> Child:
        """Start the proxy for all learners; it listens once it has printed "ready".

        Args:
            again: with the ports of its first start; the syncer may be away.
        """
        path = self._folder / PROXY_CONFIG
        if not again:
            self._write_proxy_config(path)
        command = [*PYTHON, "-m", "dd_lightning.lab.network.proxy", "--config", str(path)]
        controlled = self._settings.faults.needs_proxy
        return self._start(PROXY, command, keep_stdin=controlled, forks=None)  # it needs no torch

    def _write_proxy_config(self, path: Path) -> None:
        settings = self._settings
        host, _ = parse_listen(settings.launcher.listen)
        config = {
            "profile": settings.values["network"],
            "hosts": {learner: proxy_host(learner) for learner in settings.learner_ids},
            "syncer_host": host,
            "ports": [port for first in self._ports() for port in (first, first + 1)],
            "seed": settings.experiment.seed,
            "controlled": settings.faults.needs_proxy,
            "start": time.monotonic(),  # a proxy that is started again keeps the outages' times
        }
        write_atomically(path, json.dumps(config, indent=1))

    def _ports(self) -> list[int]:
        return [parse_listen(address)[1] for address in self.address.split(",")]

    def start_learner(self, learner: str) -> Child:
        """Start one learner, also again: it goes on from its newest checkpoint."""
        if learner in self._early:
            return self._early.pop(learner)
        settings = self._settings
        folder = self._folder
        own = folder / "learners" / learner
        flags = ["--learner", learner]
        cut = own / CUTS / f"{settings.cut}.ckpt"
        if settings.cut is not None and cut.exists() and not any(own.glob("checkpoints/*.ckpt")):
            flags += ["--checkpoint", str(cut)]
        command, environment = learner_command(settings.experiment, folder / CONFIG, *flags)
        address = self.address
        key = key_file(folder / KEYS, LEARNER, learner)
        if settings.proxied:
            host = environment["DD_VIA"] = proxy_host(learner)
            address = ",".join(f"tcp://{host}:{port}" for port in self._ports())
            if not key.exists() and not settings.syncer.insecure:
                key = make_user_key()  # the proxy would hide who listens on the syncer's port
        environment |= learner_identity(address, learner, key if key.exists() else None)
        forks = None if settings.experiment.is_script else self._forks
        log = own / "learner.log"
        make_own_folder(own)
        close_to_others(own)
        with users_umask():
            return self._start(learner_role(learner), command, environment, log=log, forks=forks)

    def _start(
        self,
        name: str,
        command: list[str],
        environment: Mapping[str, str] | None = None,
        **options: Any,
    ) -> Child:
        """Fork a process, with a log of its name and its own GPUs. `options` are `Child`'s."""
        whole = scrubbed_environment(self._settings.launcher.threads_per_process, environment)
        if name in self._gpus:
            whole |= showing_only(self._gpus[name])
        options.setdefault("log", self._folder / f"{name.replace(' ', '-')}.log")
        options.setdefault("forks", self._forks)
        return Child(name, command, environment=whole, **options)

    def wait_for(self, process: Process, key: str) -> Any:
        """Return what a process says of `key`, once it does.

        Raises:
            ChildFailed: it has ended, it has made no progress for `timeouts.connect`, or the user
                has interrupted.
        """
        timeout_s = self._settings.syncer.timeouts.connect
        patience = Patience(timeout_s, lambda: [process.bytes_moved()], AT_START_BYTES)
        while True:
            has_ended = process.has_ended()  # asked first, since what it wrote before counts
            if (found := process.said(key)) is not None:
                return found
            if has_ended:
                raise ChildFailed(process)
            if patience.is_over():
                said = f"{process.name} was not ready, and made no progress for {timeout_s:g} s"
                raise ChildFailed(process, f"{said} (timeouts.connect)")
            if self._interrupt.requested:
                raise ChildFailed(process, f"interrupted before {process.name} was ready")
            time.sleep(READY_POLL_S)


def proxy_host(learner: str) -> str:
    """Return the loopback address at which this learner finds the proxy."""
    return f"127.0.1.{int(learner) + 1}"


_servers: dict[tuple[tuple[str, ...], int], ForkServer] = {}  # one at most


def _fork_server(preload: tuple[str, ...], threads: int) -> ForkServer:
    """Return the server that all runs of this process share, such as the jobs of a sweep."""
    server = _servers.get((preload, threads))
    if server is None or not server.is_running():
        close_fork_server()
        server = _servers[preload, threads] = ForkServer(preload, scrubbed_environment(threads))
    return server


def close_fork_server() -> None:
    """End the process from which those of the runs were forked."""
    while _servers:
        _servers.popitem()[1].close()
