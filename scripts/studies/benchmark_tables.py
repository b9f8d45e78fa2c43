"""Makes the manual's and the README's tables from the benchmark's stored runs."""

from __future__ import annotations

from pathlib import Path

import pandas as pd

from dd_lightning.lab.report.study import markdown

BEGIN, END = "<!-- results of benchmark -->", "<!-- end of benchmark -->"
CONDITIONS = GOOD, UNEQUAL, FAILING = "good_links", "unequal_links", "failing_machines"
RATE = "task.module.optimizer.lr"


def by_method(file: Path) -> dict[str, dict[str, pd.DataFrame]]:
    """Return each method's runs by condition, in the order of the loss on good links."""
    runs = pd.read_csv(file)
    losses = runs[runs.condition == GOOD].groupby("method").validation_loss.mean()
    return {
        method: {one: runs[(runs.method == method) & (runs.condition == one)] for one in CONDITIONS}
        for method in losses.sort_values().index
    }


def full_tables(file: Path) -> str:
    """Return a table for each condition, with all measures."""
    parts = []
    for condition in CONDITIONS:
        unit, scale = ("GB", 1e9) if condition == UNEQUAL else ("MB", 1e6)
        rows = []
        for method, its in by_method(file).items():
            runs, loss = its[condition], its[condition].validation_loss
            row = {"method": f"`{method}`", "inner rate": f"{runs[RATE].max():g}"}
            row["loss"] = f"{loss.mean():.3f} ± {loss.std():.3f}"
            row["worst seed"] = f"{loss.max():.3f}"
            row["time (s)"] = f"{runs.training_seconds.mean():,.0f}"
            row[f"sent ({unit})"] = f"{runs.bytes.mean() / scale:,.1f}"
            row["tokens (thousands)"] = f"{runs.tokens.mean() / 1e3:,.0f}"
            rows.append(row)
        parts.append(f"### {condition.replace('_', ' ').capitalize()}\n\n{markdown(rows)}")
    versions = ", ".join(pd.read_csv(file).version.unique())
    return "\n".join([*parts, f"These runs were made with version {versions}.\n"])


def short_table(file: Path) -> str:
    """Return one row for each method, with the worst seed's loss and time under each condition."""
    rows = []
    for method, its in by_method(file).items():
        row = {"method": f"`{method}`"}
        for condition, runs in its.items():
            cell = f"{runs.validation_loss.max():.2f} in {runs.training_seconds.max():,.0f} s"
            row[condition.replace("_", " ")] = cell
        rows.append(row | {"GB sent over unequal links": f"{its[UNEQUAL].bytes.max() / 1e9:,.0f}"})
    return markdown(rows)


def write_into(page: Path, tables: str) -> None:
    """Replace what stands between the benchmark's two marks on a page."""
    before, rest = page.read_text().split(BEGIN)
    page.write_text(f"{before}{BEGIN}\n{tables}{END}{rest.split(END)[1]}")
