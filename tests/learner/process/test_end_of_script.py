"""A script that never calls `end` uploads its last work when it exits, and no sooner."""

import subprocess
import sys

import pytest
import torch

from dd_lightning.cli import main
from tests.syncer_process import RUN_S, Syncer

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(300)]
SCRIPT = """
import sys, torch, dd_lightning

address, loop = sys.argv[1:]
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(
    torch.randn(12, 4), 4, num_workers=1, multiprocessing_context="fork"
)
if loop == "fabric":
    from lightning.fabric import Fabric

    strategy = dd_lightning.FabricStrategy(address, "0")
    fabric = Fabric(accelerator="cpu", devices=1, strategy=strategy)
    net, optimizer = fabric.setup(model, optimizer)
    loader, backward, step = fabric.setup_dataloaders(loader), fabric.backward, lambda: None
else:
    learner = dd_lightning.Learner(model, optimizer, syncer=address, learner="0")
    net, loader = model, learner.prepare(loader)
    backward, step = torch.Tensor.backward, learner.step
for epoch in range(3):
    for batch in loader:
        optimizer.zero_grad()
        backward((net(batch) - 1).square().mean())
        optimizer.step()
        step()
torch.save(model.state_dict(), "own.pt")
"""


@pytest.mark.parametrize("loop", ["plain", "fabric"])
def test_the_export_is_the_scripts_model_although_forked_workers_end_before_it(tmp_path, loop):
    (tmp_path / "train.py").write_text(SCRIPT)
    settings = ["learners=1", "algorithm.sync_every=100", "algorithm.fragments=1"]
    settings += ["algorithm.codec=none", "algorithm.outer.lr=1", "algorithm.outer.momentum=0"]
    syncer = Syncer(tmp_path / "run", "--listen=tcp://127.0.0.1:0", *settings)
    try:
        command = [sys.executable, "train.py", syncer.address, loop]
        subprocess.run(command, cwd=tmp_path, check=True, timeout=RUN_S)
        assert syncer.process.wait(RUN_S) == 0
    finally:
        syncer.kill()
    file = tmp_path / "export.pt"
    assert main(["export", str(tmp_path / "run"), "--format=state_dict", f"--out={file}"]) == 0
    torch.testing.assert_close(torch.load(file), torch.load(tmp_path / "own.pt"))


FORKS = """
import multiprocessing
from dd_lightning.learner.process.stopping import at_end_of_script

at_end_of_script(lambda _: print(multiprocessing.current_process().name, flush=True))
worker = multiprocessing.get_context("fork").Process(target=int)
worker.start()
worker.join()
"""


def test_a_forked_worker_does_not_repeat_what_ends_the_script():
    said = subprocess.check_output([sys.executable, "-c", FORKS], text=True, timeout=RUN_S)
    assert said.split() == ["MainProcess"]
