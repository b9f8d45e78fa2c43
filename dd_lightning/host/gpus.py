"""Notices GPUs that the machine has and torch cannot use. Without a GPU it imports no torch."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from pathlib import Path

GPUS = "CUDA_VISIBLE_DEVICES"
AMD_GPUS = "HIP_VISIBLE_DEVICES"  # ROCm reads both variables, and this one comes first
HIDES_ALL = ("", "-1", "NoDevFiles")  # values of these variables; the last is Slurm's
ROOT = Path("/")


def gpu_files() -> list[Path]:
    """Return the device files of the machine's NVIDIA GPUs. Under WSL one file stands for all."""
    if (ROOT / "dev/dxg").exists() and (ROOT / "usr/lib/wsl/lib/nvidia-smi").exists():
        return [ROOT / "dev/dxg"]
    return sorted((ROOT / "dev").glob("nvidia[0-9]*"))


def gpu_variable() -> str:
    """Return the name of the environment variable that chooses this process's GPUs."""
    return AMD_GPUS if AMD_GPUS in os.environ and not gpu_files() else GPUS


def showing_only(gpus: Sequence[str]) -> dict[str, str]:
    """Return the environment variables that limit a child process to these GPUs."""
    return dict.fromkeys((GPUS, gpu_variable()), ",".join(gpus))


def sign_of_gpus() -> str:
    """Return what shows that this process was given a GPU, or "" if it was given none."""
    name = gpu_variable()
    booked = os.environ.get(name)
    if booked is not None:
        return "" if booked in HIDES_ALL else f"{name} is {booked!r}"
    return next((f"this machine has {file}" for file in gpu_files() if not _is_withheld(file)), "")


def usable_gpus() -> int:
    """Return how many GPUs torch can use. This opens no CUDA context."""
    import torch

    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def about_unusable_gpus() -> str:
    """Return a message if this process was given a GPU that torch cannot use, or else ""."""
    if not (sign := sign_of_gpus()) or usable_gpus():
        return ""
    import torch

    cause = "it has no CUDA, so install a build that has"
    if torch.version.hip or gpu_variable() == AMD_GPUS:
        cause = "AMD's GPUs need torch's ROCm build, and access to /dev/kfd"
    elif torch.version.cuda:
        cause = (
            f"its driver is missing or too old for CUDA {torch.version.cuda}, or the folder of "
            "libcuda.so.1 is not in LD_LIBRARY_PATH (on GKE: /usr/local/nvidia/lib64)"
        )
    return (
        f"{sign}, but torch {torch.__version__} finds no GPU: {cause}. The learner would train on "
        f"the CPU. If that is meant, set {gpu_variable()}=-1."
    )


def _is_withheld(file: Path) -> bool:
    """Return whether a cgroup keeps this device for other jobs, as Slurm's does."""
    try:
        os.close(os.open(file, os.O_RDONLY))
    except OSError as error:
        return error.errno == errno.EPERM
    return False
