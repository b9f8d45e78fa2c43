"""Several syncers, each with a part of the model: learners and commands treat them as one."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import threading

import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import LambdaCallback

from dd_lightning.commands import checkpoint, export, status, stop
from dd_lightning.commands.status import Asker
from dd_lightning.errors import ExitCode
from dd_lightning.learner import CannotTakePart
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import Join
from dd_lightning.records import read_tape
from dd_lightning.syncer.folder import list_checkpoints, newest_checkpoint
from dd_lightning.syncer.parts import with_parts
from dd_lightning.syncer.settings import parse
from dd_lightning.syncer.shards.first import HOLD_S
from dd_lightning.theta import load_parameters, parameters_sha256
from dd_lightning.transport.addresses import free_pair, parse_address
from dd_lightning.transport.learner_channel import LearnerChannel
from dd_lightning.transport.rendezvous import lookup
from tests.conformance.jobs import JOB, SYNCHRONOUS, learner
from tests.crash_checks import check_run, processed
from tests.crash_roles import TOKENS, Learner, Syncer
from tests.cut_runs import Batches, Model
from tests.syncer_process import until
from tests.trainers import (
    QUIET,
    WAIT_S,
    Regression,
    assert_equal,
    fit_plain,
    loader,
    run_threads,
    values,
)

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]
FIRST = "run/shard-0-of-2"


def has_exact_account(rows, learners):
    """Every token of every fragment is somewhere."""
    assert {row["learner"] for row in rows} == set(learners)
    for row in rows:
        for one in row["fragments"]:
            assert one["processed"] == one["merged"] + one["lost"] + one["pending"] > 0


@pytest.mark.parametrize("others", [["tcp://a:1"], ["tcp://a:1", "b:29400"]])
def test_the_first_syncer_is_told_the_addresses_of_all_others(others):
    with pytest.raises(ValueError, match=r"other_shards.*tcp://HOST:PORT of each of the 2 after"):
        SyncerConfig.load({"shard": "0/3", "other_shards": others})


class Roles(contextlib.ExitStack):
    """Two syncers and their learners, which find them by the folder. What is left is killed."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.run = folder, folder / "run"

    def syncer(self, part, number=1, plan="", *settings, port=0):
        more = ("--shard", f"{part}/2", "algorithm.fragments=4", *settings)
        syncer = Syncer(self.folder, number, plan, port, *more, name=f"syncer{part}-{number}")
        self.callback(syncer.kill)
        syncer.address = syncer.said()["listening"]
        return syncer

    def learner(self, name, plan="", address=None):
        learner = Learner(self.folder, name, address or str(self.run), plan)
        self.callback(learner.kill)
        return learner

    def events(self, kind):
        return [
            row for row in read_tape(self.folder / FIRST / "tape.jsonl") if row["event"] == kind
        ]

    def until_both_merge(self, epoch=1):
        def have_merged():
            merges = [row for row in self.events("merge") if row["epoch"] == epoch]
            return {row["fragment"] % 2 for row in merges} == {0, 1}

        until(have_merged)

    def status(self):
        with Asker(str(self.run), WAIT_S) as asker:
            return asker.ask("status")

    def exported(self, *words):
        out = self.folder / "model.pt"
        assert export.main([str(self.run), "--format=state_dict", f"--out={out}", *words]) == 0
        return torch.load(out)


def end_well(*roles):
    assert not any(role.died() for role in roles)
    assert [role.process.exitcode for role in roles] == [0] * len(roles)


