"""A donor's steps while its optimizer state is copied and sent to another learner, against its
other steps.

python scripts/benchmarks/bench_donor.py [--steps 1500] [task.data.batch_size=24 ...]

The donor trains in this process on one core; the real syncer and a receiver are processes on
another. The receiver has no model: it joins, takes the state to the last byte, leaves, and joins
again. With --receive this script is the receiver.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import msgspec
from bench_overhead import (
    END_S,
    FIRST_STEPS_S,
    WARM_UP_STEPS,
    StepDurations,
    compose_values,
    fit,
    machine,
    on_core,
    two_cores,
)
from msgspec.structs import replace

from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.task import build_data
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.jobs.starter import ProcessStarter
from dd_lightning.learner.inner_state import InnerState
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol.messages import Inner, Join, StateChunk, StateReceived, Welcome
from dd_lightning.supervision.ending import end_all
from dd_lightning.supervision.processes import Child, scrubbed_environment
from dd_lightning.transport.learner_channel import LearnerChannel
from dd_lightning.transport.rendezvous import lookup

OVERRIDES = ["experiment=demo", "network=none", "task.data.batch_size=16"]
MOST_P99 = 1.2
LEAST_STEPS = 100  # of each kind, to compare
RECEIVER = "receiver"
EVERY_S = 0.4  # between two transfers
POLL_S = 0.02

# -------------------------------------------------------------------------------------------------
# The donor.


def measure(
    values: Mapping[str, Any], folder: Path, steps: int, cores: tuple[int, int]
) -> dict[str, Any]:
    """Ratios (1: as long) of p50 and p99: steps that a transfer overlaps to the others."""
    algorithm = values["algorithm"] | {"max_learners": 2}
    values = {**values, "learners": 1, "logger": {}, "algorithm": algorithm}
    os.sched_setaffinity(0, {cores[0]})
    build_data(values).prepare_data()
    settings = check_settings(values)
    write_configs(settings, folder)
    starter = ProcessStarter(settings, folder, Interrupt())
    children: list[Child] = []
    times = StepDurations()
    try:
        with on_core(cores[1]):  # children inherit it
            children.append(starter.start_syncer())
            starter.address = starter.wait_for(children[0], "listening")
        receiver = StartReceiver(folder, starter.address, cores[1], children)
        strategy = DecoupledDiLoCoStrategy(starter.address, learner="0", data="none")
        fit(values, steps, strategy, times, receiver)
    finally:
        for child in reversed(children):
            end_all([child], END_S)
    lines = (folder / "receiver.log").read_text().splitlines()
    return compare(times, [json.loads(line) for line in lines if line.startswith("{")])


class StartReceiver(pl.Callback):
    """Starts the receiver after the warm-up: it needs the donor's layout and its optimizer."""

    def __init__(self, folder: Path, address: str, core: int, children: list[Child]) -> None:
        self._folder = folder
        self._address = address
        self._core = core
        self._children = children

    def on_train_batch_end(self, trainer: pl.Trainer, module: pl.LightningModule, *_: Any) -> None:
        if trainer.global_step != WARM_UP_STEPS:
            return
        tensors = ModelValues(module).infos
        join = Join(learner=RECEIVER, incarnation="-", number=1, tensors=tensors, wants_state=True)
        template = self._folder / "join.json"
        template.write_bytes(msgspec.json.encode(join))
        optimizer = InnerState(module, trainer.optimizers).description
        command = [sys.executable, __file__, "--receive", self._address, str(template), optimizer]
        log = self._folder / "receiver.log"
        with on_core(self._core):
            self._children.append(Child(RECEIVER, command, log, scrubbed_environment(1)))


