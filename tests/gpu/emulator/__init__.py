"""Four emulated GPUs under torch's real CUDA code, for any process with `environment()`.

runtime.cpp stands in for the CUDA runtime, kernels.py for the kernels and NCCL. The product needs
no patch. Not emulated: checks inside CUDA kernels, NCCL itself, copies between devices, CUDA
graphs, Triton, CUDA's random numbers, and all timings. Only copies are late, so a race that needs a
late kernel goes unseen.
"""

import importlib.util
import shutil
import subprocess
import sys
from pathlib import Path

from tests.startup.quick_imports import python_path

HERE = Path(__file__).parent
DEVICES = 4


def include_folders():
    """With CUDA's headers, as the wheels that torch depends on bring them."""
    packages = Path(importlib.util.find_spec("torch").origin).parents[1]
    found = [header.parent for header in packages.glob("nvidia/*/include/cuda_runtime_api.h")]
    return found and [*found, packages / "triton/backends/nvidia/include"]


def why_not():
    """Why this machine cannot emulate GPUs; "" if it can."""
    if sys.platform != "linux":
        return "emulated GPUs need Linux"
    if not shutil.which("g++"):
        return "emulated GPUs need a C++ compiler, and there is no g++"
    if not include_folders():
        return "emulated GPUs need the CUDA build of torch, and this is another one"
    return ""


def build(folder):
    """Compile the runtime into that folder, in about two seconds; the library."""
    library = folder / "libcuda.so.1"
    flags = ["-std=c++17", "-shared", "-fPIC", f"-Wl,-soname,{library.name}"]
    flags += [f"-isystem{one}" for one in include_folders()]
    subprocess.run(["g++", *flags, HERE / "runtime.cpp", "-o", library], check=True, timeout=300)
    return library


def environment(library, log=None):
    """Variables that give a process and its children the GPUs. `log`: a file for `contexts_in`."""
    return {
        "LD_PRELOAD": str(library),
        "PYTHONPATH": python_path(HERE / "site"),
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(DEVICES))),
        "GLOO_SOCKET_IFNAME": "lo",
    } | ({"EMULATED_GPUS_LOG": str(log)} if log else {})


def contexts_in(log):
    """By process id, the machine's numbers of the GPUs on which it has opened a context."""
    found = {}
    for line in log.read_text().splitlines() if log.exists() else ():
        process, device = map(int, line.split())
        found.setdefault(process, set()).add(device)
    return found
