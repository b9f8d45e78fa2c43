"""Train a Hugging Face model with Lightning's Trainer.

dd-lightning run --learners 2 docs/examples/gpt.py
"""

import lightning.pytorch as pl
import torch
from transformers import GPT2Config, GPT2LMHeadModel


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        config = GPT2Config(vocab_size=32, n_positions=16, n_embd=16, n_layer=1, n_head=2)
        self.gpt = GPT2LMHeadModel(config)

    def training_step(self, batch, _):
        return self.gpt(**batch, labels=batch["input_ids"]).loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


if __name__ == "__main__":
    ids = (torch.arange(16) + torch.randint(32, (512, 1))) % 32
    data = [{"input_ids": row, "attention_mask": torch.ones_like(row)} for row in ids]
    trainer = pl.Trainer(strategy="decoupled_diloco", devices=1, max_steps=1000)
    trainer.fit(Model(), torch.utils.data.DataLoader(data, 16, shuffle=True))
