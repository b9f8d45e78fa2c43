"""The settings `learner.*`: what one learner is, and in what learners may differ."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from msgspec import Struct

from dd_lightning.algorithm.checks import refuse
from dd_lightning.experiment.settings.phases import without_own
from dd_lightning.experiment.settings.site_settings import DATA_FILES, Share
from dd_lightning.settings.fields import OF_A_SITE, AtLeast1, Derived, May, Seconds
from dd_lightning.settings.nested import merged

GROUPS = ("ddp", "fsdp", "fsdp2")  # learner.name: learners of several ranks


class Learner(Struct, frozen=True, kw_only=True):
    """A learner is one process on one device, or a group of ranks."""

    name: Annotated[Literal["single", "ddp", "fsdp", "fsdp2"], OF_A_SITE]
    """The strategy inside a learner. Choose it with `learner=single`, `ddp`, `fsdp` or `fsdp2`."""
    devices: Annotated[AtLeast1, OF_A_SITE]
    """The number of ranks of a learner. More than one needs `ddp`, `fsdp` or `fsdp2`. A number that
    you give wins over a site's `gpus`."""
    overrides: dict[int | str, Any] | None = None
    """Settings for single learners, by their number, as in
    `{1: {trainer: {precision: bf16-mixed}}}`."""
    step_floor_s: Seconds | None = None
    """The learner sleeps so that each step takes at least this many seconds. `null` means
    `launcher.step_floor_s`."""
    validate_global: bool = False
    """Whether a learner's validation also evaluates the global model, as `global/val_loss`."""
    data: Literal["shard", "seed", "none"] | None = None
    """The data of your own task is split by `shard`, `seed` or `none`. See docs/own_tasks.md."""
    own_randomness: bool = True
    """With `false`, all learners, or all members of the baseline, draw the same random numbers."""
    share: Annotated[Share | None, Derived(), May.SEND | May.JOIN] = None
    """A site's part of its data. Other learners go by their data slot."""

    def __post_init__(self) -> None:
        if self.name not in GROUPS and self.devices != 1:
            fix = f"For more, choose learner={' or '.join(GROUPS)}."
            raise refuse("learner.devices", self.devices, "1 under learner=single", fix)


def learner_values(values: Mapping[str, Any], learner: str) -> dict[str, Any]:
    """The configuration of one learner: the run's, with its `learner.overrides` merged in."""
    overrides = values["learner"].get("overrides") or {}
    own = {str(key): value for key, value in overrides.items()}.get(learner) or {}
    return without_own(merged(values, own), own)


def data_files(values: Mapping[str, Any]) -> list[Any]:
    """What a learner's configuration trains on; equal for learners that have the same files."""
    return [values["task"]["data"].get(key) for key in DATA_FILES]


def data_share(values: Mapping[str, Any], learner: str, slot: int, slots: int) -> tuple[int, int]:
    """Which part of its files a learner reads, and of how many parts.

    Files are divided among the learners that have the same ones: a region's own are read whole.

    Args:
        values: of the whole run.
        slot: the learner's data slot, one of `slots`.
    """
    if share := values["learner"].get("share"):
        return share["index"], share["count"]
    if not (overrides := values["learner"].get("overrides")):
        return slot, slots
    own = data_files(learner_values(values, learner))

    def has_same(other: object) -> bool:
        return data_files(learner_values(values, str(other))) == own

    same = list(filter(has_same, range(slots)))
    names = list(filter(has_same, map(str, overrides)))
    if not same and learner in names:  # only learners with names have these files
        return names.index(learner), len(names)
    if slot not in same:  # a newcomer in the slot of a learner with other files
        same = sorted([*same, slot])
    return same.index(slot), len(same)
