"""What real CUDA gets wrong on some of the torch versions that we allow."""

import os

import pytest
import torch
import torch.distributed as dist
from torch import nn

from dd_lightning.errors import SettingError
from dd_lightning.learner.group import Group
from dd_lightning.learner.process.stopping import SignalStop
from dd_lightning.learner.transfers import copy_into
from tests.gpu.devices import IS_REAL, on_gpu

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


@on_gpu
def test_a_merge_is_copied_into_weights_of_several_dtypes():
    dtypes = (torch.bfloat16, torch.float32, torch.float16, torch.bfloat16)
    targets = [torch.zeros(4, dtype=dtype, device="cuda") for dtype in dtypes]
    sources = [torch.full((4,), number + 0.5, device="cuda") for number in range(4)]
    copy_into(targets, sources)
    assert [one.cpu().tolist() for one in targets] == [one.cpu().tolist() for one in sources]
    if not IS_REAL:
        with pytest.raises(RuntimeError, match="several dtypes"):
            torch._foreach_copy_(targets, sources)


def transfer_between_two_of_three_ranks():
    torch.cuda.set_device(rank := int(os.environ["LOCAL_RANK"]))
    # With a backend for the CPU, nothing else makes a collective on the GPUs.
    backend = "cpu:gloo,cuda:nccl" if IS_REAL else "cpu:gloo,cuda:gloo"
    dist.init_process_group(backend, rank=rank, world_size=3)
    value = torch.full((1,), rank + 1.0, device="cuda")
    if not IS_REAL:
        with pytest.raises(RuntimeError, match="first collective"):
            Group(None, SignalStop()).send(value, (rank + 1) % 3)
    group = Group(None, SignalStop(), nn.Linear(2, 2).cuda())
    if rank < 2:
        (group.receive if rank else group.send)(value, 1 - rank)
    return group.all_gather([int(value.item())])


def test_the_first_transfer_may_leave_out_ranks(gpus):
    assert gpus.run_ranks(3, transfer_between_two_of_three_ranks)[0] == [[1], [1], [3]]


def join_with_a_group_on_another_gpu():
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    dist.group.WORLD.bound_device_id = torch.device("cuda", 0)  # as torch 2.15 does by itself
    with pytest.raises(SettingError, match=r"on cuda:1, .* bound to cuda:0.*device_id"):
        Group(None, SignalStop(), nn.Linear(2, 2).to("cuda:1"))


def test_a_process_group_on_another_gpu_than_the_model_is_refused(gpus):
    gpus.need(2)
    gpus.run(join_with_a_group_on_another_gpu)
