"""A learner's steps against those of the same loop without it, in pairs of runs.

python scripts/benchmarks/bench_overhead.py [--away stop|kill] [--frozen 2000] [SETTING=VALUE ...]
python scripts/benchmarks/bench_overhead.py --loop plain|fabric|hugging_face

The learner and the plain loop take turns on one core, step by step; the real syncer and proxy are
processes on another. --control times the plain loop against itself.
The network has a round trip of 200 ms, and a fragment's transfer takes as long as ten steps.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import itertools
import json
import logging
import multiprocessing
import os
import platform
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from hydra import compose, initialize_config_module
from lightning.pytorch.callbacks import LambdaCallback
from omegaconf import OmegaConf
from overhead_loops import LOOPS, LanguageModel, add_frozen
from turns import Turn, in_turns

from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.settings.launcher import parse_listen
from dd_lightning.experiment.settings.tree import Settings, check_settings
from dd_lightning.experiment.training.task import build_data, build_module
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.jobs.starter import ProcessStarter, proxy_host
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.records import read_tape
from dd_lightning.records.summary import BYTES_PER_PARAMETER
from dd_lightning.records.tape import TAPE
from dd_lightning.supervision.ending import end_all
from dd_lightning.supervision.processes import Child

OVERRIDES = [
    "experiment=demo",
    "algorithm.fragments=4",
    "algorithm.sync_every=48",
    "task.data.batch_size=16",
]
# A GPT of 101M parameters under the default algorithm, which exchanges a fragment in every step.
LARGE = [
    "task.module.gpt.width=1024",
    "task.module.gpt.depth=8",
    "task.module.optimizer.lr=1e-4",
    "task.data.sequence_length=64",
    "task.data.batch_size=4",
    "algorithm.fragments=24",
    "algorithm.sync_every=24",
]
LARGE_TIMING = {"warm_up": 6, "transfer_steps": 0.05}  # the first weights go up during the warm-up
LEAST_RATE = 0.97  # of plain Lightning's
MOST_P99 = 1.2  # of plain Lightning's
RTT_MS = 200.0
TRANSFER_STEPS = 10
LEAST_STEP_S = 0.02
PROBE_STEPS = 20  # of the plain loop, whose duration sets the bandwidth
WARM_UP_STEPS = 40  # left out: allocations, caches, the first rounds
AWAY_AFTER_S = 2.0  # of steps after the warm-up
AWAY_S = 20.0
BACK_S = 6.0  # steps that count after the syncer's return
FIRST_STEPS_S = 60.0  # bound on joining and the warm-up
END_S = 5.0

# -------------------------------------------------------------------------------------------------
# Durations of steps. Boundary and data loading are in them.


@dataclass(frozen=True, slots=True)
class Steps:
    """Steps of one run.

    Args:
        cpu_s: used by all threads of the process meanwhile: it says the same on a busy machine.
    """

    seconds: list[float]
    cpu_s: float

    @classmethod
    def of(cls, turns: Sequence[Turn]) -> Steps:
        """From turns of one step each."""
        return cls([turn.seconds for turn in turns], sum(turn.cpu_s for turn in turns))

    @property
    def rate(self) -> float:
        """Steps per second."""
        return len(self.seconds) / sum(self.seconds)

    def percentile(self, percent: int) -> float:
        """Seconds that so many percent of the steps do not exceed."""
        return statistics.quantiles(self.seconds, n=100)[percent - 1]


@dataclass(frozen=True, slots=True)
class Pair:
    """A plain run and a learner's."""

    plain: Steps
    learner: Steps

    def ratios(self) -> dict[str, float]:
        """Learner to plain: `rate` (1 is as fast), `p50` and `p99` of a step (1 is as short),
        `cpu` time per step."""
        plain = self.plain
        learner = self.learner
        return {
            "rate": learner.rate / plain.rate,
            "cpu": learner.cpu_s / len(learner.seconds) * len(plain.seconds) / plain.cpu_s,
            "p50": learner.percentile(50) / plain.percentile(50),
            "p99": learner.percentile(99) / plain.percentile(99),
        }


def median_ratios(pairs: Sequence[Pair]) -> dict[str, float]:
    """The median over the pairs of each of their ratios."""
    each = [pair.ratios() for pair in pairs]
    return {name: statistics.median(figures[name] for figures in each) for name in each[0]}


