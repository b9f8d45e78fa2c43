"""Finds out whether `data="shard"` divides data that the script has divided already.

Where the undivided samples can be told apart, the syncer compares those of all learners.
Otherwise a script that knows which learner it is gets a warning. Neither changes any data.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from dd_lightning.learner.data.randomness import parts_of
from dd_lightning.learner.data.sharding import ShardSampler, whole_of
from dd_lightning.learner.data.slots import SCRIPT
from dd_lightning.learner.data.splits import Sketch, sketch_samples
from dd_lightning.learner.guesses.code import is_of_project

DIVIDED_TWICE = (
    'the script {knows}, and data="shard" divides what its loader gives. If the script divides the '
    'data too, a part of it may never be trained on: use data="seed" then.'
)


def check_division(loader: Any) -> tuple[Sketch, str]:
    """Return a sketch of the undivided data for the syncer, or else any warning."""
    if SCRIPT.knows_slot:
        return (), DIVIDED_TWICE.format(knows="has asked for its data slot")
    if sketch := _sketch_whole(loader):
        return sketch, ""
    if _names_learner():
        return (), DIVIDED_TWICE.format(knows="names DD_LEARNER")
    return (), ""


def _sketch_whole(loader: Any) -> Sketch:
    if any(isinstance(part, ShardSampler) and part.follows_source for part in parts_of(loader)):
        return ()  # that sampler may choose any part of the data set
    return sketch_samples(whole_of(getattr(loader, "dataset", loader)))


def _names_learner() -> bool:
    """Return whether the user's source mentions DD_LEARNER, by which it could divide its data."""
    if "DD_LEARNER" not in os.environ:
        return False
    modules = (module for module in list(sys.modules.values()) if type(module) is ModuleType)
    files = (
        Path(module.__file__) for module in modules if _has_own_file(module) and module.__file__
    )
    return any(file.is_file() and b"DD_LEARNER" in file.read_bytes() for file in files)


def _has_own_file(module: ModuleType) -> bool:
    """Return whether a module is the user's. The `__main__` of a task's learner is ours."""
    is_ours = (module.__package__ or "").startswith("dd_lightning.")
    return "__file__" in vars(module) and not is_ours and is_of_project(module)
