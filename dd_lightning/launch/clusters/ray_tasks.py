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
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.host.cores import CORES
from dd_lightning.host.ending import MOST_LEAVE_S
from dd_lightning.launch.clusters.engine import JOBS, RunProcesses, learner_job, syncer_job
from dd_lightning.launch.clusters.ray_jobs import Job, Nodes, ProcessDied
from dd_lightning.launch.clusters.syncer_job import syncer_options
from dd_lightning.learner.process.machine import CPUS_PER_GPU
from dd_lightning.scheduler import DEVICES

log = logging.getLogger(__name__)
FOLDER = "ray"  # of logs
CANCEL_S = 10.0  # at most, for cancelled tasks to end
# a lost node or worker is retried by Ray itself; `Job.run` says when else
RETRIES = {"max_retries": -1, "retry_exceptions": [ProcessDied]}


def ranks_per_node(options: Mapping[str, Any], devices: int) -> int:
    """One for each GPU that a task's options book; without any, `devices`."""
    return math.ceil(options.get("num_gpus") or devices)


class RayTasks:
    """The jobs of one run; as an `Engine`."""

    def __init__(self, run: Path) -> None:
        self._run = run
        self._tasks: dict[str, Any] = {}
        self._nodes: list[Nodes] = []

    def submit(self, settings: Settings, processes: RunProcesses) -> None:
        """Ray waits until a node has what a task needs; an autoscaler adds one."""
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

        def start(
            role: str, command: Sequence[str], options: Mapping[str, Any], **more: Any
        ) -> None:
            more |= {"pause_s": launcher.restart_after_s, "max_restarts": launcher.max_restarts}
            threads = launcher.threads_per_process
            job = Job(role, command, self.log(role), threads, launcher.setup, **more)
            task = ray.remote(Job.run).options(**{"name": role, **RETRIES, **options})
            self._tasks[role] = task.remote(job)
            if job.nodes is not None:
                self._nodes.append(job.nodes)

        syncers = {0: processes.head, **processes.syncers} if processes.head else {}
        for index, command in syncers.items():
            options = syncer_options(settings, index)
            granted = {CORES: str(math.ceil(options.get("num_cpus") or 1))}
            ended = syncer_job(self._run, index) if index else None
            start(syncer_role(index), command, options, environment=granted, ended=ended)
        given = dict(launcher.learner or {})
        count = int(given.pop("nodes", 1))
        if given.get("num_cpus") is None:
            given["num_cpus"] = math.ceil(CPUS_PER_GPU * (given.get("num_gpus") or 0)) or 1
        ranks = ranks_per_node(given, settings.experiment.learner.devices)
        booked = {DEVICES: str(ranks)} if given.get("num_gpus") else {}
        first = with_learner_memory(settings, given, ranks, bool(booked), count)
        others = with_learner_memory(settings, given, ranks, bool(booked), count, is_first=False)
        for learner in settings.learner_ids:
            start(
                learner_role(learner),
                processes.learner,
                first if count == 1 else {"num_cpus": 0},  # then it only places its parts
                environment=processes.learner_environment(learner) | booked,
                ended=learner_job(self._run, learner),
                nodes=None if count == 1 else Nodes(count, ranks, others, first=first),
            )

    def states(self) -> dict[str, str]:
        """Of the tasks that this launcher has submitted; Ray's dashboard says where they are."""
        ended = []
        if self._tasks:
            ended, _ = ray.wait(list(self._tasks.values()), num_returns=len(self._tasks), timeout=0)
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
        """Their processes get SIGTERM and may save. Then their nodes are free for the next run."""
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
        """In `RUN/ray`."""
        return self._run / FOLDER / f"{role.replace(' ', '-')}.log"