class StepDurations(pl.Callback):
    """Durations from the end of one step to the end of the next, after the warm-up."""

    def __init__(self, warm_up: int = WARM_UP_STEPS) -> None:
        self._warm_up = warm_up
        self.ends: list[tuple[float, float]] = []  # by the clock, and CPU time so far

    def on_train_batch_end(self, *_: Any) -> None:
        if len(self.ends) == self._warm_up - 1:
            gc.collect()  # of what start-up left: it takes ten steps' time, in one arm or the other
        self.ends.append((time.monotonic(), time.process_time()))

    def since(self) -> Steps:
        """The steps since the warm-up."""
        ends = self.ends[self._warm_up - 1 :]
        seconds = [later[0] - end[0] for end, later in itertools.pairwise(ends)]
        return Steps(seconds, ends[-1][1] - ends[0][1])


# -------------------------------------------------------------------------------------------------
# Runs.


def compose_values(overrides: Sequence[str]) -> dict[str, Any]:
    """The resolved configuration."""
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        values = OmegaConf.to_container(compose("config", list(overrides)), resolve=True)
    assert isinstance(values, dict)  # a Hydra configuration is a mapping
    return values


def fit(
    values: Mapping[str, Any],
    steps: int,
    strategy: Any,
    *callbacks: pl.Callback,
    frozen: int = 0,
    warm_up: int = WARM_UP_STEPS,
) -> None:
    """Train the task's model in this process for so many steps after the warm-up."""
    pl.seed_everything(values["seed"], workers=True)
    trainer = pl.Trainer(
        **values["trainer"] | {"max_steps": steps + warm_up},
        devices=1,
        strategy=strategy,
        callbacks=list(callbacks),
        logger=False,
        enable_checkpointing=False,
    )
    module = build_module(values)
    add_frozen(module, frozen)
    trainer.fit(module, datamodule=build_data(values))


class Overhead:
    """Makes runs of one task, plain and as a learner, that differ in the strategy only.

    Args:
        values: a composed experiment.
        folder: for the runs' folders.
        steps: that count in each run.
        cores: of the learner, and of syncer and proxy.
        loop: "trainer", or one of `LOOPS`, which train a model of their own.
        frozen: tensors that are added to the model.
        warm_up: steps that are left out at the start of each run.
        transfer_steps: for which a fragment in float32 occupies the link.
    """

    def __init__(
        self,
        values: Mapping[str, Any],
        folder: Path,
        steps: int,
        cores: tuple[int, int],
        loop: str = "trainer",
        frozen: int = 0,
        warm_up: int = WARM_UP_STEPS,
        transfer_steps: float = TRANSFER_STEPS,
    ) -> None:
        self._warm_up = warm_up
        self._transfer_steps = transfer_steps
        self._loop = loop
        self._frozen = frozen
        timeouts = values["timeouts"] | {"rejoin": AWAY_S + 60.0}
        self._values = {**values, "learners": 1, "logger": {}, "timeouts": timeouts}
        self._folder = folder
        self._steps = steps
        self._cores = cores
        self.merges: list[int] = []  # of each learner's run
        os.sched_setaffinity(0, {cores[0]})
        build_data(self._values).prepare_data()

    @property
    def fragment_bytes(self) -> float:
        """Mean size of a fragment."""
        model = LanguageModel() if self._loop in LOOPS else build_module(self._values)
        parameters = sum(p.numel() for p in model.parameters())
        return parameters * BYTES_PER_PARAMETER / self._values["algorithm"]["fragments"]

    def _train(self, steps: int, syncer: str | None, stepped: Callable[[], None]) -> None:
        if self._loop in LOOPS:
            model = LanguageModel()
            add_frozen(model, self._frozen)
            size = self._values["task"]["data"]["batch_size"]
            LOOPS[self._loop](model, steps + self._warm_up, size, syncer, stepped)
            return
        strategy = DecoupledDiLoCoStrategy(syncer, learner="0", data="none") if syncer else "auto"
        callback = LambdaCallback(on_train_batch_end=lambda *_: stepped())
        fit(self._values, steps, strategy, callback, frozen=self._frozen, warm_up=self._warm_up)

    def plain(self, count: int | None = None) -> Steps:
        """A run without a learner, of `count` steps if given.

        Raises:
            ValueError: a step takes less than `LEAST_STEP_S`.
        """
        times = StepDurations(self._warm_up)
        self._train(count or self._steps, None, times.on_train_batch_end)
        steps = times.since()
        if (median_s := steps.percentile(50)) < LEAST_STEP_S:
            raise ValueError(
                f"a step takes {median_s * 1e3:.1f} ms; allowed: at least {LEAST_STEP_S * 1e3:g} "
                "ms, with a larger task.data.batch_size."
            )
        return steps

    def in_turns(self, step_s: float, control: bool = False, away: str | None = None) -> Pair:
        """A plain run and a learner's that alternate after each step.

        Args:
            step_s: duration of a step, from which the bandwidth follows.
            control: both runs are plain.
            away: None, or "stop" or "kill": that is done to the syncer for `AWAY_S`.
        """
        steps = self._steps
        warm = multiprocessing.get_context("fork").Event()
        if away is not None:
            steps = max(steps, round((AWAY_AFTER_S + AWAY_S + BACK_S) / (2 * step_s)))

        def loop(address: str | None, end_turn: Callable[[], None]) -> None:
            count = itertools.count(1)

            def stepped() -> None:
                if next(count) == self._warm_up:
                    warm.set()
                end_turn()

            self._train(steps, address, stepped)

        with self._syncer(2 * step_s) as (syncer, address), syncer.outage(away, warm):
            loops = [partial(loop, None), partial(loop, None if control else address)]
            return Pair(*map(Steps.of, in_turns(loops, self._warm_up)))

    @contextlib.contextmanager
    def _syncer(self, step_s: float) -> Iterator[tuple[AwaySyncer, str]]:
        """A syncer and its address, for a learner whose steps are `step_s` apart."""
        link = network(self.fragment_bytes, step_s, self._transfer_steps)
        values = self._values | {"network": link}
        folder = self._folder / str(len(self.merges))
        syncer = AwaySyncer(check_settings(values), folder, self._cores[1])
        with syncer.running() as (address, via), _environment("DD_VIA", via):
            yield syncer, address
        self.merges.append(sum(e["event"] == "merge" for e in read_tape(folder / TAPE)))


