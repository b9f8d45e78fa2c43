"""The process of a task's learner, as a launcher or `dd-lightning learner` starts it."""

from __future__ import annotations

import dataclasses
import functools
import logging
import os
import signal
from collections.abc import Mapping, Sequence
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
from lightning.pytorch.callbacks import Callback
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
from dd_lightning.experiment.training.callbacks import IgnoredSettings, callbacks_of_run, own_rank
from dd_lightning.experiment.training.checkpoints import CHECKPOINTS, Checkpoints, checkpoints_in
from dd_lightning.experiment.training.data_slots import KeepSlot, SlotData, wanted_slot
from dd_lightning.experiment.training.learner_flags import make_parser
from dd_lightning.experiment.training.optimizer_settings import OptimizerSettings
from dd_lightning.experiment.training.phases import Phases
from dd_lightning.experiment.training.steering import steered_in
from dd_lightning.experiment.training.task import (
    accelerator_here,
    build_data,
    build_module,
    takes_slots,
)
from dd_lightning.experiment.training.task_cautions import TaskCautions, learner_cautions
from dd_lightning.experiment.training.task_trainer import is_plain, task_trainer
from dd_lightning.learner.checkpoints import newest_whole
from dd_lightning.learner.comm import Runtime
from dd_lightning.learner.process.machine import STATE_BYTES
from dd_lightning.learner.process.stopping import Terminated
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.scheduler import DEVICES, is_started_again
from dd_lightning.settings.masking import mask_output
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.supervision.processes import leave_at_once

log = logging.getLogger(__name__)
SLOWEST_STORAGE = 50e6  # bytes a second


def main(argv: list[str] | None = None) -> None:
    """Parse the command line and train; a signal ends it as `MOVED` or `INTERRUPTED`."""
    parser = make_parser()
    arguments = parser.parse_args(argv)
    if "DD_SYNCER" not in os.environ:
        parser.error("DD_SYNCER is not set; give the syncer's address or the run folder")
    advice = "give the config.yaml in the folder of a `dd-lightning launch`."
    try:
        values = read_stored(arguments.config)
    except SettingError as error:
        raise SettingError(f"{error} If it is no run's file, {advice}") from error
    if not {"learner", "task", "trainer"} <= values.keys():
        raise SettingError(f"{arguments.config} does not hold an experiment's settings; {advice}")
    mask_output(values)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    folder = arguments.config.absolute().parent / "learners" / arguments.learner
    signal.signal(signal.SIGINT, lambda *_: os.kill(os.getpid(), signal.SIGTERM))
    try:
        train(
            values,
            arguments.learner,
            folder,
            os.environ["DD_SYNCER"],
            checkpoint=arguments.checkpoint,
        )
    except (SIGTERMException, Terminated):  # the second: while joining
        log.info("left: told to end")
        # Other ranks than the first end with 0: the first one watches them, and Lightning would
        # take any other code for a crash and kill it while it writes its checkpoint.
        # Under torchrun all end alike, or a scheduler would take another node's pod for complete.
        if own_rank() != 0 and not TorchElasticEnvironment.detect():
            leave_at_once(ExitCode.FINISHED)
        leave_at_once(ExitCode.MOVED if is_started_again(default=False) else ExitCode.INTERRUPTED)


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
    of_run = values
    values = learner_values(of_run, learner)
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

    phases = Phases(values, lambda now: build_data(now, *share(strategy.given_slot)))
    by_slot = SlotData(functools.partial(build_data, values), share, slot or 0)
    slot_callbacks = [by_slot] * takes_slots(values) + [KeepSlot(folder, site)]
    ranks = ranks_of(experiment.learner)
    accelerator = accelerator_here(experiment.trainer.get("accelerator", "auto"))
    check_gpus(accelerator, ranks["devices"])
    nodes = ranks.get("num_nodes", 1)
    reads_all = site is not None and site.count == 1
    division = experiment.learner.data or ("seed" if reads_all else "shard")
    strategy = DecoupledDiLoCoStrategy(  # type: ignore[abstract]  # it makes a subclass
        syncer,
        learner=learner,
        inner=inner_of(experiment.learner.name, module, ranks["devices"] * nodes, nodes),
        data="none" if takes_slots(values) else division,
        connect_timeout=max(experiment.syncer.timeouts.connect, experiment.launcher.queue_s),
        own_randomness=experiment.learner.own_randomness,
        data_slot=slot,
        validate_global=experiment.learner.validate_global,
        # Objects among the hyperparameters are pickled into its own checkpoints.
        ckpt_weights_only=None if is_plain([module.hparams, by_slot.data.hparams]) else False,
    )
    strategy.runtime = runtime
    if runtime is None:  # A simulated learner always has the run's settings.
        strategy.options = dataclasses.replace(strategy.options, settings=steered_in(values))
    last: Path | str | None = checkpoint
    if callbacks is not None:
        last = last or newest_whole(folder / CHECKPOINTS)
    else:
        if last is None and checkpoints_in(folder / CHECKPOINTS):
            last = "last"  # so rank 0 alone verifies it, and takes an older one if it is damaged
        checkpoints = Checkpoints(
            interval_s=experiment.learner_checkpoint_s,
            replaces_loaded=checkpoint is None,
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
    first: list[Callback] = [*slot_callbacks, OptimizerSettings(values), cautions]
    first += [phases] if experiment.phases else []
    if experiment.learner.data == "shard" and not takes_slots(values):
        ranks["use_distributed_sampler"] = True  # without it the strategy divides nothing
    trainer = task_trainer(values, module, folder, first, callbacks, strategy=strategy, **ranks)
    trainer.fit(module, datamodule=by_slot.data, ckpt_path=None if last is None else str(last))


def ranks_of(learner: Learner) -> dict[str, Any]:
    """Return the Trainer's arguments for how many ranks a learner has, and who starts them."""
    if TorchElasticEnvironment.detect():  # torchrun
        environment: ClusterEnvironment = TorchElasticEnvironment()
        nodes = environment.world_size() // int(os.environ["LOCAL_WORLD_SIZE"])
    elif os.environ.get("DD_RANKS") == "srun":  # in a batch script of ours
        environment = SLURMEnvironment(auto_requeue=False)
        nodes = int(os.environ["SLURM_NNODES"])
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
        weights = sum(
            each.numel() for each in module.parameters() if not nn.parameter.is_lazy(each)
        )
    return timedelta(minutes=10, seconds=STATE_BYTES * weights // SLOWEST_STORAGE)


def inner_of(name: str, module: nn.Module, ranks: int, nodes: int = 1) -> str | Strategy:
    """Return the Lightning strategy that ours extends for this kind of learner."""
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


if __name__ == "__main__":
    try:
        main()
    except Exception as error:  # a wrong setting has an exit code on which nobody restarts it
        raise SystemExit(report_error(error)) from None
