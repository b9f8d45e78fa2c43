"""Two real processes, their simulation and their replay: the same Θ after every merge."""

from __future__ import annotations

import pytest

from dd_lightning.records import read_tape
from tests.chaos_runs import RUN_TIMEOUT_S, run_with
from tests.integration.test_replay import replayed

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.slow]
STEP_S = 0.05
STEPS, EVERY = 48, 12
SETTINGS = (
    "learners=2",
    "algorithm=diloco",  # everybody is waited for: the network decides nothing
    "algorithm.fragments=1",
    f"algorithm.sync_every={EVERY}",
    "algorithm.min_learners=all",
    f"launcher.step_floor_s={STEP_S}",
    f"simulate.step_s={STEP_S}",
    f"trainer.max_steps={STEPS}",
    "evaluate.every_s=100",
    "logger=csv",
    "task.data.batch_size=2",
    "task.data.max_bytes=300000",
    "task.module.gpt.width=32",
    "task.module.gpt.dropout=0.1",
)


def scheduled_merges(folder):
    """Digest of Θ after each merge before a learner is finishing, and what learners held: the end
    takes what comes in time."""
    rows = list(read_tape(folder / "tape.jsonl"))
    scheduled = [row for row in rows if row["event"] == "merge" and row["round"] < STEPS // EVERY]
    digests = {row["round"]: (row["contributors"], row["digest"]) for row in scheduled}
    held = {
        (row["round"], row["learner"]): (row["step"], row["digest"])
        for row in rows
        if row["event"] == "contribution" and row["round"] in digests
    }
    return digests, held


@pytest.mark.timeout(2 * RUN_TIMEOUT_S)
def test_a_run_of_processes_is_its_simulation_bit_for_bit(tmp_path):
    real = run_with(tmp_path / "real", tmp_path / "data", *SETTINGS)
    # a process is up when it is up: the simulated learner joins at the same step of the other, and
    # after it, because the first one's weights are the run's
    late = {j["learner"]: STEP_S * (j["clock"] + 0.4) for j in real.of("join")[1:]}
    joins = ", ".join(f"{learner}: {at_s}" for learner, at_s in late.items())
    run_with(
        tmp_path / "simulated",
        tmp_path / "data",
        *SETTINGS,
        "mode=simulate",
        f"simulate.joins={{{joins}}}",
    )
    merges, held = scheduled_merges(tmp_path / "real")
    assert len(merges) == STEPS // EVERY - 1
    assert (merges, held) == scheduled_merges(tmp_path / "simulated")


@pytest.mark.timeout(RUN_TIMEOUT_S + 120)
def test_processes_are_replayed_although_their_syncer_died_before_it_heard_of_an_apply(
    capsys, tmp_path
):
    """What a learner did while the syncer was away is on the tape through its next join."""
    run = run_with(
        tmp_path / "run",
        tmp_path / "data",
        "chaos=kill_syncer",
        "chaos.at_step=60",
        "chaos.min_left_s=0",
        "trainer.max_steps=180",
        "launcher.step_floor_s=0.02",
        "checkpoint.every_s=0.5",
        "evaluate.every_s=100",
        "algorithm.sync_every=6",
        "algorithm.fragments=3",
        "task.data.batch_size=2",
        "task.data.validation_samples=32",
        "task.module.gpt.dropout=0.1",
    )
    assert len(run.of("syncer_start")) == 2
    assert {row["cause"] for row in run.of("join")} >= {"re-attach"}
    code, found = replayed(capsys, run.folder)
    assert (code, found["equal"], found["merges"]) == (0, True, run.summary["rounds"]), found
