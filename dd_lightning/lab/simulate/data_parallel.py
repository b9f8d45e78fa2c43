"""`algorithm=data_parallel` under `mode=simulate`: plain data-parallel training as a baseline.

Each member fits the task under Lightning's DDP, in a thread (see the package `ddp`).
`data_parallel_time` says how long a step takes and what failures cost. A job that goes back to its
checkpoint is a new `Trainer.fit` of every member.
"""

from __future__ import annotations

import logging
from pathlib import Path
from statistics import fmean
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.plugins.io import TorchCheckpointIO
from torch import Tensor

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.running.course import Outcome
from dd_lightning.experiment.running.finish import finish_run
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.simulated import StepTimes
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.experiment.training.checkpoints import CHECKPOINTS
from dd_lightning.experiment.training.task import check_validation
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.lab.network.link import unshaped
from dd_lightning.lab.report.page import report_run
from dd_lightning.lab.simulate.curve_points import CurvePoints
from dd_lightning.lab.simulate.data_parallel_time import (
    Course,
    FaultTimes,
    JobLost,
    JobTape,
    Ring,
    Step,
)
from dd_lightning.lab.simulate.ddp.collectives import process_group
from dd_lightning.lab.simulate.ddp.member import MemberProcess, Work
from dd_lightning.lab.simulate.ddp.ranks import Ranks
from dd_lightning.lab.simulate.processes import VirtualEvaluator
from dd_lightning.lab.simulate.time import open_gpu
from dd_lightning.records.tape import TAPE, TapeWriter
from dd_lightning.theta import parameters_sha256

log = logging.getLogger(__name__)
REFRESH_S = 1.0  # of virtual time: how often the view is looked after
SAME_BATCHES = (
    "members of the baseline read the same batches, as this task's ranks would under DDP, so the "
    "comparison flatters the learners. Add learner.data=shard to give each member a learner's "
    "part."
)


