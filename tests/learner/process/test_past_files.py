"""A learner that passes through missed epochs leaves the files that the run has saved in them."""

import functools
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.process.past_files import Moment, PastFiles
from tests.learner.clock.test_habits import HuggingFace, play  # noqa: F401
from tests.support.habits import Habit
from tests.support.virtual_scripts import Events


def by_rename(number, path):
    torch.save(number, f"{path}.tmp")
    os.replace(f"{path}.tmp", path)


def by_handle(number, path):
    with Path(path).open("wb") as file:
        torch.save(number, file)
        os.fsync(file.fileno())


A_STEP = Moment(epoch=1, step=17, is_of_step=True)
EVENTS = {"late": Events(late_by=40), "restarted": Events(restart_at=26, away=20)}
WRITERS = {
    "pt": (torch.save, torch.load),
    "renamed": (by_rename, torch.load),
    "opened": (by_handle, torch.load),
    "npy": (lambda number, path: np.save(path, number), np.load),
    "safetensors": (
        lambda number, path: save_file({"number": torch.tensor(number)}, path),
        lambda path: load_file(path)["number"],
    ),
}


class Saves(Habit):
    """Each file says which process has saved it."""

    def __init__(self, machine, folder):
        super().__init__(machine)
        self.folder = folder

    def save(self, name):
        process = self.machine.run.machines.index(self.machine)
        for ending, (write, _) in WRITERS.items():
            write(process, self.folder / f"{name}.{ending}")

    def on_train_batch_start(self, *_):
        if self.global_step == 17:
            self.save("step")

    def on_train_epoch_end(self):
        self.save(f"epoch-{self.current_epoch}")
        self.save("last")
        self.trainer.save_checkpoint(self.folder / f"epoch-{self.current_epoch}.ckpt")

    def on_save_checkpoint(self, checkpoint):
        checkpoint["process"] = self.machine.run.machines.index(self.machine)


def savers_of(folder, name):
    return {int(read(folder / f"{name}.{ending}")) for ending, (_, read) in WRITERS.items()}


@pytest.mark.integration
@pytest.mark.virtual
@pytest.mark.parametrize("events", EVENTS.values(), ids=EVENTS)
def test_the_snapshots_of_missed_epochs_and_steps_stay(play, events, tmp_path):  # noqa: F811
    (folder := tmp_path / "files").mkdir()
    run = play(functools.partial(Saves, folder=folder), events)
    newcomer = len(run.machines) - 1
    for name in ("epoch-0", "epoch-1", "step"):
        assert newcomer not in savers_of(folder, name), name
    if events.restart_at:
        files = folder.rglob("epoch-[01].ckpt")
        assert sorted(torch.load(file)["process"] for file in files) == [0, 0, 1, 1]
    assert not [*folder.glob("*.tmp"), *folder.glob("*.partial")]


@pytest.mark.integration
@pytest.mark.virtual
def test_what_an_earlier_run_has_left_is_replaced(play, tmp_path):  # noqa: F811
    folders = [tmp_path / "first", tmp_path / "late"]
    for folder in folders:
        folder.mkdir()
        torch.save(7, folder / "epoch-0.pt")
        os.utime(folder / "epoch-0.pt", (1e9, 1e9))
    play(lambda machine: Saves(machine, folders[machine.index]), Events(late_by=40))
    assert savers_of(folders[1], "epoch-0") == {1}


@pytest.mark.integration
@pytest.mark.virtual
def test_the_same_under_hugging_faces_trainer(play, tmp_path, monkeypatch):  # noqa: F811
    import transformers

    class Snapshots(transformers.TrainerCallback):
        def on_epoch_end(self, arguments, state, control, **parts):
            torch.save(arguments.output_dir, f"epoch-{round(state.epoch)}.pt")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dd_lightning.learner.loops.huggingface.at_end_of_script", lambda _: None)
    slot = DataSlot(0, 2, 0, 2)  # virtual time has no socket over which to ask for it
    monkeypatch.setattr("dd_lightning.learner.loops.huggingface.ask_slot", lambda _: slot)
    defaults = [*transformers.trainer.DEFAULT_CALLBACKS, Snapshots]
    monkeypatch.setattr("transformers.trainer.DEFAULT_CALLBACKS", defaults)
    first = play(HuggingFace, Events(late_by=40)).machines[0].training
    assert torch.load("epoch-1.pt") == torch.load("epoch-2.pt") == f"out-{id(first)}"


