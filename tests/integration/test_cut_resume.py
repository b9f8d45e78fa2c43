"""Consistent cuts over real sockets: everything is thrown away, and goes on from the cut."""

from __future__ import annotations

import threading

import pytest
import torch

from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.syncer.folder import complete_cuts
from dd_lightning.syncer.parts import newest_whole
from dd_lightning.theta import read_checkpoint
from tests.cut_runs import Batches, Model, Run, cut_and_throw_away
from tests.trainers import WAIT_S, StartTogether, assert_equal, loader, values

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]


def config(learners: int, **algorithm) -> SyncerConfig:
    algorithm = {"outer": {"lr": 0.7, "momentum": 0.9}, **algorithm}
    # a learner that attaches anew takes its clock from the run's: not on a machine that is busy
    timeouts = {"heartbeat": 10.0, "lease": 40.0}
    values = {"algorithm": {"preset": "diloco", **algorithm}, "timeouts": timeouts}
    return SyncerConfig.load(values | {"learners": learners, "run_id": "r"})


def theta_of(run: Run) -> dict[str, torch.Tensor]:
    """Θ at the run's end."""
    path = newest_whole(run.folder / "syncer")
    return read_checkpoint(path).values


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a machine that is busy a step may take seconds; a learner paused for it leaves rosters."""
    monkeypatch.setattr("dd_lightning.protocol.syncer_core.PAUSE_SECONDS", WAIT_S)


def digests(run: Run, rounds: int) -> dict[int, str]:
    """Of Θ's fragment after each of the first so many rounds; a later merge of a number counts."""
    merges = [event for event in run.tape() if event["event"] == "merge"]
    return {merge["round"]: merge["digest"] for merge in merges if merge["round"] <= rounds}


@pytest.mark.parametrize(
    ("learners", "optimizer", "algorithm"),
    [
        (2, "sgd", {"fragments": 4, "sync_every": 8, "overlap": 1, "codec": "int4"}),
        *(
            pytest.param(
                2,
                "sgd",
                {"fragments": 4, "sync_every": 8, "overlap": 1, "codec": codec},
                id=codec,
                marks=pytest.mark.slow,
            )
            for codec in ("bf16", "int8")
        ),
        pytest.param(
            3, "adamw", {"fragments": 4, "sync_every": 8, "overlap": 2}, marks=pytest.mark.slow
        ),
        pytest.param(
            2, "adamw", {"fragments": 1, "sync_every": 5, "overlap": 0}, marks=pytest.mark.slow
        ),
    ],
)
def test_from_a_cut_on_the_run_is_bitwise_the_uninterrupted_one(
    tmp_path, learners, optimizer, algorithm
) -> None:
    # the last step applies the last round; what the others still hold is handed in at the end, in
    # rounds whose numbers depend on who ends first, so Θ is compared up to there
    steps = 40 + algorithm["overlap"]
    rounds = 40 * algorithm["fragments"] // algorithm["sync_every"]
    settings = config(learners, wait="overlap", **algorithm)
    barrier = threading.Barrier(learners)
    undisturbed = [Model(7, optimizer) for _ in range(learners)]
    whole = Run(
        tmp_path / "whole", settings, steps, undisturbed,
        callbacks=lambda run, index: [StartTogether(barrier)],
    )  # fmt: skip
    assert whole.execute() == "finished"

    folder = tmp_path / "cut"
    thrown = [Model(7, optimizer) for _ in range(learners)]
    manifest = cut_and_throw_away(folder, settings, steps, thrown, at_step=11)
    recorded = {row["step"] for row in manifest["learners"].values()}
    assert len(recorded) == 1 and 11 < recorded.pop() < steps
    assert complete_cuts(folder / "syncer") == ["c1"] and not manifest["without"]

    restored = [Model(90 + i, optimizer) for i in range(learners)]
    again = Run(folder, settings, steps, restored, cut="c1")
    assert again.execute() == "finished"
    for mine, theirs in zip(restored, undisturbed, strict=True):
        assert_equal(values(mine), values(theirs))
    assert len(digests(whole, rounds)) == rounds
    assert digests(again, rounds) == digests(whole, rounds)
    if algorithm["fragments"] == 1:  # nothing is left to hand in
        assert_equal(theta_of(again), theta_of(whole))
    start = [event for event in again.tape() if event["event"] == "syncer_start"][-1]
    assert start["restored_from"] == "c1"


@pytest.mark.parametrize("data", [Batches, lambda index: loader(index, shuffle=True)])
def test_going_back_to_the_end_of_an_epoch_skips_no_hook(tmp_path, data) -> None:
    class Counting(Model):
        def __init__(self):
            super().__init__(7)
            self.hooks = []

        def on_train_epoch_start(self):
            self.hooks.append(("start", self.current_epoch, self.global_step))

        def on_train_epoch_end(self):
            self.hooks.append(("end", self.current_epoch, self.global_step))

        def on_save_checkpoint(self, checkpoint):
            checkpoint["hooks"] = list(self.hooks)

        def on_load_checkpoint(self, checkpoint):
            self.hooks = checkpoint["hooks"]

    settings = config(2, wait="overlap", fragments=1, sync_every=5, overlap=0)
    options = {"data": data, "limit_train_batches": 1}  # so every batch is its epoch's last
    cut_and_throw_away(tmp_path, settings, 40, [Counting(), Counting()], at_step=11, **options)
    restored = [Counting(), Counting()]
    assert Run(tmp_path, settings, 40, restored, cut="c1", **options).execute() == "finished"
    expected = [hook for at in range(40) for hook in (("start", at, at), ("end", at, at + 1))]
    assert [module.hooks for module in restored] == [expected, expected]


def test_without_waiting_the_restored_run_ends_with_an_exact_ledger(tmp_path) -> None:
    settings = config(2, wait="never", fragments=2, sync_every=6, quorum=1)
    modules = [Model(7), Model(7)]
    manifest = cut_and_throw_away(tmp_path, settings, 50_000, modules, at_step=20)
    steps = 40 + max(row["step"] for row in manifest["learners"].values())
    again = Run(tmp_path, settings, steps, [Model(90), Model(91)], cut="c1")
    assert again.execute() == "finished"
    tape = again.tape()
    start = [i for i, event in enumerate(tape) if event["event"] == "syncer_start"][-1]
    joins = [event for event in tape[start:] if event["event"] == "join"]
    assert {join["learner"]: join["former"] for join in joins} == {
        name: row["incarnation"] for name, row in manifest["learners"].items()
    }
    ledgers = [event for event in tape[start:] if event["event"] == "ledger"]
    assert len(ledgers) == 2
    for row in [row for ledger in ledgers for row in ledger["fragments"]]:
        assert row["processed"] == 4 * steps == row["merged"] + row["lost"]
        assert row["pending"] == 0
