"""Runs a site's learner: as a child that is restarted, or as a job of the site's Slurm or Ray.

The site's folder is laid out as a run's: `config.yaml`, and `learners/NAME` with checkpoints, data
accounts and log. The learner finds the syncer's address there too, so that it can change.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.commands import THREAD_VARIABLES
from dd_lightning.errors import ExitCode, OutageError, SettingError
from dd_lightning.lab.chaos import FaultPlan
from dd_lightning.lab.launch.cluster import ASK_ENGINE_MOST_S, ASK_ENGINE_S, engine_of
from dd_lightning.lab.launch.configuration.syncer_settings import MAX_STEPS, value_at
from dd_lightning.lab.launch.engine import NoAnswer, RunProcesses, ended_jobs, learner_job
from dd_lightning.lab.launch.jobs.learner_command import learner_command, learner_identity
from dd_lightning.lab.launch.jobs.logs import NewLines, failure_reason
from dd_lightning.lab.launch.jobs.restarts import (
    CRASH_LOOP,
    FINAL,
    QUICK_CRASH_S,
    RESTART,
    Restarts,
)
from dd_lightning.lab.launch.processes import Child, Interrupt, wait_while_busy
from dd_lightning.lab.launch.settings import NO_NETWORK, Experiment, Settings, run_shape
from dd_lightning.lab.launch.starter import CONFIG
from dd_lightning.lab.launch.supervision import learner_role
from dd_lightning.lab.network import WanProfile
from dd_lightning.lab.sites.changes import ARGUMENTS, current_settings, trains_alike
from dd_lightning.lab.sites.site_file import (
    SUFFIX,
    FileWatch,
    SiteFile,
    write_addresses,
    write_private,
)
from dd_lightning.lab.sites.uplink import Uplink
from dd_lightning.protocol import SyncerConfig, read_struct
from dd_lightning.protocol.messages import RUN_STOPPED, WORK_LOST
from dd_lightning.protocol.sites.site_states import CRASHED, QUEUED, STARTING
from dd_lightning.records.overview import TimeLeft, merged_share, share_done, site_line
from dd_lightning.records.site_reports import SiteReport
from dd_lightning.scheduler import UNSENT, is_started_again
from dd_lightning.transport import load_dial_keys

COMMAND = (sys.executable, "-m", "dd_lightning.cli")
HAND_IN = (sys.executable, "-m", "dd_lightning.learner.exchange.unsent")
FULL_BYTES = 1 << 20  # a disk with less room counts as full
STOP = "stop"  # a file in the site's folder: whoever runs the site there is to leave
CURRENT = "current.yaml"  # the file's settings with the run's changes, as the learner reads them
OUTDATED = "its learner trains with settings that the run has changed. Restart it to take them"
HAND_IN_MERGES = 2  # of each fragment, after which the syncer has what a learner has trained alone
WARNING = re.compile(r"^[\d :,-]+ WARNING (.*)", re.MULTILINE)
IN_A_QUEUE = ("pending", "waits")  # how the states of Slurm's and Ray's engines begin then
POLL_S, FOLLOW_S = 0.1, 1.0
REPORT_EVERY_S, OTHER_RANKS_EVERY_S = 15.0, 300.0
LAST_REPORT_S = 20.0
LEAVE_S = 600.0  # that a learner's last checkpoint may go without progress


def rank_in_job() -> tuple[int, int] | None:
    """This process's rank and the number of ranks, where torchrun or srun has started each."""
    env = os.environ
    if "TORCHELASTIC_RUN_ID" in env:
        return int(env["RANK"]), int(env["WORLD_SIZE"])
    if env.get("DD_RANKS") == "srun" or int(env.get("SLURM_STEP_NUM_TASKS", "1")) > 1:
        return int(env["SLURM_PROCID"]), int(env["SLURM_NTASKS"])
    return None


def _print(text: str) -> None:
    with contextlib.suppress(OSError):  # a full disk or a closed pipe does not end the training
        print(text, end="", flush=True)


