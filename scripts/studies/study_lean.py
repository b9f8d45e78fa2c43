"""Decoupled training without Lightning, protocol or codec, for studies of many long runs.

Model, data, fragments, merge and outer optimizer are the product's. All learners step together,
every merge has all of them, and it arrives one step after the copy. Gradients are compiled, which
needs a C++ compiler. `study_outer.py check` compares a run with the product's.
"""

from __future__ import annotations

import functools
import json
import math
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, cast

import torch
import torch.nn.functional as F
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf
from torch import Tensor, nn
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.attention import SDPBackend, sdpa_kernel

from dd_lightning.algorithm import (
    RadialDirectional,
    balanced_fragments,
    build_outer_optimizer,
    computed,
    embedding_names,
    head_names,
    merge_fragment,
)
from dd_lightning.lab.launch.task import build_data, build_module
from dd_lightning.protocol import SyncerConfig
from dd_lightning.tasks.optimizer import OptimizerConfig

HOME = next(one for one in Path(__file__).resolve().parents if one.name == "scripts").parent
RESULTS = HOME / "docs" / "results" / "lean_runs.jsonl"
TUNING_SEED = 11
COSINE = "task.module.optimizer.schedule=cosine"
TEXT = ("experiment=compare_text", COSINE, "task.data.validation_samples=2048")
TASKS = {  # settings of `dd-lightning launch`
    "text": TEXT,
    "images": (
        "experiment=compare_vision",
        "task.module.vit={patch:4,width:16,depth:1,heads:2,expansion:2}",
        "task.data.crop_padding=1",
        "task.data.batch_size=8",
    ),
}
NEWTON_SCHULZ = (3.4445, -4.775, 2.0315)  # torch.optim.Muon's, as are the two below
NEWTON_SCHULZ_STEPS, MUON_MOMENTUM = 5, 0.95
SPLUS_KEPT, SPLUS_EVERY = 0.99, 50  # of the covariances at each step; steps between eigenbases


@dataclass(frozen=True, slots=True)
class Run:
    """One run. Without `outer`, gradients are averaged at every step: data-parallel training."""

    task: str
    optimizer: str
    steps: int
    learners: int
    seed: int
    rate: float = 1.0  # factor on the task's inner learning rates
    outer: tuple[float, float] | None = None  # learning rate, momentum
    sync_every: int = 0
    changed: tuple[str, ...] = ()  # further settings of the task
    idea: str = ""  # a key of `SYNCERS`

    @property
    def key(self) -> str:
        return json.dumps(list(asdict(self).values()))


def with_default_outer(run: Run, sync_every: int | str = "auto") -> Run:
    """With what `algorithm=auto` chooses for it."""
    algorithm = {"preset": "auto", "sync_every": sync_every}
    given = {"max_steps": run.steps, "learners": run.learners, "algorithm": algorithm}
    chosen = SyncerConfig.load(given).algorithm
    outer = (chosen.outer["lr"], chosen.outer["momentum"])
    return replace(run, outer=outer, sync_every=chosen.sync_every)


