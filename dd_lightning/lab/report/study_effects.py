"""Finds the swept settings that have changed nothing.

A simulation is deterministic, so such a setting leaves the final weights equal bit for bit. Runs in
real processes differ by chance, which usually hides it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import combinations

from dd_lightning.lab.report.measures import COSTS, LOSS, MEASURES, StudyRun
from dd_lightning.lab.report.study import Group, Study
from dd_lightning.lab.report.study_best import listed

SAME_COST = 1e-3  # The settings travel to the learners, so even an unused one costs a few bytes.


def settings_without_effect(study: Study) -> Iterator[str]:
    """Yield a sentence for each swept setting whose values all gave the same runs."""
    for setting in study.swept:
        alike: dict[str, list[Group]] = {}
        for group in study.groups:
            alike.setdefault(study.name_of(group, [setting]), []).append(group)
        compared = {name: _pairs(groups) for name, groups in alike.items()}
        compared = {name: pairs for name, pairs in compared.items() if pairs}
        unaffected = [
            name for name, pairs in compared.items() if all(_are_equal(*pair) for pair in pairs)
        ]
        if unaffected:
            where = "" if len(unaffected) == len(compared) else f" with {listed(unaffected)}"
            yield (
                f"Changing {setting} had no effect{where}: the runs of each seed ended with the "
                "same weights, after the same time and traffic."
            )


def _pairs(groups: Sequence[Group]) -> list[tuple[StudyRun, StudyRun]]:
    """Return the pairs of runs with the same seed whose final weights are known."""
    runs = [run for group in groups for run in group.runs if run.summary.get("parameters_sha256")]
    return [
        (first, second)
        for first, second in combinations(runs, 2)
        if first.summary["seed"] == second.summary["seed"]
    ]


def _are_equal(first: StudyRun, second: StudyRun) -> bool:
    if first.summary["parameters_sha256"] != second.summary["parameters_sha256"]:
        return False
    measures = [MEASURES[name] for name in (LOSS, *COSTS)]
    return all(
        math.isclose(measure.of(first) or 0.0, measure.of(second) or 0.0, rel_tol=SAME_COST)
        for measure in measures
    )
