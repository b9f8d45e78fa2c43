"""Jobs ask for what `estimate` names, and inherit nothing from the job that submits them."""

import json
import os

import lightning.pytorch as pl
import pytest
import torch

from dd_lightning.experiment.job_sizes import with_learner_memory
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.task import count_parameters
from dd_lightning.lab.commands import estimate
from dd_lightning.launch.clusters.engine import RunProcesses
from dd_lightning.launch.clusters.slurm import Slurm
from dd_lightning.launch.resuming.extension import changes_in, with_changes, without_effect
from tests.launch.clusters.test_engine_options import scripts_of
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit


def asked_bytes(values, job, folder):
    return int(scripts_of(folder, values).options(job)["mem"].removesuffix("G")) * 2**30


@pytest.mark.parametrize(
    "words",
    [
        "learners=2",
        "launcher=slurm launcher.parameters=8e9 launcher.frozen_parameters=3e9",
        "learners=8 algorithm=diloco",
        "learners=32 algorithm=muloco",
        "learners=64 algorithm.codec=bf16 algorithm.apply=rebase algorithm.max_in_flight=8",
    ],
)
def test_slurm_is_asked_for_what_the_estimate_names(words, capsys, tmp_path):
    estimate.main(f"--parameters 8e9 --steps -1 --json {words}".split())
    found = json.loads(capsys.readouterr().out)
    values = resolved("launcher=slurm", "launcher.parameters=8e9", *words.split())
    values["launcher"]["learner"] = {"gpus_per_node": 1}
    for job, evaluator in (("syncer", found["evaluator_memory"]), ("learner", 0)):
        named = found[f"{job}_job_memory"]
        assert 0 <= asked_bytes(values, job, tmp_path) - evaluator - named < 2**30
        assert named > found[f"{job}_memory"]


def test_frozen_weights_are_asked_for_although_few_are_trained(tmp_path):
    words = ("launcher=slurm", "launcher.parameters=7e6", "learner=ddp")
    assert "mem" not in scripts_of(tmp_path, resolved(*words)).options("learner")
    values = resolved(*words, "launcher.frozen_parameters=8e9")
    values["launcher"]["learner"] = {"gpus_per_node": 4}
    base = 4 * 8e9
    assert 4 * base < asked_bytes(values, "learner", tmp_path) < 3 * 4 * base
    assert base < asked_bytes(values, "syncer", tmp_path) < 3 * base  # for its evaluator
    with pytest.raises(ValueError, match="only beside"):
        check_settings(resolved("launcher=slurm", "launcher.frozen_parameters=8e9"))


def adapter_on_a_frozen_base():
    module = pl.LightningModule()
    module.base = torch.nn.Linear(10**5, 10**4, bias=False, device="meta").requires_grad_(False)
    module.adapter = torch.nn.Linear(100, 100, bias=False)
    return module


def test_a_tasks_frozen_weights_are_counted(capsys):
    words = ("~task.module", f"+task.module._target_={__name__}.adapter_on_a_frozen_base")
    assert count_parameters(resolved(*words)) == (10**4, 10**9)
    estimate.main(["--json", *words])
    found = json.loads(capsys.readouterr().out)
    assert min(found["learner_job_memory"], found["evaluator_memory"]) > 8e9


def test_the_users_memory_stays_and_a_whole_node_comes_with_its_memory(tmp_path):
    values = resolved("launcher=slurm", "launcher.parameters=1e9")
    for given, asked in [
        ({"exclusive": True}, 0),
        ({"exclusive": True, "mem": "9G"}, "9G"),
        ({"mem-per-gpu": "9G"}, None),
        ({"mem": None}, None),
    ]:
        for job in ("syncer", "learner"):
            values["launcher"][job] = given
            assert scripts_of(tmp_path, values).options(job).get("mem") == asked


def test_a_learners_memory_follows_its_ranks_however_they_are_booked(tmp_path):
    values = resolved("launcher=slurm", "launcher.parameters=1e9", "learner=ddp")

    def asked(**options):
        values["launcher"]["learner"] = options
        return asked_bytes(values, "learner", tmp_path)

    eight = asked(gpus_per_node=8)
    assert eight == asked(gpus_per_node=8, ntasks_per_node=1) > 3 * asked(gpus_per_node=2)
    assert eight == asked(ntasks=16, nodes=2, gpus_per_task=1)
    on_ray = check_settings(resolved("launcher=ray", "launcher.parameters=1e9", "learner=ddp"))
    assert 0 <= eight - with_learner_memory(on_ray, {}, 8, True)["memory"] < 2**30


def test_a_node_of_a_sharded_learner_asks_for_its_own_share(tmp_path):
    def values(launcher, learner="fsdp2"):
        return resolved(f"launcher={launcher}", "launcher.parameters=7e10", f"learner={learner}")

    def asked(nodes, learner="fsdp2", is_script=True):
        on_slurm = values("slurm", learner)
        if is_script:
            on_slurm["task"] = {"name": "script", "script": __file__, "arguments": []}
        on_slurm["launcher"]["learner"] = {"nodes": nodes, "gpus_per_node": 8}
        return asked_bytes(on_slurm, "learner", tmp_path)

    assert asked(2) - asked(8) == pytest.approx(12 * 7e10 * (1 / 2 - 1 / 8), abs=2**30)
    assert asked(8) < 2**40 < asked(8, "fsdp")  # FSDP1 gathers the whole state
    assert asked(8, is_script=False) == asked(8)
    on_ray = check_settings(values("ray"))
    first, other = (with_learner_memory(on_ray, {}, 8, True, 8, one) for one in (True, False))
    assert 0 <= asked(8) - first["memory"] < 2**30
    assert other["memory"] == 12 * 7e10 / 8 + 8 * 16e9


def test_a_resume_corrects_a_jobs_memory_and_time_but_not_its_nodes(tmp_path):
    def words(**options):
        return [f"++launcher.learner.{name}={value}" for name, value in options.items()]

    stored = resolved("launcher=slurm", "learner=ddp", *words(mem="9G", nodes=2))
    given = words(mem="90G", time=600, nodes=4)
    values = with_changes(stored, changes_in(given, resolved(*given)))
    options = scripts_of(tmp_path, values).options("learner")
    assert [options[name] for name in ("mem", "time", "nodes")] == ["90G", 600, 2]
    (ignored,) = without_effect(given)
    assert "nodes=4 has no effect" in ignored


def test_a_job_inherits_nothing_from_the_job_that_submits_it(monkeypatch, tmp_path):
    (tmp_path / "sbatch").write_text('#!/bin/sh\nenv > "$0.env"; echo 7\n')
    (tmp_path / "sbatch").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    settings = check_settings(resolved("launcher=slurm"))

    def handed_on(names):
        for name in names:
            monkeypatch.setenv(name, "1")
        Slurm(tmp_path).submit(settings, RunProcesses(tmp_path, ["true"], ["true"]))
        lines = (tmp_path / "sbatch.env").read_text().splitlines()
        return names & {line.partition("=")[0] for line in lines}

    assert handed_on({"SLURM_CPU_BIND", "SLURM_MEM_PER_CPU"}) == {"SLURM_CPU_BIND"}
    profile = {"SLURM_CONF", "SBATCH_ACCOUNT", "SLURM_MPI_TYPE"}
    job = {"SLURM_JOB_ID", "SLURM_CPU_BIND", "SLURM_RESTART_COUNT", "CUDA_VISIBLE_DEVICES"}
    assert handed_on(profile | job | {"SRUN_CPUS_PER_TASK", "DD_CORES"}) == profile
