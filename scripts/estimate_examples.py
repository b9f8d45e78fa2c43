"""Write what `dd-lightning estimate` prints into the pages: a plan, and two tables of sizes.

python scripts/estimate_examples.py
"""

from __future__ import annotations

import contextlib
import io
import json
import re
import shlex
from pathlib import Path

from dd_lightning import cli

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "estimate.md"
PAGES = (ROOT / "README.md", PAGE)
SIZES = (("100M", 1e8, 0.25), ("1B", 1e9, 1.0), ("8B", 8e9, 4.0))  # with the seconds of a step
STEPS = 40_000
LLAMAS = {"1B": 1_235_814_400, "8B": 8_030_261_248, "70B": 70_553_706_496}
NODES = (("1B", 1), ("8B", 1), ("8B", 8), ("70B", 8))
SETTINGS = (
    "--json --step-s=4 --steps=-1 --learner-cores=2 launcher=slurm learner=fsdp2 syncers=4 "
    "launcher.learner.gpus_per_node=8"
)


def printed(command: str) -> str:
    with contextlib.chdir(ROOT), contextlib.redirect_stdout(io.StringIO()) as output:
        if cli.main(shlex.split(command)):
            raise SystemExit(f"dd-lightning {command} has failed")
    return output.getvalue()


def column(name: str, nodes: int) -> dict[str, str]:
    """Return a column of the table of Llama 3's sizes, for one model on so many nodes."""
    size_settings = f"--parameters={LLAMAS[name]} launcher.learner.nodes={nodes}"
    estimate = json.loads(printed(f"estimate {SETTINGS} {size_settings}"))
    host = estimate["learner_memory"] / 1e9
    pinned = estimate["pinned_memory"] / 1e9
    return {
        "Llama 3": f"{name}, {8 * nodes} GPUs",
        "---": "---",
        "fragments (H)": f"{estimate['fragments']} ({estimate['steady_h']:.0f})",
        "GPU memory, with NCCL's": f"{estimate['device_memory'] / 1e9:.1f} GB",
        "host memory (pinned)": f"{host:.0f} GB ({pinned:.0f})",
        "request for the first node": f"{estimate['learner_job_memory'] / 1e9:.0f} GB",
        "sent in a step, and as much received": (
            f"{estimate['learners'][0]['bytes_up_per_step'] / 1e6:.0f} MB"
        ),
        "CPU time in a step": f"{4 * estimate['learner_cpu_share']:.2f} s",
        "wait of all ranks, of a step": f"{100 * estimate['boundary_share']:.1f} %",
    }


def requirements(name: str, parameters: float, step_s: float) -> dict[str, str]:
    """Return a column of the README's table: what four learners and their syncer need."""
    command = f"estimate --json --parameters={parameters} --step-s={step_s} learners=4"
    command += f" --steps={STEPS} algorithm.halves_interval=false"  # spare room is no need
    estimate = json.loads(printed(command))
    plain = json.loads(printed(f"{command} algorithm.merge=average"))
    endless = json.loads(printed(f"{command} --steps=-1"))  # without the first weights' bytes
    site_mbit_s = 8e-6 * endless["learners"][0]["bytes_up_per_step"] / step_s
    return {
        "trained parameters": name,
        "---": "---",
        "assumed time of a step": f"{step_s:g} s",
        "a site's bandwidth, each way": f"{site_mbit_s:,.0f} Mbit/s",
        "the syncer's bandwidth, each way": f"{endless['syncer_mbit_s']:,.0f} Mbit/s",
        "the syncer's CPU cores": str(plain["syncer_job_cores"]),
        "the same, to whiten AdamW's updates": str(estimate["syncer_job_cores"]),
        "the syncer's memory, with room for peaks": gigabytes(estimate["syncer_job_memory"]),
        f"the syncer's disk, for {STEPS:,} steps": gigabytes(estimate["syncer_job_disk"]),
        "extra memory on a learner's first GPU": gigabytes(estimate["device_memory"]),
        "host memory of a learner's rank 0": gigabytes(estimate["learner_memory"]),
    }


def gigabytes(num_bytes: float) -> str:
    decimals = 1 if num_bytes < 1e10 else 0
    return f"{num_bytes / 1e9:,.{decimals}f} GB"


def with_table(page: str, columns: list[dict[str, str]]) -> str:
    """Replace the page's table whose first cell is the first key of the columns."""
    rows = [[title, *(cells[title] for cells in columns)] for title in columns[0]]
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    return re.sub(rf"^\| {rows[0][0]} \|.*?\n(?=\n)", lambda _: table, page, flags=re.M | re.S)


def renewed(page: str) -> str:
    """Return the page with today's figures."""
    if "| Llama 3 |" in page:
        page = with_table(page, [column(*size) for size in NODES])
    if "| trained parameters |" in page:
        page = with_table(page, [requirements(*size) for size in SIZES])
    example = r"^(\$ dd-lightning (.+?)\n).*?(?=^```)"
    return re.sub(example, lambda match: match[1] + printed(match[2]), page, flags=re.M | re.S)


if __name__ == "__main__":
    for file in PAGES:
        file.write_text(renewed(file.read_text()))
