"""A script's second `fit` trains on, but a restart of the finished script trains nothing."""

import subprocess
import sys

import pytest

from dd_lightning.records import read_tape
from tests.pages import ROOT
from tests.syncer_process import RUN_S, Syncer

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(600),
]
STEPS = 8
SCRIPT = f"""
import sys
from lightning.pytorch import Trainer
from dd_lightning import DecoupledDiLoCoStrategy
from tests.trainers import QUIET, Regression, loader

if __name__ == "__main__":
    address, inner, fits = sys.argv[1:]
    module = Regression()
    for _ in range(int(fits)):
        strategy = DecoupledDiLoCoStrategy(address, "0", inner=inner)
        Trainer(**QUIET, strategy=strategy, max_steps={STEPS}).fit(module, loader())
"""


@pytest.mark.parametrize("inner", ["auto", "ddp_spawn"])
def test_two_fits_and_a_restart(tmp_path, monkeypatch, inner):
    (tmp_path / "train.py").write_text(SCRIPT)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    syncer = Syncer(tmp_path / "run", "--listen=tcp://127.0.0.1:0", "learners=1", "--stay")
    try:
        for fits in "21":
            command = [sys.executable, "train.py", syncer.address, inner, fits]
            subprocess.run(command, cwd=tmp_path, check=True, timeout=RUN_S)
    finally:
        syncer.kill()
    tape = list(read_tape(tmp_path / "run" / "tape.jsonl"))
    merged = {row["generation"] for row in tape if row.get("verdict") == "accepted"}
    assert merged == {1, 2}
    ends = [row["step"] for row in tape if row.get("state") == "finishing"]
    assert ends[:2] == [STEPS, STEPS] and ends[2] <= 1
