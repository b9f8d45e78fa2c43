"""The ranks of a learner share Muon's matrix products, and reach the weights of one rank."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh
from torch.multiprocessing import start_processes
from torch.nn.parallel import DistributedDataParallel
from torch.utils.flop_counter import FlopCounterMode

from dd_lightning import muon
from dd_lightning.algorithm import owners
from dd_lightning.learner.optimizers import share_muon

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(240)]
LLAMA_BLOCK = [(4096, 4096), (1024, 4096), (14336, 4096)] * 2 + [(4096, 14336)]
LLAMA = [(rows // 128, columns // 128) for rows, columns in 2 * LLAMA_BLOCK]
ODD = [(1, 5), (5, 3), (9, 11), (9, 11), (4, 6, 9), (3, 9, 8), (10, 3, 2, 2)]


def model_of(shapes):
    torch.manual_seed(0)
    model = nn.Module()
    model.weights = nn.ParameterList(torch.randn(shape) for shape in [*shapes, (8, 8)])
    model.bias = nn.Parameter(torch.zeros(4))
    return model


def trained(model, wrapper=None, prepare=lambda optimizer: None):
    """Return the weights after three steps, and the count of this rank's products."""
    optimizer = muon(wrapper or model, list(model.weights))
    prepare(optimizer)
    draw = torch.Generator().manual_seed(1)
    with FlopCounterMode(display=False) as counter:
        for _ in range(3):
            for weight in list(model.weights)[:-1]:  # the last has no gradient
                gradient = torch.randn(weight.shape, generator=draw)
                if hasattr(weight, "placements"):
                    gradient = distribute_tensor(gradient, weight.device_mesh, weight.placements)
                weight.grad = gradient
            optimizer.step()
            optimizer.load_state_dict(optimizer.state_dict())
    assert len(optimizer.state) == len(model.weights) - 1  # a checkpoint of any rank is whole
    weights = [getattr(one, "full_tensor", one.detach)() for one in model.weights]
    return weights, counter.get_total_flops()


def layouts(shapes, ranks):
    model = model_of(shapes)
    yield "DDP", trained(model, DistributedDataParallel(model))
    model = model_of(shapes)
    yield "a learner's replicas", trained(model, prepare=lambda one: share_muon(model, [one], ""))
    yield "FSDP2", trained(fully_shard(model_of(shapes), mesh=init_device_mesh("cpu", (ranks,))))
    mesh = init_device_mesh("cpu", (2, ranks // 2), mesh_dim_names=("outer", "inner"))
    yield "HSDP", trained(fully_shard(model_of(shapes), mesh=mesh))
    for dim in (0, 1) if shapes is LLAMA else ():
        model = model_of(shapes)
        for index, weight in enumerate(model.weights):
            model.weights[index] = distribute_tensor(weight.detach(), mesh["inner"], [Shard(dim)])
        yield (
            f"FSDP2 over tensor parallelism {dim}",
            trained(fully_shard(model, mesh=mesh["outer"])),
        )


def compare(rank, ranks, folder):
    torch.set_num_threads(1)
    store, timeout = f"file://{folder}/store", timedelta(seconds=120)
    dist.init_process_group("gloo", store, timeout, ranks, rank)
    for shapes, elements in ((LLAMA, 4000), (ODD, 200)):
        owners.ROUND_ELEMENTS = elements  # so that there are several rounds
        expected, products = trained(model_of(shapes))
        for name, (weights, own_products) in layouts(shapes, ranks):
            torch.testing.assert_close(weights, expected, rtol=0, atol=1e-6, msg=name)
            assert shapes is ODD or 0 < own_products <= 1.25 / ranks * products, name
    if rank == 0:  # local tensors need no other rank, and neither does a learner that has ended
        model = model_of(ODD)
        assert (
            trained(model, prepare=lambda one: share_muon(model, [one], "weights"))[1] == products
        )
        trained(model, prepare=lambda one: share_muon(model, [one], "")[0].remove())
    dist.barrier()
    dist.destroy_process_group()


@pytest.mark.parametrize("ranks", [2, pytest.param(4, marks=pytest.mark.slow)])
def test_ranks_share_the_products_and_reach_the_weights_of_one(ranks, tmp_path):
    start_processes(compare, (ranks, tmp_path), ranks, start_method="forkserver")


@pytest.mark.parametrize("ranks", [2, 4, 8, 32])
def test_ranks_hardly_wait_for_each_other_in_the_rounds_of_llama_8b(ranks):
    weights = [torch.empty(shape, device="meta") for shape in 32 * LLAMA_BLOCK]
    duration = 0
    for round_ in owners.deal(weights, [ranks]):
        each = [[one for one in round_ if round_[one] == (rank,)] for rank in range(ranks)]
        assert max(sum(map(torch.numel, own)) for own in each) <= owners.ROUND_ELEMENTS
        duration += max(sum(owners._cost(one.shape) for one in own) for own in each)
    assert duration <= 1.05 / ranks * sum(owners._cost(one.shape) for one in weights)


def test_matrices_of_one_shape_are_multiplied_together(monkeypatch):
    batches, baddbmm = set(), torch.baddbmm
    monkeypatch.setattr(
        torch, "baddbmm", lambda *a, **k: batches.add(len(a[0])) or baddbmm(*a, **k)
    )
    trained(model_of([(16, 32), (32, 16)] * 5))
    assert batches == {5}
