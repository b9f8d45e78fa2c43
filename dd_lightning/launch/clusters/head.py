"""The program of the syncer's job on a cluster: `python -m dd_lightning.launch.clusters.head RUN`.

It plays the run of that folder with the first syncer and the evaluator as its own processes, and
writes the summary and the report. Learners and further syncers are jobs of their own, which find it
through the folder. When it is started again, it goes on from the last checkpoint.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from pathlib import Path

from dd_lightning.errors import ExitCode, report_error
from dd_lightning.experiment.run_files import KEYS
from dd_lightning.experiment.running.roles import learner_role, syncer_role
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.launcher import LAST
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.host.users import writing_privately
from dd_lightning.host.waiting import wait_until
from dd_lightning.launch.clusters.exit_codes import exit_codes, failed_jobs
from dd_lightning.launch.local import LocalPlace
from dd_lightning.launch.resuming.resume import read_run
from dd_lightning.records.tape import TAPE
from dd_lightning.settings.masking import mask_output
from dd_lightning.supervision.restarts import IN_ORDER
from dd_lightning.syncer.opening import open_run
from dd_lightning.transport.addresses import locate, part_folder
from dd_lightning.transport.keys import OPERATOR, key_file, load_dial_keys
from dd_lightning.transport.learner_channel import OperatorChannel
from dd_lightning.transport.rendezvous import lookup

ASK_S = 5.0  # the timeout of a request to a further syncer
ASK_EVERY_S = 0.5
END_S = 10.0  # the wait for their end, which is short since they have nothing to save


def main(folder: Path) -> int:
    """Play the run, or the rest of it, and return an `ExitCode`."""
    mask_output()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    if open_run(folder).status == "finished":
        return ExitCode.FINISHED  # started again after its end
    try:
        has_begun = (folder / TAPE).exists()
        values = read_run(folder, LAST) if has_begun else open_run(folder).settings
        mask_output(values)
        view = View(folder)
        outcome = HeadPlace(check_settings(values), folder, view.say).run(view)
    except ValueError as error:  # also of the task, which this machine checks again
        return report_error(error)
    return ExitCode[outcome.status.upper()]


class HeadPlace(LocalPlace):
    """Has the first syncer and the evaluator, and follows the other jobs by their exit codes."""

    def sleep(self, seconds: float) -> None:
        """Raises OSError if a further syncer has failed for good."""
        for role, code in failed_jobs(self.folder, "syncer").items():
            raise OSError(
                f"{role} has ended with exit code {code} before its part of the model was "
                "finished; see its log"
            )
        super().sleep(seconds)

    def expects_learners(self) -> bool:
        """Expect them until all their jobs have ended. Raises OSError if all have failed."""
        planned = dict.fromkeys(map(learner_role, self.settings.learner_ids))
        codes = list((planned | exit_codes(self.folder, "learner")).values())
        if None not in codes and set(codes).isdisjoint(IN_ORDER):
            raise OSError(f"every learner has failed, with exit codes {codes}; see their logs")
        return None in codes

    def end(self) -> list[str]:
        self.leave_if_evicted(is_default=True)
        problems = super().end()
        wait_until(self._stop_other_syncers, END_S, ASK_EVERY_S)  # the engine cancels slower ones
        return problems

    def _stop_other_syncers(self) -> bool:
        """Stop those that have missed the first one's last message. Return whether none is left."""
        count = self.settings.experiment.syncers
        codes = exit_codes(self.folder, "syncer")
        left = [index for index in range(1, count) if codes.get(syncer_role(index)) is None]
        key = key_file(self.folder / KEYS, OPERATOR, OPERATOR)
        for index in left:
            keys = load_dial_keys(key) if key.exists() else None
            with contextlib.suppress(OSError):  # it is queued, or has just ended
                address = locate(str(part_folder(self.folder, index, count)))
                endpoint = lookup(str(address), ASK_S)
                channel = OperatorChannel(endpoint, connect_timeout_s=ASK_S, keys=keys)
                with contextlib.closing(channel):
                    channel.ask("stop", ASK_S)
        return not left


if __name__ == "__main__":
    run_folder = Path(sys.argv[1]).absolute()
    with writing_privately(run_folder):  # Ray does not pass the launcher's umask on
        sys.exit(main(run_folder))
