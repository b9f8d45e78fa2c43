"""What merging costs the syncer, and contributing costs a learner: CPU seconds per GB of float32.

    python scripts/benchmarks/bench_merge.py [--elements 16777216] [--contributions 4 8]
        [--codec none int4]
    python scripts/benchmarks/bench_merge.py --whitened
    python scripts/benchmarks/bench_merge.py --billion [--threads 2] [--fragments 24]
        [--strips 1 2 4 8 0]
    python scripts/benchmarks/bench_merge.py --small [--codec int4]
    python scripts/benchmarks/bench_merge.py --resume

The syncer's way goes from received bytes to the bytes of the new version: check, decode, merge,
outer step, encode. A learner's goes from its parameters to the bytes that are sent, and from
received bytes into its parameters. A plain read and copy of as many bytes stand beside them.
`--whitened` merges the matrices of a 7B Llama, in turns with bare matrix products.
`--billion` merges fragments of a Llama of 1.1B parameters as `algorithm.merge=auto` does, and
scales their time up to the whole model. With `--threads` it also compares those with one thread.
`--small` gives the time of many small tensors as a ratio to that of a few with as many elements.
`--resume` gives that ratio for a syncer's process, in a short run and in the resume after it.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from unittest.mock import patch

import psutil
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from dd_lightning import Learner
from dd_lightning.algorithm.products import LEAST_INT8_ROWS, has_int8_products
from dd_lightning.algorithm.whitening import TILE, operations
from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol.actions import Merge, SendFragment
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.defaults.merge_choice import Choice
from dd_lightning.protocol.defaults.merge_cost import STRIPS, MergeCost
from dd_lightning.protocol.layout import Layout, build_layout
from dd_lightning.protocol.messages import Contribution, ContributionHeader, Fragment, TensorInfo
from dd_lightning.syncer.candidates import screen
from dd_lightning.syncer.module import Merger, SyncerModule, Theta
from dd_lightning.transport.payload import Encoded, PayloadCodec, encode_values, require_finite
from dd_lightning.transport.versions import Published, ReceivedVersions

ROWS = 4096
REPEATS = 3
GB = 1e9
LLAMA_7B = {4096: 4 * 32, 11008: 3 * 32}  # how many hidden matrices have ROWS by so many elements
CYCLE_S = 24 * 5.0  # between two merges of a fragment, at steps of 5 s
Shapes = Sequence[tuple[int, ...]]
SMALL_MODELS: dict[str, Shapes] = {  # a sixteenth of 20,000 tensors, or fewer larger ones
    "experts": [(48, 96), (48, 96), (96, 48)] * 417,
    "odd sizes": [(100, 70), (100,), (70, 100), (70,), (9, 3, 3, 3)] * 250,
    "LoRA": [(16, 4096), (4096, 16), (8, 1536), (1536, 8), (1536,)] * 50,
}
HEADER = ContributionHeader(
    generation=1, epoch=1, round=1, fragment=0, step=1, steps=1, tokens=1, odometer=1, base=(1, 0)
)


def cpu_seconds(work: Callable[[], object], repeats: int = REPEATS) -> float:
    """The least of some repeats, over all threads of this process."""
    best = float("inf")
    for _ in range(repeats):
        began = time.process_time()
        work()
        best = min(best, time.process_time() - began)
    return best


def plain_costs(elements: int) -> tuple[float, float]:
    """CPU s per GB of reading so many float32, and of copying them to memory that is there."""
    given = torch.ones(elements)
    target = torch.ones(elements)
    size = given.nbytes / GB
    reads = cpu_seconds(lambda: given.view(torch.int64).max())
    return reads / size, cpu_seconds(lambda: target.copy_(given)) / size


class SyncerSide:
    """One fragment, of one tensor or of a given layout, merged again and again."""

    def __init__(
        self,
        elements: int,
        learners: int,
        codec: str,
        threads: int,
        merge: str = "rda",
        layout: Layout | None = None,
    ) -> None:
        shape = (ROWS, elements // ROWS)
        algorithm = {"fragments": 1, "codec": codec, "merge": merge}
        self.config = SyncerConfig.load(
            {"learners": learners, "algorithm": algorithm, "merge_threads": threads}
        )
        self.layout = layout or build_layout((TensorInfo("w", shape),), self.config.algorithm)
        theta = {name: torch.randn(self.layout.shapes[name]) for name in self.layout.fragments[0]}
        merger = Merger(Theta(self.layout, theta), self.config.algorithm, [(1, 0)], threads=threads)
        self.module = SyncerModule(merger, self.config)
        self.optimizer = self.module.configure_optimizers()
        self.codec = PayloadCodec(self.layout.tensors, self.layout.fragments, codec)
        self.received = [self._contribution(theta) for _ in range(learners)]
        self.num_bytes = 4 * learners * self.layout.most_elements
        self.version = 0

    def _contribution(self, theta: dict[str, Tensor]) -> tuple[ContributionHeader, memoryview]:
        values = {
            name: torch.randn(tensor.shape).mul_(0.01).add_(tensor)
            for name, tensor in theta.items()
        }
        anchor = theta if self.codec.sends_deltas else None
        encoded = self.codec.encode(Contribution(HEADER, values, anchor))
        return replace(HEADER, payload=encoded.payload), encoded.data

    def merge(self, rule: str = "") -> None:
        """From bytes to bytes."""
        held = []
        base = self.module.merger.published[0].version
        for index, (header, data) in enumerate(self.received):
            values = self.codec.open(0, header.payload, data)
            require_finite(values)
            header = replace(header, base=base)
            held.append(Contribution(header, values, learner=str(index), weight=1.0 + index))
        self.version += 1
        job = Merge(1, self.version, 0, (1, self.version), tuple(held), False, rule=rule)
        merged = self.module.merger.merge(job, self.optimizer)
        assert not merged.result.rejected

    def guard_seconds(self) -> float:
        """CPU seconds of the guard alone, on the arguments that a merge gives it."""
        with patch("dd_lightning.syncer.module.screen", wraps=screen) as spy:
            self.merge()
        return cpu_seconds(lambda: screen(*spy.call_args.args))


class LearnerSide:
    """What a learner does with a fragment; without `shapes`, with a module of one parameter."""

    def __init__(self, elements: int, codec: str, shapes: Shapes = ()) -> None:
        shapes = shapes or [(ROWS, elements // ROWS)]
        module = nn.ParameterDict({info.name: torch.randn(info.shape) for info in infos(shapes)})
        self.values = ModelValues(module)
        self.values.place([list(module)])
        self.codec = PayloadCodec(infos(shapes), [list(module)], codec)
        theta = {name: 1.01 * weight.detach() for name, weight in module.items()}
        moved = self.codec.tensors(encode_values(theta)).views()
        self.anchor = moved if self.codec.sends_deltas else None
        self.owed: Mapping[str, Tensor] = {}
        self.num_bytes = 4 * sum(map(math.prod, shapes))
        self.received = ReceivedVersions()
        self.coming = self._versions(theta)
        self.apply()
        self.contribute()  # from now on something is owed

    def _versions(self, theta: dict[str, Tensor]) -> Iterator[tuple[Fragment, Encoded]]:
        """As the syncer sends them; one for each repeat, made before."""
        published = Published(self.codec, 0, (1, 0), encode_values(theta))
        made = []
        since = None
        for step in range(1 + REPEATS):
            action = SendFragment("s", 1, 0, published.version, (1, 0), None, since)
            made.append(published.message(action))
            since = published.version
            theta = {name: 1.01 * weight for name, weight in theta.items()}
            published = published.next((1, step + 1), theta, 1)
        return iter(made)

    def contribute(self, values: Mapping[str, Tensor] | None = None) -> None:
        """From parameters, or from a copy of them, to bytes."""
        made = Contribution(HEADER, values or self.values.read(0), self.anchor, owed=self.owed)
        self.codec.encode(made)
        self.owed = made.left_out

    def decode(self) -> Mapping[str, Tensor]:
        """From bytes to tensors."""
        message, sent = next(self.coming)
        return self.received.take(self.codec, message, sent.data)

    def apply(self) -> None:
        """From bytes into parameters."""
        self.values.write(0, self.decode())


def infos(shapes: Shapes) -> list[TensorInfo]:
    return [TensorInfo(f"w{index:05}", shape) for index, shape in enumerate(shapes)]


def few_like(shapes: Shapes) -> Shapes:
    """Return 32 square matrices for every 20,000 tensors, with as many elements."""
    count = max(1, len(shapes) * 32 // 20_000)
    side = 32 * round(math.sqrt(sum(map(math.prod, shapes)) / count) / 32)
    return [(side, side)] * count


def works_of(shapes: Shapes, learners: int, codec: str) -> dict[str, Callable[[], object]]:
    """Return what the syncer and a learner's background thread do with such a fragment."""
    algorithm = SyncerConfig.load({"algorithm": {"fragments": 1}}).algorithm
    syncer = SyncerSide(0, learners, codec, 1, "auto", build_layout(infos(shapes), algorithm))
    syncer.merge(str(Choice(0, TILE)))  # loads the kernels, and touches the momentum's memory
    learner = LearnerSide(0, codec, shapes)
    copy = learner.values.read(0)
    return {
        "merge": lambda: syncer.merge(str(Choice(1, TILE))),
        "without whitening": lambda: syncer.merge(str(Choice(0, TILE))),
        "a learner's codec": lambda: (learner.contribute(copy), learner.decode()),
    }


