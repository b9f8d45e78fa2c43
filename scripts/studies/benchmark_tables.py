"""Makes the manual's tables from the benchmark's stored runs."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from pathlib import Path

import pandas as pd
import tuning
from stored_runs import StoredRuns
from tuning import RATE

from dd_lightning.lab.report.study import Spread, markdown
from dd_lightning.lab.report.study_speed_up import seconds_for

HOME = Path(__file__).resolve().parents[2]
PAGE = HOME / "docs" / "benchmark.md"
METHODS = HOME / "conf" / "method"
RESULTS_PAGE = tuning.RESULTS.with_name("README.md")
ABLATIONS_PAGE = HOME / "scripts" / "studies" / "README.md"
GOOD = "good_links"
ONE_MACHINE = "one_machine"
OURS = "decoupled_muon"
NOT_RUN = "not run"
FEW_SEEDS = {1: " (one seed)", 2: " (two seeds)"}


def by_method(file: Path) -> dict[str, dict[str, pd.DataFrame]]:
    """Return each method's runs by condition."""
    runs = with_speed_up(pd.read_csv(file), one_machine_in(file))
    return {
        method: dict(list(runs[runs.method == method].groupby("condition", sort=False)))
        for method in tuning.METHODS
        if method in set(runs.method)
    }


def one_machine_in(file: Path) -> pd.DataFrame:
    """Return the benchmark's stored runs of one machine, of all lengths."""
    stored = pd.read_csv(file)
    return stored[stored.method.str.startswith(ONE_MACHINE)]


def with_speed_up(runs: pd.DataFrame, one_machine: pd.DataFrame) -> pd.DataFrame:
    """Add each run's `speed_up` over one machine of its seed, or a bound `above` or `below`."""
    rows = []
    for run in runs.to_dict("records"):
        loss = run["validation_loss"]
        seconds = run["training_seconds"]
        alone = one_machine[one_machine.seed == run["seed"]]
        times = alone.training_seconds
        losses = alone.validation_loss
        run["speed_up"] = (seconds_for(loss, zip(times, losses, strict=True)) or math.nan) / seconds
        run["above"] = times.max() / seconds if loss < losses.min() else math.nan
        run["below"] = times.min() / seconds if loss > losses.max() else math.nan
        rows.append(run)
    return pd.DataFrame(rows)


def speed_up_cell(runs: pd.DataFrame) -> str:
    """Return the mean with the worst and best seed, or what is known of each seed."""
    known = runs.speed_up
    few = FEW_SEEDS.get(len(runs), "")
    if len(runs) > 1 and known.notna().all():
        form = ".1f" if known.min() >= 0.1 else ".2f"
        return f"{known.mean():{form}} ({known.min():{form}} to {known.max():{form}}){few}"
    each = [
        f"{word}{value:.1f}"
        for word, values in (("below ", runs.below), ("", known), ("above ", runs.above))
        for value in sorted(values.dropna())
    ]
    return ", ".join(dict.fromkeys(each)) + few if each else NOT_RUN


def loss_cell(runs: pd.DataFrame) -> str:
    """Return the mean loss and its standard deviation."""
    return spread_cell(runs.validation_loss)


def spread_cell(values: pd.Series) -> str:
    """Return the mean of the seeds' values and their standard deviation."""
    if (spread := Spread.of(values)) is None:
        return NOT_RUN
    return f"{spread.mean:.3f}" + (f" ± {spread.std:.3f}" if spread.std else "")


def seeds_cell(values: pd.Series) -> str:
    """Return `spread_cell`, and the number of seeds if they are fewer than three."""
    return spread_cell(values) + FEW_SEEDS.get(len(values), "")


def verdict(losses: pd.Series, others: pd.Series) -> str:
    """Return whether the first losses are lower or higher than the others, or tie with them."""
    own = Spread.of(losses)
    other = Spread.of(others)
    if own is None or other is None:
        return NOT_RUN
    if own.std is None or other.std is None:
        return "tie"
    if abs(own.mean - other.mean) <= 2 * max(own.std, other.std):
        return "tie"
    return "lower" if own.mean < other.mean else "higher"


def loss_table(file: Path) -> str:
    """Return each method's speed-up on good links, and its loss under each condition."""
    stored = by_method(file)
    rows = []
    trials = StoredRuns(tuning.RESULTS, trains=False)
    for method, its in stored.items():
        good = its[GOOD]
        count = len(tuning.trials_of(method, trials))
        row = {"method": f"`{method}`", "trials": str(count), "rate": f"{good[RATE].max():g}"}
        row["speed-up"] = "" if method.startswith(ONE_MACHINE) else speed_up_cell(good)
        for condition, ours in stored[OURS].items():
            cell = loss_cell(its[condition]) if condition in its else ""
            if cell and method != OURS:
                cell += f", {verdict(its[condition].validation_loss, ours.validation_loss)}"
            row[condition.replace("_", " ")] = cell
        rows.append(row)
    return markdown(rows)


def cost_table(file: Path) -> str:
    """Return each method's mean time and traffic under each condition."""
    stored = by_method(file)
    rows = []
    for method, its in stored.items():
        if not method.startswith(ONE_MACHINE):
            cells = {
                condition.replace("_", " "): _cost_cell(its.get(condition))
                for condition in stored[OURS]
            }
            rows.append({"method": f"`{method}`", **cells})
    return markdown(rows)


def _cost_cell(runs: pd.DataFrame | None) -> str:
    if runs is None:
        return NOT_RUN
    unit, scale = ("GB", 1e9) if runs.bytes.mean() >= 1e10 else ("MB", 1e6)
    return f"{runs.training_seconds.mean():,.0f} s, {runs.bytes.mean() / scale:,.0f} {unit}"


def publish(tables: Mapping[tuple[Path, str], str]) -> None:
    """Write each table at its mark on its page, unless one of them lacks a run."""
    if lacking := sorted({mark for (_, mark), text in tables.items() if NOT_RUN in text}):
        raise SystemExit(
            f"Nothing is published, because these tables lack runs: {', '.join(lacking)}. "
            "Check --folder, or make the runs without --show."
        )
    for (page, mark), text in tables.items():
        write_into(page, text, mark)


def write_into(page: Path, tables: str, name: str = "benchmark") -> None:
    """Replace what stands between the two marks of that name on a page."""
    begin = f"<!-- results of {name} -->"
    end = f"<!-- end of {name} -->"
    if begin not in page.read_text():
        print(f"{page} has no mark {begin}, so that table is not written.", file=sys.stderr)
        return
    before, rest = page.read_text().split(begin)
    page.write_text(f"{before}{begin}\n{tables}{end}{rest.split(end)[1]}")
