"""What the script writes into an optimizer's parameters gets no outer step, in every loop."""

import copy
import time

import lightning.pytorch as pl
import pytest
import torch

from dd_lightning.learner.learner import Learner
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.learner.state.test_state_at_the_end import Manual, alone
from tests.socket_run import run_over_sockets
from tests.support.loops import LOOPS, Net, Rows, plain
from tests.support.stateful import Result
from tests.trainers import QUIET, loader, values

pytestmark = [pytest.mark.integration, pytest.mark.patient]
HALF = {"lr": 0.5, "momentum": 0.0}


class ActNorm(Net):
    """Its first batch moves `shift` to about 100. Its other writes are harmless."""

    def __init__(self):
        super().__init__()
        self.shift, self.is_ready = torch.nn.Parameter(torch.zeros(3)), False
        self.scale = torch.nn.Parameter(torch.tensor(1.01))
        self.bias = torch.nn.Parameter(torch.zeros(3))  # for which any step is a large one
        self.table = torch.nn.Embedding.from_pretrained(torch.ones(1, 3), False, max_norm=0.1)

    def forward(self, x):
        if not self.is_ready:
            self.shift.data, self.is_ready = 100 + x.mean(0), True
        self.scale.data.clamp_(max=1.0)
        x = x + self.table(torch.tensor([0]))
        return super().forward((100 + x - self.shift) * self.scale + self.bias)


class WithAverage(Net):
    """`AdamW(self.parameters())` holds the average too, which moves at every `every` batches."""

    def __init__(self, every=1):
        super().__init__()
        self.average, self.unused = copy.deepcopy(self.layers), torch.nn.Linear(3, 3)
        self.every, self.batches = every, 0

    def forward(self, x):
        self.batches += 1
        for kept, trained in zip(self.average.parameters(), self.layers.parameters(), strict=True):
            if self.batches % self.every == 0:
                kept.data = kept.data.lerp(trained.data, 0.5)
        return super().forward(x)


def train(folder, model, loop="plain", **algorithm):
    """Make three steps and one merge, whose outer step goes half of the way."""

    def learner(address):
        LOOPS[loop](model, Rows(0), 3, syncer=address, learner="0")

    return alone(folder, learner, outer=HALF, **algorithm)


def half_way(before, after, name):
    return (before[name] + after[name]) / 2


@pytest.mark.parametrize("loop", LOOPS)
def test_an_initialization_by_the_first_batch_is_taken_as_it_is(tmp_path, loop):
    before = values(model := ActNorm())
    exported, _ = train(tmp_path, model, loop).export()
    torch.testing.assert_close(exported["net.shift"], model.shift.data)
    assert model.shift.mean().item() == pytest.approx(100, abs=1)
    for name in ("bias", "scale", "layers.0.weight"):
        torch.testing.assert_close(exported[f"net.{name}"], half_way(before, values(model), name))


@pytest.mark.parametrize("in_closure", [False, True])
def test_under_manual_optimization_too(tmp_path, in_closure):
    class Module(Manual):
        def training_step(self, batch, batch_idx):
            def closure():
                if not self.global_step:
                    self.net[0].bias.data.fill_(5.0)
                self.manual_backward(self.net(batch[0]).square().mean())

            if not in_closure:
                closure()
            self.optimizers().step(closure if in_closure else None)
            self.optimizers().zero_grad()

    def learner(address):
        strategy = DecoupledDiLoCoStrategy(address, learner="0")
        trainer = pl.Trainer(**QUIET, strategy=strategy, max_steps=3)
        trainer.fit(module, loader(rows=40), loader(rows=4))

    before = values(module := Module())
    exported, _ = alone(tmp_path, learner, outer=HALF).export("--merged")
    after = values(module)
    torch.testing.assert_close(exported["net.0.bias"], after["net.0.bias"])
    torch.testing.assert_close(exported["net.0.weight"], half_way(before, after, "net.0.weight"))


@pytest.mark.parametrize("by_name", [False, True])
def test_a_forward_pass_in_the_optimizers_closure(tmp_path, by_name):
    model = ActNorm()
    optimizer = torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=3)

    def closure():
        optimizer.zero_grad()
        loss = model(torch.eye(3))["loss"]
        loss.backward()
        return loss

    def learner(address):
        with Learner(model, optimizer, syncer=address, learner="0", max_steps=2) as one:
            while not one.done:
                optimizer.step(closure=closure) if by_name else optimizer.step(closure)
                one.step()

    exported, _ = alone(tmp_path, learner, outer=HALF).export()
    torch.testing.assert_close(exported["shift"], model.shift.data)
    torch.testing.assert_close(exported["bias"], model.bias.data / 2)


@pytest.mark.parametrize("setting", ["local_tensors", "average_tensors"])
def test_a_setting_that_names_the_parameter_changes_nothing(tmp_path, setting):
    exported, _ = train(tmp_path, ActNorm(), **{setting: "shift"}).export()
    assert exported["net.shift"].mean().item() == pytest.approx(100, abs=1)


