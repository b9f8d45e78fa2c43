"""Every shipped configuration composes, resolves and passes the checks; presets equal the code."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from hydra import compose, initialize_config_module
from lightning.pytorch.strategies import FSDPStrategy
from omegaconf import OmegaConf

import dd_lightning.conf as conf
from dd_lightning.experiment.settings.site_settings import with_sites
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.learner import inner_of
from dd_lightning.experiment.training.task import build_module, check_task
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.defaults.presets import PRESETS
from dd_lightning.tasks.text.gpt import Block

pytestmark = pytest.mark.unit
CONF = Path(conf.__file__).parent
SIMULATED = ("data_parallel", "data_parallel_elastic")  # baselines without a preset in the code
GROUPS = sorted(path.name for path in CONF.iterdir() if list(path.glob("*.yaml")))


def resolved(*overrides):
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        return OmegaConf.to_container(compose("config", list(overrides)), resolve=True)


def choices(group):
    return sorted(path.stem for path in (CONF / group).glob("*.yaml"))


def test_the_groups_are_those_promised():
    promised = {"task", "algorithm", "network", "chaos", "launcher", "logger", "learner"}
    assert promised | {"experiment", "arm"} <= set(GROUPS)


@pytest.mark.slow
@pytest.mark.parametrize("choice", [f"{g}={c}" for g in GROUPS for c in choices(g)])
def test_every_choice_composes_and_passes_the_checks(choice, tmp_path):
    more = ["mode=simulate"] if choice.startswith("algorithm=data_parallel") else []
    more += [f"task.script={__file__}"] if choice == "task=script" else []
    if "train" in resolved(choice, *more)["task"].get("data", {}):  # the user's own files
        more += [] if "nanovlm" in choice else ["task.data.train=mine"]
    if "nanovlm" in choice:
        more += [
            f"task.module.{one}" for one in ("vision=tiny", "language=tiny", "pretrained=false")
        ]
    more += ["task.module.tokenizer=bytes"] if "ladder" in choice else []  # needs no download
    if "easy_vqa" in choice:  # without the files that its script prepares
        own = "vision=tiny tokenizer=bytes pretrained=false freeze=[] image_size=null"
        more += [f"task.module.{one}" for one in own.split()]
    if "nanogpt" in choice:
        (text := tmp_path / "input.txt").write_text("To be, or not to be. " * 50)
        more += [f"task.data.path={text}"]
    more += ["launcher.sites=[east,west]"] if choice == "launcher=sites" else []
    if choice == "logger=aim":
        pytest.importorskip("aim", reason="Aim has no build for this Python")
    if choice == "logger=mlflow":
        pytest.importorskip("mlflow", reason="no extra installs MLflow")
    settings = check_settings(with_sites(resolved(choice, *more)))
    if choice != "task=script":  # which says by itself what is wrong with it
        check_task(settings.values, settings.syncer.num_data_slots)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("experiment", "learners"), [("bench_failures", 3), ("demo", 8), ("smoke", 3)]
)
@pytest.mark.parametrize("network", choices("network"))
def test_experiments_combine_with_networks_and_learners(experiment, network, learners):
    overrides = [f"experiment={experiment}", f"network={network}", f"learners={learners}"]
    if network == "none" and experiment == "demo":
        overrides.append("network.bandwidth_scale=1")  # there is no bandwidth to scale
    assert check_settings(resolved(*overrides)).values["learners"] == learners


@pytest.mark.parametrize("name", sorted({*choices("algorithm")} - {*SIMULATED}))
def test_algorithm_files_are_the_presets_key_by_key(name):
    written = resolved(f"algorithm={name}", "learners=4")["algorithm"]
    preset = SyncerConfig.load({"algorithm": {"preset": name}, "learners": 4}).algorithm
    if name == "auto":
        assert {written[key] for key in ("fragments", "sync_every", "apply")} == {"auto"}
        written = msgspec.to_builtins(SyncerConfig.load({"algorithm": written}).algorithm)
    assert written == msgspec.to_builtins(preset)


def test_every_preset_is_a_choice():
    assert choices("algorithm") == sorted([*PRESETS, *SIMULATED])


def test_experiments_say_how_to_run_them():
    for name in choices("experiment"):
        text = (CONF / "experiment" / f"{name}.yaml").read_text()
        assert f"# dd-lightning launch experiment={name}" in text


def test_loggers_are_selected_as_a_list():
    assert set(resolved("logger=[csv,aim]")["logger"]) == {"csv", "aim"}


def test_fsdp_learners_shard_the_units_of_the_task():
    settings = check_settings(resolved("learner=fsdp", "task=text"))
    learner = settings.experiment.learner
    inner = inner_of(learner.name, build_module(settings.values), learner.devices)
    assert isinstance(inner, FSDPStrategy) and learner.devices == 2
    assert inner.kwargs["auto_wrap_policy"]._module_classes == {Block}


def test_learners_may_differ():
    found = resolved("learner.overrides={1: {trainer: {max_steps: 7}}}")
    assert check_settings(found).values["learner"]["overrides"] == {
        1: {"trainer": {"max_steps": 7}}
    }
