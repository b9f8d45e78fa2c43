"""The rules of docs/rules.md, through real loops and a syncer in memory."""

import itertools
import logging

import lightning.pytorch as pl
import pytest
import torch
from torch.utils.data import DataLoader

from dd_lightning.errors import SettingError
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.support.loops import ADDRESS, Net, Rows
from tests.trainers import QUIET, WAIT_S, Regression, loader

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
    pytest.mark.filterwarnings("ignore:this learner begins with an empty inner optimizer"),
]
STEPS = 48


@pytest.fixture(autouse=True)
def running(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    timeouts = {"stay": WAIT_S, "rejoin": WAIT_S}
    algorithm = {"preset": "auto", "min_learners": 1, "quorum": 1}
    config = SyncerConfig.load({"learners": 2, "algorithm": algorithm, "timeouts": timeouts})
    with memory_syncers(monkeypatch) as start:
        yield start(config)


def warnings_with(running, words):
    return {row["text"] for row in running.events("warning") if words in row["text"]}


def fit(name, module, *callbacks, **options):
    strategy = DecoupledDiLoCoStrategy(ADDRESS, name, **options)
    trainer = pl.Trainer(**QUIET, strategy=strategy, max_steps=STEPS, callbacks=[*callbacks])
    trainer.fit(module, loader(shuffle=True))


def fit_late(module, **options):
    """Join in the third epoch, where the first learner has stopped."""

    def stop(trainer, *_):
        trainer.should_stop = trainer.global_step >= 40

    fit("0", Regression(lr=0.01), pl.callbacks.LambdaCallback(on_train_batch_end=stop), data="seed")
    fit("1", module, data="seed", **options)


class Observer(Regression):
    def on_train_start(self):
        self.reference = self.net(torch.ones(3)).item()
        self.epochs = []

    def on_train_batch_start(self, *_):
        self.epochs.append(self.current_epoch)


@pytest.mark.parametrize(
    ("weights", "epoch"), [("auto", "auto"), ("global", "zero"), ("script", "run")]
)
def test_options_choose_how_a_late_learner_begins(running, weights, epoch):
    module = Observer(lr=0.01)
    built = module.net(torch.ones(3)).item()
    fit_late(module, start_weights=weights, start_epoch=epoch)
    assert (module.reference == built) == (weights != "global")
    assert set(module.epochs) == ({2} if epoch == "run" else {0, 1, 2})
    assert not warnings_with(running, "learner 1:")


def test_an_ordinary_late_learner_says_how_it_begins_and_warns_of_nothing(running, caplog):
    caplog.set_level(logging.INFO, "dd_lightning")
    fit_late(Regression(lr=0.01))
    data, files, counters, weights = (
        record.message
        for record in caplog.records
        if record.name.endswith("announcement") and record.message.startswith("learner 1 ")
    )
    assert "the syncer deals" in data and "own_path" in files
    assert "step 40" in counters and "epoch 2" in counters and "global" in weights
    assert not warnings_with(running, "learner 1:")


@pytest.mark.slow
@pytest.mark.parametrize("weights", ["auto", "global"])
def test_a_teacher_in_hugging_faces_trainer(running, weights):
    import transformers

    from dd_lightning.learner.loops.huggingface import DecoupledDiLoCoCallback

    class Teacher(transformers.TrainerCallback):
        def on_train_begin(self, *_, model, **parts):
            references.append(model(torch.ones(1, 3))["loss"].item())

        def on_step_end(self, arguments, state, control, **parts):
            control.should_training_stop |= state.global_step >= 40

    references = []
    quiet = {"report_to": [], "save_strategy": "no", "disable_tqdm": True, "use_cpu": True}
    for name in "01":
        arguments = transformers.TrainingArguments("out", max_steps=STEPS, **quiet)
        callbacks = [
            DecoupledDiLoCoCallback(ADDRESS, name, data="none", start_weights=weights),
            Teacher(),
        ]
        transformers.Trainer(Net(), arguments, train_dataset=Rows(0), callbacks=callbacks).train()
    assert (references[0] == references[1]) == (weights == "auto")


def train(name, batches=None, state=None, **options):
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    learner = Learner(model, optimizer, syncer=ADDRESS, learner=name, **options)
    if state:
        learner.load_state_dict(state)
    with learner:
        learner.start()
        for _ in itertools.islice(range(4) if batches is None else learner.prepare(batches), 4):
            model(torch.randn(4, 3))["loss"].backward()
            optimizer.step()
            learner.step(4)
        return learner.state_dict()


@pytest.mark.parametrize("skips", [False, True])
def test_a_restart_that_repeats_its_data_is_a_warning_of_the_run(running, skips):
    skipped = []
    batches = [0] * 8
    state = train("0", batches)
    train("0", batches, state=state, skip_to=skipped.append if skips else None)
    assert skipped == [4] * skips
    assert len(warnings_with(running, "begins again")) == (not skips)


def test_a_cosine_over_no_number_of_epochs_is_warned_of(running):
    class Cosine(Regression):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            length = self.trainer.max_epochs
            return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, length)]

    fit("0", Cosine(lr=0.01))
    assert warnings_with(running, "negative length")


