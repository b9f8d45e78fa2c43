"""Copies of a script prepare their data in turn. Threads stand for the processes."""

import time

import pytest
from lightning.fabric import Fabric

import dd_lightning
from dd_lightning.learner.data import preparing
from tests.trainers import run_threads

pytestmark = pytest.mark.unit


@pytest.fixture(autouse=True)
def in_a_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DD_RUN", str(tmp_path / "config.yaml"))


@pytest.mark.parametrize("per_node", [True, False])
def test_every_copy_calls_the_hook_in_turn(per_node):
    class Data:
        prepare_data_per_node = per_node

        def prepare_data(self):
            events.append("in")
            time.sleep(0.02)
            events.append("out")

    def prepare():
        preparing.guard_hook(data := Data())
        data.prepare_data()
        assert "prepare_data" not in vars(data)

    events = []
    run_threads(prepare, prepare, prepare)
    assert events == ["in", "out"] * 3


@pytest.mark.parametrize("loop", ["plain", "fabric"])
def test_blocks_do_not_overlap(loop):
    strategy = dd_lightning.FabricStrategy("tcp://127.0.0.1:1", package="lightning.fabric")
    fabric = Fabric(accelerator="cpu", devices=1, strategy=strategy)
    block = fabric.rank_zero_first if loop == "fabric" else dd_lightning.one_at_a_time

    def prepare():
        with block(), block():
            events.append("in")
            time.sleep(0.02)
            events.append("out")

    events = []
    run_threads(prepare, prepare, prepare)
    assert events == ["in", "out"] * 3