class Tidies(Habit):
    """It deletes each snapshot's folder before it saves there, and then a marker of its own."""

    def __init__(self, machine, folder):
        super().__init__(machine)
        self.folder = folder

    def on_train_epoch_end(self):
        process = self.machine.run.machines.index(self.machine)
        shutil.rmtree(folder := self.folder / f"epoch-{self.current_epoch}", ignore_errors=True)
        (folder / "shards").mkdir(parents=True)
        torch.save(process, folder / "shards/0.pt")
        (folder / "config.json").write_text(str(process))
        (marker := self.folder / f"saving-{process}").write_text("")
        marker.unlink()


@pytest.mark.integration
@pytest.mark.virtual
@pytest.mark.parametrize("events", EVENTS.values(), ids=EVENTS)
def test_a_folder_that_is_deleted_and_saved_again_stays(play, events, tmp_path):  # noqa: F811
    (folder := tmp_path / "files").mkdir()
    newcomer = len(play(functools.partial(Tidies, folder=folder), events).machines) - 1
    for epoch in (folder / "epoch-0", folder / "epoch-1"):
        savers = torch.load(epoch / "shards/0.pt"), int((epoch / "config.json").read_text())
        assert newcomer not in savers, epoch
    assert not [*folder.glob("saving-*"), *folder.rglob("*.partial")]


def dated(path, age_s=60):
    os.utime(path, (time.time() - age_s,) * 2, follow_symlinks=False)
    return path


@pytest.mark.unit
def test_the_best_snapshot_outlives_missed_epochs_that_replace_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.save(7, best := Path("best-7.pt"))
    (link := Path("best")).symlink_to(best)
    saved_ns = dated(best).stat().st_mtime_ns
    dated(link)
    files = PastFiles()
    for epoch in (5, 6):
        moment = Moment(epoch, 100 * epoch)
        with pytest.raises(KeyError), files.kept(moment), files.kept(moment):
            for old in Path().glob("best*"):
                os.remove(old)
            assert not [*Path().iterdir()]
            by_handle(-1, f"best-{epoch}.pt")
            link.symlink_to(f"best-{epoch}.pt")
            raise KeyError
    assert sorted(Path().iterdir()) == [link, Path("best-6.pt"), best]
    assert (torch.load(best), best.stat().st_mtime_ns) == (7, saved_ns)


@pytest.mark.unit
def test_a_rotation_deletes_older_snapshots_and_leaves_later_ones_whole(tmp_path):
    def save(epoch, value):
        (folder := tmp_path / f"checkpoint-{epoch}").mkdir(exist_ok=True)
        by_handle(value, folder / "model.pt")
        (folder / "config.json").write_text(str(value))
        return folder

    for epoch in (1, 3, 4):
        for file in save(epoch, epoch).iterdir():
            dated(file)
    files = PastFiles()
    for epoch in (2, 3):
        with files.kept(Moment(epoch, 100 * epoch)):
            newest = save(epoch, -1)
            for other in set(tmp_path.iterdir()) - {newest}:
                shutil.rmtree(other)
    found = {
        folder.name: (torch.load(folder / "model.pt"), (folder / "config.json").read_text())
        for folder in tmp_path.iterdir()
    }
    assert found == {"checkpoint-3": (3, "3"), "checkpoint-4": (4, "4")}


@pytest.mark.unit
@pytest.mark.parametrize("name", ["best.pt", "gpt2-v1.pt", "learner-1/best.pt", "sweep1/a.pt"])
def test_a_number_that_never_changes_makes_no_snapshot(tmp_path, name):
    for path in (tmp_path / name.replace("1/", "2/"), tmp_path / name):
        path.parent.mkdir(exist_ok=True)
        torch.save(1, path)
    with PastFiles().kept(Moment(epoch=1, step=24)):
        by_handle(2, path)
    assert torch.load(path) == 2


