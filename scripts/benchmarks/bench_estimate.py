"""Bytes, times and peak memory of a real run, beside what `estimate` says.

    python scripts/benchmarks/bench_estimate.py [--size 10M|100M|300M] [--folder RUN]
        [learners=3 ...]

Two learners train a GPT, one beside the syncer and one in Ireland. Steps are padded so that two
cores have time for everything. The largest size takes ten minutes and most of 24 GB.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from dd_lightning.records import read_tape
from dd_lightning.records.tape import SUMMARY, TAPE

FRAGMENTS = 24
OVERRIDES = [
    "experiment=smoke",
    "network=us_eu",
    "network.bandwidth_scale=0.1",
    "trainer.max_steps=48",
    f"algorithm.fragments={FRAGMENTS}",
    "task.data.batch_size=1",
    "task.data.sequence_length=16",
    "task.data.validation_samples=16",
    "evaluate.every_s=10000",
    "checkpoint.every_s=60",
    "logger=csv",
]
SIZES = {"10M": (512, 4, 1.0), "100M": (1024, 8, 4.0), "300M": (1024, 24, 10.0)}
SIZE_KEYS = ("task.module.gpt.width", "task.module.gpt.depth", "launcher.step_floor_s")
FAR = 1  # the learner in Ireland
TOLERANCE = 0.15
LIMIT_S = 1800
POLL_S = 0.05
ROLES = {"syncer": "dd_lightning.cli syncer", "learner": "dd_lightning.experiment.training.learner"}


@dataclass(slots=True)
class Resident:
    """Resident memory of the processes of the run in `folder`.

    Args:
        empty: bytes of the syncer when it listened, before a learner had sent its model's layout.
        peaks: the most so far, by role.
    """

    folder: Path
    empty: int = 0
    peaks: dict[str, int] = field(default_factory=dict)

    def watch(self, launcher: psutil.Process, limit_s: float) -> None:
        """Until the launcher ends.

        Raises:
            TimeoutError: not over within `limit_s`.
        """
        deadline = time.monotonic() + limit_s
        while launcher.is_running() and launcher.status() != psutil.STATUS_ZOMBIE:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the run in {self.folder} is not over after {limit_s:g} s")
            for process in launcher.children(recursive=True):
                with contextlib.suppress(psutil.Error, OSError):
                    self._read(process)
            time.sleep(POLL_S)

    def _read(self, process: psutil.Process) -> None:
        line = " ".join(process.cmdline())
        role = next((role for role, word in ROLES.items() if word in line), None)
        status = Path(f"/proc/{process.pid}/status").read_text()
        fields = dict(line.split(":", 1) for line in status.splitlines() if ":" in line)
        if role is None or "VmHWM" not in fields:
            return  # a zombie has no memory
        peak = 1024 * int(fields["VmHWM"].split()[0])
        self.peaks[role] = max(self.peaks.get(role, 0), peak)
        if role == "syncer" and not self.empty and (self.folder / "syncer/ports.json").exists():
            self.empty = 1024 * int(fields["VmRSS"].split()[0])


def run(overrides: list[str], folder: Path) -> Resident:
    """What the processes of one launched run took."""
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", *overrides]
    resident = Resident(folder)
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen([*command, f"hydra.run.dir={folder}"], stdout=log, stderr=log)
        try:
            resident.watch(psutil.Process(process.pid), LIMIT_S)
        finally:
            process.terminate()
            process.wait(60)
        if process.returncode:
            log.seek(0)
            raise SystemExit(log.read()[-3000:])
    return resident


def latency_steps(tape: list[dict], learner: str) -> float:
    """From the copy of a fragment until its merge is applied, on average."""
    own = [row for row in tape if row.get("learner") == learner]
    copied = {row["round"]: row["step"] for row in own if row["event"] == "contribution"}
    applied = {(r["fragment"], *r["version"]): r["step"] for r in own if r["event"] == "apply"}
    last = max(applied.values())  # steps end there, and merges go on
    return statistics.mean(
        step - copied[row["round"]]
        for row in tape
        if row["event"] == "merge" and learner in row["contributors"]
        if (step := applied.get((row["fragment"], *row["version"]), last)) < last
    )


def upload_s(tape: list[dict], learner: str) -> float:
    """How much longer a contribution travels than a small message that leaves with it; mean."""
    own = [row for row in tape if row.get("learner") == learner]
    heard_s = {row["step"]: row["t_s"] for row in own if row["event"] == "apply"}
    del heard_s[max(heard_s)]  # steps end there, and applies go on
    return statistics.mean(
        row["t_s"] - heard_s[row["step"]]
        for row in own
        if row["event"] == "contribution" and row["step"] in heard_s
    )


def compared(resident: Resident, estimated: dict) -> dict[str, tuple[float, float]]:
    """(measured, estimated) of everything that is compared."""
    summary = json.loads((resident.folder / SUMMARY).read_text())
    # Times are those of a run under way: in the first rounds memory is new, and learners catch up.
    tape = [
        row for row in read_tape(resident.folder / TAPE) if row.get("round", math.inf) > FRAGMENTS
    ]
    rtt_s = summary["per_learner"][str(FAR)]["rtt_ms_p50"] / 1e3
    learners = estimated["learners"]
    found = {}
    for way, sent in summary["bytes"].items():
        expected = estimated["steps"] * sum(
            learner[f"bytes_{way}_per_step"] for learner in learners
        )
        found[f"sent {way}, MB"] = sent / 1e6, expected / 1e6
    for role, peak in resident.peaks.items():
        found[f"{role}'s memory, MB"] = peak / 1e6, estimated[f"{role}_memory"] / 1e6
    # The last rounds follow each other without a pause, while everybody hands in all at once.
    merges = [row for row in tape if row["event"] == "merge" and not row["last"]]
    of_all = [row["merge_s"] for row in merges if len(row["contributors"]) == len(learners)]
    return found | {
        "effective H": (summary["effective_h"], estimated["effective_h"]),
        "rho, s": (rtt_s + upload_s(tape, str(FAR)), learners[FAR]["rho_s"]),
        "latency, steps": (latency_steps(tape, str(FAR)), learners[FAR]["latency_steps"]),
        "a merge, s": (statistics.median(of_all), estimated["merge_s"]),
    }


def main() -> int:
    """Measure and compare; 1 where an estimate is off by more than the tolerance."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", choices=SIZES, default="10M", help="parameters, roughly")
    parser.add_argument("--folder", type=Path, help="to keep the run in")
    parser.add_argument("overrides", nargs="*", help="Hydra's, as learners=4")
    arguments = parser.parse_intermixed_args()
    size = [f"{key}={value}" for key, value in zip(SIZE_KEYS, SIZES[arguments.size], strict=True)]
    overrides = [*OVERRIDES, *size, *arguments.overrides]
    asked = [sys.executable, "-m", "dd_lightning.cli", "estimate", "--json", "--measure"]
    estimated = json.loads(subprocess.check_output([*asked, *overrides]))
    with tempfile.TemporaryDirectory() as temporary:
        resident = run(overrides, arguments.folder or Path(temporary) / "run")
        found = compared(resident, estimated)
    empty = resident.empty / 1e6
    print(f"{estimated['parameters']:,} parameters; a syncer without a model takes {empty:.0f} MB")
    for name, (measured, expected) in found.items():
        print(f"{name:<22}{measured:>8.4g}, estimated {expected:>8.4g} ({expected / measured:.2f})")
    return int(
        any(abs(expected / measured - 1) > TOLERANCE for measured, expected in found.values())
    )


if __name__ == "__main__":
    sys.exit(main())
