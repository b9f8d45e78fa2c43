"""Carries out faults in a learner's process: at one of its steps, or when the launcher orders it.

A learner kills or pauses itself, so that it happens exactly at the planned step. What only the
launcher can do at that step (to the network, the syncer, another learner) it asks for by a file.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from dd_lightning.experiment.settings.chaos import FaultPlan
from dd_lightning.experiment.settings.faults import BY_LEARNER, BY_SIGNAL, KINDS, Fault
from dd_lightning.experiment.training.faults.orders import DONE, ORDERS, append
from dd_lightning.experiment.training.faults.poisoning import Poisoning
from dd_lightning.learner.lightning import LightningModule, Trainer
from dd_lightning.learner.loops.trainer_loops import UncopiedCallback
from dd_lightning.records.tape_parts import NewRows
from dd_lightning.supervision.processes import pause

log = logging.getLogger(__name__)
STEPS_MEASURED = 50


class FaultCallback(UncopiedCallback):
    """Carries out the plan's faults of one learner, each once, however often it is started again.

    A killed learner loses its steps since its last contribution, a poisoned one those until it has
    loaded the global model again. The other faults cost time only.

    Args:
        plan: of the whole run.
        folder: the run folder.
        clock, sleep, kill, stop, wall: replaced in tests and in virtual time; `stop` as `pause`.
    """

    def __init__(
        self,
        plan: FaultPlan,
        learner: str,
        folder: Path,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
        kill: Callable[[int, int], None] = os.kill,
        stop: Callable[[int, float], subprocess.Popen[bytes] | None] = pause,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._plan, self._folder = plan, folder
        self._clock, self._sleep, self._wall = clock, sleep, wall
        self._kill, self._stop = kill, stop
        own = folder / "learners" / learner
        self._done_file = own / DONE
        self._done = {row["number"] for row in NewRows(self._done_file).read()}
        self._orders = NewRows(own / ORDERS)
        self._learner = learner
        waits = [one for one in plan.faults if one.at_learner == learner]
        waits.sort(key=lambda fault: fault.at_step or 0)
        self._waiting = [fault for fault in waits if fault.number not in self._done]
        self._ends: deque[float] = deque(maxlen=STEPS_MEASURED + 1)  # of steps, undisturbed
        self._slow: tuple[float, float] | None = None  # until when; seconds of a step meanwhile
        self._poisonings: list[Poisoning] = []
        self._wakers: list[subprocess.Popen[bytes]] = []

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """After each step."""
        self._slow_down()
        self._wakers = [waker for waker in self._wakers if waker.poll() is None]
        self._poisonings = [one for one in self._poisonings if one.goes_on()]
        step = getattr(getattr(trainer, "strategy", None), "own_steps", trainer.global_step)
        for order in self._orders.read():
            if order["number"] not in self._done:
                self._fire(pl_module, Fault(target=self._learner, **order), step)
        while self._waiting and step >= (self._waiting[0].at_step or 0) and self._may_fire(step):
            fault = self._waiting.pop(0)
            can = KINDS[fault.kind].by in (BY_SIGNAL, BY_LEARNER)
            if can and fault.target == self._learner:
                self._fire(pl_module, fault, step)
            else:
                self._note(fault, step, asks=True)

    def _may_fire(self, step: int) -> bool:
        left_s = (self._plan.run.max_steps - step) * self._step_s()
        return left_s >= self._plan.settings.min_left_s and self._plan.may_fire(self._folder)

    def _step_s(self) -> float:
        """Mean of the last undisturbed steps; the planned floor where none was measured."""
        if len(self._ends) < 2:
            return self._plan.run.step_floor_s
        return (self._ends[-1] - self._ends[0]) / (len(self._ends) - 1)

    def _slow_down(self) -> None:
        """Lengthen this step while the learner is slow; else measure it."""
        now = self._clock()
        if self._slow is not None:
            until, step_s = self._slow
            self._sleep(max(0.0, self._ends[-1] + step_s - now))
            if self._clock() < until:
                self._ends[-1] = self._clock()
                return
            self._slow = None
            self._ends.clear()
        self._ends.append(self._clock())

    def _note(self, fault: Fault, step: int, asks: bool = False) -> None:
        self._done.add(fault.number)
        row = {"number": fault.number, "kind": fault.kind, "step": step}
        append(self._done_file, {**row, "wall_s": self._wall(), "asks": asks})

    def _fire(self, module: LightningModule, fault: Fault, step: int) -> None:
        kind, options = fault.kind, fault.options
        log.info("chaos: %s at step %d", kind, step)
        self._note(fault, step)
        if kind == "kill":
            self._kill(os.getpid(), signal.SIGKILL)
        elif kind == "pause":
            waker = self._stop(os.getpid(), options["seconds"])
            self._wakers += [] if waker is None else [waker]
            self._ends.clear()
        elif kind == "slow":
            self._slow = (self._clock() + options["seconds"], options["factor"] * self._step_s())
        elif kind == "poison":
            self._poisonings.append(Poisoning(module, **options))
