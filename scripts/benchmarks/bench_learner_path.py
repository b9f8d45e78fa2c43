"""A GPU learner's work on its host in one round, beside a plain copy of the fragment.

python scripts/benchmarks/bench_learner_path.py [--parameters 1e9] [--against CHECKOUT]

A round takes a snapshot to its bytes, and the bytes of a merge back to pinned memory. No GPU
is needed: ordinary memory stands in for it, and the device's own copies are not timed. Neither are
sockets and encryption. `--against` also measures a checkout of another version, from 0.4.0 on.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
import time
import weakref
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import Tensor, nn

from dd_lightning.learner import transfers, values
from dd_lightning.protocol.messages import Contribution
from dd_lightning.transport.payload import PayloadCodec, encode_values

FRAGMENTS = 24
TENSORS = 5
COLUMNS = 4096
WARM_ROUNDS = 3  # in which memory is new
DONE: Any = SimpleNamespace(query=lambda: True, synchronize=lambda: None)
PARTS = ("up", "down")


class StandIn(transfers.Accelerator):
    """A device whose "pinned" blocks are used again, as torch's are."""

    def __init__(self, device: torch.device) -> None:
        super().__init__(device)
        self._free: dict[int, list[np.ndarray]] = defaultdict(list)

    def piece_size(self, fragment: int, model: int) -> None:
        return None

    def host_memory(self, num_bytes: int) -> Tensor:
        free = self._free[num_bytes]
        block = free.pop() if free else np.empty(num_bytes, np.uint8)
        used = block[:]
        weakref.finalize(used, free.append, block)
        return torch.from_numpy(used)

    def send(self, flat: Tensor) -> tuple[Tensor, Any]:
        return self.host_memory(flat.nbytes).copy_(flat), DONE

    def fetch(self, host: Tensor) -> tuple[Tensor, Any]:
        return host, DONE


@torch.no_grad()
def measure(options: argparse.Namespace, dtype: torch.dtype, threads: int) -> dict[str, Any]:
    """Return the median CPU and wall seconds of each part of a round, and the last checksums."""
    torch.manual_seed(0)
    rows = round(options.parameters / FRAGMENTS / TENSORS / COLUMNS)
    model = nn.ParameterList(torch.rand(rows, COLUMNS).to(dtype) for _ in range(TENSORS))
    weights = {name: parameter.detach() for name, parameter in model.named_parameters()}
    with mock.patch.object(values, "accelerator_of", StandIn):
        model_values = values.ModelValues(model)
    model_values.place([list(weights)])
    codec = PayloadCodec(model_values.infos, [list(weights)], options.codec)
    codec.threads = model_values.staging.threads = threads
    held = encode_values(weights)
    change, _ = codec.change(
        held, {name: 0.99 * weight.float() for name, weight in weights.items()}
    )
    # What the device would allocate must not take blocks from the host's pool.
    on_device = transfers.Packed.of(weights, transfers.CPU)
    stand_in = SimpleNamespace(of=lambda *_: on_device, joined=lambda *_: on_device)
    device = mock.patch.object(values, "Packed", stand_in)
    copy = torch.from_numpy(np.empty(held.data.nbytes, np.uint8))
    seconds = defaultdict(list)

    @contextlib.contextmanager
    def timed(name: str) -> Iterator[None]:
        cpu_s = time.process_time()
        wall_s = time.perf_counter()
        yield
        seconds[f"{name} cpu"].append(time.process_time() - cpu_s)
        seconds[f"{name} wall"].append(time.perf_counter() - wall_s)

    header: Any = None
    owed = None
    for _ in range(WARM_ROUNDS + options.rounds):
        with device:  # in bfloat16, the global weights come back as the device has rounded them
            anchor = codec.tensors(held) if dtype == torch.float32 else model_values.kept(weights)
            for tensor in getattr(on_device, "tensors", on_device).values():
                tensor.mul_(1.01)
            upload = Contribution(header, model_values.read(0), anchor, owed=owed)
        with timed("up"):
            model_values.staging.go_on()
            sent = codec.encode(upload).payload
        with timed("down"):
            if codec.makes_up:  # otherwise the weights come as they are
                held = codec.changed(0, held, change.payload, change.data)
            model_values.staging.add(codec.tensors(held))
        owed = upload.left_out
        del upload, anchor
        with timed("copy"):
            copy.copy_(torch.frombuffer(held.data, dtype=torch.uint8))
    figures: dict[str, Any] = {name: median(times[WARM_ROUNDS:]) for name, times in seconds.items()}
    figures |= {
        clock: sum(figures[f"{part} {clock}"] for part in PARTS) for clock in ("cpu", "wall")
    }
    return figures | {"checksums": [sent.digest, held.payload.digest]}


def of_checkout(checkout: Path, dtype: str) -> Any:
    """Measure another version with this script, in a process of its own."""
    environment = os.environ | {"PYTHONPATH": str(checkout.resolve())}
    command = [sys.executable, __file__, *sys.argv[1:], "--only", dtype]
    return json.loads(subprocess.check_output(command, env=environment))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=float, default=1e9, help="of the whole model")
    parser.add_argument("--codec", default="auto")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--against", type=Path, metavar="CHECKOUT")
    parser.add_argument("--only", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.against and not (options.against / "dd_lightning").is_dir():
        parser.error(f"--against is {options.against}; allowed: a checkout of this project")
    torch.set_num_threads(1)
    if options.only:
        print(json.dumps(measure(options, getattr(torch, options.only), 1)))
        return
    for dtype in ("float32", "bfloat16"):
        other_version = options.against and of_checkout(options.against, dtype)
        single, two = (measure(options, getattr(torch, dtype), threads) for threads in (1, 2))
        if any(
            result["checksums"] != single["checksums"] for result in (two, other_version or single)
        ):
            raise SystemExit(f"{dtype}: the bytes differ")
        print(
            f"{dtype}: {single['up cpu']:.3f} CPU s up and {single['down cpu']:.3f} down, as much "
            f"as {single['cpu'] / single['copy cpu']:.1f} copies of the float32 fragment; "
            f"{single['wall'] / two['wall']:.2f} times as fast on two threads"
        )
        if other_version:
            print(
                f"  {single['cpu'] / other_version['cpu']:.2f} of the CPU time of the other "
                f"version, which takes {other_version['cpu'] / other_version['copy cpu']:.1f} "
                "copies; the bytes are the same"
            )


if __name__ == "__main__":
    main()
