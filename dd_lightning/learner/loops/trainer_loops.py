"""Makes the loops of Lightning's Trainer follow the run's clock (`trainer_clock.py`).

A strategy has no hooks for this, so the loops are subclassed during a fit.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from dd_lightning.errors import SettingError
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.clock.landing import NEAR
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.lightning import Callback, LambdaCallback
from dd_lightning.learner.loops import trainer_idle
from dd_lightning.learner.loops.trainer_clock import TrainerClock
from dd_lightning.learner.loops.trainer_place import FirstBatch, begin_epoch, set_epoch
from dd_lightning.learner.loops.trainer_return import Beginning, RateState, SecondFit
from dd_lightning.learner.loops.trainer_scores import KeptScores
from dd_lightning.learner.optimizers import BY_METRIC
from dd_lightning.learner.process.past_files import Moment

CANNOT_PRUNE = (
    "ModelPruning cannot follow the run to step {step}: its masks come from weights that this "
    "learner does not have. Start all learners together and resume them from their checkpoints, or "
    "prune after the training."
)
RATES_KEPT = (
    "a validation hook has changed the learning rate in an epoch that this learner has missed. "
    "That is undone, since the score is not that epoch's. If the change goes by the epoch and not "
    "by the score, make it in `on_train_epoch_start`."
)
BY_OWN_PASSES = (
    "its loader has no length, so its epochs are its own passes, and its {name} may be at another "
    "epoch than the others'. Give the Trainer `limit_train_batches`, or use a schedule by steps."
)


class UncopiedCallback(Callback):
    """A callback of ours, which does nothing in copies and pickles of the Trainer."""

    def __reduce__(self) -> tuple[Any, ...]:
        return Callback, ()


class FirstCallback(UncopiedCallback, LambdaCallback):
    """Calls the strategy before the user's callbacks."""


class Origin(NamedTuple):
    """The Trainer's counters at position 0, which are above 0 in a second fit."""

    global_step: int = 0
    epoch: int = 0


class _Loop:
    """Stands before one of Lightning's loop classes. A copy of the loop is Lightning's own."""

    trainer: Any

    @property
    def _ours(self) -> TrainerLoops:
        loops: TrainerLoops = self.trainer.strategy._loops
        return loops

    @property
    def _plain(self) -> Any:
        return super()

    def __reduce__(self) -> tuple[Any, ...]:
        return object.__new__, type(self).__bases__[1:], self.__getstate__()


class _FitLoop(_Loop):
    def run(self) -> None:
        self._plain.run()
        self.trainer.strategy._after_loop()

    def setup_data(self) -> None:
        loop: Any = self
        source = loop._data_source
        if self._ours.has_begun and self._ours.is_training():
            source.dataloader = functools.partial(self.trainer.strategy._reload, source.dataloader)
        try:
            self._plain.setup_data()
        finally:
            vars(source).pop("dataloader", None)

    def on_advance_start(self) -> None:
        self._ours.before_epoch()
        with self._ours.between_epochs():
            self._plain.on_advance_start()

    def on_advance_end(self) -> None:
        if self._ours.must_go_back:  # the epoch is broken off, so its metrics are dropped
            self.trainer._logger_connector.epoch_end_reached()
            self.trainer._logger_connector.reset_results()
            return
        with self._ours.muted(), self._ours.between_epochs():
            self._plain.on_advance_end()
        self._ours.keep_scores()
        self.trainer.strategy._after_epoch()

    @property
    def done(self) -> bool:
        goes_on = self._ours.must_go_back or self._ours.was_interrupted_at_end
        return self._ours.was_ended or (not goes_on and bool(self._plain.done))


