"""The speed-up over one machine: which runs it rests on, and that it is never extrapolated."""

from __future__ import annotations

import json

import pytest
import yaml

from dd_lightning.experiment.settings.study import StudyPlan
from dd_lightning.lab.report.measures import check_objective
from dd_lightning.lab.report.study import runs_csv
from dd_lightning.lab.report.study_speed_up import seconds_for
from tests.lab.report.test_fair_studies import add_run, read

pytestmark = pytest.mark.unit
COLUMN = "speed-up over one machine"


def add(sweep, learners, steps, loss, seed=1, lr=0.1, width=8):
    """Write a run whose steps take a second each."""
    given = f"learners={learners} trainer.max_steps={steps} task.lr={lr} task.width={width}"
    add_run(sweep, given, seed, loss, learners=learners, trainer={"max_steps": steps})
    folder = max(sweep.iterdir(), key=lambda one: int(one.name))
    config = yaml.safe_load((folder / "config.yaml").read_text())
    config["task"] |= {"lr": lr, "width": width}
    (folder / "config.yaml").write_text(yaml.safe_dump(config))
    summary = json.loads((folder / "summary.json").read_text())
    (folder / "summary.json").write_text(json.dumps(summary | {"seconds": steps}))


@pytest.mark.parametrize(
    ("loss", "seconds"),
    [(3.1, None), (3.0, 100), (2.5, 200), (2.0, 400), (1.9, None), (float("nan"), None)],
)
def test_the_time_lies_between_finished_runs_even_if_the_longest_overfits(loss, seconds):
    assert seconds_for(loss, [(400, 2.0), (100, 3.0), (900, 3.5), (1600, 2.1)]) == seconds


def test_each_seed_faces_the_best_rate_of_each_length_on_its_own_task(tmp_path):
    for seed in (1, 2):
        for steps, lr, loss in ((100, 0.1, 3), (100, 0.2, 2), (400, 0.1, 1), (400, 0.2, 1.4)):
            add(tmp_path, 1, steps, loss + seed, seed, lr)
        add(tmp_path, 1, 400, 0.1, seed, width=64)
        add(tmp_path, 2, 100, 1.5 + seed, seed)
        add(tmp_path, 2, 200, 0.5 + seed, seed)
    _, rows, notes = read(tmp_path)
    assert [row[COLUMN] for row in rows[-3:]] == ["–", "2.00", "–"]
    assert "never extrapolated" in notes


def test_stored_runs_of_one_machine_count(tmp_path):
    plan = {"fixed": ["learners", "trainer"]}
    for given in ((1, 100, 3.0), (1, 400, 2.0), (2, 100, 2.9)):
        add(tmp_path / "then", *given)
    (tmp_path / "stored.csv").write_text(runs_csv(read(tmp_path / "then", **plan)[0]))
    add(tmp_path / "now", 2, 100, 2.5)
    _, rows, _ = read(tmp_path / "now", **plan, stored=str(tmp_path / "stored.csv"))
    assert rows[-1][COLUMN] == "2.00"


def test_one_length_gives_no_speed_up_and_says_so_if_it_was_asked_for(tmp_path):
    add(tmp_path, 1, 100, 3.0)
    add(tmp_path, 2, 100, 2.0)
    assert COLUMN not in read(tmp_path)[1][0]
    assert "learners=1" in read(tmp_path, measures=["speed_up"])[2]
    with pytest.raises(ValueError, match="objective is 'speed_up'"):
        check_objective("speed_up", StudyPlan())
