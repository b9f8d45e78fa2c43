"""The step rate of a `causal_lm` learner beside a plain PyTorch loop over the same model.

python scripts/benchmarks/bench_causal_lm.py [--model ladder_35m --length 2048 --device cuda]

Both train on random tokens from memory with AdamW, a schedule and clipped gradients, in turns. The
learner hands its work to a real syncer, a process of its own, with `algorithm=paper`. `rate` is
by the clock; `cpu_rate` is by the CPU time of all threads, and so also holds on a busy machine.
"""

from __future__ import annotations

import argparse
import json
import logging
import statistics
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader
from turns import in_turns

from dd_lightning import DecoupledDiLoCoStrategy
from dd_lightning.tasks.models import CausalLMModule
from dd_lightning.transport.addresses import free_pair

WARM_UP_TURNS = 6
ACCELERATOR_TURN_STEPS = 8  # so that the host can run ahead of the device
AIM = 0.97
# of the default model, 3.3M parameters: a step takes some tenths of a second on one core
SMALL = {"num_hidden_layers": 4, "hidden_size": 256, "head_dim": 64, "intermediate_size": 704}


@dataclass
class Run:
    """The two loops over one model and its batches. Each calls `end_turn` after `turn` steps."""

    module: CausalLMModule
    batches: list[Any]
    device: torch.device
    turn: int

    def plain(self, end_turn: Callable[[], None]) -> None:
        """The loop that one would write with transformers alone."""
        device = self.device
        model = self.module.build(weights=True).to(device).train()
        optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(self.batches))
        for index, batch in enumerate(self.batches):
            ids = batch["input_ids"].to(device)
            with torch.autocast(device.type, torch.bfloat16, enabled=device.type != "cpu"):
                loss = model(input_ids=ids, labels=ids, use_cache=False).loss
            optimizer.zero_grad()
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            self._stepped(index, end_turn)

    def learner(self, address: str, folder: str, end_turn: Callable[[], None]) -> None:
        """The task under our strategy."""
        watch = LambdaCallback(on_train_batch_end=lambda *args: self._stepped(args[-1], end_turn))
        pl.Trainer(
            strategy=DecoupledDiLoCoStrategy(address, learner="0", data="none"),  # type: ignore[abstract]
            accelerator=self.device.type,
            devices=1,
            precision="32-true" if self.device.type == "cpu" else "bf16-mixed",
            max_steps=len(self.batches),
            gradient_clip_val=1.0,
            log_every_n_steps=10,
            callbacks=[watch],
            default_root_dir=folder,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        ).fit(self.module, DataLoader(self.batches, batch_size=None))  # type: ignore[arg-type]

    def _stepped(self, index: int, end_turn: Callable[[], None]) -> None:
        if (index + 1) % self.turn == 0:
            if self.device.type != "cpu":
                torch.accelerator.synchronize()
            end_turn()


@contextmanager
def syncer() -> Iterator[tuple[str, str]]:
    """The address of a syncer for one learner, and its folder."""
    address = f"tcp://127.0.0.1:{free_pair('127.0.0.1')}"
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "dd_lightning.cli", "syncer", "--listen", address]
        command += ["--run-dir", f"{folder}/run", "learners=1", "algorithm.preset=paper"]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            yield address, folder
        finally:
            process.kill()
            process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", help="as task.module.model; default: a small one")
    parser.add_argument("--length", type=int, default=256, help="tokens of a sequence")
    parser.add_argument("--batch", type=int, default=4, help="sequences of a step")
    parser.add_argument("--steps", type=int, default=48, help="that count, of each run")
    parser.add_argument("--pairs", type=int, default=5, help="of runs")
    parser.add_argument("--device", type=torch.device, default="cpu")
    parser.add_argument("--control", action="store_true", help="no learner: shows the noise")
    arguments = parser.parse_args()
    logging.disable(logging.INFO)
    warnings.simplefilter("ignore", UserWarning)  # Lightning's advice on loaders
    settings = {"model": arguments.model} if arguments.model else {"config": SMALL}
    turn = 1 if arguments.device.type == "cpu" else ACCELERATOR_TURN_STEPS
    shape = (WARM_UP_TURNS * turn + arguments.steps, arguments.batch, arguments.length)
    rates = []
    for pair in range(arguments.pairs):
        torch.manual_seed(pair)
        module = CausalLMModule(**settings, optimizer={"lr": 3e-4, "warmup_steps": 0})
        batches = [{"input_ids": ids} for ids in torch.randint(module.vocab_size, shape)]
        run = Run(module, batches, arguments.device, turn)
        with syncer() as (address, folder):
            compared = run.plain if arguments.control else partial(run.learner, address, folder)
            first, second = in_turns([run.plain, compared], WARM_UP_TURNS)
        plain_s = sum(turn.seconds for turn in first)
        rates.append(
            {
                "rate": plain_s / sum(turn.seconds for turn in second),
                "cpu_rate": sum(turn.cpu_s for turn in first) / sum(turn.cpu_s for turn in second),
                "plain_step_s": plain_s / (len(first) * turn),
            }
        )
        print(json.dumps(rates[-1]), flush=True)
    medians = {name: statistics.median(rate[name] for rate in rates) for name in rates[0]}
    print(json.dumps({"median": medians, "aim": AIM}))


if __name__ == "__main__":
    main()
