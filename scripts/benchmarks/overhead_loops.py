"""The training loops without Lightning's Trainer that `bench_overhead.py` times.

Each trains the same small language model on batches of `size` random sequences, as a learner where
it is given a syncer's address, and calls `stepped` after each step.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import dd_lightning

VOCABULARY = 256
LENGTH = 64
WIDTH = 128


class LanguageModel(nn.Module):
    """Two transformer layers."""

    def __init__(self) -> None:
        super().__init__()
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True)
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.head = nn.Linear(WIDTH, VOCABULARY)
        self.layers = nn.TransformerEncoder(layer, 2)

    def forward(self, input_ids: Tensor) -> dict[str, Tensor]:
        logits = self.head(self.layers(self.embedding(input_ids)))
        return {"loss": nn.functional.cross_entropy(logits.flatten(0, 1), input_ids.flatten())}


def add_frozen(module: nn.Module, count: int) -> None:
    """Add `count` small tensors that are never trained, like the base model below an adapter."""
    if count:
        tensors = (nn.Parameter(torch.ones(64), requires_grad=False) for _ in range(count))
        module.add_module("frozen", nn.ParameterList(tensors))


def _samples(count: int) -> Any:
    return [{"input_ids": ids} for ids in torch.randint(VOCABULARY, (count, LENGTH))]


def _optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(
        [parameter for parameter in model.parameters() if parameter.requires_grad], 1e-4
    )


def plain(
    model: nn.Module, steps: int, size: int, syncer: str | None, stepped: Callable[[], None]
) -> None:
    """A loop of PyTorch alone."""
    optimizer = _optimizer(model)
    learner = None
    if syncer:
        learner = dd_lightning.Learner(model, optimizer, max_steps=steps, syncer=syncer, learner=0)
    with learner or contextlib.nullcontext():
        for batch in DataLoader(_samples(steps * size), size):
            loss = model(**batch)["loss"]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if learner:
                learner.step(tokens=size * LENGTH, loss=loss)
            stepped()


def fabric(
    model: nn.Module, steps: int, size: int, syncer: str | None, stepped: Callable[[], None]
) -> None:
    """Train the model under Fabric."""
    from lightning.fabric import Fabric

    strategy: Any = dd_lightning.FabricStrategy(syncer, 0) if syncer else "auto"
    fabric_run = Fabric(accelerator="cpu", devices=1, strategy=strategy)
    model, optimizer = fabric_run.setup(model, _optimizer(model))
    loader: Any = fabric_run.setup_dataloaders(DataLoader(_samples(steps * size), size))
    for batch in loader:
        fabric_run.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        stepped()
    if syncer:
        strategy.learner.end()


def hugging_face(
    model: nn.Module, steps: int, size: int, syncer: str | None, stepped: Callable[[], None]
) -> None:
    """Train the model under Hugging Face's Trainer."""
    from transformers import Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_callback import PrinterCallback

    class Stepped(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            stepped()

    ours = [dd_lightning.DecoupledDiLoCoCallback(syncer, 0)] if syncer else []
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            folder,
            max_steps=steps,
            per_device_train_batch_size=size,
            save_strategy="no",
            disable_tqdm=True,
            use_cpu=True,
        )
        trainer = Trainer(
            model,
            arguments,
            train_dataset=_samples(steps * size),
            optimizers=(_optimizer(model), None),
            callbacks=[Stepped(), *ours],  # the last upload is no part of a step
        )
        trainer.remove_callback(PrinterCallback)
        trainer.train()


LOOPS = {"plain": plain, "fabric": fabric, "hugging_face": hugging_face}
