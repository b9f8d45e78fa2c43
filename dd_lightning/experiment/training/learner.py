"""The process of a task's learner, as a launcher or `dd-lightning learner` starts it."""

from __future__ import annotations

import dataclasses
import functools
import logging
import os
import re
import signal
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
from lightning.fabric.plugins.environments import (
    ClusterEnvironment,
    LightningEnvironment,
    SLURMEnvironment,
    TorchElasticEnvironment,
)
from lightning.pytorch.accelerators import CUDAAccelerator
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from lightning.pytorch.strategies import (
    DDPStrategy,
    FSDPStrategy,
    ModelParallelStrategy,
    Strategy,
)
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch import nn

from dd_lightning.errors import ExitCode, SettingError, report_error
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.learner import GROUPS, Learner, data_share, learner_values
from dd_lightning.experiment.settings.site_settings import RUN_DATASET, Share
from dd_lightning.experiment.training.callbacks import IgnoredSettings, callbacks_of_run, own_rank
from dd_lightning.experiment.training.data_slots import SlotData
from dd_lightning.experiment.training.learner_flags import make_parser
from dd_lightning.experiment.training.optimizer_settings import OptimizerSettings
from dd_lightning.experiment.training.steering import steered_in
from dd_lightning.experiment.training.task import (
    accelerator_here,
    build_data,
    build_module,
    takes_slots,
)
from dd_lightning.experiment.training.task_cautions import TaskCautions, learner_cautions
from dd_lightning.experiment.training.task_trainer import is_plain, task_trainer
from dd_lightning.files import write_atomically
from dd_lightning.learner.checkpoints import newest_whole, remove, remove_unfinished
from dd_lightning.learner.comm import Runtime
from dd_lightning.learner.process.machine import STATE_BYTES
from dd_lightning.learner.process.stopping import Terminated
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.records.data_account import ACCOUNT
from dd_lightning.scheduler import DEVICES, is_started_again
from dd_lightning.settings.masking import mask_output
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.supervision.processes import leave_at_once

log = logging.getLogger(__name__)
SLOWEST_STORAGE = 50e6  # bytes a second
CHECKPOINTS = "checkpoints"  # folder of a learner's own, in learners/<id>


def main(argv: list[str] | None = None) -> None:
    """Parse the command line and train; a signal ends it as `MOVED` or `INTERRUPTED`."""
    parser = make_parser()
    arguments = parser.parse_args(argv)
    if "DD_SYNCER" not in os.environ:
        parser.error("DD_SYNCER is not set; give the syncer's address or the run folder")
    values = _stored_settings(arguments.config)
    mask_output(values)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    folder = arguments.config.absolute().parent / "learners" / arguments.learner
    address, checkpoint = os.environ["DD_SYNCER"], arguments.checkpoint
    signal.signal(signal.SIGINT, lambda *_: os.kill(os.getpid(), signal.SIGTERM))
    try:
        train(values, arguments.learner, folder, address, checkpoint=checkpoint)
    except (SIGTERMException, Terminated):  # the second: while joining
        log.info("left: told to end")
        # Other ranks than the first end with 0: the first one watches them, and Lightning would
        # take any other code for a crash and kill it while it writes its checkpoint.
        # Under torchrun all end alike, or a scheduler would take another node's pod for complete.
        if own_rank() != 0 and not TorchElasticEnvironment.detect():
            leave_at_once(ExitCode.FINISHED)
        leave_at_once(ExitCode.MOVED if is_started_again(default=False) else ExitCode.INTERRUPTED)


def _stored_settings(file: Path) -> dict[str, Any]:
    """Read a launch's settings. Raises SettingError."""
    advice = "give the config.yaml in the folder of a `dd-lightning launch`."
    values = read_stored(file)
    if not {"learner", "task", "trainer"} <= values.keys():
        raise SettingError(f"{file} does not hold an experiment's settings; {advice}")
    return values


