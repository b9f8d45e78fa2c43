"""What the ranks of a large learner get: cores, GPUs, and time."""

import os

import pytest
import torch

from dd_lightning.experiment.training.learner import inner_of
from dd_lightning.host import cores, gpus
from dd_lightning.launch.jobs.devices import deal_evenly, visible_gpus
from tests.small_models import small

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(("usable", "on_node"), [(12, "96"), (96, "96"), (96, "")])
def test_the_cores_of_a_node_are_divided_once(monkeypatch, usable, on_node):
    monkeypatch.setattr(cores, "usable_cores", lambda: usable)
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", on_node)
    assert cores.cores_of_rank(8) == 12


def test_amds_variable_is_divided_and_set(monkeypatch, tmp_path):
    monkeypatch.setattr(gpus, "ROOT", tmp_path)
    monkeypatch.setenv(gpus.AMD_GPUS, "4,5,6,7")
    monkeypatch.setenv(gpus.GPUS, "0,1")
    assert gpus.showing_only(deal_evenly(1, 2, visible_gpus())) == {
        gpus.GPUS: "5,7",
        gpus.AMD_GPUS: "5,7",
    }
    os.makedirs(tmp_path / "dev/nvidia0")
    assert gpus.showing_only(deal_evenly(1, 2, visible_gpus())) == {gpus.GPUS: "1"}


def test_the_ranks_wait_longer_for_a_larger_model():
    large = torch.nn.Linear(80_000, 100_000, device="meta")
    assert inner_of("fsdp2", large, 8)._timeout.seconds == 42 * 60


def test_counting_a_tasks_weights_leaves_its_first_values_alone():
    module, before = small("causal_lm"), torch.get_rng_state()
    count = module.count_weights()
    assert torch.equal(torch.get_rng_state(), before) and not hasattr(module, "model")
    module.configure_model()
    assert count == sum(one.numel() for one in module.parameters())
