"""An own data module gets its slot as constructor arguments, whatever it does with them."""

import json
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from torch.utils.data import DataLoader

from dd_lightning.experiment.training.learner import train
from tests.syncer_process import Syncer
from tests.unit.test_launch_settings import resolved

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.filterwarnings("ignore")]


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.seen = torch.nn.Linear(1, 1), set()

    def training_step(self, batch, _):
        self.seen.add(int(batch))
        return self.layer(batch.float()).square().sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-3)

    def on_train_end(self):
        data = self.trainer.datamodule
        result = {"rows": sorted(self.seen), "split": data.split, "resumed": data.resumed}
        Path(self.trainer.default_root_dir, "result.json").write_text(json.dumps(result))
        self.trainer.save_checkpoint(Path(self.trainer.default_root_dir, "end.ckpt"))


class Data(pl.LightningDataModule):
    def __init__(self, data_slot=0, num_data_slots=1):
        super().__init__()
        self.files, self.resumed = range(6)[data_slot::num_data_slots], False

    def setup(self, stage):
        self.rows, self.split = list(self.files), torch.randperm(20).tolist()

    def train_dataloader(self):
        return DataLoader(self.rows)

    def state_dict(self):
        return {"resumed": True}

    def load_state_dict(self, state):
        self.resumed = state["resumed"]


def test_each_learner_reads_the_slot_that_the_syncer_assigns(tmp_path, monkeypatch):
    for name in ("PL_GLOBAL_SEED", "PL_SEED_WORKERS"):  # `train` sets them
        monkeypatch.setenv(name, "0")
    values = resolved("learners=1", "algorithm.max_learners=3")
    targets = {"module": f"{__name__}.Model", "data": f"{__name__}.Data"}
    values["task"] = {"name": "own"} | {part: {"_target_": path} for part, path in targets.items()}
    settings = ("learners=1", "algorithm.max_learners=3", "algorithm.fragments=1", "--stay")
    syncer = Syncer(tmp_path / "run", *settings)

    def result(learner, folder, steps, **options):
        values["trainer"]["max_steps"] = steps
        train(values, learner, tmp_path / folder, syncer.address, callbacks=[], **options)
        return json.loads((tmp_path / folder / "result.json").read_text())

    try:
        expected = result("0", "a", 4)
        named = result("paris", "b", 8)  # it cannot know its slot before it has joined
        moved = result("paris", "c", 12, checkpoint=tmp_path / "b/end.ckpt")
    finally:
        syncer.kill()
    assert (expected["rows"], named["rows"]) == ([0, 3], [1, 4])
    assert named["split"] == expected["split"]
    assert moved == named | {"resumed": True}
