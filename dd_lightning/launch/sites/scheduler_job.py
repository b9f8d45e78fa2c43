"""A site's learner as a job of the site's own Slurm or Ray."""

from __future__ import annotations

import contextlib
import signal

import msgspec

from dd_lightning.errors import ExitCode, OutageError, SettingError
from dd_lightning.experiment.running.roles import learner_role
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.tree import NO_NETWORK, Settings
from dd_lightning.host.waiting import wait_until
from dd_lightning.launch.clusters.cluster import engine_of
from dd_lightning.launch.clusters.engine import (
    JobStates,
    NoAnswer,
    RunProcesses,
)
from dd_lightning.launch.clusters.exit_codes import exit_codes, forget_jobs
from dd_lightning.launch.sites.local_site import LocalSite
from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.sites.site_states import QUEUED
from dd_lightning.supervision.logs import failure_reason
from dd_lightning.supervision.restarts import (
    CRASH_LOOP,
    IN_ORDER,
    QUICK_CRASH_S,
)

IN_A_QUEUE = ("pending", "waits")  # how the states of Slurm's and Ray's engines begin then
ROLE = learner_role("0")  # To the engine, the site is a run of one learner.


class SchedulerJob:
    """The job runs `join --once`, so it reports home itself, and on Slurm outlives this process."""

    def __init__(self, site: LocalSite, uplink: Uplink) -> None:
        self._site = site
        self._uplink = uplink
        self._engine = engine_of(site.file.settings, site.folder)
        self._states = JobStates(self._engine)

    def run(self, experiment: Experiment) -> tuple[int, str]:
        """Submit the job unless an earlier `join` has, and watch it. Raises OutageError.

        Returns:
            The exit code, and the reason if the job has failed.
        """
        site = self._site
        try:
            if not self._engine.states():
                self._submit(experiment)
            wait_until(lambda: self._has_ended() or site.is_told_to_end())
            if not self._has_ended():
                if site.interrupt.signal == signal.SIGTERM:  # meant for this process alone
                    return ExitCode.MOVED, ""
                self._engine.cancel()
                return ExitCode.INTERRUPTED, ""
        except NoAnswer as error:
            raise OutageError(str(error)) from error
        if (code := self._exit_code()) is None:  # it was cancelled in the queue
            return ExitCode.INTERRUPTED, ""
        if code in IN_ORDER:
            return code, ""
        return code, f"its job has failed: {failure_reason(self._engine.log(ROLE))}"

    def _submit(self, experiment: Experiment) -> None:
        folder = self._site.folder
        forget_jobs(folder)
        # Without a syncer each start fails as a quick crash, so the job ends.
        wait_s = min(experiment.launcher.queue_s / CRASH_LOOP, QUICK_CRASH_S / 2)
        command = self._site.join_command(wait_s, "--once")
        self._engine.submit(self._settings(experiment), RunProcesses(folder, (), command))

    def _exit_code(self) -> int | None:
        return exit_codes(self._site.folder, "learner").get(ROLE)

    def _has_ended(self) -> bool:
        """Return whether the job has written its exit code or has left the scheduler."""
        if self._exit_code() is not None:
            return True
        with contextlib.suppress(NoAnswer):
            if (changes := self._states.changes()) is not None:
                self._tell(is_new=ROLE in changes)
        return self._states.has_ended(ROLE)

    def _tell(self, is_new: bool) -> None:
        """Show the job's state if it is new, and keep home informed while the job is queued."""
        state = (self._states.known or {}).get(ROLE, "")
        if state and is_new:
            self._site.say(f"its job: {state} ({self._engine.log(ROLE)})")
        if state.startswith(IN_A_QUEUE):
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
