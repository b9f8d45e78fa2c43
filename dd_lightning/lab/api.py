"""The experiment kit for Python programs and notebooks: compose, launch, and read the results."""

from __future__ import annotations

import copy
import io
import json
import os
import sys
import tempfile
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

from hydra.core.hydra_config import HydraConfig
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf, open_dict, read_write

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings import composing
from dd_lightning.experiment.settings.command_line import check_run_folder, with_open_keys
from dd_lightning.experiment.settings.hydra_files import check_hydra_records
from dd_lightning.files import write_atomically
from dd_lightning.host.users import writing_privately
from dd_lightning.lab.commands.shared_flags import as_settings
from dd_lightning.lab.report.stored_settings import given_values, name_of
from dd_lightning.lab.report.tables import Results, load_results
from dd_lightning.launch.commands.launch import (
    DRAWS_SIMULATION,
    RunFailed,
    run_experiment,
)
from dd_lightning.launch.jobs.starter import close_fork_server
from dd_lightning.launch.resuming.own_code import MAIN, reread_code, targets_in
from dd_lightning.launch.sweep.jobs import CURVE_POINTS
from dd_lightning.records.tape import SUMMARY
from dd_lightning.settings.masking import mask
from dd_lightning.settings.nested import flatten
from dd_lightning.syncer.opening import open_run

__all__ = ["Results", "RunFailed", "compose", "launch", "load_results", "simulate"]


def compose(*overrides: str, config_dir: str | os.PathLike[str] | None = None) -> DictConfig:
    """Return the configuration that `dd-lightning launch` would compose. You may change it.

    Args:
        overrides: settings as on the command line, such as `"network.rtt_ms=100"`.
        config_dir: your own folder of configurations, as for `--config-dir`.

    Raises:
        SettingError: a setting is unknown, or the folder does not exist.
    """
    if not all(isinstance(word, str) for word in overrides):
        raise SettingError("compose takes each override as a string. For a list: compose(*list).")
    return composing.compose(as_settings(with_open_keys(overrides)), config_dir)


def launch(config: DictConfig | Mapping[str, Any], folder: str | os.PathLike[str]) -> Path:
    """Make one run as `dd-lightning launch` does, and return its folder when it has ended.

    Args:
        config: the result of `compose`, or of `hydra.compose` on the module `dd_lightning.conf`.
        folder: the run's folder. Runs below a common folder make a study.

    Raises:
        SettingError: a setting is wrong, or the folder holds a run already.
        RunFailed: a process of the run has failed.
    """
    check_run_folder("folder", str(folder))
    path = Path(folder).expanduser().resolve()
    full_config = (
        copy.deepcopy(config) if isinstance(config, DictConfig) else DictConfig(dict(config))
    )
    with read_write(full_config), open_dict(full_config):
        if "hydra" not in full_config:
            full_config.hydra = compose().hydra
            full_config.hydra.runtime.choices = {}  # The caller's choices are unknown.
        if full_config.mode == "simulate" and full_config.evaluate.get("points") is None:
            full_config.evaluate.points = CURVE_POINTS
    settings = OmegaConf.masked_copy(
        full_config, [str(key) for key in full_config if key != "hydra"]
    )
    values: Any = OmegaConf.to_container(settings)
    overrides = _still_true(list(full_config.hydra.overrides.task), values)
    _check(full_config, values, overrides)
    with writing_privately(path):
        if not open_run(path).is_launched:
            check_hydra_records(path)
            (path / ".hydra").mkdir(exist_ok=True)
            for name, record in (("config.yaml", values), ("overrides.yaml", overrides)):
                write_atomically(path / ".hydra" / name, OmegaConf.to_yaml(mask(record)))
        with _as_hydra_job(full_config, path):
            run_experiment(settings)
    return path


def simulate(
    config: DictConfig,
    folder: str | os.PathLike[str] | None = None,
    allow_problems: bool = False,
) -> dict[str, Any]:
    """Make one run in virtual time, and return its `summary.json`.

    This suits a search over many short runs. Unlike `launch`, it shows no progress, draws no
    report, and adds no points to the loss curve unless `evaluate.points` asks for them.

    Args:
        config: the result of `compose`. Its `mode` is ignored.
        folder: the run's folder. The default is a temporary one, which is removed even if the run
            fails.
        allow_problems: whether to accept a run that has finished with a problem, such as a learner
            that was given up.

    Raises:
        SettingError: a setting is wrong, or the folder holds a run already.
        RunFailed: a process of the run has failed.
    """
    config = copy.deepcopy(config)
    with read_write(config), open_dict(config):
        config.mode = "simulate"
        config.evaluate.points = config.evaluate.get("points") or 0
    with ExitStack() as stack:
        if folder is None:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
        path = Path(folder).expanduser()
        # Turn the report off now, and restore the context variable when the stack closes.
        stack.callback(DRAWS_SIMULATION.reset, DRAWS_SIMULATION.set(False))
        stack.enter_context(redirect_stdout(io.StringIO()))
        try:
            launch(config, folder)
        except RunFailed:
            if not allow_problems or open_run(path).status != "finished":
                raise
        return dict(json.loads((path / SUMMARY).read_text()))


def _still_true(overrides: list[str], values: Mapping[str, Any]) -> list[str]:
    """Drop the overrides that the caller has changed since, because tables would show them."""
    settings = flatten(values)
    overridden = given_values(overrides)
    changed = [name for name, value in overridden.items() if settings.get(name, value) != value]
    return [word for word in overrides if name_of(word) not in changed]


def _check(config: DictConfig, values: Mapping[str, Any], overrides: list[str]) -> None:
    if config.hydra.mode == RunMode.MULTIRUN:
        raise SettingError(
            "this configuration is a sweep, and launch() makes one run. Give it to `dd-lightning "
            "launch`, or compose one of its runs with hydra.mode=RUN."
        )
    if config.launcher.get("resume") and "launcher.resume" not in given_values(overrides):
        raise SettingError(
            "launcher.resume is set, but not as an override. A resumed run takes only overrides, "
            "as in compose('launcher.resume=last', 'trainer.max_steps=2000')."
        )
    for target in targets_in(values):
        if target.startswith(f"{MAIN}.") and config.mode != "simulate":
            raise SettingError(
                f"{target} is defined in this script or notebook, which the run's processes "
                "cannot import. Move it to a module, or use mode=simulate."
            )
    for module in reread_code(values):
        warnings.warn(
            f"{module} was edited after Python imported it. The run is recorded with the new "
            "code, but trains with the old code unless you have reloaded the module.",
            stacklevel=3,
        )


@contextmanager
def _as_hydra_job(config: DictConfig, folder: Path) -> Iterator[None]:
    """Set what Hydra sets for a job, and afterwards restore what a run changes in this process."""
    with read_write(config.hydra):
        config.hydra.mode = RunMode.RUN
        config.hydra.run.dir = str(folder)
        config.hydra.runtime.output_dir = str(folder)
    with ExitStack() as stack:
        stack.callback(setattr, HydraConfig.instance(), "cfg", HydraConfig.instance().cfg)
        stack.callback(close_fork_server)
        stack.enter_context(redirect_stdout(sys.stdout))  # A run wraps both, to mask secrets.
        stack.enter_context(redirect_stderr(sys.stderr))
        if config.mode == "simulate":
            import torch

            stack.callback(torch.set_num_threads, torch.get_num_threads())
        HydraConfig.instance().set_config(config)
        yield