def test_wrong_addresses_are_told_apart(tmp_path):
    with Roles(tmp_path) as roles:
        first, second = roles.syncer(0).address, roles.syncer(1).address
        for given, said in {
            first: "the run has 2 syncers, this learner was given the addresses of 1",
            f"{second},{first}": "is number 1 of 2, .* takes it for number 0 of 2",
            f"{first},{first}": "is number 0 of 2, .* takes it for number 1 of 2",
        }.items():
            strategy = DecoupledDiLoCoStrategy(given, learner=0, connect_timeout=20)
            with pytest.raises(CannotTakePart, match=said):
                fit_plain(Regression(), loader(), 4, strategy)
        with contextlib.closing(LearnerChannel(lookup(first, WAIT_S), most_bytes=1)) as older:
            older.send(Join("0", "a", 1))  # without attaching
            (answer,) = older.poll(WAIT_S)
        assert answer.message.fatal and "has not attached" in answer.message.reason


def test_syncers_that_cannot_reach_each_other_say_so(tmp_path):
    with Roles(tmp_path) as roles:
        nowhere = f"tcp://127.0.0.1:{free_pair('127.0.0.1')}"
        first = roles.syncer(0, 1, "", f"other_shards=[{nowhere}]")
        until(lambda: roles.status()["problems"])
        (problem,) = roles.status()["problems"]
        assert nowhere in problem and "open its port to this machine" in problem

        (tmp_path / "other").mkdir()
        other = roles.enter_context(Roles(tmp_path / "other"))
        other.syncer(0)
        taken = other.syncer(1).address
        until(lambda: other.status()["syncers"][1]["state"] == "ready")
        both = f"{first.address},{taken}"
        strategy = DecoupledDiLoCoStrategy(both, learner=0, connect_timeout=1.5 * HOLD_S)
        with pytest.raises(CannotTakePart, match=r"syncer 1 .* it serves run"):
            fit_plain(Regression(), loader(), 4, strategy)


@pytest.mark.parametrize(
    ("victim", "point"),
    [
        (1, "merge.stepped"),
        pytest.param(1, "checkpoint.half_written", marks=pytest.mark.slow),
        pytest.param(1, "checkpoint.part_written", marks=pytest.mark.slow),
        pytest.param(0, "checkpoint.part_collected", marks=pytest.mark.slow),
        pytest.param(0, "merge.booked", marks=pytest.mark.slow),
    ],
)
def test_a_syncer_is_killed_and_all_recover_together(tmp_path, capsys, victim, point):
    with Roles(tmp_path) as roles:
        other, killed = roles.syncer(1 - victim), roles.syncer(victim, 1, f"{point}:4")
        learners = [roles.learner(name) for name in "01"]
        assert killed.died()
        end_well(roles.syncer(victim, 2), other, *learners)
    assert {merge["epoch"] for merge in roles.events("merge")} == {1, 2}
    check_run(tmp_path, [point], FIRST)
    for name in "01":
        steps = int((tmp_path / f"steps{name}").read_text())
        assert processed(tmp_path, name, FIRST) == {steps * TOKENS}
    exported = roles.exported()
    assert "warning" not in capsys.readouterr().err
    assert exported.keys() == values(Regression()).keys()
    assert parameters_sha256(exported) == roles.events("run_end")[-1]["parameters_sha256"]
    assert_equal(load_parameters(newest_checkpoint(tmp_path / FIRST / "syncer")), exported)
    files = list_checkpoints(tmp_path / FIRST / "syncer")
    named = {part for file in files for part in with_parts(file)[1:]}
    assert set((tmp_path / FIRST / "syncer" / "parts").iterdir()) == named
    with pytest.raises(ValueError, match=r"has a part of the model \(1/2\).*dd-lightning export"):
        load_parameters(named.pop())


def test_a_syncer_on_another_machine_needs_no_disk_that_lasts(tmp_path):
    """The first one learns its address from the learners, and the parts travel both ways."""
    elsewhere = ("--run-dir", str(tmp_path / "elsewhere"))
    with Roles(tmp_path) as roles:
        first, second = roles.syncer(0), roles.syncer(1, 1, "checkpoint.begun:3", *elsewhere)
        both = f"{first.address},{second.address}"
        learners = [roles.learner(name, address=both) for name in "01"]
        assert second.died()
        shutil.rmtree(tmp_path / "elsewhere")
        port = parse_address(second.address).port
        end_well(roles.syncer(1, 2, "", *elsewhere, port=port), first, *learners)
    assert "lacks its part" in (tmp_path / "syncer0-1.err").read_text()
    shutil.rmtree(tmp_path / "elsewhere")
    assert parameters_sha256(roles.exported()) == roles.events("run_end")[-1]["parameters_sha256"]