@pytest.mark.parametrize("name", ["own_order", "start_weights", "start_epoch", "prepare_data"])
def test_a_wrong_choice_is_refused(name):
    with pytest.raises(SettingError, match=f"{name} is 'yes'; allowed: 'auto'"):
        DecoupledDiLoCoStrategy(**{name: "yes"})


@pytest.mark.parametrize("monitor", ["score", "global/score"])
def test_the_last_checkpoint_has_the_weights_that_earned_its_score(monitor):
    class Scored(Regression):
        def validation_step(self, *_):
            self.log("score", self.net(torch.ones(3)).sum())

    module = Scored(lr=0.01)
    saver = pl.callbacks.ModelCheckpoint("best", monitor=monitor, save_top_k=-1)
    strategy = DecoupledDiLoCoStrategy(ADDRESS, "0", validate_global=True)
    options = QUIET | {"enable_checkpointing": True, "limit_val_batches": 1}
    trainer = pl.Trainer(**options, strategy=strategy, max_steps=STEPS, callbacks=[saver])
    trainer.fit(module, loader(shuffle=True), loader())
    path, score = saver.best_k_models.popitem()
    module.load_state_dict(torch.load(path)["state_dict"])
    assert f"step={STEPS}" in path
    assert module.net(torch.ones(3)).item() == pytest.approx(score.item())


def test_a_global_monitor_respects_the_scripts_save_hook_and_periodic_files():
    live = {}

    class Saving(Regression):
        def validation_step(self, *_):
            self.log("score", next(self.parameters()).sum())

        def on_save_checkpoint(self, checkpoint):
            state = checkpoint["state_dict"]
            first, second, *_ = state
            state[first] = live[self.global_step] = state[first].double()
            state[second] = torch.full_like(state[second], 7)

    saver = pl.callbacks.ModelCheckpoint(
        "all", monitor="global/score", save_top_k=-1, every_n_train_steps=7
    )
    best = pl.callbacks.ModelCheckpoint(
        "best", monitor="global/score", mode="max", every_n_train_steps=7
    )
    strategy = DecoupledDiLoCoStrategy(ADDRESS, "0", validate_global=True)
    options = QUIET | {"enable_checkpointing": True, "limit_val_batches": 1}
    options |= {"val_check_interval": 5, "check_val_every_n_epoch": None}
    trainer = pl.Trainer(**options, strategy=strategy, max_steps=8, callbacks=[saver, best])
    trainer.fit(Saving(lr=0.01), loader(shuffle=True), loader())
    first, second, *_ = torch.load(best.best_model_path)["state_dict"].values()
    assert first.dtype == torch.float64 and (second == 7).all()
    assert first.sum().item() == pytest.approx(best.best_model_score.item(), abs=1e-6)
    periodic, *_ = torch.load(saver.best_model_path)["state_dict"].values()
    assert periodic.equal(live[7]) and not periodic.equal(first)


def test_a_stream_that_a_scripts_on_joined_divides_is_not_divided_again():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(rows[self.slot :: 2])

    class Divides(pl.Callback):
        def on_joined(self, trainer):
            Stream.slot = trainer.strategy.given_slot

        def on_train_batch_start(self, trainer, module, batch, index):
            seen.append(batch[0].tolist())

    rows = list(loader())
    seen = []
    strategy = DecoupledDiLoCoStrategy(ADDRESS, "0", data="shard")
    trainer = pl.Trainer(**QUIET, strategy=strategy, max_steps=4, callbacks=[Divides()])
    trainer.fit(Regression(lr=0.01), DataLoader(Stream(), batch_size=None))
    assert seen == [inputs.tolist() for inputs, _ in rows[:8:2]]
