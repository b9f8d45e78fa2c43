"""A run of 124M parameters in real processes, with default settings and one thin site.

    python scripts/benchmarks/bench_real_size.py RUN
    python scripts/benchmarks/bench_real_size.py RUN --steps 70 --fault rollback --uplink 10

Two learners with GPT-2's shapes sleep for their steps. Learner 0 is beside the syncer. The uplink
of learner 1 carries a part of what 4 bits a weight need. Halfway through, learner 1 is killed and
started again, or the run is rolled back. The figures are read from the run's tape; given the folder
of a run that has ended, the script only reads them.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dd_lightning.protocol.defaults.automatic import SHORT_RUN_STEPS
from dd_lightning.records import read_tape
from dd_lightning.records.tape import SUMMARY, TAPE

COMMAND = (sys.executable, "-m", "dd_lightning.cli")
LEARNER = Path(__file__).with_name("sleeping_learner.py")
BITS_A_WEIGHT = 4.25  # int4, with its scales
SYNC_EVERY = 24  # what `auto` chooses for a long run
LINK = ("t_s", "learner", "up_bits", "up_share")  # what is shown of each choice for a link
SPARE_S = 900.0  # for the start and the end
Events = Mapping[str, list[Mapping[str, Any]]]  # the tape's rows by their kind


def command_of(given: argparse.Namespace) -> list[str]:
    """Return the `dd-lightning run` command; it sets the network and the fault, and no more."""
    # GPT-2 has 50,257 tokens and 1,024 positions, and 12 width^2 weights in each block.
    parameters = (50257 + 1024) * given.width + 12 * given.depth * given.width**2
    needed_mbit_s = parameters * BITS_A_WEIGHT / (SYNC_EVERY * given.step_s) / 1e6
    thin = f"rtt_ms: 40, up_mbit_s: {given.uplink * needed_mbit_s:.3f}, down_mbit_s: 300"
    words = [
        "network.name=cloud_and_home",
        "network.regions=[cloud,home,syncer]",
        "network.syncer_region=syncer",
        "network.learner_regions=[cloud,home]",
        f"++network.links={{cloud-syncer: {{rtt_ms: 1, mbit_s: 10000}}, home-syncer: {{{thin}}}}}",
    ]
    if given.steps < SHORT_RUN_STEPS:  # else `auto` would halve it, and double the need
        words += [f"algorithm.sync_every={SYNC_EVERY}", f"algorithm.fragments={SYNC_EVERY}"]
    if given.fault == "kill":
        words += ["chaos=kill_learner", f"chaos.at_step={given.steps // 2}"]
        words += ["chaos.not_before=start"]
    script = map(str, (LEARNER, given.width, given.depth, given.steps, given.step_s))
    return [*COMMAND, "run", "--learners", "2", "--folder", str(given.run), *words, *script]


def play(given: argparse.Namespace) -> None:
    """Run to the end; the launcher prints to stderr."""
    until_s = time.monotonic() + 2 * given.steps * given.step_s + SPARE_S
    rolls_back = given.fault == "rollback"
    with subprocess.Popen(command_of(given), stdout=sys.stderr) as launcher:
        try:
            while launcher.poll() is None and time.monotonic() < until_s:
                time.sleep(2)
                if rolls_back and len(events_of(given.run)["merge"]) >= given.steps / 2:
                    rolls_back = False
                    words = ["rollback", str(given.run), "--to-step", "0"]
                    subprocess.run([*COMMAND, *words], stdout=sys.stderr, check=True)
        finally:
            launcher.send_signal(signal.SIGINT)


def events_of(run: Path) -> Events:
    """Return the tape so far."""
    events: Events = defaultdict(list)
    if (run / TAPE).exists():
        for row in read_tape(run / TAPE):
            events[row["event"]].append(row)
    return events


def disk_figures(run: Path, events: Events) -> dict[str, Any]:
    """Return what was written. A file that was deleted since counts as large as the largest."""
    sizes = {path.name: path.stat().st_size for path in (run / "syncer").rglob("*.ckpt")}
    files = [row["file"] for row in events["checkpoint"]]
    files += sizes.keys() - {*files}  # a rollback's
    written_gb = sum(sizes.get(name, max(sizes.values())) for name in files) / 1e9
    return {
        "checkpoints_at_s": [round(row["t_s"]) for row in events["checkpoint"]],
        "written_gb": round(written_gb, 2),
        "written_gb_a_minute": round(60 * written_gb / events["run_end"][-1]["t_s"], 3),
    }


def lives(events: Events) -> dict[str, Any]:
    """Return when each process of a learner joined, and in how many merges it took part."""
    sent = {(row["epoch"], row["round"], row["learner"]): row for row in events["contribution"]}
    merged = defaultdict(list)
    for merge in events["merge"]:
        for learner in merge["contributors"]:
            generation = sent[merge["epoch"], merge["round"], learner]["generation"]
            merged[learner, generation].append(round(merge["t_s"]))
    figures = {}
    for join in events["join"]:
        times = merged[join["learner"], join["generation"]]
        figures[f"learner {join['learner']}, generation {join['generation']}"] = {
            "joined_s": round(join["t_s"]),
            "first_and_last_merge_s": times[:1] + times[-1:],
            "merges": len(times),
        }
    return figures


def rollback_figures(run: Path, events: Events) -> dict[str, float]:
    """Return the pause of a rollback, beside the time of a plain copy of a whole checkpoint."""
    back_s = events["syncer_start"][-1]["t_s"]
    merges = [row["t_s"] for row in events["merge"]]
    last_s = max(merge_s for merge_s in merges if merge_s < back_s)
    began_s = time.monotonic()
    with open(run / "copy", "wb") as file:
        file.write((run / "syncer" / events["checkpoint"][-1]["file"]).read_bytes())
        os.fsync(file.fileno())
    copy_s = time.monotonic() - began_s
    (run / "copy").unlink()
    return {
        "syncer_back_after_s": round(back_s - last_s, 1),
        "without_a_merge_s": round(
            min(merge_s for merge_s in merges if merge_s > back_s) - last_s, 1
        ),
        "plain_copy_s": round(copy_s, 1),
    }


def main() -> int:
    """Print the figures. The exit code is 1 unless the run finished with both learners merged."""
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("run", type=Path, help="the run's folder")
    add("--steps", type=int, default=SHORT_RUN_STEPS)
    add("--step-s", type=float, default=1.0)
    add("--width", type=int, default=768)
    add("--depth", type=int, default=12)
    add("--uplink", type=float, default=1 / 3, help="of learner 1, as a share of what it needs")
    add("--fault", choices=("kill", "rollback", "none"), default="kill")
    arguments = parser.parse_args()
    if not (arguments.run / TAPE).exists():
        play(arguments)
    if not (arguments.run / SUMMARY).exists():
        return 1  # the launcher has said why
    events = events_of(arguments.run)
    summary = json.loads((arguments.run / SUMMARY).read_text())
    figures = {
        "status": summary["status"],
        "seconds": round(events["run_end"][-1]["t_s"]),
        "merges_by_rule": Counter(row.get("rule") for row in events["merge"]),
        **disk_figures(arguments.run, events),
        **lives(events),
        "share_of_tokens_merged": {
            name: round(learner["tokens_merged"] / max(1, learner["tokens"]), 3)
            for name, learner in summary["per_learner"].items()
        },
        "links": [[row[key] for key in LINK] for row in events["link"]],
        **(rollback_figures(arguments.run, events) if events["rollback"] else {}),
    }
    for name, value in figures.items():
        print(f"{name}: {json.dumps(value)}")
    all_merged = all(life["merges"] for life in lives(events).values())
    return 0 if summary["status"] == "finished" and all_merged else 1


if __name__ == "__main__":
    sys.exit(main())
