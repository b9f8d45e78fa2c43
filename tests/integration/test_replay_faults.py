"""`replay` of runs in which something died: kills, rejoins, restarts of the syncer, late joins."""

from __future__ import annotations

import json
import warnings
from itertools import pairwise

import pytest

from dd_lightning.cli import main
from dd_lightning.records import read_tape
from tests.integration.test_replay import doctored, replayed

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    # Lightning, of a life that goes on from a checkpoint
    pytest.mark.filterwarnings("ignore:The dirpath has changed"),
]
DROPOUT = "task.module.gpt.dropout=0.1"
LONG = [
    "trainer.max_steps=60",
    "network=us_eu",
    "simulate.distribution=normal",
    "simulate.jitter=0.1",
    "simulate.restart_s=0.3",
    "chaos.min_left_s=0",
    "task.data.validation_samples=32",
    DROPOUT,
]
KILL = ["chaos=kill_learner", "chaos.at_step=25"]
SYNCER = ["chaos=kill_syncer", "chaos.at_step=25"]
OWN = "algorithm.clock=own"  # for cases that need learners which end at different times
STREAMING = ["algorithm=streaming", "algorithm.sync_every=6", "algorithm.fragments=3"]


def joins_of(folder):
    """(cause, where its inner state is from) of every join."""
    rows = [row for row in read_tape(folder / "tape.jsonl") if row["event"] == "join"]
    return {(row["cause"], row["state_from"]) for row in rows}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        pytest.param(
            [*KILL, "algorithm.apply=rebase", "algorithm.codec=int4"],
            ("join", "checkpoint"),
            id="kill, rebase",
        ),
        pytest.param(
            [*SYNCER, "algorithm.apply=mix", "algorithm.codec=int8"],
            ("re-attach", "self"),
            id="syncer, mix",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [*SYNCER, "algorithm.codec=bf16"],
            ("re-attach", "self"),
            id="syncer, bf16",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            ["algorithm.max_learners=3", "simulate.joins={2: 1.2}"],
            ("join", "peer"),
            id="a peer's state",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [*SYNCER, *STREAMING],
            ("re-attach", "self"),
            id="syncer, streaming",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_whatever_died_it_is_replayed_bit_for_bit(capsys, simulate, settings, expected):
    folder, summary = simulate(*LONG, *settings)
    assert expected in joins_of(folder)
    code, found = replayed(capsys, folder)
    assert (code, found["equal"], found["merges"]) == (0, True, summary["rounds"]), found


@pytest.mark.parametrize(
    "codec",
    [pytest.param("none", marks=pytest.mark.slow), pytest.param("bf16", marks=pytest.mark.slow)],
)
def test_a_learner_that_waits_for_room_longer_than_its_patience_hands_in_all(
    capsys, monkeypatch, simulate, codec
):
    """It is told to stay, gets rounds of its own, and all of that is replayed."""
    monkeypatch.setattr("dd_lightning.protocol.room.LEAST_ELEMENTS", 1)
    settings = ["trainer.max_steps=8", "algorithm.sync_every=6", "algorithm.fragments=6"]
    steps = ["simulate.step_s=100", "simulate.speeds=[1, 0.3]", "timeouts.finish=1e4", OWN]
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "the syncer did not confirm")
        folder, summary = simulate(*settings, *steps, *SMALL, f"algorithm.codec={codec}")
    tape = list(read_tape(folder / "tape.jsonl"))
    assert "unsent" not in {row["cause"] for row in tape if row["event"] == "lost"}
    is_last = [row["last"] for row in tape if row["event"] == "merge"]
    assert (True, False) in pairwise(is_last)
    code, found = replayed(capsys, folder)
    assert (code, found["equal"], found["merges"]) == (0, True, summary["rounds"]), found


def plan(*faults):
    """Settings of a plan with these faults."""
    text = ", ".join(f"{{{fault}}}" for fault in faults)
    return ["chaos=plan", f"chaos.faults=[{text}]", "chaos.min_left_s=0", "chaos.not_before=start"]


