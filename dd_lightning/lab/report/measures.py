"""What runs are compared by: measures, each one number of a run, and the plan of a study.

To add a measure, write it into `MEASURES`.
"""

from __future__ import annotations

import csv
import itertools
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec import structs

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.study import LOSS, StudyPlan
from dd_lightning.records.quality import direction_of, metric_label
from dd_lightning.records.running_summary import read_results
from dd_lightning.records.series import Series
from dd_lightning.records.summary import read_summary, total_of
from dd_lightning.records.tape import finite
from dd_lightning.settings.reading import did_you_mean, read_struct

SPEED_UP = "speed_up"  # needs the other runs of a study, so `read_study` fills it in
TIME_TO_LOSS = "seconds_to_loss"
OF_MERGES = "merge."  # begins the measure of a number that the merge rule logs
LOGGED = ("metrics.", OF_MERGES)
TIMES = ("seconds", "training_seconds", TIME_TO_LOSS, "seconds_to_tokens")
COSTS = ("seconds", "bytes", "faults")  # of a run, against which its loss is drawn
TARGETS = {"seconds_to_loss": "target_loss", "seconds_to_tokens": "target_tokens"}

# --- The measures that the plan of a study names --------------------------------------------------


def read_plan(study: Mapping[str, Any] | None) -> StudyPlan:
    """Read the settings `study.*`. Raises SettingError for a wrong one, or an unknown measure."""
    plan = read_struct(StudyPlan, study, "study.")
    for setting in ("measures", "draw", "maximize", "minimize"):
        for name in getattr(plan, setting):
            if name != TIME_TO_LOSS:  # A study can choose that target, but a single run cannot.
                check_measure(plan, name, f"study.{setting} has")
    return plan


def check_measure(plan: StudyPlan, name: str, who: str, left_out: Sequence[str] = ()) -> None:
    """Raise SettingError for no measure, one of `left_out`, and one whose target is not given.

    Args:
        who: how the message begins, as "study.draw has".
    """
    allowed = [measure for measure in MEASURES if measure not in left_out]
    if name not in allowed and not name.startswith(LOGGED):
        raise SettingError(
            f"{who} {name!r}; allowed: {', '.join(allowed)}, metrics.NAME, merge.NAME."
            f"{did_you_mean(name, allowed)}"
        )
    target = TARGETS.get(name)
    if target is not None and getattr(plan, target) is None:
        raise SettingError(
            f"study.{target} is null, but {who} {name}; give the value whose time is asked for."
        )


# --- A run, and what is read of it ----------------------------------------------------------------


@dataclass(slots=True)
class StudyRun:
    """One run with all that its measures are made of."""

    summary: Mapping[str, Any]
    series: Series = field(default_factory=Series)
    plan: StudyPlan = field(default_factory=StudyPlan)  # of its study
    equal_tokens: float | None = None  # that every run of the study has merged
    folder: Path = Path()
    config: Mapping[str, Any] = field(default_factory=dict)
    given: Mapping[str, Any] = field(default_factory=dict)  # settings of this job of a sweep
    measured: Mapping[str, float] | None = None  # of a stored run, which has no tape

    @classmethod
    def read(cls, folder: Path, config: Mapping[str, Any], **given: Any) -> StudyRun:
        """The run in a folder that has a summary."""
        series = read_results(folder).series.without_stops()
        plan = read_plan(config.get("study"))
        return cls(read_summary(folder), series, plan, folder=folder, config=config, **given)


def loss_at_equal_tokens(run: StudyRun) -> float | None:
    """None if the run did not come so far."""
    known = [(one.tokens, one.loss) for one in run.series.evaluated if one.tokens is not None]
    return _interpolate(known, run.equal_tokens)


def seconds_to_loss(run: StudyRun) -> float | None:
    """When the validation loss first fell to the target."""
    target = run.plan.target_loss
    if target is None:
        return None
    for before, after in itertools.pairwise(run.series.evaluated):
        if before.loss <= target:
            return before.at_s
        if after.loss <= target:
            share = (before.loss - target) / (before.loss - after.loss)
            return before.at_s + share * (after.at_s - before.at_s)
    return None


