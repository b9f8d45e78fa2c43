"""The GPUs that a site's settings name, as in `gpus: H100:8`, with their makers' figures."""

from __future__ import annotations

import re
from typing import NamedTuple

from dd_lightning.algorithm import refuse

# Dense TFLOP/s in bfloat16, and GB of memory as a learner reports them. The names are SkyPilot's.
KINDS = {
    "B200": (2250, 179),
    "H200": (989, 140),
    "H100": (989, 80),
    "A100-80GB": (312, 80),
    "A100": (312, 40),
    "L40S": (362, 45),
    "L4": (121, 22),
    "MI300X": (1307, 192),
}


class Gpus(NamedTuple):
    """The GPUs of one site. `tflops` is None for a kind that `KINDS` lacks."""

    kind: str
    number: int
    memory_gb: float
    tflops: float | None

    def __str__(self) -> str:
        return f"{self.kind}:{self.number}"


def read_gpus(text: str, memory_gb: float | None = None) -> Gpus:
    """Read `KIND:COUNT`. `memory_gb` replaces the kind's own, and an unknown kind needs it."""
    found = re.fullmatch(r"\s*([A-Za-z][\w-]*)\s*:\s*([1-9]\d{0,5})\s*", text)
    if found is None:
        raise refuse("gpus", text, "the kind and the number of all the site's GPUs, as H100:8")
    kind = found[1].upper()
    tflops, usual_gb = KINDS.get(kind, (None, None))
    if (memory_gb := memory_gb or usual_gb) is None:
        fix = "For another kind, give the site's gpu_memory_gb too, and its step_s for `estimate`."
        raise refuse("gpus", text, f"the kinds {' | '.join(KINDS)}", fix)
    return Gpus(kind, int(found[2]), memory_gb, tflops)
