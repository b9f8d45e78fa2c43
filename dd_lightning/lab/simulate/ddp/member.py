"""One member of the baseline: the task's module and data under a Trainer of its own."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import lightning.pytorch as pl
from lightning.pytorch.plugins.io import TorchCheckpointIO
from lightning.pytorch.utilities.exceptions import MisconfigurationException
from torch import Tensor

from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.experiment.training.phases import Phases
from dd_lightning.experiment.training.task import (
    build_data,
    build_module,
    has_ddp_samples,
    takes_slots,
)
from dd_lightning.experiment.training.task_cautions import TaskCautions, averagers, shared_cautions
from dd_lightning.experiment.training.task_trainer import is_plain, task_trainer
from dd_lightning.lab.simulate.ddp.collectives import ThreadGroup
from dd_lightning.lab.simulate.ddp.own_data import run_hooks_alone
from dd_lightning.lab.simulate.ddp.own_randomness import OwnRandomness
from dd_lightning.lab.simulate.ddp.strategy import AverageGradients, MemberStrategy
from dd_lightning.lab.simulate.time import RandomState
from dd_lightning.learner.counting import TokenCounter, tensors_of
from dd_lightning.learner.data.sharding import DataSlot

INDIVISIBLE = (
    "DDP cannot divide a loader of this task, so each member of the baseline reads all of it, with "
    "random numbers of its own. To ask for that, add learner.data=seed. Lightning says: {reason}"
)


@dataclass(slots=True)
class Work:
    """What a member has done in one step. `inputs` has the batches' tensors in the first step."""

    tokens: int = 0
    losses: list[float] = field(default_factory=list)
    inputs: list[Tensor] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A member's own state when the job wrote `file`, which has only that of member 0."""

    file: Path
    checkpoint: dict[str, Any]
    random: RandomState


class Job(Protocol):
    """What the members ask of their run. Each call is made once, while all of them wait."""

    def present(self) -> Sequence[int]:
        """Return the members that are online."""

    def warn(self, text: str) -> None:
        """Add to the run's warnings."""

    def begin_step(self) -> None:
        """Let the time of the next step pass. Raises JobLost."""

    def end_step(self, work: list[Work]) -> tuple[bool, bool]:
        """Record a step, and return whether to save and whether to stop."""

    def save(self, checkpoint: dict[str, Any]) -> Path:
        """Write a checkpoint, and return its file."""


