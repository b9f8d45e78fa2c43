"""The global model's batch norms fit its weights, however late the merges come back."""

import lightning.pytorch as pl
import pytest
import torch

from tests.stand_in_runs import FAST, play, settings_of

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


@pytest.mark.parametrize("round_trip_steps", [6, 14])
def test_running_statistics_follow_the_weights(round_trip_steps, tmp_path):
    more = "simulate.parameters=null simulate.step_s=0.05 trainer.max_steps=200"
    settings = settings_of([FAST] * 2, more, rtts_ms=[50 * round_trip_steps] * 2)
    settings.values["task"]["module"]["_target_"] = f"{__name__}.Normalized"
    assert play(settings, tmp_path).summary["loss"]["validation"] < 0.3
