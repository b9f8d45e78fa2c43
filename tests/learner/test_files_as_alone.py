"""Copies of a script that share a folder each read back what the script reads back alone."""

from __future__ import annotations

import os
import random
import shutil
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fsspec
import lightning.pytorch as pl
import pytest
import torch
from lightning.fabric import Fabric

from dd_lightning import own_path
from dd_lightning.learner import Options
from dd_lightning.learner.errors import NotARun
from dd_lightning.learner.folders import Places
from dd_lightning.learner.loops.fabric import FabricStrategy
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.draws import each_seed
from tests.memory_syncer import memory_syncers
from tests.support.drawn_files import Copy, Files
from tests.support.loops import ADDRESS, Net
from tests.trainers import QUIET, WAIT_S, Regression, loader, run_threads

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`|no token count"),
    pytest.mark.filterwarnings("ignore:LightningCLI's args parameter|Your `IterableDataset`"),
]
EARLIER_FILES = "ignore:.* exists and is not empty"
REPORTED = {
    "a named log": Files(logger="named", validates_first=True),
    "the config of LightningCLI": Files("cli", dirpath="checkpoints", file="out/model.ckpt"),
    "a file among the checkpoints": Files(logger="board", file="checkpoints/final.ckpt"),
    "fabric": Files("fabric", logger="flat", batch="closed"),
    "plain": Files("plain", batch="object"),
}


@pytest.fixture
def start(monkeypatch, tmp_path):
    """A function that starts a run. Its learners may come one after the other."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dd_lightning.learner.loops.fabric.at_end_of_script", lambda _: None)
    algorithm = {"preset": "auto", "min_learners": 1, "quorum": 1}
    config = {"learners": 2, "algorithm": algorithm, "timeouts": {"stay": WAIT_S}}
    with memory_syncers(monkeypatch) as start:
        yield lambda run: start(SyncerConfig.load(config), run_id=run)


def play(copies, rng):
    """Run the copies' phases in a drawn order, each copy in its thread. The first one begins."""
    phases, found = [copy.phases() for copy in copies], [None] * len(copies)
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        for index in [0, 0, *(rng.randrange(len(copies)) for _ in range(99))]:
            if found[index] is None:
                found[index] = (first, second)[index].submit(next, phases[index]).result(WAIT_S)
    return found


def check(start, files, rng):
    (alone,) = play([Copy(files, 0, None)], rng)
    assert all(one[0] for one in alone.values() if isinstance(one, tuple))
    for one in Path().iterdir():
        shutil.rmtree(one) if one.is_dir() else one.unlink()
    for run, names in enumerate(["01", rng.choice(["10", "ab", "1"])]):
        start(f"run {run}")
        learners = [{"syncer": ADDRESS, "learner": name} for name in names]
        copies = [Copy(files, 10 * run + at, options) for at, options in enumerate(learners)]
        assert play(copies, rng) == [alone] * len(copies)
        assert torch.load(files.file)["stamp"][0] == 10 * run  # the first has the plain path
        Path("earlier run").touch()


@pytest.mark.filterwarnings(EARLIER_FILES)
@each_seed(quick=2, slow=10)
def test_a_drawn_script_reads_back_what_it_would_alone(start, seed):
    print(files := Files.draw(rng := random.Random(seed)))
    check(start, files, rng)


@pytest.mark.filterwarnings(EARLIER_FILES)
@pytest.mark.parametrize("name", REPORTED)
def test_common_scripts_read_back_what_they_would_alone(start, name):
    check(start, REPORTED[name], random.Random(1))


def test_marks_and_other_learners_do_not_make_lightning_warn_of_a_used_folder(start):
    start("run")
    files = Files(logger="named", dirpath="checkpoints")
    play([Copy(files, n, {"syncer": ADDRESS, "learner": n}) for n in (0, 1)], random.Random(0))


def places(name, run=None):
    found = Places.begin(Options.of(ADDRESS, name))
    if run:
        found.joined(run)
    return found


def save(name, run, path, text):
    Path(places(name, run).to_save(path)).write_text(text)


def test_a_restarted_learner_finds_its_file_and_one_of_a_new_run_finds_the_path(start):
    start("first")
    for name in "01":
        save(name, "first", "last.pt", name)
    assert Path(places("1").to_load("last.pt")).read_text() == "1"
    start("second")
    assert places("1").to_load("last.pt") == "last.pt"
    save("0", "second", "last.pt", "new")
    assert places("1").to_load("last.pt") == "last.pt"


@pytest.fixture(params=["memory", "local"])
def bucket(request, tmp_path):
    return f"memory://{uuid.uuid4().hex}" if request.param == "memory" else f"local://{tmp_path}/b"


def test_learners_that_come_at_once_get_places_of_their_own_at_a_url(start, bucket):
    def save(name):
        places(name, "run")
        found[name] = own_path(f"{bucket}/last.pt")
        with fsspec.open(found[name], "w") as file:
            file.write(name)

    found = {}
    run_threads(*(lambda name=name: save(name) for name in "012"))
    assert list(found.values()).count(f"{bucket}/last.pt") == 1
    for name in "012":
        with fsspec.open(places(name, "run").to_load(f"{bucket}/last.pt"), "r") as file:
            assert file.read() == name
    assert places("1", "run").to_save(f"{bucket}/1/last.pt") == f"{bucket}/1/last.pt"
    assert places("1", "run").to_load("https://127.0.0.1:1/a.pt") == "https://127.0.0.1:1/a.pt"


def test_a_learner_waits_for_a_mark_that_another_is_writing_at_a_url(start, tmp_path, monkeypatch):
    def write_slowly(store, path, content, **options):
        with open(path, "wb") as file:
            if content and not is_open.is_set():
                is_open.set()
                time.sleep(0.5)
            file.write(content)

    def ask(name):
        assert name == "0" or is_open.wait(30)
        found[name] = places(name, "run").to_save(f"{bucket}/last.pt")

    bucket, found, is_open = f"local://{tmp_path}/b", {}, threading.Event()
    monkeypatch.setattr(fsspec.get_filesystem_class("local"), "pipe_file", write_slowly)
    run_threads(lambda: ask("0"), lambda: ask("1"))
    assert found == {"0": f"{bucket}/last.pt", "1": f"{bucket}/learner-1/last.pt"}


class Counting(pl.LightningDataModule):
    """Its stream keeps its place in the checkpoint."""

    class Stream(torch.utils.data.IterableDataset):
        place = 0

        def __iter__(self):
            for sample in loader(rows=400).dataset:
                self.place += 1
                yield sample

    def __init__(self):
        super().__init__()
        self.stream = self.Stream()
        self.loaded = None

    def train_dataloader(self):
        return torch.utils.data.DataLoader(self.stream, 4)

    def state_dict(self):
        return {"place": self.stream.place}

    def load_state_dict(self, state):
        self.loaded = state["place"]


def fit_until(name, batches, folder, last=None):
    """Return the data module of a learner that stops after so many batches."""

    def stop(trainer, *_):
        seen.append(None)
        trainer.should_stop = len(seen) >= batches

    seen = []
    saver = pl.callbacks.ModelCheckpoint(folder, save_last=True, every_n_train_steps=1)
    callbacks = [saver, pl.callbacks.LambdaCallback(on_train_batch_end=stop)]
    settings = QUIET | {"max_steps": 90, "enable_checkpointing": True, "callbacks": callbacks}
    strategy = DecoupledDiLoCoStrategy(ADDRESS, name, data="none")
    pl.Trainer(**settings, strategy=strategy).fit(Regression(), data := Counting(), ckpt_path=last)
    return data


@pytest.mark.filterwarnings(EARLIER_FILES, "ignore:You're resuming|The dirpath has changed")
@pytest.mark.filterwarnings("ignore:When using an `IterableDataset`|.*same batches")
def test_a_learner_takes_its_place_only_from_its_own_checkpoint_at_a_url(start, bucket):
    start("run")
    last = f"{bucket}/last.ckpt"
    fit_until("0", 9, bucket)
    second = fit_until("1", 3, bucket, last)
    assert second.loaded is None and second.stream.place <= 4 * 4
    saved = torch.load(fsspec.open(f"{bucket}/learner-1/last.ckpt").open())["Counting"]["place"]
    assert fit_until("1", 1, bucket, last).loaded == saved <= 4 * 4


def test_a_script_that_misses_its_checkpoint_is_told_of_own_path(start):
    def save_and_remove(trainer, _):
        trainer.save_checkpoint("saved/epoch.ckpt")
        os.remove("saved/epoch.ckpt")

    def fit(name):
        remove = pl.callbacks.LambdaCallback(on_train_epoch_end=save_and_remove)
        settings = QUIET | {"max_epochs": 1, "callbacks": [remove]}
        trainer = pl.Trainer(**settings, strategy=DecoupledDiLoCoStrategy(ADDRESS, name))
        trainer.fit(Regression(), loader(rows=8))

    start("run")
    fit("0")
    with pytest.raises(FileNotFoundError, match=r"own_path.*saved/epoch\.ckpt"):
        fit("1")


def test_a_run_keeps_its_places_although_another_was_started_by_mistake(start):
    for run, names in (("first", "01"), ("mistake", "10")):
        for name in names:
            places(name, run).folder("saved")
    start("first")
    assert [places(name).folder("saved") for name in "10"] == ["saved/learner-1", "saved"]


@pytest.mark.filterwarnings(EARLIER_FILES, "ignore:.*there is no last checkpoint")
def test_a_new_run_begins_anew_once_the_checkpoints_at_the_named_path_are_deleted(start):
    for run in ("first", "second"):
        start(run)
        for name in "01":
            saver = pl.callbacks.ModelCheckpoint("saved", save_last=True)
            settings = QUIET | {"max_epochs": 1, "enable_checkpointing": True, "callbacks": [saver]}
            trainer = pl.Trainer(**settings, strategy=DecoupledDiLoCoStrategy(ADDRESS, name))
            trainer.fit(Regression(), loader(rows=8), ckpt_path="last")
            assert trainer.ckpt_path is None
            for file in Path("saved").glob("*.ckpt"):
                file.unlink()


@pytest.mark.filterwarnings(EARLIER_FILES)
def test_a_last_checkpoint_that_lacks_shards_is_passed_over(start):
    start("run")
    saver = pl.callbacks.ModelCheckpoint("saved")
    settings = QUIET | {"max_epochs": 1, "enable_checkpointing": True, "callbacks": [saver]}
    trainer = pl.Trainer(**settings, strategy=DecoupledDiLoCoStrategy(ADDRESS, "0"))
    trainer.fit(module := Regression(), loader(rows=8))
    Path("saved/last.ckpt").mkdir()
    trainer.validate(module, loader(rows=8), ckpt_path="last", verbose=False)
    assert trainer.ckpt_path == saver.best_model_path


def test_the_marks_of_0_5_0_hold_for_the_run_that_resumes_and_no_later_one(start):
    for folder in ("out/learner-1", "saved/learner-0", "out/.learners"):
        Path(folder).mkdir(parents=True)
    Path("out/learner-1/last.pt").touch()
    Path("out/.learners/last.pt.txt").write_text("0")
    Path("saved/learner.txt").write_text("1")
    save("0", "first", "out/last.pt", "")
    assert places("1", "first").to_load("out/last.pt").endswith("out/learner-1/last.pt")
    assert [places(name, "first").folder("saved") for name in "01"] == ["saved/learner-0", "saved"]
    assert places("0", "second").folder("saved") == "saved"
    assert places("1", "second").to_save("out/last.pt") == "out/last.pt"


@pytest.mark.parametrize("has_own", [False, True])
def test_hugging_faces_last_checkpoint_is_the_learners_own(start, has_own):
    import transformers
    from transformers.trainer_utils import get_last_checkpoint

    from dd_lightning.learner.loops.huggingface import DecoupledDiLoCoCallback

    class First(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            began.append(state.global_step)

    def train(name, steps, last=None):
        quiet = {"report_to": [], "use_cpu": True, "disable_tqdm": True}
        settings = transformers.TrainingArguments("out", max_steps=steps, save_steps=1, **quiet)
        callbacks = [DecoupledDiLoCoCallback(ADDRESS, name), First()]
        rows = [{"x": torch.ones(3)}] * 64
        trainer = transformers.Trainer(Net(), settings, train_dataset=rows, callbacks=callbacks)
        trainer.train(resume_from_checkpoint=last)

    start("run")
    began = []
    train("0", 2)
    shutil.copytree("out/checkpoint-2", "out/checkpoint-70")
    if has_own:
        shutil.copytree("out/checkpoint-1", "out/learner-1/checkpoint-1")
        state = Path("out/learner-1/checkpoint-1/trainer_state.json")
        state.write_text(state.read_text().replace('"learner": "0"', '"learner": "1"'))
    train("1", 4, get_last_checkpoint("out"))
    assert began == [0, int(has_own)]


def test_only_a_training_needs_a_syncer(start, monkeypatch):
    monkeypatch.delenv("DD_SYNCER", raising=False)
    trainer = pl.Trainer(**QUIET | {"max_epochs": 1}, strategy=DecoupledDiLoCoStrategy())
    assert trainer.validate(Regression(), loader(), verbose=False)
    assert trainer.strategy.slot.count == 1
    fabric = Fabric(
        accelerator="cpu", strategy=FabricStrategy(package="lightning.fabric"), devices=1
    )
    fabric.save("model.pt", {"model": (model := fabric.setup(Net()))})
    fabric.load("model.pt", {"model": model})
    assert model(torch.ones(1, 3)) and [one.name for one in Path().iterdir()] == ["model.pt"]
    with pytest.raises(NotARun, match="No syncer is named"):
        trainer.fit(Regression(), loader())
