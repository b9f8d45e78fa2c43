"""What the mirror costs merging: merges a second beside an upload, and without one.

    python scripts/benchmarks/bench_mirror.py [--parameters 300000000] [--mirror s3://BUCKET/bench]

The syncer merges one of 24 fragments without a pause, while a checkpoint of the whole model
(8 bytes a parameter) is copied. A run has such a copy once in `mirror_every_s` at most.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import torch
from bench_merge import SyncerSide

from dd_lightning.files import replacing
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.saving.checkpoints import mirror_interval_s
from dd_lightning.stored.checkpoint import FORMAT, STATE_KEY
from dd_lightning.syncer.folder import Started
from dd_lightning.syncer.mirror import Mirror

FRAGMENTS = 24
LEARNERS = 4
ALONE_S = 3.0


def merge_until(side: SyncerSide, is_over: Callable[[], bool]) -> tuple[float, int]:
    """Merge until `is_over()`; return the merges per second and the process's peak memory."""
    began = time.perf_counter()
    merges = 0
    most_bytes = 0
    while not merges or not is_over():
        side.merge()
        merges += 1
        most_bytes = max(most_bytes, psutil.Process().memory_info().rss)
    return merges / (time.perf_counter() - began), most_bytes


def measure(side: SyncerSide, mirror: Mirror, run: Path, parameters: int, number: int) -> float:
    """Print one copy's figures; returns the share of merges that a run loses to such copies."""
    state = {"values": torch.full((2 * parameters,), float(number))}
    checkpoint = run / "syncer" / f"step-1-{number}.ckpt"
    with replacing(checkpoint, fsync=True) as file:
        core = {"config": {}, "progress": number, "tokens_merged": 0, "gaps": [], "rollbacks": 0}
        torch.save(state | {STATE_KEY: {"format": FORMAT, "core": core}}, file)
    del state

    def copy() -> tuple[float, float]:
        began = time.perf_counter()
        began_cpu = time.thread_time()
        mirror.copy(run, Started("bench", 0.0, began_ms=1), keep=1)
        return time.perf_counter() - began, time.thread_time() - began_cpu

    until = time.perf_counter() + ALONE_S
    alone, bytes_alone = merge_until(side, lambda: time.perf_counter() > until)
    with ThreadPoolExecutor(1) as thread:
        copying = thread.submit(copy)
        beside, bytes_beside = merge_until(side, copying.done)
    copy_s, cpu_s = copying.result()
    print(
        f"{checkpoint.stat().st_size / 1e9:.2f} GB in {copy_s:.1f} s ({cpu_s:.1f} CPU s in its "
        f"thread); merges beside it / alone: {beside / alone:.2f}; "
        f"memory {(bytes_beside - bytes_alone) / 2**20:+.0f} MiB",
        flush=True,
    )
    checkpoint.unlink()
    return (1 - beside / alone) * min(1.0, copy_s / mirror_interval_s(SyncerConfig()))


def main() -> None:
    """Print a line for each copy, and the median loss."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--parameters", type=int, default=300_000_000)
    parser.add_argument("--mirror", help="an empty place; default: a temporary folder")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    torch.set_num_threads(1)
    side = SyncerSide(options.parameters // FRAGMENTS, LEARNERS, "int4", threads=1)
    side.merge()
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder) / "run"
        mirror = Mirror(options.mirror or f"{folder}/mirror")
        (run / "syncer").mkdir(parents=True)
        (run / "tape.jsonl").touch()
        numbers = range(1, options.repeats + 1)
        lost = [measure(side, mirror, run, options.parameters, number) for number in numbers]
    print(f"a syncer that merges without a pause is slowed by {statistics.median(lost):.1%}")


if __name__ == "__main__":
    main()