class MemberProcess(pl.Callback):
    """What a member's process would do. As the last callback, it reports each step to the job."""

    def __init__(self, rank: int, settings: Settings, folder: Path, job: Job) -> None:
        self.module: pl.LightningModule
        self._rank = rank
        self._settings = settings
        self._folder = folder
        self._job = job
        self._snapshot: Snapshot | None = None
        self._has_own_data = not has_ddp_samples(settings.values)
        self._draws_apart = settings.experiment.learner.own_randomness

    def fit(self, group: ThreadGroup) -> None:
        """Train from the job's newest checkpoint, or from the start."""
        values = self._settings.values
        experiment = self._settings.experiment
        self._ranks = group.ranks
        self._work: Work | None = None
        self._is_first_step = True
        self._is_seeded_apart = False
        pl.seed_everything(experiment.seed, workers=True)
        self.module = build_module(values)
        self._count_tokens = TokenCounter(self.module, None)
        slots = self._settings.syncer.num_data_slots

        def data_of(phase_values: Mapping[str, Any]) -> pl.LightningDataModule:
            data = build_data(phase_values, self._rank, slots)
            if self._has_own_data:
                run_hooks_alone(data, strategy.alone)
            return data

        is_divided = experiment.learner.data == "shard" and not takes_slots(values)
        shard = DataSlot(self._rank, slots, experiment.seed) if is_divided else None
        strategy = MemberStrategy(group, self._job.present, self._has_own_data, shard)
        phases = Phases(values, data_of)
        data = data_of(values)
        options: dict[str, Any] = {"strategy": strategy, "devices": 1, "num_nodes": group.size()}
        if self._has_own_data:
            options["use_distributed_sampler"] = False
        if self._snapshot is not None:
            strategy.checkpoint_io = _FromMemory(self._snapshot)
        first = [AverageGradients(strategy), TaskCautions(shared_cautions, self._job.warn)]
        trained = _TrainedWeights()
        first += [trained, phases] if experiment.phases else [trained]
        trainer = task_trainer(values, self.module, self._folder, first, [self], **options)
        self._allow_indivisible_loaders(trainer._data_connector)
        self._strategy = strategy
        self._randomness: OwnRandomness | None = None
        if self._draws_apart and not self._has_own_data:
            self._randomness = OwnRandomness(group.ranks)
            self._randomness.attach(trainer)
        file = self._snapshot.file if self._snapshot else None
        trainer.fit(self.module, datamodule=data, ckpt_path=file)
        trained.restore(self.module)
        self._save(trainer)

    def _allow_indivisible_loaders(self, connector: Any) -> None:
        """Train on a loader that DDP refuses, such as one with a batch sampler of its own."""
        divide = connector._prepare_dataloader

        def divide_or_keep(loader: object, *arguments: Any, **options: Any) -> object:
            try:
                return divide(loader, *arguments, **options)
            except (TypeError, MisconfigurationException) as error:
                if not self._is_seeded_apart:
                    self._seed_apart()
                    text = INDIVISIBLE.format(reason=str(error).split(". ")[0].strip())
                    self._ranks.meet("a whole loader", None, lambda _: self._job.warn(text))
                return loader

        connector._prepare_dataloader = divide_or_keep

    def _seed_apart(self) -> None:
        """Give the members different random numbers, like learners. Member 0 has a plain run's."""
        self._is_seeded_apart = True
        if self._rank > 0:
            pl.seed_everything(self._settings.experiment.seed + self._rank, workers=True)

    def on_fit_start(self, *_: Any, **__: Any) -> None:
        if self._has_own_data and self._draws_apart:
            self._seed_apart()

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if self._snapshot is None:
            self._save(trainer)
        else:  # only now, because the new loader has drawn a seed that was drawn before
            self._snapshot.random.restore()

    def on_train_batch_start(
        self, trainer: pl.Trainer, pl_module: pl.LightningModule, batch: Any, batch_idx: int
    ) -> None:
        if self._randomness is not None:
            self._randomness.renew()
        if self._work is None:
            if self._is_first_step and self._randomness is not None:
                self._strategy.share_parameters()  # `on_train_start` may have drawn some
            self._ranks.meet("the start of a step", None, lambda _: self._job.begin_step())
            self._work = Work()
            self._steps_before = trainer.global_step
        self._work.tokens += TokenCounter.check(self._count_tokens(batch))
        if self._is_first_step:
            self._work.inputs += [tensor.detach().clone() for tensor in tensors_of(batch)]

    def on_train_batch_end(
        self,
        trainer: pl.Trainer,
        pl_module: pl.LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
    ) -> None:
        assert self._work is not None
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor):  # Lightning has divided it by the number of micro-batches
            self._work.losses.append(loss.mean().item() * trainer.accumulate_grad_batches)
        if pl_module.automatic_optimization and trainer.global_step == self._steps_before:
            return  # more micro-batches follow
        saves, stops = self._ranks.meet("the end of a step", self._work, self._job.end_step)
        self._work = None
        self._is_first_step = False
        if saves:
            self._save(trainer)
        if stops:
            trainer.fit_loop.epoch_loop.max_steps = trainer.global_step  # even below `min_epochs`

    def _save(self, trainer: pl.Trainer) -> None:
        checkpoint = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        file = self._ranks.meet(
            "a checkpoint", checkpoint, lambda by_rank: self._job.save(_plain(by_rank[0]))
        )
        if self._settings.faults.kinds and trainer.global_step:  # only a fault sends the job back
            self._snapshot = Snapshot(file, copy.deepcopy(checkpoint), RandomState.current())


class _TrainedWeights(pl.Callback):
    """Undoes the last swap of a weight averaging, since the learners' average is not scored either.

    It must come before the task's callbacks.
    """

    def __init__(self) -> None:
        self._kept: list[Tensor] | None = None

    def on_train_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if averagers(trainer):
            self._kept = [tensor.detach().clone() for tensor in self._tensors(pl_module)]

    def restore(self, module: pl.LightningModule) -> None:
        if self._kept is not None:
            for tensor, kept in zip(self._tensors(module), self._kept, strict=True):
                tensor.data.copy_(kept)

    @staticmethod
    def _tensors(module: pl.LightningModule) -> list[Tensor]:
        return [*module.parameters(), *module.buffers()]


class _FromMemory(TorchCheckpointIO):
    """Gives a Trainer its member's own state in place of the file's."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    def load_checkpoint(self, *_: Any, **__: Any) -> dict[str, Any]:
        return copy.deepcopy(self._snapshot.checkpoint)


def _plain(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Leave out hyperparameters that are objects, so that the file opens without unpickling.

    The run's `config.yaml` has them all.
    """
    return {
        key: value
        for key, value in checkpoint.items()
        if not key.endswith(("hyper_parameters", "hparams_type")) or is_plain(value)
    }
