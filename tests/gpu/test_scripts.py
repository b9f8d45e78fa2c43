"""What users' scripts do that works, or goes wrong, only on a GPU."""

import pytest
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.tensor import Shard
from torch.distributed.tensor.parallel import ColwiseParallel, loss_parallel, parallelize_module
from torch.utils.data import DataLoader

from dd_lightning.learner.transfers import Late
from tests.gpu.devices import contexts, on_gpu
from tests.gpu.learners import Net, fit, syncer

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


@on_gpu
@pytest.mark.parametrize("hook", ["on_fit_start", "on_train_start"])
def test_weights_that_a_hook_sets_are_those_of_the_first_step(hook):
    class Initialized(Net):
        def on_train_batch_start(self, *_):
            self.first = self.net[0].weight.detach().cpu()

    setattr(Initialized, hook, lambda self: nn.init.constant_(self.net[0].weight, 0.125))
    with syncer():
        fit(module := Initialized(), max_steps=1)
    assert bool((module.first == 0.125).all())


@on_gpu
@pytest.mark.parametrize("accelerator", ["gpu", "auto"])
def test_single_device_by_name_takes_the_gpu(accelerator):
    with syncer():
        trainer = fit(Net(), "single_device", accelerator=accelerator, max_steps=2)
    assert trainer.strategy.root_device == torch.device("cuda", 0)


def merges_under_a_default_device(**options):
    module = Net()
    x, y = torch.arange(12.0).view(4, 3), torch.ones(4, 1)
    with syncer() as running:  # in the same process, but of threads that keep the CPU
        data = DataLoader([(x, y)] * 8, batch_size=None, sampler=range(8))
        torch.set_default_device("cuda")
        fit(module, data=data, max_steps=8, use_distributed_sampler=False, **options)
        return len(running.events("merge"))


def test_a_script_may_make_the_gpu_its_default_device(gpus):
    assert gpus.run(merges_under_a_default_device) >= 4


@pytest.mark.slow
def test_a_script_of_several_ranks_may_make_the_gpu_its_default_device(gpus):
    assert gpus.run_ranks(2, merges_under_a_default_device, inner="ddp", devices=2)[0] >= 4


class TensorParallel(Net):
    """As Lightning's own example: the loss is a DTensor."""

    def __init__(self):
        super().__init__()
        self.net = nn.Linear(3, 8, bias=False)

    def configure_model(self):
        columns = ColwiseParallel(output_layouts=Shard(-1), use_local_output=False)
        parallelize_module(self.net, self.device_mesh["tensor_parallel"], columns)

    def training_step(self, batch, _):
        with loss_parallel():
            return nn.functional.cross_entropy(self.net(batch["x"]), batch["y"])

    def backward(self, *args, **options):
        with loss_parallel():
            super().backward(*args, **options)


def tokens_of_tensor_parallel_ranks():
    Late.has_come = property(lambda self: self._event is None)  # the host is ahead of the device
    batch = {"x": torch.ones(2, 3), "y": torch.arange(2), "attention_mask": torch.ones(2, 5).long()}
    data = DataLoader([batch] * 4, batch_size=None)
    with syncer(fragments=1) as running:
        inner = ModelParallelStrategy(1, 2)
        fit(TensorParallel(), inner, data, devices=2, max_steps=-1, max_epochs=1)
        return [row["processed"] for one in running.events("ledger") for row in one["fragments"]]


@pytest.mark.slow
def test_a_loss_may_be_a_dtensor_and_tensor_parallel_ranks_count_their_batch_once(gpus):
    assert gpus.run_ranks(2, tokens_of_tensor_parallel_ranks)[0] == [4 * 10]


class Deep(Net):
    def __init__(self):
        super().__init__()
        layers = (nn.Linear(64, 64) for _ in range(12))
        self.net = nn.Sequential(nn.Linear(3, 64), *layers, nn.Linear(64, 1))


def after_load_global():
    """The sum of the weights, the device memory that loading took in models, and the contexts."""
    with syncer(codec="int4"):
        trainer = fit(module := Deep(), "ddp", devices=2, max_steps=4)
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    trainer.strategy.load_global(module)
    taken = (torch.cuda.max_memory_allocated() - before) / sum(
        p.nbytes for p in module.parameters()
    )
    return sum(p.double().sum().item() for p in module.parameters()), taken, contexts()


@pytest.mark.slow
def test_load_global_gives_all_ranks_the_same_without_a_model_on_the_device(gpus):
    first, second = gpus.run_ranks(2, after_load_global)
    assert first[0] == second[0]
    assert max(first[1], second[1]) < 0.1 and (first[2], second[2]) == ([0], [1])