def test_sigterm_to_a_further_syncer_saves_the_run_first(tmp_path):
    rare = ("checkpoint_every_s=600",)
    with Roles(tmp_path) as roles:
        first, second = roles.syncer(0, 1, "", *rare), roles.syncer(1)
        learners = [roles.learner(name) for name in "01"]
        roles.until_both_merge()
        os.kill(second.process.pid, signal.SIGTERM)
        assert not second.died() and second.process.exitcode == ExitCode.MOVED
        end_well(roles.syncer(1, 2), first, *learners)
    merges = [row for row in roles.events("merge") if row["epoch"] == 1]
    versions = roles.events("syncer_start")[1]["versions"]
    assert sum(number for _, number in versions) == len(merges)


def test_a_run_is_not_stopped_while_a_syncer_is_away(tmp_path, capsys):
    """No learner is connected then, so none would be told."""
    with Roles(tmp_path) as roles:
        first, second = roles.syncer(0), roles.syncer(1, 1, "checkpoint.begun:3")
        learners = [roles.learner(name) for name in "01"]
        assert second.died()
        until(lambda: len(roles.events("syncer_start")) == 2)
        assert stop.main([str(roles.run)]) == 1
        assert re.search("not stopped, and goes on: .* syncer 1 is", capsys.readouterr().err)
        end_well(roles.syncer(1, 2), first, *learners)


@pytest.mark.slow
def test_a_learner_is_killed_and_comes_back_to_both(tmp_path):
    with Roles(tmp_path) as roles:
        syncers = [roles.syncer(0), roles.syncer(1)]
        other, victim = roles.learner("0"), roles.learner("1", "learner.upload_sent:8")
        assert victim.died()
        end_well(roles.learner("1"), other, *syncers)
    check_run(tmp_path, ["learner.upload_sent"], FIRST)


def test_commands_treat_them_as_one(tmp_path, capsys):
    with Roles(tmp_path) as roles:
        second = roles.syncer(1)
        first = roles.syncer(0, 1, "", f"other_shards=[{second.address}]")
        learners = [roles.learner(name, address=first.address) for name in "01"]
        roles.until_both_merge()
        for target in (str(roles.run), first.address, f"{first.address},{second.address}"):
            assert status.main([target, "--json"]) == 0
            found = json.loads(capsys.readouterr().out)
            assert len(found["versions"]) == 4 and found["learners"].keys() == {"0", "1"}
            assert [row["state"] for row in found["syncers"]] == ["ready", "ready"]
        for command in (status, checkpoint, stop):
            assert command.main([second.address]) == 1
            assert "give the address of number 0" in capsys.readouterr().err
        assert stop.main([first.address]) == 0
        assert not any(role.died() for role in (*learners, first, second))
        assert [role.process.exitcode for role in learners] == [0, 0]
        assert [role.process.exitcode for role in (first, second)] == [130, 130]
    with pytest.raises(ValueError, match="That run has 2 syncers, this is one of 3"):
        parse(["--run-dir", str(roles.run), "--shard", "0/3"])


