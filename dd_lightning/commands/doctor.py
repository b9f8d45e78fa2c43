"""Check the installation, and say how to install what is missing.

With --train, learners train a small model, and are compared with a plain Trainer.
With --learner, inside a job, check that a learner would work there.

Examples:
  dd-lightning doctor
  dd-lightning doctor --train
  dd-lightning doctor --learner --syncer tcp://HOST:29400 --key keys/learner-0.key
"""

from __future__ import annotations

import argparse
import importlib.metadata
import json
import os
import platform
import re
import shutil
import socket
import sys
from pathlib import Path
from typing import Any

import zmq

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import SettingError
from dd_lightning.extras import how_to_install
from dd_lightning.host.gpus import about_unusable_gpus, sign_of_gpus, usable_gpus
from dd_lightning.protocol.config import Timeouts
from dd_lightning.settings.fields import fields_of
from dd_lightning.supervision.processes import THREAD_VARIABLES

ENGINES = {  # its command, and what it is for
    "slurm": ("sbatch", "launcher=slurm"),
    "ray": ("ray", "launcher=ray"),
    "kubernetes": ("kubectl", "docs/deploy/kubernetes.yaml"),
    "skypilot": ("sky", "docs/deploy/skypilot-*.yaml"),
}
PORTS = (
    "from every learner to the syncer's machine, TCP: the port of --listen (launcher.listen), as "
    "29400; directly, or through DD_PROXY. Learners need no open port."
)
TRAINED_CASES = (
    *("float32", "bf16", "fp16", "muon", "large"),
    *("ddp", "fsdp2", "compile", "kill", "resume", "sigterm"),
)
LEARNER_ADDRESSES = ("127.0.1.1", "127.0.1.8")


def examine() -> dict[str, Any]:
    """All findings as plain values; `missing` has one sentence for each thing to do."""
    extras = {
        extra: {name: _version(name) for name in names} for extra, names in packages().items()
    }
    versions = extras.pop("")
    own = {"dd-lightning": "PATH, of its checkout or wheel"}
    missing = [
        f"{name}: pip install {own.get(name, name)}"
        for name, version in versions.items()
        if not version
    ]
    for extra, found in extras.items():
        if absent := [name for name, version in found.items() if not version]:
            advice = f"pip install 'dd-lightning[{extra}]'"
            if extra == "aim" and sys.version_info >= (3, 13):
                advice = str(how_to_install("aim"))
            missing.append(f"{', '.join(absent)}: {advice}")
    curve = bool(zmq.has("curve"))
    if not curve:
        missing.append(
            "CURVE in pyzmq's ZeroMQ, without which no run can be encrypted (--key, DD_KEY): "
            "pip install --force-reinstall pyzmq"
        )
    loopback = {host: _can_listen(host) for host in ("127.0.0.1", *LEARNER_ADDRESSES)}
    for host, works in loopback.items():
        if not works:
            missing.append(
                f"{host}: cannot listen there. On Linux all of 127.0.0.0/8 is there; on macOS "
                f"`sudo ifconfig lo0 alias {host}`, or run with network=none."
            )
    asks_torch = sign_of_gpus() and _version("torch")  # importing it takes seconds
    if gpu_problem := about_unusable_gpus() if asks_torch else "":
        missing.append(gpu_problem)
    return {
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.machine()}",
        "cores": os.cpu_count(),
        "cores_allowed": _allowed_cores(),
        "threads": {name: os.environ.get(name) for name in THREAD_VARIABLES},
        "cuda_devices": usable_gpus() if asks_torch else 0,
        "gpu_problem": gpu_problem,
        "versions": versions,
        "extras": extras,
        "curve": curve,
        "loopback": loopback,
        "engines": {name: shutil.which(command) for name, (command, _) in ENGINES.items()},
        "ports": PORTS,
        "timeouts": timeouts(),
        "missing": missing,
    }


def packages() -> dict[str, list[str]]:
    """The packages that this one asks for, by its extras; those that are always needed by ""."""
    found: dict[str, list[str]] = {"": ["dd-lightning"]}
    try:
        requirements = importlib.metadata.requires("dd-lightning") or ()
    except importlib.metadata.PackageNotFoundError:
        requirements = ()  # a checkout that was never installed
    for requirement in requirements:
        name, extra = re.match(r"([\w.-]+)(?:.*extra == \"(.+)\")?", requirement).groups()
        if extra not in ("all", "dev", "docs", "test"):
            found.setdefault(extra or "", []).append(name)
    return found


def timeouts() -> dict[str, dict[str, Any]]:
    """Default seconds and meaning of every timeout, read from `Timeouts` itself."""
    default = Timeouts(queue=Timeouts().queue_s, recovery=Timeouts().recovery_s)
    return {
        name: {"seconds": getattr(default, name), "meaning": field.help}
        for name, field in fields_of(Timeouts).items()
    }


def _version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def _allowed_cores() -> int | None:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()


def _can_listen(host: str) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((host, 0))
            probe.listen(1)
        except OSError:
            return False
    return True


