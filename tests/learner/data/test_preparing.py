"""Copies of a script prepare their data in turn. Threads stand for the processes."""

import argparse
import sys
import threading
import time
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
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
def test_no_copy_reads_while_another_calls_the_hook(per_node):
    class Data:
        prepare_data_per_node = per_node

        def prepare_data(self):
            events.append("in")
            time.sleep(0.02)
            events.append("out")

    def prepare():
        (shared := preparing.SharedData()).guard_hook(data := Data())
        data.prepare_data()
        assert "prepare_data" not in vars(data)
        for _ in range(10):
            assert events[-1] == "out"
            time.sleep(0.005)
        shared.close()

    events = []
    run_threads(prepare, prepare, prepare)
    assert events == ["in", "out"] * 3


def calls_of_two_copies(hook, mode="auto", before_second=lambda: None):
    class Data(torch.nn.Module):
        prepare_data_per_node = True

        def __init__(self):
            super().__init__()
            self.config = argparse.Namespace(words={})
            self.net = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.LazyLinear(1))

        def prepare_data(self):
            calls.append(self)
            hook(self)

    calls = []
    for _ in range(2):
        preparing._calls.clear()  # as in a new process
        shared = preparing.SharedData(mode=mode)
        shared.guard_hook(data := Data())
        data.prepare_data()
        shared.close()
        before_second()
    return len(calls)


@pytest.mark.parametrize(
    ("hook", "calls"),
    [
        (lambda data: Path("words").write_text(str(data.config)), 1),
        (lambda data: setattr(data, "size", 3), 2),
        (lambda data: setattr(data, "head", torch.nn.Linear(1, 1)), 2),
        (lambda data: setattr(type(data), "size", 3), 2),
        (lambda data: data.config.words.update(a=0), 2),
        (lambda data: torch.nn.init.zeros_(data.net[0].weight), 2),
        (lambda data: dd_lightning.own_path("words"), 2),
    ],
)
def test_a_hook_is_skipped_unless_it_has_done_something_for_its_own_copy(hook, calls, monkeypatch):
    monkeypatch.setattr("dd_lightning.learner.folders.Places.latest", lambda: None)
    assert calls_of_two_copies(hook) == calls


@pytest.mark.parametrize(("mode", "calls"), [("auto", 2), ("once", 1)])
def test_a_copy_with_another_command_line_calls_the_hook(mode, calls, monkeypatch):
    def change():
        monkeypatch.setattr(sys, "argv", ["train.py", "--corpus", "web"])

    assert calls_of_two_copies(lambda _: None, mode, change) == calls


def test_each_copy_calls_the_hook_if_that_is_asked_for():
    assert calls_of_two_copies(lambda _: None, "each") == 2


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


@pytest.mark.parametrize(("mode", "calls"), [("once", 1), ("each", 2), ("auto", 2)])
def test_a_copy_that_waits_for_another_lets_it_prepare(mode, calls, monkeypatch, caplog):
    class Data:
        prepare_data_per_node = True

        def prepare_data(self):
            self.calls = int(Path("calls").read_text()) + 1
            Path("calls").write_text(str(self.calls))

    def start_copy():
        preparing._calls.clear()  # as in a new process
        shared = preparing.SharedData(mode=mode)
        data = Data()
        shared.guard_hook(data)
        data.prepare_data()
        return shared

    monkeypatch.setattr(preparing, "SETTLE_S", 0)
    monkeypatch.setattr(preparing, "MOST_WAIT_S", 0)
    Path("calls").write_text("0")
    first = start_copy()
    with first.not_reading():
        start_copy().close()
    first.close()
    assert Path("calls").read_text() == str(calls)
    assert "after a wait" not in caplog.text


def test_a_training_copy_pauses_while_another_calls_the_hook(monkeypatch):
    class Data:
        prepare_data_per_node = True

        def prepare_data(self):
            events.append("in")
            time.sleep(0.05)
            events.append("out")

    def prepare():
        shared = preparing.SharedData(mode="each")
        shared.guard_hook(data := Data())
        data.prepare_data()
        return shared

    def train():
        shared = prepare()
        is_training.set()
        while len(events) < 4:
            with shared.not_reading():
                time.sleep(0.002)
            assert events[-1] == "out"
        shared.close()

    monkeypatch.setattr(preparing, "SETTLE_S", 0)
    events = []
    is_training = threading.Event()
    run_threads(train, lambda: is_training.wait(60) and prepare().close())
    assert events == ["in", "out"] * 2


class Draws(pl.LightningDataModule):
    def prepare_data(self):
        np.save("noise.npy", np.random.rand(5))


class DrawsNothing(pl.LightningDataModule):
    def prepare_data(self):
        np.save("noise.npy", np.ones(5))


class SeedsAndDraws(pl.LightningDataModule):
    def prepare_data(self):
        np.random.seed(5)
        np.save("noise.npy", np.random.rand(5))


@pytest.mark.parametrize(
    ("kind", "seeds", "are_equal"),
    [(Draws, (0, 0), True), (DrawsNothing, (0, 1), False), (SeedsAndDraws, (0, 1), True)],
)
def test_a_skipped_hook_leaves_learners_as_alike_as_it_would_have(
    kind, seeds, are_equal, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    draws = []
    for seed in seeds:
        preparing._calls.clear()  # as in a new process
        np.random.seed(seed)
        shared = preparing.SharedData("run", "once")
        shared.guard_hook(data := kind())
        data.prepare_data()
        shared.close()
        draws.append(np.random.rand())
    assert (draws[0] == draws[1]) == are_equal
