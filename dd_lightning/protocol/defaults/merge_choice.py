"""Decides what `algorithm.merge=auto` does in each merge.

The rule is the weighted average. It whitens while the learners train with Adam, in the widest
strips that the syncer has time for. The choice follows the measured time of merges, so each one is
written to the tape as a `Choice`, from which a replay takes it.
"""

from __future__ import annotations

import functools
import math
import re
from dataclasses import dataclass, replace
from statistics import median

from dd_lightning.algorithm.checks import MERGE_RULES, resolve
from dd_lightning.algorithm.merge import Average, MergeRule, WhitenedAverage
from dd_lightning.algorithm.products import LEAST_INT8_ROWS, has_int8_products
from dd_lightning.protocol.actions import Merge, MergeResult
from dd_lightning.protocol.config import AUTO
from dd_lightning.protocol.defaults.merge_cost import STRIPS, MergeCost
from dd_lightning.protocol.members import median_step
from dd_lightning.protocol.run_state import RunState

LEAST_MERGES = 3  # that are judged together, so that a single slow one decides nothing
SPARE = 1.25  # wider strips must fit even if they take so many times as long as expected
MOST_PATIENCE = 64  # cycles that wider strips must have fitted for
# Learners that agree so much for so long get a note.
ALIKE_COSINE = 0.75
ALIKE_CYCLES = 8


@dataclass(frozen=True, slots=True)
class Choice:
    """The choice for one merge. Its text is such as "average strips=2 tile=1024 int8=256".

    Args:
        strips: into how many strips the widest matrix is cut; 0: nothing is whitened.
        tile: the most rows of a strip.
        int8_rows: strips of at least so many rows are multiplied in 8 bits; at 0, none are.
        bf16: the products are in bfloat16. No run chooses this, but a stored event log can say so.
    """

    strips: int
    tile: int
    int8_rows: int = 0
    bf16: bool = False

    def __str__(self) -> str:
        return f"average strips={self.strips} tile={self.tile} int8={self.int8_rows}"

    @classmethod
    def parse(cls, rule: str) -> Choice | None:
        """Return the choice in a merge's `rule`, or None if that is the plain name of a rule."""
        found = re.fullmatch(r"average strips=(\d+) tile=(\d+) (?:int8=(\d+)|bf16=([01]))", rule)
        return found and cls(int(found[1]), int(found[2]), int(found[3] or 0), found[4] == "1")


def rule_of(merge: Merge) -> MergeRule:
    """Return the rule that a merge names."""
    if choice := Choice.parse(merge.rule):
        if not choice.strips:
            return Average()
        return WhitenedAverage(choice.tile, choice.bf16, int8_rows=choice.int8_rows)
    named: MergeRule = resolve("merge", merge.rule, MERGE_RULES)
    return named


def expected_s(cost: MergeCost, merge: Merge) -> float:
    """Return how long this merge takes according to `cost`. The simulator charges that time."""
    count = len(merge.contributions)
    choice = Choice.parse(merge.rule)
    return cost.seconds(count, choice.strips if choice else cost.strips(count, math.inf))


