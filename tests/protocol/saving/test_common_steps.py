"""Several syncers count the same steps, save at common ones, and find what belongs together."""

import random

import pytest

from dd_lightning.protocol import CopyToMirror, Start, SyncerCore, WriteCheckpoint
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.recovery.rollback import rolled_back
from dd_lightning.protocol.saving.saved_steps import SavedStep, common_checkpoint
from dd_lightning.syncer.history import CheckpointInfo, thinned
from tests.scripted_core import TOKENS, ScriptedCore

pytestmark = pytest.mark.unit
H = 6
FOLLOWS = {"max_steps": 10**6, "bound": msg.BY_STEPS}


class Part(ScriptedCore):
    """One of two syncers. Its learner makes a step each second, and a merge follows every H."""

    def __init__(self, index, write_s=0, **config):
        config = {"shard": f"{index}/2", "checkpoint_every_s": 30, **config}
        super().__init__(1, config, sync_every=H)
        self.write_s, self.writing, self.saved, self.mirrored = write_s, None, [], []
        self.first_run = "r" * index
        self.core.run.start = Start(has_mirror=True)
        self.join("0", first_run=self.first_run, **FOLLOWS)
        self.receive("0", msg.Initial(generation=1, fragment=0, payload=self.payload), "v0")

    def one(self, action):
        if isinstance(action, WriteCheckpoint):
            self.writing = (self.now + self.write_s, action.state)
        elif isinstance(action, CopyToMirror):
            self.mirrored += [state["progress"] for state in self.saved[-1:]]
            self.core.mirrored(self.now)
        else:
            super().one(action)

    def train(self, steps, shift=0):
        run = self.core.run
        for step in steps:
            self.now, member = float(step), self.member("0")
            member.versions = list(run.versions)
            report = {"position": step + shift, "step_seconds": (1.0,)}
            self.receive("0", msg.Progress(member.generation, step, TOKENS * step, **report))
            if step % H == 0:
                run.merges += 1
                self.merge_all_of(member)
                member.account.merged[0] += H * TOKENS
            self.core.checkpoints.request_if_due(self.now)
            self.core.settle(self.now)
            self.carry_out()
            if self.writing and self.now >= self.writing[0]:
                self.saved.append(self.writing[1])
                self.writing = None
                self.core.checkpointed(self.saved[-1], self.now)
        return self

    def merge_all_of(self, member):
        run, account = self.core.run, member.account
        tokens = account.pending(0) if member.join.continues else H * TOKENS
        base = max([run.versions[0], *member.join.versions], key=lambda one: one[1])
        version = (run.epoch, base[1] + 1)
        header = msg.ContributionHeader(1, run.epoch, 1, 0, 0, H, tokens, 0, base)
        used = (msg.Contribution(header, {}),)
        run.lineage.merged(Merge(run.epoch, 1, 0, version, used, False), used, run.progress)
        run.versions[0] = member.versions[0] = version
        account.ends[0] = account.odometer
        run.shortfalls.settle(0)

    def restart(self, step, state=None, survives=True):
        old, self.writing, self.now = self.core.run, None, float(step)
        self.core = SyncerCore(
            self.config, run_id="r", epoch=old.epoch + 2, restored=state or self.saved[-1],
            start=old.start,
        )  # fmt: skip
        held = {"continues": True, "generation": 1, "versions": tuple(old.versions), "epoch": 1}
        unsaved = step - self.core.run.progress
        held["pending"] = ((unsaved, TOKENS * unsaved),)
        life = held | {"odometer": TOKENS * step} if survives else {"incarnation": "new"}
        self.join("0", first_run=self.first_run, step=step, **FOLLOWS, **life)
        return self

    def history(self, keep=1000):
        names = {f"step-{one['epoch']}-{one['merges']}.ckpt": one for one in self.saved}
        kept = thinned([CheckpointInfo(n, one["progress"]) for n, one in names.items()], keep, 12)
        return {one.step: SavedStep.of(names[one.file]) for one in kept}


@pytest.mark.parametrize("seed", range(4))
def test_they_save_thin_and_mirror_at_common_steps_after_a_restart(seed):
    chance = random.Random(seed)
    parts, away = [Part(index, mirror_every_s=120) for index in (0, 1)], chance.randint(70, 95)
    back = away + chance.randint(1, 20)
    parts[seed % 2].train(range(1, away)).restart(back).train(range(back, 700))
    parts[1 - seed % 2].train(range(1, 700))
    for one in parts:
        assert one.core.run.progress == 699
        assert [step for step in one.history() if step >= 128] == [*range(672, 127, -32)]
        assert one.mirrored[-3:] == [384, 512, 640]
    assert parts[0].history(3).keys() == parts[1].history(3).keys()


