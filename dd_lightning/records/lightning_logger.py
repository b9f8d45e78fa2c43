"""Writes a whole run to any logger of Lightning, which `logger.NAME._target_` names.

Lightning is imported only when a logger is made, so that the launcher can check the settings.
"""

from __future__ import annotations

import inspect
import pkgutil
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path
from typing import Any

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.records.points import Point, RunInfo, flat_name, hparams_of
from dd_lightning.records.tape import finite

TARGET = "_target_"
PACKAGES = {"MLFlowLogger": "mlflow", "CometLogger": "comet_ml", "WandbLogger": "wandb"}
# The argument by which a logger goes on with a run whose `version` it has told.
RUN_ARGUMENTS = ("run_id", "id", "experiment_key", "version")
RESULTS = ("goodput", "uptime", "tokens_merged_share", "effective_h", "seconds", "rounds")


def check_packages(name: str, target: object) -> None:
    """Raise SettingError if a package that the logger needs is missing. Nothing is imported."""
    words = target.split(".") if isinstance(target, str) else []
    if len(words) < 2 or not all(word.isidentifier() for word in words):
        example = "a class, such as lightning.pytorch.loggers.MLFlowLogger"
        raise refuse(f"logger.{name}.{TARGET}", target, example)
    for package in (words[0], PACKAGES.get(words[-1], words[0])):
        if find_spec(package) is None:
            raise SettingError(
                f"logger.{name} needs the package {package}, which is missing; install it with "
                "pip, or put its folder on PYTHONPATH."
            )


def check_targets(loggers: Mapping[str, Mapping[str, Any] | None]) -> None:
    """Raise SettingError unless each `_target_` is a logger that takes its settings."""
    for name, own in loggers.items():
        if own and TARGET in own:
            _class_and_arguments(own, f"logger.{name}")


def _class_and_arguments(own: Mapping[str, Any], where: str) -> tuple[Any, dict[str, Any]]:
    arguments = {key: value for key, value in own.items() if key != TARGET}
    try:
        kind = pkgutil.resolve_name(own[TARGET])
        inspect.getattr_static(kind, "log_metrics")
    except (ImportError, AttributeError, ValueError) as error:
        allowed = "a class of Lightning's loggers"
        raise refuse(f"{where}.{TARGET}", own[TARGET], allowed, f"Here: {error}.") from error
    try:
        signature = inspect.signature(kind)
        signature.bind(**arguments)
    except TypeError as error:
        allowed = ", ".join(signature.parameters)
        raise SettingError(f"{where}: {error}; {kind.__name__} takes {allowed}.") from error
    return kind, arguments


class LightningWriter:
    """A writer as `loggers.py` describes it. Every curve has the run's step as its x axis."""

    def __init__(self, info: RunInfo, key: str | None) -> None:
        kind, arguments = _class_and_arguments(info.settings, "logger")
        takes = inspect.signature(kind).parameters
        if "run_name" in takes:
            arguments["run_name"] = arguments.get("run_name") or info.name
        # A CSVLogger would delete the files of a version that it is given again.
        is_csv = "CSVLogger" in (base.__name__ for base in kind.__mro__)
        name = next((name for name in RUN_ARGUMENTS if name in takes), None)
        if key and name and not is_csv:
            arguments[name] = int(key) if name == "version" and key.isdecimal() else key
        self._logger = kind(**arguments)
        self._step = 0
        self._status = "finished"
        if key is None:
            self._logger.log_hyperparams(hparams_of(info.config))
        version = self._logger.version
        self.key = "" if version is None else str(version)

    def write_points(self, points: Sequence[Point], at_s: float) -> None:
        for step, alike in groupby(points, lambda point: point.run_step):
            values = {flat_name(point.name, point.context): point.value for point in alike}
            self._logger.log_metrics(values, step)
            self._step = max(self._step, step)

    def write_note(self, event: str, at_s: float, text: str) -> None:
        """Lightning's loggers have no common way to take a text."""

    def finish(self, summary: Mapping[str, Any], figures: Sequence[Path]) -> None:
        self._status = "success" if summary["status"] == "finished" else "failed"
        results = {f"summary/{name}": finite(summary.get(name)) for name in RESULTS}
        known = {name: value for name, value in results.items() if value is not None}
        self._logger.log_metrics(known, self._step)
        if hasattr(self._logger, "run_id"):  # MLflow also takes files
            for path in figures:
                self._logger.experiment.log_artifact(self._logger.run_id, str(path), "figures")

    def flush(self) -> None:
        self._logger.save()

    def close(self) -> None:
        self._logger.finalize(self._status)
