"""A site's learner as a job of the site's own Slurm or Ray."""

from __future__ import annotations

import contextlib
import time

import msgspec

from dd_lightning.errors import ExitCode, OutageError, SettingError
from dd_lightning.experiment.running.restarts import (
    CRASH_LOOP,
    QUICK_CRASH_S,
)
from dd_lightning.experiment.running.roles import learner_role
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.tree import NO_NETWORK, Settings
from dd_lightning.host.logs import failure_reason
from dd_lightning.launch.clusters.cluster import ASK_ENGINE_MOST_S, ASK_ENGINE_S, engine_of
from dd_lightning.launch.clusters.engine import NoAnswer, RunProcesses, ended_jobs, learner_job
from dd_lightning.launch.sites.local_site import LocalSite
from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.sites.site_states import QUEUED

IN_A_QUEUE = ("pending", "waits")  # how the states of Slurm's and Ray's engines begin then
LEARNER = "0"  # To the engine, the site is a run of one learner.
ROLE = learner_role(LEARNER)


class SchedulerJob:
    """The job runs `join --once`, so it reports home itself, and on Slurm outlives this process."""

    def __init__(self, site: LocalSite, uplink: Uplink) -> None:
        self._site = site
        self._uplink = uplink
        self._engine = engine_of(site.file.settings, site.folder)
        self._state: str | None = "submitted"  # None: the scheduler no longer has it
        self._pause_s = ASK_ENGINE_S
        self._due_s = 0.0

    @property
    def has_ended(self) -> bool:
        """Whether the job has left the scheduler, or has written its exit code."""
        return self._state is None or ended_jobs(self._site.folder, [LEARNER]) is not None

    def submit(self, experiment: Experiment) -> None:
        """Submit the job, unless an earlier `join` has. Raises NoAnswer."""
        if self._engine.states():
            return
        folder = self._site.folder
        learner_job(folder, LEARNER).unlink(missing_ok=True)
        # Without a syncer each start fails as a quick crash, so the job ends.
        wait_s = min(experiment.launcher.queue_s / CRASH_LOOP, QUICK_CRASH_S / 2)
        command = self._site.join_command(wait_s, "--once")
        self._engine.submit(self._settings(experiment), RunProcesses(folder, (), command))

    def cancel(self) -> None:
        """End the job. Raises NoAnswer."""
        self._engine.cancel()

    def poll(self) -> None:
        """Ask the scheduler for the job's state, at growing intervals."""
        if time.monotonic() < self._due_s:
            return
        with contextlib.suppress(NoAnswer):
            self._note(self._engine.states().get(ROLE))
        self._due_s = time.monotonic() + self._pause_s
        self._pause_s = min(2 * self._pause_s, ASK_ENGINE_MOST_S)

    def outcome(self) -> tuple[int, str]:
        """Return the ended job's exit code, and the reason if it has failed."""
        # A job that was cancelled in the queue has written no code.
        (code,) = ended_jobs(self._site.folder, [LEARNER]) or [ExitCode.INTERRUPTED]
        if code in (ExitCode.FINISHED, ExitCode.INTERRUPTED):
            return code, ""
        return code, f"its job has failed: {failure_reason(self._engine.log(ROLE))}"

    def _note(self, state: str | None) -> None:
        before = self._state
        self._state = state
        if state not in (before, None):
            self._site.say(f"its job: {state} ({self._engine.log(ROLE)})")
        if state is not None and state.startswith(IN_A_QUEUE):
            with contextlib.suppress(OutageError, SettingError):  # The job will say so itself.
                self._uplink.report(reason=state, state=QUEUED)

    def _settings(self, experiment: Experiment) -> Settings:
        """Return settings for the engine, which reads none of the syncer, network or faults."""
        values = self._site.file.settings
        return Settings(
            values,
            msgspec.structs.replace(experiment, learners=1),
            SyncerConfig(),
            WanProfile.from_config(NO_NETWORK),
            experiment.fault_plan(),
        )
