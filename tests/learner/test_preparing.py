"""Copies of a script prepare their data once, or in turn. Threads stand for the processes."""

import time
from collections import Counter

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
    yield
    preparing._close_locks()


@pytest.mark.parametrize("per_node", [True, False])
@pytest.mark.parametrize("kind", ["same", "own folders", "sets an attribute", "first has ended"])
def test_the_hook_runs_again_only_where_it_has_to(monkeypatch, kind, per_node):
    class Data:
        prepare_data_per_node = per_node

        def prepare_data(self):
            calls.append(self.folder)
            if kind == "sets an attribute":
                self.rows = [1]

    calls = []
    for name in "ab":
        monkeypatch.setattr(preparing, "_calls", Counter())
        (data := Data()).folder = name if kind == "own folders" else "data"
        preparing.guard_hook(data)
        data.prepare_data()
        if kind == "first has ended":
            preparing._in_use.pop().close()
    assert len(calls) == (1 if kind == "same" else 2) and "prepare_data" not in vars(data)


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
