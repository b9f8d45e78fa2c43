"""Carries a fault plan out from the launcher: by signals, through the proxy, on the disk.

The launcher's loop polls `RunChaos`, which never waits. Each fault is written to the run folder
before it happens, so that a launcher that continues the run does not repeat it.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path
from typing import Any

from dd_lightning.experiment.settings.chaos import FaultPlan, PoissonPlan
from dd_lightning.experiment.settings.faults import (
    AWAY,
    BY_LEARNER,
    BY_PROXY,
    JOIN,
    KINDS,
    MOVES,
    Fault,
    Fired,
    fault_rows,
    proxy_command,
)
from dd_lightning.experiment.settings.moves import moves_of, there_at_first
from dd_lightning.experiment.training.faults.orders import DONE, ORDERS, append
from dd_lightning.records.tape import TAPE, read_recent
from dd_lightning.records.tape_parts import NewRows
from dd_lightning.supervision.processes import Process

log = logging.getLogger(__name__)

# --- What faults are done to ----------------------------------------------------------------------
#
# The launcher has a real disk, and the simulator another.


class SmallDisk:
    """A tmpfs mounted over `folder`; it needs Linux and root.

    After `unmount` its files are in the ordinary folder. A launcher that is killed before leaves it
    mounted: copy the checkpoints, then `umount RUN/syncer`.
    """

    FILLER = "filler"  # the file that takes the space
    BLOCK = bytes(1 << 20)
    TIMEOUT_S = 10.0

    def __init__(self, folder: Path, size_mib: int) -> None:
        self._folder, self._size_mib = folder, size_mib
        self._mounted = False

    def mount(self) -> None:
        """Mount it with what the folder holds (of a run that is continued)."""
        self._folder.mkdir(parents=True, exist_ok=True)
        held = self._folder.with_name(f"{self._folder.name}.under")
        shutil.copytree(self._folder, held, dirs_exist_ok=True)
        options = f"size={self._size_mib}m,mode=0755"
        self._command("mount", "-t", "tmpfs", "-o", options, "dd_lightning", str(self._folder))
        self._mounted = True
        shutil.copytree(held, self._folder, dirs_exist_ok=True)
        shutil.rmtree(held)

    def fill(self) -> None:
        """Take all space that is left."""
        with open(self._folder / self.FILLER, "wb", buffering=0) as file:
            size = len(self.BLOCK)
            while size:
                try:
                    file.write(self.BLOCK[:size])
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    size //= 2

    def free(self) -> None:
        """Give it back."""
        (self._folder / self.FILLER).unlink(missing_ok=True)

    def unmount(self) -> None:
        """Unmount it and put its files into the ordinary folder; without effect a second time."""
        if not self._mounted:
            return
        self.free()
        held = self._folder.with_name(f"{self._folder.name}.held")
        shutil.copytree(self._folder, held, dirs_exist_ok=True)
        self._command("umount", str(self._folder))
        self._mounted = False
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self._folder)
        os.rename(held, self._folder)

    def _command(self, *words: str) -> None:
        done = subprocess.run(words, capture_output=True, text=True, timeout=self.TIMEOUT_S)
        if done.returncode != 0:
            raise OSError(f"{' '.join(words)}: {done.stderr.strip()}")


# --- How much time is left for faults -------------------------------------------------------------


REPORT_S = 3.0  # steps become known so late: the syncer writes its status every second


@dataclass(slots=True)
class StepsLeft:
    """Estimates how long learners still train, from the steps that the syncer's status reports.

    Args:
        least_step_s: no step is shorter.
    """

    max_steps: float
    least_step_s: float
    made: int = 0  # steps since the first report, of whoever was fastest at each time
    _first: dict[str, tuple[float, int]] = field(default_factory=dict)  # by learner: time, steps
    _last: dict[str, tuple[float, int]] = field(default_factory=dict)

    def saw(self, now_s: float, steps: Mapping[str, int]) -> None:
        """Each learner has done so many steps; one whose number fell was started again."""
        gained = [0]
        for learner, step in steps.items():
            before = self._last.get(learner)
            if before is None or step < before[1]:
                self._first[learner] = (now_s, step)
            if before is None or step != before[1]:
                self._last[learner] = (now_s, step)
            if before is not None:
                gained.append(step - before[1])
        self.made += max(gained)

    def step_s(self, learner: str) -> float:
        """Mean duration of a step; the least one where none was measured."""
        if learner not in self._last:
            return self.least_step_s
        (began_s, first), (now_s, last) = self._first[learner], self._last[learner]
        measured = (now_s - began_s) / (last - first) if last > first else 0.0
        return max(self.least_step_s, measured)

    def seconds_left(self, learner: str | None = None) -> float:
        """Of one learner, or of the one that is done first; 0 where nothing is known yet."""
        if learner is not None:
            step = self._last.get(learner, (0.0, 0))[1]
            return max(0, self.max_steps - step) * self.step_s(learner)
        return min(map(self.seconds_left, self._last), default=0.0)


@dataclass(slots=True)
class StepClock:
    """The clock of a Poisson process: the run's, but it stands still while nobody makes a step.

    Otherwise, with a mean below what a restart takes, the syncer would be killed again and again
    before anyone could make a step.
    """

    step_s: float = 0.0
    made: int = 0  # steps when the process began
    run_s: float = 0.0  # the run's clock at the last look
    now_s: float = 0.0

    def advance(self, run_s: float, made: int) -> None:
        """It is `run_s` on the run's clock, and so many steps have been made."""
        most_s = (made - self.made) * self.step_s + REPORT_S
        passed_s, self.run_s = run_s - self.run_s, run_s
        self.now_s = max(self.now_s, min(self.now_s + passed_s, most_s))


