"""In each training loop a slow and a late learner follow the run, and end with the others."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from dd_lightning.learner.learner import Learner
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.records import read_tape
from tests.forked import FORKS
from tests.support.loops import ADDRESS, LOOPS, ROWS, Net, Rows
from tests.trainers import WAIT_S, assert_equal, run_threads, values

pytestmark = pytest.mark.integration
STEPS, H, STEP_S = 48, 9, 0.03
EACH_LOOP = [pytest.param(one, marks=[pytest.mark.slow] * (one == "hugging_face")) for one in LOOPS]


def config(learners, **more):
    algorithm = {"preset": "short_run", "sync_every": H, "fragments": 2, "codec": "none"}
    return SyncerConfig.load({"algorithm": algorithm, "learners": learners, **more})


def train(loop, name, step_s, after=lambda made: None, **options):
    """The final weights, and for each step the position whose rate it had."""
    model, positions, thread = Net(), [], threading.current_thread()

    def note(optimizer, *_):
        if threading.current_thread() is thread and isinstance(optimizer, torch.optim.AdamW):
            positions.append(round(0.02 / optimizer.param_groups[0]["lr"] - 1))

    def rest(made):
        after(made)
        time.sleep(step_s)

    with register_optimizer_step_post_hook(note):
        LOOPS[loop](model, Rows(name), STEPS, rest, learner=name, **options)
    return values(model), positions


def assert_one_clock(fast, slow, late):
    assert len(slow[1]) < 0.7 * STEPS and late[1][0] >= STEPS // 3 - H
    for weights, positions in (fast, slow, late):
        assert positions == sorted(positions) and STEPS - H <= positions[-1] < STEPS
        assert_equal(weights, fast[0])


# Hugging Face's Trainers share global state, so they need the processes of the last test.
@pytest.mark.parametrize("loop", ["plain", "fabric", "trainer"])
def test_a_slow_and_a_late_learner_end_with_the_others_on_the_global_weights(syncer, loop):
    running, found = syncer(config(3)), {}
    begun, is_time, has_come = threading.Barrier(2), threading.Event(), threading.Event()

    def meet(made):
        if made == 1:
            begun.wait(WAIT_S)

    def lead(made):
        meet(made)
        if made >= STEPS // 3:
            is_time.set()
            has_come.wait(10 * STEP_S)  # a busy machine may take long to make a Trainer

    def lag(made):
        meet(made)
        if is_time.is_set():
            has_come.wait(40 * STEP_S)  # it stays four times as slow meanwhile

    def late():
        assert is_time.wait(WAIT_S)
        found[2] = train(loop, 2, STEP_S, lambda _: has_come.set())

    run_threads(
        lambda: found.update({0: train(loop, 0, STEP_S, lead)}),
        lambda: found.update({1: train(loop, 1, 4 * STEP_S, lag)}),
        late,
    )
    assert_one_clock(found[0], found[1], found[2])
    assert_equal({f"net.{name}": one for name, one in found[0][0].items()}, running.parameters())


@pytest.mark.parametrize("loop", EACH_LOOP)
def test_a_loop_trains_beyond_its_max_steps_until_the_budget_is_merged(syncer, loop):
    running = syncer(config(1, budget_tokens=2 * STEPS * ROWS))
    _, positions = train(loop, 0, 0.01)
    assert running.core.run.has_met_budget and len(positions) >= 2 * STEPS
    assert abs(positions[STEPS] - STEPS / 2) <= H and STEPS - H <= positions[-1] < STEPS


def plain_loop(name, step_s, begun, lr=0.02, max_steps=STEPS):
    """It counts its own steps, and its scheduler refuses to go beyond them."""
    model = Net()
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, lr, total_steps=STEPS)
    options = {"scheduler": scheduler, "max_steps": max_steps, "syncer": ADDRESS, "learner": name}
    with Learner(model, optimizer, **options) as learner:
        learner.start()
        begun.wait(WAIT_S)
        for _ in range(STEPS):
            model(torch.randn(ROWS, 3))["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            learner.step(tokens=ROWS)
            time.sleep(0 if learner.has_finished else step_s)
    return values(model), learner.own_steps


def two_plain_loops(first, second):
    begun, found = threading.Barrier(2), {}
    run_threads(
        lambda: found.update({0: plain_loop(0, begun=begun, **first)}),
        lambda: found.update({1: plain_loop(1, begun=begun, **second)}),
    )
    return found[1]


def test_a_loop_that_never_asks_whether_it_is_done_keeps_the_global_weights(syncer, caplog):
    running = syncer(config(2))
    weights, steps = two_plain_loops({"step_s": STEP_S}, {"step_s": 4 * STEP_S})
    assert_equal(weights, running.parameters())
    assert steps < STEPS and "end the loop when `learner.done`" in caplog.text


def test_a_loop_without_max_steps_makes_all_its_steps(syncer):
    syncer(config(2, timeouts={"finish": 0.01}))
    endless = {"max_steps": None}
    assert two_plain_loops({"step_s": 0, **endless}, {"step_s": 0.01, **endless})[1] == STEPS


def test_a_rate_far_from_the_others_is_a_warning(syncer):
    running = syncer(config(2))
    two_plain_loops({"step_s": STEP_S}, {"step_s": STEP_S, "lr": 0.002})
    said = {row["text"] for row in running.events("warning")}
    assert sum("trains at learning rate" in text for text in said) == 1


def in_a_process(loop, name, address, folder, ready, is_time):
    if loop == "hugging_face":
        from transformers import Trainer  # noqa: F401 (it takes seconds)
    torch.optim.AdamW(Net().parameters())  # as does the first optimizer
    ready.wait(5 * WAIT_S)
    assert name != 2 or is_time.wait(WAIT_S)
    step_s = 0.9 if name == 1 else 0.3
    found = train(
        loop, name, step_s, lambda made: made == STEPS // 3 and is_time.set(), syncer=address
    )
    torch.save(found, folder / f"{name}.pt")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("loop", LOOPS)
def test_the_same_with_processes_and_sockets(tmp_path, loop):
    command = [sys.executable, "-m", "dd_lightning.cli", "syncer", "--run-dir", tmp_path / "run"]
    command += ["learners=3", f"algorithm.sync_every={H}", "algorithm.fragments=2"]
    learners = []
    with subprocess.Popen(command, stdout=subprocess.PIPE) as syncer:
        try:
            address = json.loads(syncer.stdout.readline())["listening"]
            shared = (address, tmp_path, FORKS.Barrier(3), FORKS.Event())
            for name in range(3):
                learners.append(FORKS.Process(target=in_a_process, args=(loop, name, *shared)))
                learners[-1].start()
            for one in learners:
                one.join(8 * WAIT_S)
            assert [one.exitcode for one in learners] == [0] * 3 and syncer.wait(WAIT_S) == 0
        finally:
            for one in (syncer, *learners):
                one.kill()
    assert_one_clock(*(torch.load(tmp_path / f"{name}.pt") for name in range(3)))
    warnings = [
        row["text"] for row in read_tape(tmp_path / "run/tape.jsonl") if row["event"] == "warning"
    ]
    assert not any("learning rate" in text for text in warnings)
