"""Every training loop makes the same learner: plain PyTorch, Fabric and both Trainers."""

from __future__ import annotations

import importlib
import signal
import threading

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import dd_lightning
from dd_lightning.learner import CannotTakePart, Learner
from dd_lightning.protocol import SyncerConfig, TakeCut
from tests import loops
from tests.loops import ADDRESS, LOOPS, ROWS, SAVED_AT, Net, Rows
from tests.trainers import WAIT_S, assert_equal, run_threads, values

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore:this learner begins with an empty inner optimizer"),
    pytest.mark.filterwarnings("ignore:.*batches of this learner's data were used"),
]
SLOW = {"hugging_face"}  # its import takes seconds
DOORS = [pytest.param(name, marks=[pytest.mark.slow] * (name in SLOW)) for name in LOOPS]


def config(learners=1, **algorithm):
    algorithm = {"preset": "diloco", "sync_every": 4, "fragments": 2} | algorithm
    timeouts = {"rejoin": WAIT_S, "stay": WAIT_S}
    return SyncerConfig.load({"algorithm": algorithm, "learners": learners, "timeouts": timeouts})


def merged_tokens(running):
    """So far, after each merge."""
    return [merge["tokens_merged"] for merge in running.events("merge")]


def two_learners(syncer, *doors):
    """The global weights of a run in lockstep."""
    running, together = syncer(config(2, fragments=1)), threading.Barrier(2)

    def learner(index):
        def wait_once(*_):
            hook.remove()
            together.wait(WAIT_S)

        model = Net()
        hook = model.register_forward_pre_hook(wait_once)
        return lambda: LOOPS[doors[index]](model, Rows(index), 16, learner=index)

    run_threads(learner(0), learner(1))
    assert all(len(merge["contributors"]) == 2 for merge in running.events("merge"))
    assert running.events("warning") == []
    return running.parameters()


@pytest.mark.parametrize("door", DOORS)
def test_all_doors_end_with_the_same_global_weights_and_share_a_run(syncer, door):
    expected = two_learners(syncer, "trainer", "trainer")
    assert not torch.equal(expected["net.layers.0.weight"], Net().layers[0].weight)
    assert_equal(two_learners(syncer, door, "plain"), expected)
    assert_equal(two_learners(syncer, "trainer", door), expected)


class Killed(BaseException):
    pass


def killed_at(step):
    def after(steps):
        if steps == step:
            raise Killed

    return after


@pytest.mark.parametrize("has_checkpoint", [True, False])
@pytest.mark.parametrize("door", DOORS)
def test_a_learner_comes_back_and_the_account_is_exact(
    syncer, monkeypatch, tmp_path, door, has_checkpoint
):
    monkeypatch.setenv("DD_RETURNS", "true")  # no goodbye
    running, folder, made = syncer(config(fragments=1)), tmp_path if has_checkpoint else None, []
    with pytest.raises(Killed):
        LOOPS[door](Net(), Rows(0), 20, killed_at(8), folder, learner="0")
    LOOPS[door](Net(1), Rows(0), 20, made.append, folder, learner="0", takeover=True)
    again = running.events("join")[1]
    assert again["state_from"] == ("checkpoint" if has_checkpoint else "cold")
    begun = SAVED_AT if has_checkpoint else again["start_step"]
    assert begun >= SAVED_AT and len(made) == 20 - begun
    assert merged_tokens(running)[-1] == ROWS * (8 + len(made))