@pytest.mark.parametrize("wait", [pytest.param("overlap", marks=pytest.mark.slow), "never"])
def test_a_cut_is_of_all_syncers_and_the_run_goes_on_from_it(tmp_path, capsys, wait):
    """The run goes to its end, and once more from the cut. Learners know one address."""
    steps, cut_is_wanted, cut_is_over = 150, threading.Event(), threading.Event()
    settings = [f"algorithm.wait={wait}", "algorithm.overlap=1", "algorithm.sync_every=8"]
    settings += [f"max_steps={steps}", "checkpoint_every_s=100", "algorithm.apply=overwrite"]
    barrier = threading.Barrier(2)

    def leave_time_for_the_cut(trainer, *_):
        if trainer.global_step == 0:
            barrier.wait(WAIT_S)  # both have joined both syncers
        if trainer.global_step > 20:
            cut_is_wanted.set()
            cut_is_over.wait(0.2)

    def take_cut():
        assert cut_is_wanted.wait(WAIT_S)
        assert checkpoint.main([str(tmp_path / "run"), "--json"]) == 0
        cut_is_over.set()

    def run(number, files, beside, *more):
        modules = [Model(number + index) for index in (0, 1)]

        def train(index):
            slow = LambdaCallback(on_before_backward=leave_time_for_the_cut)
            strategy = DecoupledDiLoCoStrategy(
                first.said()["listening"], learner=index, data="none"
            )
            options = {"default_root_dir": tmp_path, "callbacks": [slow]}
            trainer = Trainer(**QUIET, **options, strategy=strategy, max_steps=steps)
            trainer.fit(modules[index], Batches(index), ckpt_path=files[index])

        with Roles(tmp_path) as roles:
            second = roles.syncer(1, number, "", *settings, *more)
            others = f"other_shards=[{second.said()['listening']}]"
            first = roles.syncer(0, number, "", *settings, others, *more)
            run_threads(lambda: train(0), lambda: train(1), *beside)
            end_well(first, second)
        return modules

    undisturbed = run(1, [None, None], [take_cut])
    cut = json.loads(capsys.readouterr().out)
    assert Roles(tmp_path).exported("--cut", "c1").keys() == values(undisturbed[0]).keys()
    restored = run(2, [cut["learners"][name]["file"] for name in "01"], [], "--cut", "c1")
    tape = list(read_tape(tmp_path / FIRST / "tape.jsonl"))
    assert len([row for row in tape if row["event"] == "join" and row["former"]]) == 2
    has_exact_account([row for row in tape if row["event"] == "ledger"][-2:], "01")
    made = {}  # under the run's clock, a learner that falls behind skips steps
    for row in tape:
        if row["event"] == "state" and row["state"] == "finishing":
            made[row["learner"]] = row["step"] if wait == "never" else steps
        elif row["event"] == "ledger":
            assert {one["processed"] for one in row["fragments"]} == {4 * made[row["learner"]]}
    if wait == "overlap":
        for mine, theirs in zip(restored, undisturbed, strict=True):
            assert_equal(values(mine), values(theirs))


@pytest.mark.parametrize(
    "inner",
    [pytest.param("fsdp2", marks=pytest.mark.slow), pytest.param("ddp", marks=pytest.mark.slow)],
)
def test_a_learner_may_be_a_group_of_processes(tmp_path, inner):
    digests = {}
    single = {"inner": "auto", "devices": 1, "accumulate": 2}  # a micro-batch of each rank a step
    for name, kind in {"group": {"inner": inner}, "single": single}.items():
        (tmp_path / name).mkdir()
        with Roles(tmp_path / name) as roles:
            settings = [f"algorithm.{key}={value}" for key, value in SYNCHRONOUS.items()]
            settings += ["learners=1", "max_steps=12", "algorithm.min_learners=1"]
            settings += ["algorithm.quorum=1"]
            syncers = [roles.syncer(part, 1, "", *settings) for part in (0, 1)]
            job = JOB | kind | {"learner": "0", "learners": 1, "folder": str(tmp_path / name)}
            learner(job)(str(roles.run))
            end_well(*syncers)
        # The last uploads are merged in the order in which they reach their syncers.
        merges = sorted(roles.events("merge"), key=lambda row: (row["fragment"], row["version"]))
        digests[name] = [row["digest"] for row in merges]
    assert digests["group"] == digests["single"] and len(set(digests["single"])) >= 6
