"""Members that read what the learners of their numbers would read, instead of DDP's samples.

Such data is divided already, as by a data module that takes `data_slot`. Its code must therefore
see a single rank, as it does in a learner, or it would divide its part once more.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any

import lightning.pytorch as pl
from lightning.fabric.utilities.data import sized_len
from lightning.pytorch.utilities.model_helpers import is_overridden

from dd_lightning.errors import SettingError
from dd_lightning.lab.simulate.ddp.ranks import Ranks

HOOKS = (
    "prepare_data",
    "setup",
    "train_dataloader",
    "val_dataloader",
    "on_before_batch_transfer",
    "transfer_batch_to_device",
    "on_after_batch_transfer",
    "state_dict",
    "load_state_dict",
    "teardown",
)
_END = object()


def run_hooks_alone(data: pl.LightningDataModule, alone: Callable[[], Any]) -> None:
    """Make the data module's hooks run in the context `alone`."""
    for hook in HOOKS:
        if is_overridden(hook, data):
            setattr(data, hook, _HookAlone(data, hook, alone))


class _HookAlone:
    """A data module's hook that runs as if its member were the only rank."""

    def __init__(self, data: pl.LightningDataModule, name: str, alone: Callable[[], Any]) -> None:
        self._hook = getattr(data, name)
        self._alone = alone
        functools.update_wrapper(self, self._hook)  # so that Lightning finds it overridden

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        with self._alone():
            return self._hook(*arguments, **options)

    def __reduce__(self) -> Any:
        """A spawned worker of a loader gets the plain hook."""
        return self._hook.__reduce__()


class CommonEpochs:
    """A member's training loader, whose epochs end when those of member 0 do.

    The members' parts may differ in length, but their schedulers and hooks must agree on the
    epoch. A shorter part starts again within an epoch, and a longer one goes on in the next.
    """

    def __init__(self, loader: Any, ranks: Ranks, alone: Callable[[], Any]) -> None:
        self._loader = loader
        self._ranks = ranks
        self._alone = alone
        with alone():
            length = sized_len(loader)
        self._length = ranks.meet("a new loader", length, itemgetter(0))
        self._batches: Iterator[Any] = iter(())
        self._drawn = 0
        self._has_ended = False

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __len__(self) -> int:
        if self._length is None:
            raise TypeError("the loader has no length")
        return self._length

    def __iter__(self) -> CommonEpochs:
        # After an epoch that `limit_train_batches` has cut short, every loader starts again.
        was_whole = self._has_ended or self._drawn == self._length
        if self._ranks.current == 0 or not was_whole:
            with self._alone():
                self._batches = iter(self._loader)
        self._drawn = 0
        self._has_ended = False
        return self

    def __next__(self) -> Any:
        is_first = self._ranks.current == 0
        with self._alone():
            batch = next(self._batches, _END) if is_first else None
        if self._ranks.meet("its next batch", batch is _END, itemgetter(0)):
            self._has_ended = True
            raise StopIteration
        self._drawn += 1
        return batch if is_first else self._next_without_end()

    def _next_without_end(self) -> Any:
        with self._alone():
            batch = next(self._batches, _END)
            if batch is _END:
                self._batches = iter(self._loader)
                batch = next(self._batches, _END)
        if batch is _END:
            raise SettingError(
                f"member {self._ranks.current} has no training batch; allowed: at least one. "
                "Give the task more data, or lower `learners`."
            )
        return batch
