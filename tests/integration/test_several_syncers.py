"""Several syncers, each with a part of the model: learners and commands treat them as one."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import threading

import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import LambdaCallback

from dd_lightning.commands import checkpoint, export, status, stop
from dd_lightning.lab.chaos import poison
from dd_lightning.learner import CannotTakePart, DecoupledDiLoCoStrategy
from dd_lightning.protocol import SyncerConfig
from dd_lightning.protocol.ending import RunEnding
from dd_lightning.records import read_tape
from dd_lightning.syncer import newest_checkpoint, note_last_cut, parse
from dd_lightning.theta import load_parameters, read_checkpoint
from tests.conformance.jobs import JOB, SYNCHRONOUS, learner
from tests.crash_checks import check_run, processed
from tests.crash_roles import TOKENS, Learner, Syncer
from tests.cut_runs import Batches, Model
from tests.memory_syncer import MemorySyncer
from tests.syncer_process import until
from tests.trainers import (
    QUIET,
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
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]
FIRST, SECOND = "tcp://127.0.0.1:1", "tcp://127.0.0.1:2"
BOTH = f"{FIRST},{SECOND}"


def config(shard, learners=1, fragments=4, **algorithm):
    settings = {"preset": "short_run", "fragments": fragments, "sync_every": 4, "codec": "none"}
    settings |= algorithm
    settings["min_learners"] = learners
    return SyncerConfig.load({"algorithm": settings, "learners": learners, "shard": shard})


@pytest.fixture
def syncers(monkeypatch):
    """Makes a syncer in memory for each address and configuration."""
    with contextlib.ExitStack() as stack:
        reached = {}
        monkeypatch.setattr(
            "dd_lightning.learner.comm.Dialer", lambda address, *_: reached[address].dial
        )

        def start(**configs):
            for name, one in configs.items():
                address = {"first": FIRST, "second": SECOND}[name]
                reached[address] = stack.enter_context(MemorySyncer(one, run_id=name).running())
            return list(reached.values())

        yield start


def has_exact_account(rows, learners):
    """Every token of every fragment is somewhere."""
    assert {row["learner"] for row in rows} == set(learners)
    for row in rows:
        for one in row["fragments"]:
            assert one["processed"] == one["merged"] + one["lost"] + one["pending"] > 0


@pytest.mark.parametrize("others", [[FIRST], [FIRST, "b:29400"]])
def test_the_first_syncer_is_told_the_addresses_of_all_others(others):
    with pytest.raises(ValueError, match=r"other_shards.*tcp://HOST:PORT of each of the 2 after"):
        SyncerConfig.load({"shard": "0/3", "other_shards": others})


@pytest.mark.parametrize("is_thin", [False, True])
def test_two_syncers_train_one_model(syncers, is_thin, monkeypatch):
    """A busy machine can look like a thin link, whose last download goes on after the fit."""
    first, second = syncers(first=config("0/2", 2), second=config("1/2", 2))
    if is_thin:
        monkeypatch.setattr(RunEnding, "_can_get_final_weights", lambda _, one: one.learner == "0")
        release = RunEnding._release

        def in_turn(ending, now):  # one download ends while the learner waits for the other syncer
            if ending is first.core.ending or first.done:
                release(ending, now)

        monkeypatch.setattr(RunEnding, "_release", in_turn)
    barrier, strategies = threading.Barrier(2), {}

    def learner(index):
        strategy = strategies[index] = DecoupledDiLoCoStrategy(BOTH, learner=index)
        module = Regression(seed=index)

        def let_syncers_keep_up(trainer, *_):  # else all steps may be over before a second merge
            runs, step = (first.core.run, second.core.run), trainer.global_step
            until(lambda: not step or all(run.members[str(index)].step >= step for run in runs))
            until(lambda: not any(run.book.merging for run in runs))

        paced = [StartTogether(barrier), LambdaCallback(on_train_batch_start=let_syncers_keep_up)]
        return lambda: fit_plain(module, loader(index), 24, strategy, paced)

    run_threads(learner(0), learner(1))
    until(lambda: first.done and second.done)
    parts = [one.parameters() for one in (first, second)]
    assert not parts[0].keys() & parts[1].keys()
    assert (parts[0] | parts[1]).keys() == values(Regression()).keys()
    for one in (first, second):
        assert len(one.events("merge")) > 4
        has_exact_account(one.events("ledger"), "01")
        offset = one.config.part[0] * 2  # of four steps: the second syncer begins half-way later
        assert {event["offset"] for event in one.events("join")} == {offset}


def test_each_syncer_whitens_its_own_matrices_under_adam(syncers):
    class Wide(Regression):
        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.05)

    def loss(module):
        return module.training_step(loader().dataset.tensors, 0).item()

    settings = {"merge": "auto", "codec": "int4", "wait": "overlap", "quorum": 2, "sync_every": 8}
    both = syncers(first=config("0/2", 2, **settings), second=config("1/2", 2, **settings))
    barrier, module = threading.Barrier(2), Wide(width=16)

    def learner(index):
        strategy = DecoupledDiLoCoStrategy(BOTH, learner=index)
        fit_plain(Wide(width=16), loader(shuffle=True), 48, strategy, [StartTogether(barrier)])

    run_threads(lambda: learner(0), lambda: learner(1))
    for one in both:
        first = one.events("merge")[0]  # later ones may find this machine too busy
        assert "average strips=1 " in first["rule"] and len(first["contributors"]) == 2
    module.load_state_dict(both[0].parameters() | both[1].parameters())
    assert loss(module) < loss(Wide(width=16)) / 2


def test_learners_that_wait_do_not_wait_for_each_other_at_different_syncers(syncers):
    """Learner 1 joins the first syncer at its step 0, and the second at its step 5."""
    settings = {"sync_every": 8, "wait": "overlap", "overlap": 1, "quorum": 2}
    first, second = syncers(first=config("0/2", 2, **settings), second=config("1/2", 2, **settings))

    def learner(index):
        until(lambda: len(second.core.run.members) == index)
        second.reachable = index == 0
        joined = first.core.run.members
        held = LambdaCallback(on_before_backward=lambda *_: until(lambda: len(joined) == 2))
        fit_plain(Regression(), loader(), 40, DecoupledDiLoCoStrategy(BOTH, learner=index), [held])

    def porter():
        until(lambda: second.core.run.clock.value == 5)
        second.reachable = True

    run_threads(lambda: learner(0), lambda: learner(1), porter)
    for one in (first, second):
        assert [len(merge["contributors"]) for merge in one.events("merge")[:6]] == [2] * 6
        has_exact_account(one.events("ledger"), "01")


def test_after_the_fit_a_module_gets_all_parts(syncers):
    both = syncers(first=config("0/2"), second=config("1/2"))
    strategy, module = DecoupledDiLoCoStrategy(BOTH, learner=0), Regression(seed=5)
    fit_plain(Regression(), loader(), 10, strategy)
    strategy.load_global(module)
    assert_equal(values(module), both[0].parameters() | both[1].parameters())


@pytest.mark.parametrize(("codec", "is_away"), [("int4", False), ("none", True)])
def test_after_a_nan_the_whole_model_is_replaced_at_once(syncers, codec, is_away):
    """A part that is still NaN would spoil the other at the next step."""
    settings = {"codec": codec, "sync_every": 12}
    first, second = syncers(first=config("0/2", **settings), second=config("1/2", **settings))
    finite = []  # of each tensor, before each step since the NaN

    def watch(trainer, module, *_):
        verdicts = [row["verdict"] for row in first.events("contribution")]
        if not finite and verdicts:
            second.reachable = not is_away
            if is_away:
                second.cut()
            poison(module, "nan")
        if verdicts:
            finite.append({bool(one.isfinite().all()) for one in module.parameters()})
        reloads = first.events("reload") + second.events("reload")  # either may see it first
        if reloads and finite[-24:] == [{True}] * 24 and verdicts[-1] == "accepted":
            second.reachable = trainer.should_stop = True

    strategy = DecoupledDiLoCoStrategy(BOTH, learner=0)
    fit_plain(Regression(), loader(), 10**6, strategy, [LambdaCallback(on_train_batch_start=watch)])
    assert finite[0] == {False} and finite[-1] == {True}
    for one in (first, second):
        has_exact_account(one.events("ledger"), "0")
        assert all(row["lost"] for row in one.events("ledger")[0]["fragments"])


def test_all_parts_of_the_first_weights_are_one_learners(syncers):
    """The second syncer opens its door when both learners have joined the first."""
    first, second = syncers(first=config("0/2", 2), second=config("1/2", 2))
    second.reachable = False

    def learner(index):
        until(lambda: len(first.core.run.members) == index)
        strategy = DecoupledDiLoCoStrategy(BOTH, learner=index)
        fit_plain(Regression(seed=index), loader(), 8, strategy)

    def porter():
        until(lambda: len(first.core.run.members) == 2 and second.refused > 0)
        assert not first.initial  # the learner that has them looks for the second syncer
        second.reachable = True

    run_threads(lambda: learner(0), lambda: learner(1), porter)
    assert_equal(first.initial | second.initial, values(Regression(seed=0)))


def test_a_run_that_has_weights_is_joined_at_all_syncers_before_anything_is_loaded(syncers):
    """Data and the first syncer's part may take longer than a resumed one waits."""
    _, second = syncers(first=config("0/2", 2), second=config("1/2", 2))
    fit_plain(Regression(), loader(), 2, DecoupledDiLoCoStrategy(BOTH, learner=0))
    joined = []
    look = LambdaCallback(on_train_start=lambda *_: joined.extend(second.core.run.members))
    fit_plain(Regression(), loader(), 2, DecoupledDiLoCoStrategy(BOTH, learner=1), [look])
    assert joined == ["0", "1"]


