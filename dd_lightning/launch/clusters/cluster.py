"""One run on a cluster: an engine places, restarts and logs its processes; here is what they are.

A run has a head job (the syncer, and all that belongs to the run as a whole) and a job for each
further syncer and each learner. They meet in the run folder, which all machines share. So the run
goes on without the launcher, and the same command finds it again.
"""

from __future__ import annotations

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
from dd_lightning.experiment.running.roles import SYNCER, learner_role
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.host.logs import failure_reason
from dd_lightning.launch.clusters.engine import (
    Engine,
    NoAnswer,
    RunProcesses,
    failed_jobs,
    forget_jobs,
)
from dd_lightning.launch.clusters.syncer_job import about_syncer_job
from dd_lightning.launch.jobs.starter import ProcessStarter
from dd_lightning.launch.jobs.syncers import saving_s
from dd_lightning.launch.sweep import read_status
from dd_lightning.records.tape import SUMMARY, TAPE

RUNNING = "running"  # an outcome: the launcher has left, the run goes on
WATCH_S = 0.1
ASK_ENGINE_S, ASK_ENGINE_MOST_S = 2.0, 60.0  # between two questions about its jobs
STOP_S = 60.0  # from "end the run" until its jobs are ended the hard way


def engine_of(values: Mapping[str, Any], folder: Path) -> Engine:
    """That of a run's configuration (`launcher.name`)."""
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
    say, launcher = View(folder).say, settings.launcher
    if not settings.experiment.is_script:
        starter = ProcessStarter(settings, folder, Interrupt(), say)
        starter.make_data()
        if starter.parameters and not launcher.parameters:
            launcher = structs.replace(
                launcher, parameters=starter.parameters, frozen_parameters=starter.frozen_parameters
            )
        experiment = structs.replace(settings.experiment, launcher=launcher)
        settings = replace(settings, experiment=experiment)
    say(about_syncer_job(settings))
    engine.submit(settings, RunProcesses.of_experiment(settings, folder))


def watch_run(engine: Engine, folder: Path, view: View, wait: bool = True) -> Outcome:
    """Watch a run that the engine has, to its end.

    Args:
        wait: false: only say where it is.
    """
    if not wait:
        command = shlex.join(["dd-lightning", "status", str(folder), "--watch"])
        view.say(f"the cluster has it: `{command}` shows it")
        return Outcome(RUNNING)
    jobs = Jobs(engine, folder, view.say)
    with Interrupt() as interrupt:
        with view:
            while not interrupt.requested and not jobs.is_over():
                view.refresh()
                time.sleep(WATCH_S)
        if interrupt.requested and not jobs.is_over():
            asks = interrupt.signal == signal.SIGINT  # SIGTERM is meant for this process alone
            if not asks or not _wants_to_end():
                return Outcome(RUNNING)
            _end(folder, engine, jobs)
            return Outcome("interrupted")
    status = read_status(folder) or "failed"
    if status == "finished":
        return Outcome(status)
    log = engine.log(SYNCER)
    last_words = ": ".join(filter(None, (f"its last words are in {log}", failure_reason(log))))
    return Outcome(status, ["; ".join([*jobs.failures[:1], last_words])])


class Jobs:
    """What the engine has said of a run's jobs.

    A scheduler's controller serves a whole cluster, and must not be polled. The pauses between
    questions double while nothing changes, and begin anew when the run's folder shows a change.
    """

    def __init__(
        self,
        engine: Engine,
        folder: Path,
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._engine, self._folder, self._say, self._clock = engine, folder, say, clock
        self._states: dict[str, str] | None = None  # None until the first answer
        self._is_silent = False
        self._asked_s, self._pause_s = float("-inf"), ASK_ENGINE_S
        self._signs: tuple[bool, ...] = ()
        self.failures: list[str] = []  # a sentence for each learner that has failed for good

    def is_over(self) -> bool:
        """Whether it is known for certain that the head's job has ended; asks where that is due."""
        signs = tuple((self._folder / name).exists() for name in (TAPE, SUMMARY))
        if signs != self._signs:
            self._signs, self._pause_s = signs, ASK_ENGINE_S
        if self._clock() - self._asked_s >= self._pause_s:
            self._pause_s = min(2 * self._pause_s, ASK_ENGINE_MOST_S)
            self._ask()
            self._asked_s = self._clock()
        return self._states is not None and SYNCER not in self._states

    def _ask(self) -> None:
        try:
            states = self._engine.states()
        except NoAnswer as error:
            if read_status(self._folder) == "finished":
                self._states = {}
            elif not self._is_silent:
                self._say(f"{error}; the run needs no answer, and is watched on")
            self._is_silent = True
            return
        known = self._states or {}
        for role in sorted(states.keys() | known.keys()):
            if (state := states.get(role, "ended")) != known.get(role):
                self._say(f"{role}: {state}")
                self._pause_s = ASK_ENGINE_S
        self._states, self._is_silent = states, False
        for learner, code in failed_jobs(self._folder).items():
            log = self._engine.log(role := learner_role(learner))
            failure = f"{role} has failed with exit code {code}: {failure_reason(log)} ({log})"
            if failure not in self.failures:
                self.failures.append(failure)
                self._say(failure)


def _wants_to_end() -> bool:
    """Whether the user at the terminal wants the run itself to end; nobody there: no."""
    if not sys.stdin.isatty():
        return False
    try:
        return input("Leave the run running (Enter), or end it (e)? ").strip().lower() == "e"
    except (EOFError, KeyboardInterrupt):
        return False


def _end(folder: Path, engine: Engine, jobs: Jobs) -> None:
    """As `dd-lightning stop`: in order if the syncer answers; then whatever is left."""
    try:
        with Asker(str(folder)) as asker:
            asker.ask("stop")
        deadline = time.monotonic() + STOP_S + saving_s(folder)
        while not jobs.is_over() and time.monotonic() < deadline:
            time.sleep(WATCH_S)
    except (OSError, ValueError):
        pass  # it is not running now, or never was
    engine.cancel()
