"""The step rate of a `causal_lm` learner beside a plain PyTorch loop over the same model.

python scripts/benchmarks/bench_causal_lm.py [--model ladder_35m --length 2048 --device cuda]

Both train on random tokens from memory with AdamW, a schedule and clipped gradients, in turns. The
learner hands its work to a real syncer, a process of its own, with the default algorithm. `rate` is
by the clock; `cpu_rate` is by the CPU time of all threads, and so also holds on a busy machine.
"""

from __future__ import annotations

import argparse
import json
import logging
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader

from dd_lightning import DecoupledDiLoCoStrategy
from dd_lightning.tasks.models import CausalLMModule

WARM_UP_STEPS = 6
AIM = 0.97
# of the default model, 3.3M parameters: a step takes some tenths of a second on one core
SMALL = {"num_hidden_layers": 4, "hidden_size": 256, "head_dim": 64, "intermediate_size": 704}


class Stopwatch(pl.Callback):
    """Clock and CPU time from the end of the warm-up to the end of the last step."""

    def __init__(self, device: torch.device, steps: int) -> None:
        self._device, self._marked, self._steps = device, (WARM_UP_STEPS, steps), 0
        self._marks: list[tuple[float, float]] = []

    def on_train_batch_end(self, *_: Any, **__: Any) -> None:
        self._steps += 1
        if self._steps in self._marked:
            if self._device.type != "cpu":
                torch.accelerator.synchronize()
            self._marks.append((time.perf_counter(), time.process_time()))

    @property
    def seconds(self) -> tuple[float, float]:
        (began, began_cpu), (ended, ended_cpu) = self._marks
        return ended - began, ended_cpu - began_cpu


def plain(module: CausalLMModule, batches: list[Any], device: torch.device) -> Stopwatch:
    """The loop that one would write with transformers alone."""
    model, watch = module.build(weights=True).to(device).train(), Stopwatch(device, len(batches))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(batches))
    for batch in batches:
        ids = batch["input_ids"].to(device)
        with torch.autocast(device.type, torch.bfloat16, enabled=device.type != "cpu"):
            loss = model(input_ids=ids, labels=ids, use_cache=False).loss
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        watch.on_train_batch_end()
    return watch


def learner(module: CausalLMModule, batches: list[Any], device: torch.device) -> Stopwatch:
    """The task under our strategy."""
    watch = Stopwatch(device, len(batches))
    with syncer() as (address, folder):
        pl.Trainer(
            strategy=DecoupledDiLoCoStrategy(address, learner="0", data="none"),  # type: ignore[abstract]
            accelerator=device.type,
            devices=1,
            precision="32-true" if device.type == "cpu" else "bf16-mixed",
            max_steps=len(batches),
            gradient_clip_val=1.0,
            log_every_n_steps=10,
            callbacks=[watch],
            default_root_dir=folder,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        ).fit(module, DataLoader(batches, batch_size=None))  # type: ignore[arg-type]
    return watch


@contextmanager
def syncer() -> Iterator[tuple[str, str]]:
    """The address of a syncer for one learner, and its folder."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{free.getsockname()[1]}"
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
    arguments = parser.parse_args()
    logging.disable(logging.INFO)
    warnings.simplefilter("ignore", UserWarning)  # Lightning's advice on loaders
    settings = {"model": arguments.model} if arguments.model else {"config": SMALL}
    rates = []
    for pair in range(arguments.pairs):
        seconds = {}
        for run in (plain, learner)[:: 1 if pair % 2 else -1]:
            torch.manual_seed(pair)
            module = CausalLMModule(**settings, optimizer={"lr": 3e-4, "warmup_steps": 0})
            shape = (WARM_UP_STEPS + arguments.steps, arguments.batch, arguments.length)
            batches = [{"input_ids": ids} for ids in torch.randint(module.vocab_size, shape)]
            seconds[run] = run(module, batches, arguments.device).seconds
        rate, cpu_rate = (a / b for a, b in zip(seconds[plain], seconds[learner], strict=True))
        step_s = seconds[plain][0] / arguments.steps
        rates.append({"rate": rate, "cpu_rate": cpu_rate, "plain_step_s": step_s})
        print(json.dumps(rates[-1]), flush=True)
    medians = {name: statistics.median(one[name] for one in rates) for name in rates[0]}
    print(json.dumps({"median": medians, "aim": AIM}))


if __name__ == "__main__":
    main()
