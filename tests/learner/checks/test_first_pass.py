"""Parameters that the first batch initializes are named, in every kind of loop."""

import pytest
import torch

from dd_lightning.learner.learner import Learner
from dd_lightning.records import read_tape
from tests.learner.state.test_state_at_the_end import Manual, alone, fit
from tests.support.loops import LOOPS, Net, Rows

pytestmark = [pytest.mark.integration, pytest.mark.patient]
SAID = "changed before the optimizer's first step"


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


def train(folder, model, loop="plain", **algorithm):
    """The export's shift, and the run's warnings of it."""

    def learner(address):
        LOOPS[loop](model, Rows(0), 4, syncer=address, learner="0")

    result = alone(folder, learner, outer={"lr": 0.5, "momentum": 0.0}, **algorithm)
    return result.export()[0]["net.shift"].mean().item(), warnings_in(folder)


def warnings_in(folder):
    (tape,) = folder.glob("**/tape.jsonl")
    return [event["text"] for event in read_tape(tape) if SAID in event.get("text", "")]


@pytest.mark.parametrize("loop", LOOPS)
def test_the_run_names_the_parameter_whose_jump_is_scaled(tmp_path, loop):
    shift, (warning,) = train(tmp_path, ActNorm(), loop)
    assert "(net.shift)" in warning and shift == pytest.approx(50, abs=1)


@pytest.mark.parametrize("in_closure", [False, True])
def test_under_manual_optimization_too(tmp_path, in_closure):
    class Module(Manual):
        def training_step(self, batch, batch_idx):
            def closure():
                if not self.global_step:
                    self.net[0].bias.data.fill_(5.0)
                self.optimizers().zero_grad()
                self.manual_backward(self.net(batch[0]).square().mean())

            if not in_closure:
                closure()
            self.optimizers().step(closure if in_closure else None)

    fit(tmp_path, Module())
    (warning,) = warnings_in(tmp_path)
    assert "(net.0.bias)" in warning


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

    alone(tmp_path, learner)
    (warning,) = warnings_in(tmp_path)
    assert "(shift)" in warning


def test_a_forward_pass_before_training_puts_it_right(tmp_path):
    model = ActNorm()
    model(torch.zeros(1, 3))
    assert train(tmp_path, model) == (pytest.approx(100, abs=1), [])


def test_a_parameter_that_each_learner_keeps_is_not_named(tmp_path):
    assert train(tmp_path, ActNorm(), local_tensors="shift") == (pytest.approx(100, abs=1), [])


def test_an_averaged_parameter_gets_the_outer_step_and_is_named(tmp_path):
    shift, (warning,) = train(tmp_path, ActNorm(), average_tensors="shift")
    assert "(net.shift)" in warning and shift == pytest.approx(50, abs=1)
