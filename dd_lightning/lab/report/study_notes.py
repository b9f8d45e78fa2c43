"""Writes the text of a study's report: its question, and notes on unequal comparisons.

Each note comes from one generator in `study_notes`, which yields nothing if all is well.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Sequence

from dd_lightning.experiment.settings.study import LOSS
from dd_lightning.lab.report.code_versions import CODE
from dd_lightning.lab.report.grouping import SEED, UNSET
from dd_lightning.lab.report.measures import TIME_TO_LOSS, StudyRun, measure_of
from dd_lightning.lab.report.stored_settings import titles
from dd_lightning.lab.report.study import Group, Spread, Study
from dd_lightning.records.series import STEPPING

SAME_COST = 0.02  # tokens, times and bytes that differ by a smaller share count as equal
SAME_LOSS = 1e-3  # two evaluations of one model on the same samples differ by a smaller share
LATE_SHARE = 0.1  # of the run: a learner that begins later has missed a part that matters
SAME_DATA = re.compile("(train on|read) the same (batches|samples)")  # in a run's warning
NOTES_BY_WARNING = {
    SAME_DATA: "several learners trained on the same data, which wastes their work",
    re.compile("but the run is planned for"): "trainer.max_epochs and trainer.max_steps disagree",
    re.compile("is scored without the average"): "the result ignores the task's weight averaging",
    re.compile("lazy layers get other"): "the learners' lazy layers began with different weights",
}
MOST_NAMED = 6


def study_question(study: Study) -> str:
    """Return the plan's question, or one that is made from what was swept."""
    if study.plan.question:
        return study.plan.question
    if not study.swept:
        return "How far do runs of one configuration differ by their seed?"
    verb = "does" if len(study.swept) == 1 else "do"
    timed = " and the time to a loss" if TIME_TO_LOSS in study.plan.drawn[1:] else ""
    subject = measure_of(study.plan.drawn[0]).label
    return f"How {verb} {listed(titles(study.swept))} affect the {subject}{timed}?"


def listed(words: Sequence[str]) -> str:
    """Return `a, b and c`, with semicolons if the words have commas themselves."""
    if len(words) > MOST_NAMED:
        words = [*words[:MOST_NAMED], f"{len(words) - MOST_NAMED} more"]
    comma = "; " if any("," in word for word in words) else ", "
    return " and ".join(filter(None, [comma.join(words[:-1]), *words[-1:]]))


def _ranked(groups: Sequence[Group], measure: str) -> list[tuple[Group, Spread]]:
    measured = [(group, spread) for group in groups if (spread := group.measures[measure])]
    return sorted(measured, key=lambda pair: pair[1].mean)


def _shortfall(ranked: Sequence[tuple[Group, Spread]]) -> float:
    """Return by which share the lowest mean is below the highest."""
    return 1 - ranked[0][1].mean / ranked[-1][1].mean if ranked and ranked[-1][1].mean else 0.0


# --- What to know before the table is quoted ------------------------------------------------------


def study_notes(study: Study) -> list[str]:
    """Return a sentence for each thing, beside the swept settings, in which the rows differ."""
    parts = (
        _absent_learners,
        _warned,
        _unequal_validation,
        _moved,
        _unequal_tokens,
        _late_learners,
        _start_up,
        _resumed,
        _rough_times,
        _unequal_seeds,
        _ruined,
        _stand_ins,
    )
    return [*study.notes, *(sentence for about in parts for sentence in about(study))]


def _absent_learners(study: Study) -> Iterator[str]:
    for group in study.groups:
        if folders := [run.folder.name for run in group.runs if _lacks_learner(run)]:
            yield (
                f"With {study.name_of(group)}, a planned learner never trained, so that row is not "
                f"comparable with the others. See the output of job {listed(folders)}."
            )


def _lacks_learner(run: StudyRun) -> bool:
    learners = run.summary.get("per_learner") or {}  # a stored row has none
    trained = sum(learner.get("steps") != 0 for learner in learners.values())
    return 0 < trained < (run.config.get("learners") or 0)


def _warned(study: Study) -> Iterator[str]:
    for warning, note in NOTES_BY_WARNING.items():
        names = [
            study.name_of(group)
            for group in study.groups
            if any(warning.search(text) for run in group.runs for text in run.series.warnings)
        ]
        if names:
            yield f"With {listed(names)}, {note}. The reports of these runs say what to change."


def _unequal_validation(study: Study) -> Iterator[str]:
    """Runs of one task and seed begin with the same weights, and so must with the same loss."""
    first: dict[str, tuple[Group, float]] = {}
    for group in study.groups:
        for run in group.runs:
            loss = run.summary.get("loss", {}).get("initial")  # a stored row has none
            if loss is None:
                continue
            precision = (run.config.get("trainer") or {}).get("precision")
            start = (run.summary[SEED], run.config.get("task"), precision, group.settings.get(CODE))
            other, expected = first.setdefault(json.dumps(start, default=str), (group, loss))
            if not math.isclose(loss, expected, rel_tol=SAME_LOSS):
                yield (
                    f"With the same task and seed, {study.name_of(other)} began at a validation "
                    f"loss of {expected:.4g} and {study.name_of(group)} at {loss:.4g}, so they may "
                    "be scored on different samples. Give a random split a seed of its own."
                )
                return


