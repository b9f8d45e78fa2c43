"""Over real sockets: Trainers as threads, the syncer with its own Trainer in the main thread."""

from __future__ import annotations

import subprocess
import sys
import threading

import pytest
import torch
from lightning.pytorch.strategies import StrategyRegistry

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import ContributionHeader
from dd_lightning.syncer.parts import newest_whole
from dd_lightning.theta import read_checkpoint
from dd_lightning.transport.pieces import KeptPayloads, Payloads, WrongPieces
from tests.diloco_reference import RECURRENCE, MergeAlone, Ramp, reference
from tests.socket_run import run_over_sockets
from tests.trainers import (
    WAIT_S,
    Regression,
    StartTogether,
    assert_equal,
    fit_plain,
    loader,
    values,
)

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]


def config(learners, **algorithm):
    return SyncerConfig.load({"algorithm": {"preset": "diloco", **algorithm}, "learners": learners})


@pytest.fixture
def run(tmp_path):
    """Runs functions of (address) as learners; returns the tape's events when all is over."""

    def execute(config, *learners):
        return run_over_sockets(tmp_path, config, *learners)

    return execute


def learner(module, batches, steps, index=0, callbacks=(), **options):
    def train(address):
        strategy = DecoupledDiLoCoStrategy(address, learner=str(index), **options)
        fit_plain(module, batches, steps, strategy, callbacks)

    return train


def of(tape, kind):
    return [event for event in tape if event["event"] == kind]


def test_one_learner_is_a_plain_run_that_merges_with_itself(run):
    ours, plain = Regression(1), Regression(1)
    alone = config(1, sync_every=4, outer={"lr": 1.0, "momentum": 0.0})
    tape = run(alone, learner(ours, loader(), 22))
    fit_plain(plain, loader(), 22, "auto", [MergeAlone(4)])
    assert_equal(values(ours), values(plain))
    (ledger,) = of(tape, "ledger")
    assert ledger["fragments"] == [{"processed": 88, "merged": 88, "lost": 0, "pending": 0}]


def test_no_round_due_is_plain_lightning(run):
    ours, plain = Regression(1), Regression(1)
    run(config(1, sync_every=1000, wait="never"), learner(ours, loader(), 20))
    fit_plain(plain, loader(), 20, "auto")
    assert_equal(values(ours), values(plain))


@pytest.mark.parametrize(("fragments", "sync_every", "overlap"), [(1, 5, 0), (4, 8, 0), (4, 8, 1)])
def test_equal_learners_are_bitwise_the_reference_loop(
    run, tmp_path, fragments, sync_every, overlap
):
    # over whole rounds, so that Θ at the end is the reference's too
    steps = {1: 30, 4: 32}[fragments] + overlap
    settings = config(2, fragments=fragments, sync_every=sync_every, overlap=overlap,
                      outer={"lr": 0.7, "momentum": 0.9})  # fmt: skip
    barrier, ours = threading.Barrier(2), [Regression(7), Regression(7)]
    tape = run(
        settings,
        *(
            learner(ours[i], loader(i), steps, i, [StartTogether(barrier)], data="none")
            for i in range(2)
        ),
    )
    copies = [Regression(7), Regression(7)]
    theta = reference(copies, [loader(0), loader(1)], steps, sync_every, fragments, overlap)
    for mine, copy in zip(ours, copies, strict=True):
        assert_equal(values(mine), values(copy))
    if fragments == 1:
        assert len(of(tape, "merge")) == steps // sync_every
        stored = read_checkpoint(newest_whole(tmp_path / "syncer")).values
        for name, value in theta.items():
            assert torch.equal(stored[name], value), name


def test_after_the_fit_a_module_gets_the_global_weights(run, tmp_path):
    ours, taken = Regression(1), Regression(2)

    def train(address):
        strategy = DecoupledDiLoCoStrategy(address, learner="0")
        with pytest.raises(ValueError, match="no fit has finished"):
            strategy.load_global(taken)
        fit_plain(ours, loader(), 22, strategy)
        strategy.load_global(taken)

    # no round but the last ones, which merge all steps at once: Θ goes a part of their way
    run(config(1, fragments=2, sync_every=1000, wait="never", outer={"lr": 0.3}), train)
    theta = read_checkpoint(newest_whole(tmp_path / "syncer")).values
    assert_equal(values(taken), theta)
    assert not torch.equal(ours.net[0].weight, taken.net[0].weight)


def test_of_a_contribution_that_is_cut_the_rest_comes_and_it_is_merged(run, tmp_path, monkeypatch):
    """The syncer's end breaks when it has three of its five pieces."""
    take_piece, take_kept = Payloads._take_piece, KeptPayloads.take
    cut, kept, came = [], [], []

    def break_once(self, *piece):
        uploads = [one for one in self.begun if isinstance(one, ContributionHeader)]
        if uploads and not cut and sum(self._queue[0][1].present) >= 3:
            cut.append((self.session, uploads[0]))
        if cut and cut[0][0] == self.session:
            raise WrongPieces("cut by the test")
        came.extend(one.payload.digest for one in uploads[:1] if cut)
        take_piece(self, *piece)

    def note_kept(self, *arguments):
        if found := take_kept(self, *arguments):
            kept.append(sum(found.present))
        return found

    monkeypatch.setattr("dd_lightning.transport.pieces.ANSWER_S", WAIT_S)
    monkeypatch.setattr(Payloads, "_take_piece", break_once)
    monkeypatch.setattr(KeptPayloads, "take", note_kept)
    settings = config(1, fragments=1, sync_every=4, overlap=0, codec="int8", apply="rebase")
    tape = run(settings, learner(Regression(width=1_000_000, lr=1e-8), loader(), 12))
    header = cut[0][1]
    rows = [row for row in tape if row["event"] == "contribution"]
    (row,) = [row for row in rows if row["round"] == header.round]
    assert (row["verdict"], row["digest"]) == ("accepted", header.payload.digest)
    assert row["generation"] == header.generation + 1 and kept[0] >= 3
    assert came.count(header.payload.digest) == 5 - kept[0]
    assert not [row for row in tape if row["event"] == "lost"]


def test_streaming_recurrence(run):
    module = Ramp()
    streaming = config(1, fragments=2, sync_every=6, outer={"lr": 2.0, "momentum": 0.0})
    run(streaming, learner(module, loader(), 10))
    assert module.seen == RECURRENCE


def test_the_import_does_not_import_lightning_and_registers_the_name():
    code = "import sys, dd_lightning, dd_lightning.lab.network; print('lightning' in sys.modules)"
    said = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert said.stdout == "False\n"
    assert "decoupled_diloco" in StrategyRegistry


@pytest.mark.slow
def test_lightning_knows_the_name_when_it_is_imported_later():
    code = (
        "import dd_lightning, lightning.pytorch;"
        "from lightning.pytorch.strategies import StrategyRegistry as registry;"
        "assert 'decoupled_diloco' in registry;"
        "import os; os.environ['DD_SYNCER'] = 'tcp://127.0.0.1:29400';"
        "assert isinstance(registry.get('decoupled_diloco'), dd_lightning.DecoupledDiLoCoStrategy)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=WAIT_S)
