"""A study has a row for each setting under each condition, and Aim opens on the same comparison."""

import csv
import itertools
import json

import pytest
from omegaconf import DictConfig

from dd_lightning.errors import SettingError
from dd_lightning.lab.report.aim_view import shown_of
from dd_lightning.lab.report.measures import check_study
from dd_lightning.lab.report.stored_rows import read_rows
from dd_lightning.lab.report.study import groups_csv, runs_csv
from dd_lightning.lab.report.study_report import draw_pareto, render_study
from dd_lightning.lab.report.style import house_style
from dd_lightning.launch.sweep.whole import SaysHowToGoOn
from dd_lightning.records.series import Series
from tests.lab.report.test_fair_studies import add_run, read
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit
LOSSES = {  # of seeds 1 to 3, which differ more than the settings do
    ("lan", 8): (2.11, 2.62, 3.10),
    ("lan", 16): (2.00, 2.50, 3.00),
    ("lan", 32): (2.30, 2.81, 3.29),
    ("home", 8): (3.00, 3.52, 3.99),
    ("home", 16): (3.02, 3.50, 4.00),
    ("home", 32): (3.40, 3.91, 4.39),
}


@pytest.fixture
def sweep(tmp_path):
    for number, ((network, every), seed) in enumerate(itertools.product(LOSSES, (1, 2, 3))):
        config = {"network": {"name": network}, "algorithm": {"sync_every": every}}
        loss, given = LOSSES[network, every][seed - 1], f"algorithm.sync_every={every}"
        add_run(tmp_path, f"{given} network={network}", seed, loss, **config)
        file = tmp_path / str(number) / "summary.json"
        found = {"effective_h": every if network == "lan" else 60 + every / 8}
        found |= {"metrics": {"accuracy": every / 100}, "seconds": 100 + every / 100}
        file.write_text(json.dumps(json.loads(file.read_text()) | found))
    return tmp_path


def test_the_table_has_what_happened_and_the_tasks_metric(sweep):
    rows = read(sweep)[1]
    assert (rows[3]["effective H (steps)"], rows[3]["accuracy"]) == ("61.0", "0.0800")


def test_a_wide_table_is_cut_and_no_label_covers_another(sweep):
    study = read(sweep)[0]
    assert render_study(study, sweep, []).count("<th>network</th>") == 2
    with house_style():
        figure = draw_pareto(study)
        figure.draw_without_rendering()
        texts = [*figure.legends[0].get_texts(), *(t for axes in figure.axes for t in axes.texts)]
    assert {"lan", "home", "sync_every=32"} <= {one.get_text() for one in texts}
    boxes = [one.get_window_extent() for one in texts]
    assert not any(one.overlaps(other) for one, other in itertools.combinations(boxes, 2))


@pytest.mark.parametrize(("codec", "mean"), [("auto", 2.0), ("int8", 3.0), ("topk", None)])
def test_the_bits_are_those_of_the_contributions(codec, mean):
    series = Series()
    series.config = {"algorithm": {"codec": codec}}
    for bits in (0, 2, 1, 1):
        series.on_contribution({"bits": bits, "verdict": "late"})
    assert series.upload_bits == mean


def logged_to_aim(sweep):
    for folder in sweep.iterdir():
        (folder / "loggers").mkdir()
        (folder / "loggers" / "aim.json").write_text(json.dumps({"key": f"run-{folder.name}"}))
    return shown_of(sweep)


def test_aim_has_a_chart_for_each_network_and_a_colour_for_each_setting(sweep):
    with pytest.raises(SettingError, match="was logged to Aim"):
        shown_of(sweep)
    shown = logged_to_aim(sweep)
    assert (shown.conditions, shown.settings) == (["network.name"], ["algorithm.sync_every"])
    assert len(shown.hashes) == 18 and shown_of(sweep / "3").hashes == ["run-3"]


