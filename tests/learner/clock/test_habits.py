"""A script sees the run as one training, whatever happens to its learner."""

from __future__ import annotations

import copy
import functools
from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import EMAWeightAveraging, ModelCheckpoint

from dd_lightning.errors import SettingError
from dd_lightning.learner.data.sharding import DataSlot
from tests.support import habits
from tests.support.habits import BATCHES, EPOCHS, HABITS, STEPS, WarmUpByHand
from tests.support.loops import Net
from tests.support.virtual_scripts import Events, VirtualRun

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended"),
    pytest.mark.filterwarnings("ignore:You have overridden `optimizer_step`|.*the `GradientAcc"),
    pytest.mark.filterwarnings("ignore:When using `Trainer\\(accumulate_grad_batches"),
]
LAG = 20  # steps by which a Trainer may be off its learner's position, as docs/clock.md says
EVENTS = {
    "slow": Events(slowness=3.0),
    "fast": Events(slowness=0.6),
    "late": Events(late_by=40),
    "restarted": Events(restart_at=40),
    "rolled back": Events(slowness=1.5, rollback=(55, 15)),
}
QUICK = {
    ("BackboneFinetuning", "rolled back"),
    ("StochasticWeightAveraging", "late"),
    ("GAN by epochs", "slow"),
    ("GAN with a critic", "slow"),
    ("rate by global_step", "restarted"),
    ("one cycle", "fast"),
    ("anneals in buffers", "rolled back"),
}


