"""What a study of networks measures and draws by default, and what its notes say."""

import itertools
import json

import pytest

from dd_lightning.cli import main
from dd_lightning.lab.report.aim_view import with_choices
from dd_lightning.lab.report.study import runs_csv
from dd_lightning.lab.report.study_report import draw_measures
from tests.lab.report.test_best_settings import logged_to_aim
from tests.lab.report.test_fair_studies import add_run, read

pytestmark = pytest.mark.unit


def change_summary(folder, **fields):
    file = folder / "summary.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | fields))


def add_sweep(folder, latencies=(10, 100, 400), **fields):
    """Write runs whose loss halves from 50 s to 100 s, ending at 2 for `mine` and 3 for `base`."""
    for number, (method, rtt_ms) in enumerate(itertools.product(("mine", "base"), latencies)):
        loss = 2.0 if method == "mine" else 3.0
        config = {"network": {"rtt_ms": rtt_ms}, "logger": {"aim": {}}}
        config = with_choices(config, {"algorithm": method}, {})
        add_run(folder, f"algorithm={method} network.rtt_ms={rtt_ms}", loss=loss, **config)
        change_summary(folder / str(number), loss={"initial": 9.0, "validation": loss}, **fields)


def test_the_timed_loss_is_one_that_all_runs_reach_unless_they_diverge(tmp_path):
    add_sweep(tmp_path)
    add_run(tmp_path, "algorithm=wild network.rtt_ms=10", loss=50.0)
    change_summary(tmp_path / "6", loss={"initial": 9.0, "validation": 50.0})
    rows = read(tmp_path)[1]
    assert [row["time to a loss of 3 (s)"] for row in rows[::3]] == ["75.0", "100.0", "–"]
    assert read(tmp_path, target_loss=1.0)[1][0]["time to a loss of 1 (s)"] == "–"
    assert "time to a loss of 3 (s)" not in read(tmp_path, measures=["bytes"])[1][0]
    assert read(tmp_path, baseline="base")[1][0]["behind base"] == "-1.0000"


@pytest.mark.parametrize(
    ("latencies", "scale"), [((400, 10, 100), "log"), ((0, 100, 400), "linear"), ((5, 6), "linear")]
)
def test_numbers_have_a_true_axis_and_methods_the_users_names(tmp_path, latencies, scale):
    add_sweep(tmp_path, latencies)
    loss, time = draw_measures(read(tmp_path, labels={"base": "DDP"})[0]).axes
    lines, labels = loss.get_legend_handles_labels()
    assert labels == ["mine", "DDP"]
    assert list(lines[0].get_xdata()) == sorted(latencies)
    assert (time.get_xscale(), time.get_ylabel()) == (scale, "time to a loss of 3 (s)")
    assert logged_to_aim(tmp_path).settings == ["logger.aim.choices.algorithm"]


def test_the_figure_comes_first_and_the_notes_before_the_table(tmp_path, capsys):
    add_sweep(tmp_path, [10])
    add_run(tmp_path, "algorithm=base network.rtt_ms=10", seed=2)
    assert main(["report", str(tmp_path), "study.curves=[]"]) == 0
    note, printed = "do not all have the same seeds", capsys.readouterr().out
    page = (tmp_path / "study.html").read_text()
    assert page.index("<img") < page.index(note) < page.index("<table")
    assert printed.index(note) < printed.index("| algorithm")


def test_a_study_whose_runs_have_not_improved_says_why_it_has_no_time(tmp_path):
    add_sweep(tmp_path)
    for run in tmp_path.iterdir():
        change_summary(run, loss={"initial": 1.0, "validation": 2.0})
    assert "there is no time to a loss" in read(tmp_path, measures=["seconds_to_loss"])[2]


def test_learners_with_the_same_data_are_named(tmp_path):
    add_sweep(tmp_path, [10])
    row = {"event": "warning", "t_s": 1, "text": "learners 0 and 1 train on the same batches"}
    with (tmp_path / "1/tape.jsonl").open("a") as tape:
        print(json.dumps(row), file=tape)
    assert "With base, several learners trained on the same data" in read(tmp_path)[2]


@pytest.mark.parametrize(("rtt_ms", "rows"), [(None, 3), (100, 1)])
def test_only_a_setting_that_is_newer_than_the_stored_rows_must_be_null(tmp_path, rtt_ms, rows):
    for method in "ab":
        add_run(tmp_path / "then", f"method={method}", steps=9)
    file = tmp_path / "stored.csv"
    file.write_text(runs_csv(read(tmp_path / "then", fixed=["steps"])[0]))
    add_run(tmp_path / "now", "method=c", steps=9, width=4, network={"rtt_ms": rtt_ms})
    fixed = ["steps", "width", "network.rtt_ms"]
    assert len(read(tmp_path / "now", stored=str(file), fixed=fixed)[1]) == rows


@pytest.mark.parametrize(
    ("seed", "initial", "is_noted"), [(1, 9.5, True), (1, 9.0001, False), (2, 9.5, False)]
)
def test_arms_that_may_hold_out_different_samples_are_named(tmp_path, seed, initial, is_noted):
    add_run(tmp_path, "algorithm=auto")
    add_run(tmp_path, "algorithm=data_parallel", seed)
    for job, loss in enumerate((9.0, initial)):
        change_summary(tmp_path / str(job), loss={"initial": loss, "validation": 2.0})
    assert ("scored on different samples" in read(tmp_path)[2]) == is_noted


def test_a_baseline_is_of_the_first_swept_setting_that_has_its_value(tmp_path):
    for momentum, decay in itertools.product((0, "auto"), (0, 0.1)):
        loss = (2.0 if momentum else 3.0) + decay
        add_run(tmp_path, f"momentum={momentum} decay={decay}", loss=loss)
    behind = [row["behind 0"] for row in read(tmp_path, baseline=0)[1]]
    assert behind == ["–", "–", "-1.0000", "-1.0000"]
