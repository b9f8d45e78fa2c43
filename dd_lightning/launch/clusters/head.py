"""Main of the syncer's job on a cluster: the syncer and all that belongs to the run as a whole.

`python -m dd_lightning.launch.clusters.head RUN` plays the run of that folder with syncer and
evaluator as processes of this machine, and writes summary and report at its end. The learners are
jobs of their own, which find the syncer by the folder. Started again, it goes on from the last
checkpoint. Of several syncers this job has the first; the others are jobs of their own too.

Exit codes: 0; 1: the run failed; 2: a wrong setting; 130: the run was ended; 75: this start was
(SIGTERM), and the run is to go on with another one.
"""

from __future__ import annotations

import logging
import signal
import sys
from functools import cached_property
from pathlib import Path

import yaml

from dd_lightning.errors import ExitCode, report_error
from dd_lightning.experiment.run_files import CONFIG
from dd_lightning.experiment.running.course import Run
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.launcher import LAST
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.host.processes import leave_at_once
from dd_lightning.host.users import writing_privately
from dd_lightning.lab.report.page import report_run
from dd_lightning.launch.clusters.engine import ended_jobs
from dd_lightning.launch.clusters.other_syncers import OtherSyncers
from dd_lightning.launch.local import LocalHost
from dd_lightning.launch.sweep import read_run, read_status
from dd_lightning.records.tape import TAPE
from dd_lightning.scheduler import is_started_again
from dd_lightning.settings.masking import mask_output


def main(folder: Path) -> int:
    """Play the run, or the rest of it."""
    mask_output()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    if read_status(folder) == "finished":
        return ExitCode.FINISHED  # started again after its end
    try:
        if (folder / TAPE).exists():
            values = read_run(folder, LAST)
        else:
            values = yaml.safe_load((folder / CONFIG).read_text())
        mask_output(values)
        settings = check_settings(values)
    except ValueError as error:
        return report_error(error)
    view = View(folder)
    host = HeadHost(settings, folder, view.say)
    try:
        outcome = Run(settings, folder, host.prepare, view, host, report_run).execute()
        return ExitCode[outcome.status.upper()]
    except ValueError as error:  # of the task, which this machine checks again
        return report_error(error)


class HeadHost(LocalHost):
    """Syncer and evaluator here, the learners where the cluster's scheduler starts them."""

    RETURNS = True  # after SIGTERM, unless DD_RETURNS says otherwise

    @cached_property
    def _others(self) -> OtherSyncers:
        return OtherSyncers(self._settings, self._folder)

    def start(self) -> None:
        """Start the processes of this job, and from then on watch the other syncers' jobs."""
        if self._settings.launcher.is_cluster:
            self.sleep = self._others.watch
        super().start()

    def expects_learners(self) -> bool:
        """Until all of their jobs have ended for good. Raises OSError where all have failed."""
        codes = ended_jobs(self._folder, self._settings.learner_ids)
        if codes is not None and not {ExitCode.FINISHED, ExitCode.INTERRUPTED} & {*codes}:
            raise OSError(f"every learner has failed, with exit codes {codes}; see their logs")
        return codes is None

    def end(self) -> list[str]:
        """At SIGTERM the scheduler takes this machine away: the run goes on, unless cancelled."""
        if self.interrupt.signal != signal.SIGTERM or not is_started_again(default=self.RETURNS):
            problems = super().end()
            self._others.end()
            return problems
        children = self.processes.children
        for syncer in self.processes.syncers():
            syncer.ends_by = signal.SIGTERM
        for problem in self._end_in_stages([list(children.values())]):
            self._say(problem)
        self._say("told to go: the run goes on with the next start of this job")
        leave_at_once(ExitCode.MOVED)


if __name__ == "__main__":
    run_folder = Path(sys.argv[1]).absolute()
    with writing_privately(run_folder):  # Ray does not pass the launcher's umask on
        sys.exit(main(run_folder))