def bench_small(learners: int, codec: str) -> None:
    """Print the nanoseconds that an element takes in small tensors, and in large ones."""
    for model, many in SMALL_MODELS.items():
        both = [(works_of(shapes, learners, codec), shapes) for shapes in (many, few_like(many))]
        for work in both[0][0]:
            turns = [
                [
                    cpu_seconds(works[work], 1) / sum(map(math.prod, shapes))
                    for works, shapes in both
                ]
                for _ in range(REPEATS)
            ]
            small, large = (1e9 * min(times) for times in zip(*turns, strict=True))
            print(f"{codec}, {model}, {work}: {small / large:.2f} ({small:.1f} ns, {large:.1f} ns)")


def syncer_seconds(folder: str, shapes: Shapes | None) -> float:
    """Return a syncer's CPU seconds: for a run of these tensors, or for a resume until it rests."""
    command = [sys.executable, "-m", "dd_lightning.cli", "syncer", "--run-dir", folder]
    command += ["--listen", "tcp://127.0.0.1:0", "learners=1", "algorithm.sync_every=24"]
    command += ["max_steps=24"] if shapes else ["max_steps=48", "--resume"]
    syncer = psutil.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    try:
        address = json.loads(syncer.stdout.readline())["listening"]
        if shapes:
            module = nn.ParameterList(map(torch.randn, shapes))
            optimizer = torch.optim.SGD(module.parameters())
            with Learner(module, optimizer, syncer=address, learner="0") as learner:
                for _ in range(24):
                    optimizer.step()
                    learner.step(tokens=1)
        while syncer.cpu_percent(1.0) > 5:
            pass
        return sum(syncer.cpu_times()[:2])
    finally:
        syncer.terminate()
        syncer.wait(120)


