"""The settings `study.*`: how the runs of a sweep are shown together.

`lab/report/measures.py` computes the measures, and checks the names that a plan gives.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.settings.fields import May

LOSS = "validation_loss"
TOKENS = ("tokens", "tokens_merged")  # every table has one of them
HAPPENED = ("effective_h", "bits", "tokens_merged_share")  # which a setting only asks for
COLUMNS = (
    *(LOSS, *HAPPENED, *TOKENS),
    *("training_seconds", "bytes", "goodput", "contributors", "faults"),
)
CURVES = ("steps", "tokens", "seconds", "bytes")


class StudyPlan(Struct, frozen=True, kw_only=True):
    """How the runs of a sweep are shown together. A sweep without a plan has the defaults."""

    question: str | None = None
    """The question at the top of the report. With `null`, it is made from the swept settings."""
    x: str | None = None
    """The setting on the horizontal axis, by its dotted name. `null` takes the first swept number,
    or with `study.x_label` the first swept setting."""
    x_label: str | None = None
    """The label of that axis. `null` takes the setting's name."""
    lines: str | None = None
    """Each value of this setting gets a line. `null` takes all swept settings but `study.x`."""
    measures: Annotated[tuple[str, ...], Meta(min_length=1)] = COLUMNS
    """The columns of the table."""
    draw: Annotated[tuple[str, ...], Meta(max_length=3)] = ()
    """The measures to draw. An empty list draws the table's first measure."""
    maximize: tuple[str, ...] = ()
    """Measures of which more is better, such as `[metrics.val_acc]`, beside those in
    `task.maximize`. A search for their lowest value draws a warning."""
    minimize: tuple[str, ...] = ()
    """Measures of which less is better. A search for their highest value draws a warning."""
    curves: tuple[str, ...] = CURVES
    """The horizontal axes of the loss curves."""
    settings: tuple[str, ...] = ()
    """Further settings that get a column in the table, by their dotted names."""
    stored: str | None = None
    """The report also shows the rows of this earlier `study_runs.csv`, or those of the
    `benchmark`."""
    fixed: tuple[str, ...] = ()
    """Stored runs are shown only if they agree with the new ones in these settings or groups."""
    target_loss: float | None = None
    """The loss for the measure `seconds_to_loss`. `null` takes the highest final loss of the runs
    that have improved."""
    target_tokens: float | None = None
    """The number of tokens for the measure `seconds_to_tokens`."""
    baseline: str | int | float | None = None
    """All runs are compared, seed by seed, with those that have this swept value."""
    timeline: tuple[float, float] | None = None
    """Give `[from, to]` in seconds to draw who computes, waits and sends. This needs
    `launcher.step_log=true`."""
    arm: Annotated[str | None, May.NOTHING] = None
    """The name of the chosen group in `study.arms`."""
    arms: Annotated[dict[str, Any] | None, May.NOTHING] = None
    """Named groups of settings, to which the experiment's own file can refer."""
    labels: dict[str, str] | None = None
    """Other names for swept values in figures and text, such as `{data_parallel: DDP}`."""

    def __post_init__(self) -> None:
        if both := {*self.maximize} & {*self.minimize}:
            raise SettingError(
                f"study.maximize and study.minimize both have {min(both)}; allowed: one."
            )
        if set(self.curves) - set(CURVES):
            raise refuse("study.curves", list(self.curves), f"some of {list(CURVES)}")
        if self.timeline is not None and not 0 <= self.timeline[0] < self.timeline[1]:
            raise refuse("study.timeline", list(self.timeline), "null, or [from, to] in seconds")
        if self.labels and len(set(self.labels.values())) < len(self.labels):
            raise refuse("study.labels", self.labels, "labels that all differ")
        if self.arms and self.arm not in self.arms:
            raise refuse("study.arm", self.arm, " | ".join(self.arms))

    @property
    def tabled(self) -> tuple[str, ...]:
        """The measures of the table. Losses cannot be compared without the tokens behind them."""
        return self.measures if {*TOKENS} & {*self.measures} else (*self.measures, "tokens")

    @property
    def drawn(self) -> tuple[str, ...]:
        """The measures that are drawn."""
        return self.draw or self.measures[:1]
