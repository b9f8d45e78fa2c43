"""`dd-lightning syncer`: checks its settings, serves one run, and says how it ended.

Exit code: 0 finished, 1 failed, or cannot start now, 2 a wrong setting (one line on stderr), 130
interrupted (Ctrl-C, `dd-lightning stop`), 75 moved (SIGTERM): the run goes on where it is started
again with --resume.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import json
import logging
import os
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from msgspec.structs import replace

from dd_lightning.crash_points import reach
from dd_lightning.errors import ExitCode, OutageError, SettingError, report_error
from dd_lightning.files import naming_errors
from dd_lightning.host.cores import usable_cores
from dd_lightning.host.users import close_to_others, make_own_folder, private_files
from dd_lightning.protocol.actions import MOVED
from dd_lightning.protocol.config import AUTO
from dd_lightning.records.running_summary import read_results
from dd_lightning.records.summary import write_summary
from dd_lightning.records.tape import TAPE
from dd_lightning.syncer.machine import free_cores
from dd_lightning.syncer.mirror import Replaced
from dd_lightning.syncer.rebuilding import ask_learners
from dd_lightning.syncer.rollback import LiveRollback
from dd_lightning.syncer.run import SyncerRun
from dd_lightning.syncer.settings import SyncerSettings, parse
from dd_lightning.syncer.shards.further import FurtherSyncer
from dd_lightning.transport.addresses import Address, is_loopback, parse_address, whole_run

if TYPE_CHECKING:
    from dd_lightning.syncer.metrics import Monitor

log = logging.getLogger(__name__)
MOVED_CODE = ExitCode.MOVED
EXIT_CODES = {  # by the run's status
    "finished": ExitCode.FINISHED,
    "failed": ExitCode.FAILED,
    "interrupted": ExitCode.INTERRUPTED,
    MOVED: ExitCode.MOVED,
}


def main(argv: list[str] | None = None) -> int:
    """Run the command; returns its exit code."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    with contextlib.ExitStack() as close:
        gc.freeze()  # else each full collection looks through all that torch and Lightning have
        close.callback(gc.unfreeze)
        try:
            settings = parse(sys.argv[1:] if argv is None else argv)
            _keep_private(settings.run_dir, close)
            process = _Process(settings, close)
            if settings.config.part[0]:
                return EXIT_CODES[process.serve_the_first(settings, close)]
            status = process.serve()
        except OSError as error:  # a full disk, or a port that another process still holds
            return report_error(OutageError(error))
        except Exception as error:
            return report_error(error)
        except KeyboardInterrupt:  # while it fetched, or waited for a learner's weights
            return EXIT_CODES["interrupted"]
        reach("end.summary")
        process.summarize(status)
    return EXIT_CODES[status]


def _keep_private(run_dir: Path, close: contextlib.ExitStack) -> None:
    """Close all that the syncer writes to other users, also in a mirror on a local path."""
    with naming_errors(run_dir, Path(run_dir.anchor)):
        make_own_folder(whole_run(run_dir))
    close.enter_context(private_files())
    close_to_others(run_dir / "syncer")
    close_to_others(run_dir / TAPE)


class _Process:
    """The syncer's starts in this process: one, and one more after each rollback, where learners
    turn out to be in a later epoch, or where a further syncer has gone."""

    def __init__(self, settings: SyncerSettings, close: contextlib.ExitStack) -> None:
        self._next: SyncerSettings | None = settings
        self._run_dir = settings.run_dir
        self._rollback = LiveRollback(settings.run_dir)
        self._monitor: Monitor | None = None
        self._said: dict[str, Any] | None = {}  # for the one line on stdout; None: it is printed
        if settings.metrics is not None:
            from dd_lightning.syncer import metrics

            self._monitor = metrics.Monitor(settings.metrics)
            close.callback(self._monitor.close)
            address = Address(settings.metrics.host, self._monitor.port)
            self._said = {"metrics": f"{str(address).replace('tcp', 'http', 1)}/metrics"}

    def serve(self) -> str:
        """Until the run is over, or moves; returns its status. Raises where a start is refused."""
        if self._next is not None and self._next.from_learners:
            self._next = ask_learners(self._next, self._announce)
        status = "failed"
        while (settings := self._next) is not None:
            self._next = None
            status = self._start(settings)
            self._rollback.carry_out()
            if self._next is not None:
                gc.collect()  # the model is not in memory twice
        return status

    def serve_the_first(self, settings: SyncerSettings, close: contextlib.ExitStack) -> str:
        """Be a syncer after the first, and return how it has ended."""
        syncer = FurtherSyncer(_on_this_machine(settings), close)
        outcome = syncer.execute(lambda: self._announce(syncer.address))
        log.info("%s: %s", outcome.status, outcome.reason)
        return outcome.status

    def _start(self, settings: SyncerSettings) -> str:
        with contextlib.ExitStack() as close:
            run = SyncerRun(_on_this_machine(settings), close)
            run.server.rollback = self._rollback
            if self._monitor is not None:
                run.publish_to(self._monitor.publish)
                close.callback(self._monitor.publish, None)
            log.info("threads of each merge: %d (merge_threads)", run.config.threads)
            resumed = run.resumed()
            if resumed and not settings.weights_from:
                _tell(resumed)
            try:
                outcome = run.execute(lambda: self._announce(run.address, resumed))
            except Replaced as error:
                log.error("%s", error)
                return "failed"
            except Exception:
                log.exception("the syncer failed")
                return "failed"
            if run.ruined and outcome.status != MOVED:
                log.error("%s: %s, but %s", outcome.status, outcome.reason, run.ruined)
            else:
                log.info("%s: %s", outcome.status, outcome.reason)
            self._next = run.next_start()
            return outcome.status

    def _announce(self, address: str, resumed: dict[str, Any] | None = None) -> None:
        if self._said is not None:
            said = {"listening": address} | self._said | ({"resumed": resumed} if resumed else {})
            print(json.dumps(said), flush=True)
            self._said = None

    def summarize(self, status: str) -> None:
        """Write summary.json, unless the run goes on."""
        if status == MOVED or "DD_LAUNCHED" in os.environ:  # a launcher makes its own
            return
        try:
            write_summary(self._run_dir, read_results(self._run_dir).reader.summary())
        except (OSError, SettingError) as error:  # the run has ended, whatever becomes of this
            log.error(
                "summary.json cannot be written (%s): free space, then `dd-lightning report %s`",
                error,
                shlex.quote(str(self._run_dir)),
            )


def _on_this_machine(settings: SyncerSettings) -> SyncerSettings:
    """Return the settings with what `merge_threads=auto` stands for here and now."""
    if settings.config.merge_threads != AUTO:
        return settings
    cores = usable_cores()
    free = free_cores(settings.config, cores, is_loopback(parse_address(settings.listen).host))
    torch.set_num_threads(1)  # else each thread of a merge would start threads of its own
    return dataclasses.replace(settings, config=replace(settings.config, free_cores=free))


def _tell(resumed: dict[str, Any]) -> None:
    if resumed["checkpoint"] is None:
        log.warning(
            "resumed as epoch %d before its first checkpoint: the global weights come from the "
            "first learner that joins; what was merged is in the values of learners that go on, "
            "and counts as lost",
            resumed["epoch"],
        )
        return
    log.info(
        "resumed from %(checkpoint)s as epoch %(epoch)d: %(merges)d merges, %(tokens_merged).0f "
        "tokens merged, versions %(versions)s, run clock %(clock)d, second %(seconds).0f of the "
        "run",
        resumed,
    )


if __name__ == "__main__":
    sys.exit(main())