class Task:
    """A task's samples in memory, and its loss as a function of one flat vector of weights."""

    def __init__(self, settings: tuple[str, ...]) -> None:
        with initialize_config_module("dd_lightning.conf", version_base="1.3"):
            found = OmegaConf.to_container(compose("config", list(settings)), resolve=True)
        self.values = cast(dict[str, Any], found)
        self.batch_size: int = self.values["task"]["data"]["batch_size"]
        self.module = build_module(self.values)
        self.optimizer = cast(OptimizerConfig, self.module.optimizer_config)
        self.shapes = {name: p.shape for name, p in self.module.named_parameters()}
        self.averaged = embedding_names(self.module) | head_names(self.module)
        self.train, self.validation = _samples(self.values)
        self.gradient = self._compiled()

    def start(self, seed: int) -> Tensor:
        torch.manual_seed(seed)
        return nn.utils.parameters_to_vector(build_module(self.values).parameters()).detach()

    def views(self, flat: Tensor) -> dict[str, Tensor]:
        """The tensors in `flat`, whose last dimension has all weights."""
        parts = flat.split([shape.numel() for shape in self.shapes.values()], -1)
        named = zip(self.shapes.items(), parts, strict=True)
        return {name: part.unflatten(-1, shape) for (name, shape), part in named}

    def loss(self, flat: Tensor, inputs: Tensor, labels: Tensor) -> Tensor:
        logits = torch.func.functional_call(self.module, self.views(flat), (inputs,))
        return F.cross_entropy(logits.flatten(0, -2), labels.flatten())

    @torch.no_grad()
    def validate(self, flat: Tensor) -> float:
        batches = zip(*(one.split(64) for one in self.validation), strict=True)
        total = sum(float(self.loss(flat, x, y)) * len(x) for x, y in batches)
        return total / len(self.validation[0])

    def _compiled(self) -> Callable[[Tensor, Tensor, Tensor], Tensor]:
        def gradient(flat: Tensor, inputs: Tensor, labels: Tensor) -> Tensor:
            return cast(Tensor, torch.func.grad(self.loss)(flat, inputs, labels))

        example = [self.start(0), *(one[: self.batch_size].clone() for one in self.train)]
        with sdpa_kernel(SDPBackend.MATH):
            graph = make_fx(gradient)(*example)
        options = {"pattern_matcher": False, "size_asserts": False, "compile_threads": 1}
        return cast(Callable[..., Tensor], torch._inductor.compile(graph, example, options))


@functools.cache
def task_of(name: str, changed: tuple[str, ...]) -> Task:
    return Task((*TASKS[name], *changed))


def _samples(values: dict[str, Any]) -> tuple[list[Tensor], list[Tensor]]:
    """Inputs and labels for training and for validation; images in all of their shifts."""
    data: Any = build_data(values)
    data.prepare_data()
    data.setup("fit")
    padding = getattr(data, "crop_padding", 0)
    data.crop_padding = 0
    name = "pixels" if padding else "input_ids"
    count = (2048 if padding else 40_000) // data.batch_size  # an epoch or more
    train = [batch for batch, _ in zip(data.train_dataloader(), range(count), strict=False)]
    found = []
    for batches in (train, list(data.val_dataloader())):
        inputs, labels = (torch.cat([one[key] for one in batches]) for key in (name, "labels"))
        if padding:
            size, shifts = inputs.shape[-1], range(2 * padding + 1)
            wide = F.pad(inputs, [padding] * 4, value=data.fill)
            crops = [wide[..., y : y + size, x : x + size] for y in shifts for x in shifts]
            inputs, labels = torch.cat(crops), labels.repeat(len(crops))
        found.append([inputs, labels])
    return found[0], found[1]


