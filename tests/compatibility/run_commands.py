"""Runs the lines of commands.txt with this Python's dd_lightning, and prints JSON for each."""

import contextlib
import json
import os
import pkgutil
import shutil
import tempfile
from pathlib import Path

from run_frozen import WAIT_S, command, fork, log_of

HERE = Path(__file__).absolute().parent
TINY = """mode=simulate learners=2 trainer.max_steps=48 simulate.step_s=1 task.module.gpt.width=8
task.module.gpt.depth=1 task.module.gpt.heads=1 task.data.source=folder task.data.path=text.txt
task.data.num_shards=4 task.data.sequence_length=16 task.data.batch_size=2
task.data.validation_samples=8"""


def outcome_of(line, name):
    """Return why the command has failed, or "", and the results of the runs that it has made."""
    before = set(Path().rglob("summary.json"))
    process = fork(name, command, line.replace("$TINY", TINY))
    process.join(WAIT_S)
    fault = "" if process.exitcode == 0 else f"exit code {process.exitcode}: {log_of(name)[-300:]}"
    process.kill()
    made = sorted(set(Path().rglob("summary.json")) - before)
    summaries = [json.loads(file.read_text()) for file in made]
    results = [f"loss {run['loss']['validation']} after {run['seconds']} s" for run in summaries]
    return {"script": line, "fault": fault, "result": "; ".join(results)}


if __name__ == "__main__":
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
    for module in ("dd_lightning.lab.simulate.run", "torch._dynamo", "matplotlib.figure"):
        pkgutil.resolve_name(module)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        shutil.copytree(HERE.parent / "lab" / "foreign_tasks", ".", dirs_exist_ok=True)
        Path("sites.yaml").write_text("a: {gpus: 'H100:8'}\nb: {gpus: 'A100:4'}\n")
        Path("text.txt").write_text(
            "".join(f"The square of {n} is {n * n}.\n\n" for n in range(4000))
        )
        for number, line in enumerate((HERE / "commands.txt").read_text().splitlines()):
            if line and not line.startswith("#"):
                print(json.dumps(outcome_of(line, f"command-{number}")), flush=True)