class AwaySyncer:
    """Syncer and proxy as the launcher starts them, on one core; the syncer can go away."""

    def __init__(self, settings: Settings, folder: Path, core: int) -> None:
        self._starter = ProcessStarter(settings, folder, Interrupt())
        self._core = core
        self._children: list[Child] = []
        self._over = threading.Event()
        self._went_away = False
        write_configs(settings, folder)

    @contextlib.contextmanager
    def running(self) -> Iterator[tuple[str, str]]:
        """The address that the learner dials, and the proxy's host."""
        starter = self._starter
        try:
            with on_core(self._core):  # children inherit it
                self._children.append(starter.start_syncer())
                starter.address = starter.wait_for(self._children[0], "listening")
                self._children.append(starter.start_proxy())
                starter.wait_for(self._children[1], "ready")
            host = proxy_host("0")
            yield f"tcp://{host}:{parse_listen(starter.address)[1]}", host
        finally:
            for child in self._children:
                end_all([child], END_S)

    @contextlib.contextmanager
    def outage(self, kind: str | None, warm: Event) -> Iterator[None]:
        """In the block, once `warm`, the syncer is away for `AWAY_S`; None: never."""
        thread = threading.Thread(target=self._go_away, args=(kind, warm), daemon=True)
        if kind is not None:
            thread.start()
        try:
            yield
        finally:
            self._over.set()
            if kind is not None:
                thread.join(END_S)
        if kind is not None and not self._went_away:
            raise RuntimeError(f"no outage was made: the warm-up took over {FIRST_STEPS_S:g} s.")

    def _go_away(self, kind: str, warm: Event) -> None:
        """The thread lives to the end of the block, because the kernel ends a child together with
        the thread that started it."""
        os.sched_setaffinity(0, {self._core})
        if not warm.wait(FIRST_STEPS_S) or self._over.wait(AWAY_AFTER_S):
            return
        syncer = self._children[0]
        self._went_away = True
        if kind == "stop":
            os.killpg(syncer.pid, signal.SIGSTOP)
        else:
            syncer.kill()
        self._over.wait(AWAY_S)
        if kind == "stop":
            os.killpg(syncer.pid, signal.SIGCONT)
        else:
            self._children[0] = self._starter.start_syncer(resume=True)
        self._over.wait()


