"""Calls a task's `setup` before each evaluation, so that it always holds out the same samples."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from lightning.pytorch.trainer.states import TrainerFn

from dd_lightning.learner.checkpoints import restore_rng, rng_states

GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)


class Stages(NamedTuple):
    """The stage that is set up only once, and the one that is set up before each evaluation."""

    once: TrainerFn | None = None
    each_time: TrainerFn | None = None


class RepeatedSetup:
    """Stands in for the `setup` of a module or a data module. A stage ends when the next begins.

    Args:
        before_each: is called before the stage `each_time`.
    """

    def __init__(
        self, owner: Any, stages: Stages, before_each: Callable[[], None] = lambda: None
    ) -> None:
        self._owner = owner
        self._stages = stages
        self._before_each = before_each
        self._tear_down = owner.teardown
        self._stage = stages.once  # the one that was set up last
        self._global_states: dict[str, Any] = {}  # as the first call found them
        self._generators: dict[str, Any] = {}  # likewise, among the owner's attributes

    def take_next_call(self) -> None:
        """Intercept the next call of the owner's `setup`, which the Trainer is about to make."""
        self._owner.setup = self._set_up

    def _set_up(self, stage: str) -> None:
        owner = self._owner
        del owner.setup  # A loader may pickle the owner for its workers.
        if not self._global_states:  # the first call
            owner.prepare_data = owner.teardown = _do_nothing
            self._global_states = rng_states()
            for name, value in vars(owner).items():
                if type(value) in GENERATORS:
                    self._generators[name] = copy.deepcopy(value)
            if self._stages.once:
                owner.setup(stage=self._stages.once)
        if self._stages.each_time:
            if self._stage:
                self._tear_down(stage=self._stage)
            self._stage = self._stages.each_time
            self._before_each()
            # Replay the first call's random state, so that a random split comes out the same.
            restore_rng(self._global_states)
            vars(owner).update(copy.deepcopy(self._generators))
            owner.setup(stage=self._stages.each_time)


def _do_nothing(*_: Any, **__: Any) -> None:
    return None
