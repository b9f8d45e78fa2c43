"""Copies, interrupts, shared folders and the warnings at a run's start, in all four loops."""

from __future__ import annotations

import argparse
import contextlib
import copy
import pickle
import signal
import time
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from lightning.fabric import Fabric
from torch import nn
from torch.utils.data import DataLoader, random_split

from dd_lightning.errors import SettingError
from dd_lightning.learner import CannotTakePart, Options, folders
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.fabric import FabricStrategy
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.ending import RunEnding
from dd_lightning.protocol.learner_core import LearnerCore
from tests.memory_syncer import memory_syncers
from tests.support.loops import ADDRESS, Net
from tests.syncer_process import until
from tests.trainers import QUIET, WAIT_S, Regression, loader

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`|You're resuming from"),
    pytest.mark.filterwarnings("ignore:this learner begins with an empty inner optimizer"),
    pytest.mark.filterwarnings("ignore:Checkpoint directory .* exists|.*there is no last checkp"),
]
ROWS = [{"x": x} for x in torch.randn(100, 3, generator=torch.Generator().manual_seed(0))]


@pytest.fixture(autouse=True)
def running(monkeypatch, tmp_path, request):
    monkeypatch.chdir(tmp_path)
    timeouts = {"stay": WAIT_S, "rejoin": WAIT_S}
    algorithm = {"preset": "auto", "min_learners": 1, "quorum": 1}
    algorithm |= getattr(request, "param", {})
    learners = algorithm.pop("learners", 2)
    with memory_syncers(monkeypatch) as start:
        yield start(
            SyncerConfig.load({"learners": learners, "algorithm": algorithm, "timeouts": timeouts})
        )


def warned(running, words):
    return any(words in row["text"] for row in running.events("warning"))


def options(name):
    return {"data": "seed", "syncer": ADDRESS, "learner": name, "tokens": lambda _: 1}


def trainer_of(name="0", **given):
    return pl.Trainer(**QUIET | given, strategy=DecoupledDiLoCoStrategy(**options(name)))


class Probe:
    """Calls a function from inside a loop, and can be pickled itself."""

    def __init__(self, call=None):
        self.call = call

    def __call__(self, *objects):
        return self.call and self.call(*objects)

    def __reduce__(self):
        return Probe, ()


class Module(pl.LightningModule):
    def __init__(self, probe):
        super().__init__()
        self.net, self.probe = Net(), probe

    def training_step(self, batch, _):
        self.probe(self, self.trainer)
        return self.net(**batch)

    validation_step = training_step

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


def plain(name, train, held_out, probe):
    optimizer = torch.optim.AdamW((model := Net()).parameters())
    with Learner(model, optimizer, **options(name)) as learner:
        for batch in (batches := learner.prepare(DataLoader(train, 10))):
            model(**batch)["loss"].backward()
            probe(model, optimizer, batches, learner)
            optimizer.step()
            learner.step()
    probe(learner)


def fabric(name, train, held_out, probe):
    strategy = FabricStrategy(package="lightning.fabric", **options(name))
    own, model = Fabric(accelerator="cpu", devices=1, strategy=strategy), Net()
    model, optimizer = own.setup(model, torch.optim.AdamW(model.parameters()))
    batches, _ = own.setup_dataloaders(DataLoader(train, 10), DataLoader(held_out, 10))
    for batch in batches:
        own.backward(model(**batch)["loss"])
        probe(own.strategy, model.module, batches)
        optimizer.step()
    strategy.learner.end()


def trainer(name, train, held_out, probe):
    own = trainer_of(name, max_epochs=1)
    own.fit(Module(probe), DataLoader(train, 10), DataLoader(held_out, 10))
    probe(own)


def hugging_face(name, train, held_out, probe):
    import transformers

    from dd_lightning.learner.loops.huggingface import DecoupledDiLoCoCallback

    class During(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *_, model, **parts):
            probe(model, ours)

    ours, quiet = DecoupledDiLoCoCallback(**options(name)), {"report_to": [], "use_cpu": True}
    settings = transformers.TrainingArguments(name, num_train_epochs=1, save_strategy="no", **quiet)
    data = {"train_dataset": train, "eval_dataset": held_out}
    own = transformers.Trainer(Net(), settings, **data, callbacks=[ours, During()])
    try:
        own.train()
    except KeyboardInterrupt:
        own.train()


LOOPS = [plain, fabric, trainer, hugging_face]


@pytest.mark.parametrize("loop", LOOPS)
def test_the_scripts_objects_can_be_pickled_and_copied_at_every_step(running, loop):
    def copy_all(*objects):
        copies.extend([pickle.loads(pickle.dumps(objects)), copy.deepcopy(objects)])

    copies = []
    loop("0", ROWS[:16], ROWS[-4:], Probe(copy_all))
    assert len(copies) >= 4 and len(running.events("join")) == 1
    assert running.events("merge")[-1]["tokens_merged"] == 2


def test_a_workers_copy_knows_the_learners_slot_and_cannot_train():
    with Learner(model := Net(), torch.optim.SGD(model.parameters()), **options("1")) as learner:
        other = pickle.loads(pickle.dumps(learner))
        assert (other.slot, other.steps, other.done) == (learner.slot, 0, False)
        with pytest.raises(RuntimeError, match="a copy of a learner"):
            other.step()


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("mistake", ["", "ends alone", "give the split a seed"])
@pytest.mark.parametrize("running", [{"clock": "own"}], indirect=True, ids=["own clock"])
def test_unequal_lengths_and_unequal_splits_are_warned_of_or_refused(running, loop, mistake):
    """The learners come in turn, so on the run's clock the second would have nothing to train."""
    for index in (0, 1):
        seed = torch.Generator().manual_seed(index if "seed" in mistake else 0)
        train, held_out = random_split(ROWS, [80, 20], seed)
        if "alone" in mistake and not index:
            train = train.__getitems__(range(30))
        is_refused = index and "seed" in mistake
        with pytest.raises(SettingError, match="seed") if is_refused else contextlib.nullcontext():
            loop(str(index), train, held_out, Probe())
    for words in ("ends alone", "give the split a seed"):
        assert warned(running, words) == (words == mistake)


@pytest.mark.parametrize("loop", [trainer, hugging_face])
def test_a_trainer_whose_epochs_give_another_length_is_refused(loop):
    loop("0", ROWS[:30], ROWS[-4:], Probe())
    with pytest.raises(SettingError, match="give each `max_steps="):
        loop("1", ROWS[:80], ROWS[-4:], Probe())


