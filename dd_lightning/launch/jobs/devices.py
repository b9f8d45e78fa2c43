"""Which GPUs of this machine each process of a run gets, as its `CUDA_VISIBLE_DEVICES`.

`python -m dd_lightning.launch.jobs.devices` prints how many torch finds. The launcher asks in
this way, because it never imports torch itself.
"""

from __future__ import annotations

import json
import multiprocessing
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from dd_lightning.experiment.running.roles import EVALUATOR, learner_role
from dd_lightning.experiment.settings.learner import learner_values
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.host.gpus import about_unusable_gpus, gpu_files, gpu_variable, showing_only
from dd_lightning.host.locks import lock_free_byte

COUNT = "gpus"  # a key of the line that `main` prints
PROBLEM = "gpu_problem"  # another
MAY_USE_GPUS = ("auto", "gpu", "cuda")  # values of `accelerator`
WORKERS_GPU = "DD_WORKERS_GPU"  # set in a sweep's worker that has taken one


def visible_gpus(count: int | None = None) -> list[str]:
    """Return the GPUs that this process may use, as its `gpu_variable` names them.

    Args:
        count: the number of GPUs that torch finds. If None, that variable or else the device files
            give the number.
    """
    if (variable := os.environ.get(gpu_variable())) is not None:
        return [device for device in variable.split(",") if device][:count]
    if count is None:
        count = len(gpu_files())
    return [str(index) for index in range(count)]


def deal_by_ranks(ranks: Mapping[str, int], gpus: Sequence[str]) -> dict[str, list[str]]:
    """Assign a GPU to each rank of each role in order, starting over when the GPUs run out.

    No role gets a GPU twice, so one with more ranks than there are GPUs gets too few.
    """
    shares = {}
    taken = 0
    for role, count in ranks.items():
        turns = range(taken, taken + min(count, len(gpus)))
        shares[role] = [gpus[turn % len(gpus)] for turn in turns]
        taken += len(turns)
    return shares


def deal_evenly(number: int, learners: int, gpus: Sequence[str]) -> list[str]:
    """Return an even share of the GPUs for a user's script, whose number of ranks is unknown."""
    return list(gpus[number::learners]) or [gpus[number % len(gpus)]]


def deal_gpus(settings: Settings, gpus: Sequence[str]) -> dict[str, list[str]]:
    """Return the GPUs of this machine's processes by role. Without GPUs the result is empty."""
    if not gpus:
        return {}
    if settings.launcher.is_cluster and gpu_variable() not in os.environ:
        return {EVALUATOR: []}  # the syncer's job has booked none: they are other jobs'
    learners = settings.learner_ids if settings.launcher.is_local else []
    if settings.experiment.is_script:
        return {
            learner_role(learner): deal_evenly(int(learner), len(learners), gpus)
            for learner in learners
        }
    ranks = {}
    for learner in learners:
        own_values = learner_values(settings.values, learner)
        uses_gpus = own_values["trainer"].get("accelerator", "auto") in MAY_USE_GPUS
        ranks[learner_role(learner)] = own_values["learner"]["devices"] if uses_gpus else 0
    shares = deal_by_ranks(ranks, gpus)
    # the last GPU is free if any is, and else has the fewest learners
    evaluates_on_gpu = settings.experiment.evaluator_accelerator in MAY_USE_GPUS
    return shares | {EVALUATOR: [gpus[-1]] if evaluates_on_gpu else []}


def take_gpu_for_job(settings: Settings, sweep: Path, is_worker: bool) -> str:
    """Limit a worker of a simulated sweep to a GPU of its own. Return a line to print, or "".

    A worker keeps its GPU for all its jobs, because CUDA reads the variable only once. More workers
    than GPUs share them evenly.
    """
    if settings.experiment.trainer.get("accelerator") not in ("gpu", "cuda"):
        return ""
    if WORKERS_GPU not in os.environ:
        gpus = visible_gpus()
        if len(gpus) < 2:
            return ""
        if not is_worker or multiprocessing.parent_process() is None:
            parallel = f"hydra/launcher=joblib hydra.launcher.n_jobs={len(gpus)}"
            return f"this job uses one of {len(gpus)} GPUs; {parallel} runs a job on each"
        gpu = gpus[_worker_number(sweep) % len(gpus)]
        os.environ.update(showing_only([gpu]) | {WORKERS_GPU: gpu})
    return f"this job has GPU {os.environ[WORKERS_GPU]}"


def _worker_number(sweep: Path) -> int:
    """Lock the first free byte of a file. The kernel frees it when this process ends."""
    file = os.open(sweep / ".workers", os.O_WRONLY | os.O_CREAT, 0o666)
    return lock_free_byte(file)


def main() -> None:
    """Print the number of GPUs; that opens no CUDA context."""
    import torch

    print(
        json.dumps({COUNT: torch.cuda.device_count(), PROBLEM: about_unusable_gpus()}), flush=True
    )


if __name__ == "__main__":
    main()
