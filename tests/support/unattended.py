"""A run of real processes whose syncers can be killed with their disks, and started again."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
from pathlib import Path

from dd_lightning.commands.status import Asker
from dd_lightning.records import read_tape
from dd_lightning.transport.addresses import free_pair, part_folder
from tests.forked import Forked
from tests.syncer_process import END_S, until

SYNCER = "dd_lightning.syncer.command"
SETTINGS = ("learners=2", "algorithm.fragments=2", "algorithm.sync_every=4", "algorithm.overlap=1",
            "algorithm.outer.lr=0.6", "checkpoint_every_s=0.3", "mirror_every_s=0",
            "timeouts.rejoin=2")  # fmt: skip


class Unattended:
    """Used in a `with` block, which ends all that is left."""

    def __init__(self, folder: Path, shards: int = 1) -> None:
        self.folder, self.run_dir, self.shards = folder, folder / "run", shards
        self.addresses = [f"tcp://127.0.0.1:{free_pair('127.0.0.1')}" for _ in range(shards)]
        self.address = ",".join(self.addresses)
        self.syncers: list[Forked] = []
        self.learners: list[Forked] = []
        self.said: dict = {}  # by the first syncer, at its last start
        self._all: list[Forked] = []

    def __enter__(self) -> Unattended:
        return self

    def __exit__(self, *_) -> None:
        for process in self._all:
            process.kill()
            process.wait(END_S)
            process.stdout.close()

    def _fork(self, log: str, *command: str) -> Forked:
        env = {name: value for name, value in os.environ.items() if name != "DD_LAUNCHED"}
        with open(self.folder / log, "ab") as file:
            self._all.append(Forked(*command, stdout=subprocess.PIPE, stderr=file, env=env))
        return self._all[-1]

    def start_syncers(self, *arguments: str, module: str = SYNCER) -> None:
        self.syncers = []
        for index, address in enumerate(self.addresses):
            shard = ["--shard", f"{index}/{self.shards}"] * (self.shards > 1)
            where = ["--run-dir", str(self.run_dir), "--listen", address, *shard]
            self.syncers.append(self._fork("syncer.log", module, *where, *arguments))
        for syncer in reversed(self.syncers):
            line = syncer.stdout.readline()
            assert line, self.log
            self.said = json.loads(line)

    def start_learners(self, *arguments: str, ids: str = "01") -> None:
        command = ("tests.learner_process", self.address)
        self.learners = [
            self._fork(f"learner-{one}.log", *command, one, "--step-s", "0.05", *arguments)
            for one in ids
        ]

    def kill_syncers(self) -> None:
        for syncer in self.syncers:  # the first one first, since it would outlive a further one
            syncer.kill()
            syncer.wait(END_S)

    def lose_disk(self) -> None:
        self.kill_syncers()
        shutil.rmtree(self.run_dir)

    @property
    def log(self) -> str:
        return (self.folder / "syncer.log").read_text()

    def part(self) -> Path:
        """The first syncer's folder, which has the records and checkpoints of all."""
        return part_folder(self.run_dir, 0, self.shards)

    def events(self, kind: str) -> list[dict]:
        """Of the syncer's latest start."""
        tape, found = self.part() / "tape.jsonl", []
        with contextlib.suppress(FileNotFoundError):  # a start may be replacing another run's tape
            for event in read_tape(tape):
                found = [] if event["event"] == "syncer_start" else found
                found += [event] * (event["event"] == kind)
        return found

    def status(self) -> dict:
        return json.loads((self.part() / "syncer" / "status.json").read_text())

    def until_all_are_merged(self, epoch: int) -> None:
        """By every syncer in that epoch, beyond its re-anchors; and no learner has ended."""

        def is_merged() -> bool:
            assert all(one.returncode is None for one in self.learners + self.syncers), self.log
            merged = {
                (name, merge["fragment"] % self.shards)
                for merge in self.events("merge")
                if merge["epoch"] == epoch and not merge["reanchor"]
                for name in merge["contributors"]
            }
            return len(merged) == len(self.learners) * self.shards

        until(is_merged)

    def until_mirrored(self) -> None:
        """A checkpoint with merges."""

        def is_mirrored() -> bool:
            file = (self.status()["mirror"] or {}).get("file")
            return bool(file) and not file.endswith("-0.ckpt")

        until(is_mirrored)

    def stop(self) -> dict:
        """End the run as an operator does. Return its summary, whose account is exact."""
        with Asker(self.address, END_S) as asker:
            asker.ask("stop")
        assert [one.wait(END_S) for one in self.learners] == [0] * len(self.learners)
        assert [one.wait(END_S) for one in self.syncers] == [130] * self.shards
        summary = json.loads((self.part() / "summary.json").read_text())
        for learner in summary["per_learner"].values():
            assert learner["tokens_merged"] > 0
            for row in learner["ledger"]:
                assert row["pending"] == 0
                assert row["processed"] == row["merged"] + row["lost"]
        return summary
