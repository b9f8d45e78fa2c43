"""A syncer's memory and cores, as shares of what it requests.

    python scripts/benchmarks/bench_requests.py [--limit 0.667] [SETTING ...]

A syncer of 290M parameters goes through a late join, checkpoints on a slow disk, a resume and a
rollback, over encrypted connections. It is killed if it holds more than `--limit` times its
request, and the exit code is then 1. Only anonymous memory counts, since under a real limit the
kernel takes back the pages of files. The machine needs 16 GB; `--depth 1` needs 6.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO

import psutil
from sleeping_learner import LENGTH, VOCABULARY

from dd_lightning import cli
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.records import read_tape
from dd_lightning.records.tape import TAPE
from dd_lightning.settings.yaml_files import parse_yaml
from dd_lightning.syncer.checkpoints import Unwritten
from dd_lightning.syncer.machine import LAUNCHER_BYTES, request_for
from dd_lightning.transport.keys import new_keys

LEARNER = Path(__file__).with_name("sleeping_learner.py")
DISK_RATE = 60e6  # bytes a second
FRAGMENTS = 24
POLL_S = 0.01
PATIENCE_S = 1200.0  # for each phase
AS_SYNCER = "--as-syncer"


class SlowFile:
    """A file that takes `DISK_RATE` bytes a second."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def write(self, data: Any) -> int:
        time.sleep(memoryview(data).nbytes / DISK_RATE)
        return self._file.write(data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)


def serve(words: list[str]) -> int:
    """Be a syncer whose checkpoints go to a slow disk."""
    put_into: Any = Unwritten.put_into
    Unwritten.put_into = lambda self, file: put_into(self, SlowFile(file))  # type: ignore[method-assign]
    return cli.main(["syncer", *words])


