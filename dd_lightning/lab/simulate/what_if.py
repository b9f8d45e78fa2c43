"""A run played again with another merge rule, outer optimizer or quorum, beside what it was.

Computed anew: what every learner makes of the other Θ, so its gradients, counters and weights. Kept
from the tape: after which step a learner contributed and applied, when each contribution arrived,
the order of the merges, and each round's grace. `with_quorum` says what another quorum changes.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.tree import Settings, check_settings
from dd_lightning.experiment.training.evaluator import Evaluator
from dd_lightning.lab.simulate.replay import Outcome, Replay
from dd_lightning.lab.simulate.replay_script import (
    CannotReplay,
    MergeStep,
    Script,
    TapedContribution,
)
from dd_lightning.protocol.actions import MergeResult
from dd_lightning.protocol.messages import Contribution
from dd_lightning.settings.yaml_files import parse_yaml

MERGE, OUTER, QUORUM = "algorithm.merge", "algorithm.outer", "algorithm.quorum"
WEIGHTS = "algorithm.weights"
ALLOWED = f"{MERGE}, {WEIGHTS}, {OUTER}.<key>, {QUORUM}"
ROUNDING_S = 2e-6  # times on a tape have six digits
SIDES = ("original", "what_if")


# -------------------------------------------------------------------------------------------------
# The settings that may be changed: what the syncer makes of contributions that have arrived. All
# others would change what learners did and when, which is the tape's.


def read_set(text: str) -> tuple[str, Any]:
    """From KEY=VALUE, the value as YAML.

    Raises:
        ValueError: no such form, or a key that a what-if cannot change.
    """
    key, equals, value = text.partition("=")
    if not equals:
        raise SettingError(f"--set is {text!r}; allowed: KEY=VALUE, KEY one of {ALLOWED}.")
    if key not in (MERGE, WEIGHTS, QUORUM) and not key.startswith(f"{OUTER}."):
        raise SettingError(
            f"--set is {text!r}; allowed keys: {ALLOWED}. Learners do what they did in the run, "
            "so only what the syncer makes of their contributions can be changed."
        )
    return key, parse_yaml(value, key)


def read_outer(text: str) -> dict[str, Any]:
    """From `lr=1.0,momentum=0`, or with an optimizer's class before: `torch.optim.Adam,lr=0.01`.

    Raises:
        ValueError: neither.
    """
    first, *rest = text.split(",")
    spec: dict[str, Any] = {}
    if "=" not in first:
        spec["_target_"] = first if "." in first else f"torch.optim.{first}"
    else:
        rest = [first, *rest]
    for part in rest:
        key, equals, value = part.partition("=")
        if not equals:
            raise SettingError(
                f"--outer is {text!r}; allowed: lr=1.0,momentum=0, or torch.optim.Adam,lr=0.01."
            )
        spec[key.strip()] = parse_yaml(value, key)
    return spec


def what_if_settings(settings: Settings, sets: Iterable[tuple[str, Any]]) -> Settings:
    """The run's settings with these changed; warns where they are what they were.

    Raises:
        ValueError: a value is not allowed.
    """
    sets = list(sets)
    values = copy.deepcopy(dict(settings.values))
    algorithm = values["algorithm"]
    for key, value in sets:
        if key.startswith(f"{OUTER}."):
            algorithm["outer"] = {**algorithm["outer"], key.removeprefix(f"{OUTER}."): value}
        else:
            algorithm[key.removeprefix("algorithm.")] = value
    other = check_settings(values)
    quorum, learners = other.syncer.algorithm.quorum, other.syncer.num_data_slots
    if quorum != "all" and quorum > learners:
        raise SettingError(
            f"{QUORUM} is {quorum}; allowed: 1 to {learners}, as many learners as the run may have."
        )
    if other.syncer.algorithm == settings.syncer.algorithm:
        asked = ", ".join(f"{key}={value}" for key, value in sets)
        warnings.warn(f"{asked} has no effect: the run had it too.", stacklevel=2)
    return other


# -------------------------------------------------------------------------------------------------
# Another quorum.


def with_quorum(script: Script, quorum: int) -> tuple[Script, int]:
    """The script with the contributors that another quorum would have taken.

    A quorum N takes into each round those that had arrived when the N-th did (all, where fewer
    came), and those of the grace that this round spent. Contributions that came too late on the
    tape are among the candidates, but for those whose learner had by then applied a version that is
    merged later than the round: how many these are is returned too.

    Re-anchors, last rounds and what finished learners handed in stay as they were. Not modelled:
    that rounds would have closed earlier or later, that learners which were told of a closed round
    had then answered it, and the guard (max_norm_ratio).
    """
    made_at: dict[tuple[int, tuple[int, int]], int] = {}  # index in the course, of each version
    for index, step in enumerate(script.course):
        if isinstance(step, MergeStep):
            made_at[step.fragment, step.version] = index
        else:
            for fragment, number in enumerate(step.merges):
                made_at[fragment, (step.epoch, number)] = index

    def is_possible(late: TapedContribution, index: int) -> bool:
        return all(
            made_at.get((apply.fragment, apply.version), -1) < index
            for apply in script.lives[late.incarnation].applies
            if apply.step <= late.step
        )

    other, left_out = copy.copy(script), 0
    other.lives = {name: replace(life, contributions=[]) for name, life in script.lives.items()}
    other.course = []
    for index, step in enumerate(script.course):
        if isinstance(step, MergeStep):
            late = script.late.get(step.key, [])
            possible = [one for one in late if is_possible(one, index)]
            left_out += len(late) - len(possible)
            step = replace(step, contributions=_taken(step, possible, quorum))
            for one in step.contributions:
                other.lives[one.incarnation].contributions.append(one)
        other.course.append(step)
    return other, left_out


def _taken(
    step: MergeStep, late: Sequence[TapedContribution], quorum: int
) -> tuple[TapedContribution, ...]:
    if step.reanchor or step.row["last"]:
        return step.contributions
    taken = [one for one in step.contributions if one.final]  # they count for no quorum
    opened = step.row["opened_s"]  # what came before waited for that
    arrivals = [
        (max(one.row["t_s"], opened), one) for one in (*step.contributions, *late) if not one.final
    ]
    arrivals.sort(key=lambda arrival: arrival[0])
    if arrivals:
        until = arrivals[min(quorum, len(arrivals)) - 1][0] + step.row["grace_s"] + ROUNDING_S
        taken += [one for at_s, one in arrivals if at_s <= until]
    return tuple(sorted(taken, key=lambda one: (one.learner, one.generation)))


# -------------------------------------------------------------------------------------------------
# The run with other settings.


class WhatIf(Replay):
    """Plays the tape with other settings. Nothing is compared; each round is noted.

    Args:
        settings: the run's, with what is changed.
        quorum: another one; None: the tape's contributors.
    """

    def __init__(
        self, script: Script, settings: Settings, folder: Path, quorum: int | None = None
    ) -> None:
        self.rounds: list[dict[str, Any]] = []
        self.left_out = 0  # contributions that could not be made
        if quorum is not None:
            script, self.left_out = with_quorum(script, quorum)
        super().__init__(script, settings, folder)

    def check_contribution(self, taped: TapedContribution, found: Contribution) -> None:
        """Another Θ, other values."""

    def no_contribution(self, taped: TapedContribution) -> None:
        """The learner had nothing to hand in: what it had was merged before."""
        self.left_out += 1

    def check_merge(
        self, step: MergeStep, taken: Sequence[Contribution], result: MergeResult | None
    ) -> None:
        """Note it beside the tape's."""
        row = step.row
        figures = {
            "contributors": (row["contributors"], [one.learner for one in taken]),
            "agreement": (row["agreement"], result and result.agreement),
            "outer_norm": (row["outer_norm"], result and result.outer_norm),
        }
        where = {name: row[name] for name in ("epoch", "round", "fragment")}
        both = {name: dict(zip(SIDES, pair, strict=True)) for name, pair in figures.items()}
        self.rounds.append(where | both)

    def check_end(self) -> None:
        """Another Θ."""


