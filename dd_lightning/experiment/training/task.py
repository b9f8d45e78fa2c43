"""Builds a run's task, which is a LightningModule and a LightningDataModule, and checks it.

`python -m dd_lightning.experiment.training.task RUN/config.yaml` also makes its data.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import logging
import sys
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
from hydra.errors import InstantiationException
from hydra.utils import instantiate
from lightning.pytorch.utilities.exceptions import MisconfigurationException
from torch.nn.parameter import is_lazy

from dd_lightning.algorithm.checks import check_number, refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.baseline import is_data_parallel
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.learner import GROUPS, data_files, data_share, learner_values
from dd_lightning.experiment.settings.phases import (
    OF_DATA,
    RATES,
    SEQUENCE_LENGTH,
    changes_at,
    phases_of,
    with_changes,
)
from dd_lightning.experiment.settings.task import OPTIMIZER, at_home, is_streamed
from dd_lightning.experiment.training.early import (
    AFTER_STDIN,
    FROZEN,
    PARAMETERS,
    tell_launcher,
)
from dd_lightning.experiment.training.harness import Harness
from dd_lightning.experiment.training.task_trainer import (
    accelerator_here,
    is_built_in,
    trainer_arguments,
)
from dd_lightning.experiment.training.validation import (
    Validation,
    loss_name,
)
from dd_lightning.records.data_account import ACCOUNT
from dd_lightning.records.lightning_logger import check_targets
from dd_lightning.settings.masking import mask_output
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import read_stored

TRIAL_BATCHES = 2  # of the validation before a run, as many as Lightning's sanity check has
SET_BY_THE_LAUNCHER = {  # arguments of the Trainer, and the settings that stand for them
    "devices": "learner=ddp learner.devices=N",
    "num_nodes": "the launcher's options (docs/deploy/README.md)",
    "strategy": "learner=ddp, fsdp or fsdp2",
    "logger": "logger=NAME",
    "default_root_dir": "hydra.run.dir",
    "enable_checkpointing": "checkpoint.every_s",
}


def build_module(values: Mapping[str, Any]) -> pl.LightningModule:
    """The model of `task.module`. Raises ValueError for a setting that it refuses."""
    return _build(values, "module")


def build_data(
    values: Mapping[str, Any], data_slot: int = 0, num_data_slots: int = 1
) -> pl.LightningDataModule:
    """The data of `task.data`, for one learner's share of it (see `takes_slots`). Raises ValueError
    for a setting that it refuses."""
    share = {"data_slot": data_slot, "num_data_slots": num_data_slots}
    values = at_home(values)
    return _build(values, "data", **(share if takes_slots(values) else {}))


def takes_slots(values: Mapping[str, Any]) -> bool:
    """Whether the datamodule separates the learners' data itself, else the strategy must."""
    datamodule = _target_of(values, "data")
    return {"data_slot", "num_data_slots"} <= inspect.signature(datamodule).parameters.keys()


def has_ddp_samples(values: Mapping[str, Any]) -> bool:
    """Whether the baseline's members draw as DDP's ranks do, and not as the learners would."""
    is_chosen = values["learner"].get("data") in ("shard", "seed")
    return values["learners"] > 1 and not is_chosen and not takes_slots(values)


def is_seeded_before_setup(values: Mapping[str, Any]) -> bool:
    """Whether Lightning seeds a group's ranks again before `setup`, which may split the data."""
    is_ddp = is_data_parallel(values) and has_ddp_samples(values)
    return is_ddp or values.get("learner", {}).get("name") in GROUPS


def task_validation(values: Mapping[str, Any], callbacks: Sequence[pl.Callback] = ()) -> Validation:
    """Return the task's validation, with the held-out samples of the run's learners."""

    def build() -> tuple[pl.LightningModule, pl.LightningDataModule]:
        pl.seed_everything(values["seed"], workers=True, verbose=False)
        task = build_module(values), build_data(values)
        if is_seeded_before_setup(values):
            pl.seed_everything(values["seed"], workers=True, verbose=False)
        return task

    return Validation(values, build, callbacks)


def _target_of(values: Mapping[str, Any], part: str) -> Any:
    """Import what `_target_` names. A wrong name is a SettingError, and a failing module a bug."""
    path = values["task"][part]["_target_"]
    try:
        return instantiate({"_target_": path}, _partial_=True).func
    except InstantiationException as error:
        cause = error.__cause__ and error.__cause__.__cause__
    is_missing = isinstance(cause, ModuleNotFoundError) and f"{path}.".startswith(f"{cause.name}.")
    if cause is None or is_missing:
        fix = "Install its package, or put its folder on PYTHONPATH."
        raise refuse(f"task.{part}._target_", path, "an importable class", fix)
    raise cause


