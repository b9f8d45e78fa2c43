"""Every training loop makes the same learner: plain PyTorch, Fabric and both Trainers."""

from __future__ import annotations

import copy
import importlib
import itertools
import pickle
import signal
import threading
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import dd_lightning
from dd_lightning.learner import CannotTakePart
from dd_lightning.learner.clock.schedulers import WatchedSchedule
from dd_lightning.learner.clock.schedules import Schedules
from dd_lightning.learner.counting import TokenCounter
from dd_lightning.learner.learner import Learner
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import TakeCut
from tests.support import loops
from tests.support.loops import ADDRESS, LOOPS, ROWS, SAVED_AT, Net, Rows
from tests.trainers import WAIT_S, as_new_process, assert_equal, run_threads, values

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
    assert not running.events("warning")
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
    as_new_process()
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
        LOOPS[door](Net(), Rows(7), 6, learner=name, data="none")
    assert any("0 and 1 train on the same batches" in w["text"] for w in running.events("warning"))


def test_a_merge_may_come_while_a_generators_graph_is_open(syncer):
    from lightning.fabric import Fabric

    running = syncer(config(wait="overlap", overlap=0))
    strategy = dd_lightning.FabricStrategy(ADDRESS, "0", max_steps=24, package="lightning.fabric")
    fabric = Fabric(accelerator="cpu", devices=1, strategy=strategy)
    parts = [torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)) for _ in range(2)]
    (maker, of_maker), (critic, of_critic) = (fabric.setup(part, sgd(part)) for part in parts)
    for index in itertools.count():
        fake = maker(torch.randn(4, 2))
        fabric.backward(critic(fake.detach()).tanh().mean())
        of_critic.step()
        if index % 2 and not strategy.learner.done:
            fabric.backward(-critic(fake).tanh().mean())
            of_maker.step()
        if strategy.learner.done:
            break
    strategy.learner.end()
    assert len(running.events("merge")) >= 10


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
    assert "distributed ones need Lightning's Trainer" in cuts._taken.error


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
    as_new_process()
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
            learner.reseed(loader := DataLoader(range(32), 8, sampler=sampler))
            assert (learner.data_slot, learner.num_data_slots) == (int(name), 2)
            return torch.rand(4).tolist(), next(iter(loader)).tolist()

    (noise, order), other = drawn("0"), drawn("1")
    assert other == drawn("1") and other[0] != noise and other[1] != order
    assert drawn("1", own_randomness=False, data="none")[0] == noise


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
        assert ended.value.code == code
        signal.raise_signal(signal.SIGTERM)  # a repeated one must not end a script that is saving