def bench_resume() -> None:
    """Print what a syncer takes for 20,000 tensors, and for 32."""
    many = [(24, 40), (40, 24), (24, 120), (40,), (120,)] * 4000
    seconds = []
    for shapes in (many, few_like(many)):
        with tempfile.TemporaryDirectory() as folder:
            seconds.append([syncer_seconds(folder, shapes), syncer_seconds(folder, None)])
    for work, small, large in zip(("a run of one round", "its resume"), *seconds, strict=True):
        print(f"{work}: {small / large:.2f} ({small:.1f} s, {large:.1f} s)")


def bench_whitened(learners: int, threads: int) -> None:
    """Print the rate of whole merges, from bytes to bytes, and the cores that they keep busy."""
    square = torch.randn(ROWS, ROWS)
    model_s = 0.0
    SyncerSide(
        ROWS * 64, learners, "int4", threads, "whitened_average"
    ).merge()  # loads the kernels
    for columns, count in LLAMA_7B.items():
        side = SyncerSide(ROWS * columns, learners, "int4", threads, "whitened_average")
        turns = [
            (cpu_seconds(side.merge, 1), cpu_seconds(lambda: square @ square, 1)) for _ in range(2)
        ]
        merge_s, product_s = map(min, zip(*turns, strict=True))
        rate = operations(ROWS, columns) / merge_s / 1e9
        bare = 2 * ROWS**3 / product_s / 1e9
        model_s += count * merge_s
        print(
            f"{ROWS} x {columns}, M = {learners}: {merge_s:.1f} CPU s, {rate:.0f} GFLOP/s, "
            f"{rate / bare:.2f} of bare products ({bare:.0f})",
            flush=True,
        )
    print(f"all hidden matrices every {CYCLE_S:.0f} s: {model_s / CYCLE_S:.0f} busy cores")


def llama_1b() -> list[TensorInfo]:
    """Return the tensors of TinyLlama, which has 1.1B parameters."""
    block = {
        "q": (2048, 2048), "k": (256, 2048), "v": (256, 2048), "o": (2048, 2048),
        "gate": (5632, 2048), "up": (5632, 2048), "down": (2048, 5632),
        "norm_1": (2048,), "norm_2": (2048,),
    }  # fmt: skip
    return [
        TensorInfo("embed", (32000, 2048), "embedding"),
        *(TensorInfo(f"layers.{i}.{name}", block[name]) for i in range(22) for name in block),
        TensorInfo("head", (32000, 2048), "head"),
    ]


