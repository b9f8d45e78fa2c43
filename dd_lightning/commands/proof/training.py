"""A small model, and the three fits that each rank of the proof makes with it.

The model learns which word follows which. Each of the two learners sees only half of the words, so
it can know the other half only through merges.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import resource
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.fabric.plugins.environments import LightningEnvironment
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, IterableDataset

from dd_lightning.algorithm import MuonWithAdamW
from dd_lightning.learner.shards import local_part
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.own_trainer import own_trainer
from dd_lightning.scheduler import RETURNS

WORDS = 64
WIDTH = 128
LARGE_WIDTH = 256  # its matrices are so large that the codecs are compiled for them
STEPS = 96
EXACT_EVERY = 2  # steps between the merges of the exact fit
EXACT_MERGES = 3
SAVED_AT = 20
KILLED_AT = 24
CHECKPOINT = "learner-1.ckpt"
# Of the gradient scaler. The first makes it skip some steps, and the second none.
OVERFLOWING_SCALE = 2.0**24
SAFE_SCALE = 2.0**8
RETURNED = "returned"  # a file that the killed learner makes when it trains again
LEAST_STEP_S = {"cpu": 0.01, "cuda": 0.025}  # so that the syncer has the time for its merges
MOST_BATCH = 2**19


@dataclass(frozen=True, slots=True)
class Case:
    """One way to train. `skipped` says why this machine cannot."""

    name: str
    inner: str = "auto"
    ranks: int = 1
    precision: Any = "32-true"
    compiles: bool = False
    kills: bool = False
    skipped: str = ""
    resumes: bool = False  # the killed learner has a checkpoint
    uses_muon: bool = False
    width: int = WIDTH
    is_preempted: bool = False  # it is not killed: it and its loader's workers get SIGTERM


@dataclass(slots=True)
class Record:
    """What one rank has seen of one fit.

    Attributes:
        losses: on all words, before the first step and after the last one.
        merges: this rank's weights just before and just after each merge of the exact fit.
        first_step: the steps that the learner had made when the fit began.
        has_compiled_codecs: whether the process has loaded their compiler.
    """

    steps_per_s: float = 0.0
    peak_bytes: int = 0
    losses: list[float] = field(default_factory=list)
    merges: list[tuple[Any, Any]] = field(default_factory=list)
    first_step: int = 0
    has_compiled_codecs: bool = False


class Block(nn.Sequential):
    def __init__(self, width: int) -> None:
        hidden = 4 * width
        super().__init__(
            nn.LayerNorm(width), nn.Linear(width, hidden), nn.GELU(), nn.Linear(hidden, width)
        )

    def forward(self, input: Tensor) -> Tensor:
        return input + super().forward(input)


class NextWord(pl.LightningModule):
    def __init__(self, case: Case) -> None:
        super().__init__()
        width = case.width
        self.net = nn.Sequential(
            nn.Embedding(WORDS, width), Block(width), Block(width), nn.Linear(width, WORDS)
        )
        self._case = case

    def configure_model(self) -> None:
        blocks = [layer for layer in self.net if isinstance(layer, Block)]
        if self._case.compiles:
            for block in blocks:
                block.compile(dynamic=False)
        if self.device_mesh is not None:
            for unit in (*blocks, self.net):
                fully_shard(unit, mesh=self.device_mesh["data_parallel"])

    def training_step(self, words: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.net(words), (5 * words + 1) % WORDS)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        if not self._case.uses_muon:
            return torch.optim.AdamW(self.parameters(), lr=1e-3)
        matrices = {weight for weight in self.net[1:-1].parameters() if weight.ndim == 2}
        return MuonWithAdamW(
            [weight for weight in self.parameters() if weight in matrices],
            [weight for weight in self.parameters() if weight not in matrices],
            lr=1e-3,
            adamw_lr=1e-3,
        )


class Batches(IterableDataset[Tensor]):
    """An endless stream of batches of these words."""

    def __init__(self, words: Tensor, size: int, seed: int) -> None:
        self._words = words
        self._size = size
        self._seed = seed

    def __iter__(self) -> Iterator[Tensor]:
        generator = torch.Generator().manual_seed(self._seed)
        while True:
            yield self._words[torch.randint(len(self._words), (self._size,), generator=generator)]


def _own_steps(trainer: pl.Trainer) -> int:
    return int(getattr(trainer.strategy, "own_steps", trainer.global_step))


def _preempt() -> None:
    """Signal this process and its loader's workers, as a scheduler or a shutdown does."""
    os.environ[RETURNS] = "true"
    for number in (signal.SIGTERM, signal.SIGHUP):
        for pid in (*(worker.pid for worker in multiprocessing.active_children()), os.getpid()):
            assert pid is not None  # it runs
            os.kill(pid, number)


