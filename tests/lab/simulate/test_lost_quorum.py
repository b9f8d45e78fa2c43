"""A run that stops for lack of a quorum has failed. An interruption would end its whole sweep."""

import pytest

from dd_lightning.experiment.training.task import check_task
from dd_lightning.lab.simulate.run import SimulatedRun
from tests.simulated_runs import Silent
from tests.support.stand_in_runs import FAST, settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
LATE = "learners=2 algorithm.max_learners=2 simulate.joins={1:100} trainer.max_steps=30"
WAITS = "algorithm.quorum=2 algorithm.on_lost_quorum=wait budget.tokens=60"


def outcome_of(folder, more=""):
    settings = settings_of([FAST, FAST], f"{LATE} {WAITS} {more}")
    data = check_task(settings.values, settings.syncer.num_data_slots)
    return SimulatedRun(settings, folder, data, Silent(), draw=False).execute()


def test_the_run_fails_with_the_cause(tmp_path):
    outcome = outcome_of(tmp_path)
    assert outcome.status == "failed" and "raise timeouts.queue" in outcome.problems[0]


def test_the_advised_timeout_lets_a_late_learner_complete_the_quorum(tmp_path):
    assert outcome_of(tmp_path, "timeouts.queue=200").status == "finished"