def _seconds_to_tokens(run: StudyRun) -> float | None:
    """When the target number of tokens was merged."""
    known = [(one.tokens, one.at_s) for one in run.series.evaluated if one.tokens is not None]
    return _interpolate(known, run.plan.target_tokens)


def _interpolate(points: list[tuple[float, float]], at: float | None) -> float | None:
    """y at `at`, on straight lines between points (x, y); None outside of them."""
    for (x0, y0), (x1, y1) in itertools.pairwise(points):
        if at is not None and x0 <= at <= x1:
            return y1 if x1 == x0 else y0 + (y1 - y0) * (at - x0) / (x1 - x0)
    return None


def _worst_group(run: StudyRun) -> float | None:
    """The highest loss of a group of the validation data (with task.data.group_losses=true)."""
    metrics = run.summary["metrics"].items()
    losses = [finite(value) for name, value in metrics if name.startswith("validation_loss_")]
    return max((loss for loss in losses if loss is not None), default=None)


def learner_accuracy(run: StudyRun) -> float | None:
    """Mean of the last values in the learners' `metrics.csv`; None unless all have one.

    Only learners that validate their own weights have it (trainer.limit_val_batches above 0).
    """
    found = [_last_logged(folder, "accuracy") for folder in (run.folder / "learners").glob("*")]
    return None if not found or None in found else statistics.fmean(found)  # type: ignore[arg-type]


def _last_logged(learner_dir: Path, metric: str) -> float | None:
    """Lightning's CSVLogger makes a new `version_N` each time the learner is started."""
    files = learner_dir.glob("csv/version_*/metrics.csv")
    for file in sorted(files, key=lambda file: -int(file.parent.name.removeprefix("version_"))):
        with open(file, newline="") as lines:
            values = [float(row[metric]) for row in csv.DictReader(lines) if row.get(metric)]
        if known := [value for value in values if math.isfinite(value)]:
            return known[-1]
    return None


def _accuracy_lost(run: StudyRun) -> float | None:
    """By how much the merged parameters are worse than the learners' own."""
    own, merged = learner_accuracy(run), finite(run.summary["metrics"].get("accuracy"))
    return None if own is None or merged is None else own - merged


def _largest_fragment(run: StudyRun) -> float | None:
    elements = run.series.elements
    return max(elements) / statistics.fmean(elements) if sum(elements) else None


def _link_needed(run: StudyRun) -> float | None:
    """Mbit/s by which the largest fragment (float32) is sent before the next round opens."""
    gaps = [gap_s for _, gap_s in run.series.merges.round_gaps]
    gap_s = statistics.median(gaps) if gaps else 0.0
    return 32 * max(run.series.elements, default=0) / gap_s / 1e6 if gap_s > 0 else None


def _least_weight_share(run: StudyRun) -> float | None:
    """Share of the learner that counted least, over all merges; 1 / learners if all are equal."""
    shares = run.series.merges.shares
    merges = sum(shares.values())
    return (
        min(shares.get(one, 0.0) for one in run.summary["per_learner"]) / merges if merges else None
    )


def _agreement(run: StudyRun) -> float | None:
    return run.series.merges.mean_agreement


def _seconds(run: StudyRun) -> float:
    return run.series.running_s(run.summary["seconds"])


def _training_seconds(run: StudyRun) -> float | None:
    """From the first step to the run's end: without the start-up, but with the last merges."""
    began_s = run.series.timeline.first_step_s
    return None if began_s is None else _seconds(run) - began_s


def _parameters(run: StudyRun) -> float | None:
    return float(sum(run.series.elements)) or None


def _flops(run: StudyRun) -> float | None:
    """The estimate of scaling laws: 6 for each trained parameter and processed token."""
    return 6 * (_parameters(run) or 0) * total_of(run.summary, "tokens") or None


def _faults(run: StudyRun) -> float:
    return float(len(run.series.faults.happened()))


