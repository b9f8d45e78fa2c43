"""Learners differ in their random numbers, also where their scripts set the same seed.

Every seed that the script sets is mixed with the learner's id, so a seeded run stays repeatable.
Ranks of one learner get the same mix: those that drew alike (tensor parallelism) still do. Only the
seed that a launcher has given to a script without one is mixed with the rank too.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import dataset

from dd_lightning.learner.checkpoints import host_rng_states, restore_rng, rng_states
from dd_lightning.scheduler import SEED


def mixed(seed: int, salt: str) -> int:
    """Derive a 32-bit seed from a seed and a salt, deterministically."""
    return int.from_bytes(hashlib.sha256(f"{seed} {salt}".encode()).digest()[:4])


def seed_host(seed: int) -> None:
    """Seed the CPU's generators of torch, numpy and Python."""
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the CPU's generators for a `with` block. A seed that the block sets itself stays."""
    states = host_rng_states()
    seed_host(seed)
    try:
        yield
    finally:
        if torch.initial_seed() == seed:
            restore_rng(states)


def mix_host_seeds(salt: str) -> None:
    """Seed the CPU's generators of torch, numpy and Python anew, from their seeds and a salt."""
    torch.default_generator.manual_seed(mixed(torch.initial_seed(), salt))
    random.seed(mixed(random.getrandbits(32), salt))
    np.random.seed(mixed(int(np.random.randint(2**31)), salt))


def _salt_of(name: str, is_first: bool, first_step: int) -> str:
    return "" if is_first and not first_step else f"{name} {first_step}"


class RandomStreams:
    """The global generators of torch (all devices), numpy and Python.

    Args:
        salt: the string that is mixed into the global seeds of this learner; "" leaves them
            unchanged.
        seed: torch's seed in the checkpoint from which the generators were restored.
        rank: within the learner.
    """

    def __init__(self, salt: str = "", seed: int | None = None, rank: int = 0) -> None:
        self.seed = seed  # torch's, once it is this learner's own
        self._salt = salt
        self._rank = rank
        self._other: dict[str, Any] | None = None  # the states that are not in use
        self._common_seed: int | None = None
        self._kept_seed: int | None = None
        self._name = ""
        self._is_first = False  # of the run's learners
        self._at_join: dict[str, Any] | None = None  # the global generators, unless restored
        self._has_own_numbers = False

    @classmethod
    def of_learner(
        cls,
        name: str,
        is_first: bool,
        steps: tuple[int, int],
        is_restored: bool,
        is_own: bool,
        rank: int = 0,
    ) -> RandomStreams:
        """Make a learner's streams. The first learner draws the same numbers as a plain run would.

        Args:
            steps: the positions at which the learner first began, and at which it begins now.
            is_restored: whether the global generators come from a checkpoint.
            is_own: whether the global generators are to differ between learners.
        """
        first, now = steps
        salt = _salt_of(name, is_first, first)
        if not is_restored and now > first:
            salt = f"{name} {first} {now}"  # not the numbers of step 0 again
        seed = torch.initial_seed() if is_restored else None
        streams = cls(salt if is_own else "", seed, rank)
        streams._name = name
        streams._is_first = is_first
        streams._has_own_numbers = is_own
        streams._at_join = None if is_restored else host_rng_states()
        return streams

    def restore_first_process(self) -> None:
        """Set the CPU's generators as a process of this learner that began at step 0 had them."""
        if self._at_join is None:  # a checkpoint has replaced them, and only their seed is left
            torch.default_generator.manual_seed(torch.initial_seed())
            return
        common = self._other or self._at_join
        restore_rng({name: common[name] for name in self._at_join})
        salt = _salt_of(self._name, self._is_first, 0)
        if salt and self._has_own_numbers:
            mix_host_seeds(salt)

    def make_own(self) -> None:
        """Mix this learner's salt into the global seeds, unless that is done. It is called at every
        step, because a script may set its seed again at any time."""
        seed = torch.initial_seed()
        salt = self._salt
        if self._rank and str(seed) == os.environ.get(SEED):  # without it, ranks would differ
            salt += f" rank {self._rank}"
        if not salt or seed == self.seed:
            return
        if seed == self._kept_seed:
            self.seed = seed
            return
        if self._other is not None and seed == self._common_seed:
            self._swap()
            self._other = None
            return
        if self.seed is None:
            self._other = rng_states()
        mix_host_seeds(salt)
        self.seed = torch.initial_seed()
        torch.manual_seed(self.seed)  # for the accelerators too

    def keep(self, seed: int | None) -> None:
        """Mark a restored torch seed as this learner's own, so that it is not mixed again."""
        self._kept_seed = seed

    def make_common(self) -> None:
        """Restore the generators that all learners share, until the next `make_own`. Hooks that
        initialize weights after the loader has drawn its seeds need them."""
        if self._other is not None and torch.initial_seed() == self.seed:
            self._swap()
            self._common_seed = torch.initial_seed()

    @contextlib.contextmanager
    def common_splits(self) -> Iterator[None]:
        """Make `random_split` use the script's own seed inside the `with` block, so that all
        learners hold out the same samples. It has no hook, so its module's `randperm` is
        replaced."""
        names = vars(dataset)

        def randperm(*args: Any, **kwargs: Any) -> torch.Tensor:
            if self._other is None or torch.initial_seed() != self.seed:
                return torch.randperm(*args, **kwargs)
            self._swap()
            try:
                return torch.randperm(*args, **kwargs)
            finally:
                self._swap()

        names["randperm"] = randperm
        try:
            yield
        finally:
            names["randperm"] = torch.randperm

    def _swap(self) -> None:
        """Exchange the states in use with the other ones: the learner's own, or the common."""
        assert self._other is not None
        states = self._other
        self._other = rng_states()
        restore_rng(states)

    def reseed(self, generator: torch.Generator) -> None:
        """Mix this learner's salt into the seed of a loader's generator."""
        if self._salt:
            generator.manual_seed(mixed(generator.initial_seed(), self._salt))


def is_same_state(first: Any, second: Any) -> bool:
    """Return whether two states of one generator, as `rng_states` has them, are equal."""
    if isinstance(first, list):
        return all(map(is_same_state, first, second))
    return torch.equal(first, second) if isinstance(first, torch.Tensor) else bool(first == second)
