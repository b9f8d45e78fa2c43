"""The checks of `doctor --learner` that all ranks make together, once their collectives work."""

from __future__ import annotations

import os
import re
import resource
import socket
import time
import uuid
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from dd_lightning.errors import SettingError
from dd_lightning.learner.group import Group
from dd_lightning.learner.process.stopping import SignalStop
from dd_lightning.learner.values import GroupValues, ModelValues
from dd_lightning.protocol.defaults import automatic
from dd_lightning.protocol.learner_core import rebased
from dd_lightning.records.summary import format_bytes

RDMA = Path("/dev/infiniband")
STATUS = Path("/proc/self/status")
LEAST_LOCKED_BYTES = 2**30  # containerd and systemd allow 8 MiB unless they are told otherwise
CAP_IPC_LOCK = 14  # whoever has this capability is not bound by the limit
SEEN_WITHIN_S = 3.0  # a file on a shared disk
PARAMETERS = {"cpu": 1e7, "cuda": 1e9}  # of the model whose boundary is timed, unless it is given
FRAGMENTS = 4  # of the stand-in model
TENSORS = 8  # in each fragment
COLUMNS = 1024  # of each tensor
BOUNDARIES = 5
WARM_UP = 2
SMALL_WAIT = 0.02  # of a step


def of_all_ranks(value: Any) -> list[Any]:
    """Return every rank's value, the ranks in order. Each must call it."""
    if not dist.is_initialized():
        return [value]
    found: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(found, value)
    return found


def check_locked_memory(nodes: int, has_gpus: bool) -> str:
    """Check that NCCL can use InfiniBand or RoCE between several nodes. Else it takes TCP."""
    if nodes == 1 or not has_gpus:
        return "only GPUs on several nodes need any"
    if not any(RDMA.glob("uverbs*")):
        return f"{RDMA} has no device, so NCCL takes TCP between nodes, unless it has a plugin"
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    held = re.search(r"^CapEff:\s*(\w+)", STATUS.read_text(), re.M)
    if limit == resource.RLIM_INFINITY or (held and int(held[1], 16) >> CAP_IPC_LOCK & 1):
        return "no limit"
    if limit < LEAST_LOCKED_BYTES:
        raise SettingError(
            f"`ulimit -l` is {format_bytes(limit)}, too little for InfiniBand or RoCE. Set "
            "LimitMEMLOCK=infinity for containerd or slurmd, or run as root with IPC_LOCK. Under "
            "Slurm, also pass --propagate=NONE."
        )
    return f"up to {format_bytes(limit)}"


def check_id() -> str:
    """Check that all ranks were given the same id."""
    given = of_all_ranks((socket.gethostname(), os.environ.get("DD_LEARNER")))
    host, name = given[0]
    for other_host, other in given:
        if other != name:
            raise SettingError(
                f"DD_LEARNER is {name or 'unset'} on {host} and {other or 'unset'} on {other_host}"
                ". All ranks of a learner take rank 0's; give all nodes one id."
            )
    return name or f"{host}, rank 0's host; set DD_LEARNER if the job may move to other nodes"


def check_folder(folder: Path, leads: bool) -> str:
    """Check that every rank sees a file that rank 0 writes into the checkpoints' folder."""
    name = f".dd-lightning-doctor-{uuid.uuid4().hex}"
    problem = ""
    try:
        if leads:
            (folder / name).touch()
    except OSError as error:
        problem = f"rank 0 cannot write into {folder}: {error.strerror}."
    name, problem = of_all_ranks((name, problem))[0]
    if problem:
        raise SettingError(problem)
    deadline = time.monotonic() + SEEN_WITHIN_S
    while not (is_seen := (folder / name).exists()) and time.monotonic() < deadline:
        time.sleep(0.1)
    answers = of_all_ranks((socket.gethostname(), is_seen))
    if leads:
        (folder / name).unlink()
    if blind := sorted({host for host, has_seen in answers if not has_seen}):
        raise SettingError(
            f"what rank 0 writes into {folder.absolute()} does not appear on {', '.join(blind)} "
            f"within {SEEN_WITHIN_S:g} s. All nodes must resume from the same checkpoints, so give "
            "them a shared disk, and name it here as --folder."
        )
    return f"all ranks see {folder.absolute()}"


def check_boundary(device: torch.device, parameters: float | None, timeout_s: float) -> str:
    """Time a learner's own code for one step boundary: a fragment is applied, and another leaves.

    The fragment has the size that `auto` gives such a model, and is sharded as by FSDP2.
    """
    parameters = parameters or PARAMETERS[device.type]
    gigabytes = ModelValues(nn.Linear(1, 1, device=device)).gpu_memory_gb
    memory = 1e9 * min(of_all_ranks(gigabytes or automatic.DEFAULT_GPU_MEMORY_BYTES / 1e9))
    fragments = automatic.fragments_for(automatic.SHORT_RUN_STEPS, parameters, memory)
    module = _stand_in(parameters / fragments, device)
    if not dist.is_initialized():
        usual_s, late_s = _time_boundaries(ModelValues(module), device)
    else:
        group = Group(timedelta(seconds=timeout_s), SignalStop(), module)
        values = GroupValues(module, group)
        values.prepare(())
        if not group.leads:
            values.place(())
            group.follow(values.follow)
            return "rank 0 has timed it"
        with group.section(lambda: (0, 0)):
            usual_s, late_s = _time_boundaries(values, device)
    return (
        f"with {parameters:.3g} parameters in {fragments} fragments, all ranks wait "
        f"{1000 * usual_s:.1f} ms in each step, which is {SMALL_WAIT:.0%} of a step of "
        f"{usual_s / SMALL_WAIT:.2g} s; {1000 * late_s:.1f} ms where a late merge is rebased"
    )


def _stand_in(elements: float, device: torch.device) -> nn.Module:
    """Return a module of `FRAGMENTS` fragments of this size."""
    shape = (max(1, round(elements / TENSORS / COLUMNS)), COLUMNS)
    count = range(FRAGMENTS * TENSORS)
    if not dist.is_initialized():
        return nn.ParameterList(torch.zeros(shape, device=device) for _ in count)
    from torch.distributed import tensor

    mesh = tensor.init_device_mesh(device.type, (dist.get_world_size(),))
    rows = [tensor.Shard(0)]
    return nn.ParameterList(tensor.zeros(shape, device_mesh=mesh, placements=rows) for _ in count)


def _time_boundaries(values: ModelValues, device: torch.device) -> tuple[float, float]:
    """Return the median seconds until training can go on: of an overwrite, and of a rebase."""
    names: Sequence[str] = [info.name for info in values.infos]
    values.place([names[index::FRAGMENTS] for index in range(FRAGMENTS)])
    values.after_step()
    merged = values.read_whole(0)
    snapshot = values.read(0)
    seconds = []
    for rebases in [False] * BOUNDARIES + [True] * BOUNDARIES:
        came = values.staging.add(merged)
        if device.type != "cpu":
            torch.accelerator.synchronize(device)  # these copies run beside a step
        began_s = time.perf_counter()
        arrived = values.near(came)
        if rebases:
            arrived = rebased(values.own(0), values.near(snapshot), arrived)
        values.write(0, arrived)
        del arrived
        snapshot = values.read(0)
        if device.type != "cpu":
            torch.accelerator.current_stream(device).synchronize()
        seconds.append(time.perf_counter() - began_s)
    return median(seconds[WARM_UP:BOUNDARIES]), median(seconds[BOUNDARIES + WARM_UP :])
