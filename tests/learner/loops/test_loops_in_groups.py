"""Two learners of two ranks each, whose scripts set the same seeds: what they draw and reach."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import sys
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler

import dd_lightning
from dd_lightning.protocol.config import SyncerConfig
from tests.forked import Forked
from tests.socket_run import run_over_sockets
from tests.support.loops import Net
from tests.support.stateful import Result

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(600),
]
MODULE = "tests.learner.loops.test_loops_in_groups"
ROWS, BATCH, STEPS = 40, 2, 10  # one epoch of two ranks
AS_TORCHRUN = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "0"}
AS_TORCHRUN |= {"TORCHELASTIC_RUN_ID": "test", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}


def data_mode():
    return os.environ.get("TEST_DATA", "seed")


def begin_together():
    """No rank makes its first step before both learners have joined."""
    Path(f"{os.environ['DD_LEARNER']}.joined").touch()
    deadline = time.monotonic() + 400
    while len(list(Path().glob("*.joined"))) < 2:
        assert time.monotonic() < deadline, "the other learner does not come"
        time.sleep(0.05)


class Recording(Net):
    """Its batches are the numbers of rows."""

    def __init__(self):
        super().__init__()
        self.rows, self.noise = [], []

    def forward(self, row):
        if not self.rows:
            begin_together()
        self.rows += row.tolist()
        self.noise.append(torch.rand(()).item())
        return super().forward(torch.stack([row.sin(), row.cos(), row / ROWS], 1))


def adamw(model):
    return torch.optim.AdamW(model.parameters(), 0.02)


def with_trainer(net, loader, *callbacks):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = net.layers

        def training_step(self, batch, _):
            return net(batch)

        def configure_optimizers(self):
            return adamw(self)

    strategy = dd_lightning.DecoupledDiLoCoStrategy(inner="ddp", data=data_mode())
    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    trainer = pl.Trainer(strategy=strategy, accelerator="cpu", devices=2, max_steps=STEPS, **quiet)
    trainer.fit(module := Module(), loader)
    strategy.load_global(module)
    return module.state_dict()


def trainer_shuffled(net):
    generator = torch.Generator().manual_seed(0)
    return with_trainer(net, DataLoader(range(ROWS), BATCH, shuffle=True, generator=generator))


def trainer_weighted(net):
    generator = torch.Generator().manual_seed(0)
    sampler = WeightedRandomSampler([1.0] * ROWS, ROWS, replacement=False, generator=generator)
    return with_trainer(net, DataLoader(range(ROWS), BATCH, sampler=sampler))


def trainer_own_sampler(net):
    sampler = DistributedSampler(range(ROWS), 2, int(os.environ["RANK"]), seed=5)
    return with_trainer(net, DataLoader(range(ROWS), BATCH, sampler=sampler))


def plain(net):
    model = torch.nn.parallel.DistributedDataParallel(net)
    loader = DataLoader(range(ROWS), BATCH, sampler=DistributedSampler(range(ROWS)))
    with dd_lightning.Learner(model, optimizer := adamw(model), max_steps=STEPS) as learner:
        learner.reseed(loader)
        for batch in loader:
            model(batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(batch=batch)
    learner.load_global()
    return net.state_dict()


def with_fabric(net, inner):
    from lightning.fabric import Fabric

    strategy = dd_lightning.FabricStrategy(
        inner=inner, data=data_mode(), package="lightning.fabric"
    )
    fabric = Fabric(accelerator="cpu", devices=2, strategy=strategy)
    fabric.launch()
    model = fabric.setup_module(net)
    optimizer = fabric.setup_optimizers(adamw(model))
    for batch in fabric.setup_dataloaders(DataLoader(range(ROWS), BATCH, shuffle=True)):
        fabric.backward(model(batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    return strategy


def fsdp2():
    from lightning.fabric.strategies import ModelParallelStrategy
    from torch.distributed.fsdp import fully_shard

    return ModelParallelStrategy(
        lambda module, mesh: fully_shard(module, mesh=mesh["data_parallel"]), 2, 1
    )


def fabric_fsdp2(net):
    strategy = with_fabric(net, fsdp2())
    strategy.load_global()
    return {name: one.full_tensor() for name, one in net.state_dict().items()}


def fabric_fsdp(net):
    """FSDP1 has no `load_global`: its last step has ended with a merge."""
    from lightning.fabric.strategies import FSDPStrategy
    from torch.distributed.fsdp import FullyShardedDataParallel

    # Fabric itself wraps on GPUs only
    model = FullyShardedDataParallel(net, device_id=torch.device("cpu"), use_orig_params=True)
    strategy = with_fabric(model, FSDPStrategy())
    strategy.learner.end()
    with FullyShardedDataParallel.summon_full_params(model):
        return {name: one.detach().clone() for name, one in net.named_parameters()}


def hugging_face(net):
    import transformers

    arguments = transformers.TrainingArguments(
        f"out/{os.environ['DD_LEARNER']}",
        max_steps=STEPS // 2,
        gradient_accumulation_steps=2,
        per_device_train_batch_size=BATCH,
        learning_rate=0.02,
        save_steps=STEPS // 2,
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    callback = dd_lightning.DecoupledDiLoCoCallback(data=data_mode())
    data = [{"row": row} for row in range(ROWS)]
    transformers.Trainer(net, arguments, train_dataset=data, callbacks=[callback]).train()
    callback.load_global()
    return net.state_dict()


LOOPS = (trainer_shuffled, trainer_weighted, trainer_own_sampler, plain, hugging_face)
LOOPS += (fabric_fsdp2, fabric_fsdp)


def fabric_fsdp2_restores(net):
    """Other weights are in the model when the script ends, two steps after a merge."""
    strategy = with_fabric(net, fsdp2())
    for parameter in net.parameters():
        parameter.detach().fill_(100.0)
    strategy.learner.end()
    return {}


def rank(folder, name):
    os.chdir(folder)
    learner, number = os.environ["DD_LEARNER"], int(os.environ["RANK"])
    dist.init_process_group("gloo", f"file://{folder}/store{learner}", rank=number, world_size=2)
    torch.manual_seed(0)
    weights = globals()[name](net := Recording())
    torch.save({"weights": weights, "rows": net.rows, "noise": net.noise}, f"{learner}-{number}.pt")


def run(folder, loop, sync_every):
    """In lockstep; the result, and what each rank of each learner has saved."""
    algorithm = {"preset": "diloco", "fragments": 1, "sync_every": sync_every}
    timeouts = {"start": 400.0, "heartbeat": 15.0, "lease": 60.0}
    config = SyncerConfig.load({"algorithm": algorithm, "learners": 2, "timeouts": timeouts})

    def group(name, address):
        env = os.environ | AS_TORCHRUN | {"DD_SYNCER": address, "DD_LEARNER": name}
        with (log := folder / f"{name}.log").open("w") as file, contextlib.ExitStack() as end:
            ranks = []
            for number in "01":
                own = env | {"RANK": number, "LOCAL_RANK": number}
                ranks.append(Forked(MODULE, str(folder), loop, stdout=file, stderr=file, env=own))
                end.callback(ranks[-1].kill)
            assert [one.wait(500) for one in ranks] == [0, 0], log.read_text()

    tape = run_over_sockets(folder, config, *(functools.partial(group, name) for name in "01"))
    saved = [[torch.load(folder / f"{name}-{number}.pt") for number in "01"] for name in "01"]
    return Result(folder, [], tape), saved


def accounts(result):
    """Tokens that each learner has processed, and that were merged."""
    ledgers = [row["fragments"] for row in result.tape if row["event"] == "ledger"]
    return [(one["processed"], one["merged"]) for (one,) in ledgers]


@pytest.mark.parametrize("loop", [one.__name__ for one in LOOPS])
def test_whole_epochs_begin_with_each_learners_part_of_a_pass(tmp_path, loop):
    result, learners = run(tmp_path, loop, STEPS // 2)
    ranks = list(itertools.chain(*learners))
    assert [len(rank["rows"]) for rank in ranks] == [ROWS // 2] * 4
    assert sorted(row for rank in ranks for row in rank["rows"][: ROWS // 4]) == list(range(ROWS))
    for ours, theirs in itertools.product(*learners):
        assert ours["rows"] != theirs["rows"] and ours["noise"] != theirs["noise"]
    assert [row["ranks"] for row in result.tape if row["event"] == "join"] == [2, 2]
    assert accounts(result) == [(ROWS, ROWS)] * 2
    got, warned = result.export()
    assert not warned and not torch.equal(got["layers.0.weight"], Net().layers[0].weight)
    for saved in itertools.chain(*learners):
        torch.testing.assert_close(dict(saved["weights"]), got)


@pytest.mark.parametrize("loop", ["trainer_weighted", "fabric_fsdp2", "hugging_face"])
def test_four_ranks_of_two_learners_share_an_epoch(tmp_path, monkeypatch, loop):
    monkeypatch.setenv("TEST_DATA", "shard")
    _, learners = run(tmp_path, loop, STEPS // 2)
    first_epoch = [row for one in itertools.chain(*learners) for row in one["rows"][: ROWS // 4]]
    assert sorted(first_epoch) == list(range(ROWS))


def test_shards_that_are_replaced_at_the_end_are_exported_and_not_merged(tmp_path):
    result, _ = run(tmp_path, "fabric_fsdp2_restores", 4)
    assert all(one.abs().max() < 10 for one in result.export("--merged")[0].values())
    assert accounts(result) == [(ROWS, 8 * 2 * BATCH)] * 2
    exported = result.export()[0]
    assert all((exported[name] == 100).all() for name, _ in Net().named_parameters())


if __name__ == "__main__":
    rank(*sys.argv[1:])
