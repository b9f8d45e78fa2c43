"""A launcher waits for a learner that is saving, and says so if it kills one."""

import os
import signal
import subprocess
import sys
import time

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.clusters.engine import RunProcesses
from dd_lightning.supervision.ending import end_learners
from dd_lightning.supervision.processes import Child
from tests.support.ray_cluster import in_a_process_with_ray
from tests.syncer_process import until

pytestmark = [pytest.mark.integration, pytest.mark.patient]
WRITES = """
import os, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("ready", flush=True)
signal.sigwait([signal.SIGTERM])
if sys.argv[2] != "itself" and os.fork():
    sys.exit(os.wait()[1] if sys.argv[2] == "a rank" else 0)
with open(sys.argv[1], "wb", buffering=0) as file:
    for _ in range(30):
        file.write(bytes(500_000))
        time.sleep(0.1)
"""


def started(folder, text, *arguments):
    child = Child("learner 0", [sys.executable, "-c", text, *arguments], folder / "log", {})
    while "ready" not in child.tail():
        assert child.wait(0.02) is None, child.tail()
    return child


@pytest.mark.parametrize("writer", ["itself", "a rank", "an orphan"])
def test_a_slow_save_outlasts_the_timeout(tmp_path, writer):
    said = []
    end_learners([started(tmp_path, WRITES, str(tmp_path / "saved"), writer)], said.append, 1.5)
    assert (tmp_path / "saved").stat().st_size == 30 * 500_000
    assert "was killed" not in str(said)


@pytest.mark.slow
@in_a_process_with_ray
def test_ray_lets_a_cancelled_learner_save(tmp_path):
    import ray

    from dd_lightning.launch.clusters.ray_tasks import RayTasks

    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        config = compose("config", ["launcher=ray", "learners=1"])
    settings = check_settings(OmegaConf.to_container(config, resolve=True))
    command = [sys.executable, "-c", WRITES, str(tmp_path / "saved"), "itself"]
    ray.init(num_cpus=1, include_dashboard=False, _node_ip_address="127.0.0.1")
    try:
        engine = RayTasks(tmp_path)
        engine.submit(settings, RunProcesses(tmp_path, (), command))
        log = engine.log("learner 0")
        until(lambda: log.exists() and "ready" in log.read_text())
        engine.cancel()
        assert (tmp_path / "saved").stat().st_size == 30 * 500_000
        assert log.read_text().count("ready") == 1
    finally:
        ray.shutdown()


def test_a_learner_that_hangs_is_killed_and_named(tmp_path):
    said = []
    hangs = "import signal, time; signal.signal(15, signal.SIG_IGN); print('ready', flush=True)\n"
    child = started(tmp_path, f"{hangs}time.sleep(600)")
    end_learners([child], said.append, 0.2)
    assert child.exit_code() == -signal.SIGKILL and "learner 0 was killed" in said[-1]


def test_only_a_second_ctrl_c_cuts_the_wait_short(monkeypatch):
    monkeypatch.setattr("dd_lightning.host.interrupt.AT_ONCE_S", 0.0)
    with Interrupt() as interrupt:
        for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGHUP, signal.SIGTERM):
            assert signal.getsignal(number) is not signal.SIG_DFL  # which would end the tests
            signal.raise_signal(number)
            time.sleep(0.001)
        assert interrupt.signal == signal.SIGTERM
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


def test_a_launcher_outlives_the_reader_of_its_output():
    launcher = (
        "from dd_lightning.host.interrupt import Interrupt\n"
        "with Interrupt():\n    print('waits', flush=True)\nprint('has ended')"
    )
    read, write = os.pipe()
    os.close(read)
    with os.fdopen(write) as output:
        assert subprocess.run([sys.executable, "-c", launcher], stdout=output).returncode == 0