@pytest.mark.unit
@pytest.mark.parametrize("name", ["model_{:03}.pt", "Epoch{}/log.txt", "step={}3/shards/0.pt"])
def test_a_numbered_snapshot_of_the_first_missed_epoch_stays(tmp_path, name):
    for path in (tmp_path / name.format(1), tmp_path / name.format(2)):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("true")
    with PastFiles().kept(Moment(epoch=1, step=24)):
        path.write_text("today's")
    assert path.read_text() == "true"


class Relies(Habit):
    """It keeps its best model under one name, and writes the next epoch's data as an epoch ends."""

    def __init__(self, machine, folder, every, resumes):
        super().__init__(machine, resumes)
        self.options = self.options | {"check_val_every_n_epoch": every}
        self.folder = folder / ("first", "second")[machine.index]
        self.folder.mkdir(exist_ok=True)
        self.best = float("inf")
        self.found = []  # at each trained step: the files, and what the script believes of them
        if not (self.folder / "level.npy").exists():
            np.save(self.folder / "level.npy", 0)
            torch.save(self.best, self.folder / "best.pt")

    def on_save_checkpoint(self, checkpoint):
        checkpoint["best"] = self.best

    def on_load_checkpoint(self, checkpoint):
        self.best = checkpoint["best"]

    def on_validation_end(self):
        if (score := float(self.trainer.callback_metrics["val_loss"])) < self.best:
            self.best = score
            torch.save(score, self.folder / "best.pt")

    def on_train_epoch_end(self):
        (self.folder / "level.npy").unlink()
        np.save(self.folder / "level.npy", self.current_epoch + 1)

    def training_step(self, batch, index):
        if not self.trainer.strategy.is_idle:
            files = int(np.load(self.folder / "level.npy")), torch.load(self.folder / "best.pt")
            self.found.append((files, (self.current_epoch, self.best)))
        return super().training_step(batch, index)


@pytest.mark.integration
@pytest.mark.virtual
@pytest.mark.parametrize("every", [1, 3])
@pytest.mark.parametrize(
    ("events", "resumes"),
    [(Events(late_by=52), False), *((Events(restart_at=15, away=40), it) for it in (True, False))],
    ids=["late", "resumed", "restarted"],
)
def test_the_files_that_a_script_relies_on_are_written(play, events, resumes, every, tmp_path):  # noqa: F811
    run = play(functools.partial(Relies, folder=tmp_path, every=every, resumes=resumes), events)
    found = run.machines[-1].training.found
    assert found and [files for files, _ in found] == [believed for _, believed in found]


@pytest.mark.unit
def test_scratch_files_and_those_of_an_earlier_run_are_deleted(tmp_path):
    torch.save(1, old := tmp_path / "old.pt")
    files = PastFiles()
    files.began_ms = int(1000 * dated(old).stat().st_mtime) + 1000
    with files.kept(A_STEP):
        old.unlink()
        with tempfile.TemporaryDirectory(dir=tmp_path) as scratch:
            os.close(tempfile.mkstemp(dir=scratch)[0])
        with pytest.raises(FileNotFoundError):
            old.unlink()
    assert not [*tmp_path.iterdir()]


@pytest.mark.unit
def test_new_files_and_text_are_written_and_a_rotation_loses_nothing(tmp_path):
    last, previous, new, text = (tmp_path / name for name in ("last", "previous", "new", "text"))
    torch.save(2, last)
    torch.save(1, previous)
    text.write_text("old")
    plain = open
    with PastFiles().kept(A_STEP):
        last.rename(previous)
        text.write_text("new")
        for number in (3, 4):
            by_handle(number, new)
    assert list(map(torch.load, (previous, last, new))) == [1, 2, 4]
    assert text.read_text() == "new" and open is plain


@pytest.mark.unit
def test_it_needs_no_safetensors(tmp_path, monkeypatch):
    for name in ("safetensors", "safetensors.torch"):
        monkeypatch.setitem(sys.modules, name, None)
    torch.save(1, path := tmp_path / "epoch.pt")
    with PastFiles().kept(A_STEP):
        by_handle(2, path)
    assert torch.load(path) == 1
