"""Llama 3 with the defaults: no fragment moves in pieces, and `estimate` knows the run's choice."""

import json

import estimate_examples
import pytest
import torch

from dd_lightning import Learner
from dd_lightning.cli import main
from dd_lightning.learner import values
from dd_lightning.learner.transfers import Accelerator
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.support.llamas import llama

pytestmark = pytest.mark.unit
slow = pytest.mark.slow
MIB = {40: 40_326, 80: 81_089}  # that torch reports for an A100 and an H100


def estimated(capsys, parameters, words):
    assert main(["estimate", "--json", f"--parameters={parameters}", *words.split()]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.mark.parametrize(
    ("name", "gigabytes", "steps", "fragments"),
    [
        ("8B", 80, 500, 24),
        ("8B", 40, None, 36),
        pytest.param("1B", 40, 500, 12, marks=slow),
        pytest.param("8B", 40, 100_000, 36, marks=slow),
        pytest.param("8B", 80, 100_000, 24, marks=slow),
        pytest.param("70B", 80, 500, 132, marks=slow),
        pytest.param("70B", 80, 100_000, 132, marks=slow),
    ],
)
def test_fragments_fit_the_gpu(name, gigabytes, steps, fragments, monkeypatch, capsys):
    pinned = []

    class Gpu(Accelerator):
        memory = MIB[gigabytes] << 20

        def _total_memory(self):
            return self.memory

        def claim(self):
            pass

        def host_memory(self, num_bytes):
            pinned.append(num_bytes)

    monkeypatch.setattr(values, "accelerator_of", Gpu)
    model = llama(name)
    with memory_syncers(monkeypatch) as start:
        start(SyncerConfig.load({"algorithm": {"preset": "auto"}, "learners": 2}))
        optimizer = torch.optim.SGD(model.parameters())
        learner = Learner(model, optimizer, max_steps=steps, syncer="tcp://127.0.0.1:1")
        learner.join()
        (syncer,) = learner.session.syncers
        learner.leave()
    algorithm = syncer.config.algorithm
    assert syncer.values.staging.is_on
    assert algorithm.fragments == algorithm.sync_every == fragments

    parameters = sum(one.numel() for one in model.parameters())
    assert parameters == estimate_examples.LLAMAS[name]  # of the manual's table
    words = f"--gpu-memory-gb={gigabytes} --step-s=4 learners=2 trainer.max_steps={steps or 500}"
    found = estimated(capsys, parameters, words)
    assert (found["fragments"], found["in_pieces"]) == (fragments, False)
    assert 6 * pinned[0] <= found["device_memory"] <= 6 * pinned[0] * 1.1
    assert sum(1 << (one - 1).bit_length() for one in pinned) <= found["pinned_memory"]


def test_a_rebase_is_charged_only_where_merges_come_late(capsys):
    words = "--step-s=4 --steps=-1 learners=2 learner=fsdp2 learner.devices=8"
    usual, overwrite, rebase = (
        estimated(capsys, 8e9, f"{words} algorithm.apply={one}")["boundary_share"]
        for one in ("auto", "overwrite", "rebase")
    )
    late = estimated(capsys, 8e9, f"{words} algorithm.sync_every=6 network=three_continents")
    assert (
        usual == overwrite < rebase == pytest.approx(late["boundary_share"] * late["steady_h"] / 24)
    )


def test_the_estimate_charges_the_wait_for_pieces(capsys):
    words = "--step-s=4 --steps=500 algorithm.apply=overwrite algorithm.fragments=12"
    found = estimated(capsys, 8.03e9, f"{words} syncers=2")  # one could not encrypt so many rounds
    wait_s = 0.22 * 8.03 * 4 / 12  # `PIECES_S` for each GB of a float32 fragment
    assert found["in_pieces"] and found["boundary_share"] == pytest.approx(wait_s / 4, rel=0.1)
    assert "algorithm.fragments=auto" in str(found["advice"])
