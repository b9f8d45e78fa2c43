"""The ranks of a data-parallel job, as threads that take turns.

A rank runs until it reaches a collective operation, and then the next rank runs. So the result
depends on nothing but the seed, and ranks that disagree raise an error instead of hanging.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from lightning.pytorch.utilities.rank_zero import rank_zero_only

from dd_lightning.lab.simulate.time import Actor, VirtualTime

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class ProcessState:
    """What torch and Lightning keep once for a process, and each rank needs for itself."""

    rank: int
    group: dist.ProcessGroup | None = None
    # Under a precision such as bf16-true, Lightning changes it for the time of a forward pass.
    dtype: torch.dtype = field(default_factory=torch.get_default_dtype)

    def install(self) -> ProcessState:
        """Make this the state of the process, and return the state that it replaces."""
        of_lightning: Any = rank_zero_only
        replaced = ProcessState(of_lightning.rank, dist.GroupMember.WORLD)
        of_lightning.rank = self.rank
        dist.GroupMember.WORLD = self.group
        torch.set_default_dtype(self.dtype)
        return replaced


@dataclass(frozen=True, slots=True)
class _Request:
    operation: str
    value: Any
    combine: Callable[[list[Any]], Any]


class Ranks:
    """Runs one function for each of `count` ranks. `current` is the rank whose turn it is."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.current = 0
        self._actors: list[Actor] = []
        self._states = [ProcessState(rank) for rank in range(count)]
        self._requests: dict[int, _Request] = {}
        self._result: Any = None

    def run(self, work: Callable[[int], None]) -> None:
        """Call `work(rank)` for all ranks. The first error ends them all, and is raised here."""
        time = VirtualTime()  # it never passes, since each turn is given by hand
        self._actors = [
            Actor(f"member {rank}", functools.partial(_in_one_thread, work, rank), time)
            for rank in range(self.count)
        ]
        try:
            while requests := self._advance():
                self._result = requests[0].combine([request.value for request in requests])
        finally:
            for rank, actor in enumerate(self._actors):
                with self._turn_of(rank):
                    actor.kill()

    def meet(self, operation: str, value: Any, combine: Callable[[list[Any]], Result]) -> Result:
        """Wait for all ranks, and return `combine` of their values, in the order of the ranks.

        `combine` is called once, outside of any rank. All ranks get the same object, and rank 0
        goes on first, so the result must not share memory with a value that a rank will change.
        """
        self._requests[self.current] = _Request(operation, value, combine)
        self._actors[self.current].park()
        return self._result

    def _advance(self) -> list[_Request]:
        """Give each rank a turn. Return what they wait for, or nothing once all have ended."""
        self._requests = {}
        for rank, actor in enumerate(self._actors):
            with self._turn_of(rank):
                actor.go()
            if actor.error is not None:
                raise actor.error
            if self._place_of(rank) != self._place_of(0):
                raise RuntimeError(
                    f"member 0 waits at {self._place_of(0)}, and member {rank} at "
                    f"{self._place_of(rank)}, so DDP would hang. All members must have equally "
                    "many batches, and call the same collective operations."
                )
        return list(self._requests.values())

    def _place_of(self, rank: int) -> str:
        return self._requests[rank].operation if rank in self._requests else "the end of its fit"

    @contextmanager
    def _turn_of(self, rank: int) -> Iterator[None]:
        self.current = rank
        outside = self._states[rank].install()
        try:
            yield
        finally:
            self._states[rank] = outside.install()


def _in_one_thread(work: Callable[[int], None], rank: int) -> None:
    # On a GPU, autograd has one thread for all ranks, which a collective operation would block.
    with torch.autograd.set_multithreading_enabled(False):
        work(rank)
