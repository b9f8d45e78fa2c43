"""Processor time of merging: two learners and a syncer beside two replicas of torchft's DiLoCo.

    python scripts/benchmarks/compare_torchft.py [--steps 128] [--environment FOLDER] [--quick]

All have the same network, of 67 million parameters (`WIDTH=1792` in the environment: 12.9 million),
on this machine, and merge it every 8 steps. A step only moves the weights a little, and lasts so
long that the processors keep up. A run of a quarter of the steps is subtracted, and with it all
that starts and ends a run. torchft gets an environment of its own, made in the folder (default: a
temporary one), with the torch of this one, unless this one has it. torchft has no build for a
Python above 3.13, so run this script with the Python of `make test-aim`.

With `EXPERTS=1` in the environment, each layer is cut into matrices of 64 by 128.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import psutil
import torch
from torch import Tensor, nn

TORCHFT = ("torchft-nightly==2026.10.26", "opentelemetry-exporter-otlp-proto-http==1.39.*")
EVERY = 8  # steps between two merges of the whole model
REPLICAS = 2
WIDTH = int(os.environ.get("WIDTH", "4096"))  # of the network, by which replicas are told it
DEPTH = 4
STEP_S = 0.015 * (WIDTH / 1000) ** 2
SHAPE = (64, 128) if os.environ.get("EXPERTS") == "1" else (WIDTH, WIDTH)  # of a matrix
MATRICES = WIDTH**2 // (SHAPE[0] * SHAPE[1])  # in a layer
MODEL_GB = 4e-9 * DEPTH * MATRICES * SHAPE[0] * (SHAPE[1] + 1)
LIMIT_S = 300.0
END_S = 3.0
THEIRS = {"TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}  # torch looks for us, who are not there
OURS = {  # settings of the syncer
    "as DiLoCo": ["algorithm=diloco"],
    "codec=none": ["algorithm=paper", "algorithm.fragments=4", "algorithm.codec=none"],
    "codec=int4": ["algorithm=paper", "algorithm.fragments=4"],
    "default": [],
}

# -------------------------------------------------------------------------------------------------
# A replica: a process of its own, that trains and tells its processor time.


class Network(nn.Sequential):
    """The same in every replica, but for what its steps do."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(*(self._layer() for _ in range(DEPTH)))
        torch.manual_seed(int(os.environ["REPLICA"]))
        self.moves = 1e-3 * torch.randn(SHAPE)
        self.steps = 0

    @staticmethod
    def _layer() -> nn.Module:
        return nn.Sequential(*(nn.Linear(*reversed(SHAPE)) for _ in range(MATRICES)))

    def step(self) -> Tensor:
        """Move one of the layers, each once between two merges; a loss."""
        time.sleep(STEP_S)
        if (layer := self.steps % EVERY) < DEPTH:
            for part in self[layer]:
                part.weight.data += self.moves
        self.steps += 1
        # With a gradient for some parameters, the others would count as set by the script.
        return torch.zeros((), requires_grad=True)


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    """The inner one. The default algorithm whitens only the work of Adam."""
    return torch.optim.AdamW(model.parameters(), lr=1e-3)


