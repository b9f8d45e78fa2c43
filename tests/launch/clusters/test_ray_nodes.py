"""A learner of two nodes on a Ray cluster of three: nodes that it no longer uses are free again."""

from __future__ import annotations

import os
import sys
import time
from unittest.mock import patch

import psutil
import pytest

from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.launch.clusters.engine import RunProcesses
from tests.support.ray_cluster import ray_environment
from tests.unit.test_launch_settings import resolved

# These tests are not `patient`: Ray gives a node 30 s to start, whatever its settings.
pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(600)]
WAIT_S = 120.0
OPTIONS = "++launcher.learner={nodes: 2, num_cpus: 0, resources: {gpu_node: 1}}"
RANK = """
import os, pathlib, time
here = pathlib.Path(__file__).parent
(here / "starts" / str(os.getpid())).touch()
while not (here / "end").exists():
    time.sleep(0.1)
"""


class Run:
    """A submitted run whose ranks record their start and then wait to be told to end."""

    def __init__(self, folder):
        from dd_lightning.launch.clusters.ray_tasks import RayTasks

        self.folder, self.engine = folder, RayTasks(folder)
        (folder / "starts").mkdir(parents=True)
        (folder / "rank.py").write_text(RANK)
        self.engine.submit(
            check_settings(resolved("launcher=ray", "learners=1", OPTIONS)),
            RunProcesses(folder, ["sleep", "600"], [sys.executable, str(folder / "rank.py")]),
        )

    def until(self, condition):
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert time.monotonic() < deadline, self.engine.states()
            time.sleep(0.5)

    def until_starts(self, count):
        """The pids of all ranks so far."""
        starts = self.folder / "starts"
        self.until(lambda: len(list(starts.iterdir())) >= count)
        return [int(file.name) for file in starts.iterdir()]

    def finish(self):
        """The learner's exit code."""
        (self.folder / "end").touch()
        self.until(lambda: "learner 0" not in self.engine.states())
        self.engine.cancel()
        return int((self.folder / "jobs" / "learner-0").read_text())


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    import ray
    from ray.cluster_utils import Cluster

    with patch.dict(os.environ, ray_environment(tmp_path_factory.mktemp("ray"))):
        cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 2})
        try:
            ray.init(address=cluster.address, log_to_driver=False)
            yield cluster
        finally:
            ray.shutdown()
            cluster.shutdown()


@pytest.fixture
def cluster(shared_cluster, tmp_path):
    while len(shared_cluster.worker_nodes) < 3:
        shared_cluster.add_node(num_cpus=0, resources={"gpu_node": 1})
    yield shared_cluster
    for script in tmp_path.rglob("rank.py"):
        script.with_name("end").touch()


def processes_on(node):
    return psutil.Process(node.all_processes["raylet"][0].process.pid).children(recursive=True)


def test_it_is_placed_anew_when_a_node_dies(tmp_path, cluster):
    run = Run(tmp_path)
    rank = psutil.Process(run.until_starts(2)[0])
    (node,) = (one for one in cluster.worker_nodes if rank in processes_on(one))
    cluster.remove_node(node, allow_graceful=False)
    run.until_starts(4)
    assert run.finish() == 0


def test_it_is_placed_anew_when_the_task_that_placed_it_dies(tmp_path, cluster):
    run = Run(tmp_path)
    run.until_starts(2)
    (task,) = (
        process
        for process in psutil.process_iter(["cmdline"])
        if " ".join(process.info["cmdline"] or ()).startswith("ray::learner 0")
        and psutil.Process() in process.parents()
    )
    task.kill()
    run.until_starts(4)
    assert run.finish() == 0


def test_it_starts_again_when_a_rank_crashes(tmp_path, cluster):
    run = Run(tmp_path)
    psutil.Process(run.until_starts(2)[0]).kill()
    run.until_starts(4)
    assert run.finish() == 0


def test_the_next_run_of_a_sweep_gets_the_nodes_of_a_cancelled_one(tmp_path, cluster):
    first = Run(tmp_path / "0")
    first.until_starts(2)
    first.engine.cancel()
    second = Run(tmp_path / "1")
    second.until_starts(2)
    assert second.finish() == 0