@pytest.mark.parametrize(
    ("seed", "scale", "is_warned"), [(0, 1, False), (1, 1, False), (0, -1, True), (1, 5, True)]
)
def test_a_pretrained_part_that_is_replaced_is_named(running, seed, scale, is_warned):
    learners = []
    for index in (0, 1):
        torch.manual_seed(seed * index)
        model = nn.Sequential(nn.Linear(8, 8), nn.LayerNorm(8), nn.Linear(8, 8))
        model[2].weight.data *= scale**index
        learners.append(Learner(model, torch.optim.SGD(model.parameters()), **options(index)))
        learners[-1].start()
    learners[0].leave()
    learners[1].end()
    assert warned(running, "values of 2.weight were replaced") == is_warned


def test_a_fit_goes_on_after_ctrl_c():
    def count(module, _):
        if module.trainer.strategy.is_idle:
            return
        steps.append(module.global_step)
        if len(steps) in (8, 10):
            raise KeyboardInterrupt

    steps, fitter, handler = [], trainer_of(max_steps=12), signal.getsignal(signal.SIGINT)
    module = Module(Probe(count))
    for _ in range(2):
        with pytest.raises(SystemExit):
            fitter.fit(module, DataLoader(ROWS))
        signal.signal(signal.SIGINT, handler)
    assert steps == [*range(8), 7, 8]


def interrupt(fitter, module):
    handler = signal.getsignal(signal.SIGINT)
    with pytest.raises(SystemExit):
        fitter.fit(module, DataLoader(ROWS, 25))
    signal.signal(signal.SIGINT, handler)


def stops_once(at):
    def stop(module, _):
        if module.global_step == at and not stops:
            stops.append(at)
            raise KeyboardInterrupt

    stops = []
    return Probe(stop)


@pytest.mark.parametrize("is_same_module", [False, True])
def test_other_weights_are_refused_after_ctrl_c(is_same_module):
    fitter, module = trainer_of(max_steps=12), Module(stops_once(5))
    first = copy.deepcopy(module.state_dict())
    interrupt(fitter, module)
    if not is_same_module:
        fitter, module = trainer_of(max_steps=12), Module(Probe())
    module.load_state_dict(first)
    with pytest.raises(CannotTakePart, match="a run of its own"):
        fitter.fit(module, DataLoader(ROWS, 25))


@pytest.mark.parametrize("is_same_module", [False, True])
def test_a_new_fabric_for_the_next_fold_is_refused(is_same_module):
    def train(net):
        strategy = FabricStrategy(package="lightning.fabric", **options("0"))
        own = Fabric(accelerator="cpu", devices=1, strategy=strategy)
        model, optimizer = own.setup(net, torch.optim.AdamW(net.parameters()))
        learners.append(strategy.learner)
        for batch in own.setup_dataloaders(DataLoader(ROWS, 5)):
            own.backward(model(**batch)["loss"])
            optimizer.step()

    learners, net = [], Net()
    other = copy.deepcopy(net)
    train(net)
    if is_same_module:
        net.load_state_dict(other.state_dict())
    with pytest.raises(CannotTakePart, match="a run of its own"):
        train(net if is_same_module else other)
    learners[-1].leave()


