"""What many small tensors cost a learner, beside 32 tensors of the same total size.

    python scripts/benchmarks/bench_learner_tensors.py [--tensors 20000] [--elements 1200]

All figures are the learner's CPU time, with a real syncer on loopback. Those of its threads are for
one merged fragment. The start and the resume include the first step. The export is a process of its
own, and is also compared with one that loads the checkpoint with torch and writes safetensors.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

from dd_lightning import Learner
from dd_lightning.learner.exchange.compiling import compile_codecs

FEW = 32  # tensors
COLUMNS = 40
FRAGMENTS = 16
PATIENCE_S = 5.0  # for a merge
COMMAND = (sys.executable, "-m", "dd_lightning.cli")
PEER = """
import sys, torch, safetensors.torch
weights = torch.load(sys.argv[1], mmap=True)["state_dict"]
safetensors.torch.save_file({name: own.clone() for name, own in weights.items()}, sys.argv[2])
"""


def seconds_of(*command: Any) -> float:
    """Return the CPU time of a process."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, check=True, capture_output=True, timeout=900)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def step(learner: Learner, weights: list[torch.Tensor]) -> tuple[float, float, int]:
    """Make a step and wait. Return this thread's time, the others', and how many merges came."""
    assert learner.session is not None
    with torch.no_grad():
        torch._foreach_mul_(weights, 0.999)
    learner.optimizers[0].step()
    merges = learner.session.traffic["fragments"]
    others_s = time.process_time() - time.thread_time()
    began_s = time.thread_time()
    learner.step(tokens=1000)
    own_s = time.thread_time() - began_s
    deadline_s = time.monotonic() + PATIENCE_S
    while learner.session.traffic["fragments"] == merges and time.monotonic() < deadline_s:
        time.sleep(0.02)
    time.sleep(0.05)  # in which the next round opens
    others_s = time.process_time() - time.thread_time() - others_s
    return own_s, others_s, learner.session.traffic["fragments"] - merges


def train(model: nn.Module, address: str) -> dict[str, float]:
    weights: list[torch.Tensor] = list(model.parameters())
    optimizer = torch.optim.SGD(weights)
    found = {}
    state = None
    for life in ("start", "resume"):
        began_s = time.process_time()
        learner = Learner(model, optimizer, syncer=address, learner="0", takeover=True)
        if state is not None:
            learner.load_state_dict(state)
        learner.start()
        step(learner, weights)
        found[life] = time.process_time() - began_s
        if state is None:
            times = [step(learner, weights) for _ in range(2 * FRAGMENTS)][FRAGMENTS:]
            own_s, others_s, merges = map(sum, zip(*times, strict=True))
            found |= {"training thread": own_s / merges, "other threads": others_s / merges}
            state = learner.state_dict()
            learner.leave(says_goodbye=False)
    learner.end()
    return found


def measure(tensors: int, rows: int) -> dict[str, float]:
    model = nn.ModuleList(nn.Linear(COLUMNS, rows, bias=False) for _ in range(tensors))
    settings = ["learners=1", "algorithm.merge=average"]
    settings += [f"algorithm.{name}={FRAGMENTS}" for name in ("fragments", "sync_every")]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "run")
        command = [*COMMAND, "syncer", "--run-dir", str(folder), *settings]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as syncer:
            try:
                assert syncer.stdout is not None
                found = train(model, json.loads(syncer.stdout.readline())["listening"])
                with contextlib.suppress(subprocess.TimeoutExpired):
                    syncer.wait(300)
            finally:
                syncer.kill()
        out = ("--format", "safetensors", "--out", Path(name, "ours.safetensors"))
        found["export"] = seconds_of(*COMMAND, "export", folder, *out)
        checkpoint = max(folder.glob("syncer/step-*.ckpt"))
        found["peer"] = seconds_of(sys.executable, "-c", PEER, checkpoint, Path(name, "peer"))
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tensors", type=int, default=20_000)
    parser.add_argument("--elements", type=int, default=1200, help="of each small tensor")
    options = parser.parse_args()
    torch.set_num_threads(1)
    rows = options.elements // COLUMNS
    compile_codecs(nn.Linear(4096, 4096))  # so that neither pays for what is loaded once
    many = measure(options.tensors, rows)
    few = measure(FEW, rows * options.tensors // FEW)
    for name in ("training thread", "other threads", "start", "resume", "export"):
        more_us = 1e6 * (many[name] - few[name]) / options.tensors
        more_us *= FRAGMENTS if "thread" in name else 1
        print(
            f"{name}: {1e3 * many[name]:,.1f} ms, {many[name] / few[name]:.2f} times that of "
            f"{FEW} tensors; {more_us:.1f} µs more for each tensor"
        )
    ratios = [f"{found['export'] / found['peer']:.2f}" for found in (many, few)]
    print(f"export beside torch with safetensors: {ratios[0]}, and {ratios[1]} for {FEW} tensors")


if __name__ == "__main__":
    main()
