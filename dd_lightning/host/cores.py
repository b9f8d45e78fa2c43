"""How many cores this process may use.

`joblib.cpu_count` sees only the root cgroup, and so misses the quotas that systemd and Slurm set.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from dd_lightning.errors import SettingError

CORES = "DD_CORES"  # the cores that a scheduler has granted without enforcing that, as Ray does
GRANTS = (CORES, "SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE")  # the first that is set counts


def usable_cores(root: Path = Path("/")) -> int:
    """Return the least of the CPU affinity, the cgroups' quotas and the scheduler's grant.

    Args:
        root: the folder that holds `proc` and `sys`.

    Raises:
        SettingError: the variable with the grant holds no count of cores.
    """
    limits = [len(os.sched_getaffinity(0)), *_quotas(root)]
    if name := next((name for name in GRANTS if os.environ.get(name)), None):
        granted = os.environ[name].strip()
        if not granted.isdecimal() or int(granted) < 1:
            raise SettingError(f"{name} is {granted!r}; allowed: a whole number of cores, from 1.")
        limits.append(int(granted))
    return max(1, min(limits))


def cores_of_rank(ranks: int) -> int:
    """Return this process's share of the cores, as one of a learner's `ranks` on this machine.

    srun binds each rank to cores of its own, so under Slurm the node's cores are what is divided.
    """
    own = usable_cores()
    on_node = os.environ.get("SLURM_CPUS_ON_NODE", "")
    return max(1, min(own, (int(on_node) if on_node.isdecimal() else own) // ranks))


def _quotas(root: Path) -> Iterator[int]:
    """Yield the CPU quota, in whole cores, of our cgroup and of each cgroup above it."""
    own = root / "proc/self/cgroup"
    for line in own.read_text().splitlines() if own.exists() else ():
        _, controllers, path = line.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        # Version 1 of cgroups names its controllers, and version 2 does not.
        files = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if controllers else ("cpu.max",)
        mount = root / "sys/fs/cgroup" / ("cpu" if controllers else "")
        group = PurePosixPath(path.lstrip("/"))
        for folder in (group, *group.parents):
            with contextlib.suppress(OSError):  # a container sees only its own part of the tree
                text = " ".join((mount / folder / name).read_text() for name in files)
                quota, period = text.split()
                if quota.isdecimal():  # "max" and -1 mean that there is no quota
                    yield int(quota) // int(period)