def _build(values: Mapping[str, Any], part: str, **extra: Any) -> Any:
    _target_of(values, part)
    try:
        return instantiate({"_convert_": "all", **values["task"][part]}, **extra)
    except InstantiationException as error:
        cause = error.__cause__
        if cause is None:
            raise
    if isinstance(cause, SettingError) or _has_wrong_arguments(cause, values["task"][part]):
        prefix = "" if str(cause).startswith("task.") else f"task.{part}: "
        raise SettingError(f"{prefix}{cause}") from cause
    raise cause  # not Hydra's wrapper, which would pass for a wrong setting


def _has_wrong_arguments(error: BaseException, settings: Mapping[str, Any]) -> bool:
    """Whether Python has refused the settings as arguments, and no code of the class has failed."""
    if not isinstance(error, TypeError):
        return False
    is_of_the_call = len(traceback.extract_tb(error.__traceback__)) == 1
    return is_of_the_call or any(  # a key that `**kwargs` has handed on
        f"unexpected keyword argument {key!r}" in str(error) for key in settings
    )


# -------------------------------------------------------------------------------------------------
# Checks before a run.


def check_task(values: Mapping[str, Any], num_data_slots: int) -> pl.LightningDataModule:
    """Build module, Trainer and data of each kind of learner once; ValueError where one refuses its
    settings. Returns the data of learners without overrides, to prepare."""
    is_local = values["launcher"].get("name", "local") == "local"
    check_targets(values.get("logger") or {})
    module = build_module(values)
    _check_class("module", module, pl.LightningModule)
    Harness(values).check(module)
    for learner in map(str, values["learner"]["overrides"] or {}):
        own = learner_values(values, learner)
        if own["task"]["module"] != values["task"]["module"]:
            build_module(own)
        _check_trainer(own["trainer"], module, is_local)
        if is_local or data_files(own) == data_files(values):  # else only that learner sees them
            build_data(own, *data_share(values, learner, _slot(learner), num_data_slots))
    _check_trainer(values["trainer"], module, is_local)
    data = build_data(values, 0, num_data_slots)
    _check_class("data", data, pl.LightningDataModule)
    _check_phases(values, module, data)
    return data


def _check_phases(values: Mapping[str, Any], module: Any, data: Any) -> None:
    """Raise SettingError for a change that the task refuses, so that no run fails in its middle."""
    phases = phases_of(values)
    for phase in (phase for phase in phases if not phase.has_begun):
        changed = with_changes(values, changes_at(phases, phase.step))
        try:
            check_sequence_length(values, phase.changes)
            if phase.changes.keys() & OF_DATA:
                _check_later_data(changed, module, data)
            _check_rates(changed, module, phase.changes)
        except SettingError as error:
            raise SettingError(f"phases.{phase.name}: {error}") from error


def _check_later_data(values: Mapping[str, Any], module: Any, first: Any) -> None:
    later = build_data(values)
    if hasattr(module, "check_sequence_length"):
        module.check_sequence_length(value_at(values, SEQUENCE_LENGTH))
    if values["launcher"].get("name", "local") != "local":  # Only the learners see its files.
        return
    meanings = []
    for data in (first, later):
        data.prepare_data()
        meaning = data.weights_meaning() if hasattr(data, "weights_meaning") else {}
        meanings.append((meaning, getattr(data, "classes", ()) if is_streamed(values) else ()))
    if meanings[0] != meanings[1]:
        raise SettingError("its data has another tokenizer or other classes than the first data.")


def _check_rates(values: Mapping[str, Any], module: Any, changes: Mapping[str, Any]) -> None:
    rates = {key: value for key, value in changes.items() if key.startswith("task.module.")}
    if rates and hasattr(module, "optimizer_config"):
        fields = value_at(values, OPTIMIZER) or {}
        given = {name: value for name, value in fields.items() if value is not None}
        build_module(with_changes(values, {OPTIMIZER: given}))  # A phase's null is the default.
        return
    for key, value in rates.items():
        if key not in RATES:
            raise refuse(key, value, "only the learning rate, in a module with its own optimizer")
        check_number(key, value, above=0)


def check_sequence_length(values: Mapping[str, Any], changes: Mapping[str, Any]) -> None:
    """Raise SettingError if the length changes for data that is prepared with its sequences."""
    if SEQUENCE_LENGTH in changes and is_built_in(values) and not is_streamed(values):
        raise SettingError(
            f"{SEQUENCE_LENGTH} cannot change in this task, whose model and shards are made for "
            "one length. Choose task=causal_lm."
        )


