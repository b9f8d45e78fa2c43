"""The supervisor's backend at a site: the learner as a child of `dd-lightning join`.

If an earlier learner has saved work that it could not send, a start first uploads it ("hands it
in").
"""

from __future__ import annotations

import contextlib
import re
import signal
import sys
import time

from dd_lightning.errors import ExitCode, OutageError, SettingError
from dd_lightning.host.waiting import repeating
from dd_lightning.launch.jobs.learner_command import learner_command
from dd_lightning.launch.sites.local_site import LocalSite, show
from dd_lightning.launch.sites.updates import CURRENT, Updates
from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.protocol.messages import RUN_STOPPED, WORK_LOST
from dd_lightning.protocol.sites.site_states import CRASHED, STARTING
from dd_lightning.records.overview import TimeLeft, share_done, site_line
from dd_lightning.supervision.ending import LEAVE_S, end_learners
from dd_lightning.supervision.logs import NewLines
from dd_lightning.supervision.processes import Child, Process
from dd_lightning.supervision.restarts import (
    FINAL,
    GIVE_UP,
    HAND_BACK,
    RESTART,
    Decision,
    Restarts,
)
from dd_lightning.supervision.supervisor import Job, Supervisor

HAND_IN = [sys.executable, "-m", "dd_lightning.learner.exchange.unsent"]
WARNING = re.compile(r"^[\d :,-]+ WARNING (.*)", re.MULTILINE)
REPORT_EVERY_S = 15.0
OTHER_RANKS_EVERY_S = 300.0
LAST_REPORT_S = 20.0


