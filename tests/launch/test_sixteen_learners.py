"""What a run of sixteen learners prints fits a terminal, and nothing is said for each of them."""

from pathlib import Path

import pytest

from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.training.task import check_task
from dd_lightning.lab.simulate.run import SimulatedRun
from dd_lightning.records.live import split_learner
from tests.simulated_runs import settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


def test_lines_fit_and_come_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    given = ("algorithm=auto", "learners=16", "task.data.num_shards=16", "trainer.max_steps=8")
    settings = settings_of(tmp_path / "data", *given)
    data, folder = check_task(settings.values, settings.syncer.num_data_slots), tmp_path / "run"
    outcome = SimulatedRun(settings, folder, data, View(folder), draw=False).execute()
    assert outcome.status == "finished"
    lines = capsys.readouterr().out.splitlines()
    assert any(line.startswith("settings chosen") for line in lines)
    assert [line for line in lines if len(line) > 100] == []
    kinds = [split_learner(line)[1] for line in lines if " | step " not in line]
    assert len(kinds) == len(set(kinds))
