"""Keeps the counters of Lightning's Trainer at the run's step (see docs/clock.md).

The Trainer counts by itself, so one that keeps pace is never touched. One that is behind skips
steps between two batches, and steps its schedulers through them. One that is ahead makes the same
step again. No skip passes an epoch's last batch, so Lightning itself ends and begins every epoch.
Where that leaves it far behind, the batch is *idle*: its hooks run, and the optimizers do not step.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from dd_lightning.learner.clock.landing import NEAR, Period, landing, with_tens
from dd_lightning.learner.clock.milestones import Milestones
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.repeats import Repeats, phase_of
from dd_lightning.learner.loops.trainer_rates import RatesByHand, ToldEpochs
from dd_lightning.learner.loops.trainer_return import RateState, callbacks_of_script

MOST_LISTED = 10_000  # later epochs count as equal in the length of a whole fit
SHOWN = "shown"  # in a checkpoint: the position that its counters show
BY_HAND = "by_hand"  # likewise: whether its last step has set the learning rates itself
OBSERVED = 10  # steps of manual optimization, from which its habits are known


def accumulation_ramp(trainer: Any) -> Callable[[int], int] | None:
    """Return the function by which a callback gives each epoch its batches a step, if one does."""
    ramps = (
        getattr(callback, "get_accumulate_grad_batches", None) for callback in trainer.callbacks
    )
    return next(filter(None, ramps), None)


def steps_of_epochs(trainer: Any, epochs: range, batches_per_step: int = 0) -> int:
    """Return the steps in these epochs, if they have as many batches as the present one."""
    if not epochs:
        return 0
    ramp = accumulation_ramp(trainer)
    batches = trainer.num_training_batches
    if ramp is None:
        return len(epochs) * math.ceil(
            batches / (batches_per_step or trainer.accumulate_grad_batches)
        )
    steps = [math.ceil(batches / ramp(epoch)) for epoch in epochs[:MOST_LISTED]]
    return sum(steps) + (len(epochs) - len(steps)) * steps[-1]


class Plan(NamedTuple):
    """What comes next: so many steps are skipped, and the one after them may be idle, or be
    watched for milestones."""

    skipped: int
    is_idle: bool = False
    may_look: bool = False


class BeforeSkip(NamedTuple):
    """What a Trainer needs to take a skip back."""

    step: int
    global_step: int
    batches: int
    rates: RateState


class TrainerClock:
    """The position that a Trainer's counters show, and how they get to the learner's.

    Attributes:
        step: that position. It counts the batches after which an optimizer has stepped.
        scheduled_until: the position of the schedulers, if a checkpoint has them further.
        has_moved: the counters have left the Trainer's own count.
        is_idle: the present step trains nothing.
        is_repeated: the last step did not count, and is made again.
        has_missed_epoch: all batches of the present epoch were idle.
    """

    def __init__(self, trainer: Any, learner: Learner) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._learner = learner
        self._is_automatic = trainer.lightning_module.automatic_optimization
        shown = learner.saved_notes().get(SHOWN)
        self.step: int = learner.start_step + learner.own_steps if shown is None else shown
        is_ahead = shown is None and learner.saved_position() > self.step
        self.scheduled_until = learner.saved_position() if is_ahead else 0
        self.by_hand = RatesByHand(trainer, bool(learner.saved_notes().get(BY_HAND)))
        self._milestones = Milestones(self._learner.group)
        self._may_look = False  # for them, in the present step
        self._is_whole = False  # that step makes all of its batches, even if it is idle
        self._repeats = Repeats()
        self._told = ToldEpochs(trainer)
        self._before_skip: BeforeSkip | None = None  # of the present step, if rates were set
        self._made: int | None = None  # the position of a step whose last hooks are running
        learner.loop_notes = self._notes
        self.has_moved = self.is_idle = self.is_repeated = self.has_missed_epoch = False
        self.has_stepped_idly = False
        self._has_trained = self._has_trained_in_epoch = False  # the former since it was placed
        self._open = 0  # the batches of the present step
        self._before = (0, 0)  # `global_step` and the learner's own steps, as that step began
        self._rates: RateState | None = None  # as it began, if the script steps the schedulers
        self._dropped = 0  # steps that only Lightning has counted, as after an overflow
        self._logged_until = 0  # the position up to which loggers have had steps
        self._seen: Counter[Any] = Counter()  # "steps", "batches", "calls", and by scheduler
        self._owed: dict[Any, float] = {}  # fractions of a call, by the same keys
        self._periods = defaultdict[Any, Period](Period)  # likewise
        self._later: tuple[Any, int] = (None, 0)  # the steps of later epochs, and for what

    # ------------------------------------------------------------------ where it is

    @property
    def lag(self) -> int:
        """By how many steps the counters are behind the run; negative if they are ahead."""
        return self._learner.read_position() - self.step

    @property
    def is_over(self) -> bool:
        """Whether the run has ended. Beyond the planned length, later epochs must be longer."""
        return self._learner.read_position() == self._learner.max_steps

    @property
    def next_step(self) -> int:
        """The position of the step that is being made, or else of the next that trains."""
        if self._open or self.is_idle:
            return self.step
        plan = self._plan()
        is_elsewhere = plan.is_idle or self.lag < -NEAR or not self._has_trained
        return self.step + (self.lag if is_elsewhere else plan.skipped)

    def _notes(self) -> dict[str, int]:
        """Return `step` for a checkpoint. Under manual optimization, hooks save before it moves."""
        counter = self._learner.counter
        has_stepped = self._learner.own_steps > self._before[1] or self.has_stepped_idly
        has_stepped |= counter is not None and counter.step_is_open
        by_hand = self.by_hand.were_set or self.by_hand.are_set
        return {SHOWN: self.step + bool(self._open and has_stepped), BY_HAND: by_hand}

    @property
    def is_at_epochs_end(self) -> bool:
        """Whether the next batch is the last of its epoch."""
        return bool(self._batches + 1 >= self._trainer.num_training_batches)

    @property
    def misses_an_epoch(self) -> bool:
        """Whether the run is beyond the present epoch."""
        return self.lag >= self._steps_in_epoch()

    @property
    def begins_idly(self) -> bool:
        """Whether hooks are to run for epochs or steps that the run has already trained."""
        return self.misses_an_epoch or self._plan().is_idle

    def length(self) -> int | None:
        """Return the position at which the Trainer's epochs end, or None if that is unknown."""
        trainer = self._trainer
        if trainer.max_epochs < 0 or math.isinf(trainer.num_training_batches):
            return None
        later = range(trainer.current_epoch + 1, self.epochs)
        key = (later, trainer.num_training_batches, self._batches_per_step)
        if key != self._later[0]:
            self._later = key, steps_of_epochs(trainer, later, self._batches_per_step)
        present = self._steps_in_epoch() if trainer.current_epoch < self.epochs else 0
        return self.step + self._dropped + int(present) + self._later[1]

    @property
    def epochs(self) -> int:
        """`max_epochs`, without the one that an averaging callback adds for BatchNorm."""
        callbacks = self._trainer.callbacks
        has_extra = any(
            getattr(callback, "_model_contains_batch_norm", False) for callback in callbacks
        )
        return int(self._trainer.max_epochs - (has_extra and self._trainer.max_epochs > 0))

    @property
    def _batches(self) -> int:
        return int(self._loop.batch_progress.current.ready)

    @property
    def _batches_per_step(self) -> int:
        if self._is_automatic:
            return int(self._trainer.accumulate_grad_batches)
        return max(1, round(self._per_step("batches")))

    @property
    def _calls(self) -> int:
        """By how much a step raises `global_step`."""
        return max(1, round(self._per_step("calls")))

    @property
    def _made_steps(self) -> Any:
        """Lightning's record, of which `global_step` is the total."""
        if self._is_automatic:
            return self._loop.automatic_optimization.optim_progress.optimizer.step
        return self._loop.manual_optimization.optim_step_progress

    def _per_step(self, what: Any) -> float:
        return self._seen[what] / self._seen["steps"] if self._seen["steps"] else 1.0

    def _steps_in_epoch(self, batches: int | None = None) -> float:
        """Return the steps that are left after so many batches; by default, after the present."""
        left = self._trainer.num_training_batches - (self._batches if batches is None else batches)
        return left if math.isinf(left) else max(0, math.ceil(left / self._batches_per_step))

    # ------------------------------------------------------------------ skipping

    def _plan(self) -> Plan:
        plan = self._plan_by_lag()
        goes_straight = self._learner.adapter.options.start_epoch == "run" and not self._has_trained
        if self.is_over or goes_straight:
            return plan
        most = self._milestones.steps_before(self._trainer.global_step, self._calls)
        # A slow learner has no step to spare, so its first look waits for one that it makes anyway.
        is_short = self._has_trained and plan.skipped <= NEAR and not self._milestones.looks
        if most >= plan.skipped or is_short:
            return plan._replace(may_look=self.lag > 0)
        is_idle = plan.is_idle or not self._has_trained or self.lag - most >= 2 * NEAR
        return Plan(int(most if is_idle else most - most % 2), is_idle, may_look=True)

    def batch(self) -> contextlib.AbstractContextManager[None]:
        """Return the context of a batch's hooks, in which milestones are found and passed."""
        count = self._made_steps.total, "completed"
        return self._milestones.step(*count, self._calls, self._may_look, goes_on=self._open > 1)

    def _plan_by_lag(self) -> Plan:
        lag = math.inf if self.is_over else self.lag
        if lag <= 0:
            return Plan(0)
        if self.by_hand.end is not None and not self.is_over:
            return Plan((self.by_hand.end - self.step) // 2, is_idle=True)
        batches = self._batches if self._steps_in_epoch() else 0  # else the next epoch's
        most = min(self._steps_in_epoch(batches), self._steps_to_limit()) - 1
        if most > 0 and self._is_in_last_interval(most):
            most = self._landing(int(most), batches, may_train=False)
        is_far = (
            math.isinf(lag) or not self._has_trained or lag > max(NEAR, self._steps_in_epoch(0))
        )
        if (is_far or lag > NEAR) and self._must_show(is_first_batch=not batches):
            return Plan(0, is_idle=True)
        if math.isinf(lag) and self._has_trained_in_epoch and most > 0:  # it may still have to save
            return Plan(self._landing(int(most), batches, may_train=False), is_idle=True)
        if is_far:
            return Plan(max(0, int(min(lag, most))), is_idle=lag > most)
        is_unknown = not self._is_automatic and self._seen["steps"] < OBSERVED
        if (is_unknown or not batches) and lag <= NEAR:  # an epoch's first batch sets things up
            return Plan(0)
        skipped = self._landing(int(lag), batches)
        return Plan(int(most) if lag - most > NEAR else max(0, int(min(skipped, most))))

    def _is_in_last_interval(self, ahead: float = 0) -> bool:
        """Return whether the step so far ahead is within one validation interval of the end.

        No learner leaves out what is due there, unless it joins later and before the end.
        """
        trainer = self._trainer
        if not (trainer.enable_validation and (self._has_trained or self.is_over)):
            return False
        every = (trainer.val_check_batch or 0) / self._batches_per_step
        if trainer.check_val_every_n_epoch is not None:
            every = trainer.check_val_every_n_epoch * self._steps_in_epoch(0)
        left = min(self._steps_to_limit(), (self.length() or math.inf) - self.step)
        return bool(left - ahead <= every)

    def _must_show(self, is_first_batch: bool) -> bool:
        """Return whether a learner that is well behind makes the next step idly, and skips none.

        Scripts set things up in an epoch's first batch, and manual optimization must show habits.
        """
        if self._has_trained:
            return is_first_batch and not self.is_over
        if not self._is_automatic and self._seen["steps"] < OBSERVED:
            return True
        return is_first_batch and self._learner.adapter.options.start_epoch != "run"

    def _steps_to_limit(self) -> float:
        trainer = self._trainer
        calls = self._per_step("calls")
        if trainer.max_steps < 0 or not calls:
            return math.inf
        return math.ceil((trainer.max_steps - trainer.global_step) / calls)

    def _landing(self, lag: int, batches: int, may_train: bool = True) -> int:
        trainer = self._trainer
        step = trainer.global_step
        calls = self._calls
        size = self._batches_per_step
        savers = (
            getattr(saver, "_every_n_train_steps", 0) for saver in trainer.checkpoint_callbacks
        )
        of_script = with_tens(step, calls) + self._milestones.intervals(step, calls)
        by_steps = [(step, every) for every in savers] + of_script * may_train
        logged = (self._loop._batches_that_stepped, trainer.log_every_n_steps)
        found = [landing(lag, by_steps, calls)]
        found.append(landing(lag, [logged] * may_train, 1 if self._is_automatic else size))
        every = trainer.val_check_batch
        if trainer.enable_validation and isinstance(every, int):
            is_total = trainer.check_val_every_n_epoch is None
            count = self._loop.batch_progress.total.ready if is_total else batches
            found.append(landing(lag, [(count, every)], size))
        skipped = min(found)
        return skipped - skipped % 2 * may_train  # so a script that alternates keeps its turns

    def begin_epoch(self) -> None:
        """The Trainer has reset its count of batches."""
        self._open = 0
        self._has_trained_in_epoch = self.has_missed_epoch = self.is_idle = False

    def before_batch(self) -> None:
        """Move the counters, unless a step is half made, and decide whether it is idle."""
        self.is_repeated = False
        if not self._open:
            skipped, self.is_idle, self._may_look = self._plan()
            self._before_skip = None
            if skipped and self.by_hand.were_set and self._is_automatic:
                counters = self.step, self._trainer.global_step, self._batches
                self._before_skip = BeforeSkip(*counters, RateState(self._trainer))
            self._skip(skipped)
            self.by_hand.begin_step()
            self.has_moved |= self.is_idle
            self._has_trained |= not self.is_idle
            self._has_trained_in_epoch |= not self.is_idle
            is_last_epoch = self._trainer.current_epoch + 1 == self.epochs
            is_end = self._steps_to_limit() <= 1 or (is_last_epoch and self._steps_in_epoch() <= 1)
            self.has_missed_epoch = not (
                self._has_trained_in_epoch or is_end or self._is_in_last_interval()
            )
            self.has_stepped_idly = False
            self._before = self._trainer.global_step, self._learner.own_steps
            self._rates = None
            self._is_whole = self._milestones.is_of_interest(self._before[0], self._calls)
        if self.is_idle and self._is_automatic and self._batches and not self._is_whole:
            size = self._batches_per_step  # one batch stands for all that the step accumulates
            left = self._trainer.num_training_batches - self._batches
            self._count(batches=max(0, min(size - self._batches % size, left) - 1))
        self._open += 1

    def after_start_hooks(self) -> None:
        """The batch is about to be trained on, in which a script may step its schedulers."""
        if self._rates is None and not self._is_automatic:
            self.by_hand.look_at_start_hooks()
            self._rates = RateState(self._trainer)
            self._told.begin_step()

    def skip_epoch(self) -> bool:
        """If the run is beyond the next epoch, count its steps and schedule it, and say so."""
        steps = self._steps_in_epoch(0)
        if self.lag < steps or self._steps_to_limit() <= steps or not self._is_automatic:
            return False
        self._loop.batch_progress.reset_on_run()
        self._skip(int(steps))
        self._loop._update_learning_rates("epoch", update_plateau_schedulers=False)
        return True

    def _skip(self, steps: int) -> None:
        """Count steps that are not made, and step the schedulers as these would have."""
        configs = self._trainer.lr_scheduler_configs
        size = self._batches_per_step
        for optimizer in self._trainer.optimizers if steps else ():
            optimizer._opt_called = True  # else a scheduler warns that no step came first
        for _ in range(steps):
            is_new = self.step >= self._logged_until
            self.step += 1
            if self._is_automatic:
                self._count(1, size, is_new)
                if configs and not self.has_scheduled:
                    self._loop._update_learning_rates("step", update_plateau_schedulers=False)
                continue
            self._count(self._due("calls", self._batches + size), size, size * is_new)
            for config in configs:
                is_counted = not (config.reduce_on_plateau or config.scheduler in self._told)
                due = self._due(config.scheduler, self._batches) if is_counted else 0
                for _ in range(due):
                    config.scheduler.step()
        self._told.skip(steps)
        if steps and self._learner.counter is not None:
            self._learner.rates.schedules.accept_rates()

    @property
    def has_scheduled(self) -> bool:
        """Whether the schedulers have been at this step, since a checkpoint has them ahead."""
        return 0 < self.step <= self.scheduled_until

    def _due(self, what: Any, batch: int) -> int:
        """Return how often the script would have called this in the step that ends with `batch`."""
        count = self._periods[what].count_at(batch, self._per_step(what))
        calls, self._owed[what] = divmod(self._owed.get(what, 0.5) + count, 1)
        return int(calls)

    def _count(self, steps: int = 0, batches: int = 0, logged: int = 0) -> None:
        loop = self._loop
        self.has_moved |= bool(steps or batches)
        loop._batches_that_stepped += logged
        for progress, amount in ((self._made_steps, steps), (loop.batch_progress, batches)):
            for tracker in (progress.total, progress.current):
                for name in vars(tracker):
                    vars(tracker)[name] += amount

    # ------------------------------------------------------------------ repeating

    def after_batch(self) -> None:
        """If the batch has ended a step, count it, or take it back if the run has not moved on."""
        calls = int(self._trainer.global_step) - self._before[0]
        has_stepped = self._learner.own_steps > self._before[1] or self.has_stepped_idly
        if not self._open or not (has_stepped or calls):
            return
        batches = self._open
        self._open = 0
        if not has_stepped:
            self._dropped += 1
            return
        self._told.end_step()
        progress = self._loop.batch_progress
        if self._is_automatic or not progress.is_last_batch or not self._seen["steps"]:
            self._seen.update(steps=1, batches=batches, calls=calls)
            if self._rates is not None and not progress.is_last_batch:
                by_scheduler = self._rates.calls_since()
                self._seen.update(by_scheduler)
                for what, count in {"calls": calls, **by_scheduler}.items():
                    self._periods[what].saw(self._batches, count)
        is_streams_end = progress.is_last_batch and math.isinf(self._trainer.num_training_batches)
        self.is_repeated = not (self.is_idle or is_streams_end) and self._must_repeat()
        if not self.is_repeated:
            self._made = self.step
            self.step += 1
            return
        self._count(-calls, -batches, -1 if self._is_automatic else -batches)
        progress.is_last_batch = False
        if self._rates is not None:
            self._rates.restore()

    def _must_repeat(self) -> bool:
        trainer = self._trainer
        is_last_epoch = trainer.current_epoch + 1 == self.epochs
        is_last = self._steps_to_limit() <= 0 or (is_last_epoch and not self._steps_in_epoch())
        phase = phase_of(trainer.lightning_module, callbacks_of_script(trainer), trainer.optimizers)
        is_repeated = self._repeats.after_step(self.lag, is_last, phase, self._learner.group)
        if is_repeated and is_last and not self._is_automatic:  # their hooks have run already
            for saver in trainer.checkpoint_callbacks:
                saver._last_global_step_saved = 0
        return is_repeated

    # ------------------------------------------------------------------ going back

    def after_end_hooks(self) -> None:
        """Take back a skip that has passed the last step at which the script sets its rates."""
        position = self._made
        before = self._before_skip
        self._made = None
        if position is None or not self._is_automatic or self.is_over:
            return
        is_probe = self.by_hand.end is not None and self.is_idle
        goes_back = self.by_hand.end_step(position, has_skipped=before is not None)
        self._count(logged=-(is_probe or goes_back))
        if before is None or not goes_back:
            return
        self._count(before.global_step - self._trainer.global_step, before.batches - self._batches)
        self._logged_until = max(self._logged_until, position)
        self.step = before.step
        self.is_repeated = True
        self._loop.batch_progress.is_last_batch = False
        before.rates.restore()
        if self._learner.counter is not None:
            self._learner.rates.schedules.accept_rates()

    def begin_again(self, global_step: int) -> None:
        """Put the counters of steps and batches at position 0. Loggers' steps stay."""
        batches = self._loop.batch_progress
        self._count(global_step - self._trainer.global_step)
        batches.total.reset()
        batches.reset_on_run()
        self._logged_until = max(self._logged_until, self.step)
        self.step = self._dropped = self.scheduled_until = 0
        self.by_hand = RatesByHand(self._trainer, were_set=False)
        self._milestones = Milestones(self._learner.group)
        self._has_trained = False
        self.has_moved = True
