"""Learners on GPUs, of one process or several: the results of the CPU, on their own device."""

import pytest
import torch

from tests.gpu.devices import IS_REAL, contexts
from tests.gpu.learners import Net, fit, syncer

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
slow = pytest.mark.slow


def trained(algorithm, **options):
    """The global weights at the end (none on the other ranks), and this rank's contexts."""
    with syncer(**algorithm) as running:
        trainer = fit(Net(), **options)
        if not trainer.is_global_zero:
            return None, contexts()
        assert len(running.events("merge")) >= 4
        return running.parameters(), contexts()


def assert_same(found, expected):
    """Bit for bit under the CPU's own kernels; a real device rounds otherwise."""
    torch.testing.assert_close(found, expected, rtol=0, atol=0.05 if IS_REAL else 0)


@pytest.mark.parametrize(
    ("ranks", "inner", "algorithm", "precision"),
    [
        (1, "auto", {"apply": "overwrite", "codec": "int4"}, "32-true"),
        (1, "auto", {"apply": "rebase", "codec": "none"}, "bf16-true"),
        (2, "ddp", {"apply": "mix", "codec": "int8"}, "32-true"),
        (2, "fsdp2", {"apply": "rebase", "codec": "none"}, "32-true"),
        pytest.param(2, "fsdp1", {"apply": "rebase"}, "32-true", marks=slow),
        pytest.param(4, "fsdp2", {"apply": "overwrite"}, "32-true", marks=slow),
    ],
)
def test_global_weights_are_those_of_the_cpu_and_each_rank_keeps_to_its_device(
    gpus, ranks, inner, algorithm, precision
):
    options = {"inner": inner, "devices": ranks, "precision": precision}
    on_cpu = gpus.run_ranks(ranks, trained, algorithm, accelerator="cpu", **options)
    on_gpu = gpus.run_ranks(ranks, trained, algorithm, **options)
    assert_same(on_gpu[0][0], on_cpu[0][0])
    assert [used for _, used in on_gpu] == [[rank] for rank in range(ranks)]
