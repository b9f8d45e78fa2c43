"""Starts the syncers and ranks of one case, and collects their records.

All are forks of this process, so they need no time for imports. It must therefore never use CUDA.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import re
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Self

import torch

from dd_lightning.commands.proof.training import EXACT_EVERY, WIDTH, Case, Record, Worker
from dd_lightning.commands.proof.verdict import MACHINES_FAULT
from dd_lightning.errors import ExitCode
from dd_lightning.syncer.command import main as run_syncer
from dd_lightning.transport.addresses import free_pair

FORKS = multiprocessing.get_context("fork")
PR_SET_PDEATHSIG = 1
POLL_S = 0.05
SYNCERS = {
    "default": ["algorithm.sync_every=24"],
    "exact": ["algorithm=local_sgd", f"algorithm.sync_every={EXACT_EVERY}"],
}
# These would make a rank part of the user's own run or job.
FOREIGN = re.compile(r"DD_.*|SLURM_.*|TORCHELASTIC_.*|(NODE_|GROUP_|LOCAL_)?(RANK|WORLD_SIZE)")


class Failed(Exception):
    """A case has failed, for the reason that the message gives."""


@dataclass(frozen=True, slots=True)
class Child:
    """A process that calls what it is sent, and answers with the result."""

    process: Any
    pipe: Connection
    log: Path


class Processes:
    """The processes of one case. They work in `folder`, and are killed when the block ends."""

    def __init__(self, folder: Path, timeout_s: float) -> None:
        folder.mkdir()
        self._folder = folder
        self._timeout_s = timeout_s
        self._deadline = time.monotonic() + timeout_s
        self._children: list[Child] = []
        self.doomed: Child | None = None  # the one that is to kill itself
        self.doomed_code: int = -signal.SIGKILL

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for child in self._children:
            child.process.kill()
        for child in self._children:
            child.process.join()
            child.pipe.close()

    def start(self, name: str, **variables: str) -> Child:
        """Start a process with these environment variables."""
        ours, theirs = FORKS.Pipe()
        log = self._folder / f"{name}.log"
        log.touch()
        process = FORKS.Process(target=_serve, args=(theirs, log, variables), name=name)
        process.start()
        theirs.close()
        self._children.append(Child(process, ours, log))
        return self._children[-1]

    def call(self, child: Child, *call: Any) -> None:
        """Have the child call a function with arguments. Raises Failed."""
        try:
            child.pipe.send(call)
        except OSError:
            child.process.join(5)
            raise _crash_of(child) from None

    def result(self, child: Child) -> Any:
        """Return the child's next answer. Raises Failed."""
        self.wait(child.pipe.poll, child)
        try:
            return child.pipe.recv()
        except (EOFError, OSError):
            child.process.join(5)
            raise _crash_of(child) from None

    def wait(self, condition: Callable[[], Any], child: Child) -> Any:
        """Return the first true value of `condition`. Raises Failed if a process crashes."""
        while not (found := condition()):
            for other in self._children:
                code = other.process.exitcode
                is_planned = other is self.doomed and code == self.doomed_code
                if code is not None and not is_planned:
                    raise _crash_of(other)
            if time.monotonic() > self._deadline:
                raise Failed(f"{child.process.name} took over {self._timeout_s:g} s (--timeout)")
            time.sleep(POLL_S)
        return found

    def start_syncer(self, name: str, case: Case) -> str:
        """Start the syncer of that fit, and return its address."""
        words = ["--listen", "tcp://127.0.0.1:0", "--run-dir", name, "learners=2", *SYNCERS[name]]
        if case.width > WIDTH and name == "default":  # more fragments would cut its matrices
            words.append("algorithm.fragments=2")
        syncer = self.start(f"syncer-{name}")
        self.call(syncer, run_syncer, [*words, "algorithm.min_learners=2", "merge_threads=1"])
        listening = re.compile(r'"listening": ?"(.+?)"')
        return str(self.wait(lambda: listening.search(syncer.log.read_text()), syncer)[1])


def _crash_of(child: Child) -> Failed:
    if child.process.exitcode == -signal.SIGKILL:
        return Failed(f"{child.process.name} was killed, as the kernel does when memory runs out")
    lines = child.log.read_text(errors="replace").strip().splitlines() or [""]
    errors = [line for line in lines if re.match(r"[\w.]*(Error|Exception)\b", line)]
    return Failed(
        f"{child.process.name} ended with {child.process.exitcode}: {(errors or lines)[-1]}"
    )


def _serve(pipe: Connection, log: Path, variables: dict[str, str]) -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    os.chdir(log.parent)
    sys.stdout = sys.stderr = log.open("a", buffering=1)
    for descriptor in (1, 2):
        os.dup2(sys.stdout.fileno(), descriptor)
    for name in filter(FOREIGN.fullmatch, list(os.environ)):
        del os.environ[name]
    os.environ.update(variables, GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)
    while True:
        function, *arguments = pipe.recv()
        pipe.send(function(*arguments))


def run_case(
    case: Case, gpus: int, batch_size: int, processes: Processes
) -> dict[str, list[Record]]:
    """Return the records of each fit: those of learner 0's ranks, and then those of learner 1's.

    The two plain Trainers run side by side too, so they share the machine as the learners do.
    """
    ranks: list[tuple[Worker, Child]] = []
    for learner in (0, 1):
        devices = [(learner * case.ranks + rank) % gpus for rank in range(case.ranks) if gpus]
        master = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_pair("127.0.0.1"))}
        for rank in range(case.ranks):
            child = processes.start(
                f"learner-{learner}-rank-{rank}", LOCAL_RANK=str(rank), **master
            )
            ranks.append((Worker(case, learner, rank, devices, batch_size), child))
    records = {}
    for fit in ("plain", "exact", "default"):
        try:
            records[fit] = _run_fit(fit, case, ranks, processes)
        except Failed as error:
            where = MACHINES_FAULT if fit == "plain" else f"in the {fit} fit"
            raise Failed(f"{where}: {error}") from error
    return records


def _run_fit(
    fit: str, case: Case, ranks: list[tuple[Worker, Child]], processes: Processes
) -> list[Record]:
    syncer = [processes.start_syncer(fit, case)] if fit in SYNCERS else []
    for worker, child in ranks:
        processes.call(child, getattr(worker, fit), *syncer)
    if fit == "default" and case.kills:
        ranks[-1] = _restart(*ranks[-1], syncer[0], processes)
    return [processes.result(child) for _, child in ranks]


def _restart(
    worker: Worker, child: Child, syncer: str, processes: Processes
) -> tuple[Worker, Child]:
    processes.doomed = child
    if worker.case.is_preempted:
        processes.doomed_code = ExitCode.MOVED
    processes.wait(lambda: child.process.exitcode == processes.doomed_code, child)
    again = processes.start(f"{child.process.name}-again")
    processes.call(again, worker.default, syncer, True)
    return worker, again
