"""Ranks the settings of a study (a sweep), and says in words which is best and why.

A *condition* is a swept circumstance, such as the network, and each has a `Contest` of its own. A
*group* holds the runs that differ only in their seed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from dd_lightning.lab.report.grouping import SEED
from dd_lightning.lab.report.measures import HAPPENED, TOKENS, measure_of, more_is_better
from dd_lightning.lab.report.stored_settings import is_condition
from dd_lightning.lab.report.study import Group, Spread, Study, cell
from dd_lightning.protocol.status import SPARSE_FACTOR
from dd_lightning.records.quality import assumed_direction

CLEAR_GAP = 2.0  # standard deviations between seeds
NOTABLE = 0.05  # a smaller relative difference in what happened explains nothing
MOST_NAMED = 6
SAID = {  # of each measure in `HAPPENED`
    "effective_h": "merged every {} steps instead of {}",
    "bits": "sent {} bits a weight instead of {}",
    "tokens_merged_share": "had {} % of its tokens merged instead of {} %",
}


@dataclass(frozen=True, slots=True)
class Contest:
    """The groups of one condition.

    Attributes:
        settings: the swept settings that make the condition; none if a study has only one.
        ranked: the groups that have the study's first drawn measure, the best first.
        best: the first of them, and all that seeds cannot tell from it.
    """

    condition: str
    settings: Sequence[str]
    ranked: Sequence[Group]
    best: Sequence[Group]


def ties(first: Group, other: Group, measure: str) -> bool:
    """Return whether chance may explain the gap between two groups.

    Runs of one seed share their first weights and their data, so the gap is taken seed by seed.
    With fewer than two common seeds, only equal values are a tie.
    """
    gaps = Spread.of(first.values[measure] - other.values[measure])
    return gaps is not None and abs(gaps.mean) <= CLEAR_GAP * (gaps.std or 0.0)


def ranks_highest_first(study: Study, measure: str) -> bool | None:
    """Return the measure's stated direction, or else the one that a metric's name suggests."""
    stated = more_is_better(measure, study.plan)
    if stated is None and measure.startswith("metrics."):
        return assumed_direction(measure.removeprefix("metrics."))
    return stated


def contests(study: Study, measure: str | None = None) -> list[Contest]:
    """Return a contest for each network, kind of faults or other condition that was swept.

    If the study has swept no such setting, the values of `study.lines` are the conditions. If it
    has swept nothing else, they are compared with each other. There are no contests for a measure
    whose direction is unknown. The default measure is the first drawn one.
    """
    name = measure or study.plan.drawn[0]
    swept = [setting for setting in study.swept if setting != SEED]
    if (is_maximized := ranks_highest_first(study, name)) is None:
        return []
    settings = [*filter(is_condition, swept)]
    if not settings:
        settings = [setting for setting in swept if setting == study.plan.lines]
    if len(settings) == len(swept):  # Only conditions were swept, so they are what is compared.
        settings = []
    means_by_condition: dict[str, dict[Group, float]] = {}
    for group in study.groups:
        if spread := group.measures[name]:
            others = [setting for setting in group.settings if setting not in settings]
            condition = study.name_of(group, others) if settings else ""
            means_by_condition.setdefault(condition, {})[group] = spread.mean
    results = []
    for condition, means in means_by_condition.items():
        ranked = sorted(means, key=means.__getitem__, reverse=is_maximized)
        best = [group for group in ranked if ties(group, ranked[0], name)]
        results.append(Contest(condition, settings, ranked, best))
    return results


def best_cells(study: Study) -> set[tuple[int, str]]:
    """Return the row and the column's title of each cell that wins under its condition."""
    cells = set()
    for name in study.plan.tabled:
        if name in (*HAPPENED, *TOKENS, "faults", "initial_loss"):  # These are no results.
            continue
        for contest in contests(study, name):
            shown = {group: cell(name, group.measures[name], 0) for group in contest.ranked}
            best = [
                group
                for group in contest.ranked
                if group in contest.best or shown[group] == shown[contest.ranked[0]]
            ]
            if len(best) < len(contest.ranked):
                cells |= {(study.groups.index(group), study.title_of(name)) for group in best}
    return cells


def verdict(study: Study, contest: Contest) -> str:
    """Return a sentence that names the best setting, or those that tie."""
    name = study.plan.drawn[0]
    first = contest.ranked[0]
    value = cell(name, first.measures[name], len(first.runs))
    label = study.title_of(name)
    names = listed([study.name_of(group, contest.settings) for group in contest.best])
    extreme = f"{'highest' if ranks_highest_first(study, name) else 'lowest'} {label}"
    if len(contest.ranked) == 1:
        clause = f"only {names} has a {label} ({value})"
    elif len(contest.best) == len(contest.ranked):
        clause = f"all {len(contest.best)} settings tie; the {extreme} was {value}"
    elif len(contest.best) > 1:
        clause = f"{names} tie for the {extreme} ({value})"
    else:
        clause = f"{names} had the {extreme} ({value})"
    return f"With {contest.condition}, {clause}." if contest.condition else f"Here {clause}."


def reasons(study: Study, contest: Contest) -> Iterator[str]:
    """Yield what the runs did that may explain a contest. These are measurements, not proofs."""
    begin = f"With {contest.condition}, the" if contest.condition else "The"
    if late := [group for group in contest.ranked if _is_stretched(group)]:
        names = listed([study.name_of(group, contest.settings) for group in late])
        yield (
            f"{begin} merges came less often than asked with {names}: every "
            f"{_range(late, 'effective_h')} steps, at {_range(late, 'bits')} bits a weight."
        )
    first = contest.ranked[0]
    last = contest.ranked[-1]
    differences = [
        SAID[name].format(_range([first], name), _range([last], name))
        for name in HAPPENED
        if _differ_notably(first.measures[name], last.measures[name])
    ]
    if differences and last not in contest.best:
        best, worst = (study.name_of(group, contest.settings) for group in (first, last))
        yield f"{begin} best setting ({best}), unlike the worst ({worst}), {listed(differences)}."


def _differ_notably(first: Spread | None, second: Spread | None) -> bool:
    if not first or not second:
        return False
    return abs(first.mean - second.mean) > NOTABLE * max(first.mean, second.mean)


def _is_stretched(group: Group) -> bool:
    """Return whether the group's merges came much less often than `sync_every` asks."""
    sync_every = (group.runs[0].config.get("algorithm") or {}).get("sync_every")
    effective_h = group.measures["effective_h"]
    return (
        isinstance(sync_every, int)
        and effective_h is not None
        and effective_h.mean > SPARSE_FACTOR * sync_every
    )


def _range(groups: Sequence[Group], name: str) -> str:
    """Return the lowest and highest mean of a measure, as `24 to 48`, or one number if equal."""
    measure = measure_of(name)
    means = sorted(
        spread.mean * measure.scale for group in groups if (spread := group.measures[name])
    )
    ends = dict.fromkeys(format(mean, measure.form) for mean in (*means[:1], *means[-1:]))
    return " to ".join(ends) or "unknown"


def listed(words: Sequence[str]) -> str:
    """Return `a, b and c`, with semicolons if the words have commas themselves."""
    if len(words) > MOST_NAMED:
        words = [*words[:MOST_NAMED], f"{len(words) - MOST_NAMED} more"]
    comma = "; " if any("," in word for word in words) else ", "
    return " and ".join(filter(None, [comma.join(words[:-1]), *words[-1:]]))
