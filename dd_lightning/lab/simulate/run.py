"""`mode=simulate`: one experiment in virtual time, in one process, with the real run's parts.

Nothing of the protocol, of supervision or of chaos is decided here: `SimulatedRun` is the real
`Run` at a `VirtualPlace`, whose processes, clock, network and disk are virtual. Step durations come
from `simulate.*`, links from `network`. The same seed gives the same run.
"""

from __future__ import annotations

import logging
import time as real_time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
from msgspec.structs import replace

from dd_lightning.experiment.running.course import Place, Run
from dd_lightning.experiment.running.jobs import RunJobs
from dd_lightning.experiment.running.roles import SYNCER, learner_role, syncer_index, syncer_role
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.simulated import StepTimes
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.experiment.training.evaluator import INITIAL
from dd_lightning.experiment.training.task import prepare_task
from dd_lightning.lab.chaos.injector import RunChaos
from dd_lightning.lab.report.page import report_run
from dd_lightning.lab.simulate.curve_points import CurvePoints
from dd_lightning.lab.simulate.learner import VirtualLearner
from dd_lightning.lab.simulate.network import VirtualNetwork
from dd_lightning.lab.simulate.processes import (
    VirtualDisk,
    VirtualEvaluator,
    VirtualFurtherSyncer,
    VirtualProcess,
    VirtualSyncer,
)
from dd_lightning.lab.simulate.shards import Rack
from dd_lightning.lab.simulate.stand_in import StandIn
from dd_lightning.lab.simulate.start_barrier import StartBarrier
from dd_lightning.lab.simulate.time import VirtualTime, open_gpu
from dd_lightning.records.tape import TAPE, last_second
from dd_lightning.syncer.best import kept_if_best
from dd_lightning.syncer.folder import list_checkpoints, read_started
from dd_lightning.syncer.machine import free_cores
from dd_lightning.syncer.settings import SyncerSettings
from dd_lightning.theta import put_together, read_checkpoint
from dd_lightning.transport.addresses import part_folder

END_STAGE_S = 0.5  # of virtual time: how often processes that are ending are looked at
MOST_LIVES = 10**6  # of a process in one launch; a resumed run's processes have numbers beyond
END_REAL_S = 1.5  # of real time, for each of two stages: an interrupted run ends within 5 s


class SimulatedRun(Run):
    """Plays one run in virtual time.

    Raises:
        ValueError: a setting is given that has no simulation.
    """

    def __init__(
        self,
        settings: Settings,
        folder: Path,
        data: pl.LightningDataModule,
        view: View,
        draw: bool = True,
    ) -> None:
        open_gpu(settings.experiment.trainer.get("accelerator"))
        for name in ("lightning.pytorch.utilities.rank_zero", "lightning.fabric.utilities.seed"):
            logging.getLogger(name).setLevel(logging.WARNING)
        place = VirtualPlace(settings, folder, data, view, draw)
        super().__init__(place, view, report_run if draw else None)
        self.time = place.time