def test_aim_tells_apart_the_choices_of_a_group_that_has_no_key(tmp_path):
    arms = {"alone": (1, "auto"), "ours": (4, "auto"), "theirs": (4, "diloco")}
    for (arm, (learners, preset)), seed in itertools.product(arms.items(), (1, 2)):
        add_run(tmp_path, f"arm={arm}", seed, learners=learners, algorithm={"preset": preset})
    assert sorted(logged_to_aim(tmp_path).settings) == ["algorithm.preset", "learners"]


def test_aim_is_found_from_anywhere_and_is_ready_for_a_sweeps_later_runs(tmp_path):
    add_run(sweep := tmp_path / "sweep", "rate=1", rate=1)
    for folder in (tmp_path / "project/.aim", sweep / "0/loggers"):
        folder.mkdir(parents=True)
    (folder / "aim.json").write_text('{"key": "a", "repo": "../../project", "sweep_id": "s"}')
    (sweep / "multirun.yaml").write_text("hydra: {sweeper: {}, overrides: {task: ['rate=1,2']}}")
    shown = shown_of(sweep)
    assert (shown.repo, shown.settings) == (str(tmp_path / "project"), ["rate"])
    assert shown.sweep.startswith('run.sweep_id == "s" and run.creation_time > ')
    assert shown_of(sweep / "0").sweep is None


def test_the_sweeps_objective_is_the_first_measure(tmp_path):
    for rate in (0, 1):
        add_run(tmp_path, f"rate={rate}", rate=rate, objective="goodput")
    assert read(tmp_path)[0].plan.drawn[0] == "goodput"


@pytest.mark.parametrize("words", ["+task.maximize=f1", "+task.maximize=[f1] +task.minimize=[f1]"])
def test_a_tasks_wrong_direction_is_refused_before_the_run(words):
    with pytest.raises(ValueError, match=r"task\.maximize .*; allowed"):
        check_study(resolved(*words.split()))


def test_a_text_stays_a_text_in_a_spreadsheet_and_is_read_back(tmp_path):
    notes = ["=1+1", "@a", "-b", -1]
    for note in notes:
        add_run(tmp_path, f"note={note!r}", note=note)
    study = read(tmp_path)[0]
    for text in (groups_csv(study), runs_csv(study)):
        cells = {row["note"] for row in csv.DictReader(text.splitlines())}
        assert cells == {"'=1+1", "'@a", "'-b", "-1"}
    (tmp_path / "runs.csv").write_text(text)
    assert {run.given["note"] for run in read_rows(tmp_path / "runs.csv", study.plan)} == {*notes}


def test_small_values_keep_their_digits(tmp_path):
    for rate, seed in itertools.product((1, 4), (1, 2)):
        add_run(tmp_path, f"rate={rate}", seed, (rate + seed) * 1e-6, rate=rate)
    assert read(tmp_path)[1][0]["validation loss"] == "2.50e-06 ± 7.07e-07"


def test_a_seed_without_a_value_is_no_evidence(tmp_path):
    for rate, seed, loss in ((1, 1, 2.0), (1, 2, 2.1), (2, 1, 1.9), (2, 2, float("nan"))):
        add_run(tmp_path, f"rate={rate}", seed, loss, rate=rate)
    assert read(tmp_path)[1][1]["validation loss"] == "1.9000 (1 of 2)"


@pytest.mark.parametrize(
    ("direction", "stated", "sought"),
    [
        ("minimize", {}, None),
        ("minimize", {"task": {"maximize": ["f1"]}}, "lowest"),
        ("maximize", {"task": {"maximize": ["f1"]}}, None),
        (
            "maximize",
            {"task": {"maximize": ["f1"]}, "study": {"minimize": ["metrics.f1"]}},
            "highest",
        ),
    ],
)
def test_a_search_against_the_stated_direction_is_warned(
    direction, stated, sought, capsys, monkeypatch
):
    monkeypatch.setattr("os.environ", {})
    hydra = {"sweeper": {"direction": direction}, "sweep": {"dir": "a"}, "overrides": {"task": []}}
    config = DictConfig({"hydra": hydra, "objective": "metrics.f1", **stated})
    SaysHowToGoOn().on_multirun_start(config)
    warned = capsys.readouterr().err
    assert f"looks for the {sought} metrics.f1" in warned if sought else "looks for" not in warned
