"""Fixtures that several integration tests share."""

from __future__ import annotations

import json

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

SIMULATED = [
    "experiment=smoke",
    "mode=simulate",
    "launcher.step_floor_s=0",
    "trainer.max_steps=24",
    "algorithm.sync_every=6",
    "algorithm.fragments=3",
    "checkpoint.every_s=0.5",
    "evaluate.every_s=100",
    "task.module.gpt.width=32",
    "task.data.batch_size=2",
    "task.data.max_bytes=300000",
    "task.data.validation_samples=32",
    "logger=csv",
]


@pytest.fixture
def syncer(monkeypatch):
    """Makes a syncer of a configuration; every strategy of the test then reaches it."""
    from tests.memory_syncer import memory_syncers

    with memory_syncers(monkeypatch) as start:
        yield start


@pytest.fixture(scope="session")
def prepared_text(tmp_path_factory):
    """A cache of text that simulated runs share."""
    return tmp_path_factory.mktemp("data")


@pytest.fixture(scope="module")
def simulate(tmp_path_factory, prepared_text):
    """Plays a short run with overrides; gives its folder and its summary."""
    from dd_lightning.experiment.settings.tree import check_settings
    from dd_lightning.experiment.training.task import check_task
    from dd_lightning.lab.simulate.run import SimulatedRun
    from tests.simulated_runs import Silent

    def settings_of(*overrides):
        cache = f"task.data.cache_dir={prepared_text}"
        with initialize_config_module("dd_lightning.conf", version_base="1.3"):
            config = compose("config", [*SIMULATED, cache, *overrides])
        return check_settings(OmegaConf.to_container(config, resolve=True))

    def play(*overrides):
        settings = settings_of(*overrides)
        folder = tmp_path_factory.mktemp("run")
        module = check_task(settings.values, settings.syncer.num_data_slots)
        outcome = SimulatedRun(settings, folder, module, Silent(), draw=False).execute()
        assert outcome.status == "finished", outcome.problems
        return folder, json.loads((folder / "summary.json").read_text())

    play.settings = settings_of
    return play
