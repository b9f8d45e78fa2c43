"""`data="seed"`: gives a learner its own order in a loader, and says how its data then differs."""

from __future__ import annotations

import gc
from typing import Any

from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from dd_lightning.learner.data import tar_shards
from dd_lightning.learner.data.randomness import RandomStreams, has_own_seed, parts_of
from dd_lightning.learner.data.sharding import DataSlot, is_shard
from dd_lightning.learner.data.slots import SCRIPT
from dd_lightning.learner.guesses.own_division import Division, find_division, own_parts
from dd_lightning.learner.loaders import length_of
from dd_lightning.learner.options import Options

UNDIVIDED = (
    "it reads a stream that nobody is known to have divided, so all learners may draw the same "
    'samples. Pass data="shard" (in a plain loop with `learner.prepare(loader)`), or for a '
    "webdataset own_order=True. If the streams differ already, as when the script divides them by "
    "`dd_lightning.data_slot()`, pass own_order=False."
)
UNSEEN = (
    "its batches cannot be compared with the other learners', since its loop shows no loader and "
    "its model's inputs are hidden, as by `torch.compile`. Use `learner.prepare(loader)`, or pass "
    'data="none" if the learners draw different batches already.'
)
UNTRIED = (
    "its loader keeps the script's seed, since it may divide the data, and that cannot be checked. "
    "If it does, pass own_order=False. If not, all learners draw the same batches: pass "
    "own_order=True."
)
REORDERED = (
    "its webdataset does not shuffle its shards, and they are reordered so that learners read "
    "different ones. If each site has its own shards, own_order=False keeps their order; "
    "own_order=True ends this warning."
)
MAY_DIVIDE = (
    "its script has asked for its data slot, and each learner reads the loader in another order. "
    "If the loop divides the batches by that slot, the parts overlap: pass own_order=False. "
    "Otherwise own_order=True ends this warning."
)


class DataOrder:
    """Applies the option `own_order` to a learner's loaders, and remembers what it has done.

    Attributes:
        division: set if a sampler has kept its seed, because it seems to divide the data.
        staggered: a loader whose webdataset begins with this learner's shards.
    """

    def __init__(self, options: Options) -> None:
        self.division: Division | None = None
        self.staggered: Any = None
        self._options = options
        self._latest: dict[int, Any] = {}  # the loader and its samplers, by their ids
        self._has_stream = False  # one that is left as the script has made it
        self._has_reordered = False
        self._may_divide_later = False  # the script, which would need the order that was changed
        self._has_more_replicas = False  # than the learner has ranks

    def apply(
        self, loader: Any, streams: RandomStreams, slot: DataSlot, learners: int, ranks: int
    ) -> None:
        """Change the loader's seeds and the order of its shards, in place."""
        choice = self._options.own_order
        parts = {id(part): part for part in parts_of(loader)}
        if not choice or parts.keys() == self._latest.keys():
            return
        self._latest = parts
        replicas = (getattr(part, "num_replicas", None) for part in parts.values())
        self._has_more_replicas |= any(type(count) is int and count > ranks for count in replicas)
        division = None
        if choice == "auto" and has_own_seed(loader):
            division = find_division(loader, ranks, slot.count, SCRIPT.knows_slot)
            if division is None and learners > 1 and own_parts(loader):
                self._may_divide_later |= SCRIPT.knows_slot
        if division is None:
            streams.reseed(loader, ranks)
        else:
            self.division = division
        if learners == 1 or length_of(loader) or is_shard(loader):
            return
        if choice == "auto" and SCRIPT.knows_slot and tar_shards.may_need_order(loader):
            self._has_stream = True
            return
        has_fixed_order = tar_shards.has_fixed_order(loader)
        may_be_own = choice == "auto" and SCRIPT.knows_slot
        if tar_shards.stagger(loader, slot.index, learners, ranks, warns=not may_be_own):
            self.staggered = loader
            self._has_reordered |= has_fixed_order
            self._may_divide_later |= may_be_own
        else:
            self._has_stream |= _is_stream(loader)

    def warning(self, has_seen_batch: bool, counts_streams: bool) -> str:
        """Return what the run is to say after the first step, if anything.

        Args:
            counts_streams: False if a stream among the loaders may be for validation.
        """
        options = self._options
        if options.data != "seed" or not options.own_order:
            return ""
        if self._has_reordered and options.own_order == "auto":
            return REORDERED
        if self.division is not None and not self.division.indices:
            return UNTRIED
        if self._may_divide_later:
            return MAY_DIVIDE
        if self._latest:
            return UNDIVIDED if self._has_stream and counts_streams else ""
        if _is_reading_stream():
            return UNDIVIDED
        return "" if has_seen_batch else UNSEEN

    def description(self, slot: DataSlot, is_part: bool) -> str:
        """Return how this learner's data differs from the others'."""
        options = self._options
        if is_part:
            return f"part {slot.index + 1} of {slot.count}"
        if options.data != "seed" or not options.own_order:
            return "what its loader gives, with the script's seeds of samplers"
        if self.division is not None:
            return "what its sampler draws with the script's seed, since that seems to be a part"
        if self._has_more_replicas:
            return "the part that its sampler's `rank` chooses, with the script's seed"
        if self.staggered is not None:
            return f"all shards, beginning with part {slot.index + 1}"
        if self._has_stream:
            return "the stream as the script has made it"
        if not self._latest:
            return "what its loop draws, since no loader was passed to `prepare`"
        return (
            "all that its loader gives, in an order of its own if it shuffles by `seed`, "
            "`generator` or the global random numbers"
        )


def _is_stream(loader: Any) -> bool:
    """Return whether a loader without a length has no sampler that could make its order differ."""
    return not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset)


def _is_reading_stream() -> bool:
    """Return whether any `DataLoader` of this process is in the middle of a stream."""
    kinds = _BaseDataLoaderIter.__subclasses__()
    iterators = (found for found in gc.get_referrers(*kinds) if type(found) in kinds)
    return any(isinstance(vars(found).get("_dataset"), IterableDataset) for found in iterators)
