"""A launched learner does not fill its disk, and trains on if the disk refuses checkpoints."""

from __future__ import annotations

import errno
from types import SimpleNamespace

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.plugins.io import TorchCheckpointIO

from dd_lightning.experiment.training.checkpoints import Checkpoints
from dd_lightning.supervision.logs import TRACEBACK, failure_reason

pytestmark = pytest.mark.unit
FULL = OSError(errno.ENOSPC, "No space left on device")


class Disk(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        if checkpoint["global_step"] in (2, 3):
            error = RuntimeError("unexpected pos 64 vs 0")  # as torch.save ends
            error.__context__ = FULL
            raise error
        super().save_checkpoint(checkpoint, path)


def fit(folder, steps, every=1):
    """Go on from the folder's checkpoint, and return the warnings."""
    said, old = [], next(folder.glob("epoch*.ckpt"), None)
    saver = Checkpoints(
        replaces_loaded=True, dirpath=folder, save_last="link", every_n_train_steps=every
    )
    trainer = pl.Trainer(
        accelerator="cpu",
        max_steps=steps,
        limit_val_batches=0,
        logger=False,
        plugins=[Disk()],
        callbacks=[saver],
    )
    trainer.strategy._joined = SimpleNamespace(_warn=said.append)
    trainer.fit(BoringModel(), ckpt_path=old)
    return said


@pytest.mark.filterwarnings("ignore::lightning.fabric.utilities.warnings.PossibleUserWarning")
@pytest.mark.filterwarnings("ignore:Checkpoint directory .* exists and is not empty")
@pytest.mark.parametrize(("stops", "kept"), [([3], 1), ([4], 4), ([1, 3], 1), ([1, 4, 5], 5)])
def test_it_keeps_only_the_newest_that_was_written(tmp_path, stops, kept):
    said = [warning for steps in stops for warning in fit(tmp_path, steps)]
    assert (tmp_path / "last.ckpt").exists()
    assert [torch.load(file)["global_step"] for file in tmp_path.iterdir()] == [kept] * 2
    assert "No space left on device" in said[0]


@pytest.mark.filterwarnings("ignore::lightning.fabric.utilities.warnings.PossibleUserWarning")
def test_an_end_between_two_checkpoints_is_saved(tmp_path):
    fit(tmp_path, 6, every=4)
    assert [torch.load(file)["global_step"] for file in tmp_path.iterdir()] == [6, 6]


def test_the_reason_of_a_crash_names_the_disk_behind_torchs_error(tmp_path):
    log = tmp_path / "log"
    log.write_text(f"{TRACEBACK}\nOSError: {FULL}\n\n{TRACEBACK}\nRuntimeError: unexpected pos\n")
    assert failure_reason(log) == "No space left on device, then RuntimeError: unexpected pos"
