"""Remembers how a Trainer's fit began, so that a rollback can take it back there.

From there it passes through its epochs to the run's step, as a late learner does.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Container, Iterable
from typing import Any

from torch import Tensor, nn

from dd_lightning.learner.clock.schedulers import Schedule
from dd_lightning.learner.loops.trainer_idle import is_kind, is_ours
from dd_lightning.learner.optimizers import copy_of, set_option
from dd_lightning.learner.state.epoch_hooks import EpochHooks, copies_of_buffers

PLAIN = (bool, int, float, str, type(None))
KEEP_THEIR_STATE = ("Checkpoint", "ProgressBar", "Timer")  # it is about files, or about the time
OF_LIGHTNING = ("training", "_trainer", "_current_fx_name")  # attributes of a module
TRAINED = "requires_grad"
Slot = tuple[int, str]  # an object's id, and the name of an attribute


class RateState:
    """The Trainer's schedulers and the options of its parameter groups, at one moment.

    A scheduler that watches a metric could not find its way back, so its optimizer is left out.
    """

    def __init__(self, trainer: Any) -> None:
        configs = trainer.lr_scheduler_configs
        watched = [config.scheduler.optimizer for config in configs if config.reduce_on_plateau]
        schedules = (Schedule(config.scheduler) for config in configs)
        self._schedules = [
            (schedule, schedule.attributes())
            for schedule in schedules
            if schedule.given.optimizer not in watched
        ]
        self._groups = [
            (optimizer, [_options(group) for group in optimizer.param_groups])
            for optimizer in trainer.optimizers
            if optimizer not in watched
        ]

    def calls_since(self) -> dict[Any, float]:
        """Return how far each scheduler has been stepped since."""
        return {own.given: Schedule(own.given).at - own.at for own, _ in self._schedules}

    def restore(self) -> None:
        """Go back to that moment. Groups that were added since then stay."""
        for schedule, attributes in self._schedules:
            schedule.restore(schedule.at, attributes)
        for optimizer, groups in self._groups:
            for group, options in zip(optimizer.param_groups, groups, strict=False):
                for name, value in options.items():
                    set_option(group, name, value)


class Phase:
    """The numbers, strings and flags of a module, its layers and its callbacks, and which layers
    are frozen."""

    def __init__(self, module: nn.Module, callbacks: Iterable[Any]) -> None:
        self._values = [(owner, _plain_values(owner)) for owner in (module, *callbacks)]
        for layer in list(module.modules())[1:]:  # wrappers and metrics have private state
            values = _plain_values(layer).items()
            self._values.append((layer, {name: own for name, own in values if name[0] != "_"}))
        self._names = {id(owner): set(vars(owner)) for owner, _ in self._values}
        self._trained = [
            (weakref.ref(weight), weight.requires_grad) for weight in module.parameters()
        ]

    def restore(self, keep: Container[Slot] = ()) -> None:
        """Go back to this phase, except for the attributes in `keep`."""
        for owner, noted in self._values:
            values = self._defaults_of(owner) | noted
            vars(owner).update(
                {name: value for name, value in values.items() if (id(owner), name) not in keep}
            )
        for parameter, is_trained in self._parameters():
            if parameter.requires_grad != is_trained and (id(parameter), TRAINED) not in keep:
                parameter.requires_grad_(is_trained)
                parameter.grad = None

    def _defaults_of(self, owner: Any) -> dict[str, Any]:
        """Return the values of an object's class that the object has overridden since."""
        names = _plain_values(owner).keys() - self._names[id(owner)]
        defaults = {name: getattr(type(owner), name, ()) for name in names}
        return {name: value for name, value in defaults.items() if isinstance(value, PLAIN)}

    def restoring_later(self) -> Callable[[], None]:
        """Return a call that goes back to this phase, but keeps what is changed from now on."""
        left = self._present()
        return lambda: self.restore(keep={slot for slot, _ in self._present() - left})

    def restoring_unchanged(self) -> Callable[[], None]:
        """Return a call that restores the attributes that have not changed so far. It freezes and
        thaws nothing."""
        noted = {
            ((id(owner), name), value)
            for owner, values in self._values
            for name, value in values.items()
        }
        keep = {slot for slot, _ in self._present() - noted}
        return lambda: self.restore(keep)

    def _present(self) -> set[tuple[Slot, Any]]:
        present: set[tuple[Slot, Any]] = {
            ((id(weight), TRAINED), weight.requires_grad) for weight, _ in self._parameters()
        }
        return present | {
            ((id(owner), name), value)
            for owner, _ in self._values
            for name, value in _plain_values(owner).items()
        }

    def _parameters(self) -> list[tuple[nn.Parameter, bool]]:
        held = ((reference(), is_trained) for reference, is_trained in self._trained)
        return [(parameter, is_trained) for parameter, is_trained in held if parameter is not None]


