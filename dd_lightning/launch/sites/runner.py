"""The work of `dd-lightning join`: checks a site, or runs it and tells home how it has ended."""

from __future__ import annotations

import shlex
import sys
from functools import cached_property

from dd_lightning.errors import ExitCode, OutageError, SettingError
from dd_lightning.host.waiting import wait_until
from dd_lightning.launch.sites.local_site import STOP, LocalSite
from dd_lightning.launch.sites.scheduler_job import SchedulerJob
from dd_lightning.launch.sites.site_file import (
    FileWatch,
)
from dd_lightning.launch.sites.site_learner import LAST_REPORT_S, SiteLearner
from dd_lightning.launch.sites.updates import CURRENT, Updates
from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.protocol.sites.site_states import CRASHED, LEFT, STARTING, STOPPED
from dd_lightning.records.overview import merged_share
from dd_lightning.records.site_reports import SiteReport
from dd_lightning.supervision.processes import Child
from dd_lightning.supervision.restarts import (
    FINAL,
)
from dd_lightning.transport.keys import load_dial_keys

CHECK = "dd_lightning.launch.sites.check"


class SiteRunner:
    """Checks or runs one site. Its methods raise SettingError and OutageError.

    Args:
        wait_s: how long to keep trying to reach the syncer before the first start.
        given: watches the file that `join` was given.
    """

    def __init__(self, site: LocalSite, wait_s: float, given: FileWatch) -> None:
        self.site = site
        self._wait_s = wait_s
        self._given = given

    def check(self) -> int:
        """Check the connection to the syncer, the device and the data, and print the result."""
        self._uplink.report(self._wait_s, gives_up=self.site.is_told_to_end)
        self._updates.write_current()
        self._uplink.check_other_syncers()
        command = [sys.executable, "-m", CHECK, str(self.site.folder / CURRENT)]
        environment = self.site.environment(self._updates.experiment)
        child = Child("the check", command, self.site.folder / "check.log", environment)
        try:
            wait_until(lambda: child.has_ended() or self.site.is_told_to_end())
            code = child.exit_code()
        finally:
            child.kill()
        if code is None:
            return ExitCode.INTERRUPTED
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
        self._uplink.report(self._wait_s, gives_up=self.site.is_told_to_end, state=STARTING)
        learner = SiteLearner(self.site, self._uplink, self._updates)
        experiment = self._updates.experiment
        if once or experiment.launcher.is_local:
            code, reason = learner.run(once)
        else:
            code, reason = SchedulerJob(self.site, self._uplink).run(experiment)
            if code in (ExitCode.FINISHED, ExitCode.MOVED):
                return code  # the job has the last word
        if learner.is_run_stopped and not reason:  # the syncer has ended, and takes no report
            self.site.say(
                "the run was stopped on the syncer's machine. Join again once it is resumed"
            )
            return code
        goes_on = code == ExitCode.MOVED or (once and code not in FINAL)
        self._report_end(code, reason, goes_on)
        if reason:
            raise (SettingError if code == ExitCode.WRONG_SETTING else OutageError)(reason)
        if code == ExitCode.FINISHED and self.site.rank == 0:
            if learner.lost_work:  # no restart can bring it back
                raise SettingError(f"{learner.lost_work}. To train as many again, extend the run.")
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
            self._uplink.report(
                within_s, final_code, reported_reason, self.site.is_told_to_end, state
            )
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
