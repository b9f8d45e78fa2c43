"""What failures cost: learners killed about three times each and the syncer twice, beside a run
without. Two runs one after the other, about five minutes each on two quiet cores.

python scripts/benchmarks/bench_failures.py [--json] [--keep FOLDER] [budget.tokens=4000000 ...]
"""

from __future__ import annotations

import argparse
import itertools
import json
import signal
import statistics
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from dd_lightning.experiment.settings.simulated import read_steps
from dd_lightning.records import read_tape
from dd_lightning.records.lives import Lives, times
from dd_lightning.records.tape import SUMMARY, TAPE

SKIPPED_STEPS = 20  # of each process of a learner: allocations, caches, its first applies
UPTIME = 1.0
GOODPUT_SHARE = 0.95
LOSS_WITHIN = 0.05
STEP_RATIO = 1.2
BOUNDARY_MS = 2.0
BOUNDARY_RATIO = 1.5

# -------------------------------------------------------------------------------------------------
# A run and its figures, from summary, tape and step logs.


@dataclass(frozen=True, slots=True)
class RunFigures:
    """One run; steps are those of all processes of all learners, without `SKIPPED_STEPS`."""

    seconds: float
    uptime: float
    goodput: float
    alive_share: float  # Σ seconds_alive / Σ allocated
    validation_loss: float
    tokens_merged: float
    kills: dict[str, int]  # by role
    joins: dict[str, int]  # by learner: first ones, rejoins and re-attaches
    steps: int
    step_ms_p50: float
    step_ms_p99: float
    boundary_ms_p50: float
    boundary_ms_p99: float


def launch(folder: Path, overrides: Sequence[str]) -> None:
    """One run of `experiment=bench_failures` in a new folder.

    Raises:
        RuntimeError: it failed, which it also does where a killed process is not at work again.
    """
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "experiment=bench_failures"]
    command += [f"hydra.run.dir={folder}", *overrides]
    done = subprocess.run(command, stdout=sys.stderr, check=False)  # stdout is the bench's own
    if done.returncode != 0:
        raise RuntimeError(f"the run in {folder} ended with exit code {done.returncode}")


def figures(folder: Path) -> RunFigures:
    """Of a finished run with `launcher.step_log`."""
    summary = json.loads((folder / SUMMARY).read_text())
    lives = Lives()
    kills = Counter[str]()
    for event in read_tape(folder / TAPE):
        lives.feed(event)
        if event["event"] == "fault" and event["fired"]:
            kills[event["target"]] += 1
    clock = times(lives, summary["learners"])
    planned = [name for name, life in lives.learners.items() if life.planned]
    learners = summary["per_learner"]
    processes = itertools.chain(*(read_steps(folder / "learners" / name) for name in learners))
    steps = [step for process in processes for step in process[SKIPPED_STEPS:]]
    step_ms = statistics.quantiles((1000.0 * step.seconds for step in steps), n=100)
    boundary_ms = statistics.quantiles((1000.0 * step.boundary_s for step in steps), n=100)
    return RunFigures(
        seconds=summary["seconds"],
        uptime=summary["uptime"],
        goodput=summary["goodput"],
        alive_share=sum(clock.alive[name] for name in planned) / clock.allocated,
        validation_loss=summary["loss"]["validation"],
        tokens_merged=sum(learner["tokens_merged"] for learner in learners.values()),
        kills=dict(kills),
        joins={name: learner["joins"] for name, learner in learners.items()},
        steps=len(steps),
        step_ms_p50=step_ms[49],
        step_ms_p99=step_ms[98],
        boundary_ms_p50=boundary_ms[49],
        boundary_ms_p99=boundary_ms[98],
    )


# -------------------------------------------------------------------------------------------------
# What is promised of a run with failures.


@dataclass(frozen=True, slots=True)
class Check:
    """One promise: what was found, what is allowed."""

    what: str
    found: float
    allowed: str
    kept: bool


def failure_checks(disturbed: RunFigures, undisturbed: RunFigures) -> list[Check]:
    """Every promise."""
    least_goodput = GOODPUT_SHARE * disturbed.alive_share
    loss = disturbed.validation_loss / undisturbed.validation_loss
    step = disturbed.step_ms_p99 / undisturbed.step_ms_p99
    boundary_ms = max(BOUNDARY_MS, BOUNDARY_RATIO * undisturbed.boundary_ms_p99)
    return [
        Check("uptime", disturbed.uptime, f">= {UPTIME:.0%}", disturbed.uptime >= UPTIME - 1e-9),
        Check(
            "goodput",
            disturbed.goodput,
            f">= {least_goodput:.4f} = {GOODPUT_SHARE} x seconds alive / allocated",
            disturbed.goodput >= least_goodput,
        ),
        Check("loss / undisturbed", loss, f"<= {1 + LOSS_WITHIN}", loss <= 1 + LOSS_WITHIN),
        Check("p99 step / undisturbed", step, f"<= {STEP_RATIO}", step <= STEP_RATIO),
        Check(
            "p99 boundary, ms",
            disturbed.boundary_ms_p99,
            f"<= {boundary_ms:.2f}",
            disturbed.boundary_ms_p99 <= boundary_ms,
        ),
    ]


def result(disturbed: RunFigures, undisturbed: RunFigures) -> dict[str, Any]:
    """Plain values of all of it."""
    found = failure_checks(disturbed, undisturbed)
    return {
        "disturbed": asdict(disturbed),
        "undisturbed": asdict(undisturbed),
        "checks": [asdict(check) for check in found],
        "kept": all(check.kept for check in found),
    }


# -------------------------------------------------------------------------------------------------
# The command.


def print_table(found: dict[str, Any]) -> None:
    """Both runs side by side, then what was promised."""
    both = (found["undisturbed"], found["disturbed"])
    print(f"{'':<24}{'undisturbed':>16}{'disturbed':>16}")
    for name in both[0]:
        if isinstance(both[0][name], dict):
            continue
        cells = "".join(f"{result[name]:>16,.4f}" for result in both)
        print(f"{name:<24}{cells}")
    print(f"kills: {found['disturbed']['kills']}; joins: {found['disturbed']['joins']}")
    print(f"steps: of all processes, without the first {SKIPPED_STEPS} of each")
    for check in found["checks"]:
        kept = "kept" if check["kept"] else "NOT KEPT"
        print(f"{check['what']:<24}{check['found']:>16.4f}  {check['allowed']}  {kept}")


def main() -> int:
    """Measure and print; 1 where a promise is not kept."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--keep", type=Path, help="keep both run folders in this one")
    parser.add_argument("overrides", nargs="*", help="Hydra's, for both runs")
    arguments = parser.parse_intermixed_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the run ends too
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(arguments.keep or temporary).absolute()
        runs = {}
        for name, chaos in (("undisturbed", ["chaos=none"]), ("disturbed", [])):
            launch(folder / name, [*chaos, *arguments.overrides])
            runs[name] = figures(folder / name)
        found = result(runs["disturbed"], runs["undisturbed"])
    if arguments.json:
        print(json.dumps(found, indent=1))
    else:
        print_table(found)
    return 0 if found["kept"] else 1


if __name__ == "__main__":
    sys.exit(main())
