"""On a GPU, a stream's batches come from loader processes, in pinned memory."""

from __future__ import annotations

import tempfile
import warnings
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(900),
]


def train_from_a_stream():
    from dd_lightning.tasks.streaming import TextStreamDataModule
    from tests.small_models import small, trainer
    from tests.support.streamed_data import document, write_texts

    warnings.simplefilter("ignore", UserWarning)
    pinned = []

    class Watched(TextStreamDataModule):
        def on_before_batch_transfer(self, batch, dataloader_idx):
            pinned.append(batch["input_ids"].is_pinned())
            return batch

    with tempfile.TemporaryDirectory() as folder:
        file = write_texts(Path(folder, "a.parquet"), map(document, range(99)))
        data = Watched(file, validation=False, sequence_length=8, batch_size=2)
        run = trainer(accelerator="cuda", max_steps=2, default_root_dir=folder)
        run.fit(small("causal_lm"), datamodule=data)
    return [pinned, data.num_workers > 0, data.batches_consumed]


def test_batches_are_pinned_and_made_by_loader_processes(gpus):
    assert gpus.run(train_from_a_stream) == [[True, True], True, 2]
