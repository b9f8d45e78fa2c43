"""A damaged file of a learner gives the newest sound one, or one line that names the file."""

import os

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed.checkpoint as dcp

from dd_lightning.errors import SettingError
from dd_lightning.experiment.training.data_slots import SLOT_FILE, wanted_slot
from dd_lightning.learner import checkpoints
from dd_lightning.learner.exchange.unsent import hand_in
from dd_lightning.learner.folders import Places
from dd_lightning.learner.options import Options
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.support import loops
from tests.trainers import QUIET, Regression, loader

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore::UserWarning"),
]
CONFIG = {"learners": 1, "algorithm": {"fragments": 1}}


@pytest.fixture(params=["cut short", "emptied", "flipped"])
def damage(request):
    def apply(path, inside=b""):
        data = bytearray(path.read_bytes())
        place = data.index(inside) if inside else len(data) // 2
        data[place] ^= 1
        path.write_bytes(
            {"cut short": data[:place], "emptied": b"", "flipped": data}[request.param]
        )

    return apply


def a_weight(state):
    return next(iter(state.values())).numpy().tobytes()


def test_a_trainer_resumes_from_the_newest_sound_checkpoint(syncer, tmp_path, damage, caplog):
    def fit(steps, resumed):
        syncer(SyncerConfig.load(CONFIG))
        begun = []
        saver = pl.callbacks.ModelCheckpoint(
            tmp_path, "{step}", save_last=True, save_top_k=-1, every_n_train_steps=2
        )
        hook = pl.callbacks.LambdaCallback(on_train_start=lambda t, _: begun.append(t.global_step))
        trainer = pl.Trainer(
            **QUIET | {"enable_checkpointing": True},
            strategy=DecoupledDiLoCoStrategy(loops.ADDRESS, learner="0"),
            max_steps=steps,
            callbacks=[saver, hook],
        )
        trainer.fit(Regression(), loader(rows=256), ckpt_path=resumed)
        return begun

    fit(4, None)
    for name in ("step=4.ckpt", "last.ckpt"):
        damage(tmp_path / name, a_weight(torch.load(tmp_path / name)["state_dict"]))
    with pytest.raises(SettingError, match=r"step=4\.ckpt is damaged"):
        fit(3, tmp_path / "step=4.ckpt")
    with pytest.raises(SettingError, match=r"step=4\.ckpt is damaged"):
        Regression.load_from_checkpoint(tmp_path / "step=4.ckpt")
    assert fit(3, "last") == [2]
    assert "last.ckpt cannot be read" in caplog.text and "step=2.ckpt" in caplog.text


def test_fabric_refuses_a_damaged_checkpoint(syncer, tmp_path, damage):
    syncer(SyncerConfig.load(CONFIG))
    loops.fabric(loops.Net(), loops.Rows(0), loops.SAVED_AT, folder=tmp_path)
    damage(tmp_path / "last.pt", a_weight(torch.load(tmp_path / "last.pt")["model"]))
    with pytest.raises(SettingError, match=r"last\.pt is damaged"):
        loops.fabric(loops.Net(), loops.Rows(0), 9, folder=tmp_path)


def save_shards(path, number):
    with checkpoints.replaced(path, leads=True, broadcast=str) as folder:
        dcp.save({"x": torch.full((1000,), number)}, checkpoint_id=folder)
        torch.save({"number": number}, folder / checkpoints.META)


def test_a_damaged_shard_is_noticed(tmp_path, damage):
    save_shards(tmp_path / "last.ckpt", 7)
    assert checkpoints.whole(tmp_path / "last.ckpt")
    damage(next(tmp_path.rglob("*.distcp")))
    assert not checkpoints.whole(tmp_path / "last.ckpt")


@pytest.mark.parametrize("killed_at", range(1, 8))
def test_a_kill_in_a_sharded_save_leaves_one_whole_checkpoint(tmp_path, monkeypatch, killed_at):
    path = tmp_path / "last.ckpt"
    save_shards(path, 1)
    calls = []

    def killing(call):
        def counted(*arguments, **options):
            calls.append(call)
            if len(calls) >= killed_at:
                raise KeyboardInterrupt
            return call(*arguments, **options)

        return counted

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        for name in ("rename", "replace", "unlink", "rmdir"):
            patch.setattr(os, name, killing(getattr(os, name)))
        save_shards(path, 2)
    checkpoints.remove_unfinished(tmp_path)
    dcp.load(state := {"x": torch.zeros(1000, dtype=torch.int64)}, checkpoint_id=path)
    assert state["x"][0] == torch.load(path / checkpoints.META)["number"]
    assert len(list(path.iterdir())) == 3  # the table, the rest, and the shards of one save


def test_a_damaged_mark_lets_no_learner_overwrite_anothers_file(tmp_path, damage):
    def place(learner):
        return Places(Options.of(loops.ADDRESS, learner), 0).to_save(tmp_path / "last.pt")

    assert place("a") != place("b")
    damage(tmp_path / ".learners/last.pt.txt", b"a\t")
    with pytest.raises(SettingError, match=r"last\.pt\.txt is damaged"):
        place("b")


def test_a_damaged_slot_file_is_named(tmp_path, damage):
    for text in ("12\n", "12 12\n"):  # up to 0.9.0, and since
        (tmp_path / SLOT_FILE).write_text(text)
        assert wanted_slot("a", tmp_path, 20) == 12
    damage(tmp_path / SLOT_FILE, b"2")
    with pytest.raises(SettingError, match=f"{SLOT_FILE} is damaged"):
        wanted_slot("a", tmp_path, 20)


def test_damaged_unsent_work_is_put_aside(tmp_path, damage):
    torch.save({"format": 3, "parts": [torch.ones(1000)]}, tmp_path / "unsent.pt")
    damage(tmp_path / "unsent.pt")
    with pytest.raises(SettingError, match=r"unsent\.pt is damaged"):
        hand_in(tmp_path / "unsent.pt")
    assert [path.name for path in tmp_path.iterdir()] == ["unsent.refused"]
