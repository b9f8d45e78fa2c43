"""Plain loops beside a slow, restarted or thinly linked learner."""

from __future__ import annotations

import copy

import pytest
import torch
from lightning.fabric import Fabric
from torch.nn.utils import parameters_to_vector

from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.fabric import FabricStrategy
from dd_lightning.protocol.ending import RunEnding
from tests.support import virtual_scripts
from tests.support.virtual_scripts import Events, VirtualRun

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
THIN = {"name": "thin", "regions": ["a", "b"], "syncer_region": "a", "learner_regions": ["a", "b"]}
THIN["links"] = {"a-b": {"rtt_ms": 20, "mbit_s": 0.08}}


class Loop:
    def __init__(self, script, machine):
        self.script, self.machine, self.made, self.rates = script, machine, 0, []

    def run(self):
        torch.manual_seed(0)
        script, machine, width = self.script, self.machine, self.script.get("width", 4)
        net = self.net = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(4)))
        optimizer = torch.optim.AdamW(net.parameters(), 1e-3)
        decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, script.get("decay", 1.0))
        options = machine.options | {"scheduler": decay, "max_steps": script.get("steps", 60)}
        learner = self.learner = Learner(net, optimizer, **options)
        parts = net, optimizer, decay, learner
        if machine.checkpoint.exists():
            for part, state in zip(parts, torch.load(machine.checkpoint), strict=True):
                part.load_state_dict(state)
        with learner:
            while not learner.done:
                if machine.index and self.made == script.get("stops_at"):
                    break
                if self.made == script.get("new_scheduler"):
                    decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
                    learner.use(optimizer, decay, begins_at=script.get("begins_at"))
                (net(x := torch.randn(8, width)) - x).square().mean().backward()
                optimizer.step(), optimizer.zero_grad()
                self.rates.append((script.get("logs") and learner.steps, decay.get_last_lr()[0]))
                decay.step()
                learner.step(batch=x)
                self.made, self.logged = self.made + 1, script.get("logs") and learner.steps
                machine.after_step(lambda path: torch.save([p.state_dict() for p in parts], path))
        self.own, self.ended_s = parameters_to_vector(net.parameters()), machine.now()
        machine.actor.work(script.get("tests_for_s", 0.0))
        learner.load_global()
        self.waited_s = machine.now() - self.ended_s


@pytest.fixture
def play(tmp_path_factory, monkeypatch):
    def play(events, network=None, **script):
        return VirtualRun(script, events, tmp_path_factory.mktemp("run"), monkeypatch, network)

    monkeypatch.setattr(virtual_scripts, "training_of", Loop)
    return play


def test_logging_the_position_changes_neither_rates_nor_warnings(play):
    quiet, logged = (play(Events(3.0), new_scheduler=10, logs=logs) for logs in (False, True))
    assert [rate for _, rate in quiet.rates(1)] == [rate for _, rate in logged.rates(1)]
    assert quiet.warnings == logged.warnings and quiet.rates(1)[10][1] == 1e-3


def test_begins_at_gives_a_slow_learner_the_others_rates(play):
    run = play(Events(3.0), new_scheduler=10, begins_at=10, logs=True)
    slow, others = dict(run.rates(1)[10:]), dict(run.rates(0))
    assert len(slow) > 5 and slow == pytest.approx({at: others[at] for at in slow})


def test_a_resumed_learner_remembers_its_highest_rate(play):
    peer, _, resumed = play(Events(restart_at=40), decay=0.95).machines
    assert resumed.training.learner.rates.factor == peer.training.learner.rates.factor == 1


@pytest.mark.parametrize("tests_for_s", [0.0, pytest.param(300.0, marks=pytest.mark.slow)])
def test_load_global_at_a_thin_site_gives_the_weights_that_the_others_have(play, tests_for_s):
    run = play(Events(), THIN, width=128, steps=240, tests_for_s=tests_for_s)
    good, thin = (one.training for one in run.machines)
    assert not torch.equal(thin.own, good.own) and thin.waited_s > 0
    assert torch.equal(parameters_to_vector(thin.net.parameters()), good.own)


@pytest.mark.slow
def test_the_last_download_may_queue_behind_an_optimizers_state(play):
    good, thin = (one.training for one in play(Events(), THIN, width=128, steps=600).machines)
    assert torch.equal(parameters_to_vector(thin.net.parameters()), good.own)


def test_load_global_at_a_thin_site_works_while_the_others_train_on(play, monkeypatch):
    monkeypatch.setattr(RunEnding, "_can_get_final_weights", lambda *_: False)  # as if it were thin
    far = THIN | {"links": {"a-b": {"rtt_ms": 200, "mbit_s": 100}}}
    run = play(Events(), far, width=32, steps=150, stops_at=30)
    good, thin = (one.training for one in run.machines)
    loaded = parameters_to_vector(thin.net.parameters())
    assert thin.ended_s < thin.ended_s + thin.waited_s < good.ended_s
    assert (loaded - good.own).norm() < (thin.own - good.own).norm()


class Averages:
    """A loop that copies its model before the training: as a reference, and for two averages."""

    def __init__(self, machine, kind):
        self.machine, self.kind, self.made = machine, kind, 0

    def run(self):
        torch.manual_seed(0)
        net = model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
        optimizer = torch.optim.AdamW(net.parameters(), 1e-2)
        options = self.machine.options | {"max_steps": 60}
        if self.kind == "fabric":
            strategy = FabricStrategy(package="lightning.fabric", **options)
            fabric = Fabric(accelerator="cpu", devices=1, strategy=strategy)
            model, optimizer = fabric.setup(net, optimizer)
        reference, average = copy.deepcopy(net), copy.deepcopy(net)
        shadow = {name: own.detach().clone() for name, own in net.named_parameters()}
        self.first = net[0].weight.detach().clone()
        learner = strategy.learner if self.kind == "fabric" else Learner(net, optimizer, **options)
        while not learner.done:
            (model(x := torch.randn(8, 4)) - x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if self.kind == "plain":
                learner.step(batch=x)
            for name, own in net.named_parameters():
                average.get_parameter(name).data.lerp_(own.data, 0.001)
                shadow[name] = shadow[name].lerp(own.detach(), 0.001)
            self.machine.after_step(None)
        learner.end()
        self.reference, self.trained = reference[0].weight, net[0].weight
        self.averages = [average[0].weight, shadow["0.weight"]]


@pytest.mark.parametrize("kind", ["plain", "fabric"])
def test_a_late_loop_averages_trained_weights_and_keeps_its_reference(kind, tmp_path, monkeypatch):
    monkeypatch.setattr("dd_lightning.learner.learner.at_end_of_script", lambda _: None)
    run = VirtualRun(lambda own: Averages(own, kind), Events(late_by=40), tmp_path, monkeypatch)
    late = run.machines[-1].training
    assert late.reference.equal(late.first)
    for average in late.averages:
        assert (average - late.first).norm() > (late.trained - late.first).norm() / 3
