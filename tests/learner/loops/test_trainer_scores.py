"""A restart without a checkpoint forgets nothing that scores have decided, and loses no file."""

import functools
import json
from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import Callback, EarlyStopping, ModelCheckpoint
from torch.optim import lr_scheduler

from tests.learner.clock.test_habits import play  # noqa: F401
from tests.support.habits import RATE, Habit
from tests.support.virtual_scripts import Events, VirtualRun

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore:Checkpoint directory .* exists and is not empty"),
]
LOSSES = [5.0, 2.0, 3.0, 4.0, 4.5, 4.6, 4.7, 4.8]  # the model overfits from its third epoch on
RESTART = Events(restart_at=50, away=2)  # early in the fifth epoch


class Overfits(Habit):
    options = {"max_epochs": len(LOSSES)}  # noqa: RUF012 (nobody changes it)

    @property
    def name(self):
        return "plain" if self.machine is None else ("first", "second")[self.machine.index]

    def validation_step(self, batch, _):
        """A missed epoch is scored on today's weights, which are those of the fifth."""
        is_missed = self.machine is not None and not self.rates
        self.log("val_loss", LOSSES[4 if is_missed else self.current_epoch] * self.sign)

    sign = 1


class KeepsTheBest(Overfits):
    def __init__(self, machine=None, mode="min", has_new_folder=False):
        super().__init__(machine)
        self.mode, self.sign = mode, {"min": 1, "max": -1}[mode]
        self.version = len(machine.run.machines) if machine and has_new_folder else 0

    def make_callbacks(self, _):
        folder = f"{self.name}/version_{self.version}"
        return [ModelCheckpoint(folder, "{epoch}", "val_loss", save_top_k=2, mode=self.mode)]

    def kept(self):
        (saver,) = self.extras
        files = sorted(file.name for file in Path(self.name).rglob("*.ckpt"))
        return files, torch.load(saver.best_model_path)["epoch"], float(saver.best_model_score)


@pytest.mark.parametrize(("mode", "has_new_folder"), [("min", False), ("max", True)])
def test_the_best_checkpoints_are_those_of_a_plain_run(play, mode, has_new_folder):  # noqa: F811
    script = functools.partial(KeepsTheBest, mode=mode, has_new_folder=has_new_folder)
    assert play(script, RESTART).machines[-1].training.kept() == script().run().kept()


class StopsEarly(Overfits):
    def make_callbacks(self, _):
        return [EarlyStopping("val_loss", patience=4)]


def test_early_stopping_ends_in_the_epoch_of_a_plain_run(play):  # noqa: F811
    restarted = play(StopsEarly, RESTART).machines[-1].training
    assert restarted.extras[0].stopped_epoch == StopsEarly().run().extras[0].stopped_epoch == 5


class HasNamesakes(Overfits):
    def make_callbacks(self, _):
        return [type(name, (Callback,), {})() for name in ("EarlyStopping", "ModelCheckpoint")]


def test_a_scripts_own_callbacks_may_have_the_names_of_lightnings(play):  # noqa: F811
    restarted = play(HasNamesakes, RESTART).machines[-1].training
    assert restarted.global_step == HasNamesakes().run().global_step


class StopsAndIsDamaged(StopsEarly):
    def setup(self, stage):
        for file in Path(".learners").glob("scores-*-1.json") if self.machine.index else ():
            file.write_bytes(file.read_bytes()[:-9])


def test_a_damaged_file_of_scores_is_named_and_the_learner_trains_on(play):  # noqa: F811
    run = play(StopsAndIsDamaged, RESTART)
    assert run.machines[-1].training.made > 30
    assert [text for text in run.warnings if "-1.json is damaged" in text]


class CutsOnPlateaus(Overfits):
    """No peer's rate is taken over, since a second scheduler shares the optimizer."""

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), RATE)
        plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1)
        decay = lr_scheduler.ExponentialLR(optimizer, 0.9)
        return [optimizer], [{"scheduler": plateau, "monitor": "val_loss"}, {"scheduler": decay}]


class CutsByHand(CutsOnPlateaus):
    def configure_optimizers(self):
        optimizers, (_, decay) = super().configure_optimizers()
        return optimizers, [decay]

    def on_validation_end(self):
        if self.trainer.callback_metrics["val_loss"] == LOSSES[2]:
            self.trainer.optimizers[0].param_groups[0]["lr"] /= 2


@pytest.mark.parametrize("script", [CutsOnPlateaus, CutsByHand])
def test_each_step_has_the_rate_of_a_plain_run(play, script):  # noqa: F811
    plain = script().run()
    steps = play(script, RESTART).machines[-1].training.rates
    assert len(steps) > 30
    for step, _, noted in steps:
        assert noted.rates == pytest.approx(plain.rates[step][2].rates), step


def test_a_new_run_in_the_same_folder_begins_without_scores(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("one", "two"):
        run = VirtualRun(StopsEarly, Events(), tmp_path / name, monkeypatch)
        assert [machine.training.extras[0].stopped_epoch for machine in run.machines] == [5, 5]


class SavesByHand(Overfits):
    """Its best score and its history are in no checkpoint."""

    def __init__(self, machine=None, deletes_first=False):
        super().__init__(machine)
        self.best, self.history, self.deletes_first = float("inf"), [], deletes_first
        Path(self.name).mkdir(exist_ok=True)

    def on_train_epoch_end(self):
        self.history.append(float(self.trainer.callback_metrics["val_loss"]))
        Path(self.name, "history.json").write_text(json.dumps(self.history))
        if self.history[-1] < self.best:
            self.best = self.history[-1]
            if self.deletes_first:
                Path(self.name, "best.pt").unlink(missing_ok=True)
            torch.save(self.best, Path(self.name, "best.pt"))


@pytest.mark.parametrize("deletes_first", [False, True])
def test_a_best_model_and_a_history_that_the_script_replaces_are_kept(play, deletes_first):  # noqa: F811
    script = functools.partial(SavesByHand, deletes_first=deletes_first)
    play(script, RESTART)
    plain = script().run()
    (kept,) = Path(".learners").glob("replaced-*/second")
    assert torch.load(kept / "best.pt") == torch.load("plain/best.pt")
    assert json.loads((kept / "history.json").read_text()) == plain.history[:4]


def test_the_best_model_is_kept_if_the_working_directory_takes_no_folder(play):  # noqa: F811
    Path(".learners").touch()
    play(SavesByHand, RESTART)
    (kept,) = Path("second/.learners").glob("replaced-*/best.pt")
    assert torch.load(kept) == min(LOSSES)


def test_a_run_without_a_fault_keeps_no_copies(play):  # noqa: F811
    play(SavesByHand, Events())
    assert not Path(".learners").exists()
