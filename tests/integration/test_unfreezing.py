"""A backbone that is frozen at first: nothing of it travels until a learner trains it."""

from __future__ import annotations

import threading
from itertools import pairwise

import lightning.pytorch as pl
import pytest
import torch

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.syncer.parts import newest_whole
from dd_lightning.theta import read_checkpoint
from tests.cut_runs import AtStep, Run, cut_and_throw_away
from tests.socket_run import run_over_sockets
from tests.syncer_process import until
from tests.trainers import (
    WAIT_S,
    Regression,
    StartTogether,
    assert_equal,
    fit_plain,
    loader,
    run_threads,
    values,
)

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
    pytest.mark.filterwarnings("ignore:this learner begins with an empty inner optimizer"),
]
ADDRESS = "tcp://127.0.0.1:1"
BACKBONE = ("net.0.weight", "net.0.bias")


class Unfreeze(pl.callbacks.BaseFinetuning):
    """Lightning's own: the first layer is trained from a step on."""

    def __init__(self, step):
        super().__init__()
        self.step = step

    def freeze_before_training(self, pl_module):
        self.freeze(pl_module.net[0])

    def finetune_function(self, pl_module, epoch, optimizer):
        """By epoch; this one goes by steps."""

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        if trainer.global_step == self.step:
            self.unfreeze_and_add_param_group(pl_module.net[0], trainer.optimizers[0])


class Finetuned(Regression):
    def on_train_batch_end(self, *_):
        if not getattr(self.trainer.strategy, "is_idle", False):
            self.seen.append(self.net[0].weight.detach().clone())

    def configure_optimizers(self):
        return torch.optim.SGD([p for p in self.parameters() if p.requires_grad], lr=self.lr)


@pytest.mark.parametrize(
    ("apply", "codec"),
    [
        ("overwrite", "bf16"),
        pytest.param("rebase", "none", marks=pytest.mark.slow),
        ("mix", "none"),
    ],
)
def test_what_is_unfrozen_in_the_middle_is_merged_from_then_on(tmp_path, apply, codec):
    settings = {"preset": "diloco", "fragments": 2, "sync_every": 4, "apply": apply, "codec": codec}
    config = SyncerConfig.load({"algorithm": settings, "learners": 2})
    barrier = threading.Barrier(2)
    modules, taken = [Finetuned(7), Finetuned(7)], [Regression(1), Regression(2)]
    started = modules[0].net[0].weight.detach().clone()
    seen = modules[0].seen, modules[1].seen = [], []

    def train(index):
        def fit(address):
            strategy = DecoupledDiLoCoStrategy(address, learner=str(index))
            callbacks = [StartTogether(barrier), Unfreeze(10 + 5 * index)]
            fit_plain(modules[index], loader(index), 41, strategy, callbacks)
            strategy.load_global(taken[index])

        return fit

    tape = run_over_sockets(tmp_path, config, train(0), train(1))
    (layout,) = [event for event in tape if event["event"] == "layout"]
    assert sum(layout["elements"]) == 6  # of the last layer alone
    for ledger in (event for event in tape if event["event"] == "ledger"):
        for row in ledger["fragments"]:
            assert row["processed"] == row["merged"] + row["lost"] + row["pending"] == 41 * 4
    theta = read_checkpoint(newest_whole(tmp_path / "syncer")).values
    assert {*BACKBONE} < theta.keys()
    assert not torch.equal(theta["net.0.weight"], started)
    together = [torch.equal(a, b) for a, b in zip(*seen, strict=True)]
    assert all(together[:10]) and not all(together[10:])
    if apply == "mix":  # a merge halves their distance
        apart = [(a - b).norm() for a, b in zip(*seen, strict=True)]
        assert any(after < 0.6 * before for before, after in pairwise(apart[16:]))
    else:  # after a merge both have one backbone
        assert any(together[16:])


@pytest.mark.parametrize(
    ("codec", "share", "error"),
    [("int4", 0.15, 0.1), pytest.param("int8", 0.27, 0.007, marks=pytest.mark.slow)],
)
def test_what_was_unfrozen_travels_by_the_codec_too(syncer, codec, share, error):
    """Both ways, from the first merge on that has it; and it comes to what it would without."""

    def run(codec):
        running = syncer(config(codec=codec, wait="overlap", overlap=0, fragments=1))
        barrier, modules = threading.Barrier(2), [Finetuned(7, 4000, 1e-4) for _ in range(2)]

        def train(index):
            modules[index].seen, ours = [], DecoupledDiLoCoStrategy(ADDRESS, learner=str(index))
            callbacks = [StartTogether(barrier), Unfreeze(2 + 8 * index)]
            return lambda: fit_plain(modules[index], loader(index), 41, ours, callbacks)

        run_threads(train(0), train(1))
        mine, theirs = (module.seen for module in modules)
        assert torch.equal(mine[39], theirs[39])
        up = [row["bytes"] for row in running.events("contribution")]
        return mine[39] - mine[0], max(up[-8:]), max(running.downloaded[-8:])

    moved, raw, _ = run("none")
    found, up, down = run(codec)
    assert max(up, down) < share * raw
    assert (found - moved).norm() < error * moved.norm()


