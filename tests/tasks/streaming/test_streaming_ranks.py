"""Two ranks with loader processes, under a real Trainer: one checkpoint holds the positions of
both. Run as a module, this file is one of the ranks."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch

from dd_lightning.records.data_account import read_account
from dd_lightning.tasks.streaming import TextStreamDataModule
from dd_lightning.transport.addresses import free_pair
from tests.support.streamed_data import document, numbers_in, word_tokenizer, write_texts

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(600),
]


class Recorder(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.seen = torch.nn.Parameter(torch.zeros(())), []
        self.tokenizer = word_tokenizer()

    def training_step(self, batch, index):
        self.seen.append(batch)
        return self.weight * 1

    def validation_step(self, batch, index):
        self.log("val_loss", 1.0, sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(folder, name, steps, checkpoint=None):
    module = Recorder()
    data = TextStreamDataModule(folder / "a.parquet", sequence_length=32, num_workers=2)
    trainer = pl.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=steps, val_check_interval=4,
        default_root_dir=folder / name, logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(module, datamodule=data, ckpt_path=checkpoint)
    trainer.save_checkpoint(folder / f"{steps}.ckpt")
    return numbers_in(module.seen)


def test_each_rank_goes_on_exactly_and_the_accounts_add_up(tmp_path):
    write_texts(tmp_path / "a.parquet", map(document, range(2000)))
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_pair("127.0.0.1"))}
    ranks = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.tasks.streaming.test_streaming_ranks", str(tmp_path)],
            cwd=Path(__file__).parents[3],
            env=os.environ | place | {"LOCAL_RANK": str(rank), "GLOO_SOCKET_IFNAME": "lo"},
        )
        for rank in range(2)
    ]
    try:
        assert [one.wait(500) for one in ranks] == [0, 0]
    finally:
        for one in ranks:
            one.kill()
    found = [torch.load(tmp_path / f"rank{rank}.pt") for rank in range(2)]
    assert all(whole == before + after for whole, before, after in found)
    assert not set(found[0][0]) & set(found[1][0])
    assert read_account(tmp_path / "resumed").read["tokens"] == 2 * 12 * 8 * 32


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    runs = [("whole", 12), ("resumed", 5), ("resumed", 12, folder / "5.ckpt")]
    torch.save([fit(folder, *run) for run in runs], folder / f"rank{os.environ['LOCAL_RANK']}.pt")
