"""`own_order="auto"`: whether a script divides one order among the learners itself.

Such a script needs the same seed at all learners. Any other needs a seed for each.
"""

from __future__ import annotations

import copy
import itertools
import zlib
from dataclasses import dataclass
from typing import Any

from dd_lightning.learner.checkpoints import restore_rng, rng_states
from dd_lightning.learner.guesses.code import is_of_project
from dd_lightning.learner.loaders import length_of, parts_of

MOST_DRAWN = 1_000_000
MORE_THAN_HALF = 0.6  # a sampler may fill up its part
NEARLY = 0.9  # a sampler may drop its incomplete batches


@dataclass(frozen=True)
class Division:
    """The first indices of a sampler that seems to draw a part; none if they cannot be seen."""

    indices: tuple[int, ...] = ()


def own_parts(loader: Any) -> list[Any]:
    """Return those of the loader and its samplers whose classes are the script's."""
    return [part for part in parts_of(loader) if is_of_project(type(part))]


def find_division(loader: Any, ranks: int, slots: int, knows_slot: bool) -> Division | None:
    """Return the division, if a sampler of the script's own may make one.

    It may if the script has asked for its slot, or if its length is one learner's share. That is
    refuted if a copy of the sampler draws most samples of the data set. Where the trial is too
    short to tell, the sampler keeps its seed.
    """
    own = own_parts(loader)
    if not own:
        return None
    whole = length_of(getattr(loader, "dataset", None)) / ranks
    share = whole / slots
    lengths = (length_of(part) for part in own if part is not loader)
    has_share = slots > 1 and share > 1 and any(abs(length - share) < 1 for length in lengths)
    if not (knows_slot or has_share):
        return None
    indices, draws = _draw(loader, min(int(whole), MOST_DRAWN)) if whole else ([], 0)
    if not indices:
        return Division()
    indices = [index for index, _ in itertools.groupby(indices)]  # for repeated augmentation
    batches = length_of(loader)
    if batches and batches * len(indices) / draws < NEARLY * whole:
        return Division(tuple(indices))
    fresh = _until_repeated(indices)  # a pass is over when a sample comes again
    if batches and len(fresh) == len(indices):
        # No division gives a learner more than half, so fewer samples refute nothing.
        is_refuted = len(fresh) > MORE_THAN_HALF * whole
        return None if is_refuted else Division(tuple(fresh))
    has_replacement = len(fresh) < min(len(indices), share / 2)
    is_part = len(fresh) < NEARLY * whole and not has_replacement
    return Division(tuple(fresh)) if is_part else None


def _draw(loader: Any, most: int) -> tuple[list[int], int]:
    """Return a loader's first indices and their number of batches, and leave no trace of that."""
    states = rng_states()
    attributes = getattr(loader.dataset, "__dict__", {})  # a sampler may keep its cursor there
    before = dict(attributes)
    indices: list[int] = []
    batches = 0
    try:
        source = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        for batch in copy.deepcopy(source, {id(loader.dataset): loader.dataset}):
            indices += map(_number_of, batch if hasattr(batch, "__len__") else [batch])
            batches += 1
            if max(len(indices), batches) >= most:
                break
    except Exception:  # a script's sampler may refuse to be copied
        return [], 0
    finally:
        restore_rng(states)
        attributes.clear()
        attributes.update(before)
    return indices, batches


def _number_of(key: Any) -> int:
    """A sampler may also draw other keys, such as pairs of an index and a resolution."""
    return int(key) if hasattr(key, "__index__") else zlib.crc32(repr(key).encode())


def _until_repeated(indices: list[int]) -> list[int]:
    seen: set[int] = set()
    for index in indices:
        if index in seen:
            break
        seen.add(index)
    return indices[: len(seen)]
