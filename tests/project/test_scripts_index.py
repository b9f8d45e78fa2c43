"""The scripts that users are promised."""

import re

import pytest

from tests.pages import ROOT

SCRIPTS = ROOT / "scripts"


@pytest.mark.unit
def test_the_index_names_each_script_and_no_other():
    named = set(re.findall(r"`(\w+\.py)`", (SCRIPTS / "README.md").read_text()))
    assert named == {file.name for file in SCRIPTS.rglob("*.py") if file.exists()}


@pytest.mark.integration
@pytest.mark.virtual
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # those of a run that is too short
def test_the_study_of_speeds_has_valid_settings_and_measures_a_run():
    import study_speeds as study

    from dd_lightning.experiment.settings.composing import compose_values
    from dd_lightning.experiment.settings.tree import check_settings

    short = f"{study.TASKS['digits, AdamW'][1]} trainer.max_steps=24 learners=2"
    row = study.measure(f"{study.COMMON} {short}")
    assert 0.5 < row["share"] <= 1

    def runs(settings):
        check_settings(compose_values(f"{study.COMMON} {settings}".split()))
        return [row]

    assert len(study.stragglers(runs)) == 2 + 9 and len(study.borrowed(runs)) == 2 + 5


@pytest.mark.integration
@pytest.mark.patient
def test_the_benchmark_of_records_can_time_each_of_its_actions(tmp_path):
    import bench_records as bench

    fleet = bench.FleetRows(2, bench.FRAGMENTS, bench.REPLACE_EVERY, bench.REMEMBERED)
    bench.append(tmp_path, [*fleet.start(), *fleet.rounds(bench.FRAGMENTS)])
    assert all(bench.cost(action, tmp_path)[0] > 0 for action in bench.ACTIONS)