# --- Measures -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Measure:
    """One number of a run: how it is found, and how it is shown.

    Args:
        label: with its unit, for axes and tables.
        source: a function, or where it is in the summary: "loss.validation"; "per_learner.KEY" is
            the sum over learners, "bytes" that of both ways.
        scale: the shown value is value x scale.
        least_digits: a small value gets further decimals, until it has so many significant digits.
    """

    label: str
    source: str | Callable[[StudyRun], float | None]
    scale: float = 1.0
    form: str = ".4g"
    least_digits: int = 0

    def form_for(self, value: float) -> str:
        """Return `form`, unless the value would keep too few digits in it."""
        shown = abs(value * self.scale)
        if self.form == ".4f" and 0 < shown < 0.01:  # a loss or a metric
            return ".2e"
        if self.least_digits and 0 < shown < math.inf:
            decimals = self.least_digits - 1 - math.floor(math.log10(shown))
            return f".{max(decimals, int(self.form[1:-1]))}f"
        return self.form

    def of(self, run: StudyRun) -> float | None:
        """None: it was not measured."""
        if not isinstance(self.source, str):
            return self.source(run)
        part, _, name = self.source.partition(".")
        found = run.summary[part]
        if part == "per_learner":
            return float(total_of(run.summary, name))
        if self.source == "bytes":
            return float(sum(found.values()))
        return finite(found.get(name) if name else found)


PERCENT, THOUSANDS, MIB = 100.0, 1e-3, 1 / 2**20
MEASURES: dict[str, Measure] = {
    "validation_loss": Measure("validation loss", "loss.validation", form=".4f"),
    SPEED_UP: Measure("speed-up over one machine", lambda run: None, form=".2f"),
    "initial_loss": Measure("at the start", "loss.initial", form=".4f"),
    "bits_per_byte": Measure("bits per byte", "metrics.bits_per_byte", form=".4f"),
    "worst_group_loss": Measure("validation loss of the worst group", _worst_group, form=".4f"),
    "accuracy": Measure("accuracy (%)", "metrics.accuracy", PERCENT, ".1f"),
    "learner_accuracy": Measure("mean accuracy of learners (%)", learner_accuracy, PERCENT, ".1f"),
    "accuracy_lost": Measure("lost by merging (points)", _accuracy_lost, PERCENT, ".2f"),
    "recall_at_1": Measure("recall@1 (%)", "metrics.recall_at_1", PERCENT, ".1f"),
    "expert_share_min": Measure(
        "tokens of the least used expert (%)", "metrics.expert_share_min", PERCENT, ".1f"
    ),
    "train_last": Measure("last training loss", "loss.train_last", form=".4f"),
    "loss_at_equal_tokens": Measure(
        "validation loss at equal tokens", loss_at_equal_tokens, form=".4f"
    ),
    "goodput": Measure("goodput (%)", "goodput", PERCENT, ".1f"),
    "uptime": Measure("uptime (%)", "uptime", PERCENT, ".1f"),
    "tokens_merged_share": Measure("tokens merged (%)", "tokens_merged_share", PERCENT, ".1f"),
    "seconds": Measure("time of the run (s)", _seconds, form=".1f", least_digits=2),
    "training_seconds": Measure("training time (s)", _training_seconds, 1.0, ".1f", 2),
    "seconds_to_loss": Measure("time to the loss (s)", seconds_to_loss, 1.0, ".1f", 2),
    "seconds_to_tokens": Measure("time to the tokens (s)", _seconds_to_tokens, 1.0, ".1f", 2),
    "rounds": Measure("merges", "rounds", form=".0f"),
    "effective_h": Measure("effective H (steps)", "effective_h", form=".1f"),
    "bits": Measure("bits per uploaded weight", lambda run: run.series.upload_bits, form=".1f"),
    "contributors": Measure("contributors", "contributors.mean", form=".2f"),
    "least_weight_share": Measure("least share of weight (%)", _least_weight_share, PERCENT, ".1f"),
    "agreement": Measure("agreement of contributions", _agreement, form=".3f"),
    "steps": Measure("steps of all learners", "per_learner.steps", form=".0f"),
    "tokens": Measure("tokens processed (thousands)", "per_learner.tokens", THOUSANDS, ".0f", 3),
    "parameters": Measure("trained parameters", _parameters),
    "flops": Measure("FLOPs (6 N D)", _flops),
    "tokens_merged": Measure(
        "tokens merged (thousands)", "per_learner.tokens_merged", THOUSANDS, ".0f", 3
    ),
    "tokens_lost": Measure(
        "tokens lost (thousands)", "per_learner.tokens_lost", THOUSANDS, ".0f", 3
    ),
    "bytes": Measure("sent both ways (MiB)", "bytes", MIB, ".1f", 3),
    "bytes_up": Measure("sent by learners (MiB)", "bytes.up", MIB, ".1f", 3),
    "faults": Measure("faults", _faults, form=".1f"),
    "bytes_down": Measure("sent to learners (MiB)", "bytes.down", MIB, ".1f", 3),
    "largest_fragment": Measure("largest fragment / mean", _largest_fragment, form=".2f"),
    "link_needed": Measure("link needed for float32 (Mbit/s)", _link_needed, form=".2f"),
}
# Of all other `MEASURES` less is better.
MAXIMIZED = (
    *(SPEED_UP, "goodput", "uptime", "tokens_merged", "tokens_merged_share"),
    *("accuracy", "learner_accuracy", "recall_at_1", "expert_share_min", "least_weight_share"),
)
NEITHER = ("rounds", "contributors", "agreement", "steps", "tokens", "parameters")