@pytest.mark.parametrize(("loop", "every"), [*((loop, 1) for loop in LOOPS), ("plain", 3)])
def test_an_average_in_the_optimizer_gets_no_outer_step(tmp_path, loop, every):
    before = values(model := WithAverage(every))
    result = train(tmp_path, model, loop)
    exported, after = result.export()[0], values(model)
    for name in after:
        expected = half_way(before, after, name) if name.startswith("layers") else after[name]
        torch.testing.assert_close(exported[f"net.{name}"], expected)
    assert not after["average.0.weight"].equal(before["average.0.weight"])
    assert result.fates["net.average.0.weight"] == "averaged"


def test_a_parameter_gets_the_outer_step_again_once_it_is_trained(tmp_path):
    model = WithAverage()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    def learner(address):
        with Learner(model, optimizer, syncer=address, learner="0", max_steps=15) as one:
            while not one.done:
                loss = model(torch.eye(3))["loss"]
                (loss + (model.unused.bias.sum() if one.steps in (2, 13) else 0)).backward()
                optimizer.step()
                optimizer.zero_grad()
                one.step()

    before = values(model)
    exported, _ = alone(tmp_path, learner, outer=HALF).export()
    torch.testing.assert_close(exported["unused.bias"], before["unused.bias"] - 0.01 - 0.005)


def test_two_learners_with_the_default_momentum_move_a_counter_as_one_machine_does(tmp_path):
    class Counting(Net):
        def __init__(self):
            super().__init__()
            self.count = torch.nn.Parameter(torch.zeros(8, 8))

        def forward(self, x):
            self.count.data += 1
            time.sleep(0.02)
            return super().forward(x)

    def learner(name):
        return lambda address: plain(Counting(), Rows(name), 150, syncer=address, learner=name)

    run = run_over_sockets(tmp_path, SyncerConfig.load({"learners": 2}), learner(0), learner(1))
    count = Result(tmp_path, [], run).export()[0]["net.count"]
    assert count.min() > 75 and count.max() < 180  # a merge overwrites the steps during its travel


class Targets(Net):
    """At the 30th batch, the script sets tensors that it may train from then on."""

    def __init__(self, kind):
        super().__init__()
        zeros = (torch.nn.Parameter(torch.zeros(8), kind != "frozen") for _ in range(24))
        self.targets, self.kind, self.batches = torch.nn.ParameterList(zeros), kind, 0

    def forward(self, x):
        self.batches += 1
        time.sleep(0.02)
        for target in self.targets if self.batches == 30 else ():
            target.data.fill_(50.0)
        loss = super().forward(x)["loss"]
        if self.kind == "trained" and self.batches >= 30:
            loss = loss + 1e-3 * (torch.stack([*self.targets]) - 50).square().sum()
        return {"loss": loss}


@pytest.mark.parametrize("kind", ["frozen", "idle", "trained"])
def test_a_single_write_survives_the_guard_and_the_merges_on_their_way(tmp_path, kind):
    def learner(address):
        plain(Targets(kind), Rows(0), 80, syncer=address, learner=0)

    result = Result(tmp_path, [], run_over_sockets(tmp_path, SyncerConfig.load({}), learner))
    exported, _ = result.export()
    for index in range(24):
        assert exported[f"net.targets.{index}"].tolist() == pytest.approx([50] * 8, abs=1)
    assert (result.fates.get("net.targets.0") == "averaged") == (kind != "trained")


def test_a_write_after_the_second_optimizers_step_is_no_swap_of_the_weights(tmp_path):
    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False
            self.critic = torch.nn.Parameter(torch.zeros(64))
            self.average = torch.nn.Parameter(torch.zeros(64))
            self.generator = torch.nn.Parameter(torch.zeros(2))  # too small to be followed

        def configure_optimizers(self):
            groups = [self.critic], [self.generator, self.average]
            return [torch.optim.SGD(group, lr=0.1) for group in groups]

        def training_step(self, batch, batch_idx):
            for optimizer, weight in zip(
                self.optimizers(), (self.critic, self.generator), strict=True
            ):
                self.manual_backward(-weight.sum())
                optimizer.step()
                optimizer.zero_grad()
            self.average.data += 0.1

    def learner(address):
        strategy = DecoupledDiLoCoStrategy(address, learner="0")
        pl.Trainer(**QUIET, strategy=strategy, max_steps=12).fit(Module(), loader(rows=40))

    exported, _ = alone(tmp_path, learner).export("--merged")
    for name in ("critic", "average"):
        assert exported[name].tolist() == pytest.approx([0.6] * 64)


@pytest.mark.parametrize(("value", "expected"), [(1e4, 1e4), (float("nan"), 0.0)])
def test_the_guard_lets_any_finite_write_pass(tmp_path, value, expected):
    model = WithAverage(every=10**6)
    model.unused.bias.data.zero_()

    def write(steps):
        if steps == 38:
            model.unused.bias.data.fill_(value)

    def learner(address):
        plain(model, Rows(0), 60, write, syncer=address, learner="0")

    exported, _ = alone(tmp_path, learner, max_norm_ratio=10).export()
    assert exported["net.unused.bias"].tolist() == pytest.approx([expected] * 3)