class DataParallelRun:
    """Plays one run; the arguments and outcome are those of the launcher's `Run`.

    An error in the module ends the run as failed. It is the `Job` of its members.
    """

    def __init__(
        self,
        settings: Settings,
        folder: Path,
        data: pl.LightningDataModule,
        view: View,
        draw: bool = True,
    ) -> None:
        self._settings, self._folder, self._data = settings, folder, data
        self._view, self._draw = view, draw
        self._values = settings.values
        self._interrupt, self._outcome = Interrupt(), Outcome()
        self._refreshed_s = 0.0
        self._step: Step | None = None  # under way
        self._course: Course | None = None  # from the start on
        # Lightning's checkpoints of the job, as its rank 0 writes them: the first at once, for the
        # values before the first step
        self._checkpoints: list[Path] = []
        self._checkpoint_at_s = 0.0
        self._checkpoint_every_s = settings.experiment.learner_checkpoint_s()
        self._newest: tuple[dict[str, Tensor], str]  # values and name of the last one
        self._points = CurvePoints(settings.experiment, self._count_weights if draw else None)
        self._evaluated = ""  # name of a checkpoint
        self._evaluate_at_s = settings.experiment.evaluate.every_s

    def execute(self) -> Outcome:
        """Run to the end, whatever it is."""
        for name in ("lightning.pytorch.utilities.rank_zero", "lightning.fabric.utilities.seed"):
            logging.getLogger(name).setLevel(logging.WARNING)
        write_configs(self._settings, self._folder)
        open_gpu(self._values["trainer"].get("accelerator"))
        self._data.prepare_data()
        check_validation(self._values)
        with self._interrupt, self._view:
            writer = TapeWriter(self._folder / TAPE)
            try:
                self._start(writer)
                self._play()
            except Exception as error:  # of the user's module: the run has failed, and says so
                log.exception("the job failed")
                self._outcome.status = "failed"
                self._add_problem(f"the job failed: {error!r}")
            if self._interrupt.requested:
                self._outcome.status = "interrupted"
            if self._course is not None:
                self._end()
            writer.close()
            goes_on = not self._interrupt.requested
            finish_run(
                self._folder,
                self._outcome.status,
                draw=report_run if self._draw and goes_on else None,
                loggers=self._settings.loggers if goes_on else None,
            )
        self._outcome.was_told_to_end = self._interrupt.requested
        return self._outcome

    def _start(self, writer: TapeWriter) -> None:
        values, settings = self._values, self._settings
        experiment = settings.experiment
        seed = experiment.seed
        count = max(
            [experiment.learners, *(int(move.learner) + 1 for move in settings.faults.moves)]
        )
        assert experiment.baseline is not None  # which has chosen this class
        self._tape = JobTape(writer, settings, count)
        times = StepTimes.of_settings(experiment.simulate)
        network = settings.network
        if settings.faults.needs_proxy and not network.needs_proxy:
            network = unshaped(network)
        self._course = Course(
            experiment.baseline,
            [times.of(index, seed) for index in range(count)],
            Ring(network, seed),
            FaultTimes(settings.faults, values["trainer"]["max_steps"]),
            self._tape,
            0,  # known once the members have made their layers
            settings.syncer.timeouts.lease,
            experiment.simulate.restart_s,
        )
        self._evaluator = VirtualEvaluator(values, self._folder)
        self._members = [
            MemberProcess(rank, settings, self._folder / "learners" / str(rank), self)
            for rank in range(count)
        ]
        for line in settings.faults.describe():
            self._view.say(line)

    @property
    def _module(self) -> pl.LightningModule:
        return self._members[self.present()[0]].module

    def _parameters(self) -> dict[str, Tensor]:
        """What is trained, by name."""
        return {
            canonical_name(name): parameter
            for name, parameter in self._module.named_parameters()
            if parameter.requires_grad
        }

    def _play(self) -> None:
        while True:
            ranks = Ranks(len(self._members))
            try:
                with process_group(ranks) as group:
                    ranks.run(lambda rank, group=group: self._members[rank].fit(group))
                return
            except JobLost:
                self._tape.rewound(self._course.now, self._course.saved)
                self._checkpoint_at_s = self._course.now + self._checkpoint_every_s
                self._course.begin("checkpoint" if self._checkpoints else "cold")

    # Called by the members.

    def present(self) -> tuple[int, ...]:
        return self._course.members

    def warn(self, text: str) -> None:
        self._tape.warn(text, self._course.now if self._course else 0.0)

    def begin_step(self) -> None:
        """Let the time of the next optimizer step pass, unless one is under way."""
        if self._step is None:
            self._step = self._course.next_step()

    def end_step(self, work: list[Work]) -> tuple[bool, bool]:
        step, self._step = self._step, None
        self._record(step, work)
        budget = self._settings.syncer.budget_tokens
        is_spent = budget is not None and self._tape.tokens >= budget
        return step.ended_s >= self._checkpoint_at_s, is_spent or self._interrupt.requested

    def _record(self, step: Step, work: list[Work]) -> None:
        """Record the optimizer step that has ended, and evaluate if that is due."""
        if step.number == 1 and any(_has_same_inputs(work[0], other) for other in work[1:]):
            self._tape.warn(SAME_BATCHES, step.began_s)
        self._tape.stepped(
            step,
            {rank: work[rank].tokens for rank in step.members},
            {rank: fmean(work[rank].losses) for rank in step.members if work[rank].losses},
        )
        if step.ended_s >= self._evaluate_at_s:  # the same times as those of a real run
            while self._evaluate_at_s <= step.ended_s:
                self._evaluate_at_s += self._settings.experiment.evaluate.every_s
            if self._newest[1] != self._evaluated:
                self._evaluate()
        if point := self._points.due(step.number, self._tape.tokens, step.ended_s):
            self._evaluator.evaluate(self._weights(), **point)
            self._tape.record_members(step)
        if step.ended_s >= self._refreshed_s + REFRESH_S:
            self._refreshed_s = step.ended_s
            self._view.refresh()

    def save(self, checkpoint: dict[str, Any]) -> Path:
        """Write a checkpoint, which takes no time."""
        course = self._course
        if not self._checkpoints:
            course.num_elements = self._tape.layout(self._parameters())
            course.begin("cold")
        while self._checkpoint_at_s <= course.now:
            self._checkpoint_at_s += self._checkpoint_every_s
        file = self._folder / "learners" / "0" / CHECKPOINTS / f"step-{course.step:06d}.ckpt"
        # The last save may be of the same step, after hooks that have changed the weights.
        file.parent.mkdir(parents=True, exist_ok=True)
        TorchCheckpointIO().save_checkpoint(checkpoint, file)
        self._newest = self._weights(), file.name
        if file in self._checkpoints:
            return file
        self._checkpoints.append(file)
        while len(self._checkpoints) > self._settings.syncer.checkpoint_keep:
            self._checkpoints.pop(0).unlink()
        self._tape.checkpoint(course.now, course.step, file.name)
        if course.step == 0:
            self._evaluate(initial=True)
        else:
            course.checkpointed()
        return file

    def _count_weights(self) -> int:
        return self._evaluator.count_weights()

    def _weights(self) -> dict[str, Tensor]:
        module = self._module
        tensors = dict(module.named_parameters(remove_duplicate=False))
        tensors |= module.named_buffers(remove_duplicate=False)
        saved = module.state_dict().keys()  # it may also have objects, such as a metric's state
        state = {
            name: tensor
            for name, tensor in tensors.items()
            if name in saved or tensor.requires_grad
        }
        return {canonical_name(name): tensor.detach().clone() for name, tensor in state.items()}

    def _evaluate(self, **kind: bool) -> None:
        """Evaluate the newest checkpoint."""
        self._evaluator.evaluate(*self._newest, **kind)
        self._evaluated = self._newest[1]

    # The end.

    def _end(self) -> None:
        course, finished = self._course, self._outcome.status == "finished"
        if finished:
            self._evaluate(final=True)
        digest = parameters_sha256(self._parameters()) if finished else None
        self._tape.end(course.now, digest, self._outcome.status, course.faults.rows(course.now))
        for text in course.faults.unfired() if finished else ():
            name = self._settings.faults.name
            self._add_problem(f"chaos {name}: a planned fault did not fire: {text}")

    def _add_problem(self, text: str) -> None:
        self._outcome.problems.append(text)
        self._view.say(text)


def _has_same_inputs(first: Work, second: Work) -> bool:
    def is_same(left: Tensor, right: Tensor) -> bool:
        return left.layout == torch.strided and not left.is_nested and torch.equal(left, right)

    has_as_many = len(first.inputs) == len(second.inputs) > 0
    return has_as_many and all(map(is_same, first.inputs, second.inputs))