def measure_of(name: str) -> Measure:
    """One of `MEASURES`, a task's `metrics.NAME`, or the mean of a merge rule's `merge.NAME`."""
    if name.startswith(OF_MERGES):
        logged = name.removeprefix(OF_MERGES)
        return Measure(metric_label(logged), lambda run: run.series.merges.merge_means.get(logged))
    if name.startswith("metrics."):
        return Measure(metric_label(name.removeprefix("metrics.")), name, form=".4f")
    return MEASURES[name]


def with_task_directions(plan: StudyPlan, task: Mapping[str, Any]) -> StudyPlan:
    """Add the metrics of `task.maximize` and `task.minimize`, unless the plan names them itself."""
    stated = {}
    for way in ("maximize", "minimize"):
        names = [] if task.get(way) is None else task[way]
        if not isinstance(names, list | tuple) or not all(isinstance(one, str) for one in names):
            raise SettingError(f"task.{way} is {names!r}; allowed: a list of names, as [val_acc].")
        stated[way] = {f"metrics.{name.removeprefix('metrics.')}" for name in names}
    if both := stated["maximize"] & stated["minimize"]:
        raise SettingError(f"task.maximize and task.minimize both have {min(both)}; allowed: one.")
    named = {*plan.maximize, *plan.minimize}
    lists = {way: (*getattr(plan, way), *sorted(new - named)) for way, new in stated.items()}
    return structs.replace(plan, **lists)


def more_is_better(name: str, plan: StudyPlan) -> bool | None:
    """Whether the best setting has the highest value of this measure; None if nobody has said."""
    if name in (*plan.maximize, *plan.minimize):
        return name in plan.maximize
    if name.startswith("metrics."):
        return direction_of(name.removeprefix("metrics."))
    return None if name in NEITHER or name.startswith(OF_MERGES) else name in MAXIMIZED


# --- The objective of a sweep: what a finished run returns to its sweeper -------------------------


def as_list(given: Any) -> list[Any]:
    """Return the objectives, or their directions, of which a sweep has one or several."""
    return [given] if isinstance(given, str | None) else list(given)


def check_objective(given: str | Sequence[str], plan: StudyPlan) -> None:
    """Raise ValueError unless `given` is a measure of a single run, or a list of some."""
    if not given:
        raise SettingError(f"objective is {given!r}; allowed: a measure, or a list of some.")
    for name in as_list(given):
        check_measure(plan, name, "objective is", left_out=("loss_at_equal_tokens", SPEED_UP))


def check_study(values: Mapping[str, Any]) -> None:
    """Raise SettingError if a run's study, task or objective names a measure that there is not."""
    plan = with_task_directions(read_plan(values.get("study")), values["task"])
    check_objective(values["objective"], plan)


def objective_of(folder: Path, values: Mapping[str, Any]) -> Any:
    """The objective of the finished run with this configuration: a number, or a list of several.

    It is None where nothing was measured.
    """
    given, run = values.get("objective", LOSS), StudyRun.read(folder, values)
    found = [measure_of(name).of(run) for name in as_list(given)]
    return found[0] if isinstance(given, str) else found
