"""Gives a member that reads DDP's samples random numbers of its own, as a learner has.

After one `seed_everything`, DDP's ranks all draw the same noise, dropout masks and random batches,
which would handicap the baseline. But whatever divides the data needs the same numbers on all.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import itemgetter
from typing import Any, TypeVar

from lightning.fabric.utilities.distributed import DistributedSamplerWrapper

from dd_lightning.lab.simulate.ddp.ranks import Ranks
from dd_lightning.lab.simulate.time import RandomState
from dd_lightning.learner.data.randomness import RandomStreams

Result = TypeVar("Result")


class OwnRandomness:
    """The random streams of the member whose turn it is. Member 0 keeps those of a plain run."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._streams = RandomStreams(f"member {ranks.current}" if ranks.current else "")

    def attach(self, trainer: Any) -> None:
        """Let the streams part once the Trainer has made its training loader."""
        training = trainer.fit_loop._data_source
        validation = trainer.fit_loop.epoch_loop.val_loop._data_source
        make_training_loader = self._as_member_0(training.dataloader)
        resolve_sampler = trainer._data_connector._resolve_sampler

        def training_loader() -> Any:
            loader = make_training_loader()
            self.renew()  # before the first batch, which Lightning may fetch at once
            return loader

        def sampler(*arguments: Any, **options: Any) -> Any:
            resolved = resolve_sampler(*arguments, **options)
            if isinstance(resolved, DistributedSamplerWrapper):
                # Each rank draws the user's whole order, and takes every n-th sample of it.
                order: Any = resolved.dataset
                order.reset = self._as_member_0(order.reset)
            return resolved

        # These hooks may call `random_split`, also when the loaders are made anew for an epoch.
        training.dataloader = training_loader
        validation.dataloader = self._as_member_0(validation.dataloader)
        trainer._data_connector._resolve_sampler = sampler

    def renew(self) -> None:
        """Mix the member's number into the seeds, unless that is done. A task may seed again."""
        self._streams.make_own()

    def _as_member_0(self, draw: Callable[[], Result]) -> Callable[[], Result]:
        """Wrap `draw` so that every member runs it with member 0's random state."""

        def draw_alike() -> Result:
            of_member_0 = self._ranks.meet(
                "a draw of the data", RandomState.current(), itemgetter(0)
            )
            if self._ranks.current == 0:
                return draw()
            own_state = RandomState.current()
            of_member_0.restore()
            try:
                return draw()
            finally:
                own_state.restore()

        return draw_alike