def with_torchft(steps: int) -> float:
    """`FRAGMENTS` in the environment: 1 is DiLoCo, more is Streaming DiLoCo."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    model = Network()
    layers = list(model)
    inner = optimizer_of(model)
    size = DEPTH // int(os.environ["FRAGMENTS"])
    parts = [nn.Sequential(*layers[i : i + size]) for i in range(0, DEPTH, size)]
    outer = [torch.optim.SGD(p.parameters(), lr=0.7, momentum=0.9, nesterov=True) for p in parts]
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=LIMIT_S)),
        load_state_dict=lambda state: None,
        state_dict=dict,
        min_replica_size=REPLICAS,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        hostname="127.0.0.1",
        replica_id=os.environ["REPLICA"],
        init_sync=False,
    )
    with DiLoCo(manager, parts, inner, outer, EVERY, pin_memory=False):
        began = time.process_time()
        while manager.current_step() < len(parts) * steps // EVERY:  # merges that were done
            inner.zero_grad()
            model.step().backward()
            inner.step()
        used = time.process_time() - began
    time.sleep(END_S)  # the other replica may still be in the last merge
    manager.shutdown(wait=False)
    return used


def with_lightning(steps: int) -> float:
    """As a learner of ours, of the syncer at `DD_SYNCER`."""
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = Network()

        def training_step(self, batch: Tensor) -> Tensor:
            return self.model.step()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return optimizer_of(self)

    trainer = pl.Trainer(
        max_steps=steps,
        accelerator="cpu",
        devices=1,
        strategy="decoupled_diloco",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = torch.utils.data.DataLoader(torch.zeros(steps, 1))
    began = time.process_time()
    trainer.fit(Module(), loader)
    return time.process_time() - began


REPLICA = {function.__name__: function for function in (with_torchft, with_lightning)}

# -------------------------------------------------------------------------------------------------
# The processes of a run.


class Cost(NamedTuple):
    """Processor seconds of a run, and what it merged of all replicas."""

    name: str
    replicas_s: float
    helper_s: float
    merged_gb: float


def make_environment(folder: Path) -> Path:
    """torchft with this interpreter's other packages; returns its `bin`."""
    if found := shutil.which("torchft_lighthouse"):
        return Path(found).parent
    if not (folder / "bin" / "torchft_lighthouse").exists():
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(folder)], check=True)
        own = next((folder / "lib").glob("python*/site-packages"))
        shared = [path for path in sys.path if path.endswith("site-packages")]
        (own / "shared.pth").write_text("\n".join(shared))
        pip = [sys.executable, "-m", "pip", "--python", str(folder / "bin" / "python"), "install"]
        subprocess.run([*pip, "--quiet", "--no-deps", TORCHFT[0]], check=True)
        subprocess.run([*pip, "--quiet", "--ignore-installed", TORCHFT[1]], check=True)
    return folder / "bin"


def cpu_of_replicas(
    python: Path, kind: Callable[[int], float], steps: int, environment: Mapping[str, str]
) -> float:
    """Processor seconds of all replicas, which run at the same time."""
    command = [str(python), __file__, "--steps", str(steps), "--replica", kind.__name__]
    common = os.environ | {"OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryFile("w+") as errors:
        replicas = [
            subprocess.Popen(
                command,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                env=common | environment | {"REPLICA": str(number), "DD_LEARNER": str(number)},
            )
            for number in range(REPLICAS)
        ]
        try:
            said = [replica.communicate(timeout=LIMIT_S)[0] for replica in replicas]
        finally:
            for replica in replicas:
                replica.kill()
        if any(replica.returncode for replica in replicas):
            errors.seek(0)
            raise SystemExit(f"a replica failed:\n{errors.read()}")
    return sum(float(output.splitlines()[-1]) for output in said)


@contextmanager
def helper(command: list[str]) -> Iterator[subprocess.Popen[str]]:
    """A process beside the replicas, until the block ends."""
    process = subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=os.environ | THEIRS | {"OMP_NUM_THREADS": "1"},
        text=True,
    )
    try:
        yield process
    finally:
        process.terminate()
        process.communicate(timeout=LIMIT_S)


def cpu_s(process: subprocess.Popen[str]) -> float:
    """Used so far."""
    used = psutil.Process(process.pid).cpu_times()
    return used.user + used.system


def wait_until_it_listens(process: subprocess.Popen[str]) -> None:
    """Wait for a helper's imports, whose time varies by more than its work takes."""
    until_s = time.monotonic() + LIMIT_S
    while not psutil.Process(process.pid).net_connections():
        if process.poll() is not None or time.monotonic() > until_s:
            raise SystemExit(f"{process.args!r} has not begun to listen.")
        time.sleep(0.1)