class VirtualPlace(Place):
    """Has the processes of a simulated run."""

    def __init__(
        self, settings: Settings, folder: Path, data: pl.LightningDataModule, view: View, draw: bool
    ) -> None:
        super().__init__(settings, folder, view.say)
        self.time, self._data = VirtualTime(), data
        self.time.now = last_second(folder / TAPE)  # A resumed run's clock goes on.
        started = read_started(folder / "syncer")
        self._earlier_starts = started.epoch if started else 0
        self._run_id = started.run_id if started else f"simulated-{settings.experiment.seed}"
        self._evaluator = VirtualEvaluator(settings.values, folder)
        self._points = CurvePoints(
            settings.experiment, self._evaluator.count_weights if draw else None
        )
        self._evaluated: Path | None = None
        controlled = settings.learner_ids if settings.faults.needs_proxy else ()
        given = self._given = settings.experiment.simulate
        stand_in = StandIn(given.parameters, given.step_s, view.say) if given.parameters else None
        syncers = settings.experiment.syncers
        self._rack = Rack(syncers) if syncers > 1 else None
        profile = settings.network
        if profile.syncer_mbit_s is not None:  # each syncer has a line of its own
            profile = replace(profile, syncer_mbit_s=profile.syncer_mbit_s * syncers)
        self._network = VirtualNetwork(
            self.time, profile, settings.experiment.seed, controlled, stand_in
        )
        self._disk, clock = VirtualDisk(), self.time.clock
        self._step_times = StepTimes.of_settings(settings.experiment.simulate)
        self._durations: dict[int, Iterator[float]] = {}  # of steps, by learner
        self._lives: Counter[str] = Counter()  # by role
        self.jobs = RunJobs(settings, folder, self._start_process, view.say, clock)
        self.faults: RunChaos = RunChaos(
            settings.faults,
            folder,
            self.jobs.joined,
            self._control,
            view.say,
            self._disk,
            clock,
            clock,
            self.jobs.start_if_away,
        )
        together = self.faults.first_learners if given.start == "together" else ()
        self._barrier = StartBarrier(map(int, together))

    def prepare(self) -> None:
        prepare_task(self.settings.values, self._data, self.folder)

    def _control(self, command: Mapping[str, Any]) -> bool:
        """Begin a fault of a path, as the proxy of a real run does."""
        self._network.control(command)
        return True

    def _start_process(self, role: str, again: bool) -> VirtualProcess:
        self._lives[role] += 1
        life = self._lives[role] + MOST_LIVES * self._earlier_starts
        seed = self.settings.experiment.seed
        if (number := syncer_index(role)) is not None:
            return self._start_syncer(number, life, again)
        index = int(role.removeprefix(learner_role("")))
        durations = self._durations.setdefault(index, self._step_times.of(index, seed))
        return VirtualLearner(
            index, life, self.settings, self.folder, self._network, durations, self._barrier
        )

    def _start_syncer(self, index: int, life: int, again: bool) -> VirtualSyncer:
        experiment = self.settings.experiment
        config = replace(self.settings.syncer, proxied=False, run_id=self._run_id)
        if parameters := self._given.parameters:
            cores = free_cores(config, self._given.syncer_cores)
            config = replace(config, stands_for=parameters, free_cores=cores)
        if self._rack is not None:
            config = replace(config, shard=f"{index}/{experiment.syncers}")
        settings = SyncerSettings(
            listen="virtual",
            run_dir=part_folder(self.folder, index, experiment.syncers) if index else self.folder,
            resume=again,
            config=config,
            loggers=self.settings.loggers,
        )
        kind = VirtualFurtherSyncer if index else VirtualSyncer
        return kind(settings, life, self._network, self._disk, self._rack)

    def sleep(self, seconds: float) -> None:
        """Play what happens in so many seconds of virtual time."""
        self.time.play(self.time.now + seconds, lambda: self.interrupt.requested)
        syncer = self.jobs.running.get(SYNCER)
        if not isinstance(syncer, VirtualSyncer) or syncer.ended:
            return
        further = self._rack.further.values() if self._rack is not None else ()
        others = [module for channel in further if (module := channel.syncer.module) is not None]
        if len(others) < self.settings.experiment.syncers - 1:
            return  # a part of the model is away
        if point := self._points.due(*syncer.run.position, self.time.now):
            if self._earlier_starts:  # They have used these names.
                point["name"] += f"-after-start-{self._earlier_starts}"
            self._evaluator.evaluate(
                syncer.run.global_weights(others), extra=syncer.run.extra(others), **point
            )
            syncer.record_learners()

    def start(self) -> None:
        """The syncer and the first learners begin now; the others are planned."""
        for index in reversed(range(self.settings.experiment.syncers)):
            self.jobs.start_role(syncer_role(index), again=self.settings.resume is not None)
        for learner in self.faults.first_learners:
            self.jobs.start_role(learner_role(learner))
        for move in self.faults.moves:
            self.time.at(max(move.at_s, self.time.now), self._move)
        self._evaluate_regularly()

    def expects_learners(self) -> bool:
        """Whether somebody is still to join or leave."""
        return bool(self.faults.moves)

    def evaluate(self) -> None:
        """Evaluate the last checkpoint."""
        self._evaluate(final=True)

    def end(self) -> list[str]:
        """Learners leave, then the syncer ends, as on SIGTERM; who takes long is killed."""
        self.faults.moves.clear()
        self._end_stage(lambda role: syncer_index(role) is None)
        self._end_stage(lambda role: syncer_index(role) is not None)
        return []

    def _end_stage(self, belongs: Callable[[str], bool]) -> None:
        stage = [child for role, child in self.jobs.running.items() if belongs(role)]
        for child in stage:
            child.terminate()
        until = real_time.monotonic() + END_REAL_S
        while real_time.monotonic() < until and any(one.exit_code() is None for one in stage):
            self.time.play(self.time.now + END_STAGE_S, lambda: real_time.monotonic() > until)
        for child in stage:
            if child.exit_code() is None:
                self.say(f"{child.name} did not end within {END_REAL_S:g} s and was killed")
                child.kill()

    def _move(self) -> None:
        """Let learners join and leave at their exact times, as long as the run has a syncer."""
        if SYNCER in self.jobs.running or SYNCER in self.jobs.waiting:
            self.faults.move(self.time.now)

    def _evaluate_regularly(self) -> None:
        def evaluate() -> None:
            self._evaluate()
            self._evaluate_regularly()

        self.time.at(self.time.now + self.settings.experiment.evaluate.every_s, evaluate)

    def _evaluate(self, final: bool = False) -> None:
        """Evaluate the newest checkpoint, and version 0 before any other."""
        found = list_checkpoints(self.folder / "syncer")
        if not found:
            return
        newest, oldest = found[0], found[-1]
        if self._evaluated is None and oldest.name.endswith(INITIAL):
            self._evaluate_file(oldest, initial=True)
        if newest != self._evaluated or final:
            self._evaluate_file(newest, final=final)

    def _evaluate_file(self, file: Path, initial: bool = False, final: bool = False) -> None:
        theta = put_together([read_checkpoint(file)])
        with kept_if_best(self.folder, file):
            self._evaluator.evaluate(theta.whole, file.name, initial, final, extra=theta.extra)
        self._evaluated = file
