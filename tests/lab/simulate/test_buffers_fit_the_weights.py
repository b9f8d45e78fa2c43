"""The global model's buffers fit its weights, however late the merges come back."""

import lightning.pytorch as pl
import pytest
import torch
from torch.nn.utils.parametrizations import spectral_norm

from tests.support.stand_in_runs import FAST, play, settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


class Normalized(pl.LightningModule):
    """Its validation loss is near 0 only if the running mean has followed the shifting input."""

    def __init__(self, own=0):
        super().__init__()
        self.shift = torch.nn.Parameter(torch.zeros(1))
        self.norm = torch.nn.BatchNorm1d(1)

    def training_step(self, batch, _):
        return self.norm(batch[:, None] + self.shift).mean() + (self.shift - 5).square().sum()

    def validation_step(self, batch, _):
        self.log("val_loss", (1.5 + self.shift - self.norm.running_mean).abs().sum())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.02)


class Spectral(Normalized):
    """Its vectors change their sign at random. The validation loss is the error of its norm."""

    def __init__(self, own=0):
        super().__init__()
        self.layer = spectral_norm(torch.nn.Linear(4, 4))

    def training_step(self, batch, index):
        sign = 1 if torch.rand(()) < 0.5 else -1
        for vector in self.layer.buffers():
            vector *= sign
        return super().training_step(batch, index) + 0 * self.layer(torch.ones(4)).sum()

    def validation_step(self, batch, _):
        self.log("val_loss", (torch.linalg.matrix_norm(self.layer.weight, 2) - 1).abs())


def final_loss(module, folder, round_trip_steps, more=""):
    more = f"simulate.parameters=null simulate.step_s=0.05 trainer.max_steps=200 {more}"
    settings = settings_of([FAST] * 3, more, rtts_ms=[50 * round_trip_steps] * 3)
    settings.values["task"]["module"]["_target_"] = f"{__name__}.{module.__name__}"
    return play(settings, folder).summary["loss"]["validation"]


@pytest.mark.parametrize("round_trip_steps", [6, 14])
def test_running_statistics_follow_the_weights(round_trip_steps, tmp_path):
    assert final_loss(Normalized, tmp_path, round_trip_steps) < 0.3


def test_a_spectral_norm_holds_although_the_learners_vectors_have_opposite_signs(tmp_path):
    assert final_loss(Spectral, tmp_path, 14) < 0.01


def test_buffers_that_each_learner_keeps_are_evaluated_as_they_are_exported(tmp_path):
    assert final_loss(Normalized, tmp_path, 1, "algorithm.buffers=false") < 0.3
