"""What a run's records cost at a stop, a resume and a report, after N rounds and after 10 N.

    python scripts/benchmarks/bench_records.py [--rounds 600] [--sites 64]

The tape is synthetic (`fleet_rows.py`); all that reads and compresses it is the product's. Each
action is measured in a new process, after its imports, and with a saved state that is as old as a
running syncer lets it become. Checkpoints are left out, since they do not grow with a run's age.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import re
import shutil
import statistics
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import Mock

import matplotlib.figure  # noqa: F401 (its import is not measured)
import msgspec
from fleet_rows import FleetRows, Row

from dd_lightning.experiment.running.finish import finish_run
from dd_lightning.lab.report.page import report_run
from dd_lightning.records.loggers import RunInfo, RunLog
from dd_lightning.records.running_summary import EVERY_S, STATE, read_record
from dd_lightning.records.tape import TAPE, TapeWriter
from dd_lightning.records.tape_parts import parts_folder, uncompressed

FRAGMENTS = 24
REPLACE_EVERY = 3
REMEMBERED = 64
UNSAVED_ROUNDS = int(EVERY_S)  # a round takes a second


def stop(run: Path) -> None:
    """End a launch as after Ctrl-C."""
    finish_run(run, "interrupted")


def resume(run: Path) -> None:
    """Open the tape, and bring the record and a logger that stores nothing up to date."""
    with contextlib.closing(TapeWriter(run / TAPE)):
        info = RunInfo("bench", run, 0.0)
        end = uncompressed(run / TAPE).stop
        log = RunLog("none", lambda info, key: Mock(key="", place={}), info, offset=end)
        log.close(3600.0)
        assert not log.failure, log.failure
        read_record(run)


ACTIONS = {"stop": stop, "resume": resume, "report": report_run}


def peak_mb() -> float:
    """Return this process's peak memory. `ru_maxrss` would include its parent's."""
    return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024 / 1e6


def cost(action: str, run: Path) -> tuple[float, float]:
    """Return the CPU seconds of an action, and by how many MB it raises the peak memory."""
    before_mb = peak_mb()
    began = time.process_time()
    ACTIONS[action](run)
    return time.process_time() - began, peak_mb() - before_mb


def append(run: Path, rows: Iterable[Row]) -> None:
    """Add rows to the run's tape."""
    with open(run / TAPE, "ab") as file:
        file.writelines(msgspec.json.encode(row) + b"\n" for row in rows)


def measure(run: Path, fleet: FleetRows, rounds: int, repeats: int) -> dict[str, float]:
    """Let the run reach so many rounds, and return its figures."""
    new_rounds = rounds - UNSAVED_ROUNDS - fleet.round
    unread_rounds = new_rounds + min(fleet.round, UNSAVED_ROUNDS)
    append(run, fleet.rounds(new_rounds))
    began = time.process_time()
    read_record(run)
    with contextlib.closing(TapeWriter(run / TAPE)) as tape:
        tape.compress(uncompressed(tape.path).stop)
    keeping_ms = 1000 * (time.process_time() - began) / unread_rounds
    append(run, fleet.rounds(UNSAVED_ROUNDS))
    files = [run / TAPE, *parts_folder(run / TAPE).glob("*")]
    figures = {
        "learner ids": fleet.joins,
        "rows of the tape, MB": uncompressed(run / TAPE).stop / 1e6,
        "the tape on the disk, MB": sum(file.stat().st_size for file in files) / 1e6,
        "saved state, MB": sum(file.stat().st_size for file in run.glob(STATE)) / 1e6,
        "reading and compressing a round, CPU ms": keeping_ms,
    }
    for action in ACTIONS:
        costs = []
        for _ in range(repeats):
            copy = shutil.copytree(run, run.with_name("copy"))
            with multiprocessing.get_context("spawn").Pool(1) as process:
                costs.append(process.apply(cost, (action, copy)))
            shutil.rmtree(copy)
        figures[f"{action}, CPU s"] = statistics.median(seconds for seconds, _ in costs)
        figures[f"{action}, added memory in MB"] = max(memory for _, memory in costs)
    return figures


def main() -> None:
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=600, help="N")
    parser.add_argument("--sites", type=int, default=64)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    if options.rounds <= UNSAVED_ROUNDS:
        parser.error(f"--rounds is {options.rounds}; allowed: more than {UNSAVED_ROUNDS}")
    fleet = FleetRows(options.sites, FRAGMENTS, REPLACE_EVERY, REMEMBERED)
    ages = options.rounds, 10 * options.rounds
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder) / "run"
        run.mkdir()
        append(run, fleet.start())
        young, old = (measure(run, fleet, rounds, options.repeats) for rounds in ages)
    print(f"| | {ages[0]:,} rounds | {ages[1]:,} rounds | ratio |\n|---|---|---|---|")
    for name, value in young.items():
        ratio = f"{old[name] / value:.2f}" if value else "–"
        print(f"| {name} | {value:.4g} | {old[name]:.4g} | {ratio} |")


if __name__ == "__main__":
    main()