def measure_torchft(folder: Path, steps: int, quick: bool = False) -> Iterator[Cost]:
    """DiLoCo and Streaming DiLoCo; the helper is the lighthouse."""
    programs = make_environment(folder)
    python = programs / "python" if (programs / "python").exists() else Path(sys.executable)
    ways = (("DiLoCo", 1), ("Streaming DiLoCo", DEPTH))
    for name, fragments in ways[-1:] if quick else ways:
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        command = [str(programs / "torchft_lighthouse"), "--bind", address, "--min_replicas"]
        environment = {"TORCHFT_LIGHTHOUSE": f"http://{address}", "FRAGMENTS": str(fragments)}
        environment |= THEIRS
        with helper([*command, str(REPLICAS)]) as lighthouse:
            wait_until_it_listens(lighthouse)
            before = cpu_s(lighthouse)
            used = cpu_of_replicas(python, with_torchft, steps, environment)
            merged = REPLICAS * MODEL_GB * (steps // EVERY)
            yield Cost(f"torchft, {name}", used, cpu_s(lighthouse) - before, merged)


def measure_ours(folder: Path, steps: int, quick: bool = False) -> Iterator[Cost]:
    """With each of the settings; the helper is the syncer."""
    from dd_lightning.records import read_tape  # it is not in the environment of torchft
    from dd_lightning.records.tape import TAPE

    python = Path(sys.executable)
    ways = list(OURS.items())
    for number, (name, settings) in enumerate(ways[-2:] if quick else ways):
        run = folder / f"{steps}-{number}"
        command = [str(python), "-m", "dd_lightning.cli", "syncer", "--run-dir", str(run)]
        command += ["--listen", "tcp://127.0.0.1:0", *settings, f"algorithm.sync_every={EVERY}"]
        command += [f"learners={REPLICAS}", "algorithm.min_learners=all", f"max_steps={steps}"]
        with helper(command) as syncer:
            address = json.loads(syncer.stdout.readline())["listening"]
            before = cpu_s(syncer)
            used = cpu_of_replicas(python, with_lightning, steps, {"DD_SYNCER": address})
            helped = cpu_s(syncer) - before
        merges = [event for event in read_tape(run / TAPE) if event["event"] == "merge"]
        fragments = len({merge["fragment"] for merge in merges})
        contributions = sum(len(merge["contributors"]) for merge in merges)
        name += f" ({merges[-1]['rule']})" if not settings else ""
        yield Cost(f"dd_lightning, {name}", used, helped, MODEL_GB * contributions / fragments)


def main() -> None:
    """Print a line for each way to merge; or be a replica."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=128, help="of each replica")
    parser.add_argument("--environment", type=Path, help="folder for torchft")
    parser.add_argument("--quick", action="store_true", help="only Streaming DiLoCo, and 4 bits")
    parser.add_argument("--replica", choices=REPLICA, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.replica is not None:
        print(REPLICA[options.replica](options.steps), flush=True)
        return
    print("CPU s per GB of merged float32 weights: replicas, helper, together")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        environment = options.environment or folder / "torchft"
        for measure, place in ((measure_torchft, environment), (measure_ours, folder / "runs")):
            lengths = (options.steps // 4, options.steps)
            runs = (measure(place, steps, options.quick) for steps in lengths)
            for short, long in zip(*runs, strict=True):
                merged = long.merged_gb - short.merged_gb
                if merged <= 0:
                    raise SystemExit(f"{long.name}: too few merges. It needs two idle cores.")
                replicas = (long.replicas_s - short.replicas_s) / merged
                helper_s = (long.helper_s - short.helper_s) / merged
                together = replicas + helper_s
                print(f"{long.name}: {replicas:.2f}, {helper_s:.2f}, {together:.2f}", flush=True)


if __name__ == "__main__":
    main()
