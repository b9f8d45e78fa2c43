"""Runs one of a run's processes as a Ray task, and restarts it until it has ended for good.

A crash is started again in place, and given up in a crash loop. A process that was evicted, or
whose node is lost, is placed anew by Ray, and that is not counted.
"""

from __future__ import annotations

import shlex
import signal
import socket
import time
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import ray
from ray import exceptions
from ray.util.placement_group import get_placement_group, placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.running.restarts import RESTART, Restarts
from dd_lightning.files import write_atomically
from dd_lightning.host.ending import MOST_LEAVE_S, end_learners
from dd_lightning.host.processes import Child, scrubbed_environment

EVICTED = (ExitCode.MOVED, -signal.SIGTERM)
LOST = (  # how Ray tells of a task whose node or worker is gone
    exceptions.NodeDiedError,
    exceptions.WorkerCrashedError,
    exceptions.LocalRayletDiedError,
    exceptions.ObjectLostError,
    exceptions.TaskPlacementGroupRemoved,
    exceptions.OutOfMemoryError,
)
WAIT_S = 1.0
TORCHRUN = ("-m", "dd_lightning.launch.clusters.node_ranks")  # starts the ranks of one node


class ProcessDied(RuntimeError):
    """A process was evicted or lost a node. Ray then retries its task wherever there is room."""


@dataclass(frozen=True, slots=True)
class Nodes:
    """The nodes of a learner that has several.

    Args:
        ranks: the number of processes on each node.
        options: the options of each node's Ray task.
        name: the name of the placement group that reserves the nodes.
        first: the options that differ on the first node, which has rank 0.
    """

    count: int
    ranks: int
    options: Mapping[str, Any]
    name: str = field(default_factory=lambda: f"dd-lightning-{uuid.uuid4().hex}")
    first: Mapping[str, Any] = field(default_factory=dict)

    def options_of(self, index: int) -> Mapping[str, Any]:
        """Return the options of the Ray task on this node."""
        return self.options if index else {**self.options, **self.first}

    def bundle(self, index: int = 0) -> dict[str, float]:
        """Return the resources of one node as a bundle of a placement group."""
        options = self.options_of(index)
        bundle = {
            "CPU": options.get("num_cpus", 1),
            "GPU": options.get("num_gpus"),
            "memory": options.get("memory"),
            **(options.get("resources") or {}),
        }
        if kind := options.get("accelerator_type"):
            bundle[f"accelerator_type:{kind}"] = 0.001  # as Ray asks for it itself
        return {name: amount for name, amount in bundle.items() if amount}

    def release(self) -> None:
        """Remove the nodes' placement group, if there is one.

        Ray keeps a group until the launcher ends, even if the task that made it was killed.
        """
        try:
            group = get_placement_group(self.name)
        except ValueError:  # there is none
            return
        remove_placement_group(group)


@dataclass(frozen=True, slots=True)
class Job:
    """A process for a worker of Ray. It ends with that worker, however the worker ends.

    Args:
        pause_s, max_restarts: the arguments of `Restarts`.
        ended: the file that gets its last exit code.
        nodes: the job's nodes, if it has several.
    """

    name: str
    command: Sequence[str]
    log: Path
    threads: int
    setup: str
    environment: Mapping[str, str] = field(default_factory=dict)
    ended: Path | None = None
    pause_s: float = 1.0
    nodes: Nodes | None = None
    max_restarts: int | Literal["auto"] = "auto"

    def run(self) -> int:
        """Run the process, restart it after crashes, and return its last exit code.

        Raises ProcessDied if Ray must place the process anew.
        """
        if self.ended is not None:
            write_atomically(self.ended, "")
        restarts = Restarts(self.max_restarts, self.pause_s)
        while True:
            code, seconds = self.start() if self.nodes is None else self._start_on(self.nodes)
            if code in EVICTED:
                raise ProcessDied(f"{self.name} was evicted from {socket.gethostname()}")
            decision = restarts.after_seconds(code, seconds)
            if decision.what != RESTART:
                break
            time.sleep(decision.pause_s)
        if self.ended is not None:
            write_atomically(self.ended, str(code))
        return code

    def start(self) -> tuple[int, float]:
        """Run the process once on this node, and return its exit code and its seconds."""
        # Ray starts its workers with SIGINT blocked, and children inherit that
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        shell = ("bash", "-c", f"{self.setup}\nexec {shlex.join(self.command)}")
        variables = {**self.environment, "DD_RETURNS": "true"}  # Ray starts it again
        began_s = time.monotonic()
        child = Child(self.name, shell, self.log, scrubbed_environment(self.threads, variables))
        try:
            while (code := child.wait(WAIT_S)) is None:
                pass
        finally:  # Ray raises KeyboardInterrupt in a task that is cancelled
            end_learners([child], self._log)
        return code, time.monotonic() - began_s

    def _log(self, line: str) -> None:
        with self.log.open("a") as file:
            print(line, file=file)

    def _start_on(self, nodes: Nodes) -> tuple[int, float]:
        """Run the process once on several nodes, and return the exit code and the seconds.

        A failure on one node ends the processes on all nodes.
        """
        labels = nodes.options.get("label_selector")
        selectors = {"bundle_label_selector": [labels] * nodes.count} if labels else {}
        bundles = [nodes.bundle(index) for index in range(nodes.count)]
        nodes.release()  # an earlier attempt of this task may have died with its node
        group = placement_group(bundles, "STRICT_SPREAD", name=nodes.name, **selectors)

        def on(index: int, function: Any) -> Any:
            place = PlacementGroupSchedulingStrategy(group, index)
            task_options = {
                **nodes.options_of(index),
                "max_retries": 0,
                "scheduling_strategy": place,
            }
            return ray.remote(function).options(**task_options)

        running: list[Any] = []
        try:
            ray.get(group.ready())
            host, port = ray.get(on(0, _free_address).remote())
            running = [
                on(index, Job.start).remote(self._part(nodes, index, host, port))
                for index in range(nodes.count)
            ]
            while True:
                (done,), running = ray.wait(running)
                code, seconds = ray.get(done)
                if code != ExitCode.FINISHED or not running:
                    return code, seconds
        except KeyboardInterrupt:  # the parts are cancelled with this task, and are saving
            ray.wait(running, num_returns=len(running), timeout=MOST_LEAVE_S)
            raise
        except LOST as error:
            raise ProcessDied(f"{self.name} has lost a node: {error}") from None
        finally:
            remove_placement_group(group)  # ends the parts that are left

    def _part(self, nodes: Nodes, index: int, host: str, port: int) -> Job:
        """Return the job of one node, which runs the command under torchrun."""
        ranks = ("--nnodes", nodes.count, "--node-rank", index, "--nproc-per-node", nodes.ranks)
        master = ("--master-addr", host, "--master-port", port)
        command = (self.command[0], *TORCHRUN, *map(str, (*ranks, *master)), *self.command[1:])
        log = self.log.with_suffix(f".{index}.log") if index else self.log
        return replace(self, command=command, log=log)


def _free_address() -> tuple[str, int]:
    with socket.socket() as probe:
        probe.bind(("", 0))
        return ray.util.get_node_ip_address(), probe.getsockname()[1]
