"""Checks a run's own task and makes its data before torch is there; the launcher runs this while it
imports torch.

    python -m dd_lightning.experiment.training.early RUN/config.yaml

Exit code 2 for a wrong setting, which is printed as the launcher reads it.
"""

from __future__ import annotations

import contextlib
import json
import logging
import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from dd_lightning.errors import ExitCode, SettingError, report_error, wrong_setting
from dd_lightning.experiment.settings.learner import learner_values
from dd_lightning.experiment.settings.task import at_home
from dd_lightning.settings.masking import mask_output
from dd_lightning.settings.yaml_files import read_stored

# The keys of the JSON lines that this program and `task` print for the launcher.
REFUSED = "refused"  # the message about a wrong setting
PARAMETERS = "parameters"  # the model's size
FROZEN = "frozen_parameters"  # the number of weights that are not trained
AFTER_STDIN = "--after-stdin"  # with this flag, `task` makes the data only once its stdin is closed
OWN_TASKS = "dd_lightning.tasks."


def package_of(settings: Mapping[str, Any]) -> str | None:
    """The task that the class of `_target_` belongs to, as `dd_lightning.tasks.text`; None where it
    is not one of ours."""
    package, _, _ = str(settings.get("_target_")).rpartition(".")
    is_ours = package.startswith(OWN_TASKS) and "." not in package.removeprefix(OWN_TASKS)
    return package if is_ours else None


def main(config: Path) -> int:
    """Check the task, and where a learner has settings of its own its task too; make the data."""
    values = read_stored(config)
    try:
        is_local = (values.get("launcher") or {}).get("name", "local") == "local"
        for learner in (values.get("learner") or {}).get("overrides") or ():
            if is_local:  # on a cluster its files may be where only that learner sees them
                check(learner_values(values, str(learner))["task"], makes_data=False)
        check(at_home(values)["task"], makes_data=True)
    except Exception as error:
        return tell_launcher(error)
    return 0


def tell_launcher(error: Exception) -> int:
    """Print a wrong setting as the launcher reads it, or report a failure. Return the exit code."""
    if (said := wrong_setting(error)) is None:
        return report_error(error)
    print(json.dumps({REFUSED: said}), flush=True)
    return ExitCode.WRONG_SETTING


def check(task: Mapping[str, Any], makes_data: bool) -> None:
    """`task.module` by `check_module` of its task's `settings.py`, `task.data` by `read_data` of
    `prepare.py`, where the task has these. Raises ValueError for a wrong setting."""
    part = "module"
    try:
        if check_module := _function(task[part], "settings", "check_module"):
            with contextlib.suppress(KeyError):  # left out: the module has a default, and checks it
                check_module(task[part])
        part = "data"
        if read_data := _function(task[part], "prepare", "read_data"):
            data = read_data(task[part])
            if makes_data:
                data.prepare()
    except SettingError as error:
        prefix = "" if str(error).startswith("task.") else f"task.{part}: "
        raise SettingError(f"{prefix}{error}") from error


def _function(settings: Mapping[str, Any], file: str, name: str) -> Callable[..., Any] | None:
    package = package_of(settings)
    if package is None or find_spec(f"{package}.{file}") is None:
        return None
    return getattr(import_module(f"{package}.{file}"), name, None)


if __name__ == "__main__":
    mask_output(read_stored(Path(sys.argv[1])))
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    sys.exit(main(Path(sys.argv[1])))
