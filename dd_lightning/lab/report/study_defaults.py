"""Chooses the measures of a study, and the loss that is timed, where its plan leaves them open."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import structs

from dd_lightning.experiment.settings.study import StudyPlan
from dd_lightning.lab.report.measures import OF_MERGES, TIME_TO_LOSS, StudyRun
from dd_lightning.records.quality import LIKE_THE_LOSS, validation_set_of
from dd_lightning.settings.nested import is_below, value_at

MOST_LOGGED_COLUMNS = 4  # of the numbers that merge rules have logged, and of validation sets


def with_default_measures(
    plan: StudyPlan, runs: Sequence[StudyRun], swept: Sequence[str]
) -> StudyPlan:
    """Add validation sets, benchmarks, what merge rules log, and for networks a loss's time."""
    logged = dict.fromkeys(
        OF_MERGES + name for run in runs for name in run.series.merges.merge_means
    )
    measures = [*plan.measures, *list(logged)[:MOST_LOGGED_COLUMNS]]
    metrics = (name for run in runs for name in run.summary["metrics"])
    sets = dict.fromkeys(f"metrics.{name}" for name in metrics if validation_set_of(name))
    if len(sets) <= MOST_LOGGED_COLUMNS:
        measures[1:1] = sets
    if any(value_at(run.config, "evaluate.harness") for run in runs):
        metrics = (name for run in runs for name in run.summary["metrics"])
        scores = dict.fromkeys(
            f"metrics.{name}" for name in metrics if not name.startswith(LIKE_THE_LOSS)
        )
        measures[1:1] = list(scores)[:MOST_LOGGED_COLUMNS]
    drawn = plan.draw
    compares_networks = any(is_below(name, ["network"]) for name in swept)
    # Stored rows have no curves, and different tasks have no common loss.
    can_be_timed = plan.stored is None and "task" not in swept and common_loss(runs) is not None
    if plan.target_loss is not None or (compares_networks and can_be_timed):
        measures.insert(1, TIME_TO_LOSS)
        drawn = drawn or tuple(dict.fromkeys(measures[:2]))
    return structs.replace(plan, measures=tuple(dict.fromkeys(measures)), draw=drawn)


def common_loss(runs: Sequence[StudyRun]) -> float | None:
    """Return the highest final loss of the finished runs that have lowered their loss."""
    losses = []
    for run in runs:
        initial = run.summary["loss"]["initial"]
        final = run.summary["loss"]["validation"]
        if run.summary["status"] == "finished" and None not in (initial, final) and final < initial:
            losses.append(final)
    return max(losses, default=None)