class _EpochLoop(_Loop):
    restarting: bool

    @property
    def _is_training_done(self) -> bool:
        return self._ours.was_ended or bool(self._plain._is_training_done)

    @property
    def done(self) -> bool:
        return self._ours.must_go_back or bool(self._plain.done)

    def _broadcast_sigterm_tensor(self) -> None:
        """Do nothing, since `Group.agree` shares a SIGTERM without waiting for the GPU."""

    def reset(self) -> None:
        first = self._ours.first_batch
        with contextlib.nullcontext() if first is None else first.after_reset(self):
            self._plain.reset()

    def on_run_start(self, fetcher: Any) -> None:
        ours = self._ours
        if not ours.is_training():
            self._plain.on_run_start(fetcher)
            return
        ours.clock.begin_epoch()
        if not ours.feed.goes_on_in(fetcher):
            self._plain.on_run_start(fetcher)
        ours.after_epoch_began(fetcher)

    def advance(self, fetcher: Any) -> None:
        ours = self._ours
        loop: Any = self
        has_no_batch = loop.val_loop.restarted_mid_evaluation or loop.restarted_on_last
        is_resumed = self.restarting and has_no_batch and self._should_check_val_fx(fetcher)
        if is_resumed or not ours.is_training():
            self._plain.advance(fetcher)
            return
        with ours.batch():
            self.restarting &= not ours.clock.has_moved
            self._plain.advance(ours.feed.around(fetcher))

    def on_advance_end(self, fetcher: Any) -> None:
        with self._ours.muted():
            self._plain.on_advance_end(fetcher)

    def update_lr_schedulers(self, interval: str, update_plateau_schedulers: bool) -> None:
        ours = self._ours
        with ours.updating() as is_due:
            is_by_score = update_plateau_schedulers and ours.is_training()
            before = ours.clock.by_hand.read() if is_by_score else []
            if is_due:
                self._plain.update_lr_schedulers(interval, update_plateau_schedulers)
            if before:
                ours.scores.note_cut(before, ours.clock.by_hand.read())

    def _should_check_val_fx(self, *args: Any) -> bool:
        is_repeated = self._ours.clock.is_repeated and not self.trainer.should_stop
        return not is_repeated and bool(self._plain._should_check_val_fx(*args))


class _ValidationLoop(_Loop):
    def run(self) -> Any:
        ours = self._ours
        is_missed = ours.is_training() and ours.clock.has_missed_epoch
        if is_missed and ours.is_scored and not trainer_idle.hears_of_validation(self.trainer):
            return []  # `callback_metrics` has the scores of these weights
        ours.is_scored = ours.is_training() and not self.trainer.sanity_checking
        if is_missed:
            self.trainer.strategy._learner.past_files.note_validation()
            return self._run()  # It is whole, since scripts keep and compare its scores.
        results = self.trainer.strategy._validate(self._run)
        ours.keep_scores()
        return results

    def _run(self) -> Any:
        with self._ours.between_epochs(), self._ours.rates_by_score():
            return self._plain.run()


@functools.cache
def _subclass(ours: type, theirs: type) -> type:
    return type(theirs.__name__, (ours, theirs), {})


class Feed:
    """Stands for the Trainer's data fetcher, whose passes need not end with the run's epochs.

    An idle batch is a copy of the next one that trains, so no sample is skipped.
    """

    def __init__(self, trainer: Any, learner: Learner, clock: TrainerClock) -> None:
        self._trainer = trainer
        self._learner = learner
        self._clock = clock
        self._fetcher: Any = None
        self._held: tuple[Any, Any] | None = None  # the iterator, and what it has given

    def around(self, fetcher: Any) -> Any:
        """Return what the loop is to fetch from. A step that takes the iterator fetches itself."""
        if trainer_idle.is_kind(fetcher, ["_DataLoaderIterDataFetcher"]):
            return fetcher
        self._fetcher = fetcher
        return self

    def goes_on_in(self, fetcher: Any) -> bool:
        """Return whether a new epoch reads on in the last one's pass, which is not over.

        A dealt loader need not: its next pass begins behind the last batch that was trained.
        """
        if fetcher is not self._fetcher or not self._clock.has_moved:
            return False
        reading = self._learner.data_position.reading
        is_dealt = reading is not None and bool(reading.draws)
        return self._held is not None or not (fetcher.done or is_dealt)

    @property
    def _counts_batches(self) -> bool:
        return self._clock.has_moved and math.isfinite(self._trainer.num_training_batches)

    @property
    def done(self) -> bool:
        """Whether the batch that was just fetched is the last of its epoch."""
        if self._counts_batches or self._clock.is_idle:
            return self._clock.is_at_epochs_end
        return bool(self._fetcher.done)

    def __next__(self) -> Any:
        fetcher = self._fetcher
        if self._held is None or self._held[0] is not fetcher.iterator:
            fetched = next(fetcher, None) if self._counts_batches else next(fetcher)
            fetched = fetched or next(iter(fetcher))
            self._held = fetcher.iterator, fetched
        fetched = self._held[1]
        if self._clock.is_idle:
            return guarded("a batch", fetched, copy.deepcopy, fetched)
        self._held = None
        return fetched


