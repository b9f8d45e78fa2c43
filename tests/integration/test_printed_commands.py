"""Every command that the pages print is run here as printed, run by another test, or has the reason
why not: a command that is none of these fails, and so does a reason that nothing needs.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import tomllib
from itertools import product

import pytest
from hydra import compose, initialize_config_module
from hydra.core.global_hydra import GlobalHydra
from omegaconf import OmegaConf

from dd_lightning.cli import COMMANDS, main
from dd_lightning.experiment.settings.command_line import with_open_keys
from dd_lightning.experiment.settings.site_settings import with_sites
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.syncer.settings import parse
from tests.pages import DOCS, PAGES, README, ROOT, commands, fenced

pytestmark = [pytest.mark.integration, pytest.mark.virtual, pytest.mark.timeout(300)]
# commands by how they begin, and who runs them or why nobody does
MINUTES = "takes minutes; composed and checked below"
HOST = "wants a host of the user's; the same command on loopback: "
ELSEWHERE = {
    "make demo": "what it runs is composed by test_conf_experiments; takes minutes",
    "dd-lightning doctor --train": "takes minutes; run as printed by test_proof",
    "make test": "runs this test",
    "dd-lightning launch experiment=smoke network=us_eu": "run by test_launch_smoke",
    "dd-lightning launch experiment=smoke chaos=": "test_chaos_choices, make test-all",
    "dd-lightning launch -m --config-dir conf": "run as printed by test_worked_study",
    "dd-lightning launch --config-dir conf experiment=benchmark": "a row by test_benchmark",
    "dd-lightning dashboard": "run by test_dashboard",
    "dd-lightning launch -m experiment=smoke": "smaller ones by test_sweeps",
    "dd-lightning launch -m task=causal_lm": "a smaller one by test_harness",
    "dd-lightning launch experiment=": MINUTES,
    "dd-lightning launch --config-dir conf task=sine": "run as printed by test_docs",
    "dd-lightning launch experiment=demo launcher=slurm": "wants a cluster: test_slurm",
    "ray job submit -- dd-lightning launch": "wants a cluster: test_cluster_runs",
    "dd-lightning launch mode=simulate": "smaller ones by test_conf_runs",
    "dd-lightning launch task=": "by test_data_page and test_pretraining_page",
    "dd-lightning evaluate runs/sets": "wants a trained run: test_validation_sets",
    "dd-lightning join": "run as printed by test_sites_runs",
    "pip install": "wants a package index; test_launch_wheel builds what it installs",
    "python train.py": HOST + "test_examples",
    "dd-lightning report RUN": "run by test_stored_runs",
    "dd-lightning launch launcher.resume=last": "wants a stopped run: test_launch_resume_run",
    "dd-lightning keys revoke --dir run/keys": "run as printed by test_steering_page",
    "dd-lightning keys add --dir run/keys": "run as printed by test_steering_page",
    "rm run/keys": "run as printed by test_steering_page",
    "lm_eval": "a program of others, which reads an export",
    "python -m pytest": "a test",
    "srun": "wants a cluster; under torchrun by test_rehearsal",
    "sbatch": "run by test_slurm",
    "docker": "wants a daemon; the file is checked by test_deploy_files",
    "kubectl": "wants a cluster; the file is checked by test_deploy_files",
    "sky": "wants a cloud; the files are checked by test_deploy_files",
    "rsync": "copies from a machine of that cloud",
    "dd-lightning stop": HOST + "test_operator_commands",
    "dd-lightning rollback": HOST + "test_rollback",
    "dd-lightning syncer --listen tcp://0.0.0.0": HOST + "test_transport_curve",
    "dd-lightning syncer --listen tcp://127.0.0.1": "the same by test_examples, at a free port",
    "dd-lightning syncer --resume --cut": HOST + "test_cut_resume",
    "dd-lightning syncer --shard": HOST + "test_several_syncers",
    "dd-lightning status": HOST + "test_operator_commands",
    "dd-lightning checkpoint": HOST + "test_operator_commands",
    "dd-lightning run": "run as printed by test_readme",
    "dd-lightning export": "run by test_readme",
    "dd-lightning report runs/": "its folder comes from a sweep of minutes; others by test_studies",
    "torchrun": HOST + "tests/conformance/test_group_starts.py",
    "python scripts/": "measures for minutes; its parts have unit tests",
}
SMALLER = (  # the only difference between what is printed and what is run here
    "trainer.max_steps=40",
    "task.module.gpt.width=32",
    "task.data.batch_size=1",
    "task.data.max_bytes=300000",
    "task.data.validation_samples=8",
)
TUTORIALS = ROOT / "docs/tutorials"  # test_tutorials runs their commands
GUIDES = [page for page in PAGES if page.parent != TUTORIALS]
PRINTED = {shlex.join(command): command for command in commands(*GUIDES)}


def elsewhere(command):
    plain = " ".join(command)
    fits = [begin for begin in ELSEWHERE if plain.startswith(begin)]
    return max(fits, key=len) if fits and not runs_here(command) else None


def runs_here(command):
    if command[0] != "dd-lightning" or {"run/keys", "--train"} & {*command}:
        return False
    if command[1] == "launch":
        return command[2:4] == ["experiment=smoke", "mode=simulate"] and "network=us_eu" in command
    return command[1] in ("doctor", "keys", "goodput", "estimate", "replay")


HERE = {name: command for name, command in PRINTED.items() if runs_here(command)}
(LAUNCH,) = [name for name, command in HERE.items() if command[1] == "launch"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Where the commands run; a trace of failures lies there, as in docs/experiments.md."""
    folder = tmp_path_factory.mktemp("printed")
    (folder / "failures.csv").write_text("time,component,seconds_down\n3600,7,600\n90000,12,60\n")
    return folder