def merge_times(side: SyncerSide, choice: Choice, threads: int) -> Tensor:
    """Return the CPU seconds and the elapsed seconds of one merge."""
    with patch.object(side.module.merger, "_threads", threads):
        began = time.perf_counter()
        cpu_s = cpu_seconds(lambda: side.merge(str(choice)), 1)
    return torch.tensor([cpu_s, time.perf_counter() - began])


def bench_billion(learners: int, threads: int, fragments: int, all_strips: Sequence[int]) -> None:
    """Print the seconds for one merge of every fragment, beside bare products and a copy."""
    config = SyncerConfig.load({"learners": learners, "merge_threads": 1})
    layout = build_layout(llama_1b(), config.algorithm)
    cost = MergeCost.of_run(config, layout)
    count = layout.num_fragments
    square = torch.randn(2048, 2048)
    rates = []
    share = 0.0
    times = {(strips, n): torch.zeros(2) for strips in all_strips for n in sorted({1, threads})}
    for names in layout.fragments[:: math.ceil(count / fragments)]:
        part = dataclasses.replace(layout, fragments=(names,))
        share += part.most_elements / sum(layout.elements())
        side = SyncerSide(0, learners, "int4", 1, "auto", part)
        side.merge("rda_rows")  # loads the kernels, and touches the momentum's memory
        for strips, n in times:
            tile = cost.tile(strips or 1)
            choice = Choice(strips, tile, LEAST_INT8_ROWS if has_int8_products() else 0)
            times[strips, n] += merge_times(side, choice, n)
            rates.append(2 * len(square) ** 3 / cpu_seconds(lambda: square @ square, 1))
        del side
    rate = max(rates)
    copy_s = plain_costs(1 << 25)[1] * 4 * sum(layout.elements()) / GB
    print(
        f"1.1B parameters, {learners} learners, int4, int8 products: {has_int8_products()}; "
        f"measured on {share:.0%} of the model\n"
        f"bare float32 products: {rate / 1e9:.0f} GFLOP/s; a copy of the model: {copy_s:.2f} s"
    )
    for (strips, n), both in times.items():
        shapes = cost.matrices.items() if strips else ()
        work = count * sum(
            many * sum(operations(*shape, cost.tile(strips))) for shape, many in shapes
        )
        print(
            f"{cost.describe(strips)}, threads={n}: {both[0] / share:.1f} CPU s (bare products "
            f"{work / rate:.1f}, expected {count * cost.seconds(learners, strips):.1f})"
            + (f", {times[strips, 1][1] / both[1]:.2f} times as fast as one" if n > 1 else "")
        )


def main() -> None:
    """Print one line for each codec and number of contributions."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--elements", type=int, default=1 << 24, help="of the fragment")
    parser.add_argument("--contributions", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--codec", nargs="+", default=["none", "int4"])
    parser.add_argument("--threads", type=int, default=1, help="merge_threads of the syncer")
    parser.add_argument("--whitened", action="store_true", help="whole matrices, at 7B parameters")
    parser.add_argument("--billion", action="store_true", help="`auto`, at 1.1B parameters")
    parser.add_argument("--fragments", type=int, default=1, help="how many of its 24 are merged")
    parser.add_argument("--small", action="store_true", help="many small tensors")
    parser.add_argument("--resume", action="store_true", help="a syncer of 20,000 tensors")
    strips = [*STRIPS, 0]
    parser.add_argument(
        "--strips", type=int, nargs="+", choices=strips, default=strips, help="0: no whitening"
    )
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.billion:
        bench_billion(options.contributions[0], options.threads, options.fragments, options.strips)
        return
    if options.resume:
        bench_resume()
        return
    if options.small:
        for codec in options.codec:
            bench_small(options.contributions[0], codec)
        return
    if options.whitened:
        bench_whitened(options.contributions[0], options.threads)
        return
    print(f"CPU s per GB of float32 contributions; {options.elements:,} elements")
    for codec in options.codec:
        for learners in options.contributions:
            side = SyncerSide(options.elements, learners, codec, options.threads)
            reads, copies = plain_costs(options.elements)
            merges = cpu_seconds(side.merge) / (side.num_bytes / GB)
            guard = side.guard_seconds() / (side.num_bytes / GB) / merges
            print(
                f"{codec:<5}syncer, M = {learners}: {merges:.2f}   "
                f"(plain read {reads:.2f}, copy {copies:.2f}; the guard {guard:.2%} of it)"
            )
            del side
        learner = LearnerSide(options.elements, codec)
        gigabytes = learner.num_bytes / GB
        contributes = cpu_seconds(learner.contribute)
        applies = cpu_seconds(learner.apply)
        print(
            f"{codec:<5}learner: contributes {contributes / gigabytes:.2f}, "
            f"applies {applies / gigabytes:.2f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