class InnerOptimizer:
    """The task's AdamW or Muon, for all rows of `weights` at once."""

    def __init__(self, task: Task, run: Run, weights: Tensor) -> None:
        self.config, self.run, self.weights = task.optimizer, run, weights
        self.first, self.second = torch.zeros_like(weights), torch.zeros_like(weights)
        self.move = torch.zeros_like(weights)
        self.rates = torch.full_like(weights[0], self.config.lr * run.rate)
        self.kept = torch.full_like(weights[0], self.config.beta1)  # of the first moment
        self.decay = torch.zeros_like(weights[0])
        self.nesterov = torch.zeros_like(weights)
        self.matrices: list[tuple[Tensor, Tensor]] = []  # wide views of `nesterov` and `move`
        for name, shape in task.shapes.items():
            task.views(self.decay)[name].fill_(self.config.weight_decay * (len(shape) >= 2))
            if run.optimizer != "adamw" and len(shape) == 2 and name not in task.averaged:
                task.views(self.rates)[name].fill_(self.config.muon_lr * run.rate)
                task.views(self.kept)[name].fill_(MUON_MOMENTUM)
                given, made = task.views(self.nesterov)[name], task.views(self.move)[name]
                self.matrices.append((given.mT, made.mT) if shape[0] > shape[1] else (given, made))
        self.taken = 1 - self.kept
        if self.matrices:  # zeros around a matrix do not change its singular vectors
            rows, columns = (max(one.shape[i] for one, _ in self.matrices) for i in (1, 2))
            self.padded = torch.zeros(len(self.matrices), len(weights), rows, columns)

    def step(self, gradients: Tensor, done: int) -> None:
        config = self.config
        gradients *= (1 / (gradients.norm(dim=1, keepdim=True) + 1e-6)).clamp_(max=1)
        self.first.lerp_(gradients, self.taken)
        self.second.mul_(config.beta2).addcmul_(gradients, gradients, value=1 - config.beta2)
        first, second = (1 - beta ** (done + 1) for beta in (config.beta1, config.beta2))
        torch.sqrt(self.second, out=self.move).add_(1e-8 * math.sqrt(second))
        torch.div(self.first, self.move.mul_(first / math.sqrt(second)), out=self.move)
        if self.matrices:
            torch.lerp(gradients, self.first, MUON_MOMENTUM, out=self.nesterov)
            self._precondition(done)
        self.move.addcmul_(self.weights, self.decay)
        self.weights.addcmul_(self.move, self.rates, value=-config.factor(done, self.run.steps))

    def _precondition(self, done: int) -> None:
        """Muon's move of each matrix: its orthogonalized momentum."""
        for padded, (given, _) in zip(self.padded, self.matrices, strict=True):
            padded[:, : given.shape[1], : given.shape[2]] = given
        found = self.padded.flatten(0, 1)
        found = found / found.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
        a, b, c = NEWTON_SCHULZ
        for _ in range(NEWTON_SCHULZ_STEPS):
            gram = found @ found.mT
            found = found.baddbmm(gram.baddbmm(gram, gram, beta=b, alpha=c), found, beta=a)
        for whole, (_, made) in zip(found.view_as(self.padded), self.matrices, strict=True):
            _, rows, columns = made.shape
            torch.mul(whole[:, :rows, :columns], 0.2 * math.sqrt(columns), out=made)


class WhiteningOptimizer(InnerOptimizer):
    """In place of Muon's move, the sign of the momentum in the eigenbases of the gradients'
    covariances, with the same length: SPlus (arXiv 2506.07254) without its average of weights."""

    def __init__(self, task: Task, run: Run, weights: Tensor) -> None:
        super().__init__(task, run, weights)
        self.gradients = torch.zeros_like(weights)
        named = task.views(self.gradients).items()
        hidden = [one for name, one in named if one.ndim == 3 and name not in task.averaged]
        self.wide = [one.mT if one.shape[1] > one.shape[2] else one for one in hidden]
        self.covariances = [(one @ one.mT, one.mT @ one) for one in self.wide]
        self.bases: list[list[Tensor]] = []

    def step(self, gradients: Tensor, done: int) -> None:
        self.gradients.copy_(gradients)
        for one, (rows, columns) in zip(self.wide, self.covariances, strict=True):
            rows.baddbmm_(one, one.mT, beta=SPLUS_KEPT)
            columns.baddbmm_(one.mT, one, beta=SPLUS_KEPT)
        super().step(gradients, done)

    def _precondition(self, done: int) -> None:
        if done % SPLUS_EVERY == 0:
            self.bases = [[torch.linalg.eigh(one)[1] for one in two] for two in self.covariances]
        for (given, made), (left, right) in zip(self.matrices, self.bases, strict=True):
            torch.mul(left @ (left.mT @ given @ right).sign() @ right.mT, 0.2, out=made)


