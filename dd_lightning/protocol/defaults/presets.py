"""The presets of `algorithm`. Each holds only what differs from the fields of `AlgorithmConfig`.

A launch chooses one by its file in `conf/algorithm/`, which describes it. docs/methods.md has the
sources of the published methods, and our differences.
"""

from __future__ import annotations

from typing import Any

AUTO = "auto"  # a preset, and a value of each setting that it leaves open
PAPER = "paper"


_SYNCHRONOUS: dict[str, Any] = {
    "quorum": "all",
    "grace_rule": "none",  # everybody has contributed, so nobody is left to wait for
    "merge": "average",
    "wait": "overlap",
    "clock": "own",  # they keep in step by waiting
}
_DILOCO = _SYNCHRONOUS | {"fragments": 1, "overlap": 0, "codec": "none"}
_NO_OUTER_STEP = {"outer": {"lr": 1.0, "momentum": 0.0}}
_SCHEDULE = ("fragments", "sync_every", "halves_interval")
_LEFT_OPEN = (*_SCHEDULE, "weights", "merge", "apply", "codec", "peer_state")

PRESETS: dict[str, dict[str, Any]] = {
    AUTO: {**dict.fromkeys(_LEFT_OPEN, AUTO), "outer": {"lr": AUTO, "momentum": AUTO}},
    PAPER: {},
    # few merges per fragment: a gain lr / (1 - mu) far above 1 has no time to pay off
    "short_run": {"fragments": 12, "sync_every": 12, "outer": {"lr": 0.7, "momentum": 0.3}},
    "diloco": _DILOCO,
    # P, H and tau of `paper`, so that a comparison shows quorum, merge rule and waiting only
    "streaming": _SYNCHRONOUS,
    "local_sgd": _DILOCO | _NO_OUTER_STEP,
    "muloco": _DILOCO | {"sync_every": 30, "outer": {"lr": 0.9, "momentum": 0.8}},
    "isoloco": _DILOCO
    | {"sync_every": 30, "merge": "iso_c", "outer": {"lr": 1.8, "momentum": 0.8}},
    "sparseloco": {
        **_DILOCO,
        **_NO_OUTER_STEP,
        "sync_every": 15,
        "merge": "sparse_average",
        "codec": "topk",
    },
}
