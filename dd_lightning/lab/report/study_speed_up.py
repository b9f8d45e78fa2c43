"""The speed-up over one machine: the time that it needs for a run's loss, over the run's time.

That time is interpolated between finished runs of several lengths, each with its whole schedule.
The loss curve of one long run would not do: its loss stays high until its learning rate decays.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Protocol

import pandas as pd

from dd_lightning.experiment.settings.study import LOSS
from dd_lightning.lab.report.code_versions import have_same_code
from dd_lightning.lab.report.measures import StudyRun
from dd_lightning.lab.report.stored_settings import changes_result
from dd_lightning.settings.nested import flatten, is_below

SECONDS = "training_seconds"
LENGTH = ("trainer.max_steps", "trainer.max_epochs", "budget.tokens")
# Runs are compared if they agree in these settings, except for those that have a `FREE` word.
SAME = ("task", "mode", "simulate.step_s")
FREE = {"optimizer", "lr", "learning_rate", "weight_decay", "batch_size", "num_workers"}


class Row(Protocol):
    """Runs that differ only in their seed, and their measures by seed."""

    @property
    def runs(self) -> Sequence[StudyRun]: ...

    @property
    def values(self) -> pd.DataFrame: ...


def seconds_for(loss: float, finished: Iterable[tuple[float, float]]) -> float | None:
    """Return the shortest time for a loss, interpolated in the logarithm of the time.

    The result is None if the shortest run ends below that loss, or if no run reaches it.

    Args:
        finished: the seconds and the final loss of runs of several lengths.
    """
    for (short_s, high), (long_s, low) in pairwise(sorted(finished)):
        if loss >= high:
            return short_s if loss == high else None
        if loss >= low:
            return short_s * math.pow(long_s / short_s, (high - loss) / (high - low))
    return None


def speed_ups(rows: Sequence[Row]) -> list[dict[int, float | None]]:
    """Return each row's speed-up by seed, or None where it would have to be extrapolated.

    A seed is left out unless one machine has finished the same task with it at two lengths.
    """
    alone = [row for row in rows if _is_one_machine(row)]
    alone.sort(key=lambda row: row.values[LOSS].mean())
    by_row: list[dict[int, float | None]] = []
    for row in rows:
        by_row.append({})
        for run in row.runs:
            seed = run.summary["seed"]
            if len(finished := _best_of_each_length(alone, run)) > 1:
                needed_s = seconds_for(row.values[LOSS][seed], finished)
                by_row[-1][seed] = needed_s and needed_s / row.values[SECONDS][seed]
    return by_row


def _is_one_machine(row: Row) -> bool:
    is_alone = bool(row.runs) and row.runs[0].config.get("learners") == 1
    has_ended_well = row.values[LOSS].notna().all() and (row.values[SECONDS] > 0).all()
    return bool(is_alone and has_ended_well and not row.values["faults"].any())


def _best_of_each_length(alone: Sequence[Row], run: StudyRun) -> list[tuple[float, float]]:
    """Return the seconds and losses of one machine with the run's task and seed.

    Args:
        alone: by rising mean loss, so that the best settings count and not the luckiest run.
    """
    seed = run.summary["seed"]
    by_length = dict[str, tuple[float, float]]()
    task = {
        name: value
        for name, value in flatten(run.config).items()
        if is_below(name, SAME) and changes_result(name) and FREE.isdisjoint(name.split("."))
    }
    for row in alone:
        if not have_same_code(row.runs[0].folder, run.folder):
            continue
        for settings in (flatten(run.config) for run in row.runs if run.summary["seed"] == seed):
            # a stored run knows only some of its settings
            if all(settings.get(name, value) == value for name, value in task.items()):
                length = repr([settings.get(name) for name in LENGTH])
                by_length.setdefault(length, (row.values[SECONDS][seed], row.values[LOSS][seed]))
    return list(by_length.values())
