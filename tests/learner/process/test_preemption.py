"""A preemption saves in every loop, however its signals come, and only after the goodbye."""

import contextlib
import multiprocessing
import os
import signal
import subprocess
import sys

import lightning.pytorch as pl
import psutil
import pytest
import torch
from torch.utils.data import DataLoader

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.support import loops
from tests.syncer_process import RUN_S, Syncer, until
from tests.trainers import QUIET, WAIT_S, Regression, loader

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore:.*multi-threaded"),
]
CONFIG = {"learners": 1, "algorithm": {"fragments": 1, "sync_every": 2}}
PREEMPTED_AT = 5


def preempt():
    workers = [child for child in multiprocessing.active_children() if child.daemon]
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGTERM):
        for worker in workers:
            if "pt_data_worker" in psutil.Process(worker.pid).name():
                os.kill(worker.pid, number)
        assert signal.getsignal(number) is not signal.SIG_DFL  # which would end the tests
        signal.raise_signal(number)


def after(step):
    if step == PREEMPTED_AT:
        preempt()


def test_a_trainer_with_workers_leaves_its_run_and_then_saves(syncer, tmp_path):
    running = syncer(SyncerConfig.load(CONFIG))
    goodbyes = []

    def before_saving(trainer, *_):
        if trainer.global_step >= PREEMPTED_AT:
            until(lambda: running.events("leave"))
            goodbyes.extend(running.events("leave"))

    hooks = pl.callbacks.LambdaCallback(
        on_train_batch_end=lambda trainer, *_: after(trainer.global_step),
        on_save_checkpoint=before_saving,
    )
    trainer = pl.Trainer(
        **QUIET | {"enable_checkpointing": True},
        strategy=DecoupledDiLoCoStrategy(loops.ADDRESS, learner="0"),
        max_steps=100,
        callbacks=[pl.callbacks.ModelCheckpoint(tmp_path, save_last=True), hooks],
    )
    with pytest.raises(SystemExit) as ended:
        trainer.fit(Regression(), DataLoader(loader(rows=256).dataset, 4, num_workers=2))
    saved = torch.load(tmp_path / "last.ckpt", weights_only=False)
    assert ended.value.code == 130 and len(goodbyes) == 1
    assert saved["global_step"] == saved["decoupled_diloco"]["step"] == PREEMPTED_AT
    preempt()  # the script may go on to save more


@pytest.mark.parametrize("loop", ["plain", "fabric"])
def test_a_script_outlives_repeated_signals_to_save_for_itself(syncer, loop):
    running = syncer(SyncerConfig.load(CONFIG))
    with pytest.raises(SystemExit) as ended:
        loops.LOOPS[loop](loops.Net(), loops.Rows(0), 100, after)
    preempt()
    until(lambda: running.events("leave"))
    assert ended.value.code == 130


def test_a_training_without_a_signal_gives_the_handlers_back(syncer):
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    for loop in ("plain", "trainer"):
        syncer(SyncerConfig.load(CONFIG))
        loops.LOOPS[loop](loops.Net(), loops.Rows(0), 2, learner=loop)
        assert signal.getsignal(signal.SIGTERM) is signal.getsignal(signal.SIGHUP) is signal.SIG_DFL