class Beginning:
    """The state of a fit before its first epoch, as far as that is small.

    Make it before a checkpoint is loaded into the callbacks.
    """

    def __init__(self, trainer: Any) -> None:
        callbacks = callbacks_of_script(trainer)
        self._states = [(callback, _copied(callback.state_dict())) for callback in callbacks]
        self.buffers = copies_of_buffers(trainer.lightning_module)
        self._phase: Phase | None = None
        self._rates: RateState | None = None
        self._configs: list[Any] = []
        self._sizes: dict[Any, int] = {}  # the number of groups, by optimizer

    def note_optimizers(self, trainer: Any) -> None:
        """Remember the optimizers and schedulers, which have made no step."""
        self._rates = RateState(trainer)
        self._configs = list(trainer.lr_scheduler_configs)
        self._sizes = {optimizer: len(optimizer.param_groups) for optimizer in trainer.optimizers}

    def note_attributes(self, trainer: Any, has_checkpoint: bool) -> None:
        """Remember the phase in which the hooks that begin the training have left the script."""
        self._phase = Phase(trainer.lightning_module, callbacks_of_script(trainer))
        buffers = copies_of_buffers(trainer.lightning_module)
        self.buffers = buffers | self.buffers if has_checkpoint else buffers

    def release_replaced(self, trainer: Any) -> None:
        """Let go of the optimizers if the script has replaced one, so that its memory is free."""
        if not all(optimizer in trainer.optimizers for optimizer in self._sizes):
            self._rates = None
            self._configs = []
            self._sizes = {}

    def second_fit(self, trainer: Any, has_set_rates: bool) -> SecondFit:
        """Return what the next fit needs, since this one is interrupted.

        Args:
            has_set_rates: the script has changed learning rates by hand.
        """
        self.release_replaced(trainer)
        has_new_groups = any(len(own.param_groups) != size for own, size in self._sizes.items())
        has_changed_optimizers = self._rates is None or has_set_rates or has_new_groups
        goes_back = (
            self._phase.restoring_later() if self._phase and has_changed_optimizers else None
        )
        return SecondFit(trainer.current_epoch, goes_back)

    def restore(self, trainer: Any) -> None:
        """Take module, callbacks and optimizers back. The weights are not touched."""
        assert self._phase is not None  # the training has begun
        self._phase.restore()
        for callback, state in self._states:
            if state:
                callback.load_state_dict(_copied(state))
        self.release_replaced(trainer)
        if self._rates is None:
            trainer.strategy.setup_optimizers(trainer)
            self.note_optimizers(trainer)
            return
        trainer.optimizers = list(self._sizes)
        trainer.lr_scheduler_configs[:] = self._configs
        for optimizer, size in self._sizes.items():
            for group in optimizer.param_groups[size:]:
                for parameter in group["params"]:
                    optimizer.state.pop(parameter, None)
            del optimizer.param_groups[size:]
        self._rates.restore()


class SecondFit:
    """Takes a Trainer's next fit to where an interrupt has broken one off.

    That fit passes through the epochs again, so that its new optimizers get the hooks' changes. The
    module has those already, so what the hooks do to it once more is undone.

    Args:
        to_first_phase: if given, the module goes back instead, and is changed by the hooks anew.
    """

    def __init__(self, epoch: int, to_first_phase: Callable[[], None] | None) -> None:
        self._epoch = epoch
        self._to_first_phase = to_first_phase
        self._phase: Phase | None = None
        self._restore: Callable[[], None] | None = None
        self._buffers: dict[str, Tensor] = {}

    def before_setup(self, trainer: Any) -> None:
        """Note the module as the script hands it over."""
        if self._to_first_phase is None:
            self._phase = Phase(trainer.lightning_module, callbacks_of_script(trainer))

    def before_optimizers(self) -> None:
        """A script that has changed its optimizers would otherwise make those of a later phase."""
        if self._to_first_phase is not None:
            self._to_first_phase()
            self._to_first_phase = None

    def begin(self, hooks: EpochHooks) -> None:
        """The hooks that begin a fit have run. What they have set is theirs to set."""
        if self._phase is not None:
            self._restore = self._phase.restoring_unchanged()
            self._buffers = copies_of_buffers(hooks.module)
            hooks.begin()

    def before_epoch(self, epoch: float, hooks: EpochHooks) -> None:
        """Undo the repeated changes, once the epoch of the interrupt is reached."""
        if self._restore is not None and epoch >= self._epoch:
            self._restore()
            self._restore = None
            hooks.go_back(self._buffers)


def callbacks_of_script(trainer: Any) -> list[Any]:
    return [
        callback
        for callback in trainer.callbacks
        if not (is_ours(callback) or is_kind(callback, KEEP_THEIR_STATE))
    ]


def _plain_values(owner: Any) -> dict[str, Any]:
    return {
        name: value
        for name, value in vars(owner).items()
        if isinstance(value, PLAIN) and name not in OF_LIGHTNING
    }


def _options(group: dict[str, Any]) -> dict[str, Any]:
    names = ("lr", "initial_lr", "momentum", "betas", "weight_decay")
    return {name: copy_of(group[name]) for name in names if name in group}


def _copied(state: Any) -> Any:
    """Copy containers and single numbers. Larger tensors are shared, so this costs no memory."""
    if isinstance(state, dict):
        return {key: _copied(value) for key, value in state.items()}
    if isinstance(state, list):
        return [_copied(value) for value in state]
    return state.clone() if isinstance(state, Tensor) and not state.dim() else state
