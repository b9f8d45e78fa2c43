"""How far one rank has read its training data, and which part of a saved position still applies."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch.distributed as dist

from dd_lightning.protocol.accounts import in_batches
from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.stream import StreamPlan

from .batches import Receipt

log = logging.getLogger(__name__)


class Reading(NamedTuple):
    """All that decides which sample a position names.

    Attributes:
        batch_size: of all ranks together.
        stream: the data slot. If it changes, a saved position no longer applies.
        readers: the loaders' settings. If they change, only the number of batches applies.
    """

    plan: StreamPlan
    batch_size: int
    stream: dict[str, Any]
    readers: dict[str, Any]


class DataPosition:
    """Counts the batches that have reached the model, and keeps each reader's state after them."""

    def __init__(self) -> None:
        self.batches = 0  # restored ones included
        self.states: dict[int, dict[str, Any]] = {}  # by reader
        self.receipts: deque[Receipt] = deque()  # of batches that are on their way to the model
        self.stored: dict[str, Any] = {}  # a checkpoint's position, until the data slot is known
        self._floor = 0  # by `skip_to`

    def consume(self) -> Account:
        """Count the oldest batch that is on its way, and return what was read for it."""
        receipt = self.receipts.popleft()
        self.states[receipt.reader] = receipt.state
        self.batches += 1
        return receipt.account

    def after_receipts(self) -> tuple[int, dict[int, dict[str, Any]]]:
        """Return the batches and the readers' states, with those that are on their way."""
        states = self.states | {receipt.reader: receipt.state for receipt in self.receipts}
        return self.batches + len(self.receipts), states

    def skip_to(self, batches: int) -> None:
        """Move forward, so that no checkpoint can move the position back again."""
        self._floor = max(self._floor, batches)
        self.batches = max(self.batches, batches)

    def state_dict(self, reading: Reading) -> dict[str, Any]:
        """Return the positions of all ranks. This is a collective call."""
        # Each rank gives its number of workers too, since nodes may differ in their CPUs.
        of_this_rank = (self.states, reading.readers["num_workers"])
        ranks: list[Any] = [of_this_rank] * reading.plan.num_ranks
        if reading.plan.num_ranks > 1:
            dist.all_gather_object(ranks, of_this_rank)
        return {
            "batches": self.batches,
            "batch_size": reading.batch_size,
            "stream": reading.stream,
            "readers": reading.readers,
            "ranks": [dict(states) for states, _ in ranks],
            "workers": [workers for _, workers in ranks],
        }

    def load_state_dict(self, state_dict: Mapping[str, Any], plan: StreamPlan) -> None:
        """Keep a checkpoint's position for `adopt`, with this rank's number of workers."""
        self.stored = dict(state_dict)
        if len(workers := self.stored["workers"]) == plan.num_ranks:
            self.stored["readers"]["num_workers"] = workers[plan.rank]

    def adopt(self, reading: Reading) -> None:
        """Take over the `stored` position, now that the syncer has said which slot is ours."""
        stored = self.stored
        self.stored = {}
        self.states = {}
        self.batches = self._floor
        different = _differences(stored["stream"], reading.stream)
        if different:
            log.warning(
                "data: the checkpoint's position (%d batches) is not used: it belongs to another "
                "stream (%s); this one starts at %d batches",
                stored["batches"],
                different,
                self._floor,
            )
            return
        samples = stored["batches"] * (stored["batch_size"] or reading.batch_size)
        batches = in_batches(samples, reading.batch_size)
        self.batches = max(self._floor, batches)
        different = _differences(stored["readers"], reading.readers)
        if different:
            log.warning(
                "data: the checkpoint's position is of other readers (%s): this learner's share is "
                "dealt anew, and what it has read in this epoch may come once more",
                different,
            )
            return
        states = stored["ranks"][reading.plan.rank]
        if batches == stored["batches"]:
            self.states = dict(states)
            return
        # The batch size has changed. Each reader goes on with its next sample.
        num_readers = reading.readers["num_workers"]
        for reader in range(num_readers):
            own_batches = len(range(reader, batches, num_readers))
            self.states[reader] = states.get(reader, {"feeds": {}}) | {"batches": own_batches}


def _differences(stored: Mapping[str, Any], ours: Mapping[str, Any]) -> str:
    changed = [name for name in ours if stored.get(name) != ours[name]]
    return "; ".join(f"{name} {stored.get(name)} there, {ours[name]} here" for name in changed)
