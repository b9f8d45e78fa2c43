"""The settings of `algorithm=data_parallel`: the simulated baseline, which has no syncer."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.chaos import FaultPlan
from dd_lightning.experiment.settings.faults import LEAVE
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.defaults.presets import PRESETS
from dd_lightning.settings.fields import Seconds, defaults_of, fields_of
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.reading import check_keys, read_struct, warn

DATA_PARALLEL = "data_parallel"


class DataParallel(Struct, frozen=True):
    """The baseline: ordinary data-parallel training, which all-reduces the gradients at every step.

    It needs `mode=simulate`. Other settings of the algorithm have no effect, and the run says so.
    """

    elastic: bool = False
    """With `true`, training continues without a lost machine, and takes it back later. Otherwise it
    stalls until all are back, and goes on from its last checkpoint."""
    downscale_s: Seconds = 2.0
    """In elastic training, all machines stall for this many seconds when one is lost."""
    upscale_s: Seconds = 2.0
    """In elastic training, all machines stall for this many seconds when one returns."""

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> DataParallel:
        """Read the baseline's own keys of a run's `algorithm`."""
        own = {key: value for key, value in values["algorithm"].items() if key in fields_of(cls)}
        return read_struct(cls, own, "algorithm.")


def is_data_parallel(values: Mapping[str, Any]) -> bool:
    """Whether the configuration has algorithm=data_parallel."""
    return bool(value_at(values, "algorithm.preset") == DATA_PARALLEL)


def stand_in(algorithm: Mapping[str, Any]) -> dict[str, Any]:
    """Return the algorithm whose settings the baseline accepts, so that a sweep may set them."""
    own = {"preset": "diloco", "max_learners": algorithm.get("max_learners")}
    return defaults_of(AlgorithmConfig) | PRESETS["diloco"] | own


def without_unused(values: dict[str, Any]) -> dict[str, Any]:
    """Return the configuration without the settings of `algorithm` that have no effect here."""
    algorithm = values["algorithm"]
    check_keys(algorithm, (*fields_of(DataParallel), *fields_of(AlgorithmConfig)), "algorithm.")
    if values["mode"] != "simulate":
        allowed = "under mode=simulate, where it is the baseline"
        fix = "For real processes use Lightning's own: Trainer(strategy='ddp')."
        raise refuse("algorithm", DATA_PARALLEL, allowed, fix)
    if overrides := value_at(values, "learner.overrides"):
        allowed = "null under algorithm=data_parallel, whose members make the same step of a model"
        raise refuse("learner.overrides", overrides, allowed, "Speeds differ by simulate.speeds.")
    if (resume := value_at(values, "launcher.resume")) is not None:
        fix = "Run it again: the same seed gives the same run."
        raise refuse("launcher.resume", resume, "null under algorithm=data_parallel", fix)
    ignored = [
        f"algorithm.{name}"
        for name, default in stand_in(algorithm).items()
        if name != "preset" and algorithm.get(name, default) != default
    ]
    if ignored:
        warn(f"{', '.join(ignored)}: no effect under algorithm=data_parallel.")
    used = ("preset", *fields_of(DataParallel), "max_learners")
    return values | {"algorithm": {key: algorithm[key] for key in used if key in algorithm}}


def check_faults(plan: FaultPlan, baseline: DataParallel) -> None:
    """Refuse the faults that the baseline cannot have, and warn of those without effect."""
    kinds = plan.kinds
    last_moves = {move.learner: move.what for move in plan.moves}
    for learner, what in last_moves.items():
        if not baseline.elastic and (what == LEAVE or learner not in plan.run.learners):
            raise SettingError(
                f"learner {learner} {'leaves for good' if what == LEAVE else 'is a further one'}, "
                "but algorithm=data_parallel trains only with exactly its planned machines. Choose "
                "algorithm=data_parallel_elastic."
            )
    if wrong := sorted(kinds & {"poison", "corrupt"}):
        raise SettingError(
            f"chaos has faults of kind {', '.join(wrong)}; allowed under algorithm=data_parallel: "
            "kill, pause, slow, partition, flap, bandwidth, latency, leave, join."
        )
    for kind in sorted(kinds & {"kill_syncer", "full_disk"}):
        warn(f"chaos: {kind} has no effect under algorithm=data_parallel, which has no syncer.")
