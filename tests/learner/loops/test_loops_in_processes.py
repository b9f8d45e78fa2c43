"""Scripts of each loop under `dd-lightning run`, and learners of two ranks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from dd_lightning.cli import main
from dd_lightning.records import read_tape
from tests.pages import EXAMPLES
from tests.startup.quick_imports import python_path

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(600),
]
ROOT = Path(__file__).parents[3]
RANKS = """
import os, sys
import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
import dd_lightning
from tests.support.loops import Net

def save(model, rank):
    state = {k: getattr(v, "full_tensor", v.clone)() for k, v in model.state_dict().items()}
    torch.save(state, f"global{rank}.pt")

def plain(rank, kind):
    dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=2)
    net, mesh = Net(), init_device_mesh("cpu", (2,))
    model = DistributedDataParallel(net) if kind == "ddp" else fully_shard(net, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    with dd_lightning.Learner(model, optimizer, max_steps=22) as learner:
        while not learner.done:
            model(torch.randn(4, 3))["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(tokens=4)
            if rank == 0 and learner.steps == 5:  # as scripts save and sample: on one rank
                with learner.paused():
                    assert learner.state_dict()["step"] == 5
    learner.load_global()
    save(net, rank)
    dist.destroy_process_group()

def with_fabric(fabric):
    net = Net()
    model, optimizer = fabric.setup(net, torch.optim.AdamW(net.parameters(), 0.02))
    for step in range(22):
        fabric.backward(model(torch.randn(4, 3))["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if step == 5:
            fabric.save("last.pt", {"model": model, "optimizer": optimizer})
    fabric.strategy.load_global(model)
    save(net, fabric.global_rank)

def with_trainer(kind):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def configure_model(self):
            if not hasattr(self, "layers"):
                with torch.device("meta" if kind == "fsdp2" else "cpu"):
                    self.layers = torch.nn.Linear(1, 4)
                if kind == "fsdp2":
                    fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])
        def on_train_start(self):
            self.seen = []
            for parameter in self.parameters():
                torch.nn.init.constant_(parameter, 3.0)
        def training_step(self, batch, _):
            output = self.layers(torch.ones(1, 1))
            assert self.seen or output.tolist() == [[6.0] * 4], output
            self.seen += batch.tolist()
            return output.square().mean()
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    strategy = dd_lightning.DecoupledDiLoCoStrategy(inner=kind)
    trainer = pl.Trainer(strategy=strategy, accelerator="cpu", devices=2, max_steps=22,
                         logger=False, enable_progress_bar=False, enable_checkpointing=False)
    loader = torch.utils.data.DataLoader(range(200), 4)
    trainer.fit(module := Module(), loader)
    strategy.load_global(module)
    save(module, trainer.global_rank)

if __name__ == "__main__":
    loop, kind = sys.argv[1:]
    if loop == "plain":
        mp.start_processes(plain, (kind,), 2, start_method="spawn")
    elif loop == "trainer":
        with_trainer(kind)
    else:
        import lightning
        strategy = dd_lightning.FabricStrategy(inner=kind)
        lightning.Fabric(accelerator="cpu", devices=2, strategy=strategy).launch(with_fabric)
"""


def command(folder, *arguments):
    ended = subprocess.run(
        [sys.executable, "-m", "dd_lightning.cli", *arguments],
        cwd=folder,
        env=os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": python_path(ROOT)},
        capture_output=True,
        text=True,
        timeout=500,
    )
    logs = [path.read_text()[-3000:] for path in folder.glob("run/learners/*/learner.log")]
    assert ended.returncode == 0, "\n".join([ended.stdout, ended.stderr, *logs])


def exported(folder):
    out = folder / "model.pt"
    assert main(["export", str(folder / "run"), "--format", "state_dict", "--out", str(out)]) == 0
    return torch.load(out)


@pytest.mark.parametrize("script", ["loop.py", "with_fabric.py", "with_transformers.py"])
def test_the_scripts_of_the_page_run_and_survive_a_kill(tmp_path, script):
    (tmp_path / script).write_text((EXAMPLES / script).read_text())
    kill = [
        "--chaos",
        "kill_learner",
        "chaos.not_before=start",
        "launcher.step_floor_s=0.03",
        "launcher.max_restarts=1",
    ]
    command(tmp_path, "run", "--folder", "run", *kill, script)
    joins = [row for row in read_tape(tmp_path / "run" / "tape.jsonl") if row["event"] == "join"]
    assert len(joins) == 3
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["status"] == "finished" and (tmp_path / "run" / "report.html").exists()
    for learner in summary["per_learner"].values():
        assert learner["tokens_merged"] > 0
        assert all(row["processed"] == row["merged"] + row["lost"] for row in learner["ledger"])
    assert all(tensor.isfinite().all() for tensor in exported(tmp_path).values())


@pytest.mark.parametrize(
    ("loop", "kind"),
    [
        ("plain", "ddp"),
        ("plain", "fsdp2"),
        ("fabric", "auto"),
        ("trainer", "ddp"),
        ("trainer", "fsdp2"),
    ],
)
def test_two_ranks_are_one_learner(tmp_path, loop, kind):
    (tmp_path / "train.py").write_text(RANKS)
    settings = ["--learners", "1", "algorithm.codec=none"]
    command(tmp_path, "run", "--folder", "run", *settings, "train.py", loop, kind)
    tape = list(read_tape(tmp_path / "run" / "tape.jsonl"))
    assert [row["ranks"] for row in tape if row["event"] == "join"] == [2]
    (ledger,) = [row for row in tape if row["event"] == "ledger"]
    assert {fragment["processed"] for fragment in ledger["fragments"]} == {22 * 8}
    weights = exported(tmp_path)
    for rank in (0, 1):
        torch.testing.assert_close(torch.load(tmp_path / f"global{rank}.pt"), weights)


def test_a_learner_needs_no_lightning():
    check = "import sys, dd_lightning; dd_lightning.Learner; assert 'lightning' not in sys.modules"
    subprocess.run([sys.executable, "-c", check], cwd=ROOT, check=True, timeout=500)