class TrainerLoops:
    """Connects the loops of one fit with its learner, until `release`.

    Args:
        beginning: to which a rollback takes the Trainer.
        is_training: returns False during a search of the `Tuner`, which uses the same loops.
    """

    def __init__(
        self,
        trainer: Any,
        learner: Learner,
        origin: Origin,
        beginning: Beginning,
        is_training: Callable[[], bool],
    ) -> None:
        self._trainer = trainer
        self._learner = learner
        self.origin = origin
        self.beginning = beginning
        self.is_training = is_training
        self.clock = TrainerClock(trainer, learner)
        self.has_begun = False  # the loader is made, and the start hooks have run
        self.feed = Feed(trainer, learner, self.clock)
        self.scores = KeptScores(trainer, learner)
        self.first_batch: FirstBatch | None = None  # of a learner whose data goes on
        self.second_fit: SecondFit | None = None  # after an interrupt
        self.is_idle = False  # the present batch
        self.is_scored = False  # no batch was trained since the last validation
        self._is_automatic = trainer.lightning_module.automatic_optimization
        self._was_ended = False
        self._has_warned = self._has_kept_rates = False
        self._in_batch = contextlib.ExitStack()
        epoch_loop = trainer.fit_loop.epoch_loop
        self._loops = trainer.fit_loop, epoch_loop, epoch_loop.val_loop
        for loop, ours in zip(self._loops, (_FitLoop, _EpochLoop, _ValidationLoop), strict=True):
            loop.__class__ = _subclass(ours, loop.__class__)

    def begin(self) -> None:
        """Called after the hooks that begin the training."""
        self.has_begun = True
        self.beginning.note_attributes(self._trainer, self._learner.has_checkpoint)
        if not self._learner.has_checkpoint:  # these hooks may have changed the rates
            self.beginning.note_optimizers(self._trainer)
        self.scores.begin()
        if self._learner.was_interrupted:  # `fit` has made its schedulers anew
            self.go_back()
        if self.second_fit is not None:
            self.second_fit.begin(self._learner.epoch_hooks)

    def release(self) -> None:
        """Give the loops their own classes back."""
        if self.second_fit is not None:  # if it has ended before the epoch of the interrupt
            self.second_fit.before_epoch(math.inf, self._learner.epoch_hooks)
        for loop in self._loops:
            loop.__class__ = type(loop).__bases__[1]

    # ------------------------------------------------------------------ the end

    @property
    def was_ended(self) -> bool:
        """Whether `end` was called."""
        return self._was_ended and self.is_training()

    @property
    def has_ended(self) -> bool:
        """Whether the run's end or `max_steps` forbids another step."""
        return self._was_ended or 0 < self._trainer.max_steps <= self._trainer.global_step

    @property
    def was_interrupted_at_end(self) -> bool:
        """Whether this fit follows an interrupt in the last step. Lightning would skip it, and the
        learner would lack the last merge, the last validation and the hooks that end a training."""
        return self._learner.was_interrupted and not self.has_begun and self.has_ended

    def end(self) -> None:
        """Stop training before the next step, regardless of `min_steps` and `min_epochs`."""
        self._was_ended = True
        if self._learner.session is not None and self._learner.session.finish_reason:
            self._trainer.should_stop = True

    def plan_length(self) -> None:
        """Tell the learner where the Trainer's epochs end, if that is before `max_steps`."""
        length = self.clock.length()
        if length is not None and not self._learner.has_finished:
            limit = self._trainer.max_steps
            self._learner.end_at(max(1, min(length, limit) if limit > 0 else length))

    @property
    def _is_after_training(self) -> bool:
        """Whether this epoch only measures the statistics of BatchNorm for averaged weights."""
        return 0 < self.clock.epochs <= self._trainer.current_epoch

    # ------------------------------------------------------------------ epochs

    @property
    def must_go_back(self) -> bool:
        """Whether the run has gone back too far for the Trainer to wait until it returns."""
        may_train = not (self._learner.has_finished or self._trainer.should_stop)
        return may_train and self.is_training() and self.clock.lag < -NEAR

    def refuse_pruning(self) -> None:
        """Raise SettingError if a callback prunes, since masks can be neither redone nor undone."""
        if any(trainer_idle.is_kind(own, ["ModelPruning"]) for own in self._trainer.callbacks):
            raise SettingError(CANNOT_PRUNE.format(step=self._learner.read_position()))

    def go_back(self) -> None:
        """Put the Trainer's counters where its fit began."""
        begin_epoch(self._trainer, self.origin.epoch)
        self._trainer.fit_loop._last_train_dl_reload_epoch = -math.inf
        self.clock.begin_again(self.origin.global_step)
        self.first_batch = None
        self.is_scored = False

    def before_epoch(self) -> None:
        """Called before the hooks that begin an epoch."""
        if self.must_go_back:
            self.refuse_pruning()
            self._learner._joined.copies.settle()
            self._learner.hold_weights()
            self.beginning.restore(self._trainer)
            self._learner.epoch_hooks.go_back(self.beginning.buffers)
            self.go_back()
            self.read_optimizers()
        trainer = self._trainer
        if not self.is_training():
            return
        if (
            self._learner.adapter.options.start_epoch == "run"
            and not trainer.fit_loop.restarted_mid_epoch
        ):
            while trainer.current_epoch + 1 != self.clock.epochs and self.clock.skip_epoch():
                set_epoch(trainer, trainer.current_epoch + 1)
        if self.second_fit is not None:
            self.second_fit.before_epoch(trainer.current_epoch, self._learner.epoch_hooks)
        if self._is_after_training:
            trainer.strategy._hand_in()

    def after_epoch_began(self, fetcher: Any) -> None:
        """Called after these hooks, which may have changed the epoch's length."""
        first = self.first_batch
        if first is not None and first.fetched is not None:
            fetcher.fetched = first.fetched
            first.fetched = None
            self.clock.has_moved |= fetcher.fetched != self._trainer.fit_loop.batch_idx + 1
        self.plan_length()

    def between_epochs(self) -> contextlib.AbstractContextManager[None]:
        """Return the context of the hooks that may move a schedule in a buffer."""
        if self.is_training():
            return self._learner.epoch_hooks.watching()
        return contextlib.nullcontext()

    def keep_scores(self) -> None:
        """Called after the hooks of a validation, and after those that end an epoch."""
        if self.is_training():
            self.scores.write()

    @contextlib.contextmanager
    def muted(self, is_of_step: bool = False) -> Iterator[None]:
        """Wrap the hooks of the present epoch, which may be a missed one."""
        with contextlib.ExitStack() as stack:
            if self.clock.has_missed_epoch and self.is_training():
                stack.enter_context(trainer_idle.missed_epoch(self._trainer))
                if self.clock.lag > NEAR:
                    place = self._trainer.current_epoch, int(self._trainer.global_step)
                    moment = Moment(*place, self._learner.own_steps, is_of_step)
                    stack.enter_context(self._learner.past_files.kept(moment))
            yield

    @contextlib.contextmanager
    def rates_by_score(self) -> Iterator[None]:
        """Wrap a validation. Rates that its hooks set by hand are treated as `ReduceLROnPlateau`'s.

        All missed epochs have one score, so a script would see a plateau in each. Its changes are
        undone there, and a newcomer takes over another learner's rates.
        """
        trainer = self._trainer
        state = RateState(trainer)
        optimizers = list(trainer.optimizers)
        before = self.clock.by_hand.read()
        yield
        after = self.clock.by_hand.read()
        is_new_phase = trainer.optimizers != optimizers or len(after) != len(before)
        if after == before or is_new_phase or any(state.calls_since().values()):
            return
        scheduled = [config.scheduler.optimizer for config in trainer.lr_scheduler_configs]
        for optimizer in optimizers:
            if optimizer not in scheduled:
                vars(optimizer)[BY_METRIC] = True
        if self.is_training() and self.clock.has_missed_epoch:
            state.restore()
            if not self._has_kept_rates:
                self._learner._warn(RATES_KEPT)
            self._has_kept_rates = True
        elif self.is_training():
            self.scores.note_cut(before, after)

    # ------------------------------------------------------------------ batches

    @contextlib.contextmanager
    def batch(self) -> Iterator[None]:
        """Wrap a batch with all its hooks."""
        strategy = self._trainer.strategy
        if self._is_after_training:
            self.is_idle = True
            with self._in_batch:
                yield
            return
        self.clock.before_batch()
        self.is_idle = self.clock.is_idle
        self.is_scored &= self.is_idle
        if self.is_idle and self.clock.is_over:
            strategy._hand_in()  # the others wait for its last work
        with self._in_batch:
            if self.is_idle:
                self._in_batch.enter_context(trainer_idle.idle_batch(self._trainer))
                self._in_batch.enter_context(self.muted(is_of_step=True))
            self._in_batch.enter_context(self.clock.batch())
            yield
        strategy._after_batch()
        self.clock.after_batch()
        self.clock.after_end_hooks()
        if not self._is_automatic:
            self.plan_length()
        if self.clock.has_moved and not self._has_warned and self._learner.counter is not None:
            self._warn_of_schedulers()

    def hold_optimizers(self) -> None:
        """Keep the optimizers from stepping until the end of this batch."""
        on_step = functools.partial(setattr, self.clock, "has_stepped_idly", True)
        self._in_batch.enter_context(trainer_idle.idle_optimizers(self._trainer, on_step))

    def read_optimizers(self) -> None:
        """Give the learner the optimizers that the Trainer has now."""
        if self._trainer.optimizers != self._learner.optimizers:
            self.beginning.release_replaced(self._trainer)
            self._learner.use(self._trainer.optimizers, [])

    @contextlib.contextmanager
    def updating(self) -> Iterator[bool]:
        """Wrap the Trainer's update of its schedulers, and yield whether it is due.

        The first comes right after the optimizer's step, so later hooks see the final counters.
        """
        if not (self._is_automatic and self.is_training()):
            yield True
            return
        self.clock.after_batch()
        self.clock.by_hand.look()
        yield not (self.clock.is_repeated or self.clock.has_scheduled)
        self.clock.by_hand.accept()
        if self._trainer.lr_scheduler_configs and self._learner.counter is not None:
            self._learner.rates.schedules.accept_rates()

    def _warn_of_schedulers(self) -> None:
        self._has_warned = True
        for config in self._trainer.lr_scheduler_configs:
            name = type(config.scheduler).__name__
            is_by_epoch = self._is_automatic and config.interval == "epoch"
            if (
                is_by_epoch
                and not config.reduce_on_plateau
                and math.isinf(self._trainer.num_training_batches)
            ):
                self._learner._warn(BY_OWN_PASSES.format(name=name))
