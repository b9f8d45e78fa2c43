"""Chooses the cases that this machine allows, runs them, and prints a table for a bug report."""

from __future__ import annotations

import json
import os
import platform
import shutil
import sysconfig
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean

import lightning
import torch
import torch._dynamo  # every optimizer imports it, which would take each fork some seconds
import torch.distributed as dist

from dd_lightning.commands.proof.training import LARGE_WIDTH, Case, Record, batch_size_for
from dd_lightning.commands.proof.trial import Failed, Processes, run_case
from dd_lightning.commands.proof.verdict import CRITERION, faults, share_learned
from dd_lightning.host.gpus import about_unusable_gpus, usable_gpus
from dd_lightning.version import __version__

COLUMNS = {"steps_per_s": ".1f", "peak_mib": ".0f"}
HEADER = f"""{CRITERION}
The plain Trainer's figures are in brackets.

| case     | ranks | result  | fall of the loss | steps a second  | peak MiB        |
|----------|-------|---------|------------------|-----------------|-----------------|"""


@dataclass(frozen=True, slots=True)
class Machine:
    """What a first child process has found out."""

    gpus: list[str]
    versions: dict[str, str]
    batch_size: int
    cases: list[Case]


@dataclass(frozen=True, slots=True)
class Result:
    """One row of the table. `result` is passed, failed or skipped."""

    case: str
    ranks: int
    result: str
    reason: str = ""
    learners: dict[str, float] = field(default_factory=dict)
    plain: dict[str, float] = field(default_factory=dict)
    share_learned: float | None = None

    def row(self) -> str:
        cells = [f"{self.case:<8}", f"{self.ranks:<5}", f"{self.result:<7}"]
        learned = "" if self.share_learned is None else f"{self.share_learned:.1%}"
        cells.append(f"{learned:<16}")
        for name, digits in COLUMNS.items():
            both = self.plain and f"{self.learners[name]:{digits}} ({self.plain[name]:{digits}})"
            cells.append(f"{both or '':<15}")
        return f"| {' | '.join(cells)} |"


def prove(chosen: Sequence[str], timeout_s: float, as_json: bool) -> int:
    """Run the chosen cases, or all. Return 1 if one has failed, whose logs are then kept."""

    def say(text: str) -> None:
        if not as_json:
            print(text, flush=True)

    began_s = time.monotonic()
    folder = Path(tempfile.mkdtemp(prefix="dd-lightning-doctor-"))
    results = []
    gpus: list[str] = []
    try:
        with Processes(folder / "machine", timeout_s) as processes:
            child = processes.start("the first look at this machine")
            processes.call(child, _name_gpus)
            gpus = processes.result(child)  # the header names them even if they fail
            processes.call(child, _examine)
            machine: Machine = processes.result(child)
    except Failed as error:
        machine = Machine(gpus, _versions(), 0, [])
        results.append(Result("machine", 1, "failed", str(error)))
    say(", ".join(f"{name} {version}" for name, version in machine.versions.items()))
    say(f"{len(os.sched_getaffinity(0))} cores, {', '.join(machine.gpus) or 'no GPU'}")
    say(HEADER)
    for case in machine.cases:
        if not chosen or case.name in chosen:
            results.append(_try(case, machine, folder, timeout_s))
            say(results[-1].row())
    say("")
    for result in results:
        if result.reason:
            say(f"{result.case} {result.result}: {result.reason}")
    outcomes = [result.result for result in results]
    counts = (f"{outcomes.count(word)} {word}" for word in ("passed", "failed", "skipped"))
    say(f"{', '.join(counts)} in {time.monotonic() - began_s:.0f} s")
    has_failed = "failed" in outcomes
    if has_failed:
        say(f"The logs are in {folder}")
    else:
        shutil.rmtree(folder)
    if as_json:
        cases = [asdict(result) for result in results]
        logs = str(folder) if has_failed else None
        print(json.dumps(asdict(machine) | {"cases": cases, "logs": logs}, indent=1))
    return int(has_failed)


def _try(case: Case, machine: Machine, folder: Path, timeout_s: float) -> Result:
    if case.skipped:
        return Result(case.name, case.ranks, "skipped", case.skipped)
    try:
        with Processes(folder / case.name, timeout_s) as processes:
            records = run_case(case, len(machine.gpus), machine.batch_size, processes)
    except Failed as error:
        return Result(case.name, case.ranks, "failed", str(error))
    fault = next(faults(case, records), "")
    figures = [_figures(records[fit]) for fit in ("default", "plain")]
    result = "failed" if fault else "passed"
    return Result(
        case.name, case.ranks, result, fault, figures[0], figures[1], share_learned(records)
    )


def _figures(records: Sequence[Record]) -> dict[str, float]:
    return {
        "steps_per_s": fmean(record.steps_per_s for record in records),
        "peak_mib": max(record.peak_bytes for record in records) / 2**20,
        "loss": max(record.losses[-1] for record in records),
    }


def _versions() -> dict[str, str]:
    return {
        "dd-lightning": __version__,
        "torch": torch.__version__,
        "Lightning": lightning.__version__,
        "Python": platform.python_version(),
        platform.system(): platform.machine(),
    }


def _name_gpus() -> list[str]:
    if problem := about_unusable_gpus():
        raise RuntimeError(problem)
    return [torch.cuda.get_device_name(gpu) for gpu in range(usable_gpus())]


def _examine() -> Machine:
    gpus = range(usable_gpus())
    versions = _versions()
    generation = min((torch.cuda.get_device_capability(gpu)[0] for gpu in gpus), default=None)
    has_backend = dist.is_nccl_available() if gpus else dist.is_gloo_available()
    if gpus and has_backend:
        versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    no_group = "" if has_backend else "this build of torch has no collective operations here"
    no_bf16 = "this GPU has no bfloat16" if generation is not None and generation < 8 else ""
    ranks = 1 if len(gpus) == 1 else 2  # NCCL takes no GPU twice in one group
    no_ddp = "DDP needs two GPUs" if ranks == 1 else no_group
    cases = [
        Case("float32"),
        Case("bf16", precision="bf16-mixed", skipped=no_bf16),
        Case("fp16", precision="16-mixed", skipped="" if gpus else "16-mixed needs a GPU"),
        Case("muon", uses_muon=True),
        Case("large", width=LARGE_WIDTH),
        Case("ddp", "ddp", ranks, skipped=no_ddp),
        Case("fsdp2", "fsdp2", ranks, skipped=no_group),
        Case("compile", compiles=True, skipped=_why_no_compiler(generation)),
        Case("kill", kills=True),
        Case("resume", kills=True, resumes=True),
        Case("sigterm", kills=True, resumes=True, is_preempted=True),
    ]
    batch_size = batch_size_for(torch.device("cuda" if gpus else "cpu"))
    return Machine(_name_gpus(), versions, batch_size, cases)


def _why_no_compiler(generation: int | None) -> str:
    if not shutil.which(os.environ.get("CXX", "g++")):
        return "torch.compile needs a C++ compiler"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "torch.compile needs Python's header files"
    if generation is not None and (generation < 7 or find_spec("triton") is None):
        return "torch.compile needs Triton, and a GPU that it supports"
    return ""
