"""A project of `pytorch_lightning` that names the strategy, without an import of ours."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.lightnings import PACKAGES, stand_in
from dd_lightning.records import read_tape
from tests.syncer_process import END_S, RUN_S, SETTINGS, Syncer

pytestmark = [pytest.mark.integration, pytest.mark.patient]
ROOT = Path(__file__).parents[2]
TRAIN = """
import pytorch_lightning as pl
import torch

class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(3, 1)

    def training_step(self, batch, _):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

trainer = pl.Trainer(
    strategy="decoupled_diloco", accelerator="cpu", devices=1, max_steps=20, max_epochs=-1,
    logger=False, enable_checkpointing=False, enable_progress_bar=False,
)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(64, 3), batch_size=4))
assert trainer.global_step == 20

import lightning.pytorch
try:
    lightning.pytorch.Trainer(strategy="decoupled_diloco")
except ValueError as error:
    assert "change `import lightning.pytorch` to `import pytorch_lightning`" in str(error)
else:
    raise AssertionError("the other Lightning's Trainer got a strategy")
"""
SORTED_IMPORTS = """
import inspect, pickle, sys
from dd_lightning import DecoupledDiLoCoMonitor, DecoupledDiLoCoStrategy as Ours
optional = Ours | None
assert inspect.isclass(Ours) and not isinstance(1, Ours) and "torch" not in sys.modules
import PACKAGE as pl
from jsonargparse import ArgumentParser

Strategy = pl.strategies.Strategy
assert issubclass(Ours, Strategy) and issubclass(DecoupledDiLoCoMonitor, pl.Callback)
assert "one learner" in Ours.__doc__ and "syncer" in inspect.signature(Ours).parameters

class Own(Ours):
    def __init__(self):
        super().__init__("tcp://127.0.0.1:1", "a")

assert issubclass(Own, Ours) and Ours.teardown is Own.teardown is not Strategy.teardown
assert pickle.loads(pickle.dumps(Ours)) is Own.__base__
assert not isinstance(pl.strategies.DDPStrategy(), Ours)
for made in (Own(), Ours("tcp://127.0.0.1:1", "a")):
    assert isinstance(pl.Trainer(strategy=made, logger=False).strategy, optional)
parser = ArgumentParser()  # as LightningCLI finds a class by its bare name
parser.add_argument("--strategy", type=Strategy)
assert parser.parse_args(["--strategy=DecoupledDiLoCoStrategy"]).strategy.init_args.inner == "auto"
"""


def test_a_stand_in_leads_to_the_real_class():
    real = DecoupledDiLoCoStrategy
    early = stand_in(real.__name__, real.__module__, "strategies:Strategy")

    class Own(early):
        pass

    assert Own.__bases__ == (real,) and issubclass(Own, early) and early.__doc__ == real.__doc__
    assert isinstance(early("tcp://127.0.0.1:1", "a"), early | None) and not isinstance(1, early)


@pytest.mark.slow
@pytest.mark.parametrize("package", PACKAGES)
def test_the_strategy_is_a_class_when_it_is_imported_before_lightning(package):
    script = SORTED_IMPORTS.replace("PACKAGE", package)
    subprocess.run([sys.executable, "-c", script], check=True, timeout=RUN_S)


def installed(folder: Path) -> Path:
    """What an installation says of our entry points, wherever these tests run."""
    groups = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]
    about = folder / "dd_lightning-0.dist-info"
    about.mkdir(parents=True)
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: dd-lightning\nVersion: 0\n")
    lines = [
        line
        for group, points in groups.items()
        for line in (f"[{group}]", *(f"{name} = {value}" for name, value in points.items()))
    ]
    (about / "entry_points.txt").write_text("\n".join(lines))
    shutil.copytree(ROOT / "dd_lightning" / "autoload", folder / "dd_lightning_autoload")
    return folder


def test_a_project_of_pytorch_lightning_needs_nothing_but_the_name(tmp_path):
    (tmp_path / "train.py").write_text(TRAIN)
    one = [setting.replace("quorum=2", "quorum=1") for setting in SETTINGS]
    syncer = Syncer(tmp_path / "run", "--listen", "tcp://127.0.0.1:0", *one, "learners=1")
    try:
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(installed(tmp_path / "installed")), str(ROOT)]),
            "OMP_NUM_THREADS": "1",
            "DD_SYNCER": syncer.address,
            "DD_LEARNER": "0",
        }
        command = [sys.executable, "train.py"]
        learner = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=RUN_S
        )
        assert learner.returncode == 0, learner.stderr[-3000:]
        assert syncer.end(END_S) == 0
    finally:
        syncer.kill()
    events = [event["event"] for event in read_tape(tmp_path / "run" / "tape.jsonl")]
    assert events.count("merge") >= 1


@pytest.mark.parametrize("broken", ["dd_lightning.py", "dd_lightning/__init__.py"])
def test_the_entry_point_survives_what_shadows_the_package(tmp_path, broken):
    """`import torch` would fail with whatever it raises."""
    (tmp_path / broken).parent.mkdir(exist_ok=True)
    (tmp_path / broken).write_text("raise RuntimeError('broken')")
    call = "import dd_lightning_autoload as point; point.register_strategy()"
    environment = os.environ | {"PYTHONPATH": str(installed(tmp_path / "installed"))}
    ended = subprocess.run(
        [sys.executable, "-c", call], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert ended.returncode == 0 and 'will not know strategy="decoupled_diloco"' in ended.stderr