class SiteRunner:
    """One site on this machine. Its methods raise SettingError and OutageError.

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
        self.file, self.folder = file, parent.absolute() / file.stem
        self._wait_s, self._interrupt, self._given = wait_s, interrupt, given
        self._copy = self.folder / f"{file.name}{SUFFIX}"
        self._own = self.folder / "learners" / file.name
        self._unsent = self._own / "unsent.pt"
        self._rank, self._ranks = rank_in_job() or (0, 1)
        self._is_run_stopped = False  # at home, as the learner has logged
        self._lost_work = ""  # the warning of its last start, if there is one
        self._started_with: dict[str, Any] | None = None  # the settings of the running learner
        self._may_restart = False  # whether this process, and not a scheduler, restarts the learner
        self._restart_at: int | None = None  # the run's merges
        self._must_restart = False

    @property
    def _experiment(self) -> Experiment:
        return read_struct(Experiment, self._current()[0])

    def _current(self) -> tuple[dict[str, Any], str]:
        """Return the settings with the run's changes; or else the file's, and why it is stale."""
        try:
            return current_settings(self.file, self._uplink.changes), ""
        except SettingError as error:
            return self.file.settings, str(error)

    def _write_current(self) -> dict[str, Any]:
        """Write and return the settings for a start. Raises SettingError if the file is stale."""
        self._refuse_stale_file()
        settings, _ = self._current()
        write_private(self.folder / CURRENT, settings)
        for key, value in self._uplink.changes.items() if self._rank == 0 else ():
            if value_at(settings, key) != value_at(self.file.settings, key):
                self.say(f"takes {key}={value} from the run")
            elif value_at(self.file.own, key) not in (None, value):
                self._uplink.warn(f"it keeps the {key} that `join` was given, and not the run's")
        return settings

    @property
    def _is_outdated(self) -> bool:
        """Whether the learner was started with settings that have changed since."""
        (settings, stale), before = self._current(), self._started_with
        return not stale and before is not None and not trains_alike(before, settings)

    def _plan_restart(self, status: dict[str, Any]) -> None:
        """Restart a task's outdated learner, once it has handed in the work of the outage."""
        state = status["learners"].get(self.file.name, {}).get("state")
        if state != "training" or not (self._takes_changes and self._is_outdated):
            self._restart_at = None
        elif self._restart_at is None:
            self._restart_at = status["merges"] + HAND_IN_MERGES * len(status["versions"])
        elif status["merges"] >= self._restart_at:
            self._must_restart = True

    @property
    def _takes_changes(self) -> bool:
        """Whether the learner is restarted for a change. A script may save nothing at SIGTERM."""
        return self._may_restart and "script" not in self.file.settings["task"]

    @property
    def is_unpacked(self) -> bool:
        """Whether the site's folder has this very file."""
        return self._copy.exists() and SiteFile.read(self._copy) == self.file

    def unpack(self) -> None:
        """Write the files that the site's processes read, and apply the site's proxy setting."""
        self.file.write(self._copy)
        write_private(self.folder / CONFIG, self.file.settings)
        if "://" in self.file.address:  # a tunnel's are there already
            write_addresses(self.folder, self.file.address.split(","))
        if self.file.proxy is not None:
            os.environ["DD_PROXY"] = self.file.proxy

    def join_command(self, wait_s: float, *flags: str) -> list[str]:
        """Return the `dd-lightning join` command for the unpacked copy of the site's file."""
        folder = f"--folder={self.folder.parent}"
        return [*COMMAND, "join", str(self._copy), folder, f"--wait={wait_s}", *flags]

    def say(self, text: str) -> None:
        """Print a line with the site's name."""
        _print(f"site {self.file.name}: {text}\n")

    def check(self) -> int:
        """Check the connection to the syncer, the device and the data, and print the result."""
        self._uplink.report(self._wait_s, gives_up=self.is_told_to_end)
        self._write_current()
        self._uplink.check_other_syncers()
        command = [sys.executable, "-m", "dd_lightning.lab.sites.check", str(self.folder / CURRENT)]
        child = Child("the check", command, self.folder / "check.log", self._environment())
        try:
            while (code := child.wait(POLL_S)) is None:
                if self.is_told_to_end():
                    return ExitCode.INTERRUPTED
        finally:
            child.kill()
        if code:
            kind = SettingError if code == ExitCode.WRONG_SETTING else OutageError
            raise kind(f"{child.reason() or child.description()} ({child.log})")
        self.say(f"ready: it reaches the syncer, and trains on {child.said('device')}")
        return ExitCode.FINISHED

    def run(self, once: bool) -> int:
        """Train to the end and return the exit code.

        With `once`, restarts are left to a scheduler. Saved work is handed in first.
        """
        folder = f"--folder={self.folder.parent}"
        join = shlex.join(["dd-lightning", "join", str(self._copy), folder])
        advice = f"Its last work is saved. Once the run is resumed, hand it in with: {join}"
        try:
            with self._following():
                code = self._run(once)
        except OutageError as error:
            if not self._unsent.exists():
                raise
            said = str(error) if str(error).endswith((".", "?")) else f"{error}."
            raise OutageError(f"{said} {advice}") from error
        if self._rank == 0 and self._unsent.exists():
            self.say(f"is told to end. {advice}")
        return code

    def _run(self, once: bool) -> int:
        if self._rank == 0:
            reads = "" if self._experiment.is_script else f"; it reads {self.file.share}"
            self.say(f"joins {self.file.address} from {self.folder}{reads}")
        self._uplink.report(self._wait_s, gives_up=self.is_told_to_end, state=STARTING)
        if once:
            code, reason = self._start()
        elif self._experiment.launcher.is_local:
            code, reason = self._start_until_over()
        else:
            code, reason = self._submit()
            if code in (ExitCode.FINISHED, ExitCode.MOVED):
                return code  # the job has the last word
        if self._is_run_stopped and not reason:  # the syncer has ended, and takes no report
            self.say("the run was stopped on the syncer's machine. Join again once it is resumed")
            return code
        goes_on = code == ExitCode.MOVED or (once and code not in FINAL)
        state = CRASHED if reason else ""
        try:
            within_s = 0.0 if goes_on else LAST_REPORT_S
            final_code = None if goes_on else code
            self._uplink.report(within_s, final_code, reason, self.is_told_to_end, state)
        except (OutageError, SettingError) as error:
            if self._rank == 0 or reason:  # other ranks do not hear that a run was stopped
                self.say(f"its last report stays in {self._own}: {error}")
        if reason:
            raise (SettingError if code == ExitCode.WRONG_SETTING else OutageError)(reason)
        if code == ExitCode.FINISHED and self._rank == 0:
            if self._lost_work:  # no restart can bring it back
                raise SettingError(f"{self._lost_work}. To train as many again, extend the run.")
            share = merged_share(self._uplink.status, self.file.name)
            kept = "" if share is None else f", and {share:.0%} of its tokens were merged"
            self.say(f"has done its part{kept}. The model is on the syncer's machine")
        return code

    @cached_property
    def _uplink(self) -> Uplink:
        return Uplink(lambda: self.file.address, load_dial_keys(self._copy), self._own, self._about)

    def _about(self) -> SiteReport:
        return SiteReport(
            rank=self._rank,
            ranks=self._ranks,
            dataset=self.file.share.dataset,
            problem=self._disk_problem() or self._settings_problem(),
        )

    def _settings_problem(self) -> str:
        if self._rank:
            return ""
        return self._current()[1] or OUTDATED * (self._is_outdated and not self._takes_changes)

    def _disk_problem(self) -> str:
        with contextlib.suppress(OSError):
            usage = shutil.disk_usage(self.folder)
            if usage.total and usage.free < FULL_BYTES:  # some mounted stores have no size
                return f"its disk is full. Free space in {self.folder}"
        return ""

    def _refuse_stale_file(self) -> None:
        if stale := self._current()[1]:
            with contextlib.suppress(OutageError):
                self._uplink.report()  # the run names the problem, and waits for this site
            raise SettingError(f"{stale}, and join with it.")

    @contextlib.contextmanager
    def _following(self) -> Iterator[None]:
        """Take a new file that is copied over the given one, or that another `join` unpacks.

        Its address holds at once, and a new key restarts the learner. Its other settings are taken
        as the run's changes are.
        """
        done, watches = threading.Event(), (self._given, FileWatch(self._copy))

        def follow() -> None:
            while not done.wait(FOLLOW_S):
                try:
                    for watch in watches:
                        self._take(watch.new_file() or self.file)
                except (SettingError, OSError) as error:
                    self.say(f"its new file is not taken: {error}")

        threading.Thread(target=follow, name="site-file", daemon=True).start()
        try:
            yield
        finally:
            done.set()

    def _take(self, file: SiteFile) -> None:
        if file.stem != self.file.stem:
            raise SettingError("it is of another site or another run")
        if file != self.file:
            has_new_key, self.file = file.public != self.file.public, file
            self.unpack()
            self._uplink.keys, self._uplink.changes = load_dial_keys(self._copy), {}
            self._must_restart |= has_new_key and self._may_restart
            self.say(f"has a new file, and dials {file.address}")

    def is_told_to_end(self) -> bool:
        """Return whether a signal or `join --stop` has come."""
        return self._interrupt.requested or (self.folder / STOP).exists()

    def code_of_leaving(self) -> int:
        """Return the exit code of a site that was told to end."""
        is_evicted = self._interrupt.signal == signal.SIGTERM and is_started_again(default=False)
        return ExitCode.MOVED if is_evicted else ExitCode.INTERRUPTED

    def _start_until_over(self) -> tuple[int, str]:
        """Start the learner, and restart it for as long as `Restarts` allows."""
        launcher = self._experiment.launcher
        restarts = Restarts(launcher.max_restarts, launcher.restart_after_s)
        self._may_restart = True
        while True:
            began_s = time.monotonic()
            code, reason = self._start()
            if code in FINAL or self.is_told_to_end():
                return code, reason
            if self._must_restart:
                self.say("starts its learner again, with its new settings or key")
                self._uplink.report(launcher.queue_s, gives_up=self.is_told_to_end)
                continue
            decision = restarts.after_seconds(code, time.monotonic() - began_s)
            if decision.what != RESTART:
                return ExitCode.FAILED, f"given up ({decision.why}): {reason}"
            said = f"{reason or 'its learner has ended before the run'}; it is started again"
            self.say(said)
            state = CRASHED if reason else STARTING
            self._uplink.report(launcher.queue_s, None, said, self.is_told_to_end, state)
            time.sleep(decision.pause_s)

    def _start(self) -> tuple[int, str]:
        """Run the learner once, or hand in its saved work. Return the exit code and any reason.

        The code is `MOVED` if it has ended in order, and yet the run has more for it to train.
        """
        hands_in = self._unsent.exists()
        self._started_with, self._restart_at, self._must_restart = None, None, False
        if not hands_in:
            self._started_with = self._write_current()
            code, reason = self._watch(*learner_command(self._experiment, self.folder / CURRENT))
        elif self._rank == 0:
            self.say("hands in its saved work")
            code, reason = self._watch(HAND_IN, {})
        else:
            code, reason = self._await_hand_in(), ""
        if code != ExitCode.FINISHED:
            return code, reason
        if self._rank == 0 and self._unsent.exists():
            raise OutageError("no syncer has confirmed its last steps, so the model lacks them")
        if self._is_run_stopped:
            return code, ""
        goes_on = False
        with contextlib.suppress(OutageError, SettingError):  # the run may have ended
            self._uplink.report()
            goes_on = hands_in and (share_done(self._uplink.status) or 1) < 1
        self._refuse_stale_file()
        before, now = self._started_with, self._current()[0]
        for key in (MAX_STEPS, ARGUMENTS) if before else ():  # the run may have been extended
            goes_on |= value_at(before, key) != value_at(now, key)
        return (ExitCode.MOVED if goes_on else code), ""

    def _await_hand_in(self) -> int:
        """Wait until rank 0 has handed in the saved work, so that all ranks end with one code.

        Kubernetes would not start a pod again that has ended with 0, and the others need it.
        """
        self._uplink.wants_status = True
        deadline = time.monotonic() + self._experiment.launcher.queue_s + LEAVE_S
        while self._unsent.exists():
            if self.is_told_to_end():
                return self.code_of_leaving()
            if time.monotonic() > deadline:
                raise OutageError("rank 0 has not handed in the site's last steps")
            time.sleep(POLL_S)
        return ExitCode.FINISHED

    def _watch(self, command: Sequence[str], environment: dict[str, str]) -> tuple[int, str]:
        log = self._own / (f"learner-{self._rank}.log" if self._rank else "learner.log")
        lines, self._is_run_stopped, self._lost_work = NewLines(log), False, ""
        child = Child("its learner", command, log, self._environment() | environment)
        try:
            with self._reporting():
                while child.wait(POLL_S) is None and not self.is_told_to_end():
                    self._show(lines.read())
                    if self._must_restart:
                        break
                was_told = self.is_told_to_end()
                if not (self._interrupt.signal == signal.SIGTERM and self._is_under_srun):
                    child.terminate()  # Slurm signals every process of a job itself
                wait_while_busy([child], LEAVE_S)
                code = child.exit_code()
        finally:
            child.kill()
            self._show(lines.read())
        if was_told:
            return self.code_of_leaving(), ""
        if self._must_restart and not self._is_run_stopped:
            return ExitCode.MOVED, ""
        if code is not None and code in (ExitCode.FINISHED, ExitCode.MOVED, ExitCode.INTERRUPTED):
            return code, ""
        reason = ": ".join(
            filter(None, (child.description(), self._disk_problem(), child.reason()))
        )
        return ExitCode.WRONG_SETTING if code == ExitCode.WRONG_SETTING else ExitCode.FAILED, reason

    @property
    def _is_under_srun(self) -> bool:
        return rank_in_job() is not None and "TORCHELASTIC_RUN_ID" not in os.environ

    def _show(self, output: str) -> None:
        _print(output)
        self._is_run_stopped |= RUN_STOPPED in output
        if found := re.search(f"{WORK_LOST}.*", output):
            self._lost_work = found[0]
        for warning in WARNING.findall(output):
            self._uplink.quote(warning)

    @contextlib.contextmanager
    def _reporting(self) -> Iterator[None]:
        """Report to the syncer from a thread, so that an outage cannot delay signal handling."""
        done, time_left = threading.Event(), TimeLeft()

        def report() -> None:
            while not done.wait(OTHER_RANKS_EVERY_S if self._rank else REPORT_EVERY_S):
                with contextlib.suppress(OutageError, SettingError):  # the learner logs outages
                    self._uplink.report()
                    if self._uplink.status and not done.is_set():
                        status = time_left.add_to(self._uplink.status, time.monotonic())
                        self.say(site_line(status, self.file.name))
                        self._plan_restart(status)

        thread = threading.Thread(target=report, name="reports", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join(LAST_REPORT_S)

    def _environment(self) -> dict[str, str]:
        experiment = self._experiment
        threads = os.environ.get("OMP_NUM_THREADS", str(experiment.launcher.threads_per_process))
        return {
            **dict.fromkeys(THREAD_VARIABLES, threads),
            **os.environ,
            **({"DD_RANKS": "srun"} if self._is_under_srun else {}),
            "PYTHONUNBUFFERED": "1",
            **learner_identity(str(self.folder), self.file.name, self._copy),
            UNSENT: str(self._unsent),
            "DD_CODEC": json.dumps(experiment.algorithm.get("codec")),
        }

    def _submit(self) -> tuple[int, str]:
        """Submit the learner to the site's scheduler, unless that is done, and watch the job.

        The job runs `join --once`, so it reports home itself, and on Slurm outlives this process.
        """
        engine, role = engine_of(self.file.settings, self.folder), learner_role("0")
        try:
            if not engine.states():
                learner_job(self.folder, "0").unlink(missing_ok=True)
                # without a syncer each start fails as a quick crash, so the job ends
                wait_s = min(self._experiment.launcher.queue_s / CRASH_LOOP, QUICK_CRASH_S / 2)
                command = self.join_command(wait_s, "--once")
                engine.submit(self._engine_settings(), RunProcesses(self.folder, (), command))
            state: str | None = "submitted"
            pause_s, due_s = ASK_ENGINE_S, 0.0
            while state is not None and ended_jobs(self.folder, ["0"]) is None:
                if self.is_told_to_end():
                    if self._interrupt.signal == signal.SIGTERM:
                        return ExitCode.MOVED, ""
                    engine.cancel()
                    return ExitCode.INTERRUPTED, ""
                if time.monotonic() >= due_s:
                    with contextlib.suppress(NoAnswer):
                        before, state = state, engine.states().get(role)
                        if state not in (before, None):
                            self.say(f"its job: {state} ({engine.log(role)})")
                        if state is not None and state.startswith(IN_A_QUEUE):
                            with contextlib.suppress(OutageError, SettingError):  # the job says so
                                self._uplink.report(reason=state, state=QUEUED)
                    due_s, pause_s = time.monotonic() + pause_s, min(2 * pause_s, ASK_ENGINE_MOST_S)
                time.sleep(POLL_S)
        except NoAnswer as error:
            raise OutageError(str(error)) from error
        (code,) = ended_jobs(self.folder, ["0"]) or [ExitCode.INTERRUPTED]  # cancelled in the queue
        if code in (ExitCode.FINISHED, ExitCode.INTERRUPTED):
            return code, ""
        return code, f"its job has failed: {failure_reason(engine.log(role))}"

    def _engine_settings(self) -> Settings:
        """Return the settings of a run of one learner, for the site's Slurm or Ray engine.

        The engine does not read the settings of the syncer, the network and the faults.
        """
        values, experiment = self.file.settings, self._experiment
        return Settings(
            values,
            msgspec.structs.replace(experiment, learners=1),
            SyncerConfig(),
            WanProfile.from_config(NO_NETWORK),
            FaultPlan.load(experiment.chaos, run_shape(values)),
        )
