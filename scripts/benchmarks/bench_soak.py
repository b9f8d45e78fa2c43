"""Whether a long run keeps merging, and whether its syncer's memory levels off.

    python scripts/benchmarks/bench_soak.py [--merges 30000] [--step-s 0.04] [--folder FOLDER]

Two learners train a tiny model, and each of their steps brings about one merge. Run it beside other
work: on a busy machine the links seem to change their speed, and their bits fall and rise.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import multiprocessing
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

LEARNERS = ("a", "b")
SETTINGS = ("learners=2", "algorithm.fragments=8", "algorithm.sync_every=8")
POLL_S = 1.0
FROZEN_S = 600.0  # without a merge, after which the trial gives up


def train(name: str, address: str, step_s: float) -> None:
    """Train until this process is ended."""
    import torch

    import dd_lightning

    torch.set_num_threads(1)
    model = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(8)))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
    with dd_lightning.Learner(
        model, optimizer, syncer=address, learner=name, max_steps=10**7
    ) as learner:
        while not learner.done:
            inputs = torch.randn(8, 16)
            loss = torch.nn.functional.mse_loss(model(inputs), inputs.sin())
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(step_s)
            learner.step(tokens=len(inputs), loss=loss)


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"tcp://127.0.0.1:{listener.getsockname()[1]}"


def wait_for_merges(folder: Path, merges: int) -> None:
    """Return once the run has made so many merges."""
    status = folder / "syncer" / "status.json"
    made = 0
    moved_s = time.monotonic()
    while made < merges:
        time.sleep(POLL_S)
        if status.exists() and (count := json.loads(status.read_text())["merges"]) > made:
            made = count
            moved_s = time.monotonic()
        if time.monotonic() > moved_s + FROZEN_S:
            raise TimeoutError(f"nothing was merged for {FROZEN_S:g} s, after {made} merges")


def describe_merges(folder: Path) -> None:
    """Print the longest time without a merge, of the run and of each learner."""
    from dd_lightning.records.tape import read_events

    merges = [row for row in read_events(folder) if row["event"] == "merge"]
    for name in ("the run", *LEARNERS):
        times = [row["t_s"] for row in merges if name in ("the run", *row["contributors"])]
        longest_s = max(later - earlier for earlier, later in itertools.pairwise(times))
        print(f"{name}: {len(times):,} merges, at most {longest_s:.1f} s apart")


def soak(folder: Path, merges: int, step_s: float) -> None:
    address = free_address()
    command = ["syncer", "--listen", address, "--run-dir", str(folder), *SETTINGS]
    with contextlib.ExitStack() as processes:
        syncer = subprocess.Popen([sys.executable, "-m", "dd_lightning.cli", *command])
        processes.callback(syncer.wait)
        processes.callback(syncer.terminate)
        for name in LEARNERS:
            learner = multiprocessing.Process(target=train, args=(name, address, step_s))
            learner.start()
            processes.callback(learner.kill)
        for tenth in range(1, 11):
            wait_for_merges(folder, tenth * merges // 10)
            private_mb = psutil.Process(syncer.pid).memory_full_info().uss / 1e6
            print(
                f"{tenth * merges // 10:,} merges: the syncer has {private_mb:.2f} MB", flush=True
            )
    describe_merges(folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--merges", type=int, default=30_000)
    parser.add_argument("--step-s", type=float, default=0.04)
    parser.add_argument("--folder", type=Path, help="keeps the run; by default a temporary one")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        soak(arguments.folder or Path(temporary), arguments.merges, arguments.step_s)


if __name__ == "__main__":
    main()
