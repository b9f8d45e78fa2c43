"""SIGTERM renews the `last.ckpt` of a script that keeps one, and writes no other file."""

import signal

import lightning.pytorch as pl
import pytest
import torch

from dd_lightning.learner import DecoupledDiLoCoStrategy
from dd_lightning.protocol import SyncerConfig
from tests.trainers import QUIET, Regression, loader

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
EVICTED_AT = 5


def evict(trainer, *_):
    if trainer.global_step == EVICTED_AT:
        signal.raise_signal(signal.SIGTERM)


@pytest.mark.filterwarnings("ignore:You defined a `validation_step`")
@pytest.mark.parametrize("save_last", [True, False])
def test_an_evicted_script(save_last, syncer, tmp_path):
    syncer(SyncerConfig.load({"learners": 1, "algorithm": {"fragments": 1}}))
    saver = pl.callbacks.ModelCheckpoint(
        tmp_path / "saved", "{step}", save_last=save_last, every_n_train_steps=3
    )
    trainer = pl.Trainer(
        **QUIET | {"enable_checkpointing": True},
        strategy=DecoupledDiLoCoStrategy("tcp://127.0.0.1:1", learner="0"),
        max_steps=100,
        callbacks=[saver, pl.callbacks.LambdaCallback(on_train_batch_end=evict)],
    )
    with pytest.raises(SystemExit):
        trainer.fit(Regression(), loader(rows=256))
    files = (tmp_path / "saved").glob("*.ckpt")
    steps = {file.name: torch.load(file, weights_only=False)["global_step"] for file in files}
    assert steps == {"step=3.ckpt": 3} | ({"last.ckpt": EVICTED_AT} if save_last else {})