@pytest.mark.parametrize(
    ("given", "second", "said"),
    [
        (FIRST, config("1/2"), "the run has 2 syncers, this learner was given the addresses of 1"),
        (f"{SECOND},{FIRST}", config("1/2"), "this syncer is number 1 of 2, from 0"),
        (f"{FIRST},{FIRST}", config("1/2"), "given numbers 0 of 2 at tcp.*, 0 of 2 at"),
        (BOTH, config(None), "this syncer is number 0 of 1, from 0"),
        (BOTH, config("1/3"), "given numbers 0 of 2 at tcp.*, 1 of 3 at"),
        (BOTH, config("1/2", fragments=5), "algorithm.fragments is 4 at the syncer at"),
    ],
)
def test_wrong_addresses_are_told_apart(syncers, given, second, said):
    syncers(first=config("0/2"), second=second)
    strategy = DecoupledDiLoCoStrategy(given, learner=0, connect_timeout=20)
    with pytest.raises(CannotTakePart, match=said):
        fit_plain(Regression(), loader(), 4, strategy)


def test_a_new_learner_refuses_parts_that_were_resumed_from_different_steps(syncers, monkeypatch):
    def admitted(plugin, member):
        return {"resumed_from": ((192, 64)[plugin.run.config.part[0]], 0, False, "")}

    monkeypatch.setattr("dd_lightning.protocol.saving.common_steps.CommonSteps.admitted", admitted)
    syncers(first=config("0/2"), second=config("1/2"))
    with pytest.raises(CannotTakePart, match="rollback RUN --to-step 64"):
        fit_plain(Regression(), loader(), 4, DecoupledDiLoCoStrategy(BOTH, learner=0))