def two_phases(change):
    """Train under one Fabric, change the weights, and train on with a new optimizer."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(3, 40), nn.LayerNorm(40), nn.Linear(40, 3))
    strategy = FabricStrategy(package="lightning.fabric", **options("0"))
    own = Fabric(accelerator="cpu", devices=1, strategy=strategy)
    model, states = own.setup_module(net), []
    with contextlib.ExitStack() as stack:
        for phase in range(2):
            optimizer = own.setup_optimizers(torch.optim.AdamW(net.parameters(), 1e-3))
            stack.callback(strategy.learner.leave)
            if phase:
                change(net, states)
            for row in ROWS[:60]:
                states.append(copy.deepcopy(net.state_dict()))
                optimizer.zero_grad()
                own.backward((model(row["x"]) - 9).square().mean())
                optimizer.step()
    return len(states)


@pytest.mark.parametrize(
    "change",
    [
        lambda net, states: net.load_state_dict(states[0]),
        lambda net, _: [layer.reset_parameters() for layer in net],
    ],
    ids=["loaded", "drawn"],
)
def test_the_next_trial_under_one_fabric_is_refused(change):
    with pytest.raises(CannotTakePart, match="a run of its own"):
        two_phases(change)


@pytest.mark.parametrize(
    "change",
    [
        lambda net, states: net.load_state_dict(states[10]),
        lambda net, _: net[2].reset_parameters(),
        lambda net, _: [weight.data.view(-1)[5:].zero_() for weight in net.parameters()],
    ],
    ids=["best checkpoint", "new head", "pruned"],
)
def test_a_second_phase_may_begin_with_changed_weights(change):
    assert two_phases(change) == 120


@pytest.mark.parametrize("running", [{"learners": 1}], indirect=True)
def test_a_lone_learners_new_trainer_makes_all_its_steps_after_ctrl_c():
    def count(module, _):
        steps.append((module.global_step, module.trainer.strategy.is_idle))

    interrupt(trainer_of(max_steps=20), module := Module(stops_once(10)))
    steps, module.probe = [], Probe(count)
    trainer_of(max_steps=6).fit(module, DataLoader(ROWS, 25))
    assert steps == [(step, False) for step in range(6)]


class Annealed(Module):
    def __init__(self, probe):
        super().__init__(probe)
        self.temperature, self.batches, self.drop = 1.0, 0, nn.Dropout(0.0)
        self.register_buffer("beta", torch.zeros(()))

    def on_train_epoch_end(self):
        self.temperature *= 0.9
        self.drop.p += 0.05
        self.beta += 1
        self.net.apply(lambda layer: isinstance(layer, nn.Linear) and layer.bias.data.add_(1))

    def on_train_batch_end(self, *_):
        self.batches += 1


def test_a_second_fit_does_not_repeat_what_the_hooks_have_done_to_the_module():
    def values_after(fitter):
        interrupt(fitter, module := Annealed(stops_once(12)))
        module.temperature *= 2
        fitter.fit(module, DataLoader(ROWS, 25))
        return module.temperature, module.drop.p, module.beta.item(), module.batches

    plain = values_after(pl.Trainer(**QUIET | {"max_epochs": 5}))
    assert values_after(trainer_of(max_epochs=5)) == pytest.approx(plain)


def test_a_second_fit_returns_to_the_first_phase_and_keeps_what_the_user_has_changed():
    def act(module, _):
        if module.global_step >= 2 and not module.is_late:
            module.is_late, module.rate = True, module.rate / 2
            module.trainer.strategy.setup_optimizers(module.trainer)
        if module.global_step == 5 and module.note == "first":
            raise KeyboardInterrupt

    fitter, module = trainer_of(max_steps=12), Module(Probe(act))
    module.is_late, module.rate, module.note = False, 1.0, "first"
    interrupt(fitter, module)
    module.note, phases = "second", []
    configure = module.configure_optimizers
    module.configure_optimizers = lambda: phases.append(module.is_late) or configure()
    fitter.fit(module, DataLoader(ROWS, 25))
    assert (phases, module.rate, module.note) == ([False, True], 0.5, "second")


def test_hugging_faces_trainer_goes_on_after_ctrl_c():
    def note(_, callback):
        rates.append(callback.learner.optimizers[0].param_groups[0]["lr"])
        steps.append(callback.learner.steps)
        if len(steps) == 6:
            raise KeyboardInterrupt

    steps, rates = [], []
    hugging_face("0", ROWS[:80], ROWS[-4:], Probe(note))
    assert steps == [*range(6), *range(5, 10)] and rates[-1] == pytest.approx(rates[0] / 10)


def test_a_cell_that_is_run_again_replaces_the_learner_that_it_left_in_the_run(running):
    optimizer = torch.optim.SGD((model := Net()).parameters())
    first = Learner(model, optimizer, max_steps=9, **options("0"))
    while first.steps < 3:
        optimizer.step()
        first.step()
    until(lambda: running.core.run.progress == 3)  # the syncer places a learner by its reports
    second = Learner(model, optimizer, max_steps=9, **options("0"))
    assert (second.steps, second.own_steps) == (3, 3)
    second.leave()
    with pytest.raises(RuntimeError, match="a newer Learner"):
        first.step()


def test_a_new_learner_that_makes_no_step_is_not_held_by_an_open_round(running, monkeypatch):
    optimizer = torch.optim.SGD((model := Net()).parameters())
    first = Learner(model, optimizer, max_steps=400, **options("0"))
    with monkeypatch.context() as patch:  # as if the pull came after its last step
        patch.setattr(LearnerCore, "_can_answer", lambda *_: False)
        while not (first.done or running.events("round_open")):
            optimizer.step()
            first.step()
            time.sleep(0.02)
    asked, *_ = running.core.run.book.open.values()
    with Learner(model, optimizer, max_steps=400, **options("0")) as second:
        assert not second.done and "0" in asked.unanswered
        began_s = running.now()
    assert running.now() - began_s < 5
    assert asked.number in [row["round"] for row in running.events("round_cancelled")]


def test_the_last_download_outlives_a_fit_and_lets_the_next_one_join(running, monkeypatch, caplog):
    monkeypatch.setattr(RunEnding, "_can_get_final_weights", lambda *_: False)  # as if it were thin
    caplog.set_level("INFO", "dd_lightning")
    module, other = Regression(lr=1e-3), Regression(seed=1)
    for _ in range(2):
        (fitter := trainer_of(max_steps=16)).fit(module, loader())
    fitter.strategy.load_global(other)
    assert "load_global waits" in caplog.text
    torch.testing.assert_close(dict(other.state_dict()), running.parameters(), atol=5e-3, rtol=0)


def test_load_global_works_after_a_fit_that_had_no_steps_left(running):
    module, other, fitter = Module(Probe()), Module(Probe()), trainer_of(max_steps=4)
    for steps in (4, 4, 8):
        fitter.fit_loop.epoch_loop.max_steps = steps
        fitter.fit(module, DataLoader(ROWS))
        fitter.strategy.load_global(other)
        weights = dict(other.named_parameters())
        torch.testing.assert_close(weights, running.parameters(), atol=1e-3, rtol=0)
        assert pickle.loads(pickle.dumps(fitter)).global_step == steps


def test_a_syncer_that_stays_long_says_so_in_days(monkeypatch):
    with memory_syncers(monkeypatch) as start:
        staying = start(SyncerConfig.load({"learners": 1, "timeouts": {"stay": 365 * 86400}}))
        plain("0", ROWS[:16], [], Probe())
        assert "waits up to 365 days" in str(staying.events("note"))


def test_each_copy_prepares_the_data_that_its_config_object_names(monkeypatch):
    class Files(pl.LightningDataModule):
        def prepare_data(self):
            Path(self.config.file).touch()

        def train_dataloader(self):
            return loader(rows=8)

    monkeypatch.setenv("DD_RUN", "config.yaml")
    monkeypatch.setattr("dd_lightning.lab.RUN_CONFIG", "NOT_SET")  # no callbacks of a run
    for name in "01":
        (data := Files()).config = argparse.Namespace(file=f"text-{name}")
        trainer_of(name, max_epochs=1).fit(Regression(), data)
    assert len(list(Path().glob("text-?"))) == 2


def test_a_learner_finds_its_checkpoint_in_a_shared_folder_whose_owner_has_none(tmp_path):
    def fitter(name, epochs):
        saver = pl.callbacks.ModelCheckpoint("checkpoints", save_last=True)
        return trainer_of(name, max_epochs=epochs, callbacks=[saver], enable_checkpointing=True)

    folders.Places.of(Options.of(**options("0"))).folder("checkpoints")
    for epochs in (1, 2):
        (last := fitter("1", epochs)).fit(Regression(), loader(rows=8), ckpt_path="last")
    assert last.ckpt_path == str(tmp_path / "checkpoints/learner-1/last.ckpt")
    assert not list(tmp_path.glob("checkpoints/*.ckpt"))