class Syncer:
    """The global weights, merged a fragment at a time from the rows of `weights`."""

    def __init__(self, task: Task, run: Run, weights: Tensor) -> None:
        assert run.outer is not None
        self.task, self.run, self.flat = task, run, weights[0].clone()
        self.global_, self.local = task.views(self.flat), task.views(weights)
        sizes = {name: shape.numel() for name, shape in task.shapes.items()}
        self.fragments = balanced_fragments(sizes, min(run.sync_every, len(sizes)))
        outer = dict(zip(("lr", "momentum"), run.outer, strict=True))
        self.optimizers = [
            build_outer_optimizer([cast(nn.Parameter, self.global_[n]) for n in names], outer)
            for names in self.fragments
        ]
        self.rounds = 0
        self.in_flight: list[str] = []

    def after_step(self, done: int) -> None:
        for name in self.in_flight:
            self.local[name].copy_(self.global_[name])
        self.in_flight = []
        count = len(self.fragments)
        if done == self.run.steps:
            for fragment in range(count):
                self.merge(fragment)
        elif (self.rounds + 1) * self.run.sync_every <= done * count:
            self.merge(self.rounds % count)
            self.in_flight = list(self.fragments[self.rounds % count])
            self.rounds += 1

    def merge(self, fragment: int) -> None:
        for name, gradient in self.outer_gradients(fragment).items():
            self.global_[name].grad = gradient
        self.optimizers[fragment].step()

    def outer_gradients(self, fragment: int) -> dict[str, Tensor]:
        moves = [
            {name: self.global_[name] - self.local[name][k] for name in self.fragments[fragment]}
            for k in range(self.run.learners)
        ]
        merged = merge_fragment(moves, [1.0] * len(moves), RadialDirectional(), self.task.averaged)
        return {name: computed(source) for name, source in merged.gradients.items()}


class IsotropicSyncer(Syncer):
    """Gives all singular values of a merged matrix their mean."""

    def outer_gradients(self, fragment: int) -> dict[str, Tensor]:
        found = super().outer_gradients(fragment)
        for name, gradient in found.items():
            if gradient.ndim == 2 and name not in self.task.averaged:
                left, values, right = torch.linalg.svd(gradient, full_matrices=False)
                found[name] = values.mean() * (left @ right)
        return found


class AveragingSyncer(Syncer):
    """Ends at a moving average of the global weights, over about eight merges."""

    def __init__(self, task: Task, run: Run, weights: Tensor) -> None:
        super().__init__(task, run, weights)
        self.average = self.flat.clone()

    def after_step(self, done: int) -> None:
        super().after_step(done)
        self.average.lerp_(self.flat, 1 / (8 * self.run.sync_every))
        if done == self.run.steps:
            self.flat.copy_(self.average)


SYNCERS = {"": Syncer, "isotropic": IsotropicSyncer, "averaged": AveragingSyncer}


def train(run: Run) -> float:
    """The validation loss of the global weights at the end."""
    task = task_of(run.task, run.changed)
    weights = task.start(run.seed).repeat(run.learners if run.outer else 1, 1)
    kind = WhiteningOptimizer if run.optimizer == "splus" else InnerOptimizer
    optimizer = kind(task, run, weights)
    syncer = SYNCERS[run.idea](task, run, weights) if run.outer else None
    inputs, labels = task.train
    needed = run.steps * run.learners * task.batch_size
    order = torch.cat([torch.randperm(len(inputs)) for _ in range(needed // len(inputs) + 1)])
    rows = [row.clone() for row in weights.expand(run.learners, -1)]  # aligned, as compiled
    for done, picked in enumerate(order[:needed].view(run.steps, run.learners, -1)):
        gradients = torch.stack(
            [
                task.gradient(row.copy_(weights[k % len(weights)]), inputs[own], labels[own])
                for k, (row, own) in enumerate(zip(rows, picked, strict=True))
            ]
        )
        optimizer.step(gradients if syncer else gradients.mean(0, keepdim=True), done)
        if syncer:
            syncer.after_step(done + 1)
    return task.validate(syncer.flat if syncer else weights[0])


class Results:
    """Losses by run, in a file that gets a line for each; a run that is in it is not repeated."""

    def __init__(self, path: Path, trainer: Callable[[Run], float] = train) -> None:
        self.path, self.trainer = path, trainer
        path.parent.mkdir(parents=True, exist_ok=True)
        lines = map(json.loads, path.read_text().splitlines() if path.exists() else [])
        self.losses: dict[str, float] = {json.dumps(line[:-1]): line[-1] for line in lines}

    def loss(self, run: Run) -> float:
        if run.key not in self.losses:
            torch.set_num_threads(1)
            torch.set_flush_denormal(True)
            began = time.process_time()
            loss = self.losses[run.key] = round(self.trainer(run), 4)
            with self.path.open("a") as file:
                print(json.dumps([*json.loads(run.key), loss]), file=file)
            print(f"{run.key}: {loss} ({time.process_time() - began:.0f} s)", flush=True)
        return self.losses[run.key]