@pytest.mark.parametrize("door", DOORS)
def test_learners_with_the_same_batches_are_warned_of(syncer, door):
    running = syncer(config(2, wait="never", quorum=1, min_learners=1))
    for name in "01":
        LOOPS[door](Net(), Rows(7), 6, learner=name)
    assert any("0 and 1 train on the same batches" in w["text"] for w in running.events("warning"))


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def train(learner, model, optimizer):
    model(torch.ones(2, 3))["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    learner.step(tokens=2)


def test_the_run_starts_from_the_weights_of_the_first_forward_pass(syncer):
    running, model = syncer(config(sync_every=100)), Net()
    optimizer = sgd(model)
    with Learner(model, optimizer, syncer=ADDRESS) as learner:
        model.load_state_dict(Net(5).state_dict())
        train(learner, model, optimizer)
        assert_equal(running.parameters(), values(Net(5)))
    learner.load_global()
    assert_equal(values(model), running.parameters())
    assert learner.steps == 1 and learner.done and not model._forward_pre_hooks


def test_only_optimizer_steps_count_and_a_pause_exchanges_nothing(syncer):
    running, model = syncer(config()), Net()
    optimizer = sgd(model)
    with Learner(model, optimizer, max_steps=4, syncer=ADDRESS) as learner:
        while not learner.done:
            learner.step(tokens=1)  # a micro-batch
            train(learner, model, optimizer)
            trained = values(model)
            model.load_state_dict(Net(9).state_dict())
            with learner.paused():
                assert_equal(values(model), values(Net(9)))
            model.load_state_dict(trained)
    assert learner.state_dict()["step"] == 4
    assert merged_tokens(running)[-1] == 4 * 3


def test_a_cut_is_refused_in_words(syncer):
    syncer(config())
    optimizer = sgd(model := Net())
    with Learner(model, optimizer, syncer=ADDRESS) as learner:
        cuts = learner.session.syncers[0].cuts
        cuts.heard(TakeCut(generation=1, cut="c1"))
        train(learner, model, optimizer)
    assert "cuts need Lightning's Trainer" in cuts._taken.error


def test_a_checkpoint_may_be_loaded_after_entering_and_brings_back_the_random_states(syncer):
    running, model = syncer(config()), Net()
    optimizer = sgd(model)
    with pytest.raises(Killed), Learner(model, optimizer, syncer=ADDRESS, learner="a") as learner:
        train(learner, model, optimizer)
        state, drawn = learner.state_dict(), torch.rand(3)
        with pytest.raises(RuntimeError, match="before the first forward pass"):
            learner.load_state_dict(state)
        raise Killed
    with Learner(model, optimizer, syncer=ADDRESS, learner="a") as learner:
        learner.load_state_dict(state)
        assert learner.steps == 1 and torch.equal(torch.rand(3), drawn)
    assert running.events("join")[-1]["state_from"] == "checkpoint"


def test_a_late_learner_has_the_learning_rate_of_its_step(syncer):
    syncer(config(fragments=1))
    with pytest.raises(Killed):
        loops.plain(Net(), Rows(0), 20, killed_at(8), learner="0")
    optimizer, scheduler = loops.optimizer_of(model := Net())
    options = {"syncer": ADDRESS, "learner": "0", "prefix": "net"}
    with Learner(model, optimizer, scheduler=scheduler, **options) as learner:
        assert learner.steps == 8 and optimizer.param_groups[0]["lr"] == pytest.approx(0.02 / 9)


def test_seeded_learners_differ_repeatably_unless_they_opt_out(syncer):
    def drawn(name, **options):
        syncer(config(2, quorum=1, min_learners=1))
        torch.manual_seed(0)
        model, sampler = Net(), DistributedSampler(range(32), num_replicas=1, rank=0)
        with Learner(model, sgd(model), syncer=ADDRESS, learner=name, **options) as learner:
            learner.reseed(DataLoader(range(32), sampler=sampler))
            assert (learner.data_slot, learner.num_data_slots) == (int(name), 2)
            return torch.rand(4).tolist(), list(sampler)

    (noise, order), other = drawn("0"), drawn("1")
    assert other == drawn("1") and other[0] != noise and other[1] != order
    assert drawn("1", own_randomness=False, data="none") == (noise, order)


def test_a_new_model_is_refused_where_a_training_has_finished(syncer):
    syncer(config())
    model = Net()
    loops.plain(model, Rows(0), 4, learner="0")
    assert loops.plain(model, Rows(0), 4, learner="0").steps == 4
    with pytest.raises(CannotTakePart, match="a run of its own"):
        loops.plain(Net(1), Rows(0), 4, learner="0")


def test_sigterm_ends_the_loop_after_its_step_with_a_code_to_restart_on(syncer, monkeypatch):
    for returns, code in (("false", 130), ("true", 75)):
        syncer(config())
        monkeypatch.setenv("DD_RETURNS", returns)
        with pytest.raises(SystemExit) as ended:
            loops.plain(Net(), Rows(0), 9, lambda _: signal.raise_signal(signal.SIGTERM))
        assert ended.value.code == code and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


@pytest.mark.parametrize(
    ("options", "said"), [({"max_steps": 0}, "above 0"), ({"data": "shard"}, "data_slot")]
)
def test_wrong_arguments_are_refused(options, said):
    with pytest.raises(ValueError, match=said):
        Learner(model := Net(), sgd(model), syncer=ADDRESS, **options)


@pytest.mark.parametrize("how", ["name", "around"])
@pytest.mark.parametrize("package", ["lightning.fabric", "lightning_fabric"])
def test_fabric_needs_only_the_strategy(syncer, monkeypatch, package, how):
    running, module = syncer(config(fragments=1)), importlib.import_module(package)
    monkeypatch.setenv("DD_SYNCER", ADDRESS)
    strategy = "decoupled_diloco"
    if how == "around":
        strategy = dd_lightning.DecoupledDiLoCoStrategy(
            inner=module.strategies.SingleDeviceStrategy()
        )
    fabric, model = module.Fabric(accelerator="cpu", devices=1, strategy=strategy), Net()
    loader = fabric.setup_dataloaders(DataLoader(torch.randn(16, 3), 2))  # before the model
    model, optimizer = fabric.setup(model, torch.optim.LBFGS(model.parameters(), max_iter=3))
    for batch in loader:

        def closure(batch=batch):
            optimizer.zero_grad()
            fabric.backward(loss := model(batch)["loss"])
            return loss

        optimizer.step(closure)
    fabric.strategy.load_global(model)
    assert_equal(values(model), running.parameters())
    assert merged_tokens(running) == [8, 16]
    fabric.strategy.learner.end()


@pytest.mark.slow
def test_hugging_faces_trainer_accumulates_and_evaluates(syncer):
    running = syncer(config(fragments=1))
    arguments = {"gradient_accumulation_steps": 3, "eval_strategy": "steps", "eval_steps": 3}
    callback = loops.hugging_face(model := Net(), Rows(0), 8, arguments=arguments)
    assert merged_tokens(running) == [4 * 3 * ROWS, 8 * 3 * ROWS]
    assert [row["state"] for row in running.events("state")].count("paused") == 2
    callback.load_global()
    assert_equal({f"net.{k}": one for k, one in values(model).items()}, running.parameters())
