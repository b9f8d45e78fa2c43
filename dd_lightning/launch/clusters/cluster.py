"""Submits a run to a cluster, and watches it from the login node.

A run has a head job (the syncer, and all that belongs to the run as a whole) and a job for each
further syncer and each learner. They meet in the run folder, which all machines share. So the run
goes on without the launcher, and the same command finds it again.
"""

from __future__ import annotations

import contextlib
import shlex
import signal
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from msgspec import structs

from dd_lightning.commands.status import Asker
from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.running.course import Outcome
from dd_lightning.experiment.running.roles import SYNCER
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.host.waiting import POLL_S, wait_until
from dd_lightning.launch.clusters.engine import Engine, JobStates, NoAnswer, RunProcesses
from dd_lightning.launch.clusters.exit_codes import failed_jobs, forget_jobs
from dd_lightning.launch.clusters.syncer_job import about_syncer_job
from dd_lightning.launch.jobs.preparation import make_data
from dd_lightning.launch.jobs.syncers import saving_s
from dd_lightning.records.tape import SUMMARY, TAPE
from dd_lightning.supervision.logs import failure_reason
from dd_lightning.syncer.opening import open_run

RUNNING = "running"  # an outcome: the launcher has left, the run goes on
STOP_S = 60.0  # from "end the run" until its jobs are ended the hard way


def engine_of(values: Mapping[str, Any], folder: Path) -> Engine:
    """Return the engine that a run's `launcher.name` names."""
    name = values["launcher"]["name"]
    if name == "slurm":
        from dd_lightning.launch.clusters.slurm import Slurm

        return Slurm(folder)
    from dd_lightning.launch.clusters.ray_tasks import RayTasks

    return RayTasks(folder)


def submit_run(engine: Engine, settings: Settings, folder: Path) -> None:
    """Write what the jobs read, prepare the data once, and hand the run over."""
    if settings.resume is None:
        write_configs(settings, folder)
    (folder / SUMMARY).unlink(missing_ok=True)  # of the start before
    forget_jobs(folder)
    say = View(folder).say
    if not settings.experiment.is_script:
        parameters, frozen = make_data(settings, folder, say)
        if parameters and not settings.launcher.parameters:
            sized = structs.replace(
                settings.launcher, parameters=parameters, frozen_parameters=frozen
            )
            experiment = structs.replace(settings.experiment, launcher=sized)
            settings = replace(settings, experiment=experiment)
    say(about_syncer_job(settings))
    engine.submit(settings, RunProcesses.of_experiment(settings, folder))


def watch_run(engine: Engine, folder: Path, view: View, wait: bool = True) -> Outcome:
    """Watch a run that the engine has, to its end.

    Args:
        wait: if False, only say how to see the run.
    """
    if not wait:
        command = shlex.join(["dd-lightning", "status", str(folder), "--watch"])
        view.say(f"the cluster has it: `{command}` shows it")
        return Outcome(RUNNING)
    jobs = ClusterWatch(engine, folder, view.say)
    with Interrupt() as interrupt:
        with view:
            while not interrupt.requested and not jobs.is_over():
                view.refresh()
                time.sleep(POLL_S)
        if interrupt.requested and not jobs.is_over():
            asks = interrupt.signal == signal.SIGINT  # SIGTERM is meant for this process alone
            if not asks or not _wants_to_end():
                return Outcome(RUNNING)
            _end(folder, engine, jobs)
            return Outcome("interrupted")
    status = open_run(folder).status or "failed"
    if status == "finished":
        return Outcome(status)
    log = engine.log(SYNCER)
    last_words = ": ".join(filter(None, (f"its last words are in {log}", failure_reason(log))))
    return Outcome(status, ["; ".join([*jobs.failures[:1], last_words])])


class ClusterWatch:
    """Tells the user what becomes of a run's jobs.

    Attributes:
        failures: a sentence for each learner that has failed for good.
    """

    def __init__(
        self,
        engine: Engine,
        folder: Path,
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.failures: list[str] = []
        self._engine = engine
        self._folder = folder
        self._say = say
        self._states = JobStates(engine, clock)
        self._is_silent = False
        self._signs: list[bool] = []  # of the run's beginning and end, in its folder

    def is_over(self) -> bool:
        """Return whether the head's job is known to have ended, after asking if that is due."""
        signs = [(self._folder / name).exists() for name in (TAPE, SUMMARY)]
        if signs != self._signs:
            self._signs = signs
            self._states.expect_news()
        try:
            if (changes := self._states.changes()) is not None:
                self._is_silent = False
                self._tell(changes)
        except NoAnswer as error:
            if open_run(self._folder).status == "finished":
                self._states.known = {}
            elif not self._is_silent:
                self._say(f"{error}; the run needs no answer, and is watched on")
            self._is_silent = True
        return self._states.has_ended(SYNCER)

    def _tell(self, changes: Mapping[str, str]) -> None:
        for role, state in changes.items():
            self._say(f"{role}: {state}")
        for role, code in failed_jobs(self._folder, "learner").items():
            log = self._engine.log(role)
            failure = f"{role} has failed with exit code {code}: {failure_reason(log)} ({log})"
            if failure not in self.failures:
                self.failures.append(failure)
                self._say(failure)


def _wants_to_end() -> bool:
    """Ask the user whether the run itself is to end. Without a terminal it goes on."""
    if not sys.stdin.isatty():
        return False
    try:
        return input("Leave the run running (Enter), or end it (e)? ").strip().lower() == "e"
    except (EOFError, KeyboardInterrupt):
        return False


def _end(folder: Path, engine: Engine, jobs: ClusterWatch) -> None:
    """Stop the run in order if its syncer answers, and then cancel whatever is left."""
    with contextlib.suppress(OSError, ValueError):  # it is not running now, or never was
        with Asker(str(folder)) as asker:
            asker.ask("stop")
        wait_until(jobs.is_over, STOP_S + saving_s(folder))
    engine.cancel()