def run_what_if(
    script: Script,
    settings: Settings,
    other: Settings,
    original: Outcome,
    folder: Path,
    asked: Mapping[str, Any],
) -> dict[str, Any]:
    """Play it, validate both Θ, and compare.

    Args:
        original: of the replay that was equal.
        folder: for checkpoints of learners.

    Raises:
        CannotReplay: learners cannot follow the tape any more.
    """
    quorum = other.syncer.quorum if other.syncer.quorum != settings.syncer.quorum else None
    played = WhatIf(script, other, folder / "what_if", quorum)
    outcome = played.play()
    if outcome.first_difference is not None:
        raise CannotReplay(f"this what-if leaves the event log: {outcome.first_difference['what']}")
    evaluator = Evaluator(settings.values, folder)
    losses = {
        side: evaluator.evaluate_theta(one.theta, side, initial=False, final=True)["loss"]
        for side, one in zip(SIDES, (original, outcome), strict=True)
    }
    contributors = [row["contributors"] for row in played.rounds]
    return {
        "set": dict(asked),
        "means": {
            "validation loss": losses,
            "agreement": _means(played.rounds, "agreement"),
            "outer norm": _means(played.rounds, "outer_norm"),
            "contributors": {
                side: fmean(len(pair[side]) for pair in contributors) for side in SIDES
            },
        },
        "rounds_changed": sum(pair["original"] != pair["what_if"] for pair in contributors),
        "left_out": played.left_out,
        "rounds": played.rounds,
    }


def _means(rounds: list[dict[str, Any]], name: str) -> dict[str, float | None]:
    """Over the rounds in which both are known."""
    pairs = [row[name] for row in rounds if None not in row[name].values()]
    return {side: fmean(pair[side] for pair in pairs) if pairs else None for side in SIDES}
