"""Measures what joins cost: the time to a joiner's first merged step, and the run's loss.

Of three sites, two are killed in turn, and come back with neither weights nor optimizer state. The
product runs in virtual time. A small model stands in for one of a billion parameters, so losses are
the small model's, and times are the large one's.

python scripts/studies/study_joins.py --keep joins.jsonl [--arms 100 250] [--seeds 1]

The arms named by a number set nothing, so an earlier release's Python can run them too.
"""

from __future__ import annotations

import argparse
import atexit
import gc
import json
import logging
import sys
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import torch
from study_links import COMMON, MODELS, measure
from torch import Tensor

from dd_lightning.algorithm.codecs import Int8Codec
from dd_lightning.learner.inner_state import finite_tensor
from dd_lightning.protocol.donations import Entry
from dd_lightning.records import read_tape
from dd_lightning.records.tape import TAPE
from dd_lightning.version import __version__

STEPS = 720
RUN = f"""learners=3 trainer.max_steps={STEPS} simulate.parameters=1e9 simulate.step_s=1
chaos=plan chaos.not_before=start"""
Row = dict[str, Any]


def in_8_bits(entry: Entry, data: bytearray) -> Tensor:
    """Return an entry of Adam's state as it would arrive in 8 bits.

    The second moment is quantized as a logarithm, since a small one must not become zero.
    """
    tensor = finite_tensor(entry, data)
    codec = Int8Codec()

    def rounded(values: Tensor) -> Tensor:
        return codec.decode(codec.encode(values), values.shape, values.dtype)

    if entry.key == "exp_avg_sq":
        return rounded(tensor.clamp(min=1e-20).log()).exp()
    return rounded(tensor) if entry.key == "exp_avg" else tensor


@dataclass(frozen=True)
class Arm:
    """The link of the two sites, the times at which one of them is killed, and how they join."""

    mbit_s: int = 10_000
    kills_s: range = range(60, 660, 40)
    settings: str = ""
    patches: Mapping[str, object] = field(default_factory=dict)

    def overrides(self) -> str:
        """Return the arm's arguments of `dd-lightning launch`."""
        kills = (f"{{kind:kill,target:{1 + n % 2},at_s:{s}}}" for n, s in enumerate(self.kills_s))
        links = (
            f"+network.links.home_{site}-cloud.{way}_mbit_s={self.mbit_s}"
            for site in (1, 2)
            for way in ("up", "down")
        )
        return f"chaos.faults=[{','.join(kills)}] {' '.join(links)} {self.settings}"


PEER = "algorithm.peer_state=always"
WARM_UP = "algorithm.peer_state=never"
ARMS = {
    "peer_state": Arm(settings=PEER),
    "state_in_8_bits": Arm(
        settings=PEER, patches={"dd_lightning.learner.inner_state.finite_tensor": in_8_bits}
    ),
    "warm_up": Arm(settings=WARM_UP),
    "weights_in_8_bits": Arm(
        settings=WARM_UP,
        patches={"dd_lightning.protocol.delivery.downlinks.Downlinks.is_quick": lambda *_: False},
    ),
    **{str(mbit_s): Arm(mbit_s, range(60, 660, 150)) for mbit_s in (100, 250)},
}


def waits_s(tape: Iterable[Mapping[str, Any]]) -> list[float]:
    """Return the seconds from each later join to its first merged upload, where there was one."""
    joined_s: dict[str, float] = {}
    found = []
    for row in tape:
        if row["event"] == "join" and row["cause"] == "join" and row["generation"] > 1:
            joined_s[row["learner"]] = row["t_s"]
        elif row.get("verdict") == "accepted" and row["t_s"] > joined_s.get(row["learner"], 1e9):
            found.append(round(row["t_s"] - joined_s.pop(row["learner"]), 1))
    return found


def run(arm: Arm, model: str, seed: int, runs: Path | None) -> Row:
    """Make one run, and return its figures."""
    with ExitStack() as stack:
        folder = Path(
            tempfile.mkdtemp(dir=runs or stack.enter_context(tempfile.TemporaryDirectory()))
        )
        for target, new in arm.patches.items():
            stack.enter_context(patch(target, new))
        figures = measure(f"{COMMON} {MODELS[model]} {RUN} {arm.overrides()} seed={seed}", folder)
        return figures | {"waits_s": waits_s(read_tape(folder / TAPE))}


def show(rows: list[Row]) -> None:
    """Print the table, with a line for each release and arm."""
    print("| release | arm | loss | by seed | joins that were merged | longest wait, s |")
    print("|---" * 6 + "|")
    for release, name in dict.fromkeys((row["release"], row["arm"]) for row in rows):
        own = [row for row in rows if (row["release"], row["arm"]) == (release, name)]
        losses = [row["loss"] for row in sorted(own, key=lambda row: row["seed"])]
        waits = [seconds for row in own for seconds in row["waits_s"]]
        cells = (
            *(release, name, f"{fmean(losses):.3f}", ", ".join(f"{loss:.3f}" for loss in losses)),
            f"{len(waits)} of {len(own) * len(ARMS[name].kills_s)}",
            f"{max(waits):.0f}" if waits else "",
        )
        print(f"| {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", type=Path, required=True, help="results; none is made again")
    parser.add_argument("--runs", type=Path, help="keep the runs' folders in this one")
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--model", choices=MODELS, default="mlp", help="gpt takes longer")
    parser.add_argument("--release", default=__version__, help="the label of the new results")
    given = parser.parse_args()
    torch.set_num_threads(1)
    gc.freeze()  # the collector need not go through torch and Lightning again and again
    atexit.register(gc.unfreeze)  # or else Triton reports its frozen objects as leaks
    logging.getLogger("dd_lightning.learner.session").setLevel(logging.ERROR)  # "waiting for ..."
    given.keep.touch()
    if given.runs:
        given.runs.mkdir(parents=True, exist_ok=True)
    rows = [json.loads(line) for line in given.keep.read_text().splitlines()]
    for seed in given.seeds:
        for name in given.arms:
            key = {"release": given.release, "model": given.model, "arm": name, "seed": seed}
            if not any(key.items() <= row.items() for row in rows):
                rows.append(key | run(ARMS[name], given.model, seed, given.runs))
                with given.keep.open("a") as file:
                    print(json.dumps(rows[-1]), file=file)
                print(rows[-1], file=sys.stderr, flush=True)
    show([row for row in rows if row["model"] == given.model])


if __name__ == "__main__":
    main()
