"""The CPU time and memory of each of a run's syncers, as real processes with many learners.

    python scripts/benchmarks/bench_syncers.py [--syncers 4] [--learners 64] [--parameters 64e6]

The learners speak the real protocol over loopback, but do not train: each sends the same encoded
change, and drops what it downloads. So one thread plays them all. Choose `--step-s` so that the
run makes about one merge in each step, as it would beside real learners.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil
import torch

from dd_lightning.learner.comm import Dialer
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.learner_core import LearnerCore
from dd_lightning.protocol.learner_link import Deliver, LearnerLink, SendToSyncer
from dd_lightning.transport.frames import Arrival
from dd_lightning.transport.payload import Encoded, PayloadCodec

FRAGMENTS = 8
SETTINGS = (
    f"algorithm.fragments={FRAGMENTS}",
    f"algorithm.sync_every={FRAGMENTS}",
    "algorithm.codec=int4",
    "algorithm.merge=rda",
    "checkpoint_every_s=3600",
    "timeouts.lease=300",
    "timeouts.round=600",
    "timeouts.flush=600",
    "timeouts.start=600",
)
COLUMNS = 1024
MOST_LOADING = 8  # learners that download the first weights at once


class Model:
    """The `Values` of all learners: one tensor in each fragment, which never changes."""

    def __init__(self, parameters: float) -> None:
        shape = (int(parameters / FRAGMENTS / COLUMNS), COLUMNS)
        self.tensors = tuple(msg.TensorInfo(f"w{index}", shape) for index in range(FRAGMENTS))
        self.start = torch.randn(shape)
        self.trained = self.start + 0.01 * torch.randn(shape)
        self.fragments: tuple[tuple[str, ...], ...] = ()
        self._encoded: dict[tuple[int, type, bool], Encoded] = {}

    def read(self, *_: Any) -> Any:
        return {}

    own = near = kept = write = read

    def dtypes(self, _: Any) -> Any:
        return []

    def encode(self, upload: msg.Contribution) -> Encoded:
        """Return the bytes that every learner sends for such an upload."""
        header = upload.header
        key = (header.fragment, type(header), upload.anchor is None)
        if key not in self._encoded:
            (name,) = self.fragments[header.fragment]
            values = self.start if isinstance(header, msg.Initial) else self.trained
            anchor = None if upload.anchor is None else {name: self.start}
            codec = PayloadCodec(self.tensors, self.fragments, "int4")
            self._encoded[key] = codec.encode(msg.Contribution(header, {name: values}, anchor))
        return self._encoded[key]


class Learner:
    """The link and the core of a learner, with its real channels."""

    def __init__(self, name: str, address: str, model: Model) -> None:
        self.model = model
        join = msg.Join(name, name, 0, tensors=model.tensors, dtype="float32")
        self.link = LearnerLink(join, now=time.monotonic(), connect_timeout_s=600)
        self.channel = Dialer(address, model.tensors, "", lambda: SyncerConfig().timeouts)()
        self.core: LearnerCore | None = None
        self.link.connected(time.monotonic())

    @property
    def is_loaded(self) -> bool:
        return self.core is not None and self.core.loaded

    def serve(self) -> None:
        """Do one turn of the comm thread."""
        for event in self.channel.poll(0.0):
            if not isinstance(event, Arrival):
                raise ConnectionError(f"a learner has lost its syncers: {event}")
            self.link.receive(event.message, None, time.monotonic())
        self.link.tick(time.monotonic())
        while actions := self.link.take():
            for action in actions:
                if isinstance(action, SendToSyncer):
                    self.channel.send(action.message)
                elif isinstance(action, Deliver):
                    self._deliver(action.message)
                else:
                    raise ConnectionError(f"a learner has lost its syncers: {action}")
        if self.channel.can_upload() and (upload := self.link.next_upload()) is not None:
            encoded = self.model.encode(upload)
            self.channel.send(self.link.header(upload, encoded.payload), encoded.data)

    def boundary(self, step_s: float | None) -> None:
        """Apply and answer. With `step_s`, a step of that length has just ended."""
        assert self.core is not None
        now = time.monotonic()
        if step_s:
            self.core.stepped(1)
        for out in self.core.boundary(now):
            if isinstance(out, msg.Contribution):
                self.link.contribute(out)
            else:
                self.link.say(out)
        if self.core.loaded:
            self.link.report(self.core.join_state(), now, step_seconds=step_s)

    def _deliver(self, message: msg.Message) -> None:
        if isinstance(message, msg.Welcome):
            self.model.fragments = message.fragments
            self.core = LearnerCore(self.model, FRAGMENTS, self.link.config.algorithm, deltas=True)
            self.core.attach(message)
            if message.send_initial:
                for fragment in range(FRAGMENTS):
                    self.link.contribute(msg.Contribution(msg.Initial(0, fragment), {}))
        elif self.core is None:
            return
        elif isinstance(message, msg.Fragment):
            self.core.on_fragment(message, {})
            if not self.core.loaded:
                self.boundary(None)
        elif isinstance(message, msg.Pull):
            self.core.on_pull(message, time.monotonic())
        elif isinstance(message, msg.Closed):
            self.core.on_closed(message.fragment, message.round)


def serve(learners: list[Learner], seconds: float) -> None:
    until_s = time.monotonic() + seconds
    while time.monotonic() < until_s:
        for learner in learners:
            learner.serve()
        time.sleep(0.05)


def train(learners: list[Learner], merges: int, step_s: float) -> int:
    """Step until the learners hold so many merges. Return the number of steps."""
    steps = 0
    core = learners[0].core
    assert core is not None
    while sum(number for _, number in core.join_state().versions) < merges:
        for learner in learners:
            learner.boundary(step_s)
        serve(learners, step_s)
        steps += 1
    return steps


def cpu_s(process: psutil.Process) -> float:
    return sum(process.cpu_times()[:2])


def private_mb(process: psutil.Process) -> float:
    memory = process.memory_info()
    return (memory.rss - memory.shared) / 1e6


def measure(folder: Path, options: argparse.Namespace, close: contextlib.ExitStack) -> None:
    started = []
    for index in range(options.syncers):
        command = ["syncer", "--run-dir", str(folder), "--shard", f"{index}/{options.syncers}"]
        command += [*SETTINGS, f"learners={options.learners}"]
        process = psutil.Popen(
            [sys.executable, "-m", "dd_lightning.cli", *command], stdout=subprocess.PIPE
        )
        close.callback(process.wait)
        close.callback(process.kill)
        started.append(process)
    address = ",".join(json.loads(process.stdout.readline())["listening"] for process in started)
    model = Model(options.parameters)
    idle_mb = list(map(private_mb, started))
    learners: list[Learner] = []
    for index in range(options.learners):
        learners.append(Learner(str(index), address, model))
        close.callback(learners[-1].channel.close)
        while sum(not learner.is_loaded for learner in learners) >= min(index + 1, MOST_LOADING):
            serve(learners, 0.01)
    while not all(learner.is_loaded for learner in learners):
        serve(learners, 0.01)
    train(learners, FRAGMENTS, options.step_s)
    before_s = list(map(cpu_s, started))
    merges = options.rounds * FRAGMENTS
    steps = train(learners, FRAGMENTS + merges, options.step_s)
    used_s = [cpu_s(process) - before for process, before in zip(started, before_s, strict=True)]
    used_mb = [private_mb(process) - idle for process, idle in zip(started, idle_mb, strict=True)]
    print(f"{merges} merges in {steps} steps")
    for index, (seconds, megabytes) in enumerate(zip(used_s, used_mb, strict=True)):
        print(f"syncer {index}: {seconds:.2f} s of CPU time, {megabytes:.0f} MB more than idle")
    if others_s := used_s[1:]:
        print(
            f"the first needs {used_s[0] * len(others_s) / sum(others_s):.2f} times the CPU time "
            f"of another, and {used_mb[0] / sum(used_mb):.0%} of the memory"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--syncers", type=int, default=4, choices=(1, 2, 4, 8))
    parser.add_argument("--learners", type=int, default=64)
    parser.add_argument("--parameters", type=float, default=64e6)
    parser.add_argument("--step-s", type=float, default=4.0)
    parser.add_argument("--rounds", type=int, default=2, help="merges of each fragment")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as close:
        measure(Path(folder), options, close)


if __name__ == "__main__":
    main()
