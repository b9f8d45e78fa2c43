"""Copies of a script prepare their data in turn. Threads stand for the processes."""

import ctypes
import dataclasses
import multiprocessing.resource_tracker
import os
import shutil
import subprocess
import threading
import time
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from joblib.externals import loky
from lightning.fabric import Fabric

import dd_lightning
from dd_lightning.learner.data import preparing
from dd_lightning.learner.data.overwrites import before_first_overwrite
from dd_lightning.learner.guesses.prepare_inputs import inputs_digest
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


def write(config):
    Path(config.file, os.environ.get("CORPUS", "")).touch()


@dataclasses.dataclass
class Config:
    file: object


class OwnFile:
    def __fspath__(self):
        return os.environ["DD_LEARNER"]


class Files:
    def __init__(self, file="a", seed=0):
        self.config, self.seed = Config(file), seed

    def prepare_data(self):
        self.download()

    def download(self):
        write(self.config)


def test_calls_are_the_same_unless_something_that_the_hook_names_differs(monkeypatch):
    def digest(**given):
        return inputs_digest(Files(**given), "prepare_data")

    monkeypatch.setenv("DD_LEARNER", "0")
    first = digest()
    monkeypatch.setenv("DD_LEARNER", "1")
    assert digest(seed=1) == first != digest(file="b")
    monkeypatch.setenv("CORPUS", "web")
    assert digest() not in (first, "")
    assert not digest(file=threading.Lock()) and not digest(file=OwnFile())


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


def in_a_spawned_process():
    worker = multiprocessing.get_context("spawn").Process(target=os.remove, args=["data/old"])
    worker.start()
    worker.join(60)


def in_a_worker_of_joblib():
    with loky.ProcessPoolExecutor(1) as pool:
        pool.submit(os.remove, "data/old").result(60)


def start_resource_tracker():
    """From Python 3.14 on, the lock of a progress bar does so."""
    tracker = multiprocessing.resource_tracker.ResourceTracker()
    tracker.ensure_running()
    tracker._stop()


def in_a_thread():
    run_threads(lambda: Path("data/old").write_text("new"))


@pytest.mark.parametrize(
    ("write", "overwrites"),
    [
        (lambda: Path("data/old").write_text("new"), True),
        (lambda: torch.save(1, "data/old"), True),
        (lambda: shutil.rmtree("data"), True),
        (lambda: subprocess.run(["rm", "data/old"], check=True), True),
        (in_a_thread, True),
        (in_a_spawned_process, True),
        (in_a_worker_of_joblib, True),
        (start_resource_tracker, False),
        (lambda: Path("data/old").read_text(), False),
        (lambda: os.makedirs("data", exist_ok=True), False),
        (lambda: (torch.save(1, "new"), torch.save(2, "new"), os.rename("new", "data/old")), False),
    ],
)
def test_an_overwrite_is_noticed_while_the_file_is_whole(write, overwrites):
    os.mkdir("data")
    Path("data/old").write_text("old")
    found = []
    with before_first_overwrite(lambda: found.append(Path("data/old").read_text())):
        write()
    assert found == ["old"] * overwrites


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
        shared.begin_training()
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


@pytest.mark.parametrize("deletes_first", [False, True])
def test_a_native_rewrite_pauses_the_others_and_warns_if_that_was_late(deletes_first, monkeypatch):
    class Data:
        prepare_data_per_node = True

        def prepare_data(self):
            is_second = Path("rows").exists()
            if deletes_first:
                Path("rows").unlink(missing_ok=True)
            file = ctypes.CDLL(None).creat(b"rows", 0o600)
            os.write(file, b"rows")
            assert not is_second or paused.wait(60)
            os.close(file)

    def take_from_others(_, awaited):
        if awaited == "pause":
            paused.set()

    paused = threading.Event()
    monkeypatch.setattr(preparing, "SETTLE_S", 0)
    monkeypatch.setattr(preparing, "_take_from_others", take_from_others)
    copies = [preparing.SharedData(mode="each") for _ in range(2)]
    for shared in copies:
        data = Data()
        shared.guard_hook(data)
        data.prepare_data()
        time.sleep(0.02)  # a tick of the clock that stamps files
    for shared in copies:
        shared.close()
    assert [len(shared.warnings) for shared in copies] == [0, not deletes_first]


class Draws(pl.LightningDataModule):
    def prepare_data(self):
        np.save("noise.npy", np.random.rand(5))


class SeedsAndDraws(pl.LightningDataModule):
    def prepare_data(self):
        np.random.seed(5)
        np.save("noise.npy", np.random.rand(5))


@pytest.mark.parametrize(
    ("kind", "seeds", "are_equal"),
    [(Draws, (0, 0), True), (Draws, (0, 1), False), (SeedsAndDraws, (0, 1), True)],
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