def _clock_of(device: torch.device) -> Callable[[], float]:
    return time.thread_time if device.type == "cpu" else time.perf_counter


def batch_size_for(device: torch.device) -> int:
    """Return a batch size at which a step takes a measurable time on this device."""
    module = NextWord(Case("")).to(device)
    clock = _clock_of(device)

    def seconds(size: int) -> float:
        began = clock()
        loss = module.training_step(torch.arange(size, device=device) % WORDS)
        loss.backward()
        loss.item()
        return clock() - began

    size = WORDS
    while size < MOST_BATCH and min(seconds(size), seconds(size)) < LEAST_STEP_S[device.type]:
        size *= 2
    return size


class Measure(pl.Callback):
    """Records the loss on all words, the median step rate and the peak memory.

    On a CPU only the training thread's own time counts. The syncer shares the cores with the
    learners and not with the plain Trainers, and would have a machine of its own in a real run.
    """

    def __init__(self, record: Record) -> None:
        self._record = record
        self._ends: list[float] = []

    def on_train_batch_start(self, trainer: Any, pl_module: Any, *_: Any, **__: Any) -> None:
        if not (self._record.losses or getattr(trainer.strategy, "is_idle", False)):
            self._record.first_step = _own_steps(trainer)
            self._score(pl_module)
            if pl_module.device.type == "cuda":
                torch.cuda.reset_peak_memory_stats()

    def on_train_batch_end(self, trainer: Any, pl_module: Any, *_: Any, **__: Any) -> None:
        self._ends.append(_clock_of(pl_module.device)())

    def on_train_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        # A window holds several merges. The median leaves out a compilation and the last upload.
        window = min(12, len(self._ends) - 1)
        seconds = [end - start for start, end in pairwise(self._ends[::window])]
        self._record.steps_per_s = window / statistics.median(seconds)
        if pl_module.device.type == "cuda":
            self._record.peak_bytes = torch.cuda.max_memory_allocated()
        else:
            self._record.peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        self._score(pl_module)

    def _score(self, module: Any) -> None:
        with torch.no_grad(), torch.compiler.set_stance("force_eager"):
            loss = module.training_step(torch.arange(WORDS, device=module.device))
        if hasattr(module.net, "reshard"):  # FSDP2 keeps the root whole until a backward pass
            module.net.reshard()
        self._record.losses.append(loss.item())


class WatchMerges(pl.Callback):
    """Copies this rank's weights around each merge.

    The copies stay on the device until the end, because waiting for it would hide a race.
    """

    def __init__(self, record: Record) -> None:
        self._record = record
        self._merges: list[tuple[Tensor, Tensor]] = []

    def on_fit_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        def after_step(*_: Any) -> None:
            self._stepped = self._weights(pl_module)

        trainer.optimizers[0].register_step_post_hook(after_step)

    def on_train_batch_end(self, trainer: Any, pl_module: Any, *_: Any, **__: Any) -> None:
        if trainer.global_step % EXACT_EVERY == 0:
            self._merges.append((self._stepped, self._weights(pl_module)))

    def on_fit_end(self, *_: Any, **__: Any) -> None:
        for before, after in self._merges:
            self._record.merges.append((before.cpu().numpy(), after.cpu().numpy()))

    @staticmethod
    def _weights(module: nn.Module) -> Tensor:
        return torch.cat([local_part(weight.detach()).flatten() for weight in module.parameters()])


class BeginTogether(pl.Callback):
    """Holds back the first step until both learners have joined.

    A learner that joined later would weigh less in the first merge, or miss most of so short a run.
    """

    def __init__(self, fit: str, learner: int) -> None:
        self._own = Path(f"joined-{fit}-{learner}")
        self._other = Path(f"joined-{fit}-{1 - learner}")

    def on_joined(self, trainer: pl.Trainer) -> None:
        self._own.touch()

    def on_train_batch_start(self, *_: Any, **__: Any) -> None:
        while not self._other.exists():  # the case's timeout ends this
            time.sleep(0.05)


