"""`dd-lightning doctor --learner`: tries what a learner needs, in the job that it would run in.

It is started as the learner would be, by srun or torchrun, with the same `DD_SYNCER` and `DD_KEY`.
It does not join the run. Every check is bounded, also where NCCL would wait for ever.
"""

from __future__ import annotations

import dataclasses
import functools
import os
import shutil
import socket
import threading
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from lightning.fabric.plugins.environments import (
    ClusterEnvironment,
    SLURMEnvironment,
    TorchElasticEnvironment,
)

from dd_lightning.commands import rehearsal_nodes as nodes
from dd_lightning.commands.status import address_of
from dd_lightning.errors import SettingError
from dd_lightning.host.gpus import about_unusable_gpus
from dd_lightning.learner.process.interfaces import gloo_group
from dd_lightning.protocol.messages import Query
from dd_lightning.records.summary import format_bytes
from dd_lightning.transport.addresses import each_syncer
from dd_lightning.transport.keys import load_dial_keys
from dd_lightning.transport.learner_channel import OperatorChannel
from dd_lightning.transport.rendezvous import lookup

SHARED_MEMORY = Path("/dev/shm")
LEAST_SHARED_BYTES = 2**30  # with GPUs; a container has 64 MiB unless it is given more
REDUCED_VALUES = 4 * 2**20
UPLOAD_BYTES = (2**16, 2**18, 2**20, 3 * 2**20, 3 * 2**20, 3 * 2**20)  # below a header's limit
LONG_UPLOAD_S = 1.0  # after one that takes so long no larger one follows
QUERY_PAUSE_S = 0.25  # a syncer answers five queries a second


class Finding(NamedTuple):
    """What one check of one rank has found."""

    check: str
    works: bool
    text: str
    hangs: bool = False  # its thread still runs, so the process cannot end in the usual way


@dataclasses.dataclass(frozen=True, slots=True)
class Rank:
    """This process in its job; `master` is HOST:PORT of rank 0."""

    number: int = 0
    local: int = 0
    count: int = 1
    master: str = ""

    @classmethod
    def of_job(cls) -> Rank:
        """Find this process's rank as Lightning does under torchrun or srun; else it is alone."""
        job: ClusterEnvironment
        if TorchElasticEnvironment.detect():
            job = TorchElasticEnvironment()
        elif "SLURM_STEP_ID" in os.environ and SLURMEnvironment.detect():
            job = SLURMEnvironment(auto_requeue=False)
        else:
            return cls()
        master = f"{job.main_address}:{job.main_port}"
        return cls(job.global_rank(), job.local_rank(), job.world_size(), master)

    def __str__(self) -> str:
        return f"rank {self.number} of {self.count} on {socket.gethostname()}"


def rehearse(
    rank: Rank,
    syncer: str | None,
    key: str | None,
    timeout_s: float,
    folder: Path = Path(),
    parameters: float | None = None,
) -> Iterator[Finding]:
    """Run the checks and yield each finding. Only rank 0 talks to the syncer, as in a learner.

    Args:
        timeout_s: the time limit of each check.
        folder: where the learner will keep its checkpoints.
        parameters: of the model whose step boundary is timed.
    """
    has_gpus = torch.cuda.is_available()

    def on_device(check: Callable[[], str]) -> str:
        _take_device(rank)  # each check has a thread of its own
        return check()

    def count_nodes() -> int:
        return len(set(nodes.of_all_ranks(socket.gethostname())))

    together: dict[str, Callable[[], str]] = {
        "locked memory": lambda: nodes.check_locked_memory(count_nodes(), has_gpus),
        "id": nodes.check_id,
        "folder": lambda: nodes.check_folder(folder, rank.number == 0),
        "boundary": lambda: nodes.check_boundary(_take_device(rank), parameters, timeout_s),
    }
    yield _bounded("device", lambda: check_device(rank), timeout_s)
    yield _bounded("shared memory", lambda: check_shared_memory(SHARED_MEMORY, has_gpus), timeout_s)
    found = _bounded("collectives", lambda: check_collectives(rank, timeout_s), timeout_s)
    yield found
    if not found.works:
        together.clear()  # these checks need the collectives
    for name, check in together.items():
        found = _bounded(name, functools.partial(on_device, check), timeout_s)
        yield found
        if found.hangs:  # the ranks are out of step
            break
    if dist.is_initialized() and not found.hangs:
        dist.destroy_process_group()
    if rank.number == 0:
        yield _bounded("syncer", lambda: check_syncers(syncer, key, timeout_s), timeout_s)


def _bounded(name: str, check: Callable[[], str], timeout_s: float) -> Finding:
    """Run a check in a thread, which is left behind if the check hangs."""
    found = [Finding(name, False, f"no result within {timeout_s:g} s (--timeout)", hangs=True)]

    def run() -> None:
        try:
            found.append(Finding(name, True, check()))
        except Exception as error:  # whatever it is, it is the finding
            found.append(Finding(name, False, " ".join(str(error).split()) or repr(error)))

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(timeout_s)
    return found[-1]


def _take_device(rank: Rank) -> torch.device:
    """Return this rank's device. A GPU also becomes the thread's current device."""
    if not torch.cuda.is_available():
        return torch.device("cpu")
    if rank.local >= (count := torch.cuda.device_count()):
        raise SettingError(
            f"local rank {rank.local} sees {count} GPUs. Start no more ranks than a node has GPUs, "
            "and let each see all of them (Slurm: --gpus-per-node, not --gpus-per-task)."
        )
    torch.cuda.set_device(rank.local)
    return torch.device("cuda", rank.local)


