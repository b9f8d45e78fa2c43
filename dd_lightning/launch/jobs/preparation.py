"""Checks a task and makes its data before a run, in child processes that import torch for it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from dd_lightning.errors import SettingError
from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.experiment.training.early import (
    AFTER_STDIN,
    FROZEN,
    PARAMETERS,
    REFUSED,
    package_of,
)
from dd_lightning.supervision.forks import PYTHON, ForkServer
from dd_lightning.supervision.logs import DataProgress
from dd_lightning.supervision.processes import Child, ChildFailed, scrubbed_environment
from dd_lightning.syncer.folder import CONFIG

PREPARE = "prepare"  # the name of these processes and of their log
TASK = "dd_lightning.experiment.training.task"
EARLY = "dd_lightning.experiment.training.early"  # does for built-in tasks what needs no torch
POLL_S = 0.05


class ModelSize(NamedTuple):
    """The numbers of a task's trained and frozen weights, as far as its check has found them."""

    parameters: int | None
    frozen: int | None


def make_data(
    settings: Settings, folder: Path, say: Callable[[str], None], forks: ForkServer | None = None
) -> ModelSize:
    """Check the task's settings and make its data, however long that takes.

    A new run's configuration is written again if the model's size changes its defaults.

    Args:
        forks: starts the check. While it is still importing, `EARLY` begins with the data.

    Raises:
        SettingError: a setting is refused.
        ChildFailed: the data cannot be made.
    """
    log = folder / f"{PREPARE}.log"
    progress = DataProgress(log, say)
    config = str(folder / CONFIG)
    task = settings.experiment.task
    is_built_in = package_of(task["module"]) or package_of(task["data"])
    early = None
    if forks is not None and is_built_in and not forks.is_ready(0.0):
        early = Child(PREPARE, [*PYTHON, "-m", EARLY, config], log, scrubbed_environment(1))
    try:
        while forks is not None and not forks.is_ready(POLL_S):
            progress.show()
            _raise_refusal(early)
        command = [*PYTHON, "-m", TASK, config, AFTER_STDIN]
        environment = scrubbed_environment(settings.launcher.threads_per_process)
        check = Child(PREPARE, command, log, environment, keep_stdin=True, forks=forks)
        await_check(check, early, progress)
    finally:
        if early is not None:
            early.kill()
    size = ModelSize(check.said(PARAMETERS) or None, check.said(FROZEN))
    sized = settings.for_model(size.parameters or 0)
    if sized is not settings and sized.resume is None:
        write_configs(sized, folder)
    return size


def await_check(check: Child, early: Child | None, progress: DataProgress) -> None:
    """Wait for the task's check, which may go on to the data only once `early` has ended."""
    try:
        while (code := check.wait(POLL_S)) is None:
            progress.show()
            if early is None or early.has_ended():
                check.close_stdin()
            if early is not None and early.exit_code():
                _raise_refusal(early)
    finally:  # also where Ctrl-C ends the launcher
        check.kill()
    progress.show()
    _raise_refusal(check)
    if code:
        raise ChildFailed(check)


def _raise_refusal(child: Child | None) -> None:
    if child is not None and (refused := child.said(REFUSED)) is not None:
        raise SettingError(refused)
