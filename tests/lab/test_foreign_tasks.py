"""Other people's tasks under `launch`. A real DDP run of two processes judges the baseline."""

import json
import os
import shlex
import subprocess
import sys
from multiprocessing import forkserver
from pathlib import Path

import pytest
from lightning.fabric.plugins.environments.lightning import find_free_network_port

from dd_lightning.cli import main
from dd_lightning.experiment.training.trained import load_trained
from dd_lightning.records import read_tape
from tests.warm_launcher import launch as launch_warm

pytestmark = [pytest.mark.integration, pytest.mark.patient]
HOME = Path(__file__).parent / "foreign_tasks"
TASKS = sorted(file.stem for file in HOME.glob("conf/task/*.yaml"))
STEPS, WAIT_S = 24, 240
BASELINE = "mode=simulate algorithm=data_parallel"
DIARY = "+trainer.callbacks.diary._target_=tasks_of_others.Diary"


@pytest.fixture(scope="module")
def real_ddp(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ddp")
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(find_free_network_port())}
    shared |= {"GLOO_SOCKET_IFNAME": "lo", "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    command = [sys.executable, HOME / "real_ddp.py", str(STEPS)]
    ranks = [
        subprocess.Popen(command, cwd=folder, env=os.environ | shared | {"LOCAL_RANK": rank})
        for rank in "01"
    ]
    try:
        assert [rank.wait(WAIT_S) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()
    return folder


@pytest.fixture
def launch(tmp_path, monkeypatch):
    """Launches a task into the folder `run`, and returns what was printed."""
    forkserver.ensure_running()  # it finds `tests` by the folder that it starts in
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(HOME)

    def start(task, words, code=0):
        line = f"task={task} learners=2 trainer.max_steps={STEPS} hydra.run.dir=run {DIARY} {words}"
        line += " trainer.accumulate_grad_batches=4" * (task == "accumulated")
        path = os.pathsep.join(filter(None, [str(HOME), os.environ.get("PYTHONPATH")]))
        log = tmp_path / "output"
        arguments = ["--config-dir", str(HOME / "conf"), *shlex.split(line)]
        ended = launch_warm(arguments, log, os.environ | {"PYTHONPATH": path}, WAIT_S)
        assert (ended or 0) == code, log.read_text()
        return " ".join(log.read_text().split())

    return start


def diaries(run="run"):
    return [json.loads(Path(run, f"learners/{rank}/diary.json").read_text()) for rank in (0, 1)]


def samples(diary, batches=None):
    return [sample for batch in diary["samples"][:batches] for sample in batch]


def summary(run="run"):
    return json.loads(Path(run, "summary.json").read_text())


def assert_has_learned(task):
    loss = summary()["loss"]
    assert loss["validation"] < 0.9 * loss["initial"]
    assert [row for row in read_tape(Path("run/tape.jsonl")) if row["event"] == "warning"] == []
    if task == "late_layers":
        assert pytest.approx(loss["validation"]) in load_trained(Path("run")).validate().values()
        held_out = set(map(int, Path("held_out.txt").read_text().split()))
        assert len(held_out) == 32
        assert not any(held_out & set(samples(diary)) for diary in diaries())


@pytest.mark.parametrize("task", TASKS)
def test_the_baseline_does_what_real_ddp_does(task, launch, real_ddp):
    launch(task, f"{BASELINE} learner.own_randomness=false")
    for ours, real in zip(diaries(), diaries(real_ddp / task), strict=True):
        for name in ("samples", "rates", "hooks"):
            assert ours[name] == real[name], name
        for name in ("scores", "weights"):
            assert ours[name] == pytest.approx(real[name], abs=1e-6), name
    assert_has_learned(task)


@pytest.mark.parametrize("task", ["seeded", "template", "two_loaders", "late_layers"])
def test_members_with_random_numbers_of_their_own_read_ddps_samples(task, launch, real_ddp):
    launch(task, BASELINE)
    for ours, real in zip(diaries(), diaries(real_ddp / task), strict=True):
        assert ours["samples"] == real["samples"]
    assert_has_learned(task)


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("mode", ["simulate", pytest.param("processes", marks=pytest.mark.slow)])
def test_learners_train_it_on_different_samples(task, mode, launch):
    # Such a run is over in a moment, so a real learner must not begin before the other has joined.
    # A late one would begin in a later epoch, which divides the samples anew.
    words = f"mode={mode} launcher.step_floor_s=0.05 algorithm.min_learners=2"
    if mode == "processes":
        words += " +trainer.callbacks.meet._target_=tasks_of_others.StartTogether"
    launch(task, words)
    first, second = diaries()
    assert not set(samples(first, 3)) & set(samples(second, 3))
    if task not in ("adversarial", "contrastive"):  # these have no scheduler
        assert first["rates"][-1] <= 0.5 * max(first["rates"])
    assert_has_learned(task)


@pytest.mark.parametrize("words", ["mode=simulate", BASELINE])
def test_the_templates_callbacks_and_hyperparameters_survive_a_kill(words, launch):
    callbacks = {
        "best": "ModelCheckpoint, monitor: val/acc, mode: max, filename: best",
        "stop": "EarlyStopping, monitor: val/loss, patience: 100",
        "rate": "LearningRateMonitor",
        "bar": "RichProgressBar",
    }
    for name, given in callbacks.items():
        words += f" '+trainer.callbacks.{name}={{_target_: lightning.pytorch.callbacks.{given}}}'"
    words += " chaos=kill_learner chaos.at_step=11 chaos.min_left_s=0 checkpoint.every_s=4"
    launch("template", f"{words} simulate.step_s=1 simulate.restart_s=1")
    joins = [row for row in read_tape(Path("run/tape.jsonl")) if row["event"] == "join"]
    assert joins[-1]["state_from"] == "checkpoint"
    assert list(Path("run/learners/0").rglob("best.ckpt"))


def test_members_that_read_one_stream_are_named_and_the_advice_divides_it(launch):
    undivided = f"{BASELINE} +task.data.by_rank=false"
    assert "read the same batches" in launch("stream", undivided)
    assert samples(diaries()[0]) == samples(diaries()[1])
    assert "same batches" not in launch("stream", f"{undivided} learner.data=shard hydra.run.dir=b")
    first, second = diaries("b")
    assert sorted(samples(first, 6) + samples(second, 6)) == list(range(96))


def test_members_with_unequal_slots_read_them_whole_and_share_their_epochs(launch):
    launch("stream", f"{BASELINE} task.data._target_=tasks_of_others.UnequalSlots")
    first, second = diaries()
    assert samples(first) == 3 * list(range(64))
    assert samples(second) == 6 * list(range(64, 96))
    assert first["rates"] == second["rates"] == [0.2] * 8 + [0.1] * 8 + [0.05] * 8


def test_members_that_would_hang_under_ddp_fail_and_say_where(launch):
    words = f"{BASELINE} +trainer.callbacks.bug._target_=tasks_of_others.LoneBarrier"
    assert "member 0 waits at a barrier" in launch("seeded", words, code=1)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("mode=simulate +task.module.logs=error", "task.validation_loss=NAME"),
        (f"{BASELINE} +task.module.logs=error", "task.validation_loss=NAME"),
        pytest.param(
            "+task.module.logs=error", "task.validation_loss=NAME", marks=pytest.mark.slow
        ),
        ("mode=simulate +trainer.strategy=ddp", "use learner=ddp"),
        ("mode=simulate +trainer.callbacks.typo._target_=no.Such", "trainer.callbacks cannot"),
    ],
)
def test_what_cannot_work_is_refused_before_the_first_step(words, said, launch):
    assert said in launch("seeded", words, code=2)
    assert not Path("run/learners").exists()