# --- The faults of one run ------------------------------------------------------------------------


FIRED = "faults.jsonl"  # in the run folder: what has happened, as on the tape


class RunChaos:
    """Carries out the plan of one run, from before its start until after its end.

    Args:
        folder: the run folder.
        find: returns the process of a role, such as "learner 0", while it takes part in the run.
        tell_proxy: gives the proxy a command, and returns False while that is away.
        say: shows the user a line.
        disk: a `SmallDisk` under the syncer's checkpoints, or the simulator's; needed by full_disk
            only.
        clock: seconds since the run's start; None before it has begun.
        wall: the clock by which learners note when they carried something out.
        start: starts the process of a role that joins, and returns False while it still has one.

    Attributes:
        moves: the joins and leaves that are still to come.
    """

    def __init__(
        self,
        plan: FaultPlan,
        folder: Path,
        find: Callable[[str], Process | None],
        tell_proxy: Callable[[Mapping[str, Any]], bool],
        say: Callable[[str], None],
        disk: Any,
        clock: Callable[[], float | None],
        wall: Callable[[], float] = time.time,
        start: Callable[[str], bool] = lambda role: False,
    ) -> None:
        self._plan, self._folder, self._find, self._tell_proxy = plan, folder, find, tell_proxy
        self._paused: list[Process] = []
        self._say, self._disk, self._clock, self._wall = say, disk, clock, wall
        self._now_s = 0.0  # of the run's clock, at the last look
        self._full_until_s: float | None = None  # the disk is
        self._left = StepsLeft(plan.run.max_steps, plan.run.step_floor_s)
        self._status = b""  # the syncer's, as last read
        self._may_fire = False  # the plan allows faults by now
        # faults by number, and what became of them
        self._faults = {fault.number: fault for fault in plan.faults}
        self._fired: dict[int, Fired] = {}
        self._fired_before = {row["number"] for row in NewRows(folder / FIRED).read()}
        if plan.kinds and (folder / TAPE).is_file():  # A branch has those of its parent there.
            faults = (row for row in read_recent(folder / TAPE) if row["event"] == "fault")
            self._fired_before |= {row["number"] for row in faults if row["fired"] is not None}
        self._start = start
        self.moves = moves_of(new for new in plan.faults if new.number not in self._fired_before)
        self.first_learners = there_at_first(plan.run.learners, self.moves)
        self._ordered: set[int] = set()  # of a learner, which has not reported it yet
        self._asked: list[Fault] = []  # by a learner at its step, for the launcher to carry out
        self._reports = {
            learner: NewRows(folder / "learners" / learner / DONE) for learner in plan.run.learners
        }
        # the Poisson process
        self._drawn: Iterator[tuple[float, Fault]] | None = None
        self._next: tuple[float, Fault] | None = None
        self._step_clock = StepClock()
        self._until_s = float("inf")

    def begin(self) -> None:
        """Before the syncer starts: say what is planned, mount the small disk.

        Raises:
            OSError: it could not be mounted.
        """
        for line in self._plan.describe():
            self._say(line)
        if self._disk is not None:
            self._disk.mount()

    def poll(self) -> None:
        """Fire what is due, undo what is over; called again and again during the run."""
        now_s = self._clock() if self._plan.kinds else None
        if now_s is None:
            return
        self._now_s = now_s
        self.move(now_s)
        if self._full_until_s is not None and now_s >= self._full_until_s:
            self._free_disk()
        self._read_reports()
        self._read_status()
        self._may_fire = self._may_fire or self._plan.may_fire(self._folder)
        self._asked = [fault for fault in self._asked if not self._fire(fault)]
        if not self._may_fire:
            return
        for fault in self._plan.faults:
            has_come = fault.at_s is not None and fault.at_s <= now_s
            if has_come and fault.kind not in MOVES and self._is_due(fault):
                self._fire(fault)
        self._poll_poisson()

    def move(self, now_s: float) -> None:
        """Let learners join and leave. One that is not ready for its move makes it once it is."""
        unready = set()
        for move in list(takewhile(lambda move: move.at_s <= now_s, self.moves)):
            role = move.fault.role
            if role in unready:
                continue
            if move.what != JOIN and (process := self._find(role)):
                process.terminate()
            elif move.what != JOIN or not self._start(role):
                unready.add(role)
                continue
            self.moves.remove(move)
            if move.what == move.fault.kind:
                self._note(move.fault, now_s)

    def release(self) -> None:
        """The processes are about to be ended: nothing stays stopped or full."""
        while self._paused:
            self._paused.pop(0).resume()
        if self._full_until_s is not None:
            self._free_disk()

    def unmount(self) -> str:
        """After all processes have ended: put the small disk's files into the run folder.

        Returns:
            What went wrong, in words, or "".
        """
        try:
            if self._disk is not None:
                self._disk.unmount()
        except (OSError, shutil.Error) as error:
            return f"the small disk of chaos={self._plan.name} stays mounted: {error}"
        return ""

    def end(self, whole: bool) -> tuple[list[dict[str, Any]], list[str]]:
        """After all processes have ended: events for the tape, and what did not happen as planned.

        Args:
            whole: the run went to its end, so a planned fault should have happened.
        """
        name, settings = self._plan.name, self._plan.settings
        # those that an earlier launcher of this run has fired are on the tape
        new = [fault for fault in self._plan.faults if fault.number not in self._fired_before]
        events = [
            {"event": "fault", **row} for row in fault_rows(name, new, self._fired, self._now_s)
        ]
        waits = settings.not_before == "first_checkpoint"
        advice = ". For a short run, add chaos.not_before=start" if waits else ""
        problems = [
            f"chaos {name}: a planned fault did not fire: {fault.describe()}; faults fire "
            f"from {settings.since} on (chaos.not_before={settings.not_before}) and with "
            f"chaos.min_left_s={settings.min_left_s:g} s of steps left{advice}"
            for fault in new
            if whole and fault.number not in self._fired and self._plan.must_fire(fault)
        ]
        late = [fault for fault in new if fault.number not in self._fired]
        if whole and late and not problems:
            self._say(
                f"note: the run was over before {len(late)} faults, from {late[0].describe()} on"
            )
        has_fired = self._fired_before or any(
            one.fired_s is not None for one in self._fired.values()
        )
        if whole and self._plan.poisson is not None and not has_fired:
            text = f"chaos {name}: the Poisson process drew no fault"
            self._say(f"warning: {text}")
            events.append({"event": "warning", "t_s": self._now_s, "text": text})
        return events, problems

    # ------------------------------------------------------------------ what the run folder says

    def _read_reports(self) -> None:
        """What learners have carried out, and what they ask for."""
        for learner, rows in self._reports.items():
            for row in rows.read():
                number = row["number"]
                fault = self._faults.get(number)
                if fault is None or number in self._fired or number in self._fired_before:
                    continue
                if row["asks"]:
                    self._asked.append(fault)
                    continue
                log.info("learner %s did %s at step %d", learner, fault.kind, row["step"])
                self._note(fault, self._now_s - max(0.0, self._wall() - row["wall_s"]), row["step"])

    def _read_status(self) -> None:
        """The learners' steps, from the syncer's status file."""
        try:
            found = (self._folder / "syncer" / "status.json").read_bytes()
        except FileNotFoundError:
            return
        if found == self._status:  # its time of change is too coarse for virtual time
            return
        self._status = found
        status = json.loads(found)
        steps = {name: row.get("position", row["step"]) for name, row in status["learners"].items()}
        self._left.saw(status["t_s"], steps)

    # ------------------------------------------------------------------ firing

    def _is_due(self, fault: Fault) -> bool:
        known = (*self._fired, *self._fired_before, *self._ordered)
        return fault.number not in known and self._time_is_left(fault)

    def _time_is_left(self, fault: Fault) -> bool:
        target = None if KINDS[fault.kind].of_syncer else fault.target
        return self._left.seconds_left(target) >= self._plan.settings.min_left_s

    def _fire(self, fault: Fault) -> bool:
        """Carry it out; False where that is not possible now."""
        by = KINDS[fault.kind].by
        if by == BY_PROXY:
            if not self._tell_proxy(proxy_command(fault)):
                return False
            self._note(fault, self._now_s)
        elif fault.kind == "full_disk":
            self._note(fault, self._now_s)
            self._full_until_s = self._now_s + fault.options["seconds"]
            self._disk.fill()
        elif (process := self._find(fault.role)) is None:
            return False
        elif by == BY_LEARNER:
            self._ordered.add(fault.number)
            order = {"number": fault.number, "kind": fault.kind, "options": dict(fault.options)}
            append(self._folder / "learners" / fault.target / ORDERS, order)
        elif fault.kind == "pause":
            self._note(fault, self._now_s)
            self._paused.append(process)
            process.pause(fault.options["seconds"])
        else:
            self._note(fault, self._now_s)
            process.kill()
        return True

    def _note(self, fault: Fault, fired_s: float, step: int | None = None) -> None:
        fired = self._fired[fault.number] = Fired(fault, fired_s, step=step)
        append(self._folder / FIRED, fired.row(self._plan.name, fired_s))
        is_later = fault.at_step is not None and step is not None and step > fault.at_step
        self._say(f"chaos: {fault.describe()}" + f" (fired at step {step})" * is_later)

    def _free_disk(self) -> None:
        self._full_until_s = None
        self._disk.free()

    # ------------------------------------------------------------------ the Poisson process

    def _poll_poisson(self) -> None:
        if self._plan.poisson is None:
            return
        if self._drawn is None:
            self._begin_poisson(self._plan.poisson)
        self._step_clock.advance(self._now_s, self._left.made)
        while self._next is not None and self._next[0] <= self._step_clock.now_s:
            at_s, fault = self._next
            if at_s > self._until_s or not self._time_is_left(fault):
                self._next = None  # nor is there time for any later one
                return
            self._faults[fault.number] = fault
            if fault.number not in self._fired_before and not self._fire(fault):
                self._fired[fault.number] = Fired(fault, None, AWAY)
            self._next = next(self._drawn)

    def _begin_poisson(self, poisson: PoissonPlan) -> None:
        """It begins when faults may fire, and as soon as the length of a step is known."""
        run = self._plan.run
        window_s, step_s = self._plan.window_s, run.step_floor_s
        if window_s is None:
            step_s = max(map(self._left.step_s, run.learners))
            window_s = self._left.seconds_left() - self._plan.settings.min_left_s
        if window_s <= 0 or step_s <= 0:  # no step measured yet, or no time left
            return
        if poisson.mean_s is None:  # learners that come back repeat steps: that adds no time
            self._until_s = window_s
        self._step_clock = StepClock(step_s, self._left.made, self._now_s)
        self._drawn = poisson.draw(poisson.scaled(window_s))
        self._next = next(self._drawn)
