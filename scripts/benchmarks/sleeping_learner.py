"""A learner with GPT-2's shapes that sleeps for its steps, as one waits for a GPU.

`bench_real_size.py` starts it. It learns nothing: each step adds noise to some rows of every
tensor. Only the vectors have gradients, so its optimizer's state is small.
"""

from __future__ import annotations

import argparse
import time
from typing import Any

import torch
from torch import nn

import dd_lightning

VOCABULARY = 50257
LENGTH = 1024
TURNS = 24  # each row moves once in so many steps


def gpt2(width: int, depth: int) -> nn.Module:
    """Return a module with the tensors of GPT-2, whose head is tied to its embedding."""

    def block() -> nn.Module:
        shapes = {"qkv": (1, 3), "out": (1, 1), "up": (1, 4), "down": (4, 1)}
        layers = {name: nn.Linear(a * width, b * width) for name, (a, b) in shapes.items()}
        return nn.ModuleDict({**layers, "ln_1": nn.LayerNorm(width), "ln_2": nn.LayerNorm(width)})

    tables = {"wte": nn.Embedding(VOCABULARY, width), "wpe": nn.Embedding(LENGTH, width)}
    return nn.ModuleDict({**tables, "blocks": nn.ModuleList(block() for _ in range(depth))})


class NoisyAdamW(torch.optim.AdamW):
    """AdamW for the vectors, and cheap noise for the matrices."""

    _noise = 1e-3 * torch.randn(2**24)
    _turn = 0

    def step(self, closure: Any = None) -> Any:
        """Move every vector, and the rows of each matrix whose turn it is."""
        self._turn = (self._turn + 1) % TURNS
        for tensor in self.param_groups[0]["params"]:
            if tensor.ndim == 1:
                tensor.grad = torch.randn_like(tensor)
                continue
            rows = tensor.detach()[self._turn :: TURNS]
            start = int(torch.randint(len(self._noise) - rows.numel(), ()))
            rows += self._noise[start : start + rows.numel()].view_as(rows)
        return super().step(closure)


def main() -> None:
    """Take part in the run that the environment names."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, kind in {"width": int, "depth": int, "steps": int, "step_s": float}.items():
        parser.add_argument(name, type=kind)
    arguments = parser.parse_args()
    torch.manual_seed(0)
    model = gpt2(arguments.width, arguments.depth)
    optimizer = NoisyAdamW(model.parameters(), lr=1e-4)
    with dd_lightning.Learner(model, optimizer, max_steps=arguments.steps) as learner:
        while not learner.done:
            began_s = time.monotonic()
            optimizer.step()
            time.sleep(max(0.0, began_s + arguments.step_s - time.monotonic()))
            learner.step(tokens=LENGTH)


if __name__ == "__main__":
    main()
