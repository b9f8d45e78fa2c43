"""Short runs with default settings: are two learners ever worse than one alone?

python scripts/studies/compare_defaults.py [gan cnn gpt] [--seeds 1 2 3] [--steps 300]

Each is an ordinary Lightning program. It trains once by itself and once with `dd-lightning run
--learners 2`, as many steps. Compared is the global model, on samples that nobody trains on.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import lightning.pytorch as pl
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

PAGES = Path(__file__).resolve().parents[2] / "docs"
ALONE = "alone"
TOGETHER = "two learners"


class Cnn(pl.LightningModule):
    """Which of eight gratings is in a noisy picture? Its measure is the loss."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(
            *(nn.Conv2d(1, 16, 5, 2), nn.BatchNorm2d(16), nn.ReLU()),
            *(nn.Conv2d(16, 32, 3, 2), nn.BatchNorm2d(32), nn.ReLU()),
            *(nn.Flatten(), nn.Linear(32, 8)),
        )

    @staticmethod
    def data(count: int) -> TensorDataset:
        kinds = torch.randint(0, 8, (count,))
        rows, columns = torch.meshgrid(torch.arange(12.0), torch.arange(12.0), indexing="ij")
        angles = kinds * torch.pi / 8
        along = rows * angles.cos()[:, None, None] + columns * angles.sin()[:, None, None]
        pictures = (along + 6 * torch.rand(count, 1, 1)).sin() + 1.5 * torch.randn(count, 12, 12)
        return TensorDataset(pictures[:, None], kinds)

    def training_step(self, batch: list[Tensor], _: int) -> Tensor:
        return functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), 2e-3)

    @torch.no_grad()
    def measure(self, data: TensorDataset) -> float:
        return float(self.training_step(list(data.tensors), 0))


class Gpt(Cnn):
    """The next byte of this project's documentation."""

    def __init__(self) -> None:
        super().__init__()
        self.places = nn.Parameter(0.02 * torch.randn(32, 64))
        self.embed = nn.Embedding(256, 64)
        layer = nn.TransformerEncoderLayer(64, 4, 256, 0.0, "gelu", batch_first=True)
        self.net = nn.TransformerEncoder(layer, 2)
        self.head = nn.Linear(64, 256)

    @staticmethod
    def data(count: int) -> TensorDataset:
        text = b"".join(page.read_bytes() for page in sorted(PAGES.glob("*.md")))
        found = torch.frombuffer(bytearray(text), dtype=torch.uint8)
        begins = torch.randint(0, len(found) - 33, (count,))
        return TensorDataset(found[begins[:, None] + torch.arange(33)].long())

    def training_step(self, batch: list[Tensor], _: int) -> Tensor:
        given = batch[0][:, :-1]
        wanted = batch[0][:, 1:]
        mask = nn.Transformer.generate_square_subsequent_mask(32)
        hidden = self.net(self.embed(given) + self.places, mask, is_causal=True)
        return functional.cross_entropy(self.head(hidden).flatten(0, 1), wanted.flatten())


class Gan(pl.LightningModule):
    """Points on a ring; its measure is the distance of distributions (energy distance)."""

    automatic_optimization = False

    def __init__(self) -> None:
        super().__init__()
        self.maker = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU())
        self.maker.append(nn.Linear(64, 2))
        self.judge = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU())
        self.judge.append(nn.Linear(64, 1))

    @staticmethod
    def data(count: int) -> TensorDataset:
        angles = 2 * torch.pi * torch.rand(count)
        ring = torch.stack((angles.cos(), angles.sin()), 1)
        return TensorDataset(ring + 0.05 * torch.randn(count, 2))

    def training_step(self, batch: list[Tensor], _: int) -> None:
        made = self.maker(torch.randn(len(batch[0]), 4))
        (maker, judge) = self.optimizers()
        judge.zero_grad()
        said = functional.softplus(self.judge(made.detach())) + functional.softplus(
            -self.judge(batch[0])
        )
        self.manual_backward(said.mean())
        judge.step()
        maker.zero_grad()
        self.manual_backward(functional.softplus(-self.judge(made)).mean())
        maker.step()

    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        return [torch.optim.Adam(part.parameters(), 2e-3, (0.0, 0.9))
                for part in (self.maker, self.judge)]  # fmt: skip

    @torch.no_grad()
    def measure(self, data: TensorDataset) -> float:
        real = data.tensors[0]
        made = self.maker(torch.randn(len(data), 4))
        between = torch.cdist(real, made).mean()
        within = torch.cdist(made, made).mean()
        return float(2 * between - within - torch.cdist(real, real).mean())


KINDS = {"gan": Gan, "cnn": Cnn, "gpt": Gpt}


def train(kind: str, seed: int, steps: int, found: Path) -> None:
    """What a user's own program does."""
    torch.set_num_threads(1)
    learner = os.environ.get("DD_LEARNER")
    pl.seed_everything(1000 * seed + int(learner or 0))
    module = KINDS[kind]()
    trainer = pl.Trainer(
        strategy="auto" if learner is None else "decoupled_diloco",
        max_steps=steps * (2 if kind == "gan" else 1),  # it has two optimizers
        accelerator="cpu",
        enable_progress_bar=False,
        enable_checkpointing=False,
        logger=False,
    )
    size = 128 if kind == "gan" else 32
    trainer.fit(module, DataLoader(KINDS[kind].data(size * steps), size))
    if learner is not None:
        trainer.strategy.load_global(module)
    torch.manual_seed(0)
    if learner in (None, "0"):
        found.write_text(str(module.eval().measure(KINDS[kind].data(2000))))


def compare(kind: str, seeds: list[int], steps: int) -> bool:
    """Print both; whether two are as good as one, but for the spread."""
    measured: dict[str, list[float]] = {ALONE: [], TOGETHER: []}
    for seed in seeds:
        for how, numbers in measured.items():
            with tempfile.TemporaryDirectory() as folder:
                found = Path(folder) / "measure"
                script = [__file__, "--train", kind, str(seed), str(steps), str(found)]
                command = [sys.executable, *script]
                if how == TOGETHER:
                    command = [sys.executable, "-m", "dd_lightning.cli", "run", *script]
                subprocess.run(command, cwd=folder, check=True, capture_output=True)
                numbers.append(float(found.read_text()))
    means = {how: statistics.mean(numbers) for how, numbers in measured.items()}
    spread = max(statistics.stdev(numbers) for numbers in measured.values())
    text = ", ".join(
        f"{how} {means[how]:.4f} ({' '.join(f'{number:.4f}' for number in numbers)})"
        for how, numbers in measured.items()
    )
    print(f"{kind}, {steps} steps: {text}", flush=True)
    return means[TOGETHER] <= means[ALONE] + spread


def main() -> int:
    if "--train" in sys.argv:
        kind, seed, steps, found = sys.argv[sys.argv.index("--train") + 1 :]
        train(kind, int(seed), int(steps), Path(found))
        return 0
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("kinds", nargs="*", default=list(KINDS), help=" | ".join(KINDS))
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=300)
    options = parser.parse_args()
    return 0 if all([compare(kind, options.seeds, options.steps) for kind in options.kinds]) else 1


if __name__ == "__main__":
    sys.exit(main())
