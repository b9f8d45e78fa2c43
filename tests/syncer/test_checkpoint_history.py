"""Which checkpoints stay as a run ages, when snapshots are taken, and when the mirror gets one."""

from __future__ import annotations

import itertools
import random
import types

import pytest
import torch

from dd_lightning.errors import SettingError
from dd_lightning.protocol.actions import CopyToMirror, WriteCheckpoint
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.run_state import Start
from dd_lightning.protocol.syncer_core import SyncerCore
from dd_lightning.stored.settings import migrate_settings
from dd_lightning.syncer.checkpoints import CheckpointWriter
from dd_lightning.syncer.history import CheckpointInfo, read_history, thinned
from dd_lightning.syncer.parts import sound_checkpoint
from dd_lightning.syncer.resuming import continued
from tests.saved_states import checkpoint_of
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit
DEFAULT = SyncerConfig()
KEEP, OLDER = DEFAULT.checkpoint_keep, DEFAULT.checkpoint_history
DAY_S = 86400


def at(step, epoch=1):
    return CheckpointInfo(f"step-{epoch}-{step}.ckpt", step)


def histories(days, every_s, step_s, older=OLDER, seed=0):
    """The steps that are kept after each checkpoint; writes take up to a tenth of the interval."""
    kept, now, rng = [at(0)], 0.0, random.Random(seed)
    while now < days * DAY_S:
        now += every_s * rng.uniform(1, 1.1)
        kept = thinned([at(int(now / step_s)), *kept], KEEP, older)
        yield [one.step for one in kept]


@pytest.mark.parametrize(
    ("every_s", "step_s"),
    [(600, 2.0), *(pytest.param(30, s, marks=pytest.mark.slow) for s in (0.3, 2.0))],
)
def test_a_month_stays_within_the_bound_and_reaches_back_to_any_time(every_s, step_s):
    worst = 0.0
    for steps in histories(30, every_s, step_s):
        assert len(steps) <= KEEP + OLDER + 1 and steps[-1] == 0
        ages = [steps[0] - step for step in steps[KEEP - 1 :]]
        worst = max([worst, *(older / age for age, older in itertools.pairwise(ages))])
    print(f"going back behind a fault costs at most {worst:.1f} times its age")
    assert worst <= 32


@pytest.mark.parametrize("older", [0, 1, 4])
def test_any_bound_holds_and_is_used(older):
    assert max(map(len, histories(0.1, 30, 1.0, older))) == KEEP + older + 1


def test_syncers_of_one_run_keep_checkpoints_of_the_same_moments():
    one, other = (list(histories(0.5, 30, 1.0, seed=seed))[-1] for seed in (1, 2))
    assert one != other and len(one) > 8
    assert all(min(abs(step - near) for near in other) <= 33 for step in one[KEEP:])


def test_what_the_run_has_gone_back_behind_is_no_history():
    history = [*map(at, (0, 4, 8, 12)), at(5, 2), at(9, 2)]
    assert thinned(history, 1, OLDER) == [at(9, 2), at(4), at(0)]


@pytest.fixture
def folder(tmp_path):
    for step in range(1, 32):
        core = {"progress": step} | ({"snapshot": True} if step == 3 else {})
        torch.save(checkpoint_of(**core), tmp_path / at(step).file)
    return tmp_path


def test_a_step_is_found_at_or_before_and_torn_files_are_passed_over(folder):
    with pytest.raises(SettingError, match="at or before step 0; its steps: 1, 2, 3"):
        sound_checkpoint(folder, 0)
    assert sound_checkpoint(folder, 7).name == "step-1-7.ckpt"
    (folder / "step-1-7.ckpt").write_bytes(b"torn")
    assert sound_checkpoint(folder, 7).name == "step-1-6.ckpt"


def test_a_full_disk_costs_the_history_by_halves_and_no_snapshot(folder):
    trainer = types.SimpleNamespace(save_checkpoint=lambda *_, **__: None)
    writer, left = CheckpointWriter(folder, KEEP, lambda: None, print, older=OLDER), []
    for _ in range(3):
        job = WriteCheckpoint({"epoch": 1, "merges": 32}, free_room=True)
        writer.on_train_batch_end(trainer, None, None, job, 0)
        left.append([one.step for one in read_history(folder)])
    assert left == [[31, 28, 16, 3], [31, 16, 3], [31, 3]]


def test_the_mirror_has_its_interval_and_gets_snapshots_at_once(monkeypatch):
    driven = ScriptedCore(1, config={"keep_every_tokens": 10_050})
    driven.core = SyncerCore(driven.config, run_id="r", epoch=1, start=Start(has_mirror=True))
    run, checkpoints = driven.started("0").core.run, driven.core.checkpoints
    checkpoints.copied(0.0)
    monkeypatch.setattr(type(run), "tokens_merged", property(lambda run: 10.0 * run.merges))
    copies, snapshots = [], []
    for now in range(1, 2100):
        run.merges = now
        checkpoints.request_if_due(now)
        checkpoints.hand_out(now)
        while run.actions:
            action = run.actions.pop()
            if isinstance(action, WriteCheckpoint):
                snapshots += [now] * ("snapshot" in action.state)
                checkpoints.written(action.state, now)
            elif isinstance(action, CopyToMirror):
                copies.append(now)
                checkpoints.copied(now)
    assert snapshots == [1005, 2010] and copies == [1, 601, 1006, 1606, 2011]


def test_a_run_of_0_2_0_keeps_its_use_of_disk_and_mirror_unless_told():
    new = ("checkpoint_history", "keep_every_tokens", "mirror_every_s")
    before = {name: value for name, value in DEFAULT.to_dict().items() if name not in new}
    del before["format"]
    before = migrate_settings(before)
    assert [getattr(continued(before, {}), name) for name in new] == [0, None, 0]
    assert continued(before, {"checkpoint_history": 5}).checkpoint_history == 5
