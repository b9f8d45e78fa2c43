"""The tables of the results show their stored runs, and none is missing."""

import pandas as pd
import pytest
import study_continents as continents
import study_intervals as intervals
import study_long_runs as long_runs
import study_nanogpt as nanogpt
import study_tasks as tasks
import study_unequal_sites as unequal
from benchmark_tables import (
    ABLATIONS_PAGE,
    NOT_RUN,
    RESULTS_PAGE,
    one_machine_in,
    publish,
    with_speed_up,
)
from stored_runs import StoredRuns, VersionedRuns, command_of

from dd_lightning.lab.report.stored_rows import benchmark_file
from dd_lightning.lab.simulate.estimate_plan import NANOGPT_SPEED_UP, TWO_BITS_COST, worth_of
from dd_lightning.version import __version__

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


def test_the_pages_of_the_three_continents():
    tables = continents.published(StoredRuns(continents.RESULTS, trains=False))
    for (page, _), table in tables.items():
        assert table in page.read_text() and NOT_RUN not in table


def test_the_page_of_the_intervals():
    tables = intervals.published(StoredRuns(intervals.RESULTS, trains=False))
    for (page, _), table in tables.items():
        assert table in page.read_text() and NOT_RUN not in table


def test_the_page_of_the_unequal_sites():
    table = unequal.table(StoredRuns(unequal.RESULTS, trains=False))
    assert table in ABLATIONS_PAGE.read_text() and NOT_RUN not in table


def test_the_headline_and_the_plan_have_the_stored_runs_of_nanogpt():
    tables = nanogpt.published(StoredRuns(nanogpt.RESULTS, trains=False))
    for (page, _), table in tables.items():
        assert table in page.read_text() and NOT_RUN not in table
    muon = tables[RESULTS_PAGE, "nanogpt"].splitlines()[2]
    assert muon.startswith("| Muon") and muon.endswith(f" {NANOGPT_SPEED_UP} |")
    two_bits = tables[RESULTS_PAGE, "variants"].splitlines()[3]
    assert "int2" in two_bits and two_bits.endswith(f"| {TWO_BITS_COST} |")


def test_a_speed_up_is_read_from_the_runs_of_one_machine():
    alone = pd.Series({1: 3.0, 2: 2.0, 4: 1.0})
    assert nanogpt.speed_up_cell(pd.Series([1.5, 2.0]), alone) == "2.0 to 2.8"
    assert nanogpt.speed_up_cell(pd.Series([0.5, 0.9]), alone) == "above 4"
    assert nanogpt.speed_up_cell(pd.Series([2.0]), alone, time=1.25) == "1.6"  # 2 / 1.25


def test_only_runs_of_another_release_are_renewed_and_only_once(tmp_path, monkeypatch):
    file = tmp_path / "runs.jsonl"
    file.write_text('{"loss": 2.0, "version": "0.1.0", "launch": "seed=1"}\n')
    made = iter([{"loss": 1.0, "version": __version__}])
    monkeypatch.setattr(VersionedRuns, "measure", lambda *_: next(made))
    for renews, loss in ((False, 2.0), (True, 1.0), (True, 1.0), (False, 1.0)):
        runs = VersionedRuns(file)
        runs.renews = renews
        assert runs.loss({"seed": 1}) == loss


def test_a_folder_without_runs_erases_no_published_table(tmp_path):
    page, text = tmp_path / "page.md", "<!-- results of changes -->\n2.8<!-- end of changes -->"
    page.write_text(text)
    with pytest.raises(SystemExit, match="lack runs: changes"):
        publish({(page, "changes"): long_runs.published(tmp_path)[ABLATIONS_PAGE, "changes"]})
    assert page.read_text() == text


def test_a_gap_compares_the_runs_of_one_seed_and_names_the_worst():
    others = pd.Series({1: 2.0, 2: 4.0, 3: 1.0})
    assert long_runs.gap_cell(pd.Series({2: 4.04, 1: 2.06}), others) == "+2.0 % (at worst +3.0 %)"
    assert long_runs.gap_cell(pd.Series({2: 3.96}), others) == "-1.0 % (one seed)"
    assert long_runs.gap_cell(pd.Series({4: 1.0}), others) == NOT_RUN


def test_a_plan_foresees_what_the_small_sites_added():
    losses = unequal.losses_of(StoredRuns(unequal.RESULTS, trains=False), "default")
    runs = pd.DataFrame({"seed": losses.index, "validation_loss": losses, "training_seconds": 480})
    measured = with_speed_up(runs, one_machine_in(benchmark_file())).speed_up
    assert len(measured) == 3 and measured.between(*worth_of([1, 0.25, 0.25, 0.25, 0.25])).all()


def test_three_learners_rejoin_in_the_arm_with_kills(tmp_path):
    tiny = {"task.module.gpt.width": 8, "task.data.max_bytes": 400_000}
    tiny |= {"task.data.validation_samples": 16, "task.data.cache_dir": tmp_path}
    run = tasks.Task(tiny, batch_size=1, rate=0.01, steps=48).run(tasks.KILLS, 0.01, seed=1)
    assert tasks.MetricRuns(tmp_path / "runs.jsonl").measure(command_of(run))["joins"] == 4 + 3
