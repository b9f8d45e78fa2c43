"""Lets a restarted Trainer go on in its checkpoint's epoch, and its loader at its own place.

Lightning restores its counters from a checkpoint, but begins the loader again. Our loader goes on
(`data/position.py`), often further than the checkpoint, since the syncer has heard of later
batches. From the checkpoint on, the counters follow the run (`trainer_clock.py`).
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from dd_lightning.learner.checkpoints import restore_rng
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.learner import Learner

NOT_RESUMABLE = "You're resuming from a checkpoint that ended before the epoch ended"  # Lightning's


@dataclass
class FirstBatch:
    """The batch of its epoch at which the Trainer goes on.

    Attributes:
        fetched: the batches of the loader's pass that it has left out, until the fetcher knows.
        ends_an_epoch_first: the checkpoint's epoch has no batches left, but Lightning still runs
            the hooks of its end.
    """

    index: int
    fetched: int | None
    ends_an_epoch_first: bool = False

    @contextlib.contextmanager
    def after_reset(self, epoch_loop: Any) -> Iterator[None]:
        """Wrap the reset with which the Trainer begins an epoch."""
        with _without_warning():
            yield
        if self.ends_an_epoch_first:
            self.ends_an_epoch_first = False
            return
        counts = epoch_loop.batch_progress.current
        counts.ready = counts.started = counts.processed = counts.completed = self.index
        self.index = 0


def go_on(trainer: Any, learner: Learner) -> FirstBatch | None:
    """Resume the Trainer and its loader; None if the data is not resumed."""
    loop = trainer.fit_loop
    position = learner.data_position
    limit = position.limit = trainer.num_training_batches
    places = position.places() if position.has_watched_loader else None
    is_restart = learner.has_checkpoint or learner.welcome.data_position > 0
    is_left = is_restart and trainer.strategy.reduce_boolean_decision(places is None, all=False)
    if is_left and places is not None:
        position.leave_to_script()  # as another rank does
        iter(loop._data_fetcher)  # Lightning has opened the loader already, at our place
        places = None
    if places is None:
        if "cut" in learner.restored and _has_trained_last_batch(trainer):
            begin_epoch(trainer, loop.epoch_progress.current.started)
        return None
    saved, known = places  # of the checkpoint, and the furthest that anybody has heard of
    target = known.within(limit)
    position.go_on_at(target)
    must_reopen = target != known
    is_within = learner.has_checkpoint and _is_within_an_epoch(trainer)
    trained = loop.epoch_loop.batch_progress.current.processed
    trained -= trained % trainer.accumulate_grad_batches  # no checkpoint has accumulated gradients
    first = FirstBatch(trained if is_within else 0, target.offset)
    if not learner.has_checkpoint or (is_within and loop.restarted_mid_epoch):
        pass  # Lightning goes on in this epoch
    elif not is_within and _has_validation_to_end(trainer):
        first.ends_an_epoch_first = True
    else:
        must_reopen |= loop.restarted_mid_epoch  # the random states were restored once more
        begin_epoch(trainer, loop.epoch_progress.current.started - is_within)
    if learner.has_checkpoint:
        saved = saved.within(limit)
        learner.skip_batches((target.number - saved.number) * limit + target.offset - saved.offset)
    if must_reopen:
        if "rng" in learner.restored:
            restore_rng(learner.restored["rng"])
        iter(loop._data_fetcher)
    return first


def changes_datamodule(trainer: Any, checkpoint: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint has another state than the data module has at its start.

    Such a state is taken for its place in the data. A constant one, such as a vocabulary, is not.
    """
    data = trainer.datamodule
    saved = checkpoint.get(type(data).__qualname__)
    if saved is None:
        return False
    return guarded("the data module's state", True, lambda: repr(saved) != repr(data.state_dict()))


def _is_within_an_epoch(trainer: Any) -> bool:
    """Return whether the checkpoint's epoch has batches left, also if a stop has ended it."""
    loop = trainer.fit_loop
    has_begun = loop.restarted_mid_epoch or loop.epoch_loop.batch_progress.current.processed
    return bool(has_begun) and not _has_trained_last_batch(trainer)


def _has_trained_last_batch(trainer: Any) -> bool:
    batches = trainer.fit_loop.epoch_loop.batch_progress
    done = batches.current.processed
    is_last = batches.is_last_batch and done == batches.current.ready
    return bool(is_last or done >= trainer.num_training_batches)


def _has_validation_to_end(trainer: Any) -> bool:
    """Return whether the checkpoint is from the validation after an epoch's last batch."""
    loop = trainer.fit_loop
    is_after_batch = loop.restarted_mid_epoch and loop.epoch_loop.restarted_on_last
    return bool(is_after_batch and loop.epoch_loop._should_check_val_fx(loop._data_fetcher))


def set_epoch(trainer: Any, epoch: int) -> None:
    """Make this the epoch that the Trainer begins next."""
    progress = trainer.fit_loop.epoch_progress
    for tracker in (progress.total, progress.current):
        tracker.ready = tracker.started = tracker.processed = tracker.completed = epoch


def begin_epoch(trainer: Any, epoch: int) -> None:
    """Begin an epoch with all its hooks. Lightning would end the checkpoint's epoch once more."""
    loop = trainer.fit_loop
    with _without_warning():
        loop.epoch_loop.reset()  # it completes the counters of a checkpoint from a batch's hooks
    set_epoch(trainer, epoch)
    loop._restarting = False  # its setter would keep it on in a fit with `max_steps`
    loop.epoch_loop.restarting = False
    for part in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
        part.reset_restart_stage()


@contextlib.contextmanager
def _without_warning() -> Iterator[None]:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", NOT_RESUMABLE)
        yield