@dataclass(frozen=True, slots=True)
class Worker:
    """One rank of learner 0 or 1, on `gpus`, or on the CPU if there are none."""

    case: Case
    learner: int
    rank: int
    gpus: list[int]
    batch_size: int

    def plain(self) -> Record:
        """Fit on all words, without dd_lightning."""
        record = Record()
        self._fit(self._inner(), STEPS, range(WORDS), [Measure(record)])
        return record

    def default(self, syncer: str, has_returned: bool = False) -> Record:
        """Fit as a learner of the default algorithm."""
        record = Record()
        measure = Measure(record)
        # Only a script's own hooks of the first batch see the global weights, and not ours.
        as_a_script = pl.callbacks.LambdaCallback(on_train_batch_start=measure.on_train_batch_start)
        callbacks = [BeginTogether("default", self.learner), as_a_script, measure]

        def around_the_kill(trainer: pl.Trainer, *_: Any) -> None:
            if has_returned:
                Path(RETURNED).touch()
            elif self.case.is_preempted and self.learner == 1:
                if _own_steps(trainer) == KILLED_AT:
                    _preempt()
            elif _own_steps(trainer) == SAVED_AT and self.learner == 1 and self.case.resumes:
                trainer.save_checkpoint(CHECKPOINT)
            elif _own_steps(trainer) >= KILLED_AT and self.learner == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            elif _own_steps(trainer) >= KILLED_AT + 8:  # so short a run would be over in a moment
                deadline = time.monotonic() + 5
                while not Path(RETURNED).exists() and time.monotonic() < deadline:
                    time.sleep(0.05)

        if self.case.kills:
            callbacks.append(pl.callbacks.LambdaCallback(on_train_batch_end=around_the_kill))
        checkpoint = CHECKPOINT if has_returned and self.case.resumes else None
        if self.case.is_preempted and self.learner == 1:
            saver = pl.callbacks.ModelCheckpoint(
                "saved", save_last=True, every_n_train_steps=SAVED_AT
            )
            callbacks.append(saver)
            checkpoint = "last" if has_returned else None
        self._fit_as_learner(syncer, STEPS, callbacks, checkpoint)
        record.has_compiled_codecs = "numba" in sys.modules
        return record

    def exact(self, syncer: str) -> Record:
        """Fit as a learner that waits for each merge, which is then the plain mean of both."""
        record = Record()
        callbacks = [BeginTogether("exact", self.learner), WatchMerges(record)]
        self._fit_as_learner(syncer, EXACT_EVERY * EXACT_MERGES + 1, callbacks)
        return record

    def _fit_as_learner(
        self, syncer: str, steps: int, callbacks: list[pl.Callback], checkpoint: str | None = None
    ) -> None:
        make_strategy: Any = DecoupledDiLoCoStrategy  # its class is completed at run time
        strategy = make_strategy(syncer, self.learner, self._inner(), data="none")
        self._fit(strategy, steps, range(self.learner, WORDS, 2), callbacks, checkpoint)

    def _inner(self) -> Any:
        if self.case.inner == "fsdp2":
            return ModelParallelStrategy(self.case.ranks, 1)
        return DDPStrategy() if self.case.inner == "ddp" else "auto"

    def _precision(self, may_skip_steps: bool) -> dict[str, Any]:
        """Return the Trainer's `precision` and `plugins`."""
        if self.case.precision != "16-mixed":
            return {"precision": self.case.precision, "plugins": [LightningEnvironment()]}
        scaler = torch.amp.GradScaler("cuda", OVERFLOWING_SCALE if may_skip_steps else SAFE_SCALE)
        return {"plugins": [LightningEnvironment(), MixedPrecision("16-mixed", "cuda", scaler)]}

    def _fit(
        self,
        strategy: Any,
        steps: int,
        words: range,
        callbacks: list[pl.Callback],
        checkpoint: str | None = None,
    ) -> None:
        gc.collect()  # the fit before must not count for this one's memory
        torch.manual_seed(0)
        trainer = own_trainer(
            pl.Trainer,
            strategy=strategy,
            accelerator="cuda" if self.gpus else "cpu",
            devices=self.gpus or self.case.ranks,
            **self._precision(may_skip_steps=steps == STEPS),  # the exact fit counts its steps
            max_steps=steps,
            callbacks=callbacks,
        )
        trainer.fit(NextWord(self.case), self._batches(torch.tensor(words)), ckpt_path=checkpoint)

    def _batches(self, words: Tensor) -> Iterable[Tensor]:
        # A wider model gets a smaller batch, so that its step takes no more time or memory.
        size = max(WORDS, self.batch_size * WIDTH**2 // self.case.width**2)
        batches = Batches(words, size, 2 * self.rank + self.learner)
        return DataLoader(batches, None, num_workers=1) if self.case.is_preempted else iter(batches)