class UnfreezeByEpoch(Unfreeze):
    """As Lightning's examples do it."""

    def finetune_function(self, pl_module, epoch, optimizer):
        if epoch == self.step:
            self.unfreeze_and_add_param_group(pl_module.net[0], optimizer)

    def on_train_batch_start(self, *_):
        """By epoch."""


EPOCH = 6  # steps


def config(learners=2, rejoin=10.0, **settings):
    algorithm = {"preset": "diloco", "fragments": 2, "sync_every": 4, **settings}
    # on a machine that is busy a learner may be silent for long
    timeouts = {"heartbeat": 10.0, "lease": 40.0, "rejoin": rejoin}
    return SyncerConfig.load({"algorithm": algorithm, "learners": learners, "timeouts": timeouts})


@pytest.mark.parametrize(
    ("at_step", "codec", "epoch"),
    [pytest.param(12, "none", EPOCH, marks=pytest.mark.slow), (24, "int8", 1)],
)
def test_a_cut_is_restored_with_the_learners_that_train_it(
    tmp_path, monkeypatch, at_step, codec, epoch
):
    """Learner 0 from step 6 on, learner 1 from step 18; the rest is as if there had been no cut.
    With epochs of one step the cut always falls between two of them."""
    monkeypatch.setattr("dd_lightning.protocol.syncer_core.PAUSE_SECONDS", WAIT_S)
    settings = config(wait="overlap", overlap=1, codec=codec)
    barrier = threading.Barrier(2)

    def note(trainer, module):
        module.epochs[trainer.global_step] = trainer.current_epoch

    def unfreezes(index):
        noting = pl.callbacks.LambdaCallback(on_train_epoch_start=note)
        return [UnfreezeByEpoch((6 + 12 * index) // epoch), noting]

    def made(seed):
        modules = [Finetuned(seed), Finetuned(seed)]
        for module in modules:
            module.seen, module.epochs = [], {}
        return modules

    undisturbed, restored = made(7), made(90)
    whole = Run(
        tmp_path / "whole", settings, 41, undisturbed, limit_train_batches=epoch,
        callbacks=lambda run, index: [StartTogether(barrier), *unfreezes(index)],
    )  # fmt: skip
    assert whole.execute() == "finished"
    folder, options = tmp_path / "cut", {"more": unfreezes, "limit_train_batches": epoch}
    cut = cut_and_throw_away(folder, settings, 41, made(7), at_step, **options)
    again = Run(
        folder, settings, 41, restored, cut="c1", limit_train_batches=epoch,
        callbacks=lambda run, index: unfreezes(index),
    )  # fmt: skip
    assert again.execute() == "finished"
    for mine, theirs in zip(restored, undisturbed, strict=True):
        assert_equal(values(mine), values(theirs))
    later = range(cut["learners"]["0"]["step"], 41)
    assert restored[0].epochs == {step: step // epoch for step in later if step % epoch == 0}


def test_a_resumed_syncer_and_learners_that_start_anew_have_the_trained_backbone(tmp_path):
    """The learners' own callbacks freeze it again; until they train it, it stays as it was."""
    first = [Finetuned(7), Finetuned(7)]
    for module in first:
        module.seen = []
    started = first[0].net[0].weight.detach().clone()
    run = Run(
        tmp_path, config(), 10_000, first, limit_train_batches=EPOCH,
        callbacks=lambda run, index: [
            UnfreezeByEpoch(1), *[AtStep(60, run.stop)] * (index == 0)
        ],
    )  # fmt: skip
    assert run.execute() == "interrupted"
    before = read_checkpoint(newest_whole(tmp_path / "syncer")).values
    assert not torch.equal(before["net.0.weight"], started)

    second = [Finetuned(8), Finetuned(9)]
    for module in second:
        module.seen = []
    options = {"resume": True, "limit_train_batches": EPOCH}
    again = Run(
        tmp_path, config(), 100, second,
        callbacks=lambda run, index: [UnfreezeByEpoch(90 // EPOCH)], **options,
    )  # fmt: skip
    assert again.execute() == "finished"
    for module in second:
        frozen = module.seen[: 90 // EPOCH * EPOCH - 100]
        assert frozen and all(torch.equal(one, before["net.0.weight"]) for one in frozen)
    after = read_checkpoint(newest_whole(tmp_path / "syncer")).values
    assert not torch.equal(after["net.0.weight"], before["net.0.weight"])


def test_a_learner_that_was_cut_off_hands_in_what_it_has_unfrozen(syncer):
    """Its connection breaks at the step after which it trains the backbone."""
    settings = config(learners=1, rejoin=WAIT_S, apply="rebase", wait="never", max_learners=2)
    running = syncer(settings)
    module = Finetuned(7)
    module.seen = []
    started = module.net[0].weight.detach().clone()

    def wait_for_the_join():
        until(lambda: len(running.events("join")) == 2)

    strategy = DecoupledDiLoCoStrategy(ADDRESS, learner="0")
    callbacks = [Unfreeze(10), AtStep(10, running.cut), AtStep(12, wait_for_the_join)]
    fit_plain(module, loader(), 24, strategy, callbacks)
    assert [join["continues"] for join in running.events("join")] == [False, True]
    (ledger,) = running.events("ledger")
    assert [row["merged"] for row in ledger["fragments"]] == [24 * 4] * 2
    assert not torch.equal(dict(running.theta.root.named_buffers())["net.0.weight"], started)
