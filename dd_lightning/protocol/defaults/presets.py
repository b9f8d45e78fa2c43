"""The presets of `algorithm`. Each holds only what differs from the fields of `AlgorithmConfig`.

docs/methods.md has the sources of the published methods, and our differences.
"""

from __future__ import annotations

from typing import Any, NamedTuple

AUTO = "auto"  # a preset, and a value of each setting that it leaves open
PAPER = "paper"


class Preset(NamedTuple):
    """A choice of `algorithm=NAME`, for launches and for `dd-lightning syncer`."""

    about: str
    values: dict[str, Any]


_SYNCHRONOUS: dict[str, Any] = {
    "quorum": "all",
    "grace_rule": "none",  # everybody has contributed, so nobody is left to wait for
    "merge": "average",
    "wait": "overlap",
    "clock": "own",  # they keep in step by waiting
}
_DILOCO = _SYNCHRONOUS | {"fragments": 1, "overlap": 0, "codec": "none"}
_NO_OUTER_STEP = {"outer": {"lr": 1.0, "momentum": 0.0}}
_LEFT_OPEN = ("fragments", "sync_every", "weights", "merge", "apply", "codec", "peer_state")

PRESETS = {
    AUTO: Preset(
        "The default preset. It adapts to the run's length, learners and links, and prints what it "
        "chose.",
        {**dict.fromkeys(_LEFT_OPEN, AUTO), "outer": {"lr": AUTO, "momentum": AUTO}},
    ),
    PAPER: Preset(
        "Decoupled DiLoCo with the paper's rules, for long runs. docs/methods.md lists the "
        "differences.",
        {},
    ),
    "short_run": Preset(
        "`paper` for runs of a few hundred steps: more merges per fragment, little outer momentum.",
        {"fragments": 12, "sync_every": 12, "outer": {"lr": 0.7, "momentum": 0.3}},
    ),
    "diloco": Preset(
        "The original, synchronous DiLoCo. All learners wait while the whole model is merged "
        "uncompressed.",
        _DILOCO,
    ),
    "streaming": Preset(
        "Streaming DiLoCo: P, H and tau of `paper`, but everyone waits and the plain average "
        "merges.",
        _SYNCHRONOUS,
    ),
    "local_sgd": Preset(
        "Local SGD: everyone waits, and the learners' weights are averaged.",
        _DILOCO | _NO_OUTER_STEP,
    ),
    "muloco": Preset(
        "MuLoCo (arXiv 2505.23725): DiLoCo with Muon as the learners' optimizer. A task of your "
        "own that makes its optimizer itself needs '~task.module.optimizer'.",
        _DILOCO | {"sync_every": 30, "outer": {"lr": 0.9, "momentum": 0.8}},
    ),
    "isoloco": Preset(
        "IsoLoCo (arXiv 2607.03011): DiLoCo whose merge levels the singular values of every "
        "matrix.",
        _DILOCO | {"sync_every": 30, "merge": "iso_c", "outer": {"lr": 1.8, "momentum": 0.8}},
    ),
    "sparseloco": Preset(
        "SparseLoCo (arXiv 2508.15706): sparse uploads, and error feedback in place of outer "
        "momentum.",
        _DILOCO | _NO_OUTER_STEP | {"sync_every": 15, "merge": "sparse_average", "codec": "topk"},
    ),
}