def test_the_baseline_pays_the_latency_at_every_step_and_learners_do_not(launch):
    for run, words in {"ddp": BASELINE, "ours": "mode=simulate"}.items():
        launch("seeded", f"{words} simulate.step_s=1 network.rtt_ms=500 hydra.run.dir={run}")
    # A ring of two has two phases, of half a round trip each.
    assert summary("ddp")["seconds"] == pytest.approx(STEPS * 1.5, rel=0.05)
    assert summary("ours")["goodput"] > 0.9
    for learner in summary("ours")["per_learner"].values():
        assert learner["rtt_ms_p50"] == pytest.approx(500, rel=0.05)


def test_a_sweep_whose_length_is_in_epochs_can_be_continued(launch):
    words = f"{BASELINE} trainer.max_steps=-1 trainer.max_epochs=1 hydra.sweep.dir=sweep -m"
    assert "finished: " in launch("seeded", words)
    assert "skipped: " in launch("seeded", words)


def test_members_draw_their_own_order_from_a_batch_sampler_that_ddp_refuses(launch):
    said = launch("stream", f"{BASELINE} task.data._target_=tasks_of_others.Bucketed")
    assert "DDP cannot divide" in said
    first, second = (samples(diary, 12) for diary in diaries())
    assert first != second
    assert sorted(first) == sorted(second) == list(range(96))


def test_a_task_that_monitors_its_training_needs_no_validation_during_the_fit(launch):
    words = "task.module._target_=tasks_of_others.Patient"
    launch("stream", f"mode=simulate {words} task.data._target_=tasks_of_others.ValidatedLater")
    assert summary()["loss"]["validation"] < 0.9 * summary()["loss"]["initial"]


def test_a_module_that_takes_a_dictconfig_is_exported(launch):
    launch("contrastive", "mode=simulate")
    assert main(["export", "run", "--format", "lightning", "--out", "model.ckpt"]) == 0
    assert Path("model.ckpt").exists()


def test_a_copied_trainer_config_may_name_its_one_node(launch):
    launch("seeded", "mode=simulate +trainer.num_nodes=1")
    assert summary("run")["status"] == "finished"