@pytest.fixture(scope="module")
def run(folder):
    """RUN: the launch in virtual time that the README prints."""
    where = folder / "run"
    call(HERE[LAUNCH], folder, *SMALLER, f"hydra.run.dir={where}")
    return where


@pytest.fixture(autouse=True)
def hydra_is_left_as_it_was():
    yield
    GlobalHydra.instance().clear()


def call(command, folder, *more):
    before = os.getcwd()
    os.chdir(folder)
    os.environ["DD_DATA"] = str(ROOT / "data")
    try:
        assert main([*command[1:], *more]) in (0, None), command
    finally:
        os.chdir(before)
        del os.environ["DD_DATA"]


def test_each_is_run_or_has_its_reason():
    assert len(PRINTED) > 40
    used = set()
    for name, command in PRINTED.items():
        reason = elsewhere(command)
        assert runs_here(command) or reason, f"neither run nor excused: {name}"
        used.add(reason)
    assert set(ELSEWHERE) <= used, "reasons without a command"


def test_who_is_named_exists():
    for reason in ELSEWHERE.values():
        for test in re.findall(r"test_\w+", reason):
            assert list(ROOT.glob(f"tests/**/{test}.py")), test


def test_every_command_exists():
    makefile = (ROOT / "Makefile").read_text()
    entry_points = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    for program, *rest in PRINTED.values():
        if program == "make":
            assert f"\n{rest[0]}:" in makefile, rest
        elif program == "dd-lightning":
            assert program in entry_points and rest[0] in COMMANDS, rest
        elif program == "python":
            assert rest[0] == "train.py" or (ROOT / rest[-1 if "-m" in rest else 0]).is_file(), rest
        else:
            assert program in (
                "torchrun",
                "sbatch",
                "srun",
                "ray",
                "docker",
                "kubectl",
                "sky",
                "lm_eval",
                "rsync",
                "rm",
                "pip",
            )


LAUNCHES = [
    command[2:]
    for command in PRINTED.values()
    if command[:2] == ["dd-lightning", "launch"] and "--config-dir" not in command
]


@pytest.mark.filterwarnings("ignore:network=.* has no effect under launcher=")
@pytest.mark.parametrize("arguments", LAUNCHES, ids=" ".join)
def test_every_launch_composes_and_is_accepted(arguments, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sites.yaml").write_text(fenced(README, "yaml")[0])
    (tmp_path / "spot.csv").write_text(fenced(DOCS / "experiments.md", "csv")[0])
    overrides = [one for one in arguments if one != "-m" and not one.startswith("hydra")]
    lowest = [re.sub(r"=interval\(([^,]+),.*\)$", r"=\1", one) for one in overrides]
    choices = [one.partition("=") for one in lowest]
    assert overrides
    sweeps = "-m" in arguments
    between = re.compile(r",(?![^{\[]*[}\]])")  # a comma that is in no mapping or list
    for values in product(*(between.split(one) if sweeps else [one] for _, _, one in choices)):
        job = [f"{key}={value}" for (key, _, _), value in zip(choices, values, strict=True)]
        with initialize_config_module("dd_lightning.conf", version_base="1.3"):
            config = compose("config", with_open_keys(job))
        check_settings(with_sites(OmegaConf.to_container(config, resolve=True)))


def test_the_syncers_settings_are_accepted(tmp_path):
    printed = [command[2:] for name, command in PRINTED.items() if "syncer --listen" in name]
    assert printed
    for arguments in printed:
        arguments = ["--run-dir", str(tmp_path), *(one for one in arguments if "=" in one)]
        assert parse(arguments).config.learners in (1, 2)


def test_launch_in_virtual_time(run):
    assert json.loads((run / "summary.json").read_text())["status"] == "finished"


@pytest.mark.parametrize("name", [name for name in HERE if name != LAUNCH])
def test_command(name, folder, run, tmp_path):
    command = [str(run) if word == "RUN" else word for word in HERE[name]]
    call(command, tmp_path if command[1] == "keys" else folder)  # keys are never written over
