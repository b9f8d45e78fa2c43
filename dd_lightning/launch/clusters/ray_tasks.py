"""A run on Ray: each job is a task, which Ray places, and runs again elsewhere when it dies.

The run folder is on storage that all nodes share, as for Ray Train. The tasks live as long as the
launcher: `ray job submit -- dd-lightning launch launcher=ray ...` keeps that in the cluster.
"""

from __future__ import annotations

import atexit
import logging
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import ray

from dd_lightning.errors import SettingError
from dd_lightning.experiment.job_sizes import with_learner_memory
from dd_lightning.experiment.running.roles import SYNCER, learner_role, syncer_role
from dd_lightning.experiment.settings.launcher import Launcher
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.host.cores import CORES
from dd_lightning.launch.clusters.engine import RunProcesses
from dd_lightning.launch.clusters.exit_codes import JOBS, code_file
from dd_lightning.launch.clusters.ray_jobs import Nodes, ProcessDied, RayJob
from dd_lightning.launch.clusters.syncer_job import syncer_options
from dd_lightning.learner.process.machine import CPUS_PER_GPU
from dd_lightning.scheduler import DEVICES
from dd_lightning.supervision.ending import MOST_LEAVE_S
from dd_lightning.supervision.restarts import Restarts

log = logging.getLogger(__name__)
FOLDER = "ray"  # of logs
CANCEL_S = 10.0  # at most, for cancelled tasks to end
# a lost node or worker is retried by Ray itself; `RayJob.run` says when else
RETRIES = {"max_retries": -1, "retry_exceptions": [ProcessDied]}


def ranks_per_node(options: Mapping[str, Any], devices: int) -> int:
    """Return a rank for each GPU that a task's options book, or else `devices`."""
    return math.ceil(options.get("num_gpus") or devices)


class RayTasks:
    """The `Engine` that submits one run's jobs as Ray tasks."""

    def __init__(self, run: Path) -> None:
        self._run = run
        self._tasks: dict[str, Any] = {}
        self._nodes: list[Nodes] = []

    def submit(self, settings: Settings, processes: RunProcesses) -> None:
        """Submit the tasks. Ray waits until a node has what a task needs."""
        launcher = settings.launcher
        if not launcher.wait:
            raise SettingError(
                "launcher.wait is False; allowed: true under launcher=ray, whose tasks end with "
                "the launcher. Submit that itself: `ray job submit --no-wait -- dd-lightning "
                "launch ...`."
            )
        (self._run / JOBS).mkdir(exist_ok=True)
        if not ray.is_initialized():
            ray.init(log_to_driver=False)  # the cluster of RAY_ADDRESS, else one of this machine
        atexit.register(self.cancel)  # before Ray's own, which kills the tasks

        if processes.head:
            for index, command in {0: processes.head, **processes.syncers}.items():
                options = syncer_options(settings, index)
                granted = {CORES: str(math.ceil(options.get("num_cpus") or 1))}
                self._submit(launcher, syncer_role(index), command, granted, options)
        self._submit_learners(settings, processes)

    def _submit_learners(self, settings: Settings, processes: RunProcesses) -> None:
        launcher = settings.launcher
        given = dict(launcher.learner or {})
        count = int(given.pop("nodes", 1))
        if given.get("num_cpus") is None:
            given["num_cpus"] = math.ceil(CPUS_PER_GPU * (given.get("num_gpus") or 0)) or 1
        ranks = ranks_per_node(given, settings.experiment.learner.devices)
        booked = {DEVICES: str(ranks)} if given.get("num_gpus") else {}
        first = with_learner_memory(settings, given, ranks, bool(booked), count)
        others = with_learner_memory(settings, given, ranks, bool(booked), count, is_first=False)
        for learner in settings.learner_ids:
            environment = processes.learner_environment(learner) | booked
            nodes = None if count == 1 else Nodes(count, ranks, others, first=first)
            options = first if nodes is None else {"num_cpus": 0}  # it only places its parts
            self._submit(
                launcher, learner_role(learner), processes.learner, environment, options, nodes
            )

    def _submit(
        self,
        launcher: Launcher,
        role: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        options: Mapping[str, Any],
        nodes: Nodes | None = None,
    ) -> None:
        job = RayJob(
            role,
            command,
            self.log(role),
            launcher.threads_per_process,
            launcher.setup,
            Restarts(launcher.max_restarts, launcher.restart_after_s),
            environment,
            None if role == SYNCER else code_file(self._run, role),
            nodes,
        )
        task = ray.remote(RayJob.run).options(**{"name": role, **RETRIES, **options})
        self._tasks[role] = task.remote(job)
        if nodes is not None:
            self._nodes.append(nodes)

    def states(self) -> dict[str, str]:
        """Return the states of the tasks that this launcher has submitted."""
        tasks = list(self._tasks.values())
        ended = ray.wait(tasks, num_returns=len(tasks), timeout=0)[0] if tasks else []
        if self._tasks.get(SYNCER) in ended:
            self.cancel()  # a learner that is left looks for a syncer in vain
        self._tasks = {role: task for role, task in self._tasks.items() if task not in ended}
        return {role: self._state(role) for role in self._tasks}

    def _state(self, role: str) -> str:
        if self.log(role).exists():
            return "with Ray"
        free = {name: round(left) for name, left in ray.available_resources().items()}
        asked = role.partition(" ")[0]
        return (
            f"waits for a node that has launcher.{asked}; {free.get('CPU', 0)} CPUs are free, and "
            f"{free.get('memory', 0) / 1e9:.0f} GB of memory"
        )

    def cancel(self) -> None:
        """Cancel the tasks, let their processes save, and free their nodes for the next run."""
        atexit.unregister(self.cancel)
        if not ray.is_initialized():
            return
        tasks = list(self._tasks.values())
        for task in tasks:
            ray.cancel(task)
        _, left = ray.wait(tasks, num_returns=len(tasks), timeout=MOST_LEAVE_S)
        for role, task in self._tasks.items():
            if task in left:
                log.warning("%s is killed, since it has not ended in %d s", role, MOST_LEAVE_S)
                ray.cancel(task, force=True)
        # a task that still runs could reserve its nodes again
        ray.wait(left, num_returns=len(left), timeout=CANCEL_S)
        self._tasks.clear()
        while self._nodes:
            self._nodes.pop().release()

    def log(self, role: str) -> Path:
        return self._run / FOLDER / f"{role.replace(' ', '-')}.log"
