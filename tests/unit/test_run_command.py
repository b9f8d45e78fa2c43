"""`dd-lightning run`: what its command line means."""

from __future__ import annotations

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.launch.commands.run import to_overrides
from dd_lightning.launch.jobs.devices import deal_gpus, visible_gpus
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit


@pytest.fixture
def script(tmp_path):
    path = tmp_path / "a script's.py"
    path.write_text("")
    return str(path)


def settings_of(*argv):
    overrides = [one for one in to_overrides(argv) if not one.startswith("hydra.")]
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        config = compose("config", overrides)
    return check_settings(OmegaConf.to_container(config, resolve=True))


def test_a_script_keeps_its_arguments_to_the_letter(script):
    arguments = ["--lr", "1e-3", "--learners", "9", "a=${b}", "it's \\'", 'a "b"', "[1,2]", "", "é"]
    settings = settings_of("--learners", "3", "algorithm.sync_every=6", script, *arguments)
    assert settings.experiment.task["script"] == script
    assert settings.experiment.task["arguments"] == arguments
    assert len(settings.learner_ids) == 3 and settings.syncer.algorithm.sync_every == 6
    assert settings.syncer.max_steps is None  # only the script knows


def test_a_run_that_goes_on_has_its_settings_in_its_folder(script):
    found = to_overrides(["--folder", "a", "launcher.resume=last", script])
    assert found[:2] == ["task=script", to_overrides([script])[1]]
    assert found[2:] == ["hydra.run.dir='a'", "launcher.resume=last"]


def test_a_module_is_run_as_python_does():
    task = settings_of("--network", "us_eu", "-m", "train.main", "-m", "x").experiment.task
    assert (task["script"], task["arguments"]) == ("-m", ["train.main", "-m", "x"])


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (["--learners", "2"], "SCRIPT is missing"),
        (["algorithm.sync_every=6"], "SCRIPT is missing"),
        (["no.py"], "there is no program 'no.py' in"),
        (["mode=simulate", "SCRIPT"], "mode is 'simulate'; allowed: processes for a script"),
        (["chaos=poisson", "SCRIPT"], "chaos.poisson.mean_s is None; allowed: seconds"),
    ],
)
def test_what_cannot_be_is_refused(argv, said, script):
    with pytest.raises(ValueError, match=said):
        settings_of(*(script if one == "SCRIPT" else one for one in argv))


@pytest.mark.parametrize(
    ("given", "learners", "shares"),
    [
        ("0,1,2,3", 2, ["0,2", "1,3"]),
        ("5", 2, ["5", "5"]),
        ("GPU-a,GPU-b", 3, ["GPU-a", "GPU-b", "GPU-a"]),
        ("", 2, [None, None]),
    ],
)
def test_learners_share_the_gpus(monkeypatch, given, learners, shares):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", given)
    settings = check_settings(
        resolved("task=script", f"task.script={__file__}", f"learners={learners}")
    )
    dealt = deal_gpus(settings, visible_gpus())
    assert [
        ",".join(dealt.get(f"learner {index}", ())) or None for index in range(learners)
    ] == shares


def test_a_run_that_goes_on_takes_the_script_s_new_arguments(script):
    found = to_overrides(["launcher.resume=last", script, "--steps", "900"])
    assert found[2:] == ["task.arguments=['--steps','900']", "launcher.resume=last"]