def check_device(rank: Rank) -> str:
    """Multiply two matrices on this rank's device. A GPU that torch cannot use fails."""
    device = _take_device(rank)
    if problem := about_unusable_gpus():
        raise SettingError(problem)
    ones = torch.ones(64, 64, device=device)
    if (total := (ones @ ones).sum().item()) != 64**3:
        raise SettingError(f"{device} computes {total} where {64**3} is right.")
    if device.type == "cpu":
        return "the CPU; no GPU is visible"
    own = torch.cuda.get_device_properties(device)
    return f"{device}, {own.name}, {format_bytes(own.total_memory)}"


def check_shared_memory(folder: Path, has_gpus: bool) -> str:
    """Check that a GPU machine has enough shared memory for NCCL and DataLoader workers."""
    if not folder.is_dir():
        return f"this system has no {folder}"
    free = shutil.disk_usage(folder).free
    if has_gpus and free < LEAST_SHARED_BYTES:
        raise SettingError(
            f"{folder} has {format_bytes(free)} free, too little for NCCL and DataLoader workers. "
            "Use docker run --shm-size=8g, or mount an emptyDir with medium: Memory there."
        )
    return f"{format_bytes(free)} free"


def check_collectives(rank: Rank, timeout_s: float) -> str:
    """Try an all-reduce on the devices, and one in the gloo group that a learner also makes."""
    if rank.count == 1:
        return "none with one process; to try them, start this command by srun or torchrun"
    device = _take_device(rank)
    timeout = timedelta(seconds=0.8 * timeout_s)
    backend = "nccl" if device.type == "cuda" else "gloo"
    os.environ["MASTER_ADDR"], _, os.environ["MASTER_PORT"] = rank.master.rpartition(":")
    try:
        dist.init_process_group(
            backend,
            rank=rank.number,
            world_size=rank.count,
            timeout=timeout,
            device_id=device if device.type == "cuda" else None,
        )
        _all_reduce(torch.ones(REDUCED_VALUES, device=device), None)  # it also connects them
        seconds = _all_reduce(torch.ones(REDUCED_VALUES, device=device), None)
    except RuntimeError as error:
        raise RuntimeError(
            f"the ranks cannot work together by {backend}, with rank 0 at {rank.master}. See "
            f"MASTER_ADDR and {backend.upper()}_SOCKET_IFNAME. {error}"
        ) from error
    _all_reduce(torch.ones(1), gloo_group(timeout))
    size = 4 * REDUCED_VALUES
    return f"{backend} all-reduces {format_bytes(size)} in {1000 * seconds:.1f} ms; gloo connects"


def _all_reduce(ones: torch.Tensor, group: dist.ProcessGroup | None) -> float:
    """Run an all-reduce and return its seconds. Raises RuntimeError if the sum is wrong."""
    began_s = time.perf_counter()
    dist.all_reduce(ones, group=group)
    if not bool((ones == dist.get_world_size()).all()):
        raise RuntimeError("an all-reduce gave a wrong sum.")
    return time.perf_counter() - began_s


def check_syncers(target: str | None, key: str | None, timeout_s: float) -> str:
    """Reach each syncer with the learner's key, and measure round-trip time and upload rate."""
    if not target:
        raise SettingError("DD_SYNCER is not set; give it or --syncer, as tcp://HOST:PORT.")
    keys = load_dial_keys(Path(key).expanduser()) if key else None
    addresses = [address_of(where) for where in each_syncer(target)]
    texts = []
    for address in addresses:
        share_s = timeout_s / len(addresses)
        found = lookup(address, share_s / 2)
        found = dataclasses.replace(found, host=os.environ.get("DD_VIA") or found.host)
        channel = OperatorChannel(found, connect_timeout_s=share_s / 2, keys=keys)
        try:
            round_trip_s, mbit_s = _measure(channel, share_s / 2)
        finally:
            channel.close()
        texts.append(
            f"{address}, {'encrypted' if found.key_fingerprint else 'not encrypted'}, round trip "
            f"{1000 * round_trip_s:.1f} ms, upload {mbit_s:,.0f} Mbit/s on one connection"
        )
    return "; ".join(texts)


def _measure(channel: OperatorChannel, timeout_s: float) -> tuple[float, float]:
    """Return the round-trip time, and the best rate of some uploads over this one connection.

    A learner uploads over several at once, and for longer, so it may get more.
    """
    deadline = time.monotonic() + timeout_s

    def answered_after(size: int) -> float:
        padding = os.urandom(size)  # it is not compressed
        time.sleep(QUERY_PAUSE_S * (2 if size else 1))
        if size:
            channel.send(Query(number=0, what="status", padding=padding))
        began_s = time.perf_counter()
        channel.ask("status", timeout_s)
        return time.perf_counter() - began_s

    round_trip_s = min(answered_after(0) for _ in range(3))
    mbit_s = 0.0
    for size in UPLOAD_BYTES:
        seconds = answered_after(size)
        mbit_s = max(mbit_s, 8e-6 * size / max(seconds - round_trip_s, seconds / 2))
        if seconds > LONG_UPLOAD_S + round_trip_s or time.monotonic() > deadline:
            break
    return round_trip_s, mbit_s