def test_hugging_faces_trainer_saves_and_passes_over_a_half_written_checkpoint(syncer, tmp_path):
    transformers = pytest.importorskip("transformers")
    from dd_lightning.learner.loops.huggingface import DecoupledDiLoCoCallback

    steps = []

    class Watch(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            steps.append(state.global_step)
            after(state.global_step)

    def train(resumes):
        syncer(SyncerConfig.load(CONFIG))
        arguments = transformers.TrainingArguments(
            str(tmp_path), max_steps=9, save_steps=4, report_to=[], use_cpu=True
        )
        callbacks = [DecoupledDiLoCoCallback(loops.ADDRESS, "0"), Watch()]
        trainer = transformers.Trainer(
            loops.Net(), arguments, train_dataset=loops.Rows(0), callbacks=callbacks
        )
        trainer.train(resume_from_checkpoint=resumes)

    with pytest.raises(SystemExit) as ended:
        train(None)
    assert ended.value.code == 130 and steps == [1, 2, 3, 4, 5, 6]
    (tmp_path / "checkpoint-7").mkdir()  # as a kill leaves it
    (tmp_path / "checkpoint-7/optimizer.pt").write_bytes(b"PK")
    steps.clear()
    train(True)
    assert steps == [7, 8, 9]


RANKS = """
import os, signal, sys
import lightning.pytorch as pl
from lightning.pytorch.demos.boring_classes import BoringModel, RandomDataset
from torch.utils.data import DataLoader
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy

class Model(BoringModel):
    def on_train_batch_start(self, *_):
        if self.global_step == 4 and self.global_rank == 0:
            os.killpg(0, signal.SIGTERM)

    def on_save_checkpoint(self, _):
        os.killpg(0, signal.SIGTERM)

if __name__ == "__main__":
    pl.Trainer(
        strategy=DecoupledDiLoCoStrategy(inner=sys.argv[1]),
        accelerator="cpu",
        devices=2,
        max_steps=100,
        callbacks=[pl.callbacks.ModelCheckpoint("saved", save_last=True)],
    ).fit(Model(), DataLoader(RandomDataset(32, 99), num_workers=1, multiprocessing_context="fork"))
"""


@pytest.mark.slow
@pytest.mark.parametrize("inner", ["ddp", "ddp_spawn"])
def test_two_ranks_save_at_signals_to_all_processes(tmp_path, inner):
    (tmp_path / "train.py").write_text(RANKS)
    syncer = Syncer(tmp_path / "run", "--listen", "tcp://127.0.0.1:0", "learners=1")
    variables = {"DD_SYNCER": syncer.address, "DD_RETURNS": "true", "GLOO_SOCKET_IFNAME": "lo"}
    try:
        ended = subprocess.run(
            [sys.executable, "train.py", inner],
            cwd=tmp_path,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            start_new_session=True,
            timeout=RUN_S,
        )
    finally:
        syncer.kill()
    assert ended.returncode == 75, ended.stderr
    assert torch.load(tmp_path / "saved/last.ckpt")["global_step"] == 5


WORKERS = """
import multiprocessing, os, signal, sys, time
import torch

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 100

    def __getitem__(self, index):
        time.sleep(600 * (index >= 20))
        return index

if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    loader = torch.utils.data.DataLoader(
        Rows(), num_workers=1, multiprocessing_context=sys.argv[1], persistent_workers=True
    )
    batches = iter(loader)
    read = []
    for _ in range(20):  # the first signal comes while the worker starts
        os.killpg(0, signal.SIGTERM)
        read += next(batches).tolist()
    if sys.argv[1] == "fork":  # Python's resource tracker, which the others have, dies of it
        os.killpg(0, signal.SIGHUP)
    (worker,) = multiprocessing.active_children()
    print(worker.pid, read == list(range(20)) and worker.is_alive(), flush=True)
    if sys.argv[2] == "dies":
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize(
    ("method", "end"), [("fork", "exits"), ("spawn", "exits"), ("forkserver", "dies")]
)
def test_workers_outlive_signals_to_all_and_end_with_their_parent(tmp_path, method, end):
    """The script names nothing of ours, and its worker hangs in the data set at the end."""
    (tmp_path / "script.py").write_text(WORKERS)
    with subprocess.Popen(
        [sys.executable, tmp_path / "script.py", method, end],
        env=os.environ | {"DD_SYNCER": loops.ADDRESS},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as script:
        try:
            output, errors = script.communicate(timeout=4 * WAIT_S)  # the worker has the pipes too
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(script.pid, signal.SIGKILL)
    assert output.split()[1:] == ["True"] and "Traceback" not in errors, errors
    assert script.returncode == (0 if end == "exits" else -signal.SIGKILL)