def _print(found: dict[str, Any]) -> None:
    print(f"Python {found['python']} on {found['system']}")
    print(f"cores {found['cores']} ({found['cores_allowed']} allowed)")
    print(f"CUDA devices {found['cuda_devices']}")
    threads = ", ".join(f"{name}={value or 'unset'}" for name, value in found["threads"].items())
    print(f"threads {threads} (the launcher sets 1 per process)")
    print("packages")
    for name, version in found["versions"].items():
        print(f"  {name:<22} {version or 'missing'}")
    for extra, versions in found["extras"].items():
        for name, version in versions.items():
            print(f"  {name:<22} {version or 'missing'}  [{extra}]")
    print(f"encryption (CURVE) {'yes' if found['curve'] else 'no'}, ZeroMQ {zmq.zmq_version()}")
    print("loopback addresses that can be listened on")
    for host, works in found["loopback"].items():
        print(f"  {host:<22} {'yes' if works else 'no'}")
    print("engines of clusters, for runs on several machines (docs/deploy)")
    for name, path in found["engines"].items():
        command, use = ENGINES[name]
        print(f"  {name:<22} {path or f'no `{command}` here'}  [{use}]")
    print(f"ports to open: {found['ports']}")
    print("timeouts (set with timeouts.NAME=SECONDS)")
    for name, entry in found["timeouts"].items():
        print(f"  {name:<12} {entry['seconds']:>5g} s  {entry['meaning']}")
    print("missing: " + ("nothing" if not found["missing"] else ""))
    for sentence in found["missing"]:
        print(f"  {sentence}")


def _rehearse(arguments: argparse.Namespace) -> int:
    """Print what `rehearsal` finds; exit code 1 where a learner would not work."""
    from dd_lightning.commands.rehearsal import Rank, rehearse  # it imports torch

    if (parameters := arguments.parameters) is not None and not 0 < parameters <= 1e12:
        raise SettingError(f"--parameters is {parameters:g}; allowed: above 0, up to 1e12.")
    rank, findings, folder = Rank.of_job(), [], Path(arguments.folder).expanduser()
    given = (arguments.syncer, arguments.key, arguments.timeout, folder, parameters)
    for one in rehearse(rank, *given):
        findings.append(one)
        if not arguments.json:
            verdict = "ok" if one.works else "FAILS"
            print(f"{rank}: {verdict:<5} {one.check}: {one.text}\n", end="", flush=True)
    if arguments.json:
        found = {"rank": rank.number, "findings": [one._asdict() for one in findings]}
        print(json.dumps(found), flush=True)
    if any(one.hangs for one in findings):
        os._exit(1)  # torch would wait for that collective at the exit
    return 0 if all(one.works for one in findings) else 1


def main(argv: list[str]) -> int:
    """Print the findings; exit code 1 where a core package, 127.0.0.1 or a GPU is unusable."""
    parser = OneLineParser(prog="dd-lightning doctor", description=__doc__)
    parser.add_argument("--json", action="store_true", help="Print the result as one JSON object.")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--learner",
        action="store_true",
        help="Check the devices, the nodes and the connection to the syncer. Start this "
        "command as you would start a learner.",
    )
    mode.add_argument(
        "--train",
        nargs="*",
        choices=TRAINED_CASES,
        metavar="CASE",
        help="Train on this machine's devices (default: all cases). The cases are "
        f"{', '.join(TRAINED_CASES)}.",
    )
    # Beside --train, argparse would refuse this abbreviation of --timeout.
    parser.add_argument("--t", dest="timeout", type=float, help=argparse.SUPPRESS)
    parser.add_argument(
        "--timeout",
        type=float,
        help="Allow each check this many seconds (default: 30, or 600 with --train).",
    )
    add = parser.add_argument_group("with --learner").add_argument
    add(
        "--syncer",
        metavar="ADDRESS",
        default=os.environ.get("DD_SYNCER"),
        help="Connect to tcp://HOST:PORT, or to the syncer of this run folder (default: "
        "DD_SYNCER).",
    )
    add(
        "--key",
        metavar="FILE",
        default=os.environ.get("DD_KEY"),
        help="Use this learner's key file (default: DD_KEY).",
    )
    add(
        "--folder",
        metavar="DIR",
        default=".",
        help="Check this folder as the place for checkpoints (default: the current folder).",
    )
    add(
        "--parameters",
        type=float,
        help="Measure the overhead per step for a model with this many parameters (default: "
        "1e9, or 1e7 on a CPU).",
    )
    arguments = parser.parse_args(argv)
    if arguments.timeout is None:
        arguments.timeout = 30.0 if arguments.learner else 600.0
    if (arguments.learner or arguments.train is not None) and not arguments.timeout > 0:
        raise SettingError(f"--timeout is {arguments.timeout:g}; allowed: seconds above 0.")
    if arguments.train is not None:
        from dd_lightning.commands.proof.command import prove  # it imports torch

        return prove(arguments.train, arguments.timeout, arguments.json)
    if arguments.learner:
        return _rehearse(arguments)
    found = examine()
    if arguments.json:
        print(json.dumps(found, indent=1))
    else:
        _print(found)
    usable = all(found["versions"].values()) and found["loopback"]["127.0.0.1"]
    return 0 if usable and not found["gpu_problem"] else 1
