"""The half of `Learner` that counts steps, and keeps the learning rates at the run's position.

A learner has two counts. Its *own steps* are the optimizer steps that it has made. Its *position*
is the run's step, which is ahead of those if the learner is slow or has joined late.

Take a learner of half the speed that joins at step 100 of 500. Its `first_step` is 100. It ends at
position 500 with 200 `own_steps`, and so has 300 `skipped_steps`. If its loop counts to 500 by
itself, those are also its `spare_steps`, which it may make idly after the run's end.

`Learner` sets the attributes as it joins, steps and leaves, and overrides `_notes`,
`_steps_of_a_pass` and `_steps_into_pass`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from numbers import Integral
from typing import Any

from torch.optim import Optimizer

from dd_lightning.errors import SettingError
from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.announcement import log_remark
from dd_lightning.learner.checks.base import warn
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.clock.given_options import compare_options
from dd_lightning.learner.clock.overtime import OVERTIME, Overtime
from dd_lightning.learner.clock.rates import StepRates
from dd_lightning.learner.clock.schedulers import WatchedSchedule
from dd_lightning.learner.clock.schedules import Schedules
from dd_lightning.learner.group import Group
from dd_lightning.learner.group_session import Session
from dd_lightning.learner.optimizers import has_finite_state, reset_state
from dd_lightning.learner.state.copies import Copies
from dd_lightning.protocol.messages import BY_ITSELF, BY_STEPS, Message, Remark

UNNAMED_START = (
    "its {name} has made {at} steps already, but the learner counts from 0. To continue a "
    "training, name its step: `Learner(start_step=N)`, or `fabric.strategy.start_step = N`."
)
SPOILT_STATE = (
    "the optimizer's state in its checkpoint is not finite, so it begins with an empty one and "
    "warms its learning rate up."
)


class Pacing:
    """Relates a learner's own steps to its position in the schedule (see docs/clock.md)."""

    def __init__(
        self, adapter: Adapter, optimizers: list[Any], schedulers: list[Any], max_steps: int | None
    ) -> None:
        self.adapter = adapter
        self.optimizers: Sequence[Any] = optimizers
        self.schedulers = schedulers
        self.max_steps = max_steps
        self.session: Session | None = None  # from `join` to `leave`
        self.group: Group | None = None  # the ranks of this learner, where it has a process group
        self.restored: dict[str, Any] = {}  # the state from which this learner goes on
        self.has_checkpoint = False  # the optimizers and schedulers come with their state
        self.was_interrupted = False  # `restored` is of an unfinished training in this process
        self.has_finished = False
        self.first_step = 0  # of the schedule; above 0 in a learner that joined late
        self.start_step = 0  # the steps that its loop had made before it became a learner
        self.own_steps = 0  # that it has made itself, over all restarts
        self.bound = "" if max_steps is None else BY_STEPS  # what ends the loop
        self.loop_notes: Callable[[], dict[str, Any]] = (
            dict  # that a framework has for a checkpoint
        )
        self.shown_position: Callable[[], int] | None = None  # of a Trainer, if rates go by that
        self._rates: StepRates | None = None  # from `start` on
        # Optimizer options as the script gave them, to see if a checkpoint has undone a change.
        self._given: dict[str, list[float]] = {}
        self._copies = Copies()
        self._overtime = Overtime()
        self._idle_steps = 0  # that the loop has made after the run's end

    def count_own_steps(self) -> None:
        """Declare that the loop ends by its own count, such as a number of epochs.

        The learner then skips no steps, and the run's end does not cut it off. Call this before the
        first step.
        """
        self.bound = BY_ITSELF
        if self.session is not None:
            self.session.bound = BY_ITSELF

    def end_at(self, steps: int) -> None:
        """Set `max_steps` after the join, since the loop has only now counted its epochs."""
        self.max_steps = steps
        for syncer in self._joined.syncers:
            syncer.max_steps = steps

    def continue_at(self, step: int) -> None:
        """Set `start_step`, before the learner joins."""
        if not isinstance(step, Integral) or step < 0:
            raise SettingError(f"start_step is {step!r}; allowed: an integer of 0 or more.")
        if self.session is not None and not self.restored and step != self.start_step:
            raise SettingError(
                "start_step is set after the learner has joined its run; allowed: before a loader "
                "is iterated, and before the learner's `done`, `steps` or slot is read."
            )
        if self.session is None:
            self.start_step = int(step)

    @property
    def shares_clock(self) -> bool:
        """Whether the run has one clock for all its learners."""
        return self._joined.config.algorithm.shares_clock

    def read_position(self) -> int:
        """Return the position in the schedule."""
        return self._joined.steps

    def is_done_at(self, steps: int) -> bool:
        """Return whether the learner was told to finish, or `steps` has reached `max_steps`."""
        return bool(self._joined.finish_reason) or 0 < (self.max_steps or 0) <= steps

    @property
    def spare_steps(self) -> int:
        """The steps that remain after the run's end for a loop that counts to `max_steps` itself.

        These steps are allowed, and change nothing.
        """
        session = self._joined
        if self.bound != BY_STEPS or not session.config.algorithm.shares_clock:
            return 0
        length = self.max_steps or 0
        made = self.start_step + self.own_steps + self._idle_steps
        return max(0, length - made) if session.steps >= length else 0

    @property
    def extra_steps(self) -> int:
        """How many steps beyond `max_steps` the loop has to make, since its position has stood
        still or gone back."""
        return max(0, -self.skipped_steps)

    @property
    def skipped_steps(self) -> int:
        """How far the position is ahead of the loop's own count; negative if it is behind."""
        return self._joined.steps - self.start_step - self.own_steps

    @property
    def is_late(self) -> bool:
        """Whether the run was further than this learner's loop when the learner first joined."""
        return self.first_step > self.start_step

    @property
    def rates(self) -> StepRates:
        """The learning rates and their schedules, from `start` on."""
        assert self._rates is not None
        return self._rates

    def _begin_schedules(self, optimizers: Sequence[Optimizer]) -> None:
        """Bring the schedulers to the position, and warm up an optimizer that has no state."""
        self._rates = StepRates(optimizers, self._make_schedules(optimizers), self._counts)
        self._rates.peak = float(self.restored.get("peak_rate", 0.0))
        self._given = self.saved_notes().get("given", {})
        if self._may_repeat_steps and not self.was_interrupted:
            self._overtime = Overtime(self.saved_notes().get(OVERTIME, ()))
        if self.adapter.options.settings is None:  # a task's changed settings always win
            self._rates.before_first_step = self._compare_options
        self._rates.schedules.follow(*self._counts())
        self._warm_up_if_empty(optimizers)

    def _make_schedules(self, optimizers: Sequence[Optimizer]) -> Schedules:
        """Wrap the schedulers, and tell them to which position their present state belongs."""
        config = self._joined.config
        follows = self.bound == BY_STEPS and config.algorithm.shares_clock
        has_peers = follows and config.learners != 1
        sets_rates = self.adapter.options.sets_rates or self.adapter.keeps_rates
        schedules = Schedules(self._as_schedules(), optimizers, self._warn, has_peers, sets_rates)
        schedules.start_step = self.start_step
        saved_at = self.saved_position()
        if not saved_at and self.bound != BY_ITSELF:
            self._warn_of_earlier_steps(schedules)
        schedules.begin(self.own_steps, saved_at, self.restored.get("schedules", ""))
        if self.was_interrupted and self.max_steps is not None:
            schedules.has_strayed = True  # The new loop counts from 0, unlike the position.
        return schedules

    def saved_position(self) -> int:
        """Return the position to which the schedulers' state belongs, saved or not."""
        # A checkpoint's key "start_step" is not our `start_step`, which it calls "continued_at".
        position_less_own_steps = int(self.restored.get("start_step", self.start_step))
        return self.own_steps + position_less_own_steps

    def _warn_of_earlier_steps(self, schedules: Schedules) -> None:
        """Warn of schedulers that have been stepped, although the learner counts from 0."""
        for schedule in schedules.all:
            if schedule.at > 1:
                self._warn(UNNAMED_START.format(name=schedule.name, at=schedule.at))

    def _warm_up_if_empty(self, optimizers: Sequence[Optimizer]) -> None:
        """Warm the rate up if the optimizers' state is spoilt, out of date, or was never there."""
        session = self._joined
        if self.has_checkpoint and not self._has_finite_state(optimizers):
            self._warn(SPOILT_STATE)
            session.reset_inner = True
        self._reset_after_reload()
        is_newcomer = session.steps > 0 and not self.has_checkpoint
        if is_newcomer and not any(optimizer.state for optimizer in optimizers):
            self._warm_up()

    def _has_finite_state(self, optimizers: Sequence[Optimizer]) -> bool:
        """Return whether the optimizers' state is finite on all ranks, each of which calls this."""
        is_finite = guarded(
            "the optimizer's state",
            default=True,
            look=lambda: all(has_finite_state(optimizer) for optimizer in optimizers),
        )
        if self.group is None:
            return is_finite
        return all(row[0] for row in self.group.all_gather([is_finite]))

    def _compare_options(self) -> None:
        """Warn if the checkpoint has undone a change. The script's own hooks have run by now."""
        schedulers = [schedule.scheduler for schedule in self.rates.schedules.all]
        result = guarded(
            "the optimizer",
            default=None,
            look=lambda: compare_options(self._given, self.rates.optimizers, schedulers),
        )
        if result is None:
            return
        self._given, warnings = result
        for text in warnings:
            self._warn(text)

    def _as_schedules(self, known: Sequence[WatchedSchedule] = ()) -> list[WatchedSchedule]:
        """Wrap each scheduler and reuse the wrappers that exist."""
        ranks = 1 if self.group is None else self.group.size
        made = {id(schedule.given): schedule for schedule in known}
        return [
            made.get(id(scheduler)) or WatchedSchedule(scheduler, ranks, self._steps_of_a_pass)
            for scheduler in self.schedulers
        ]

    def _counts(self) -> tuple[int, int]:
        """Return the steps that the loop has made, and the position of its schedulers."""
        # after the end a scheduler stays at its last step: some refuse to go beyond it
        position = self._joined.steps - 1 if self.has_finished else self._joined.steps
        if self.shown_position is not None and not self.has_finished:
            position = self.shown_position()
        if self._rates is not None:
            position = self._overtime.position(position, self._rates.schedules.all)
        return self.own_steps + self._idle_steps, position

    def _reset_after_reload(self) -> None:
        """Reset the optimizers and warm up again if a reload has replaced the weights."""
        if self._joined.reset_inner:
            self._joined.copies.settle()
            for optimizer in self.optimizers:
                reset_state(optimizer)
            self._joined.reset_inner = False
            self._copies.after_load(are_first_weights=False)
            self._warm_up()

    def _warm_up(self) -> None:
        algorithm = self._joined.config.algorithm
        if self._rates is not None and algorithm.shares_clock:
            self._rates.warm_up(algorithm.sync_every)

    def schedule_state(self) -> dict[str, Any]:
        """Return the entries of a checkpoint that let the schedulers follow the run after it."""
        saved = self._rates.schedules.state() if self._rates else self.restored.get("schedules", "")
        # The notes have no key of their own, which torch's DCP would miss in a file that lacks it.
        if notes := (self._notes() if self._rates else {}) | self.loop_notes():
            saved = json.dumps(json.loads(saved or "{}") | notes)
        peak = self._rates.peak if self._rates else self.restored.get("peak_rate", 0.0)
        state = {"first_step": self.first_step, "schedules": saved, "peak_rate": peak}
        if self.start_step:
            state["continued_at"] = self.start_step  # the key "start_step" has another meaning
        return state

    def _notes(self) -> dict[str, Any]:
        """Return the plain values that a checkpoint keeps beside the schedulers' state."""
        notes: dict[str, Any] = {"given": self._given}
        restarts = list(self._overtime.restarts)
        if self._may_repeat_steps and self.session and (steps := self._steps_into_pass()):
            restarts.append([self.session.steps, steps])
        return notes | ({OVERTIME: restarts} if restarts else {})

    @property
    def _may_repeat_steps(self) -> bool:
        """Whether this is a script's own loop, which the run's clock does not end."""
        return self.bound != BY_STEPS and not self.adapter.draws_batches

    def saved_notes(self) -> dict[str, Any]:
        """Return the notes of the checkpoint from which this learner goes on."""
        notes: dict[str, Any] = json.loads(self.restored.get("schedules") or "{}")
        return notes

    def _steps_of_a_pass(self) -> int:
        """Return the optimizer steps in one pass over a restarted learner's data, or 0."""
        return 0

    def _steps_into_pass(self) -> int:
        """Return the optimizer steps of the present pass, unless that is over."""
        return 0

    @property
    def _joined(self) -> Session:
        assert self.session is not None  # between `join` and `leave`
        return self.session

    def _say(self, message: Message) -> None:
        """Send a message to the syncer. In a group, only rank 0 sends it."""
        for syncer in self._joined.syncers[:1]:
            syncer.say(message)

    def _remark(self, remark: Remark) -> None:
        """Log a note or warning, and send it to the syncer."""
        log_remark(remark)
        self._say(remark)

    def _warn(self, text: str) -> None:
        """Log a warning, and add it to the run's warnings."""
        warn(text, self._say)
