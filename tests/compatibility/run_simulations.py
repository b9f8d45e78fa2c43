"""Plays tiny simulations with faults, and prints a line of JSON with the digest of each model.

    python tests/compatibility/run_simulations.py [--check | --record] [NAME ...]

`digests.json` has the digests of the last release, and names the torch and the processor that gave
them. `--check` compares with that file, and refuses on another machine, where
`compare.py COMMIT --only simulations` plays both sides. `--record` writes the file.
"""

import argparse
import contextlib
import hashlib
import json
import os
import pkgutil
import shutil
import sys
import tempfile
from pathlib import Path

import tiny_tasks
import torch
from rounding import rounding
from run_frozen import WAIT_S, command, fork, log_of

RECORDED = Path(__file__).absolute().with_name("digests.json")
COMMON = """launch mode=simulate hydra.run.dir=run learners=2 trainer.max_steps=48 simulate.step_s=1
checkpoint.every_s=5 evaluate.points=0 evaluate.every_s=1000"""
SHORT = "algorithm.fragments=2 algorithm.sync_every=8"
KILL = "chaos=kill_learner chaos.at_step=20"
CRASH = "chaos=kill_syncer chaos.at_step=25"
THIN = """simulate.parameters=1e8 simulate.syncer_cores=64 network=home trainer.max_steps=72
network.links.default.loss=0 network.links.default.up_mbit_s=1e4
network.links.default.down_mbit_s=1e4 +network.links.home_1-cloud.up_mbit_s=20
+network.links.home_1-cloud.down_mbit_s=40"""
SIMULATIONS = {  # the task, and further settings
    "kill": ("text", f"{KILL} learners=3 simulate.speeds=[1,1,0.5] network=us_eu"),
    "syncer_crash": ("text", f"{CRASH} task.module.optimizer.kind=muon checkpoint.every_s=12"),
    "thin_link": ("text", f"{THIN} {SHORT} chaos=kill_learner chaos.at_step=40"),
    "three_syncers": ("text", f"{CRASH} syncers=3 chaos.target=syncer_2 network=us_eu"),
    "late_join": (
        "text",
        f"{SHORT} algorithm.max_learners=3 +simulate.joins.2=15 +simulate.leaves.0=35",
    ),
    "late_merges": (
        "text",
        f"{SHORT} {KILL} simulate.step_s=0.1 simulate.restart_s=0.5 checkpoint.every_s=0.5 "
        "network=lan network.rtt_ms=400",
    ),
    "paper": ("text_moe", f"algorithm=paper {SHORT} chaos=poison_nan chaos.at_step=20"),
    "diloco": ("nanogpt", f"algorithm=diloco algorithm.sync_every=8 {KILL}"),
    "sparseloco": ("vision", f"algorithm=sparseloco algorithm.sync_every=8 {CRASH}"),
    "streaming": ("vision_language", f"algorithm=streaming {SHORT} {KILL}"),
    "data_parallel": ("text", f"algorithm=data_parallel {KILL}"),
    "causal_lm": ("causal_lm", f"{SHORT} {KILL}"),
    "clip": ("clip", f"{SHORT} {CRASH} algorithm.codec=int4"),
}
PRELOADED = ("dd_lightning.lab.simulate.run", "torch._dynamo", "matplotlib.figure")


def play(task, settings):
    code = command(" ".join([COMMON, *tiny_tasks.prepare(task), settings]))
    if Path("run/syncer").is_dir():
        return code or command("export run --out weights.ckpt")
    saved = Path("run/learners/0/checkpoints").glob("*.ckpt")  # The baseline has no syncer.
    shutil.copy(max(saved, key=os.path.getmtime), "weights.ckpt")
    return code


def result():
    """The weights' digest, and what shows that the faults have happened."""
    digest = hashlib.sha256()
    for name, tensor in sorted(torch.load("weights.ckpt")["state_dict"].items()):
        digest.update(name.encode() + tensor.numpy().tobytes())
    rows = [json.loads(line) for line in Path("run/tape.jsonl").read_text().splitlines()]
    kinds = [row["event"] for row in rows]
    counts = ", ".join(f"{kind}: {kinds.count(kind)}" for kind in ("merge", "join", "fault"))
    return f"{digest.hexdigest()[:16]} ({counts})"


def outcome_of(name):
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        process = fork(name, play, *SIMULATIONS[name])
        process.join(WAIT_S)
        code = process.exitcode
        process.kill()
        if code != 0:
            return {"script": name, "fault": f"exit code {code}: {log_of(name)[-600:]}"}
        return {"script": name, "fault": "", "result": result()}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--record", action="store_true")
    given = parser.parse_args()
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", OMP_NUM_THREADS="1")
    os.environ.pop("DD_DATA", None)
    torch.set_num_threads(1)
    machine = rounding()
    recorded = json.loads(RECORDED.read_text()) if given.check else {}
    if given.check and recorded["machine"] != machine:
        sys.exit(
            f"The digests are of {recorded['machine']}, and this is {machine}. "
            "Run compare.py COMMIT --only simulations."
        )
    for module in PRELOADED:
        pkgutil.resolve_name(module)
    rows = []
    for name in given.names or SIMULATIONS:
        row = outcome_of(name)
        if given.check and not row["fault"] and row["result"] != recorded["digests"][name]:
            row["fault"] = f"the release gave {recorded['digests'][name]}"
        print(json.dumps(row), flush=True)
        rows.append(row)
    if any(row["fault"] for row in rows):
        sys.exit(1)
    if given.record:
        version = pkgutil.resolve_name("dd_lightning:__version__")
        digests = {row["script"]: row["result"] for row in rows}
        recorded = {"version": version, "machine": machine, "digests": digests}
        RECORDED.write_text(json.dumps(recorded, indent=1) + "\n")


if __name__ == "__main__":
    main()
