"""The time to a script's first step under `dd-lightning run`, beside plain Python.

    python scripts/benchmarks/bench_start.py [--turns 3]

The serial way is the launcher's time until it starts a learner, plus that learner's processor time
until its first step. With a free core for each process, that is what the user waits for.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

SCRIPT = """
import time
BORN_S = time.time()
import json, os, pathlib, torch, lightning.pytorch as pl

class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(8, 1)

    def training_step(self, batch):
        if not self.global_step and os.environ.get("DD_LEARNER", "0") == "0":
            times = [BORN_S, time.process_time(), time.time()]
            pathlib.Path("first_step.json").write_text(json.dumps(times))
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

strategy = "decoupled_diloco" if "DD_SYNCER" in os.environ else "auto"
trainer = pl.Trainer(strategy=strategy, devices=1, max_steps=24, logger=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(64, 8)))
"""
LAUNCHER = ("-m", "dd_lightning.cli", "run", "--learners", "2")


def measure(*launcher: str) -> tuple[float, float]:
    """Return the seconds of the serial way, and those on the clock."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(SCRIPT)
        began_s = time.time()
        command = [sys.executable, *launcher, "train.py"]
        subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=900)
        born_s, own_s, stepped_s = json.loads(Path(folder, "first_step.json").read_text())
    return born_s - began_s + own_s, stepped_s - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=3)
    turns = [(measure(*LAUNCHER), measure()) for _ in range(parser.parse_args().turns)]
    for index, name in enumerate(("the serial way", "on this machine's cores")):
        ratios = [ours[index] / plain[index] for ours, plain in turns]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{name}: {statistics.median(ratios):.2f} times plain Python's ({spread})")


if __name__ == "__main__":
    main()
