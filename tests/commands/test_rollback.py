"""`dd-lightning rollback` on real syncers: live, stopped, and into a new folder."""

from __future__ import annotations

import contextlib
import json
import shlex
import threading
import time

import pytest
import torch

from dd_lightning.cli import main
from dd_lightning.records import read_tape
from dd_lightning.syncer.folder import newest_checkpoint
from dd_lightning.syncer.history import read_core, read_history
from dd_lightning.syncer.parts import Choice, find_checkpoint, newest_whole, syncer_folders
from dd_lightning.theta import read_checkpoint, read_whole
from dd_lightning.transport.addresses import each_syncer
from tests.support.loops import LOOPS, Net, Rows
from tests.syncer_process import END_S, Syncer, until
from tests.trainers import run_threads

pytestmark = [pytest.mark.integration, pytest.mark.slow]
STEPS = 200
SETTINGS = (
    "learners=1",
    f"max_steps={STEPS}",
    "algorithm.fragments=2",
    "algorithm.sync_every=6",
    "checkpoint_every_s=0.1",
    "checkpoint_keep=1000",
)


@pytest.fixture
def start():
    """Starts a syncer's process, which does not outlive the test."""
    with contextlib.ExitStack() as stack:

        def started(folder, *arguments):
            syncer = Syncer(folder, *arguments)
            stack.callback(syncer.kill)
            return syncer

        yield started


def watched():
    """A model, and its weights before each step."""
    model, seen = Net(), []
    model.register_forward_pre_hook(
        lambda *_: seen.append({f"net.{k}": v.clone() for k, v in model.state_dict().items()})
    )
    return model, seen


def same(first, second):
    return first.keys() == second.keys() and all(torch.equal(first[k], second[k]) for k in first)


def weights(run):
    return read_checkpoint(newest_whole(run / "syncer")).values


def paced(_):
    time.sleep(0.02)


@pytest.mark.parametrize(("loop", "parts"), [*((loop, 1) for loop in LOOPS), ("plain", 2)])
def test_a_live_run_goes_back_and_its_learner_follows(tmp_path, start, loop, parts):
    run, is_back, wanted = tmp_path / "run", threading.Event(), {}
    shards = [[f"shard={index}/{parts}"] * (parts > 1) for index in range(parts)]
    syncers = [start(run, *SETTINGS, *shard) for shard in shards]
    folders = [run / one for one in each_syncer(str(run))[:1]]
    address, (model, seen) = ",".join(one.address for one in syncers), watched()

    def after(made):
        is_back.wait(0.5 if made > 100 else 0)  # steps are left, however long the rollback takes
        paced(made)

    def operator():
        until(lambda: len(seen) > 100)
        wanted.update(read_whole(find_checkpoint(syncer_folders(run)[0], Choice(step=40))).values)
        assert main(["rollback", address, "--to-checkpoint", *["step-9-9.ckpt"] * parts]) == 1
        assert main(["rollback", address, "--to-step", "40"]) == 0
        is_back.set()

    def learner():
        LOOPS[loop](model, Rows(0), STEPS, after, syncer=address, learner="a")

    run_threads(learner, operator)
    assert [one.end(END_S) for one in syncers] == [0] * parts
    assert any(same(one, wanted) for one in seen[100:])
    assert len(seen) > STEPS + 50  # its schedule went back
    for folder in folders:
        tape = list(read_tape(folder / "tape.jsonl"))
        merged = [row for row in tape if row.get("verdict") == "accepted" and row["epoch"] > 1]
        assert merged and all(row["base_version"][0] > 1 for row in merged)
        assert not any(row.get("reanchor") for row in tape)
        summary = json.loads((folder / "summary.json").read_text())
        assert summary["rollbacks"][0]["to_step"] <= 40 < summary["rollbacks"][0]["from_step"]
        for index, row in enumerate(summary["per_learner"]["a"]["ledger"]):
            rows = [one for one in tape if one.get("fragment") == index]
            undone = next(one["tokens"] for one in rows if one.get("cause") == "rollback")
            accepted = sum(one["tokens"] for one in rows if one.get("verdict") == "accepted")
            assert row["merged"] == accepted - undone
            assert row["processed"] == row["merged"] + row["lost"]


def test_a_simulated_run_goes_back_and_its_printed_command_goes_on_from_there(tmp_path, capsys):
    run = tmp_path / "run"
    simulated = [
        "experiment=smoke",
        "mode=simulate",
        "checkpoint.every_s=1",
        "trainer.max_steps=60",
    ]
    assert main(["launch", *simulated, f"hydra.run.dir={run}"]) == 0
    last = weights(run)
    assert main(["rollback", str(run), "--to-step", "40"]) == 0
    printed = capsys.readouterr().out.partition("from there: dd-lightning ")[2].splitlines()[0]
    earlier = weights(run)
    assert not same(earlier, last)
    assert main(shlex.split(printed)) == 0
    assert not same(weights(run), earlier)
    summary = json.loads((run / "summary.json").read_text())
    assert summary["status"] == "finished" and summary["rollbacks"][0]["to_step"] == 40
    for learner in summary["per_learner"].values():  # it has made the undone steps again
        assert learner["steps"] == pytest.approx(60 + 20, abs=1)


def test_a_stopped_run_goes_back_and_forth_and_branches(tmp_path, start, capsys):
    run, branch = tmp_path / "run", tmp_path / "cool down"

    def train(syncer, steps, **options):
        model, seen = watched()
        LOOPS["plain"](model, Rows(0), steps, paced, syncer=syncer.address, learner="a", **options)
        assert syncer.end(END_S) == 0
        return seen

    train(start(run, *SETTINGS), STEPS, folder=tmp_path)
    history, last = read_history(run / "syncer"), weights(run)
    accounts = read_core(newest_checkpoint(run / "syncer"))["accounts"]
    middle = next(one for one in history if one.step <= 150)
    wanted = read_checkpoint(run / "syncer" / middle.file).values

    assert main(["rollback", str(run), "--to-step", "150", "--into", str(run)]) == 2
    assert main(["rollback", str(run), "--to-step", "150", "--into", str(branch)]) == 0
    assert read_history(run / "syncer") == history
    with pytest.warns(UserWarning, match="empty inner optimizer"):
        seen = train(start(branch, "--resume", "max_steps=170"), 170)
    assert same(seen[0], wanted) and len(seen) == 170 - middle.step

    assert main(["rollback", str(run), "--to-step", "150"]) == 0
    assert same(weights(run), wanted) and read_history(run / "syncer")[0].step == middle.step
    undo = capsys.readouterr().out.partition("to undo it: dd-lightning ")[2]
    assert main(shlex.split(undo)) == 0
    core = read_core(newest_checkpoint(run / "syncer"))
    assert same(weights(run), last) and core["accounts"] == accounts
    assert not any(core["past"]["a"]["lost"])

    assert main(["rollback", str(run), "--to-step", "150"]) == 0
    seen = train(start(run, "--resume"), STEPS, folder=tmp_path)  # from its own checkpoint
    assert same(seen[0], wanted) and len(seen) == STEPS - middle.step
