"""The GPUs that a site's settings name, as in `gpus: H100:8`, with their makers' figures."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from dd_lightning.algorithm.checks import refuse

# Dense TFLOP/s in bfloat16, and GB of memory as a learner reports them. The names are SkyPilot's.
KINDS = {
    "B200": (2250, 179),
    "H200": (989, 140),
    "GH200": (989, 95),
    "H100": (989, 80),
    "H100-NVL": (835, 93),
    "H100-PCIE": (756, 80),
    "A100": (312, 40),
    "L40S": (362, 45),
    "L4": (121, 22),
    "L40": (181, 45),
    "A40": (150, 45),
    "A10": (125, 22),
    "A10G": (70, 22),
    "A6000": (155, 48),
    "RTX4090": (165, 24),
    "RTX3090": (71, 24),
    "V100": (125, 16),  # this and the next in float16
    "T4": (65, 15),
    "MI300X": (1307, 192),
}
GPUS_PER_NODE = 8  # at most, at a site without a scheduler
KIND = r"(?P<kind>[A-Z][\w -]*?)"
COUNT = r"(?P<count>[1-9]\d{0,5})"
SPELLINGS = (rf"{KIND} *(:| X) *{COUNT}", rf"{COUNT} *[X\u00d7] *{KIND}")


class Gpus(NamedTuple):
    """The GPUs of one site. `tflops` is None for a kind that `KINDS` lacks."""

    kind: str
    number: int
    memory_gb: float
    tflops: float | None

    def __str__(self) -> str:
        return f"{self.kind}:{self.number}"


def read_gpus(text: str, memory_gb: float | None = None) -> Gpus:
    """Read `H100:8` or `8xH100`. `memory_gb` replaces the kind's own, as `V100-32GB` does."""
    matches = (re.fullmatch(spelling, text.strip().upper()) for spelling in SPELLINGS)
    match = next(filter(None, matches), None)
    if match is None:
        raise refuse("gpus", text, "the kind and the number of all the site's GPUs, as H100:8")
    # Reduce a product's name, such as "NVIDIA A100-SXM4-80GB", to the spelling of `KINDS`.
    words = re.sub(r"NVIDIA|GEFORCE|TESLA|SXM\d?|HBM\w*|RTX(?=.?A)", "", match["kind"])
    kind = "-".join(re.findall(r"[A-Z\d]+", words)).replace("RTX-", "RTX")
    size = re.search(r"-([1-9]\d{0,3})-?GB?\b", kind)
    family = kind.replace(size[0], "") if size else kind
    tflops, usual_gb = KINDS.get(family) or KINDS.get(family.removesuffix("-PCIE")) or (None, None)
    memory_gb = memory_gb or (int(size[1]) if size else usual_gb)
    if memory_gb is None:
        fix = "For another kind, give the site's gpu_memory_gb too, and its step_s for `estimate`."
        raise refuse("gpus", text, f"the kinds {' | '.join(KINDS)}", fix)
    return Gpus(kind, int(match["count"]), memory_gb, tflops)


def nodes_of(job: Mapping[str, Any] | None) -> int:
    """Return the nodes that the options of a job ask for at least."""
    least = str((job or {}).get("nodes")).partition("-")[0]
    return max(1, int(least)) if least.isdecimal() else 1


def gpus_per_node(options: Mapping[str, Any]) -> int:
    """Return how many GPUs these `sbatch` options book on each node, or 0 if they do not say."""

    def count(entries: Sequence[str]) -> int:  # each is [TYPE:]COUNT, or TYPE for one
        numbers = (entry.rpartition(":")[2] for entry in entries if entry)
        return sum(int(number) if number.isdecimal() else 1 for number in numbers)

    def entries(name: str) -> list[str]:
        given = options.get(name) or ""
        return ",".join(map(str, given if isinstance(given, list) else [given])).split(",")

    gres = [entry for entry in entries("gres") if entry.partition(":")[0] == "gpu"]
    nodes = str(options.get("nodes") or 1)
    in_all = count(entries("gpus")) // int(nodes) if nodes.isdecimal() else 0
    return count(entries("gpus_per_node")) or count(gres) or in_all