class SiteLearner(Job[Process]):
    """Runs a site's learner, shows its log, and reports home. Raises SettingError or OutageError.

    Attributes:
        is_run_stopped: the learner has logged that the run was stopped at home.
        lost_work: its warning that its last steps came too late, if it has given one.
    """

    name = "its learner"

    def __init__(self, site: LocalSite, uplink: Uplink, updates: Updates) -> None:
        self.is_run_stopped = False
        self.lost_work = ""
        self._site = site
        self._uplink = uplink
        self._updates = updates
        self._log = site.learner_folder / (
            f"learner-{site.rank}.log" if site.rank else "learner.log"
        )
        self._lines = NewLines(self._log)
        self._restarts: Restarts | None = None  # None where a scheduler restarts it
        self._reports = contextlib.ExitStack()  # has a thread while a process runs
        self._time_left = TimeLeft()
        self._hands_in = False
        self._was_told = False

    def run(self, once: bool) -> tuple[int, str]:
        """Return the learner's last exit code, and the reason if it has failed."""
        if not once:
            launcher = self._updates.experiment.launcher
            self._restarts = Restarts(launcher.max_restarts, launcher.restart_after_s)
            self._updates.may_restart = True
        decision = Supervisor().supervise(self, self._site.is_told_to_end)
        if decision.what == RESTART:
            return self._site.code_of_leaving(), ""
        return decision.code, decision.why

    def start(self) -> Process:
        site = self._site
        self.is_run_stopped = False
        self.lost_work = ""
        self._hands_in = site.unsent.exists()
        self._updates.before_start(trains=not self._hands_in)
        experiment = self._updates.experiment
        if self._hands_in and site.rank:
            self._uplink.wants_status = True
            return WaitForRankZero(site, experiment.launcher.queue_s + LEAVE_S)
        command, variables = learner_command(experiment, site.folder / CURRENT)
        if self._hands_in:
            site.say("hands in its saved work")
            command = HAND_IN
            variables = {}
        child = Child(self.name, command, self._log, site.environment(experiment) | variables)
        self._time_left = TimeLeft()
        # Reports have a thread, so that an outage cannot delay the handling of signals.
        every_s = OTHER_RANKS_EVERY_S if site.rank else REPORT_EVERY_S
        self._reports.enter_context(repeating(self._report, every_s, LAST_REPORT_S))
        return child

    def watch(self, process: Process) -> None:
        self.show(self._lines.read())
        if self._updates.must_restart:
            self.end(process)

    def end(self, process: Process) -> None:
        self._was_told = self._site.is_told_to_end()
        is_evicted = self._site.interrupt.signal == signal.SIGTERM
        if is_evicted and self._site.is_under_srun and isinstance(process, Child):
            process.was_told = True  # Slurm signals every process of a job itself
        with self._reports:
            end_learners([process], self._site.say)
            self.show(self._lines.read())

    def judge(self, process: Process, code: int, seconds: float) -> Decision:
        """Decide on a restart, and tell home of it. Otherwise `why` is the failure or ""."""
        site = self._site
        code, failure = self._result(process, code)
        if self._restarts is None or code in FINAL or site.is_told_to_end():
            return Decision(HAND_BACK, failure, code)
        queue_s = self._updates.experiment.launcher.queue_s
        if self._updates.must_restart:
            site.say("starts its learner again, with its new settings or key")
            self._uplink.report(queue_s, gives_up=site.is_told_to_end)
            return Decision(RESTART, "", code)
        decision = self._restarts.after_seconds(code, seconds)
        if decision.what == GIVE_UP:
            return Decision(GIVE_UP, f"given up ({decision.why}): {failure}", ExitCode.FAILED)
        message = f"{failure or 'its learner has ended before the run'}; it is started again"
        site.say(message)
        state = CRASHED if failure else STARTING
        self._uplink.report(queue_s, None, message, site.is_told_to_end, state)
        return decision

    def _result(self, process: Process, code: int) -> tuple[int, str]:
        """Return what a process's exit code means for the site, and the reason if it has failed."""
        if self._was_told:
            return self._site.code_of_leaving(), ""
        if self._updates.must_restart and not self.is_run_stopped:
            return ExitCode.MOVED, ""
        if code == ExitCode.FINISHED:
            return ExitCode.MOVED if self._has_more_to_train() else code, ""
        if code in (ExitCode.MOVED, ExitCode.INTERRUPTED):
            return code, ""
        causes = (process.description(), self._site.disk_problem(), process.reason())
        failure = ": ".join(filter(None, causes))
        return code if code == ExitCode.WRONG_SETTING else ExitCode.FAILED, failure

    def _has_more_to_train(self) -> bool:
        """Ask the run whether it goes on for a learner that has finished."""
        if self._site.rank == 0 and self._site.unsent.exists():
            raise OutageError("no syncer has confirmed its last steps, so the model lacks them")
        if self.is_run_stopped:
            return False
        goes_on = False
        with contextlib.suppress(OutageError, SettingError):  # the run may have ended
            self._uplink.report()
            goes_on = self._hands_in and (share_done(self._uplink.status) or 1) < 1
        self._updates.refuse_stale_file()
        return goes_on or self._updates.is_extended

    def show(self, output: str) -> None:
        """Print the learner's output, and note the warnings and events that it tells of."""
        show(output)
        self.is_run_stopped |= RUN_STOPPED in output
        if match := re.search(f"{WORK_LOST}.*", output):
            self.lost_work = match[0]
        for warning in WARNING.findall(output):
            self._uplink.quote(warning)

    def _report(self) -> None:
        with contextlib.suppress(OutageError, SettingError):  # the learner logs outages
            self._uplink.report()
            if self._uplink.status:
                status = self._time_left.add_to(self._uplink.status, time.monotonic())
                self._site.say(site_line(status, self._site.file.name))
                self._updates.plan_restart(status)


class WaitForRankZero(Process):
    """Stands for another rank while rank 0 hands in, so that all ranks end with the same code.

    Kubernetes would not start a pod again that has ended with 0, and the others need it.
    """

    name = "the wait for rank 0"

    def __init__(self, site: LocalSite, timeout_s: float) -> None:
        self._site = site
        self._deadline = time.monotonic() + timeout_s
        self._code: int | None = None

    def exit_code(self) -> int | None:
        if self._code is None and not self._site.unsent.exists():
            self._code = ExitCode.FINISHED
        if self._code is None and time.monotonic() > self._deadline:
            raise OutageError("rank 0 has not handed in the site's last steps")
        return self._code

    def terminate(self) -> None:
        if self._code is None:
            self._code = ExitCode.INTERRUPTED
