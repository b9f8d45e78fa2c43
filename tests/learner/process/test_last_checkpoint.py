"""SIGTERM renews the `last.ckpt` of a script that keeps one, and writes no other file."""

import signal

import lightning.pytorch as pl
import pytest
import torch

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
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


class Ramp(Regression):
    weight = 0

    def on_train_epoch_start(self):
        self.weight = self.current_epoch + 1


@pytest.mark.filterwarnings("ignore:You defined a `validation_step`", "ignore:Checkpoint directory")
@pytest.mark.parametrize("model", [Ramp, Regression])
def test_a_script_that_saves_by_epochs_never_trains_without_its_epochs_hook(
    model, syncer, tmp_path
):
    syncer(SyncerConfig.load({"learners": 1, "algorithm": {"fragments": 1}}))
    seen = []

    def note(trainer, module, *_):
        if not trainer.strategy.is_idle:
            seen.append((trainer.current_epoch + 1, getattr(module, "weight", None)))

    def fit(*callbacks):
        trainer = pl.Trainer(
            **QUIET | {"enable_checkpointing": True, "max_epochs": 3},
            strategy=DecoupledDiLoCoStrategy("tcp://127.0.0.1:1", learner="0"),
            limit_train_batches=4,
            callbacks=[
                pl.callbacks.ModelCheckpoint(tmp_path / "saved", save_last=True),
                *callbacks,
            ],
        )
        last = tmp_path / "saved/last.ckpt"
        trainer.fit(model(), loader(rows=256), ckpt_path=last if last.exists() else None)

    with pytest.raises(SystemExit):
        fit(pl.callbacks.LambdaCallback(on_train_batch_end=evict))
    saved = torch.load(tmp_path / "saved/last.ckpt", weights_only=False)
    assert saved["global_step"] == (4 if model is Ramp else EVICTED_AT)
    fit(pl.callbacks.LambdaCallback(on_train_batch_start=note))
    assert len(seen) == 12 - EVICTED_AT
    assert model is Regression or all(epoch == weight for epoch, weight in seen)


class Stateful:
    """A loader that goes on where its state says, as that of torchdata does."""

    def __init__(self):
        self.batches = list(loader(rows=256))[:EVICTED_AT]
        self.done = self.resumed = 0

    def __len__(self):
        return len(self.batches)

    def __iter__(self):
        self.done, self.resumed = self.resumed, 0
        return self

    def __next__(self):
        if self.done == len(self):
            raise StopIteration
        self.done += 1
        return self.batches[self.done - 1]

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.resumed = state["done"]


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_loader_with_a_state_has_no_empty_epoch_after_an_eviction_in_its_last_batch(
    syncer, tmp_path
):
    syncer(SyncerConfig.load({"learners": 1, "algorithm": {"fragments": 1}}))
    epochs = set()

    def fit(hook):
        saver = pl.callbacks.ModelCheckpoint(tmp_path, save_last=True, every_n_train_steps=3)
        trainer = pl.Trainer(
            **QUIET | {"enable_checkpointing": True},
            strategy=DecoupledDiLoCoStrategy("tcp://127.0.0.1:1", learner="0"),
            max_steps=3 * EVICTED_AT,
            callbacks=[saver, pl.callbacks.LambdaCallback(on_train_batch_end=hook)],
        )
        trainer.fit(Regression(), Stateful(), ckpt_path="last")

    with pytest.raises(SystemExit):
        fit(evict)
    fit(lambda trainer, *_: epochs.add(trainer.current_epoch))
    assert epochs - {0} == {1, 2}