def test_a_syncer_with_a_slow_disk_saves_at_some_of_the_others_steps():
    fast, slow = (
        Part(index, write_s, checkpoint_every_s="auto", stands_for=10**7).train(range(1, 900))
        for index, write_s in enumerate((0, 12))
    )
    assert 2 < len(slow.history()) < len(fast.history())
    assert common_checkpoint([fast.history(3), slow.history(3)]) == [max(slow.history())] * 2


def test_the_second_syncer_takes_the_step_to_which_the_first_has_moved_the_learner():
    second = Part(1).train(range(1, 200))
    target = next(one for one in second.saved if one["progress"] == 64)
    second.restart(200, rolled_back(target, second.saved[-1], 2, 1)[0]).train(range(200, 203))
    assert second.core.run.progress < 68  # the learner has not been moved yet
    assert second.train(range(203, 300), shift=-140).core.run.progress == 159
    assert second.train(range(300, 310), shift=-100).core.run.progress == 209


def test_weights_that_have_not_caught_up_keep_their_old_step():
    second = Part(1).train(range(1, 70)).restart(127).train(range(127, 130))
    second.core.checkpoints.request()
    assert second.train([130]).core.run.progress == 130 and max(second.history()) == 64


@pytest.mark.parametrize("survives", [True, False])
def test_a_part_whose_steps_nobody_brings_back_is_named(survives):
    second = Part(1).train(range(1, 90)).restart(90, survives=survives).train(range(90, 110))
    assert ("lacks the steps from 64 to" in str(second.warnings)) != survives
    said = second.sent("0", msg.Welcome)[-1].resumed_from
    assert said is None if survives else SavedStep(*said) == SavedStep(64)


def snapshots(lost=0, away=range(0), write_s=0, passes=lambda: True):
    """Two syncers side by side. Their learner passes on the first one's word, but for `lost`."""
    first, second = Part(0, keep_every_tokens=100 * TOKENS), Part(1, write_s)
    second.member("0").account.merged[0] += 40 * TOKENS
    heard = lost
    for step in range(1, 150):
        first.train([step]).receive("0", msg.Progress(1, step, TOKENS * step, ping=step))
        words = first.sent("0", msg.SnapshotTaken)
        if step == away.stop:
            second.restart(step)
        if step not in away:
            second.train([step])
            for word in [one for one in words[heard:] if passes()]:
                second.receive("0", msg.TakeSnapshot(second.member("0").generation, word.step))
        heard = max(heard, len(words))
    kept = [
        {one["progress"]: SavedStep.of(one) for one in part.saved if "snapshot" in one}
        for part in (first, second)
    ]
    assert [len(one) for one in kept] == [1, 1] and not first.warnings
    return common_checkpoint(kept), second.warnings


@pytest.mark.parametrize(
    "trouble", [{}, {"lost": 8}, {"away": range(100, 105)}, {"away": range(120, 125)}], ids=str
)
def test_the_syncers_keep_a_snapshot_of_one_step(trouble):
    assert snapshots(**trouble) == ([109, 109], [])


@pytest.mark.parametrize("trouble", [{"away": range(100, 120)}, {"write_s": 20}], ids=str)
def test_a_snapshot_that_one_syncer_has_missed_is_named(trouble):
    common, (warning,) = snapshots(**trouble)
    assert common is None and "the snapshot of step 109 is not of one step" in str(warning)


@pytest.mark.parametrize(
    ("first", "second", "at_most", "wanted"),
    [
        ([(192,), (128,)], [(190,), (128,)], None, [128, 128]),
        ([(192,), (128,)], [(192,), (128,)], 191, [128, 128]),
        ([(187, H)], [(30, H)], None, None),
        ([(187, H), (128,)], [(189, H), (128,)], None, [187, 189]),
        ([(128,), (64,)], [(128, H, True), (64,)], None, [64, 64]),
        ([(500, H, False, "a:9")], [(344, H, False, "a:9")], None, [500, 344]),
        ([(500, H, False, "a:9")], [(344, H, False, "a:7")], None, None),
        ([(128,)], [], None, None),
    ],
)
def test_which_checkpoints_belong_together(first, second, at_most, wanted):
    histories = [{one[0]: SavedStep(*one) for one in saved} for saved in (first, second)]
    assert common_checkpoint(histories, at_most) == wanted