def _moved(study: Study) -> Iterator[str]:
    """Name the settings that were not swept, and yet differ between the rows."""
    by_cause: dict[str, list[str]] = {}
    for name, causes in study.moved.items():
        values = (str(group.moved[name]) for group in study.groups)
        shown = ", ".join(value for value in dict.fromkeys(values) if value != UNSET)
        text = f"{name} ({shown})" if len(shown) <= 40 else name
        by_cause.setdefault(listed(titles(causes)), []).append(text)
    for cause, names in by_cause.items():
        begin = f"Changing {cause} also changed" if cause else "The rows also differ in"
        more = " All of them are in study.csv." if len(names) > MOST_NAMED else ""
        yield f"{begin} {listed(names)}.{more}"


def _unequal_tokens(study: Study) -> Iterator[str]:
    ranked = _ranked(study.groups, "tokens")
    if (fewer := _shortfall(ranked)) > SAME_COST:
        yield (
            f"The runs with {study.name_of(ranked[0][0])} trained on {fewer:.0%} fewer tokens than "
            f"those with {study.name_of(ranked[-1][0])}. The measure loss_at_equal_tokens compares "
            "runs after the same number of merged tokens."
        )


def _late_learners(study: Study) -> Iterator[str]:
    late = []
    for group in study.groups:
        for run in group.runs:
            if (run.config.get("simulate") or {}).get("joins"):
                continue  # they are late on purpose
            end_s = run.series.end_s
            began = [
                next((span.began_s for span in lane if span.state == STEPPING), end_s)
                for lane in run.series.lanes().values()
            ]
            if not began:
                continue
            delay_s = max(began) - min(began)
            training_s = end_s - min(began)
            if delay_s > LATE_SHARE * training_s:
                late.append((delay_s / training_s, study.name_of(group)))
    if late:
        share, name = max(late)
        yield (
            f"Learners did not begin together: with {name}, one missed the first {share:.0%} of "
            "the run. So the study also measures the start-up, which weighs less in longer runs."
        )


def _start_up(study: Study) -> Iterator[str]:
    """Say if the start-up took a notable share of some run's time."""
    shares = [
        1 - training.mean / whole.mean
        for group, training in _ranked(study.groups, "training_seconds")
        if (whole := group.measures["seconds"]) and whole.mean
    ]
    if max(shares, default=0.0) > LATE_SHARE:
        yield (
            f"Up to {max(shares):.0%} of a run's time passed before its first step. The training "
            "time leaves that out; the time of the run and the loss curves include it."
        )


def _resumed(study: Study) -> Iterator[str]:
    folders = [run.folder.name for group in study.groups for run in group.runs if run.series.stops]
    if folders:
        yield (
            f"These runs were stopped and resumed: {listed(folders)}. Their times leave out the "
            "pause, but include the start-up after it."
        )


def _rough_times(study: Study) -> Iterator[str]:
    """Say if there is no target loss, or a run had passed it before its first evaluation."""
    target = study.plan.target_loss
    if TIME_TO_LOSS not in (*study.columns, *study.plan.drawn):
        return
    if target is None:
        yield "No run has lowered its validation loss, so there is no time to a loss."
        return
    curves = [run.series.evaluated for group in study.groups for run in group.runs]
    if any(len(curve) > 1 and curve[1].loss < target for curve in curves):
        yield (
            f"Some runs were below a loss of {target:.4g} at their first evaluation in training, "
            "so their time to it is rough. Choose a lower study.target_loss, or evaluate more "
            "often (evaluate.points in a simulation, else evaluate.every_s)."
        )


def _unequal_seeds(study: Study) -> Iterator[str]:
    seeds = {frozenset(group.values.index) for group in study.groups if group.runs}
    if len(seeds) > 1 and SEED not in study.swept:
        yield "The rows do not all have the same seeds; study_runs.csv lists them."


def _ruined(study: Study) -> Iterator[str]:
    for group in study.groups:
        if count := sum(bool(run.summary.get("ruined")) for run in group.runs):
            lacks_loss = group.values[LOSS].isna().any()
            caveat = " A loss that is not finite is in no mean." if lacks_loss else ""
            yield (
                f"With {study.name_of(group)}, the model looks ruined in {count} of "
                f"{len(group.runs)} runs.{caveat}"
            )


def _stand_ins(study: Study) -> Iterator[str]:
    """Say if a small model was simulated with the traffic of a large one."""
    runs = [run for group in study.groups for run in group.runs]
    simulated = [run.config for run in runs if run.config.get("mode") == "simulate"]
    sizes = {(config.get("simulate") or {}).get("parameters") for config in simulated}
    if named := [f"{int(size):,}" for size in sorted(filter(None, sizes))]:
        yield (
            f"{'In some rows a' if None in sizes else 'A'} small model stood in for one of "
            f"{' or '.join(named)} parameters: times and bytes are those of the large model, and "
            "losses are those of the small one."
        )