@pytest.mark.parametrize(
    ("options", "said"), [({"max_steps": 0}, "above 0"), ({"may_differ": 5}, "patterns")]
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


def warnings_of(running):
    return [row["text"] for row in running.events("warning")]


@pytest.mark.parametrize("is_constant", [False, True])
def test_a_loop_that_repeats_anothers_batches_is_refused_also_without_the_block(
    syncer, is_constant
):
    def loop(name):
        optimizer = sgd(model := torch.nn.Linear(1, 1))
        learner = Learner(model, optimizer, max_steps=6, syncer=ADDRESS, learner=name)
        try:
            while not learner.done:
                model(torch.ones(1) + (not is_constant) * learner.own_steps).backward()
                optimizer.step()
                learner.step(1)
            learner.end()
        finally:
            learner.leave()
        return learner.own_steps

    syncer(config(2, wait="never", quorum=1, min_learners=1))
    assert loop("0") == 6
    if is_constant:  # there is nothing to deal
        assert loop("1") == 6
    else:
        with pytest.raises(ValueError, match=r"learner.prepare\(loader\)"):
            loop("1")


def test_the_data_slot_is_known_after_the_block(syncer):
    syncer(config())
    optimizer, _ = loops.optimizer_of(model := Net())
    with Learner(model, optimizer, syncer=ADDRESS) as learner:
        during = learner.data_slot, learner.num_data_slots
        train(learner, model, optimizer)
    assert (learner.data_slot, learner.num_data_slots) == during


@pytest.mark.slow
@pytest.mark.parametrize("is_given", [True, False])
def test_a_compiled_model_trains_as_one_graph(syncer, is_given):
    running, net = syncer(config(fragments=1)), Net()
    optimizer, _ = loops.optimizer_of(net)
    compiled = torch.compile(net, backend="aot_eager", fullgraph=True)
    with Learner(compiled if is_given else net, optimizer, max_steps=4, syncer=ADDRESS) as learner:
        while not learner.done:
            compiled(torch.randn(2, 3))["loss"].backward()
            optimizer.step()
            learner.step(tokens=2)
    assert merged_tokens(running) == [8]


def test_a_model_and_its_copy_can_be_pickled_in_the_block(syncer):
    syncer(config())
    with Learner(model := Net(), sgd(model), syncer=ADDRESS) as learner:
        for one in (model, copy.deepcopy(model)):
            pickle.loads(pickle.dumps(one))(torch.ones(2, 3))
        assert learner.counter is None


@pytest.mark.parametrize("hidden", [True, torch.finfo().min])
def test_a_mask_of_pairs_of_positions_is_no_token_count(hidden):
    mask = torch.full((2, 1, 5, 5), hidden).triu(1)
    assert TokenCounter(None, None)({"input_ids": torch.ones(2, 5), "attention_mask": mask}) == 10


@pytest.mark.slow
@pytest.mark.parametrize("how", [{}, {"split_batches": True}, {"step_with_optimizer": False}])
def test_accelerates_scheduler_is_moved_on_as_far_as_its_ranks_move_it(monkeypatch, how):
    from accelerate import scheduler as wrappers

    monkeypatch.setattr(wrappers, "AcceleratorState", lambda: SimpleNamespace(num_processes=3))
    monkeypatch.setattr(wrappers, "GradientState", lambda: SimpleNamespace(sync_gradients=True))
    steady, late = (
        wrappers.AcceleratedScheduler(loops.optimizer_of(Net())[1], [], **how) for _ in range(2)
    )
    for _ in range(5):
        steady.scheduler.optimizer.step()
        steady.step()
    schedules = Schedules([WatchedSchedule(late, 3)], [late.scheduler.optimizer], pytest.fail)
    schedules.begin(0, 0)
    schedules.follow(0, 5)
    assert late.get_last_lr() == steady.get_last_lr()


@pytest.fixture
def in_fabric(syncer):
    """A syncer, and a Fabric with its model and optimizer."""
    from lightning.fabric import Fabric

    running, model = syncer(config(fragments=1)), Net()
    strategy = dd_lightning.FabricStrategy(ADDRESS, package="lightning.fabric")
    fabric = Fabric(accelerator="cpu", devices=1, strategy=strategy)
    yield running, fabric, *fabric.setup(model, loops.optimizer_of(model)[0])
    strategy.learner.end()


def test_fabrics_model_can_be_copied_before_and_during_training(in_fabric):
    running, fabric, model, optimizer = in_fabric
    teacher, x = copy.deepcopy(model).requires_grad_(False), torch.ones(2, 3)
    for _ in range(4):
        best = copy.deepcopy(model)
        fabric.backward(model(x)["loss"] - teacher(x)["loss"])
        optimizer.step()
    fabric.strategy.learner.end()
    assert not torch.equal(best.layers[0].weight, model.layers[0].weight)
    assert merged_tokens(running) == [8] and len(running.events("join")) == 1


def test_fabric_saves_a_loader_that_was_not_iterated(in_fabric, tmp_path):
    _, fabric, *_ = in_fabric
    fabric.save(tmp_path / "state.pt", {"loader": fabric.setup_dataloaders(DataLoader(range(3)))})
    assert list(torch.load(tmp_path / "state.pt", weights_only=False)["loader"]) == [0, 1, 2]


@pytest.mark.parametrize("is_iterated", [False, True])
def test_fabric_saves_a_loader_of_a_function_that_it_launched(in_fabric, tmp_path, is_iterated):
    def train(fabric):
        loader = fabric.setup_dataloaders(DataLoader(range(3)))
        if is_iterated:
            next(iter(loader))
        fabric.save(tmp_path / "state.pt", {"loader": loader})

    in_fabric[1].launch(train)
    assert list(torch.load(tmp_path / "state.pt", weights_only=False)["loader"]) == [0, 1, 2]


def test_fabric_merges_steps_that_call_only_a_part_of_the_model(in_fabric):
    running, fabric, model, optimizer = in_fabric
    for _ in range(4):
        model.layers(torch.ones(2, 3)).sum().backward()
        optimizer.step()
    fabric.strategy.learner.end()
    assert merged_tokens(running) == [4]


def test_fabric_allows_a_gradient_penalty(in_fabric):
    running, fabric, model, optimizer = in_fabric
    for _ in range(4):
        x = torch.ones(2, 3, requires_grad=True)
        (slope,) = torch.autograd.grad(model(x)["loss"], x, create_graph=True)
        fabric.backward(slope.square().mean())
        optimizer.step()
    fabric.strategy.learner.end()
    assert merged_tokens(running) == [8]


def test_fabric_counts_a_closure_that_calls_backward_itself(in_fabric):
    running, fabric, model, optimizer = in_fabric
    for _ in range(4):
        optimizer.step(lambda: model(torch.ones(2, 3))["loss"].backward())
    fabric.strategy.learner.end()
    assert merged_tokens(running) == [8] and warnings_of(running) == []


@pytest.mark.slow
def test_hugging_faces_trainer_merges_steps_that_call_only_a_part_of_the_model(syncer, monkeypatch):
    monkeypatch.setattr(
        "transformers.Trainer.compute_loss",
        lambda _, net, batch, **__: net.layers(batch["x"]).sum(),
    )
    running = syncer(config(fragments=1))
    loops.hugging_face(Net(), Rows(0), 8)
    assert merged_tokens(running) == [4, 8]
    assert any("counts as one token" in text for text in warnings_of(running))


@pytest.mark.slow
@pytest.mark.parametrize("saves", ["epoch", "best"])
def test_early_stopping_after_an_epoch_uploads_before_the_best_is_loaded(syncer, tmp_path, saves):
    from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

    running, rows = syncer(config(fragments=1)), [{"x": torch.ones(3)}] * 15
    arguments = TrainingArguments(
        str(tmp_path),
        per_device_train_batch_size=1,
        learning_rate=1e-3,
        eval_strategy="epoch",
        save_strategy=saves,
        load_best_model_at_end=True,
        metric_for_best_model="loss",
        greater_is_better=True,  # so the first epoch is the best
        label_names=["x"],
        report_to=[],
        use_cpu=True,
    )
    callbacks = [dd_lightning.DecoupledDiLoCoCallback(ADDRESS), EarlyStoppingCallback()]
    Trainer(Net(), arguments, train_dataset=rows, eval_dataset=rows, callbacks=callbacks).train()
    assert merged_tokens(running)[-1] == 30 and warnings_of(running) == []


@pytest.mark.slow
def test_hugging_faces_trainer_evaluates_its_last_step_after_a_late_start(syncer, monkeypatch):
    syncer(config(fragments=1))
    with pytest.raises(Killed):
        loops.plain(Net(), Rows(0), 10, killed_at(8), learner="0")
    as_new_process()
    evaluated, arguments = [], {"eval_strategy": "steps", "eval_steps": 5}
    monkeypatch.setattr(
        "transformers.Trainer.evaluate", lambda own, **_: evaluated.append(own.state.global_step)
    )
    loops.hugging_face(Net(), Rows(0), 10, arguments=arguments, learner="0")
    assert set(evaluated) == {10}