def train(
    values: Mapping[str, Any],
    learner: str,
    folder: Path,
    syncer: str,
    *,
    checkpoint: Path | None = None,
    runtime: Runtime | None = None,
    callbacks: Sequence[Callback] | None = None,
) -> None:
    """Train one learner to its end.

    Args:
        values: the resolved configuration of the whole run.
        folder: of this learner; it continues from the newest readable checkpoint there.
        syncer: address, tcp://HOST:PORT.
        checkpoint: to continue from instead.
        runtime: of a simulated learner.
        callbacks: of a simulated learner, instead of checkpoints and `callbacks_of_run`.
    """
    of_run, values = values, learner_values(values, learner)
    experiment = read_struct(Experiment, values)
    num_slots = experiment.num_data_slots
    site = experiment.learner.share
    slot = wanted_slot(learner, folder, num_slots) if site is None else site.slot
    # The same initial weights whichever learner joins first. After the common start the strategy
    # gives each learner random streams of its own.
    pl.seed_everything(experiment.seed, workers=True)
    module = build_module(values)

    def share(slot: int) -> tuple[int, int]:
        return data_share(of_run, learner, slot, num_slots)

    by_slot = SlotData(functools.partial(build_data, values), share, slot or 0)
    slot_callbacks = [by_slot] * takes_slots(values) + [DataSlot(folder, False, site=site)]
    ranks = ranks_of(experiment.learner)
    accelerator = accelerator_here(experiment.trainer.get("accelerator", "auto"))
    check_gpus(accelerator, ranks["devices"])
    nodes = ranks.get("num_nodes", 1)
    reads_all = site is not None and site.count == 1
    division = experiment.learner.data or ("seed" if reads_all else "shard")
    strategy = DecoupledDiLoCoStrategy(
        syncer,
        learner=learner,
        inner=inner_of(experiment.learner.name, module, ranks["devices"] * nodes, nodes),
        data="none" if takes_slots(values) else division,
        connect_timeout=max(experiment.syncer.timeouts.connect, experiment.launcher.queue_s),
        own_order=False if reads_all else "auto",  # no other learner reads this site's files
        own_randomness=experiment.learner.own_randomness,
        data_slot=slot,
        validate_global=experiment.learner.validate_global,
        # Objects among the hyperparameters are pickled into its own checkpoints.
        ckpt_weights_only=None if is_plain([module.hparams, by_slot.data.hparams]) else False,
    )
    strategy.runtime = runtime
    if runtime is None:  # a simulated run is never resumed
        strategy.options = dataclasses.replace(strategy.options, settings=steered_in(values))
    last: Path | str | None = checkpoint
    if callbacks is not None:
        last = last or newest_whole(folder / CHECKPOINTS)
    else:
        if last is None and _checkpoints_in(folder / CHECKPOINTS):
            last = "last"  # so rank 0 alone verifies it, and takes an older one if it is damaged
        checkpoints = Checkpoints(
            interval_s=experiment.learner_checkpoint_s,
            replaces=checkpoint is None,
            dirpath=str(folder / CHECKPOINTS),
            save_last="link",
            save_top_k=1,
            train_time_interval=timedelta(seconds=experiment.learner_checkpoint_s()),
        )
        callbacks = [
            checkpoints,
            IgnoredSettings(values),
            *callbacks_of_run(values, learner, folder),
        ]
    cautions = TaskCautions(learner_cautions, lambda text: strategy._joined._warn(text))
    first = [*slot_callbacks, OptimizerSettings(values), cautions]
    if experiment.learner.data == "shard" and not takes_slots(values):
        ranks["use_distributed_sampler"] = True  # without it the strategy divides nothing
    trainer = task_trainer(values, module, folder, first, callbacks, strategy=strategy, **ranks)
    trainer.fit(module, datamodule=by_slot.data, ckpt_path=None if last is None else str(last))


def ranks_of(learner: Learner) -> dict[str, Any]:
    """How many processes a learner has and who starts them, as arguments of the Trainer."""
    if TorchElasticEnvironment.detect():  # torchrun
        environment: ClusterEnvironment = TorchElasticEnvironment()
        nodes = environment.world_size() // int(os.environ["LOCAL_WORLD_SIZE"])
    elif os.environ.get("DD_RANKS") == "srun":  # in a batch script of ours
        environment, nodes = SLURMEnvironment(auto_requeue=False), int(os.environ["SLURM_NNODES"])
    else:  # this process starts the others, in whatever job it is
        devices = int(os.environ.get(DEVICES, learner.devices))
        is_group = learner.name in GROUPS or devices > 1
        return {"devices": devices, **({"plugins": [LightningEnvironment()]} if is_group else {})}
    devices = environment.world_size() // nodes
    return {"devices": devices, "num_nodes": nodes, "plugins": [environment]}


def check_gpus(accelerator: str, ranks: int) -> None:
    """Raise ValueError where this machine has GPUs, but not one for each of its ranks."""
    found = CUDAAccelerator.auto_device_count() if accelerator in ("cuda", "gpu") else 0
    if 0 < found < ranks:
        raise SettingError(
            f"the learner has {ranks} ranks on this machine and sees {found} GPUs; allowed: a GPU "
            "for each rank. Lower learner.devices, or set trainer.accelerator=cpu."
        )


