"""Runs a site's learner: as a child that is restarted, or as a job of the site's Slurm or Ray.

This is the work of `dd-lightning join`. It also reports the site's state to the syncer, and first
uploads ("hands in") any work that an earlier learner has saved but could not send.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path

from dd_lightning.errors import ExitCode, OutageError, SettingError
from dd_lightning.experiment.running.restarts import (
    FINAL,
    RESTART,
    Restarts,
)
from dd_lightning.host.ending import LEAVE_S, end_learners
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.host.logs import NewLines
from dd_lightning.host.processes import Child
from dd_lightning.launch.clusters.engine import NoAnswer
from dd_lightning.launch.jobs.learner_command import learner_command
from dd_lightning.launch.sites.local_site import LocalSite, show
from dd_lightning.launch.sites.scheduler_job import SchedulerJob
from dd_lightning.launch.sites.site_file import (
    FileWatch,
    SiteFile,
)
from dd_lightning.launch.sites.updates import CURRENT, Updates
from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.protocol.messages import RUN_STOPPED, WORK_LOST
from dd_lightning.protocol.sites.site_states import CRASHED, LEFT, STARTING, STOPPED
from dd_lightning.records.overview import TimeLeft, merged_share, share_done, site_line
from dd_lightning.records.site_reports import SiteReport
from dd_lightning.scheduler import is_started_again
from dd_lightning.transport.keys import load_dial_keys

HAND_IN = (sys.executable, "-m", "dd_lightning.learner.exchange.unsent")
STOP = "stop"  # a file in the site's folder: whoever runs the site there is to leave
WARNING = re.compile(r"^[\d :,-]+ WARNING (.*)", re.MULTILINE)
POLL_S = 0.1
REPORT_EVERY_S = 15.0
OTHER_RANKS_EVERY_S = 300.0
LAST_REPORT_S = 20.0


class SiteRunner:
    """Starts and watches a site's learner. Its methods raise SettingError and OutageError.

    Args:
        parent: the folder in which the site's folder is made.
        wait_s: how long to keep trying to reach the syncer before the first start.
        given: watches the file that `join` was given.
    """

    def __init__(
        self,
        file: SiteFile,
        parent: Path,
        wait_s: float,
        interrupt: Interrupt,
        given: FileWatch,
    ) -> None:
        self.site = LocalSite(file, parent)
        self._wait_s = wait_s
        self._interrupt = interrupt
        self._given = given
        self._is_run_stopped = False  # at home, as the learner has logged
        self._lost_work = ""  # the warning of its last start, if there is one

    def check(self) -> int:
        """Check the connection to the syncer, the device and the data, and print the result."""
        self._uplink.report(self._wait_s, gives_up=self.is_told_to_end)
        self._updates.write_current()
        self._uplink.check_other_syncers()
        command = [
            sys.executable,
            "-m",
            "dd_lightning.launch.sites.check",
            str(self.site.folder / CURRENT),
        ]
        environment = self.site.environment(self._updates.experiment)
        child = Child("the check", command, self.site.folder / "check.log", environment)
        try:
            while (code := child.wait(POLL_S)) is None:
                if self.is_told_to_end():
                    return ExitCode.INTERRUPTED
        finally:
            child.kill()
        if code:
            kind = SettingError if code == ExitCode.WRONG_SETTING else OutageError
            raise kind(f"{child.reason() or child.description()} ({child.log})")
        self.site.say(f"ready: it reaches the syncer, and trains on {child.said('device')}")
        return ExitCode.FINISHED

    def run(self, once: bool) -> int:
        """Train to the end and return the exit code.

        With `once`, restarts are left to a scheduler. Saved work is handed in first.
        """
        folder = f"--folder={self.site.folder.parent}"
        join = shlex.join(["dd-lightning", "join", str(self.site.copy), folder])
        advice = f"Its last work is saved. Once the run is resumed, hand it in with: {join}"
        try:
            with self._updates.following():
                code = self._run(once)
        except OutageError as error:
            if not self.site.unsent.exists():
                raise
            sentence = str(error) if str(error).endswith((".", "?")) else f"{error}."
            raise OutageError(f"{sentence} {advice}") from error
        if self.site.rank == 0 and self.site.unsent.exists():
            self.site.say(f"is told to end. {advice}")
        return code

    def _run(self, once: bool) -> int:
        """Run the learner to its end, send the site's last report, and return the exit code."""
        if self.site.rank == 0:
            file = self.site.file
            self.site.say(f"joins {file.address} from {self.site.folder}{file.share_clause}")
        self._uplink.report(self._wait_s, gives_up=self.is_told_to_end, state=STARTING)
        if once:
            code, reason = self._start()
        elif self._updates.experiment.launcher.is_local:
            code, reason = self._start_until_over()
        else:
            code, reason = self._submit()
            if code in (ExitCode.FINISHED, ExitCode.MOVED):
                return code  # the job has the last word
        if self._is_run_stopped and not reason:  # the syncer has ended, and takes no report
            self.site.say(
                "the run was stopped on the syncer's machine. Join again once it is resumed"
            )
            return code
        goes_on = code == ExitCode.MOVED or (once and code not in FINAL)
        self._report_end(code, reason, goes_on)
        if reason:
            raise (SettingError if code == ExitCode.WRONG_SETTING else OutageError)(reason)
        if code == ExitCode.FINISHED and self.site.rank == 0:
            if self._lost_work:  # no restart can bring it back
                raise SettingError(f"{self._lost_work}. To train as many again, extend the run.")
            share = merged_share(self._uplink.status, self.site.file.name)
            kept = "" if share is None else f", and {share:.0%} of its tokens were merged"
            self.site.say(f"has done its part{kept}. The model is on the syncer's machine")
        return code

    def _report_end(self, code: int, reason: str, goes_on: bool) -> None:
        """Tell the syncer how the learner has ended.

        Args:
            reason: why it has failed, or "".
            goes_on: somebody will start it again, so the report is not its last.
        """
        state = CRASHED if reason else ""
        reported_reason = reason
        if not reason and (self.site.folder / STOP).exists():
            state = LEFT
            reported_reason = STOPPED
        try:
            within_s = 0.0 if goes_on else LAST_REPORT_S
            final_code = None if goes_on else code
            self._uplink.report(within_s, final_code, reported_reason, self.is_told_to_end, state)
        except (OutageError, SettingError) as error:
            if self.site.rank == 0 or reason:  # other ranks do not hear that a run was stopped
                self.site.say(f"its last report stays in {self.site.learner_folder}: {error}")

    @cached_property
    def _uplink(self) -> Uplink:
        return Uplink(
            lambda: self.site.file.address,
            load_dial_keys(self.site.copy),
            self.site.learner_folder,
            self._about,
        )

    @cached_property
    def _updates(self) -> Updates:
        return Updates(self.site, self._uplink, self._given)

    def _about(self) -> SiteReport:
        return SiteReport(
            rank=self.site.rank,
            ranks=self.site.ranks,
            dataset=self.site.file.share.dataset,
            problem=self.site.disk_problem() or self._updates.problem(),
        )

    def is_told_to_end(self) -> bool:
        """Return whether a signal or `join --stop` has come."""
        return self._interrupt.requested or (self.site.folder / STOP).exists()

    def code_of_leaving(self) -> int:
        """Return the exit code of a site that was told to end."""
        is_evicted = self._interrupt.signal == signal.SIGTERM and is_started_again(default=False)
        return ExitCode.MOVED if is_evicted else ExitCode.INTERRUPTED

    def _start_until_over(self) -> tuple[int, str]:
        """Start the learner, and restart it for as long as `Restarts` allows."""
        launcher = self._updates.experiment.launcher
        restarts = Restarts(launcher.max_restarts, launcher.restart_after_s)
        self._updates.may_restart = True
        while True:
            began_s = time.monotonic()
            code, reason = self._start()
            if code in FINAL or self.is_told_to_end():
                return code, reason
            if self._updates.must_restart:
                self.site.say("starts its learner again, with its new settings or key")
                self._uplink.report(launcher.queue_s, gives_up=self.is_told_to_end)
                continue
            decision = restarts.after_seconds(code, time.monotonic() - began_s)
            if decision.what != RESTART:
                return ExitCode.FAILED, f"given up ({decision.why}): {reason}"
            message = f"{reason or 'its learner has ended before the run'}; it is started again"
            self.site.say(message)
            state = CRASHED if reason else STARTING
            self._uplink.report(launcher.queue_s, None, message, self.is_told_to_end, state)
            time.sleep(decision.pause_s)

    def _start(self) -> tuple[int, str]:
        """Run the learner once, or hand in its saved work. Return the exit code and any reason.

        The code is `MOVED` if it has ended in order, and yet the run has more for it to train.
        """
        hands_in = self.site.unsent.exists()
        self._updates.before_start(trains=not hands_in)
        if not hands_in:
            code, reason = self._watch(
                *learner_command(self._updates.experiment, self.site.folder / CURRENT)
            )
        elif self.site.rank == 0:
            self.site.say("hands in its saved work")
            code, reason = self._watch(HAND_IN, {})
        else:
            code = self._await_hand_in()
            reason = ""
        if code != ExitCode.FINISHED:
            return code, reason
        if self.site.rank == 0 and self.site.unsent.exists():
            raise OutageError("no syncer has confirmed its last steps, so the model lacks them")
        if self._is_run_stopped:
            return code, ""
        goes_on = False
        with contextlib.suppress(OutageError, SettingError):  # the run may have ended
            self._uplink.report()
            goes_on = hands_in and (share_done(self._uplink.status) or 1) < 1
        self._updates.refuse_stale_file()
        goes_on |= self._updates.is_extended
        return (ExitCode.MOVED if goes_on else code), ""

    def _await_hand_in(self) -> int:
        """Wait until rank 0 has handed in the saved work, so that all ranks end with one code.

        Kubernetes would not start a pod again that has ended with 0, and the others need it.
        """
        self._uplink.wants_status = True
        deadline = time.monotonic() + self._updates.experiment.launcher.queue_s + LEAVE_S
        while self.site.unsent.exists():
            if self.is_told_to_end():
                return self.code_of_leaving()
            if time.monotonic() > deadline:
                raise OutageError("rank 0 has not handed in the site's last steps")
            time.sleep(POLL_S)
        return ExitCode.FINISHED

    def _watch(self, command: Sequence[str], environment: dict[str, str]) -> tuple[int, str]:
        """Run a command, show its log and report home. Return its exit code and any reason."""
        log = self.site.learner_folder / (
            f"learner-{self.site.rank}.log" if self.site.rank else "learner.log"
        )
        lines = NewLines(log)
        self._is_run_stopped = False
        self._lost_work = ""
        environment = self.site.environment(self._updates.experiment) | environment
        child = Child("its learner", command, log, environment)
        with self._reporting():
            try:
                while child.wait(POLL_S) is None and not self.is_told_to_end():
                    self._show(lines.read())
                    if self._updates.must_restart:
                        break
                was_told = self.is_told_to_end()
                # Slurm signals every process of a job itself.
                child.was_told = (
                    self._interrupt.signal == signal.SIGTERM and self.site.is_under_srun
                )
            finally:
                end_learners([child], self.site.say)
                self._show(lines.read())
        code = child.exit_code()
        if was_told:
            return self.code_of_leaving(), ""
        if self._updates.must_restart and not self._is_run_stopped:
            return ExitCode.MOVED, ""
        if code is not None and code in (ExitCode.FINISHED, ExitCode.MOVED, ExitCode.INTERRUPTED):
            return code, ""
        reason = ": ".join(
            filter(None, (child.description(), self.site.disk_problem(), child.reason()))
        )
        return ExitCode.WRONG_SETTING if code == ExitCode.WRONG_SETTING else ExitCode.FAILED, reason

    def _show(self, output: str) -> None:
        """Print the learner's output, and note the warnings and events that it tells of."""
        show(output)
        self._is_run_stopped |= RUN_STOPPED in output
        if match := re.search(f"{WORK_LOST}.*", output):
            self._lost_work = match[0]
        for warning in WARNING.findall(output):
            self._uplink.quote(warning)

    @contextlib.contextmanager
    def _reporting(self) -> Iterator[None]:
        """Report to the syncer from a thread, so that an outage cannot delay signal handling."""
        done = threading.Event()
        time_left = TimeLeft()

        def report() -> None:
            while not done.wait(OTHER_RANKS_EVERY_S if self.site.rank else REPORT_EVERY_S):
                with contextlib.suppress(OutageError, SettingError):  # the learner logs outages
                    self._uplink.report()
                    if self._uplink.status and not done.is_set():
                        status = time_left.add_to(self._uplink.status, time.monotonic())
                        self.site.say(site_line(status, self.site.file.name))
                        self._updates.plan_restart(status)

        thread = threading.Thread(target=report, name="reports", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join(LAST_REPORT_S)

    def _submit(self) -> tuple[int, str]:
        """Submit the learner to the site's scheduler, unless that is done, and watch the job."""
        job = SchedulerJob(self.site, self._uplink)
        try:
            job.submit(self._updates.experiment)
            while not job.has_ended:
                if self.is_told_to_end():
                    if self._interrupt.signal == signal.SIGTERM:
                        return ExitCode.MOVED, ""
                    job.cancel()
                    return ExitCode.INTERRUPTED, ""
                job.poll()
                time.sleep(POLL_S)
        except NoAnswer as error:
            raise OutageError(str(error)) from error
        return job.outcome()
