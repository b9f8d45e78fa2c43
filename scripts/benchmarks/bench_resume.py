"""The time until a restarted learner has its next batch, beside that of shuffling the indices.

python scripts/benchmarks/bench_resume.py [--samples 10000000 --batch-size 32]

This concerns loaders that are left alone; dealt ones skip nothing.
The learner had read nine tenths of its first pass. The peer is the same loader's first batch
without a restart, which is almost all shuffling. Both are processor time, and take turns.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Callable
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler

from dd_lightning.learner.data.position import DataPosition, Restart
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.data.undealt import OwnOrder
from dd_lightning.learner.data.watched import watch

REPEATS = 3


def loaders(samples: int, batch_size: int) -> dict[str, Callable[[], Any]]:
    """Return functions that make each kind of loader over so many samples."""
    rows: Any = range(samples)
    return {
        "shuffle=True": lambda: DataLoader(rows, batch_size, shuffle=True),
        "DistributedSampler": lambda: DataLoader(
            rows, batch_size, sampler=DistributedSampler(rows, 1, 0)
        ),
        "a fixed part": lambda: DataSlot(0, 2).shard(DataLoader(rows, batch_size, shuffle=True)),
    }


def seconds_to_first_batch(loader: Any, skipped: int) -> float:
    """Return the processor time until the loader gives the batch after so many skipped ones."""
    position = DataPosition()
    if skipped:
        restart = Restart(
            saved=0,
            position=skipped,
            is_in_todays_batches=False,
            mark=None,
            restore_first_process=lambda: None,
        )
        position.begin(0, {}, restart)
    reading = OwnOrder()
    reading.position = position
    watch(loader, reading)
    position.take(loader, ranks=1)
    began = time.process_time()
    batches = iter(loader)
    next(batches)
    seconds = time.process_time() - began
    position.saw()
    assert position.position == skipped + 1
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=10_000_000)
    parser.add_argument("--batch-size", type=int, default=32)
    arguments = parser.parse_args()
    for name, make in loaders(arguments.samples, arguments.batch_size).items():
        skipped = 9 * len(make()) // 10
        ratios = []
        for _ in range(REPEATS):
            shuffling = seconds_to_first_batch(make(), 0)
            ratios.append(round(seconds_to_first_batch(make(), skipped) / shuffling, 2))
        print(json.dumps({"loader": name, "ratio": statistics.median(ratios), "ratios": ratios}))


if __name__ == "__main__":
    main()
