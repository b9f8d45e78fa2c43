"""A site's part of the data is named only where the run divides the data."""

import pytest

from dd_lightning.launch.sites.home import add_site
from tests.sites import write_run

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        ([], "part 2 of 2 of the files of the run"),
        (["+learner.data=shard"], "part 2 of 2 of the files of the run"),
        (["+learner.data=seed"], ""),
        (["+learner.data=none"], ""),
        (["task=script", "task.script=train.py"], ""),
    ],
)
def test_what_a_site_is_said_to_read(tmp_path, settings, told):
    write_run(tmp_path, ["oslo"], "algorithm.max_learners=2", *settings)
    (line,) = add_site(tmp_path, "lima", {"address": "tcp://127.0.0.1:29500"})
    assert line.partition("; it reads ")[2] == told


@pytest.mark.parametrize(("gpus", "is_told"), [("H100:8", True), ("H100:2", False)])
def test_a_site_that_leaves_gpus_idle_is_named(tmp_path, gpus, is_told):
    write_run(tmp_path, ["oslo"], "algorithm.max_learners=2", "learner=ddp")
    entry = {"address": "tcp://127.0.0.1:29500", "gpus": gpus, "learner": {"devices": 2}}
    (line,) = add_site(tmp_path, "lima", entry)
    assert ("it uses 2 of its" in line) == is_told
