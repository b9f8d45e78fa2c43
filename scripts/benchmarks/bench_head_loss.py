"""Memory, speed and gradients of the chunked head and loss, beside transformers' own loss.

python scripts/benchmarks/bench_head_loss.py [--tokens 8192 --width 2048 --device cuda]

The model has one layer, so the head is nearly all of its work. The two take turns. Memory is the
peak of a forward and backward pass above what was held before; time on a CPU is CPU time.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable
from pathlib import Path

import torch
from torch import Tensor

from dd_lightning.tasks.models import CausalLMModule

LENGTH = 512


def peak_bytes(device: torch.device) -> int:
    """Return the peak memory since the last call."""
    if device.type == "cuda":
        torch.cuda.synchronize()
        peak = torch.cuda.max_memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        return peak
    peak = 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    Path("/proc/self/clear_refs").write_text("5")  # Linux then resets the peak
    return peak


def measure(module: CausalLMModule, loss: Callable[[], Tensor]) -> tuple[int, float, Tensor]:
    """Return the added bytes, the seconds and the gradient of a forward and backward pass."""
    device = module.device
    clock = time.process_time if device.type == "cpu" else time.perf_counter
    peak_bytes(device)
    before = peak_bytes(device)
    start = clock()
    with torch.autocast(device.type, torch.bfloat16, enabled=device.type != "cpu"):
        value = loss()
    gradients = torch.autograd.grad(value, list(module.parameters()))
    used = peak_bytes(device) - before
    seconds = clock() - start
    return used, seconds, torch.cat([gradient.flatten() for gradient in gradients])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=2048, help=f"a multiple of {LENGTH}")
    parser.add_argument("--vocabulary", type=int, default=128_256)
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--device", type=torch.device, default="cpu")
    arguments = parser.parse_args()
    torch.manual_seed(0)
    sizes = {"vocab_size": arguments.vocabulary, "hidden_size": arguments.width}
    module = CausalLMModule(config=sizes | {"num_hidden_layers": 1})
    module.configure_model()
    module.to(arguments.device)
    ids = torch.randint(module.vocab_size, (arguments.tokens // LENGTH, LENGTH)).to(module.device)
    measure(module, lambda: module.loss({"input_ids": ids[:1, :8]}))  # warms up
    for _ in range(arguments.pairs):
        plain_bytes, plain_s, plain_gradient = measure(
            module, lambda: module(input_ids=ids, labels=ids, use_cache=False).loss
        )
        our_bytes, our_s, our_gradient = measure(module, lambda: module.loss({"input_ids": ids}))
        figures = {
            "plain_gb": plain_bytes / 1e9,
            "memory": our_bytes / plain_bytes,
            "speed": plain_s / our_s,
            "gradient_error": float((our_gradient - plain_gradient).norm() / plain_gradient.norm()),
        }
        print(json.dumps(figures), flush=True)


if __name__ == "__main__":
    main()