def wait_of_ranks(module: Any) -> timedelta:
    """Return how long ranks wait for the first, which may download, build or save a whole model."""
    if hasattr(module, "count_weights"):
        weights = module.count_weights()
    else:
        weights = sum(one.numel() for one in module.parameters() if not nn.parameter.is_lazy(one))
    return timedelta(minutes=10, seconds=STATE_BYTES * weights // SLOWEST_STORAGE)


def inner_of(name: str, module: nn.Module, ranks: int, nodes: int = 1) -> str | Strategy:
    """The Lightning strategy that ours extends for this kind of learner."""
    wait = wait_of_ranks(module) if name in GROUPS else None
    if name == "ddp":
        return DDPStrategy(timeout=wait)
    if name == "fsdp":  # a unit for each module of these classes, and one for the rest
        units = set(getattr(module, "unit_classes", ()))
        return FSDPStrategy(timeout=wait, auto_wrap_policy=units or None)
    if name == "fsdp2":
        # One node writes one file. Of several, each writes its shards, so that none holds them all.
        return ModelParallelStrategy(ranks, 1, save_distributed_checkpoint=nodes > 1, timeout=wait)
    return "auto"


# -------------------------------------------------------------------------------------------------
# Data: each learner has a slot, a part of the data that is its own.


SLOT_FILE = "data_slot"  # in the learner's folder, so that a restart finds the same data
SLOT_TEXT = re.compile(r"([0-9]+)(?: \1)?\n")  # written twice, so that a flipped bit shows


def number_of(learner: str) -> int:
    """A number that stands for the learner: its id where that is one."""
    return int(learner) if learner.isdecimal() else zlib.crc32(learner.encode())


def wanted_slot(learner: str, folder: Path, slots: int) -> int | None:
    """The slot that it had before, else that of its id; None: any free one.

    Raises:
        SettingError: the file with its slot is damaged.
    """
    kept = folder / SLOT_FILE
    if kept.exists():
        found = SLOT_TEXT.fullmatch(kept.read_text(errors="replace"))
        if found is None:
            raise SettingError(
                f"{kept} is damaged. Write this learner's data slot into it, or delete it to take "
                "any free one."
            )
        return int(found[1])
    return int(learner) if learner.isdecimal() and int(learner) < slots else None


class DataSlot(pl.Callback):
    """Takes the slot that the syncer gives when the learner joins, before the first batch.

    Args:
        in_data: whether to set the datamodule's attribute `data_slot`; `SlotData` needs none.
        share: a slot's part of this learner's files, and of how many; None: the slot itself.
        site: the share of a site. No launcher has seen its own files, so it writes their account.
    """

    def __init__(
        self,
        folder: Path,
        in_data: bool,
        share: Callable[[int], tuple[int, int]] | None = None,
        site: Share | None = None,
    ) -> None:
        self._folder, self._in_data, self._share = folder, in_data, share
        self._has_own_files = site is not None and site.dataset != RUN_DATASET and not site.index

    def on_joined(self, trainer: pl.Trainer) -> None:
        """Called by our strategy; the training data is still to be made."""
        slot = trainer.strategy.given_slot  # type: ignore[attr-defined] (ours)
        if trainer.is_global_zero:
            self._folder.mkdir(parents=True, exist_ok=True)
            write_atomically(self._folder / SLOT_FILE, f"{slot} {slot}\n")
        data = trainer.datamodule
        if self._has_own_files and trainer.is_global_zero and hasattr(data, "account"):
            data.account().write(self._folder / f"{ACCOUNT}.json")
        if not self._in_data:
            return
        part = slot
        if self._share is not None:
            part, data.num_data_slots = self._share(slot)
            log.info("data: it reads part %d of %d of its files", part + 1, data.num_data_slots)
        if data.data_slot != part:
            log.info("data slot %d, given by the syncer", slot)
            data.data_slot = part


# -------------------------------------------------------------------------------------------------
# Leaving: on SIGTERM or SIGINT a learner says goodbye, writes its state and ends.
#
# Lightning ends the loop between two steps, so that what is written is whole. Tokens that no
# contribution had yet are lost.


OWN_NAME = re.compile(r"epoch=\d+-step=\d+(-v\d+)?\.ckpt")  # as Lightning names a checkpoint


def _checkpoints_in(folder: Path) -> set[str]:
    return {str(path) for path in folder.glob("*.ckpt") if path.exists()}  # no link to nothing


class Checkpoints(ModelCheckpoint):
    """Lightning's own, which also writes when the process is told to end, and spends at most a
    tenth of the time on writing: checkpoints of large models follow later than asked for.

    It does not write at other exceptions: a half-done step is no state to continue from. A full
    disk costs the checkpoint, and not the training.

    Args:
        interval_s: gives the seconds between checkpoints for the model's number of parameters.
        replaces: the checkpoint of this start, which is deleted once there is a newer one.
            Lightning would keep it, so that every restart took more of the disk. True means the
            one that the Trainer has loaded.
    """

    SHARE = 0.1  # of the time, at most

    def __init__(
        self,
        interval_s: Callable[[int], float] | None = None,
        replaces: Path | bool | None = None,
        **options: Any,
    ) -> None:
        # With the counter, a restart could leave `last.ckpt` behind and go on in `last-v1.ckpt`.
        super().__init__(**{"enable_version_counter": False} | options, save_on_exception=True)
        self._interval_s = interval_s
        self._replaces_loaded = replaces is True
        self._replaces = replaces.resolve() if isinstance(replaces, Path) else None
        self._is_refused = False  # the last checkpoint, by the disk
        self._state_key = super().state_key

    @property
    def state_key(self) -> str:
        """Lightning's key names the interval, and must not change when the interval does."""
        return self._state_key

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        super().on_train_start(trainer, pl_module)
        if self._replaces_loaded and trainer.ckpt_path:
            loaded = Path(trainer.ckpt_path).resolve()
            self._replaces = loaded if OWN_NAME.fullmatch(loaded.name) else None
        if self._interval_s is not None:
            parameters = sum(one.numel() for one in pl_module.parameters())
            self._train_time_interval = timedelta(seconds=self._interval_s(parameters))

    def on_train_batch_end(self, *arguments: Any, **options: Any) -> None:
        began_s = time.monotonic()
        super().on_train_batch_end(*arguments, **options)
        least = timedelta(seconds=(time.monotonic() - began_s) / self.SHARE)
        if self._train_time_interval is not None and least > self._train_time_interval:
            self._train_time_interval = least
            log.info("a checkpoint takes long: the next ones come %s apart, not as asked", least)

    def on_train_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Save the last step, for a resume. Lightning does so only if it has never saved."""
        if trainer.global_step != self._last_global_step_saved or self._is_refused:
            metrics = self._monitor_candidates(trainer)
            self._save_topk_checkpoint(trainer, metrics)
            self._save_last_checkpoint(trainer, metrics)

    def on_exception(
        self, trainer: pl.Trainer, pl_module: pl.LightningModule, exception: BaseException
    ) -> None:
        if isinstance(exception, SIGTERMException):
            super().on_exception(trainer, pl_module, exception)

    def _find_last_checkpoints(self, trainer: pl.Trainer) -> set[str]:
        """Let `ckpt_path="last"` find all checkpoints, since a kill may precede the link."""
        return _checkpoints_in(Path(self.dirpath or os.devnull))

    def _save_checkpoint(self, trainer: pl.Trainer, filepath: str) -> None:
        strategy, refusal = trainer.strategy, ""
        try:
            super()._save_checkpoint(trainer, filepath)
        except (OSError, RuntimeError) as error:  # torch hides the first behind the second
            cause = error if isinstance(error, OSError) else error.__context__
            if not isinstance(cause, OSError):
                raise
            refusal = cause.strerror or str(cause)
            strategy.barrier("Trainer.save_checkpoint")  # where ranks without an error wait
        self._is_refused = bool(strategy.broadcast(refusal))
        if not trainer.is_global_zero:
            return
        new, old = Path(filepath).resolve(), self._replaces
        if self._is_refused:
            remove_unfinished(new.parent)
            strategy._joined._warn(  # type: ignore[attr-defined] (ours)
                f"its disk takes no checkpoint ({refusal}), so it trains on without new ones"
            )
        elif old is not None and old != new and old.parent == new.parent:
            remove(old)
            self._replaces = None

    def _save_last_checkpoint(self, *arguments: Any) -> None:
        if not self._is_refused:
            super()._save_last_checkpoint(*arguments)

    def _remove_checkpoint(self, trainer: pl.Trainer, filepath: str) -> None:
        if self._is_refused:
            self.best_model_path = filepath  # it stays until a newer one is written
        else:
            super()._remove_checkpoint(trainer, filepath)


if __name__ == "__main__":
    try:
        main()
    except Exception as error:  # a wrong setting has an exit code on which nobody restarts it
        raise SystemExit(report_error(error)) from None
