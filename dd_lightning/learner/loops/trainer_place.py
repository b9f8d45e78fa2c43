"""Puts the Trainer's epoch and batch counters where a restarted learner's data goes on.

Lightning restores its counters from a checkpoint, but begins the loader again. Our loader goes on
(`data/position.py`), often further than the checkpoint, since the syncer has heard of later
batches. So the counters must follow it, or epochs and validations would end at other batches.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from dd_lightning.learner.checkpoints import restore_rng
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.data.passes import Place
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.trainer_late import may_skip_epochs, set_epoch

NOT_RESUMABLE = "You're resuming from a checkpoint that ended before the epoch ended"  # Lightning's


@dataclass
class FirstBatch:
    """The batch of its epoch at which the Trainer goes on.

    Attributes:
        ends_an_epoch_first: the checkpoint's epoch has no batches left, but Lightning still runs
            the hooks of its end.
    """

    index: int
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
    """Move the Trainer to the learner's place in its data; None if the data is not resumed."""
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
            _begin_epoch(trainer, loop.epoch_progress.current.started)
        return None
    saved, known = places  # of the checkpoint, and the furthest that anybody has heard of
    is_within = learner.has_checkpoint and _is_within_an_epoch(trainer, saved)
    if saved.offset and not is_within:
        saved = Place(saved.number + 1, 0)
    target = max(saved, known.within(limit))
    position.go_on_at(target)
    passes = target.number - saved.number
    must_reopen = target != known

    first = FirstBatch(target.offset)
    epochs = 0  # that it skips
    if is_within and loop.restarted_mid_epoch and not passes:
        pass  # Lightning goes on in this epoch
    elif not is_within and not passes and _has_validation_to_end(trainer):
        first.ends_an_epoch_first = True
    elif learner.has_checkpoint:
        epoch = loop.epoch_progress.current.started - (1 if is_within else 0)
        epochs = passes if may_skip_epochs(trainer) else min(passes, 1 if is_within else 0)
        must_reopen |= loop.restarted_mid_epoch  # the random states were restored once more
        _begin_epoch(trainer, epoch + epochs)
    elif may_skip_epochs(trainer):
        set_epoch(trainer, max(trainer.current_epoch, target.number))

    if learner.has_checkpoint:
        learner.skip_batches(epochs * limit + target.offset - saved.offset)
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


def _is_within_an_epoch(trainer: Any, saved: Place) -> bool:
    """Return whether the checkpoint's epoch has batches left, also if a stop has ended it."""
    loop = trainer.fit_loop
    if _has_trained_last_batch(trainer) or saved.offset >= trainer.num_training_batches:
        return False
    done = loop.epoch_loop.batch_progress.current.processed
    is_in_first_step = loop.restarted_mid_epoch and done < trainer.accumulate_grad_batches
    return bool(saved.offset or is_in_first_step)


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


def _begin_epoch(trainer: Any, epoch: int) -> None:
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
