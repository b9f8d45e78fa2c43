"""Train a tiny LLaVA from scratch to answer questions about handwritten digits.

dd-lightning run --learners 2 docs/examples/vlm.py
"""

import lightning.pytorch as pl
import torch
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader
from transformers import CLIPVisionConfig, LlamaConfig, LlavaConfig, LlavaForConditionalGeneration

from dd_lightning import DecoupledDiLoCoStrategy

WORDS = ["<image>", "what", "digit", "is", "parity", "has", "it", "even", "odd", *"0123456789"]
PATCHES = 4  # of an image; each takes the place of one <image> token
HELD_OUT = 600  # samples, two for each image
Batch = dict[str, torch.Tensor]


def load_samples() -> list[Batch]:
    """Return two questions about each image. Only the last token, the answer, has a loss."""
    digits = load_digits()
    samples = []
    for image, digit in zip(digits.images, digits.target, strict=True):
        pixels = torch.tensor(image / 8 - 1, dtype=torch.float32).unsqueeze(0)
        parity = "odd" if digit % 2 else "even"
        for text in (f"what digit is it {digit}", f"what parity has it {parity}"):
            ids = torch.tensor([WORDS.index(word) for word in ["<image>"] * PATCHES + text.split()])
            labels = ids.clone()
            labels[:-1] = -100
            samples.append({"pixel_values": pixels, "input_ids": ids, "labels": labels})
    return samples


class Model(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        size = dict(
            hidden_size=48, intermediate_size=96, num_hidden_layers=1, num_attention_heads=4
        )
        config = LlavaConfig(
            vision_config=CLIPVisionConfig(image_size=8, patch_size=4, num_channels=1, **size),
            text_config=LlamaConfig(vocab_size=len(WORDS), **size),
            image_token_index=WORDS.index("<image>"),
            vision_feature_layer=-1,
        )
        self.llava = LlavaForConditionalGeneration(config)

    def training_step(self, batch: Batch, _: int) -> torch.Tensor:
        return self.llava(**batch).loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=2e-3)


if __name__ == "__main__":
    torch.manual_seed(0)  # all learners draw the same first weights
    samples = load_samples()
    model = Model()
    strategy = DecoupledDiLoCoStrategy(data="shard")
    trainer = pl.Trainer(strategy=strategy, devices=1, max_steps=400)
    trainer.fit(model, DataLoader(samples[:-HELD_OUT], batch_size=32, shuffle=True))

    strategy.load_global(model)
    held_out = torch.utils.data.default_collate(samples[-HELD_OUT:])
    with torch.no_grad():
        answers = model.eval().llava(**held_out).logits[:, -2].argmax(-1)
    print(f"held-out accuracy: {(answers == held_out['labels'][:, -1]).float().mean():.3f}")