def network(fragment_bytes: float, step_s: float, steps: float = TRANSFER_STEPS) -> dict[str, Any]:
    """A link of `RTT_MS` on which a fragment's transfer takes so many steps."""
    mbit_s = fragment_bytes * 8e-6 / (steps * step_s)
    link = {"rtt_ms": RTT_MS, "mbit_s": mbit_s, "tcp": "none", "slow_start": False}
    return {
        "name": "bench",
        "connections": 1,
        "regions": ["learner", "syncer"],
        "syncer_region": "syncer",
        "learner_regions": ["learner"],
        "links": {"learner-syncer": link},
    }


@contextlib.contextmanager
def on_core(core: int) -> Iterator[None]:
    """In the block, this thread and what it starts run on one core."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


@contextlib.contextmanager
def _environment(name: str, value: str) -> Iterator[None]:
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        del os.environ[name]
        if before is not None:
            os.environ[name] = before


# -------------------------------------------------------------------------------------------------
# The command.


def measure(arguments: argparse.Namespace, cores: tuple[int, int]) -> dict[str, Any]:
    """Alternate plain runs and learners."""
    with tempfile.TemporaryDirectory() as folder:
        values = compose_values([*(LARGE if arguments.large else OVERRIDES), *arguments.overrides])
        overhead = Overhead(
            values,
            Path(folder),
            arguments.steps,
            cores,
            arguments.loop,
            arguments.frozen,
            **(LARGE_TIMING if arguments.large else {}),
        )
        pairs = []
        step_s = overhead.plain(2 if arguments.large else PROBE_STEPS).percentile(50)
        for _ in range(arguments.pairs):
            pairs.append(overhead.in_turns(step_s, arguments.control, arguments.away))
            print(json.dumps(pairs[-1].ratios()), file=sys.stderr, flush=True)
    return {
        "away": arguments.away and {"kind": arguments.away, "seconds": AWAY_S},
        "ratios": median_ratios(pairs),
        "pairs": [pair.ratios() for pair in pairs],
        "steps": [[len(side.seconds) for side in (pair.plain, pair.learner)] for pair in pairs],
        "plain_step_s_p50": [pair.plain.percentile(50) for pair in pairs],
        "merges": overhead.merges,
        "fragment_bytes": overhead.fragment_bytes,
        "machine": machine(),
    }


def machine() -> str:
    """What this machine is."""
    return f"{platform.machine()}, {os.cpu_count()} cores, torch {torch.__version__}"


def two_cores() -> tuple[int, int]:
    """One for the learner, one for all else; SystemExit where there is only one."""
    if len(cores := sorted(os.sched_getaffinity(0))) < 2:
        raise SystemExit(f"{Path(sys.argv[0]).stem}: needs two cores, one for the syncer")
    torch.set_num_threads(1)
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    return cores[0], cores[1]


def main() -> int:
    """Measure and print; 1 where the bounds are not met."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--steps", type=int, default=400, help="that count in each run")
    parser.add_argument("--away", choices=["stop", "kill"], help="the syncer is away for 20 s")
    parser.add_argument("--loop", choices=["trainer", *LOOPS], default="trainer")
    parser.add_argument("--frozen", type=int, default=0, help="more tensors, which are not trained")
    parser.add_argument("--large", action="store_true", help="101M parameters and a fast link")
    parser.add_argument("--control", action="store_true", help="no learner: shows the noise")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("overrides", nargs="*", help="Hydra's, as task.data.batch_size=24")
    arguments = parser.parse_intermixed_args()
    if arguments.control and arguments.away:
        parser.error("--control has no learner, so --away cannot affect it; give one of them")
    if arguments.pairs < 1 or arguments.steps < 2:
        parser.error(
            f"--pairs is {arguments.pairs}, --steps {arguments.steps}; allowed: at least 1 and 2"
        )
    found = measure(arguments, two_cores())
    ratios = found["ratios"]
    if arguments.json:
        print(json.dumps(found, indent=1))
    else:
        print(f"{found['machine']}; {arguments.pairs} pairs of {found['steps'][0]} steps")
        print(f"step rate {ratios['rate']:.4f} of the plain loop's (at least {LEAST_RATE})")
        print(f"CPU time of a step {ratios['cpu']:.4f} times")
        print(
            f"p50 of a step {ratios['p50']:.4f} times, p99 {ratios['p99']:.4f} (at most {MOST_P99})"
        )
    return 0 if ratios["rate"] >= LEAST_RATE and ratios["p99"] <= MOST_P99 else 1


if __name__ == "__main__":
    sys.exit(main())