@pytest.fixture
def play(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda script, events: VirtualRun(script, events, tmp_path, monkeypatch)


@functools.cache
def plain_run(script):
    return script().run()


def last_training(run, learner):
    return [machine.training for machine in run.machines if machine.index == learner][-1]


def check(run, plain):
    assert run.tape[-1]["status"] == "finished"
    assert not [text for text in run.warnings if "learner 0:" in text or "learner 1:" in text]
    for learner in (0, 1):
        assert len(run.rates(learner)) >= 10
        for step, position, noted in run.rates(learner):
            assert noted == plain.rates[step][2], (learner, step)
            assert abs(position - step) <= LAG
        trainer = last_training(run, learner).trainer
        assert trainer.global_step == plain.trainer.global_step
        assert trainer.current_epoch == plain.trainer.current_epoch


@pytest.mark.parametrize(
    ("habit", "event"),
    [
        pytest.param(habit, event, marks=() if (habit, event) in QUICK else pytest.mark.slow)
        for habit in HABITS
        for event in EVENTS
    ],
)
def test_each_step_has_plain_lightnings_rates_phases_and_frozen_layers(play, habit, event):
    run, plain = play(HABITS[habit], EVENTS[event]), plain_run(HABITS[habit])
    check(run, plain)
    assert last_training(run, 1).events == plain.events
    if event == "rolled back":
        assert len(run.rates(0)) >= len(plain.rates) + 30


@pytest.mark.slow
@pytest.mark.parametrize("rollback", [None, (60, 15)], ids=["resumed", "and rolled back"])
@pytest.mark.parametrize(
    "habit",
    [
        *("one cycle", "BackboneFinetuning", "GAN by epochs", "fades a loss in", "accumulates"),
        "anneals in buffers",
    ],
)
def test_a_learner_goes_on_from_a_checkpoint_that_the_run_has_left_behind(play, habit, rollback):
    script = functools.partial(HABITS[habit], resumes=True)
    run = play(script, Events(slowness=1.5, restart_at=21, rollback=rollback))
    check(run, plain_run(HABITS[habit]))


@pytest.mark.parametrize(
    "events",
    [
        Events(late_by=40),
        Events(slowness=4.0),
        pytest.param(Events(slowness=2.5), marks=pytest.mark.slow),
        pytest.param(Events(slowness=1.5, rollback=(55, 15)), marks=pytest.mark.slow),
        pytest.param(Events(slowness=3.0, restart_at=3), marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_a_warm_up_by_hand_reaches_its_rate_whatever_is_skipped(play, events):
    run = play(functools.partial(WarmUpByHand, resumes=True), events)
    plain = plain_run(WarmUpByHand)
    for learner in (0, 1):
        later = [(step, noted) for step, _, noted in run.rates(learner) if step >= 30]
        assert len(later) >= 5
        assert later == [(step, plain.rates[step][2]) for step, _ in later]
        assert last_training(run, learner).trainer.global_step == plain.trainer.global_step


@pytest.mark.parametrize("slowness", [2.0, 3.0])
def test_a_slow_learner_misses_no_interval_and_no_multiple_of_ten(play, slowness):
    run, plain = play(habits.Intervals, Events(slowness)), plain_run(habits.Intervals)
    assert len(run.rates(1)) < 0.6 * STEPS
    assert last_training(run, 1).events == plain.events


@pytest.mark.slow
@pytest.mark.parametrize("slowness", [8.0, 20.0])
def test_a_very_slow_learner_still_has_the_plain_rates_and_ends_with_the_run(play, slowness):
    script = HABITS["halves each epoch"]
    run, plain = play(script, Events(slowness)), plain_run(script)
    assert all(noted == plain.rates[step][2] for step, _, noted in run.rates(1))
    assert last_training(run, 1).trainer.global_step == STEPS
    assert run.time.now < (STEPS + 3 * slowness) * 0.1 + 2


def test_a_late_learner_has_the_first_ones_reference_and_averages_of_trained_weights(play):
    run = play(habits.Copies, Events(late_by=40))
    late, built = last_training(run, 1), habits.Copies()
    assert late.reference[0].weight.equal(built.head.weight)
    trained = (late.head.weight - built.head.weight).norm()
    for average in (late.average[0].weight, late.shadow["head.weight"]):
        assert (average - built.head.weight).norm() > trained / 3


@pytest.mark.parametrize("kind", ["Lightning's", torch.float32, torch.float64], ids=str)
def test_a_late_learners_average_with_batch_norm_is_of_trained_weights(play, kind):
    class Averages(habits.Habit):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.backbone.append(torch.nn.BatchNorm1d(8))

        def make_callbacks(self, folder):
            return [EMAWeightAveraging(decay=0.999)] if kind == "Lightning's" else []

        def on_train_start(self):
            self.average = [] if self.extras else [copy.deepcopy(self.backbone).to(kind)]

        def on_train_batch_end(self, *arguments):
            for average in self.average:
                for name, own in average.state_dict().items():
                    own.copy_(0.999 * own + 0.001 * self.backbone.state_dict()[name])
            super().on_train_batch_end(*arguments)

        def on_train_epoch_end(self):
            self.trained = self.backbone[0].weight.detach().clone()

    late, built = last_training(play(Averages, Events(late_by=40)), 1), Averages()
    (average,) = late.average or [late.backbone]  # the callback leaves its average in the module
    first = built.backbone[0].weight
    assert (average[0].weight - first).norm() > (late.trained - first).norm() / 3


@pytest.mark.parametrize("update", ["entries", "whole", "snapshot"])
def test_a_late_learners_dict_of_new_tensors_is_an_average_or_stays_a_snapshot(play, update):
    class Shadows(habits.Habit):
        def on_fit_start(self):
            self.shadow = {name: own.detach().clone() for name, own in self.named_parameters()}

        def on_train_batch_end(self, *arguments):
            weights = {name: own.detach().clone() for name, own in self.named_parameters()}
            moved = {name: own.lerp(weights[name], 0.001) for name, own in self.shadow.items()}
            if update == "entries":
                self.shadow.update(moved)
            elif update == "whole":
                self.shadow = moved
            elif self.made == 20:
                self.shadow, self.taken = weights, weights["head.weight"].clone()
            super().on_train_batch_end(*arguments)

    late, first = last_training(play(Shadows, Events(late_by=36)), 1), Shadows().head.weight
    assert (late.shadow["head.weight"] - first).norm() > (late.head.weight - first).norm() / 3
    assert update != "snapshot" or late.shadow["head.weight"].equal(late.taken)


def test_a_fixed_reference_keeps_statistics_of_its_own(play):
    class Calibrates(habits.Habit):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.backbone.append(torch.nn.BatchNorm1d(8))
            self.reference = [copy.deepcopy(self.backbone)]
            self.reference[0][-1].running_mean.fill_(7)

    run = play(Calibrates, Events(late_by=40))
    built = Calibrates().reference[0].state_dict()
    for learner in (0, 1):
        torch.testing.assert_close(last_training(run, learner).reference[0].state_dict(), built)


@pytest.mark.parametrize("event", ["resumed", "rolled back", "after the end"])
def test_missed_epochs_do_not_change_the_runs_weights_a_second_time(play, event):
    class Shifts(habits.Habit):
        """Its first step in a place shows whether the hooks on the way have moved the weights."""

        def on_train_epoch_start(self):
            if 0 < self.current_epoch < 3 and self.machine.run.time.now > 4:
                self.head.bias.data.add_(100)  # the run is beyond these epochs

        def training_step(self, batch, index):
            self.phase = self.head.bias.item()
            return self.loss(batch)

    events = {
        "resumed": Events(restart_at=5, away=45),
        "rolled back": Events(rollback=(70, 50)),
        "after the end": Events(late_by=STEPS + 20),
    }
    run = play(functools.partial(Shifts, resumes=event == "resumed"), events[event])
    assert all(abs(noted.phase) < 1 for index in (0, 1) for _, _, noted in run.rates(index))
    assert all(abs(last_training(run, index).head.bias.item()) < 1 for index in (0, 1))


def test_a_late_learner_takes_no_missed_epochs_for_a_plateau(play):
    class Anneals(habits.Habit):
        """Its score stays the same only if its weights do. It has one real plateau."""

        score = None

        def on_validation_epoch_end(self):
            score = self.trainer.callback_metrics["val_loss"].item()
            if score == self.score or self.current_epoch == 1:
                self.trainer.optimizers[0].param_groups[0]["lr"] /= 4
            self.score = score

    run, plain = play(Anneals, Events(late_by=50)), Anneals().run()
    assert run.rates(1) and all(noted == plain.rates[step][2] for step, _, noted in run.rates(1))


def test_a_buffer_that_a_hook_initializes_and_steps_then_change_is_averaged(play):
    class Codebook(habits.Habit):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.register_buffer("codes", torch.zeros(4))

        def on_train_epoch_end(self):
            if self.current_epoch == 0:
                self.codes.fill_(1)

        def training_step(self, batch, index):
            if self.current_epoch > 1:
                self.codes += 1 + self.machine.index
            return self.loss(batch)

    run = play(Codebook, Events())
    assert last_training(run, 0).codes.equal(last_training(run, 1).codes)
    assert [row["fate"] for row in run.rows("fate") if "codes" in row["tensors"]][-1] == "averaged"


def test_hooks_of_a_validation_get_a_whole_one_in_each_missed_epoch(play):
    class Scores(habits.Habit):
        def on_validation_batch_end(self, outputs, batch, index):
            self.events.append((self.current_epoch, index))

        def on_validation_epoch_end(self):
            self.events.append("scored")

    run = play(Scores, Events(late_by=40))
    assert last_training(run, 1).events == plain_run(Scores).events
    assert (0, 1) in last_training(run, 1).events


def test_one_validation_gives_the_true_scores_of_all_missed_epochs(play):
    class Scores(habits.Habit):
        def on_validation_batch_end(self, outputs, batch, index):
            self.events.append(self.current_epoch)

        def on_train_epoch_end(self):
            score = self.trainer.callback_metrics["val_loss"]
            if self.current_epoch < EPOCHS - 1:  # the last merge follows the last validation
                assert score == pytest.approx(self.loss(torch.ones(4, 3)).item())

    run = play(Scores, Events(late_by=40))
    assert last_training(run, 1).events == [0, 0, 3, 3, 4, 4, 5, 5]


INTERVALS = {
    "each epoch": {},
    "fourth epoch": {"check_val_every_n_epoch": 4},
    "5 batches": {"val_check_interval": 5},
    "25 batches": {"val_check_interval": 25, "check_val_every_n_epoch": None},
}


@pytest.mark.parametrize("interval", INTERVALS)
@pytest.mark.parametrize(
    "events",
    [
        pytest.param(Events(late_by=STEPS + 20), id="after the end"),
        *(
            pytest.param(Events(times), id=str(times), marks=pytest.mark.slow)
            for times in (3, 7, 20)
        ),
    ],
)
def test_every_learner_makes_the_last_validation_and_has_a_best_checkpoint(play, interval, events):
    class Best(habits.Habit):
        options = habits.Habit.options | INTERVALS[interval]

        def make_callbacks(self, folder):
            return [ModelCheckpoint(folder, monitor="val_loss")]

        def on_validation_end(self):
            self.events.append(self.global_step)

        def on_fit_end(self):
            assert Path(self.extras[0].best_model_path).is_file()

    last, plain = last_training(play(Best, events), 1), Best().run()
    assert last.events[-1] == plain.events[-1]
    assert (last.global_step, last.current_epoch) == (STEPS, EPOCHS)


@pytest.mark.parametrize("event", ["late", "restarted"])
def test_a_newcomer_begins_at_the_rate_that_plateaus_have_left(play, event):
    def halving(optimizer, _):
        return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)

    class Flat(habits.scheduled(halving, "epoch", monitor="val_loss")):
        def validation_step(self, *_):
            self.log("val_loss", 1.0)

    run, plain = play(Flat, EVENTS[event]), Flat().run()
    step, _, noted = last_training(run, 1).rates[0]
    assert noted.rates == pytest.approx(plain.rates[step][2].rates) and noted.rates[0] < habits.RATE


@pytest.mark.parametrize("start_epoch", ["auto", "run"])
def test_a_late_learners_lazy_layer_gets_the_trained_weights(play, start_epoch):
    class Lazy(habits.Habit):
        def run(self):
            self.machine.options["start_epoch"] = start_epoch
            self.head = torch.nn.LazyLinear(1)
            self.heads = []
            return super().run()

        def on_train_batch_end(self, *arguments):
            if "step" in self.events:
                self.heads.append(self.head.weight.detach().clone())
            super().on_train_batch_end(*arguments)

    run = play(Lazy, Events(late_by=40))
    first, late = (last_training(run, learner).heads for learner in (0, 1))
    assert (late[0] - first[40]).norm() < (first[0] - first[40]).norm()


def test_start_epoch_run_goes_straight_to_the_runs_epoch(play):
    class Straight(HABITS["cosine by epoch"]):
        def run(self):
            self.machine.options["start_epoch"] = "run"
            return super().run()

        def on_train_epoch_start(self):
            self.events.append(self.current_epoch)

    run = play(Straight, Events(late_by=40))
    check(run, plain_run(HABITS["cosine by epoch"]))
    assert last_training(run, 1).events == [3, 4, 5]


@pytest.mark.slow
@pytest.mark.parametrize("event", ["slow", "late", "rolled back"])
def test_pruning_follows_a_slow_learner_and_is_otherwise_refused(play, event):
    if event == "slow":
        check(play(habits.Pruning, EVENTS[event]), plain_run(habits.Pruning))
        return
    with pytest.raises(SettingError, match="ModelPruning cannot follow the run"):
        play(habits.Pruning, EVENTS[event])


def test_epochs_of_different_lengths_are_refused(play):
    class OwnData(habits.Habit):
        def run(self):
            self.machine.options["data"] = "none"
            return super().run()

        def train_dataloader(self):
            return torch.utils.data.DataLoader(torch.randn(BATCHES + 3 * self.machine.index, 3), 1)

    with pytest.raises(SettingError, match="give each `max_steps=90`"):
        play(OwnData, Events())


class Level(Net):
    """Has the gradients of `Net`, but always a loss of 1, so every mean of its losses is known."""

    def forward(self, x):
        loss = super().forward(x)["loss"]
        return {"loss": loss - loss.detach() + 1}


class HuggingFace:
    """One process of a script with Hugging Face's Trainer, which notes what its steps see."""

    def __init__(self, machine=None):
        self.machine, self.rates, self.events, self.logged = machine, [], [], []
        self.stages = []

    @property
    def made(self):
        return len(self.rates)

    def run(self):
        import transformers

        from dd_lightning.learner.loops.huggingface import DecoupledDiLoCoCallback

        script, model = self, Level()
        first = next(model.parameters())
        model.register_buffer("beta", torch.tensor(0.0))

        class Notes(transformers.TrainerCallback):
            def __init__(self):
                self.halvings = 0
                self.switches = 0
                self.stage = 0

            def on_epoch_begin(self, arguments, state, control, **parts):
                script.events.append(round(state.epoch or 0))
                if state.epoch == 3:
                    first.requires_grad_(False)

            def on_epoch_end(self, *arguments, **parts):
                self.halvings += 1
                model.beta += 1
                if self.halvings == 1 and script.machine is not None:
                    is_missed = callbacks[1].learner.read_position() > 3 * BATCHES
                    first.data.add_(100 * is_missed)

            def on_step_begin(self, arguments, state, control, **parts):
                self.seen = [state.global_step, state.epoch, self.halvings, first.requires_grad]
                self.switches += state.global_step == 10 or state.global_step == 31
                self.seen += [model.beta.item(), first.mean().item() > 50, self.switches]

            def on_optimizer_step(self, *arguments, optimizer, **parts):
                script.stages.append((self.seen[0], self.stage))
                script.rates.append([*self.seen, optimizer.param_groups[0]["lr"]])

            def on_step_end(self, arguments, state, control, **parts):
                assert state.epoch == pytest.approx(state.global_step / BATCHES)
                self.stage += state.global_step in (27, 55)

            def on_log(self, arguments, state, control, **parts):
                script.logged.append(state.global_step)

        class Waits(transformers.TrainerCallback):
            def on_step_end(self, *arguments, **parts):
                script.machine.after_step(lambda path: path.touch())

        callbacks, learners = [Notes()], 1
        if self.machine is not None:
            callbacks += [DecoupledDiLoCoCallback(**self.machine.options), Waits()]
            learners = 2
        quiet = {"report_to": [], "save_strategy": "no", "disable_tqdm": True, "use_cpu": True}
        quiet["logging_steps"] = 10
        arguments = transformers.TrainingArguments(
            f"out-{id(self)}", num_train_epochs=EPOCHS, per_device_train_batch_size=1, **quiet
        )
        rows = [{"x": torch.full([3], row / 10)} for row in range(BATCHES * learners)]
        trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=callbacks)
        self.last_step, mean_loss, _ = trainer.train()
        logs = trainer.state.log_history
        self.losses = [mean_loss, *(log["loss"] for log in logs if "loss" in log)]
        return self


@pytest.mark.slow
@pytest.mark.parametrize("event", EVENTS)
def test_hugging_faces_trainer_has_the_runs_steps_and_epochs(play, event, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dd_lightning.learner.loops.huggingface.at_end_of_script", lambda _: None)
    slot = DataSlot(0, 2, 0, 2)  # virtual time has no socket over which to ask for it
    monkeypatch.setattr("dd_lightning.learner.loops.huggingface.ask_slot", lambda _: slot)
    run, plain = play(HuggingFace, EVENTS[event]), HuggingFace().run()
    last = last_training(run, 1)
    for learner in (0, 1):
        for seen in run.rates(learner):
            assert seen == pytest.approx(plain.rates[seen[0]]), learner
        training = last_training(run, learner)
        assert training.last_step == STEPS and training.logged == sorted(training.logged)
        # Only a real step shows what `on_step_end` tests, so the first after a jump may lag.
        assert len(set(training.stages) - set(plain.stages)) <= (learner or "back" in event)
        assert training.stages[-1] in plain.stages
        assert len(training.losses) > 2
        assert training.losses == pytest.approx([1] * len(training.losses))
    if event == "rolled back":
        assert len(run.rates(0)) >= STEPS + 30
    else:
        assert last.events == plain.events
        assert event == "fast" or len(last.rates) < 0.6 * STEPS
