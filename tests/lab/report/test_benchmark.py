"""`experiment=benchmark`: its grid, its tuning, its studies, and that a run repeats exactly."""

from __future__ import annotations

import csv
import math
import os
import shutil
import statistics
import subprocess
import sys
from pkgutil import resolve_name

import pytest
import study_speed_up as speed_up
from benchmark_tables import ABLATIONS_PAGE, by_method, cost_table, loss_table, verdict
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf
from run_benchmark import store, write_tuned
from stored_runs import command_of
from study_heuristics import HEURISTICS, PatchedRuns
from study_heuristics import table as heuristics_table
from tuning import LOW_DECAY, METHODS, OUTER_MOMENTUM, OUTER_RATE, RATE, search

from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.lab.report.stored_rows import benchmark_file
from dd_lightning.protocol.defaults.automatic import decide
from dd_lightning.settings.nested import flatten
from dd_lightning.settings.yaml_files import read_yaml
from tests.pages import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
MEASURES = ("validation_loss", "training_seconds", "bytes", "tokens")
ROW = {"method": "decoupled", "condition": "thin_links", "seed": "1"}


def composed(*settings):
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        config = compose("config", ["experiment=benchmark", *settings])
    return flatten(check_settings(OmegaConf.to_container(config, resolve=True)).values)


def test_every_method_has_a_search_and_those_of_four_machines_are_swept():
    swept = read_yaml(ROOT / "conf/experiment/benchmark.yaml")["hydra"]["sweeper"]["params"]
    assert {*METHODS} == {one.stem for one in ROOT.glob("conf/method/*.yaml")}
    assert {*swept["method"].split(",")} == {one for one in METHODS if "one_machine" not in one}
    assert {*swept["condition"].split(",")} == {*by_method(benchmark_file())["decoupled_muon"]}


@pytest.mark.parametrize(
    "name", [one for one in METHODS if METHODS[one].fixed not in ({}, LOW_DECAY)]
)
def test_published_methods_are_tuned_at_our_interval(name):
    given = command_of({**METHODS[name].fixed, **METHODS[name].start})
    values = composed(f"method={name}", *given.split())
    ours = decide({"outer": {}}, ["sync_every"], values["trainer.max_steps"], 4)
    assert values["algorithm.sync_every"] == ours["sync_every"]


@pytest.mark.parametrize(
    ("condition", "changed"),
    [
        ("slow_machine", "simulate.speeds"),
        ("kills", "chaos.faults"),
        ("thin_links", "network.name"),
    ],
)
def test_a_condition_changes_one_thing(condition, changed):
    good = {"simulate.speeds": None, "chaos.faults": [], "network.name": "lan"}
    values = composed(f"condition={condition}")
    assert [name for name in good if values[name] != good[name]] == [changed]


def test_the_search_finds_the_best_point_and_more_trials_continue_it():
    best = {RATE: 0.002, OUTER_RATE: 1.0, OUTER_MOMENTUM: 0.6}

    def loss_at(point):
        return math.inf if point[RATE] > 0.01 else sum(abs(point[k] / best[k] - 1) for k in best)

    few, many = (search(loss_at, METHODS["diloco"].start, trials) for trials in (4, 100))
    assert len(few) == 4 and all(len({point[name] for _, point in few}) == 2 for name in best)
    assert many[0] == (0, best) and len(many) < 20 and all(one in many for one in few)


def test_the_best_trial_goes_into_the_methods_file(tmp_path):
    file = shutil.copyfile(ROOT / "conf/method/muloco.yaml", tmp_path / "muloco.yaml")
    for rate in (0.45, 1.0):
        write_tuned(file, [(3.0, {OUTER_RATE: rate}), (4.0, {OUTER_RATE: 0.2})])
    assert read_yaml(file)["algorithm"]["outer"]["lr"] == 1 and "int4" in file.read_text()
    assert file.read_text().startswith("# @package") and file.read_text().count("2 trials") == 1


def test_nothing_is_stored_while_a_run_has_not_ended(tmp_path):
    (tmp_path / "0").mkdir()
    (tmp_path / "0/tape.jsonl").touch()
    with pytest.raises(SystemExit, match="0 has not ended"):
        store(tmp_path, {})


def test_a_lead_within_the_noise_is_a_tie():
    others = [[3.1, 3.2, 3.3], [3.5, 3.6, 3.7], [2.0, 2.1, 2.2], [9.0]]
    assert [verdict([3.0, 3.1, 3.2], one) for one in others] == ["tie", "lower", "higher", "tie"]


def test_each_stored_method_has_three_seeds_at_its_tuned_rate():
    stored = by_method(benchmark_file())
    assert {*stored} == {*METHODS}
    for file in ROOT.glob("conf/method/*.yaml"):
        rate = read_yaml(file)["task"]["module"]["optimizer"]["lr"]
        for runs in stored[file.stem].values():
            assert sorted(runs.seed) == [1, 2, 3] and set(runs[RATE]) == {rate}


def test_the_pages_show_the_stored_runs():
    runs = speed_up.measure(speed_up.RESULTS.parent, speed_up.MACHINES, [1, 2, 3], trains=False)
    for table in (loss_table(benchmark_file()), cost_table(benchmark_file())):
        assert table in (ROOT / "docs/benchmark.md").read_text()
    assert speed_up.table(runs) in ABLATIONS_PAGE.read_text()


def test_a_heuristic_is_patched_out_for_its_own_runs_only(tmp_path, monkeypatch):
    def summary_of(command):
        assert "without" not in command
        given = [item for one in HEURISTICS.values() for item in one.patches.items()]
        patched = sum(resolve_name(f"dd_lightning.{name}") is value for name, value in given)
        return {"loss": {"validation": 3 + patched}, "seconds": 1}

    monkeypatch.setattr("stored_runs.summary_of", summary_of)
    names = [name for name, removal in HEURISTICS.items() if removal.patches]
    table = heuristics_table(PatchedRuns(tmp_path / "runs.jsonl"), names, [1, 2])
    assert table.count("| 3.000 | 4.000 | +1.000 (0.000) | 2 of 2 |") == len(names)


def measures_in(file, **other):
    rows = csv.DictReader(file.read_text().splitlines())
    (row,) = [one for one in rows if (ROW | other).items() <= one.items()]
    return [float(row[name]) for name in MEASURES]


def measure(folder):
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "experiment=benchmark"]
    command += [*map("=".join, ROW.items()), "hydra/launcher=basic", f"hydra.sweep.dir={folder}"]
    environment = {"DD_DATA": str(ROOT / "data"), **os.environ}
    subprocess.run(command, env=environment, check=True)
    return measures_in(folder / "study_runs.csv")


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_run_repeats_exactly_and_is_no_worse_than_its_stored_row(tmp_path):
    """The stored row may be from a CPU that rounds differently, which acts like another seed."""
    loss, *costs = measure(tmp_path / "first")
    assert measure(tmp_path / "second") == [loss, *costs]
    stored_loss, *stored_costs = measures_in(benchmark_file())
    spread = statistics.stdev(measures_in(benchmark_file(), seed=seed)[0] for seed in "123")
    assert costs == pytest.approx(stored_costs, rel=0.01)
    assert loss < stored_loss + 2 * spread
