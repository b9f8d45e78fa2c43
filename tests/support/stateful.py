"""Layers with state of every kind, and a run of two learners on a model that is made of them."""

from __future__ import annotations

import contextlib
import copy
import io
import threading
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn.utils import prune

from dd_lightning import Learner
from dd_lightning.commands import export
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.records import summarize
from tests.socket_run import run_over_sockets
from tests.trainers import WAIT_S

WIDTH, STEPS = 4, 14


def random(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def linear(seed, width=WIDTH):
    layer = nn.Linear(width, width)
    with torch.no_grad():
        layer.weight.copy_(random(seed, width, width) / width)
        layer.bias.zero_()
    return layer


class Part(nn.Module):
    """Maps a batch to one of its shape; `after_step` is what a hook would do."""

    def __init__(self, seed):
        super().__init__()
        self.net = linear(seed)
        self.build(seed)

    def build(self, seed): ...

    def forward(self, x):
        return self.net(x)

    def after_step(self, step): ...


class Ema(Part):
    def build(self, seed):
        self.ema = copy.deepcopy(self.net).requires_grad_(False)

    def after_step(self, step):
        for slow, fast in zip(self.ema.parameters(), self.net.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.5)  # through .data, which no version counter sees


class Flag(Part):
    def build(self, seed):
        self.register_buffer("ready", torch.tensor(False))
        self.register_buffer("seen", torch.tensor(0))

    def after_step(self, step):
        self.ready.fill_(True)
        self.seen += 1


class Ring(Part):
    def build(self, seed):
        self.register_buffer("queue", nn.functional.normalize(random(seed, 64, WIDTH)))
        self.at = 0

    def forward(self, x):
        self.queue[self.at : self.at + len(x)] = nn.functional.normalize(x.detach())
        self.at = (self.at + len(x)) % len(self.queue)
        return self.net(x)


class Memories(Part):
    """Queues that their names do not give away, and a table that only begins like one."""

    def build(self, seed):
        self.register_buffer("negatives", nn.functional.normalize(random(seed, 256, WIDTH)).T)
        self.register_buffer("recent", nn.functional.normalize(random(seed, 256, WIDTH)))
        self.register_buffer("centres", torch.zeros(32, WIDTH))
        self.at = 0

    def forward(self, x):
        keys = nn.functional.normalize(x.detach())
        self.negatives[:, self.at : self.at + len(x)] = keys.T
        self.recent = torch.cat([keys, self.recent[: -len(x)]])
        self.at = (self.at + len(x)) % len(self.recent)
        self.centres[4:8].lerp_(keys[0], 0.1)
        return self.net(x)


class Norm(Part):
    def build(self, seed):
        self.norm = nn.BatchNorm1d(WIDTH)

    def forward(self, x):
        return self.norm(self.net(x))


class Observer(Part):
    def build(self, seed):
        self.register_buffer("least", torch.tensor(float("inf")))
        self.register_buffer("scale", torch.ones(1))
        self.register_buffer("first", None)

    def forward(self, x):
        self.least = torch.minimum(self.least, x.detach().min())
        self.scale = x.detach().abs().amax(0)
        self.first = x.detach()[0].clone() if self.first is None else self.first
        return self.net(x)


class Replaced(Part):
    def build(self, seed):
        self.codes = nn.Parameter(torch.zeros(WIDTH))

    def after_step(self, step):
        self.codes = nn.Parameter(self.codes.detach().lerp(torch.ones(WIDTH), 0.5))


class Complex(Part):
    def build(self, seed):
        self.modes = nn.Parameter(torch.ones(WIDTH // 2 + 1, dtype=torch.cfloat))

    def forward(self, x):
        return torch.fft.irfft(torch.fft.rfft(x) * self.modes) + self.net(x)


class Lazy(Part):
    def build(self, seed):
        self.lazy = nn.LazyLinear(WIDTH)

    def forward(self, x):
        return self.lazy(self.net(x))


class Pruned(Part):
    def after_step(self, step):
        if step == 2:
            prune.l1_unstructured(self.net, "weight", 0.5)


class Tied(Part):
    def build(self, seed):
        self.again = nn.Linear(WIDTH, WIDTH, bias=False)
        self.again.weight = self.net.weight


class Frozen(Part):
    def build(self, seed):
        self.base = linear(seed + 1).requires_grad_(False)


class Constants(Frozen):
    def build(self, seed):
        super().build(seed)
        self.register_buffer("order", random(seed, 9).argsort())
        self.register_buffer("graph", (random(seed, 5, 5) > 0).float().to_sparse())


class Large(Part):
    """Frozen, and too large to be sent; the seed decides its last element alone."""

    def build(self, seed):
        table = random(0, 300, 300)
        table[-1, -1] = seed
        self.table = nn.Parameter(table, requires_grad=False)


PARTS = (Ema, Flag, Ring, Norm, Observer, Replaced, Complex, Lazy, Pruned, Tied, Constants, Large)


def model_of(parts, seed=0):
    return nn.Sequential(*(part(seed + 10 * index) for index, part in enumerate(parts)))


def sgd(model):
    return torch.optim.SGD([one for one in model.parameters() if one.requires_grad], lr=0.02)


class Master(torch.optim.Optimizer):
    """SGD on copies of the weights, which it keeps in one of three places."""

    def __init__(self, model, where):
        trained = [one for one in model.parameters() if one.requires_grad]
        super().__init__(trained, {})
        copies = [one.detach().clone() for one in trained]
        self.where, self.hidden = where, lambda: copies
        self.copies = copies if where == "list" else None

    @torch.no_grad()
    def step(self):
        for parameter, master in zip(self.param_groups[0]["params"], self.hidden(), strict=True):
            if self.where == "state":
                master = self.state[parameter].setdefault("master", parameter.clone())
            parameter.copy_(master.add_(parameter.grad, alpha=-0.02))


def train(model, optimizer, steps, seed, after_step=lambda: None, wrapper=None):
    for step in range(1, steps + 1):
        x = random(1000 * seed + step, 4, WIDTH) + seed
        optimizer.zero_grad()
        ((wrapper or model)(x.to(model[0].net.weight.dtype)) - x.flip(1)).square().mean().backward()
        optimizer.step()
        for part in model:
            part.after_step(step)
        after_step()


@dataclass
class Result:
    folder: object
    learners: list[Learner]
    tape: list[dict]

    @property
    def said(self):
        return " ".join(row["text"] for row in self.tape if row["event"] in ("warning", "note"))

    @property
    def fates(self):
        rows = summarize(self.tape).get("not_merged", [])
        return {name: row["fate"] for row in rows for name in row["tensors"]}

    def export(self, *arguments):
        """The exported tensors, and what the command warned of."""
        out, warned = self.folder / "model.pt", io.StringIO()
        with contextlib.redirect_stderr(warned), contextlib.redirect_stdout(io.StringIO()):
            export.main([str(self.folder), "--format", "state_dict", "--out", str(out), *arguments])
        return torch.load(out, weights_only=True), warned.getvalue()


def run(folder, models, optimizer=sgd, steps=STEPS, errors=None, **algorithm):
    """A synchronous run; learner 0 is there first. What learners raise goes into `errors`."""
    algorithm = {"preset": "diloco", "fragments": 2, "sync_every": 4, **algorithm}
    algorithm.setdefault("outer", {"lr": 1.0, "momentum": 0.0})
    timeouts = {"heartbeat": 10.0, "lease": 40.0, "rejoin": 0.2}
    config = SyncerConfig.load({"algorithm": algorithm, "learners": 2, "timeouts": timeouts})
    learners, has_begun, together = [None, None], threading.Event(), threading.Barrier(2)

    def learner(index, address):
        model, inner = models[index], optimizer(models[index])
        assert index == 0 or has_begun.wait(WAIT_S)
        options = {"syncer": address, "learner": str(index), "own_randomness": False}
        try:
            with Learner(model, inner, max_steps=steps, **options) as learners[index]:
                try:
                    assert not learners[index].done
                finally:
                    has_begun.set()
                    together.wait(WAIT_S)
                train(model, inner, steps, index, learners[index].step)
        except (RuntimeError, ConnectionError) as error:
            if errors is None:
                raise
            errors.append(error)

    functions = [lambda address, index=index: learner(index, address) for index in (0, 1)]
    return Result(folder, learners, run_over_sockets(folder, config, *functions))