def compare(times: StepDurations, transfers: list[dict[str, float]]) -> dict[str, Any]:
    """Steps during a transfer against the others.

    Raises:
        ValueError: there are too few of them.
    """
    ends = [end for end, _ in times.ends[WARM_UP_STEPS:]]
    within: list[float] = []
    outside: list[float] = []
    for begin, end in itertools.pairwise(ends):
        overlaps = any(t["begin_s"] < end and begin < t["end_s"] for t in transfers)
        (within if overlaps else outside).append(end - begin)
    if min(len(within), len(outside)) < LEAST_STEPS:
        raise ValueError(
            f"{len(within)} steps with a transfer and {len(outside)} without; allowed: at least "
            f"{LEAST_STEPS} of each, with more --steps."
        )
    cuts = [statistics.quantiles(steps, n=100) for steps in (within, outside)]
    return {
        "p50": cuts[0][49] / cuts[1][49],
        "p99": cuts[0][98] / cuts[1][98],
        "steps": [len(within), len(outside)],
        "step_s_p50": [cuts[0][49], cuts[1][49]],
        "step_s_p99": [cuts[0][98], cuts[1][98]],
        "transfers": len(transfers),
        "bytes": transfers[0]["bytes"],
        "transfer_s_p50": statistics.median(t["end_s"] - t["begin_s"] for t in transfers),
    }


# -------------------------------------------------------------------------------------------------
# The receiver.


def receive_for_ever(address: str, template: str, optimizer: str) -> None:
    """Take the state again and again, until the process is ended."""
    join = msgspec.json.decode(Path(template).read_bytes(), type=Join)
    while True:
        receive(address, join, optimizer)
        time.sleep(EVERY_S)


def receive(address: str, template: Join, optimizer: str) -> None:
    """Take the state once; a line of JSON says when (monotonic clock) and how many bytes."""
    channel = LearnerChannel(lookup(address, FIRST_STEPS_S), most_bytes=1 << 30)
    generation = 0
    begin_s = 0.0
    num_bytes = 0
    channel.send(replace(template, incarnation=uuid.uuid4().hex))
    deadline = time.monotonic() + FIRST_STEPS_S
    try:
        while time.monotonic() < deadline:
            for event in channel.poll(POLL_S):
                message = getattr(event, "message", None)
                if isinstance(message, Welcome):
                    generation = message.generation
                    begin_s = time.monotonic()
                    channel.send(Inner(generation=generation, optimizer=optimizer))
                elif isinstance(message, StateChunk):
                    num_bytes += message.payload.num_bytes
                    transfer = message.transfer
                    chunks = message.chunk + 1
                    channel.send(
                        StateReceived(generation=generation, transfer=transfer, chunks=chunks)
                    )
                    if message.last:
                        row = {"begin_s": begin_s, "end_s": time.monotonic(), "bytes": num_bytes}
                        print(json.dumps(row), flush=True)
                        return
                elif message is None:
                    return  # the run is over, or the id is still held
    finally:
        channel.close()


def main() -> int:
    """Measure and print; 1 where the bound is not met."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--receive", nargs=3, help=argparse.SUPPRESS)
    parser.add_argument("overrides", nargs="*", help="Hydra's, as task.data.batch_size=24")
    arguments = parser.parse_intermixed_args()
    if arguments.receive:
        receive_for_ever(*arguments.receive)
    cores = two_cores()
    values = compose_values([*OVERRIDES, *arguments.overrides])
    with tempfile.TemporaryDirectory() as folder:
        found = measure(values, Path(folder), arguments.steps, cores)
    found["machine"] = machine()
    if arguments.json:
        print(json.dumps(found, indent=1))
    else:
        within, outside = found["steps"]
        print(f"{found['machine']}; {found['transfers']} transfers of {found['bytes']} bytes, "
              f"{within} steps with one under way, {outside} without")  # fmt: skip
        print(f"p50 of a step {found['p50']:.4f} times, p99 {found['p99']:.4f} "
              f"(at most {MOST_P99})")  # fmt: skip
    return 0 if found["p99"] <= MOST_P99 else 1


if __name__ == "__main__":
    sys.exit(main())