WAIT = "algorithm.wait=overlap"
SMALL = ["task.data.batch_size=1", "task.module.gpt.width=16"]
FAR = ["network=us_eu", "algorithm.codec=none", "simulate.restart_s=0.3"]
SLOW_ROUNDS = ["trainer.max_steps=40", "algorithm.sync_every=24", "algorithm.fragments=6"]


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(
            [
                "algorithm=streaming",
                "algorithm.overlap=2",
                "network=us_eu",
                "simulate.joins={1: 3}",
                "simulate.leaves={0: 4.3}",
            ],
            id="its answer to a pull came too late",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [
                *SLOW_ROUNDS,
                WAIT,
                "learners=3",
                "simulate.leaves={0: 2.23}",
                *SMALL,
                *plan(
                    "kind: partition, target: 2, at_s: 0.45, seconds: 0.3",
                    "kind: kill_syncer, target: syncer, at_s: 1.39",
                ),
            ],
            id="it was told of a closed round and waited no longer",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [
                "algorithm=diloco",
                "network=three_continents",
                *plan("kind: partition, target: 0, at_s: 1.18, seconds: 2"),
            ],
            id="its work was merged while it was cut off",
        ),
        pytest.param(
            [
                *SLOW_ROUNDS,
                WAIT,
                "algorithm.overlap=0",
                "algorithm.apply=mix",
                "network=three_continents",
                *plan("kind: partition, target: 1, at_s: 2.67, seconds: 5"),
            ],
            id="its contribution was lost with the connection",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [
                "algorithm=diloco",
                *SLOW_ROUNDS,
                "algorithm.apply=mix",
                "network=three_continents",
                "seed=55",
                *SMALL,
                *plan(
                    "kind: partition, target: 1, at_s: 2.67, seconds: 5",
                    "kind: partition, target: 0, at_s: 3.93, seconds: 2",
                    "kind: kill, target: 0, at_s: 4.8",
                ),
            ],
            id="its last work was handed in before it got newer weights",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_a_learner_that_waits_knows_what_it_knew_in_the_run(capsys, simulate, settings):
    folder, _ = simulate(*settings)
    code, found = replayed(capsys, folder)
    assert (code, found["equal"]) == (0, True), found


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(
            [*STREAMING, *SYNCER, "trainer.max_steps=40"],
            id="whole fragments after a restart",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [
                *STREAMING,
                "trainer.max_steps=40",
                "algorithm.codec=none",
                "simulate.joins={1: 4.5}",
                "timeouts.heartbeat=1",
                "timeouts.lease=3",
                "timeouts.reanchor=3",
                "timeouts.round=3",
            ],
            id="it gave up waiting and ran ahead",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [*FAR, "algorithm=streaming", "algorithm.sync_every=12", "simulate.speeds=[1,0.8]"],
            id="it applied while it waited",
        ),
        pytest.param(
            [*FAR, "algorithm=streaming", "algorithm.fragments=6", "algorithm.overlap=4"],
            id="it answered pulls while it waited",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [*FAR, "trainer.max_steps=23", *plan("kind: kill_syncer, target: syncer, at_s: 1.65")],
            id="finished, it applied two versions of one fragment",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            [
                *FAR,
                WAIT,
                "algorithm.fragments=6",
                "algorithm.sync_every=12",
                "simulate.speeds=[1,0.8]",
                *plan("kind: partition, target: 0, at_s: 1.97, seconds: 2"),
            ],
            id="finished, it joined again",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_a_learner_that_waited_for_room_is_replayed(capsys, simulate, monkeypatch, settings):
    monkeypatch.setattr("dd_lightning.protocol.room.LEAST_ELEMENTS", 1)
    folder, _ = simulate("chaos.min_left_s=0", OWN, *SMALL, *settings)
    code, found = replayed(capsys, folder)
    assert (code, found["equal"]) == (0, True), found


@pytest.mark.slow
def test_two_lives_of_a_learner_are_merged_in_one_round(capsys, simulate):
    folder, _ = simulate(
        "trainer.max_steps=40",
        "algorithm.grace_cap=2",  # so that its last upload waits for a round at the kill
        OWN,
        *plan(
            "kind: partition, target: 0, at_s: 0.3, seconds: 5", "kind: kill, target: 1, at_s: 2.9"
        ),
    )
    merges = [row for row in read_tape(folder / "tape.jsonl") if row["event"] == "merge"]
    assert any(row["contributors"].count("1") == 2 for row in merges)
    code, found = replayed(capsys, folder)
    assert (code, found["equal"]) == (0, True), found


@pytest.mark.slow
def test_a_learner_that_waits_is_cut_off_and_goes_on_once_it_is_back(capsys, simulate):
    folder, summary = simulate(
        "trainer.max_steps=40",
        WAIT,
        *plan("kind: partition, target: 1, at_s: 0.8, seconds: 2"),
    )
    assert ("re-attach", "self") in joins_of(folder)
    assert summary["seconds"] < 10  # 2 s of steps, 2 s of the cut, and not timeouts.round = 60 s
    code, found = replayed(capsys, folder)
    assert (code, found["equal"]) == (0, True), found


@pytest.mark.slow
def test_a_finished_learner_tells_a_restarted_syncer_what_it_holds_now(capsys, simulate):
    """Not what it held at its last step: the undone merges would count as work that it kept."""
    steps = ["trainer.max_steps=27", "simulate.speeds=[1, 0.8]", "algorithm.quorum=1", OWN]
    rounds = ["algorithm.apply=rebase", "algorithm.fragments=6", "algorithm.sync_every=12"]
    kill = plan("kind: kill_syncer, target: syncer, at_s: 2.31")
    folder, _ = simulate(*steps, *rounds, *FAR, *SMALL, *kill)
    tape = list(read_tape(folder / "tape.jsonl"))
    assert 27 in [row["step"] for row in tape if row["event"] == "join"]
    assert {row["cause"] for row in tape if row["event"] == "lost"} == {"rollback"}
    code, found = replayed(capsys, folder)
    assert (code, found["equal"]) == (0, True), found


@pytest.fixture(scope="module")
def restarted(simulate):
    """A run whose syncer was killed, under rebase."""
    folder, _ = simulate(*LONG, *SYNCER, "chaos.at_step=30", "algorithm.apply=rebase")
    return folder


@pytest.mark.slow
def test_merges_that_a_restart_undid_are_played_and_superseded(capsys, restarted):
    rows = list(read_tape(restarted / "tape.jsonl"))
    (restart,) = [row for row in rows if row["event"] == "syncer_start" and row["epoch"] == 2]
    merges = [row for row in rows if row["event"] == "merge"]
    undone = [
        row
        for row in merges
        if row["epoch"] == 1 and row["version"][1] > restart["versions"][row["fragment"]][1]
    ]
    assert undone and any(row["reanchor"] for row in merges)
    code, found = replayed(capsys, restarted)
    assert code == 0 and found["merges"] == len(merges), found


def test_a_tape_whose_restart_went_back_to_no_state_of_the_run_is_refused(
    capsys, restarted, tmp_path
):
    def change(event):
        if event["event"] == "syncer_start" and event["epoch"] == 2:
            event["versions"][0][1] += 90
        return event

    assert main(["replay", str(doctored(restarted, tmp_path, change))]) == 2
    assert "at which the event log's merges never were" in capsys.readouterr().err


def test_what_is_not_replayed_is_refused_by_name(capsys, restarted, tmp_path):
    def baseline(event):
        if event["event"] == "run":
            event["config"]["algorithm"]["preset"] = "data_parallel"
        return event

    def poisoned(event):
        if event["event"] == "fault":
            event |= {"action": "poison", "target": "1", "fired": 1.0}
        return event

    def grouped(event):
        if event["event"] == "join":
            event["ranks"] = 2
        return event

    def cut(event):
        if event["event"] == "syncer_start" and event["epoch"] == 2:
            event["restored_from"] = "cut-7"
        return event

    for number, (change, text) in enumerate(
        [(poisoned, "overwrote parameters of learner 1"), (grouped, "a group of 2 ranks"),
         (cut, "from distributed checkpoint cut-7"), (baseline, "algorithm=data_parallel")]
    ):  # fmt: skip
        to = tmp_path / str(number)
        to.mkdir()
        assert main(["replay", str(doctored(restarted, to, change))]) == 2
        assert text in capsys.readouterr().err


def test_a_donor_that_is_not_on_the_tape_is_refused(capsys, restarted, tmp_path):
    def change(event):
        if event["event"] == "join" and event["learner"] == "0":
            event["state_from"] = "peer"
        return event

    folder = doctored(restarted, tmp_path, change)
    assert main(["replay", str(folder), "--json"]) == 2
    said = capsys.readouterr()
    assert "does not say from which" in said.err and not said.out
    with pytest.raises(json.JSONDecodeError):
        json.loads(said.out)
