"""Train a GAN with two optimizers under manual optimization.

dd-lightning run --learners 2 docs/examples/gan.py
"""

import lightning.pytorch as pl
import torch
from torch import nn
from torch.nn.functional import softplus


class GAN(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.generator = nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 2))
        self.critic = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 1))

    def training_step(self, real, _):
        for_generator, for_critic = self.optimizers()
        fake = self.generator(torch.randn(len(real), 4, device=self.device))
        loss = softplus(-self.critic(real)) + softplus(self.critic(fake.detach()))
        for_critic.zero_grad()
        self.manual_backward(loss.mean())
        for_critic.step()
        for_generator.zero_grad()
        self.manual_backward(softplus(-self.critic(fake)).mean())
        for_generator.step()

    def configure_optimizers(self):
        parts = self.generator, self.critic
        return [torch.optim.Adam(part.parameters(), lr=1e-3) for part in parts]


if __name__ == "__main__":
    angles = 6.28 * torch.rand(2048, 1)
    circle = torch.cat([angles.cos(), angles.sin()], 1)
    # Lightning counts the steps of both optimizers, so these are 1,000 batches.
    trainer = pl.Trainer(strategy="decoupled_diloco", devices=1, max_steps=2000)
    trainer.fit(GAN(), torch.utils.data.DataLoader(circle, 32, shuffle=True))
