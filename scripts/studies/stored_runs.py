"""Makes runs of the product in virtual time, and keeps each one's loss so that none is repeated."""

from __future__ import annotations

import json
import math
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import pandas as pd

from dd_lightning.version import __version__

Overrides = Mapping[str, object]


def command_of(overrides: Overrides) -> str:
    """Return the arguments of `dd-lightning launch` that make this run."""
    return " ".join(f"{key}={value}" for key, value in sorted(overrides.items()))


def summary_of(command: str, folder: str | None = None) -> dict[str, Any]:
    """Make the run with these arguments, and return its `summary.json`."""
    from dd_lightning.lab.api import compose, simulate

    return simulate(compose(*command.split(), "hydra.mode=RUN"), folder, allow_problems=True)


def train(command: str) -> float:
    """Return the final validation loss of the run with these arguments; inf if it diverged."""
    return loss_in(summary_of(command))


def loss_in(summary: Mapping[str, Any]) -> float:
    """Return a run's final validation loss; inf if it diverged."""
    loss = summary["loss"]["validation"]
    return math.inf if loss is None else float(loss)


class StoredRuns:
    """A file with a line for each run that has ended.

    Args:
        trains: whether a run that is not in the file is made.
    """

    def __init__(self, file: Path, trains: bool = True) -> None:
        self.file = file
        self.trains = trains
        if not trains and not file.exists():
            print(f"{file} does not exist. Make the runs first, without --show.", file=sys.stderr)
        rows = map(json.loads, file.read_text().splitlines()) if file.exists() else ()
        self._rows: dict[str, dict[str, Any]] = {row["launch"]: row for row in rows}

    @property
    def losses(self) -> dict[str, float]:
        """The loss of each stored run, by its arguments."""
        return {command: row["loss"] for command, row in self._rows.items()}

    def loss(self, overrides: Overrides) -> float | None:
        """Return the run's loss; None if it is not stored, and none are made."""
        return self.figures(overrides).get("loss")

    def by_seed(self, overrides: Overrides, seeds: Iterable[int]) -> pd.Series:
        """Return the loss of each seed whose run is stored or made."""
        found = {seed: self.loss({**overrides, "seed": seed}) for seed in seeds}
        return pd.Series(found, dtype=float).dropna()

    def figures(self, overrides: Overrides) -> dict[str, Any]:
        """Return the run's line of the file; it is empty if there is none, and none are made."""
        command = command_of(overrides)
        if self.trains and self._lacks(command):
            began = time.process_time()
            row = self._rows[command] = self.measure(command)
            row |= {"cpu_s": round(time.process_time() - began), "launch": command}
            self.file.parent.mkdir(parents=True, exist_ok=True)
            with self.file.open("a") as file:
                print(json.dumps(row), file=file)
            print(f"{row['loss']:.4f} {command}", file=sys.stderr, flush=True)
        return self._rows.get(command, {})

    def _lacks(self, command: str) -> bool:
        return command not in self._rows

    def measure(self, command: str) -> dict[str, Any]:
        """Make the run with these arguments, and return what is stored of it."""
        return {"loss": round(train(command), 4)}


class TimedRuns(StoredRuns):
    """Also stores each run's virtual seconds."""

    def measure(self, command: str) -> dict[str, Any]:
        summary = summary_of(command)
        return {"loss": round(loss_in(summary), 4), "seconds": round(summary["seconds"], 2)}


class VersionedRuns(StoredRuns):
    """Also stores each run's traffic, virtual seconds and metrics, and the release that made it.

    A run with `evaluate.points` gets its `curve` too: pairs of seconds and loss.

    Attributes:
        renews: whether a stored run of another release is made again. The later line then counts.
    """

    renews = False

    def _lacks(self, command: str) -> bool:
        stored = self._rows.get(command)
        return stored is None or (self.renews and stored.get("version") != __version__)

    def measure(self, command: str) -> dict[str, Any]:
        from dd_lightning.records import read_tape
        from dd_lightning.records.tape import TAPE

        with tempfile.TemporaryDirectory() as folder:
            summary = summary_of(command, folder)
            events = read_tape(Path(folder) / TAPE)
            points = [event for event in events if event.get("file", "").startswith("point-")]
        metrics = {name: value for name, value in summary["metrics"].items() if value is not None}
        row = {name: round(value, 4) for name, value in metrics.items()}
        row["loss"] = round(loss_in(summary), 4)
        row["bytes"] = summary["bytes"]["up"] + summary["bytes"]["down"]
        row["seconds"] = round(summary["seconds"], 1)
        row["joins"] = sum(learner["joins"] for learner in summary["per_learner"].values())
        if points:
            row["curve"] = [
                [round(point["checkpoint_t_s"]), round(point["loss"], 3)] for point in points
            ]
        return row | {"version": __version__}
