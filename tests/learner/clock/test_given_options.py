"""A script's new learning rate either wins over its checkpoint, or the run says that it has not."""

import lightning.pytorch as pl
import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, OneCycleLR, SequentialLR

from dd_lightning.learner.clock.given_options import compare_options
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.pages import DOCS, fenced
from tests.trainers import QUIET, Regression, loader


class Scheduled(Regression):
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), self.lr)
        parts = [LinearLR(optimizer, total_iters=2), CosineAnnealingLR(optimizer, 20)]
        return [optimizer], [{"scheduler": SequentialLR(optimizer, parts, [2]), "interval": "step"}]


def as_in_the_manual(lr):
    hooks = {}
    exec(*fenced(DOCS / "operating.md", "python"), hooks)
    return type("Steered", (Scheduled,), {"on_load_checkpoint": hooks["on_load_checkpoint"]})(lr=lr)


class Evicted(Exception):
    pass


class Eviction(pl.Callback):
    def __init__(self, file):
        self.file = file

    def on_train_epoch_end(self, trainer, module):
        trainer.save_checkpoint(self.file)
        raise Evicted


def last_rate(module, ckpt_path=None, **options):
    trainer = pl.Trainer(**QUIET, max_steps=8, **options)
    trainer.fit(module, loader(rows=16), ckpt_path=ckpt_path)
    return trainer.optimizers[0].param_groups[0]["lr"]


@pytest.mark.integration
@pytest.mark.patient
@pytest.mark.filterwarnings("ignore:You defined a `validation_step`")
@pytest.mark.parametrize(
    ("make", "given", "used"),
    [(Scheduled, 0.04, 0.04), (Scheduled, 0.01, 0.04), (as_in_the_manual, 0.01, 0.01)],
)
def test_a_restarted_script(make, given, used, tmp_path, monkeypatch):
    def strategy():
        return DecoupledDiLoCoStrategy("tcp://127.0.0.1:1", learner="0")

    file = tmp_path / "last.ckpt"
    with memory_syncers(monkeypatch) as start:
        syncer = start(SyncerConfig.load({"learners": 1, "algorithm": {"fragments": 1}}))
        with pytest.raises(Evicted):
            last_rate(make(lr=0.04), strategy=strategy(), callbacks=[Eviction(file)])
        rate = last_rate(make(lr=given), file, strategy=strategy())
    assert rate == pytest.approx(last_rate(Scheduled(lr=used)))
    assert ("restored the learning rate 0.04" in str(syncer.core.run.notices.warned)) == (
        given != used
    )


@pytest.mark.unit
@pytest.mark.parametrize("kind", ["scaled", "group", "one cycle", "decay"])
def test_the_warning_lasts_over_restarts_until_the_change_is_taken_back(kind, monkeypatch):
    state = None
    record = {}
    for value, warns in [(0.1, False), (0.1, False), (0.05, True), (0.05, True), (0.1, False)]:
        monkeypatch.setattr("sys.argv", ["train.py", f"--value={value}"])
        group = {"params": [torch.zeros(1)]} | ({"lr": value} if kind == "group" else {})
        options = {"scaled": {"lr": 3 * value}, "decay": {"weight_decay": value}}.get(kind, {})
        optimizer = torch.optim.AdamW([group], **options)
        schedulers = [OneCycleLR(optimizer, value, 10)] if kind == "one cycle" else []
        state = state or optimizer.state_dict()
        optimizer.load_state_dict(state)
        record, warnings = compare_options(record, [optimizer], schedulers)
        assert len(warnings) == warns