@pytest.mark.parametrize("reached", [66, 192])
def test_a_new_learner_says_if_only_the_first_part_has_gone_back(syncers, monkeypatch, reached):
    def admitted(plugin, member):
        is_first = plugin.run.config.part[0] == 0
        return {"resumed_from": (64, 0, False, "")} if is_first else {"reached": reached}

    monkeypatch.setattr("dd_lightning.protocol.saving.common_steps.CommonSteps.admitted", admitted)
    first, _ = syncers(first=config("0/2"), second=config("1/2"))
    fit_plain(Regression(), loader(), 4, DecoupledDiLoCoStrategy(BOTH, learner=0))
    assert ("lacks the steps from 64" in str(first.events("warning"))) == (reached == 192)


PARTS = ("run/shard-0-of-2", "run/shard-1-of-2")


class Roles(contextlib.ExitStack):
    """Syncers with one folder, by which learners find them. What is left of them is killed."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.run = folder, folder / "run"

    def syncer(self, part, number=1, plan="", *settings):
        more = ("--shard", f"{part}/2", "algorithm.fragments=4", *settings)
        syncer = Syncer(self.folder, number, plan, 0, *more, name=f"syncer{part}-{number}")
        self.callback(syncer.kill)
        assert syncer.said()
        return syncer

    def learner(self, name, plan=""):
        learner = Learner(self.folder, name, str(self.run), plan)
        self.callback(learner.kill)
        return learner


def end_well(*roles):
    assert not any(role.died() for role in roles)
    assert [role.process.exitcode for role in roles] == [0] * len(roles)


def merges(folder, part):
    events = read_tape(folder / PARTS[part] / "tape.jsonl")
    return [event for event in events if event["event"] == "merge"]


@pytest.mark.parametrize(
    ("point", "is_back"),
    [
        ("merge.stepped", "soon"),
        pytest.param("checkpoint.half_written", "after the others' end", marks=pytest.mark.slow),
    ],
)
def test_a_syncer_is_killed_and_the_other_goes_on(tmp_path, capsys, point, is_back):
    with Roles(tmp_path) as roles:
        run, first, second = roles.run, roles.syncer(0), roles.syncer(1, 1, f"{point}:4")
        learners = [roles.learner(name) for name in "01"]
        assert second.died()
        before = len(merges(tmp_path, 0))
        until(lambda: len(merges(tmp_path, 0)) >= before + 4)
        assert status.main([str(run)]) == 3  # unwell
        assert "is away, and its part is stalled" in capsys.readouterr().out
        if is_back != "soon":
            end_well(first)
        end_well(*learners, first, roles.syncer(1, 2))
    assert {merge["epoch"] for merge in merges(tmp_path, 1)} == {1, 2}
    for part in PARTS:
        check_run(tmp_path, [point], part)
        for name in "01":  # every step's tokens are in both accounts
            steps = int((tmp_path / f"steps{name}").read_text())
            assert processed(tmp_path, name, part) == {steps * TOKENS}

    out = tmp_path / "model.pt"
    assert export.main([str(run), "--format", "state_dict", "--out", str(out)]) == 0
    assert "warning" not in capsys.readouterr().err
    found = [read_checkpoint(newest_checkpoint(tmp_path / part / "syncer")) for part in PARTS]
    assert_equal(torch.load(out), found[0].whole | found[1].whole)
    assert torch.load(out).keys() == values(Regression()).keys()
    with pytest.raises(ValueError, match="has a part of the model"):
        export.main([str(tmp_path / PARTS[1]), "--format", "state_dict"])
    with pytest.raises(ValueError, match=r"has a part of the model \(0/2\).*dd-lightning export"):
        load_parameters(found[0].path)


def test_stop_and_export_say_that_a_syncer_is_away(tmp_path, capsys):
    with Roles(tmp_path) as roles:
        first, second = roles.syncer(0), roles.syncer(1, 1, "merge.stepped:2")
        learners = [roles.learner(name) for name in "01"]
        assert second.died()
        before = len(merges(tmp_path, 0))
        until(lambda: len(merges(tmp_path, 0)) >= before + 4)
        assert stop.main([str(roles.run), "--timeout", "1"]) == 1
        assert "goes on: only 1 of its 2 syncers have saved it" in capsys.readouterr().err
        os.kill(first.process.pid, signal.SIGINT)
        assert not first.died() and first.process.exitcode == 130
        for one in learners:
            one.kill()
    assert export.main([str(roles.run), "--format", "state_dict", "--allow-mixed"]) == 0
    assert "warning: the syncers' parts are of different steps" in capsys.readouterr().err


@pytest.mark.slow
def test_learners_that_wait_do_not_wait_for_a_syncer_that_is_away(syncers):
    settings = {"wait": "overlap", "overlap": 1}
    first, second = syncers(first=config("0/2", **settings), second=config("1/2", **settings))
    patience_s, seen = first.config.timeouts.round, {}

    def go_and_come(trainer, *_):
        seen[trainer.global_step] = (first.now(), len(first.events("merge")))
        second.reachable = not 8 <= trainer.global_step < 24
        if trainer.global_step == 8:
            second.cut()

    away = LambdaCallback(on_train_batch_start=go_and_come)
    fit_plain(Regression(), loader(), 40, DecoupledDiLoCoStrategy(BOTH, learner=0), [away])
    assert seen[24][1] - seen[8][1] >= 6 and seen[24][0] - seen[8][0] < patience_s
    has_exact_account(second.events("ledger"), "0")


@pytest.mark.slow
def test_a_learner_is_killed_and_comes_back_to_both(tmp_path):
    with Roles(tmp_path) as roles:
        syncers = [roles.syncer(0), roles.syncer(1)]
        other, victim = roles.learner("0"), roles.learner("1", "learner.upload_sent:8")
        assert victim.died()
        end_well(roles.learner("1"), other, *syncers)
    for part in PARTS:
        check_run(tmp_path, ["learner.upload_sent"], part)


def test_commands_treat_them_as_one(tmp_path, capsys):
    with Roles(tmp_path) as roles:
        syncers = [roles.syncer(1)]
        second = syncers[0].said()["listening"]
        syncers.append(roles.syncer(0, 1, "", f"other_shards=[{second}]"))
        first = syncers[1].said()["listening"]
        learners = [roles.learner(name) for name in "01"]
        until(lambda: merges(tmp_path, 0) and merges(tmp_path, 1))
        lacking = "the run has 2 syncers; give all addresses"
        for target, fragments in {str(roles.run): 4, first: 4, second: 2}.items():
            assert status.main([target, "--json"]) == 0
            found = json.loads(capsys.readouterr().out)
            assert len(found["versions"]) == fragments and found["learners"].keys() == {"0", "1"}
            assert (lacking in str(found["warnings"])) == (target == second)
        for command in (checkpoint, stop):
            assert command.main([second]) == 1
            assert lacking in capsys.readouterr().err
        assert stop.main([first]) == 0
        assert not any(role.died() for role in (*learners, *syncers))
        assert [role.process.exitcode for role in learners] == [0, 0]
        assert [role.process.exitcode for role in syncers] == [130, 130]
    with pytest.raises(ValueError, match="That run has 2 syncers, this is one of 3"):
        parse(["--run-dir", str(roles.run), "--shard", "0/3"])


@pytest.mark.parametrize("wait", [pytest.param("overlap", marks=pytest.mark.slow), "never"])
def test_a_cut_is_of_all_syncers_and_the_run_goes_on_from_it(tmp_path, capsys, wait):
    """The run goes to its end, and once more from the cut. Learners know one address."""
    steps, cut_is_wanted, cut_is_over = 150, threading.Event(), threading.Event()
    settings = [f"algorithm.wait={wait}", "algorithm.overlap=1", "algorithm.sync_every=8"]
    settings += [f"max_steps={steps}", "checkpoint_every_s=100", "algorithm.apply=overwrite"]
    settings += ["timeouts.pull_least=20"]  # a busy machine is no reason to answer early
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

    (tmp_path / PARTS[1] / "syncer").mkdir(parents=True)
    note_last_cut(tmp_path / PARTS[1] / "syncer", 4)  # of which the first syncer never heard
    undisturbed = run(1, [None, None], [take_cut])
    cut = json.loads(capsys.readouterr().out)
    assert cut["cut"] == "c5" and len(cut["files"]) == 4
    assert export.main([str(tmp_path / "run"), "--cut", "c5", "--format", "state_dict"]) == 0
    of_cut = [read_checkpoint(tmp_path / part / "syncer" / "cuts" / "c5.ckpt") for part in PARTS]
    assert_equal(torch.load(tmp_path / "run" / "c5-exported.pt"), of_cut[0].whole | of_cut[1].whole)
    restored = run(2, [cut["learners"][name]["file"] for name in "01"], [], "--cut", "c5")
    for part in PARTS:
        tape = list(read_tape(tmp_path / part / "tape.jsonl"))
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
        digests[name] = [[m["digest"] for m in merges(tmp_path / name, part)] for part in (0, 1)]
    assert digests["group"] == digests["single"]
    assert all(len(set(part)) >= 3 for part in digests["single"])
