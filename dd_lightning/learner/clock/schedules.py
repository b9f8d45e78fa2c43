"""Keeps a loop's learning rates at the learner's position in the run.

A learner that keeps pace with the run never has its schedulers touched. Once its position has
differed from its own steps, the schedulers' steps are replayed up to the position, in the order in
which the loop would have made them. To go back, the replay begins at an earlier snapshot. Whatever
else the script does to its rates cannot be replayed: it is left alone, and named in a warning.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from dd_lightning.learner.clock.schedulers import CANNOT_FOLLOW, Attributes, WatchedSchedule
from dd_lightning.learner.optimizers import as_number, copy_of, set_option

SCHEDULED = ("lr", "momentum", "betas", "weight_decay")  # options of an optimizer's groups
BY_OWN_COUNT = (
    "the script {does} at its own step {made}. A learner that is slow, late or rolled back may do "
    "that at another point of the run, so the learning rates may differ. Let it depend on "
    "`learner.steps`, and say so with `sets_rates=True`."
)
SETS_RATE = "sets a learning rate by hand, or by a scheduler that the loop was not given,"
Place = tuple[Optimizer, int]  # a parameter group; its dict is replaced by `load_state_dict`
Options = dict[str, Any]


@dataclass(slots=True)
class _Snapshot:
    position: int
    schedules: dict[WatchedSchedule, tuple[int, Attributes]] = field(default_factory=dict)
    groups: dict[Place, Options] = field(default_factory=dict)


class Schedules:
    """All schedulers of a learner. They move together, since they may share an optimizer.

    Args:
        has_peers: whether the run has other learners. If so, changes that cannot follow the run
            cause a warning even while this learner keeps pace, because slower learners may never
            reach that point of the script.
        sets_rates: the user says that the script times its changes of rates by the position.

    Attributes:
        has_strayed: the position has differed from the learner's own steps.
        has_gone_back: the position has fallen, as in a rollback. `StepRates` resets this flag.
        start_step: the position before the loop's first step as a learner.
        said: the warnings that were already given.
    """

    def __init__(
        self,
        schedules: Sequence[WatchedSchedule],
        optimizers: Sequence[Optimizer],
        warn: Callable[[str], None],
        has_peers: bool = False,
        sets_rates: bool = False,
    ) -> None:
        self.all = list(schedules)
        self._optimizers = list(optimizers)
        self.has_strayed = self.has_gone_back = False
        self._sets_rates = sets_rates
        self._warn = warn
        self._has_peers = has_peers
        self._made = self._position = self.start_step = 0
        self._first = _Snapshot(0)
        self._newest = _Snapshot(0)
        self._rates: dict[Place, float | None] = {}  # as they were last seen
        self._added: dict[Place, tuple[int, Options]] = {}  # later groups: position, first values
        self._set_by_hand: set[Place] = set()
        self._causes: dict[str, str] = {}  # warnings by their kind, which wait until it strays
        self.said: list[str] = []

    def begin(self, made: int, position: int, saved: str = "") -> None:
        """Start after `made` own steps, with schedulers whose state belongs to `position`.

        Args:
            saved: `state()` from the learner's checkpoint.
        """
        state = json.loads(saved or "{}")
        if state.get("names") != [schedule.name for schedule in self.all]:
            state = {}
        is_first_start = not (made or state)
        if is_first_start and self.all and all(schedule.is_unused for schedule in self.all):
            position = 0  # the script has not restored them, so they are replayed
        for index, schedule in enumerate(self.all):
            if made or state:
                schedule.resume(made, position, state["schedules"][index] if state else None)
            else:
                schedule.begin(0, position)
        places = dict(enumerate(place for place, _ in self._groups()))
        for index, added_at, rate in state.get("added", ()):
            if index in places and rate is not None:
                self._added[places[index]] = (added_at, {"lr": rate})
        self._made = made
        self._position = state.get("position", position)
        self.has_strayed = self.start_step + made != position or state.get("has_strayed", False)
        self._first = self._newest = self._snapshot()
        self.accept_rates()

    def state(self) -> str:
        """Return the state that `begin` needs after a restart, as JSON to suit any checkpoint."""
        added = [
            [index, self._added[place][0], as_number(self._added[place][1].get("lr"))]
            for index, (place, _) in enumerate(self._groups())
            if place in self._added
        ]
        state = {"position": self._position, "has_strayed": self.has_strayed, "added": added}
        names = [schedule.name for schedule in self.all]
        states = [schedule.state() for schedule in self.all]
        return json.dumps(state | {"names": names, "schedules": states})

    def replace(
        self,
        schedules: Sequence[WatchedSchedule],
        optimizers: Sequence[Optimizer],
        made: int,
        position: int,
        begins_at: int | None = None,
    ) -> None:
        """Switch to these schedulers and optimizers after `made` optimizer steps.

        A new scheduler's schedule starts at `begins_at`, or else at `position`.
        """
        new = [schedule for schedule in schedules if schedule not in self.all]
        names = [
            type(optimizer).__name__
            for optimizer in optimizers
            if optimizer not in self._optimizers
        ]
        names = names + [schedule.name for schedule in new]
        if names and begins_at is None:
            self._name(f"makes a new optimizer or scheduler ({', '.join(names)})", made)
        self.all = list(schedules)
        self._optimizers = list(optimizers)
        origin = position if begins_at is None else begins_at
        self.has_strayed |= origin != position
        for schedule in new:
            schedule.begin(made, origin)
        self._position = min(self._position, origin)
        now = self._snapshot()
        kept = [schedule for schedule in self.all if schedule not in new]
        self._added = {at: added for at, added in self._added.items() if _drives(kept, at)}
        self._set_by_hand = {place for place in self._set_by_hand if place[0] in optimizers}
        for old in (self._first, self._newest):
            old.schedules = now.schedules | {
                schedule: state for schedule, state in old.schedules.items() if schedule in kept
            }
            old.groups = now.groups | {
                place: options for place, options in old.groups.items() if _drives(kept, place)
            }
        self.accept_rates()

    # ------------------------------------------------------------------ what the script has done

    def observe(self, made: int) -> dict[Place, float]:
        """Record the script's scheduler steps and changes to parameter groups since the last call.

        Return the learning rates that were set by hand, or by schedulers that cannot follow the
        run.
        """
        stepped = [schedule for schedule in self.all if schedule.look(made)]
        by_script = {}
        for place, group in self._groups():
            rate = as_number(group.get("lr"))
            if place not in self._rates:
                self._added[place] = (self._position + made - self._made, _options(group))
                self._name("adds a parameter group", made)
            elif rate is not None and rate != self._rates[place]:
                setters = [schedule for schedule in stepped if schedule.has_set(place[1], group)]
                if all(schedule.obstacle for schedule in setters):
                    by_script[place] = rate
                if not setters:
                    self._set_by_hand.add(place)
                    self._name(SETS_RATE, made, is_for_peers=made > 1)  # all make two steps
            elif rate is not None and _is_overruled(stepped, place[1], group):
                self._name(SETS_RATE, made, is_for_peers=made > 1)
            self._rates[place] = rate
        return by_script

    def accept_rates(self) -> None:
        """Record the present rates as set by the schedulers, not by hand."""
        self._rates = {place: as_number(group.get("lr")) for place, group in self._groups()}

    def is_set_by_hand(self, place: Place) -> bool:
        """Return whether the script has ever set the rate of this group without a scheduler."""
        return place in self._set_by_hand

    # ------------------------------------------------------------------ moving

    def follow(self, made: int, position: int) -> None:
        """Set the learning rates for `position`, after the learner's `made` optimizer steps."""
        by_script = self.observe(made)
        self.has_strayed |= self.start_step + made != position
        self.has_strayed |= any(schedule.has_slipped for schedule in self.all)
        self.has_gone_back |= position < self._position
        if self.has_strayed:
            self._move(position)
            for place, rate in by_script.items():
                _set_options(place, {"lr": rate})
            self.accept_rates()
        self._made = made
        self._position = position
        if self._followed:
            self._newest = self._snapshot()
        self._say_causes()

    def _move(self, position: int, may_jump: bool = True) -> None:
        """Replay the schedulers' steps up to `position`, from a snapshot if one is beyond it."""
        followed = self._followed
        start = self._position
        targets = {
            schedule: int(min(schedule.target(position), schedule.last)) for schedule in followed
        }
        is_ahead = any(schedule.at > target for schedule, target in targets.items())
        if is_ahead or self._is_out_of_order(min(start + 1, position)):
            start = self._go_back(targets)
        # Schedulers that lag together, as new ones do after an interrupt, catch up in turns.
        while start > 0 and _count_lagging(targets, start) > 1:
            start -= 1
        may_jump = may_jump and len(followed) == 1 and followed[0].can_jump
        if may_jump and followed[0].at < targets[followed[0]]:
            followed[0].jump(targets[followed[0]] - 1)
            start = position
        replayed = range(min(start + 1, position), position + 1) if followed else ()
        for passed in replayed:
            for schedule in followed:
                while schedule.at < min(schedule.target(passed), targets[schedule]):
                    if not self._step(schedule, position):
                        # The failed step may have left half a change, so the replay begins again.
                        self._position = self._go_back(targets | {schedule: int(schedule.last)})
                        return self._move(position, may_jump=False)
            self._hold_added(passed)
        for schedule, target in targets.items():
            if schedule.at > target:
                self._cannot_follow(schedule, "it cannot be taken back")
            elif schedule.target(position) > schedule.most:
                self._cannot_follow(schedule, f"it ends after {schedule.most} steps")
        return None

    def _is_out_of_order(self, position: int) -> bool:
        """Return whether the script has stepped a scheduler while an earlier one is still due."""
        is_due = False
        for schedule in self._followed:
            before = self._newest.schedules[schedule][0]
            if is_due and schedule.at > before:
                return True
            is_due |= schedule.at < min(schedule.target(position), schedule.last)
        return False

    def _step(self, schedule: WatchedSchedule, position: int) -> bool:
        """Step a scheduler, and return whether that succeeded.

        An error beyond the learner's own steps becomes a warning, because the script may have meant
        to replace the scheduler before that step.
        """
        for part in schedule.parts:  # else torch warns that no optimizer step came first
            if hasattr(part, "optimizer"):
                part.optimizer._opt_called = True
        try:
            schedule.step()
        except (ValueError, LookupError, ArithmeticError, AssertionError) as error:
            if position <= self.start_step + self._made + 1:  # the script would have met it too
                raise
            schedule.most = schedule.at
            self._cannot_follow(schedule, f"its step raises {error!r}")
            return False
        schedule.at += 1
        return True

    def _go_back(self, targets: dict[WatchedSchedule, int]) -> int:
        """Restore a state in which no scheduler is beyond its target, and return its position."""
        newest = self._newest
        # The steps that a snapshot lacks would come after other schedulers' later steps.
        lacks_steps = len(targets) > 1 and any(
            newest.schedules[schedule][0] < min(schedule.target(newest.position), target)
            for schedule, target in targets.items()
        )
        for snapshot in (self._first,) if lacks_steps else (newest, self._first):
            are_before = (
                snapshot.schedules[schedule][0] <= targets[schedule] for schedule in targets
            )
            if all(are_before):
                for schedule in targets:
                    schedule.restore(*snapshot.schedules[schedule])
                for place, options in snapshot.groups.items():
                    if _drives(self._followed, place):
                        _set_options(place, options)
                self._hold_added(snapshot.position)
                return snapshot.position
        # The target lies before the checkpoint from which this process was started.
        can_restart = all(
            isinstance(schedule.scheduler, LRScheduler) or schedule.is_told_its_count
            for schedule in targets
        )
        if not can_restart:
            return self._position
        for place, group in self._groups():
            if _drives(self._followed, place):
                set_option(group, "lr", group.get("initial_lr", group["lr"]))
        for schedule in targets:
            if schedule.is_told_its_count:
                schedule.jump(-1)
            else:
                schedule.restart()
        self._hold_added(0)
        return 0

    def _hold_added(self, position: int) -> None:
        """Keep each added group at its first rate, up to the position at which it was added."""
        for place, (added_at, options) in self._added.items():
            if position <= added_at and _drives(self._followed, place):
                _set_options(place, options)

    def _snapshot(self) -> _Snapshot:
        return _Snapshot(
            self._position,
            {schedule: (schedule.at, schedule.attributes()) for schedule in self._followed},
            {place: _options(group) for place, group in self._groups()},
        )

    @property
    def _followed(self) -> list[WatchedSchedule]:
        return [schedule for schedule in self.all if not schedule.obstacle]

    def _groups(self) -> Iterator[tuple[Place, Options]]:
        for optimizer in self._optimizers:
            for index, group in enumerate(optimizer.param_groups):
                yield (optimizer, index), group

    # ------------------------------------------------------------------ warnings

    def _name(self, does: str, made: int, is_for_peers: bool = True) -> None:
        """Record something that the script does by its own count, for a warning."""
        if does in self._causes or self._sets_rates:
            return
        self._causes[does] = BY_OWN_COUNT.format(does=does, made=made)
        if self._has_peers and is_for_peers:
            self._say(self._causes[does])

    def _cannot_follow(self, schedule: WatchedSchedule, why: str) -> None:
        self._causes.setdefault(schedule.name, CANNOT_FOLLOW.format(name=schedule.name, why=why))

    def _say_causes(self) -> None:
        for schedule in self.all:
            if schedule.obstacle:
                self._cannot_follow(schedule, schedule.obstacle)
            elif schedule.doubt and (
                self.has_strayed or (self._has_peers and schedule.has_surprised)
            ):
                self._say(schedule.doubt)
        if self.has_strayed:
            for text in self._causes.values():
                self._say(text)

    def _say(self, text: str) -> None:
        if text not in self.said:
            self.said.append(text)
            self._warn(text)


def _count_lagging(targets: dict[WatchedSchedule, int], position: int) -> int:
    """Count the schedulers that still have to make steps that are due by this position."""
    return sum(
        schedule.at < min(schedule.target(position), target) for schedule, target in targets.items()
    )


def _options(group: Options) -> Options:
    return {name: copy_of(group[name]) for name in SCHEDULED if name in group}


def _set_options(place: Place, options: Options) -> None:
    optimizer, index = place
    for name, value in options.items():
        set_option(optimizer.param_groups[index], name, value)


def _is_overruled(stepped: Sequence[WatchedSchedule], index: int, group: Options) -> bool:
    """Return whether schedulers have just set the group's rate, and it is none of theirs."""
    drivers = [each for each in stepped if not each.obstacle and each.drives(index, group)]
    return bool(drivers) and not any(schedule.has_set(index, group) for schedule in stepped)


def _drives(schedules: Sequence[WatchedSchedule], place: Place) -> bool:
    """Return whether one of the schedulers sets the options of this parameter group."""
    optimizer, index = place
    groups = optimizer.param_groups[index : index + 1]  # the script may have removed it
    return any(schedule.drives(index, group) for schedule in schedules for group in groups)
