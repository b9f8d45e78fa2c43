"""The supervisor's backend inside a Ray task, which runs one of a run's jobs to its end.

A crash is started again in place, and given up in a crash loop. A process that was evicted, or
whose node is lost, is placed anew by Ray, and that is not counted.
"""

from __future__ import annotations

import shlex
import signal
import socket
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import ray
from ray import exceptions
from ray.util.placement_group import get_placement_group, placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from dd_lightning.errors import ExitCode
from dd_lightning.files import write_atomically
from dd_lightning.scheduler import RETURNS
from dd_lightning.supervision.ending import MOST_LEAVE_S, end_learners
from dd_lightning.supervision.processes import Child, Process, scrubbed_environment
from dd_lightning.supervision.restarts import HAND_BACK, Decision, Restarts
from dd_lightning.supervision.supervisor import Job, Supervisor

EVICTED = (ExitCode.MOVED, -signal.SIGTERM)
LOST = (  # how Ray tells of a task whose node or worker is gone
    exceptions.NodeDiedError,
    exceptions.WorkerCrashedError,
    exceptions.LocalRayletDiedError,
    exceptions.ObjectLostError,
    exceptions.TaskPlacementGroupRemoved,
    exceptions.OutOfMemoryError,
)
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


@dataclass
class RayJob(Job[Process]):
    """A command for a worker of Ray. Its process ends with that worker, however the worker ends.

    Args:
        code_file: gets its last exit code.
        nodes: the job's nodes, if it has several.
    """

    name: str
    command: Sequence[str]
    log: Path
    threads: int
    setup: str
    restarts: Restarts
    environment: Mapping[str, str] = field(default_factory=dict)
    code_file: Path | None = None
    nodes: Nodes | None = None

    def run(self) -> int:
        """Be the Ray task, and return the last exit code. Raises ProcessDied to be placed anew.

        Ray cancels a task with KeyboardInterrupt, on which the supervisor lets the process save.
        """
        if self.code_file is not None:
            write_atomically(self.code_file, "")
        decision = Supervisor().supervise(self)
        if decision.what == HAND_BACK:
            raise ProcessDied(f"{self.name} {decision.why}")
        if self.code_file is not None:
            write_atomically(self.code_file, f"{decision.code:d}")
        return decision.code

    def start(self) -> Process:
        if self.nodes is not None:
            return NodeGroup(self, self.nodes)
        # Ray starts its workers with SIGINT blocked, and children inherit that.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        shell = ("bash", "-c", f"{self.setup}\nexec {shlex.join(self.command)}")
        variables = {**self.environment, RETURNS: "true"}  # Ray starts it again
        return Child(self.name, shell, self.log, scrubbed_environment(self.threads, variables))

    def end(self, process: Process) -> None:
        if isinstance(process, NodeGroup):
            process.end()
        else:
            end_learners([process], self._log)

    def judge(self, process: Process, code: int, seconds: float) -> Decision:
        if code in EVICTED:
            why = f"was evicted from {socket.gethostname()}"
            return Decision(HAND_BACK, "has lost a node" if self.nodes else why, code)
        return self.restarts.after_seconds(code, seconds)

    def _log(self, line: str) -> None:
        with self.log.open("a") as file:
            print(line, file=file)


class NodeGroup(Process):
    """One start of a job on several nodes, with a task on each. It waits until Ray has the nodes.

    It has ended when all tasks have finished, or as soon as one has not.
    """

    def __init__(self, job: RayJob, nodes: Nodes) -> None:
        self._nodes = nodes
        self._tasks: list[Any] = []  # that still run
        self._code: int | None = None
        labels = nodes.options.get("label_selector")
        selectors: Any = {"bundle_label_selector": [labels] * nodes.count} if labels else {}
        bundles = [nodes.bundle(index) for index in range(nodes.count)]
        nodes.release()  # an earlier attempt of this task may have died with its node
        self._group = placement_group(bundles, "STRICT_SPREAD", name=nodes.name, **selectors)
        try:
            ray.get(self._group.ready())
            host, port = ray.get(self._submit(0, _free_address))
            for index in range(nodes.count):
                self._tasks.append(
                    self._submit(index, RayJob.run, self._part(job, index, host, port))
                )
        except LOST:
            self._code = ExitCode.MOVED
        except BaseException:
            self.end()
            raise

    def exit_code(self) -> int | None:
        while self._code is None:
            done, self._tasks = ray.wait(self._tasks, timeout=0)
            if not done:
                break
            try:
                code = ray.get(done[0])
            except (ProcessDied, *LOST):
                code = ExitCode.MOVED
            if code != ExitCode.FINISHED or not self._tasks:
                self._code = code
        return self._code

    def end(self) -> None:
        """Give the nodes back, which ends the tasks that are left."""
        try:
            if self._code is None:  # they are cancelled with this task, and are saving
                ray.wait(self._tasks, num_returns=len(self._tasks), timeout=MOST_LEAVE_S)
        finally:
            remove_placement_group(self._group)

    def _submit(self, index: int, function: Any, *arguments: Any) -> Any:
        place = PlacementGroupSchedulingStrategy(self._group, index)
        options = {**self._nodes.options_of(index), "max_retries": 0, "scheduling_strategy": place}
        return ray.remote(function).options(**options).remote(*arguments)

    def _part(self, job: RayJob, index: int, host: str, port: int) -> RayJob:
        """Return the job of one node, which runs the command once under torchrun."""
        nodes = self._nodes
        ranks = ("--nnodes", nodes.count, "--node-rank", index, "--nproc-per-node", nodes.ranks)
        master = ("--master-addr", host, "--master-port", port)
        command = (job.command[0], *TORCHRUN, *map(str, (*ranks, *master)), *job.command[1:])
        log = job.log.with_suffix(f".{index}.log") if index else job.log
        once = Restarts(0, 0.0)
        return replace(job, command=command, log=log, restarts=once, code_file=None, nodes=None)


def _free_address() -> tuple[str, int]:
    with socket.socket() as probe:
        probe.bind(("", 0))
        return ray.util.get_node_ip_address(), probe.getsockname()[1]