class Trial(contextlib.ExitStack):
    """The processes of one run, which end with the `with` block."""

    def __init__(self, folder: Path, given: argparse.Namespace, limit_bytes: float) -> None:
        super().__init__()
        self.folder = folder
        self.peak_bytes = 0
        self._given = given
        self._limit_bytes = limit_bytes
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._address = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
        new_keys(folder / "keys", ["0", "1"], "operator")

    def _start(self, *words: object, **variables: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, *map(str, words)]
        process = subprocess.Popen(command, env=os.environ | variables, stdout=sys.stderr)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def start_syncer(self, *flags: str) -> None:
        keys = self.folder / "keys"
        self.syncer = self._start(
            *(__file__, AS_SYNCER, f"--listen={self._address}", f"--run-dir={self.folder}"),
            *(f"--key={keys}/syncer.key", f"--allow={keys}/allowed.yaml", *flags),
            *self._given.settings,
        )
        threading.Thread(target=self._watch, args=(self.syncer,), daemon=True).start()

    def _watch(self, syncer: subprocess.Popen[bytes]) -> None:
        status = Path(f"/proc/{syncer.pid}/status")
        with contextlib.suppress(OSError):
            while match := re.search(r"RssAnon:\s+(\d+)", status.read_text()):
                held = 1024 * int(match[1])
                self.peak_bytes = max(self.peak_bytes, held)
                if held > self._limit_bytes:
                    syncer.kill()
                time.sleep(POLL_S)

    def start_learner(self, name: str) -> None:
        arguments = self._given
        key = str(self.folder / "keys" / f"learner-{name}.key")
        words = (LEARNER, arguments.width, arguments.depth, 10**6, arguments.step_s)
        self._start(*words, DD_SYNCER=self._address, DD_LEARNER=name, DD_KEY=key)

    def rows(self, event: str) -> list[dict[str, Any]]:
        tape = self.folder / TAPE
        return [row for row in read_tape(tape) if row["event"] == event] if tape.exists() else []

    def wait(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            if self.syncer.poll() is not None:
                raise ChildProcessError(f"the syncer has ended with {self.syncer.returncode}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"a phase took over {PATIENCE_S:g} s")
            time.sleep(1)

    def merge(self, count: int, learner: str) -> None:
        """Wait for so many further merges with that learner's work."""

        def merges() -> int:
            return sum(learner in row["contributors"] for row in self.rows("merge"))

        goal = merges() + count
        self.wait(lambda: merges() >= goal)

    def cpu_s_of_a_merge(self) -> float:
        """Return the CPU seconds of all the syncer's threads for each merge of one cycle."""
        process = psutil.Process(self.syncer.pid)
        began_s = sum(process.cpu_times()[:2])
        before = len(self.rows("merge"))
        self.merge(FRAGMENTS, "1")
        return float(sum(process.cpu_times()[:2]) - began_s) / (len(self.rows("merge")) - before)

    def roll_back(self) -> None:
        starts = len(self.rows("syncer_start"))
        file = self.rows("checkpoint")[-1]["file"]
        self._start("-m", "dd_lightning.cli", "rollback", self.folder, "--to-checkpoint", file)
        self.wait(lambda: len(self.rows("syncer_start")) > starts)


def play(trial: Trial, request: int, cores: int, step_s: float) -> None:
    def show(phase: str) -> None:
        peak = trial.peak_bytes
        print(f"{phase}: {peak / 1e9:.2f} GB, {peak / request:.2f} of the request", flush=True)
        trial.peak_bytes = 0

    trial.start_syncer()
    trial.start_learner("0")
    trial.merge(FRAGMENTS, "0")
    show("one learner")
    trial.start_learner("1")
    trial.merge(2, "1")
    show("a late join")
    busy = trial.cpu_s_of_a_merge() / step_s
    print(f"two learners keep {busy:.2f} cores busy, {busy / cores:.2f} of the request")
    written = len(trial.rows("checkpoint"))
    trial.wait(lambda: len(trial.rows("checkpoint")) > written)
    show("checkpoints on a slow disk")
    trial.syncer.kill()
    trial.syncer.wait()
    trial.start_syncer("--resume")
    trial.merge(FRAGMENTS + 2, "0")
    show("a resume")
    trial.roll_back()
    trial.merge(FRAGMENTS // 2, "0")
    show("a rollback")


def config_of(settings: list[str]) -> SyncerConfig:
    values: dict[str, Any] = {"algorithm": {"preset": "auto"}}
    for word in settings:
        key, _, value = word.partition("=")
        group, _, name = key.rpartition(".")
        (values[group] if group else values)[name] = parse_yaml(value, key)
    return SyncerConfig.load(values)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("settings", nargs="*", help="of the syncer, as algorithm.merge=whitened")
    parser.add_argument("--limit", type=float, default=1.0)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--depth", type=int, default=19)
    parser.add_argument("--step-s", type=float, default=2.0)
    arguments = parser.parse_args()
    usual = ["learners=2", "algorithm.min_learners=1", "algorithm.merge=average"]
    usual += [f"algorithm.{name}={FRAGMENTS}" for name in ("fragments", "sync_every")]
    arguments.settings = [*usual, "checkpoint_every_s=60", *arguments.settings]
    parameters = (VOCABULARY + LENGTH) * arguments.width + 12 * arguments.depth * arguments.width**2
    request = request_for(config_of(arguments.settings), parameters, step_s=arguments.step_s)
    memory = round(request.memory_bytes - LAUNCHER_BYTES)  # no launcher runs beside this syncer
    print(
        f"{parameters / 1e6:.0f}M parameters ask for {memory / 1e9:.2f} GB, {request.cores} cores"
    )
    with (
        tempfile.TemporaryDirectory() as name,
        Trial(Path(name), arguments, arguments.limit * memory) as trial,
    ):
        try:
            play(trial, memory, request.cores, arguments.step_s)
        except ChildProcessError as error:
            print(f"{error}, at {trial.peak_bytes / memory:.2f} of its request")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(serve(sys.argv[2:]) if sys.argv[1:2] == [AS_SYNCER] else main())