def _check_class(part: str, built: Any, wanted: type) -> None:
    if not isinstance(getattr(built, "_orig_mod", built), wanted):  # it may be compiled
        raise SettingError(
            f"task.{part} is a {type(built).__name__}; allowed: a {wanted.__name__} of "
            "`lightning.pytorch`. Import that in place of `pytorch_lightning`, if the task uses it."
        )


def check_validation(values: Mapping[str, Any]) -> None:
    """Validate a user's untrained model, so that a run without a result ends before it trains."""
    if is_built_in(values):
        return
    # A metric may need more than the first batches, so only the whole validation can refuse.
    with contextlib.suppress(Exception):
        trial = task_validation(values)
        trial.limit_batches = TRIAL_BATCHES
        loss_name(trial.metrics(), values["task"])
        return
    try:
        loss_name(task_validation(values).metrics(), values["task"])
    except MisconfigurationException as error:
        raise SettingError(f"the task cannot validate the global model: {error}") from error


def _slot(learner: str) -> int:
    return int(learner) if learner.isdecimal() else 0


def _check_trainer(
    arguments: Mapping[str, Any], module: pl.LightningModule, trains_here: bool
) -> None:
    """A login node or the syncer's machine has not the learners' hardware, and does not need it."""
    for name in sorted(arguments.keys() & SET_BY_THE_LAUNCHER.keys()):
        if (name, arguments[name]) == ("num_nodes", 1):  # Lightning's default
            continue
        fix = f"Remove it, and use {SET_BY_THE_LAUNCHER[name]}."
        raise refuse(f"trainer.{name}", arguments[name], "none, since the launcher sets it", fix)
    built = trainer_arguments(arguments, module)
    quiet = logging.getLogger("lightning.pytorch.utilities.rank_zero")
    level = quiet.level
    quiet.setLevel(logging.ERROR)
    here = {"accelerator": accelerator_here(arguments.get("accelerator", "auto"))}
    if not trains_here:
        here = {"accelerator": "cpu", "precision": "32-true"}  # `check_trainer` has seen both
    try:
        pl.Trainer(**{**built, **here}, devices=1, logger=False)
    except Exception as error:  # Lightning's own kinds share no base class
        raise SettingError(
            f"trainer is {dict(arguments)}, refused by Lightning: {error}"
        ) from error
    finally:
        quiet.setLevel(level)


def prepare_task(values: Mapping[str, Any], data: pl.LightningDataModule, folder: Path) -> None:
    """Make the run's data, and that of this machine's learners with files of their own.

    Args:
        data: of `check_task`.
        folder: of the run; it gets the account of what is read and what is left out.
    """
    experiment = read_struct(Experiment, values)
    prepared = [data]
    files = [data_files(values)]
    for learner in map(str, experiment.learner.overrides or {}):
        own = learner_values(values, learner)
        if experiment.launcher.is_local and data_files(own) not in files:
            share = data_share(values, learner, _slot(learner), experiment.num_data_slots)
            prepared.append(build_data(own, *share))
            files.append(data_files(own))
    for number, datamodule in enumerate(prepared):
        datamodule.prepare_data()
        if callable(account := getattr(datamodule, "account", None)):
            account().write(folder / f"{ACCOUNT}{f'-{number}' if number else ''}.json")
    if experiment.launcher.is_local and experiment.launcher.resume is None:
        check_validation(values)  # a login node may be too small for it


def count_parameters(values: Mapping[str, Any]) -> tuple[int, int]:
    """Count the task's trained and frozen parameters; 0 where only a Trainer makes its layers."""
    module = build_module(values)
    getattr(module, "configure_shapes", lambda: None)()
    known = [weight for weight in module.parameters() if not is_lazy(weight)]
    trained = sum(weight.numel() for weight in known if weight.requires_grad)
    return trained, sum(weight.numel() for weight in known) - trained


def main() -> int:
    """Check and prepare the run of a `config.yaml`; exit code 2 for a wrong setting."""
    values = read_stored(Path(sys.argv[1]))
    mask_output(values)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        experiment = read_struct(Experiment, values)
        data = check_task(values, experiment.num_data_slots)
        parameters = experiment.launcher.parameters or 0
        frozen = 0
        with contextlib.suppress(SettingError):  # only the sites may know; then a learner tells
            if not parameters:
                parameters, frozen = count_parameters(values)
        print(json.dumps({PARAMETERS: parameters, FROZEN: frozen}), flush=True)
        if AFTER_STDIN in sys.argv:
            sys.stdin.read()
        prepare_task(values, data, Path(sys.argv[1]).parent)
    except Exception as error:
        return tell_launcher(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())
