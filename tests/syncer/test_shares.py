"""Stated shares give the optimum of that mixture, as DDP would, whatever the learners' speeds."""

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.lab.api import load_results
from tests.experiment.training.test_task_habits import without_figures  # noqa: F401
from tests.support.constant_task import simulate

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
SITES = (
    "learner.overrides={1:{task:{data:{path:1}}}} simulate.speeds=[1,0.5] trainer.max_steps=600 "
    "algorithm.codec=none algorithm.max_norm_ratio=null"
)


@pytest.mark.parametrize(("weights", "optimum"), [("uniform", 0.5), ("{0:25,1:75}", 0.75)])
def test_a_slow_site_gets_its_share(tmp_path, weights, optimum):
    run = simulate(tmp_path, *SITES.split(), f"algorithm.weights={weights}")
    assert load_results(run)[0]["metrics.value"].item() == pytest.approx(optimum, abs=0.04)


def test_a_misspelled_site_is_refused(tmp_path):
    with pytest.raises(SettingError, match="a share for each learner: 0, 1"):
        simulate(tmp_path, "algorithm.weights={0:1,tokio:2}")