class MergeChoice:
    """Names the rule of each merge. It decides anew after each cycle through the fragments."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self._uses_adam = True
        self._strips: int | None = None  # None before the first merge
        self._slowdowns: list[float] = []  # measured over expected time, in this cycle
        self._cosines: list[float] = []
        self._patience = 1
        self._roomy_cycles = 0
        self._alike_cycles = 0

    def rule(self) -> str:
        """Return the next merge's rule as text; "" for a class of the user's."""
        merge = self.run.config.algorithm.merge
        self._check_muloco()
        if merge != AUTO:
            return merge if isinstance(merge, str) else ""
        self._follow_optimizers()
        if self._strips is None:
            self._take(self._cost.strips(*self._load), self._cost)
        strips = (self._strips or 0) if self._uses_adam else 0
        tile = self._own_cost.tile(strips or 1)
        uses_int8 = strips > 0 and tile >= LEAST_INT8_ROWS and has_int8_products()
        return str(Choice(strips, tile, LEAST_INT8_ROWS if uses_int8 else 0))

    def merged(self, merge: Merge, result: MergeResult) -> None:
        """Learn from a finished merge. Only a merge of several contributions tells anything."""
        if self.run.config.algorithm.merge != AUTO or result.cosine is None:
            return
        self._slowdowns.append(result.seconds / expected_s(self._cost, merge))
        self._cosines.append(result.cosine)
        if len(self._slowdowns) >= max(LEAST_MERGES, len(self.run.versions)):
            self._follow_speed(median(self._slowdowns))
            self._watch_agreement(median(self._cosines))
            self._slowdowns = []
            self._cosines = []

    def _check_muloco(self) -> None:
        run = self.run
        expects_muon = run.config.algorithm.preset == "muloco"
        if expects_muon and any(member.join.uses_adam for member in run.live):
            run.warn_once(
                "muloco",
                "algorithm=muloco needs Muon as the learners' optimizer, but a learner trains with "
                "Adam alone, which makes it DiLoCo. Use dd_lightning.algorithm.muon(model)",
            )

    def _follow_optimizers(self) -> None:
        if not self.run.live:
            return
        uses_adam = any(member.join.uses_adam for member in self.run.live)
        if self._uses_adam and not uses_adam:
            self.run.note(
                "merges are not whitened: algorithm.merge=auto whitens only for learners that "
                "train with Adam or AdamW alone"
            )
        self._uses_adam = uses_adam

    def _follow_speed(self, slowdown: float) -> None:
        """Narrow the strips at once, and widen them ever more hesitantly, so that a wrong
        expectation does not make them swing."""
        if not median_step(self.run.training):
            return
        rank = (*STRIPS, 0).index
        now = self._strips or 0
        cost = replace(self._cost, slowdown=slowdown)
        fitting = cost.strips(*self._load)
        with_spare = replace(cost, slowdown=SPARE * slowdown).strips(*self._load)
        self._roomy_cycles = self._roomy_cycles + 1 if rank(with_spare) < rank(now) else 0
        if rank(fitting) > rank(now):
            self._patience = min(2 * self._patience, MOST_PATIENCE)
            self._take(fitting, cost)
        elif self._roomy_cycles >= self._patience:
            self._take(with_spare, cost)

    def _take(self, strips: int, cost: MergeCost) -> None:
        is_news = self._uses_adam and (self._strips is not None or strips != 1)
        self._strips = strips
        self._roomy_cycles = 0
        if is_news and strips == 1:
            self.run.note("merges are whitened: the syncer now has time for whole matrices")
        elif is_news:
            learners, step_s = self._load
            remedy = replace(cost, slowdown=SPARE * cost.slowdown).remedy(learners, step_s)
            self.run.note(
                f"merges are {cost.describe(strips)}, to keep up with steps of {step_s:.2g} s; "
                + remedy
            )

    def _watch_agreement(self, cosine: float) -> None:
        if self._alike_cycles == ALIKE_CYCLES:  # the note was given
            return
        self._alike_cycles = self._alike_cycles + 1 if cosine > ALIKE_COSINE else 0
        if self._alike_cycles == ALIKE_CYCLES:
            self.run.note(
                f"the learners' updates nearly coincide (cosine {cosine:.2f}), so there is little "
                "noise for several learners to average out. If this lasts beyond the warm-up, try "
                "a higher inner learning rate, and check that the learners draw different data"
            )

    @property
    def _load(self) -> tuple[int, float]:
        """The number of learners and the seconds of their steps."""
        return len(self.run.training), median_step(self.run.training) or math.inf

    @functools.cached_property
    def _cost(self) -> MergeCost:
        assert self.run.layout is not None  # a round has closed
        return MergeCost.of_run(self.run.config, self.run.layout)

    @functools.cached_property
    def _own_cost(self) -> MergeCost:
        """The cost of the model that is really merged, also if it stands in for a larger one."""
        assert self.run.layout is not None
        return MergeCost.of_layout(self.run.config, self.run.layout)
