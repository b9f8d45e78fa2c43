"""Calls a `Learner` from the hooks that Lightning Fabric gives every strategy.

Fabric has no loop, so the learner follows what the script does: it joins when a loader is first
iterated, starts at the first forward pass with gradients, has a step boundary in
`optimizer.step()`, and uploads its work when the script ends. It works with both of Fabric's
packages, and imports neither unless a strategy is asked for by name.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import importlib
import logging
import sys
import types
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dd_lightning.errors import SettingError
from dd_lightning.files import appearing, is_url, remove_partials
from dd_lightning.learner import checkpoints
from dd_lightning.learner.adapter import MOST_SKIPPED, Adapter
from dd_lightning.learner.checkpoints import CHECKPOINT_KEY
from dd_lightning.learner.counting import batch_of
from dd_lightning.learner.data.dividing import for_training
from dd_lightning.learner.data.horizons import WholeEpochs
from dd_lightning.learner.data.passes import Reading
from dd_lightning.learner.data.preparing import one_at_a_time
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.data.slots import ask_slot
from dd_lightning.learner.data.watched import reading_of
from dd_lightning.learner.folders import Places
from dd_lightning.learner.group import of_rank_zero
from dd_lightning.learner.learner import Learner, end_with_script
from dd_lightning.learner.loaders import length_of
from dd_lightning.learner.optimizers import parameter_ids
from dd_lightning.learner.options import Options
from dd_lightning.learner.process.stopping import at_end_of_script, relay_to_spawned_ranks
from dd_lightning.learner.shards import is_sharded
from dd_lightning.learner.state.entries import held_by
from dd_lightning.learner.wrappers import locals_of_caller, unwrapped
from dd_lightning.lightnings import FABRICS

log = logging.getLogger(__name__)
T = TypeVar("T")

_WORKS = ("SingleDeviceStrategy", "DDPStrategy", "FSDPStrategy", "ModelParallelStrategy")
EVALUATION_PASSES = 2  # forward passes in a row in eval mode without gradients: a validation


def is_of_fabric(strategy: Any) -> bool:
    """Return whether the strategy's class is one of Fabric's, or is derived from one."""
    return bool(_fabric_classes(strategy))


def _fabric_classes(strategy: Any) -> list[type]:
    homes = tuple(f"{package}.strategies." for package in FABRICS)
    return [base for base in type(strategy).__mro__ if base.__module__.startswith(homes)]


class FabricStrategy:
    """Makes a Fabric script one learner of a Decoupled DiLoCo run.

    `Fabric(strategy="decoupled_diloco")` creates this strategy with its defaults. The object is
    also an instance of `inner`'s class, so Fabric treats it as the user's own strategy.

    The modules that are set up and have parameters in an optimizer are the learner's model.
    `fabric.save` and `fabric.load` carry the learner's state.

    Args:
        inner: "auto" (DDP, or a single device), a name of Fabric's registry, or a strategy object.
        max_steps: optimizer steps of the whole schedule. With it a slow or late learner ends
            with the others, and the syncer's defaults fit the length of the run.
        package: the Fabric package in whose registry the name `inner` is looked up. The default
            is the one that has been imported.
        **options: the options of `Learner`.

    Raises:
        ValueError: an argument that is not allowed.
    """

    def __new__(
        cls, syncer: Any = None, learner: Any = None, inner: Any = "auto", **options: Any
    ) -> Any:
        """Create the strategy with a class that inherits from `cls` and from `inner`'s class."""
        if isinstance(inner, str):
            inner = _by_name(inner, options.get("package"))
        names = [base.__name__ for base in _fabric_classes(inner)]
        if not names or names[0] not in _WORKS:
            raise SettingError(
                f"inner is {type(inner).__name__}; allowed under Fabric: its {', '.join(_WORKS)}, "
                "or a class derived from one of them."
            )
        strategy = _bare(cls, type(inner))
        vars(strategy).update(vars(inner))
        return strategy

    def __init__(
        self,
        syncer: str | None = None,
        learner: str | int | None = None,
        inner: Any = "auto",
        *,
        max_steps: int | None = None,
        package: str | None = None,
        **options: Any,
    ) -> None:
        self.options = Options.of(syncer, learner, **options)
        self._max_steps = max_steps
        self._is_auto = inner == "auto"
        self._learner: Learner | None = None
        self._restored: dict[str, Any] | None = None  # of `fabric.load`, for the next learner
        self._modules: list[nn.Module] = []  # as the inner strategy has wrapped them
        self._optimizers: list[Optimizer] = []
        self._schedulers: list[Any] = []
        self._loaders: list[Any] = []  # that were set up before the training began
        self._loggers: list[Any] = []  # that get their folders once the ranks have met
        self._stepped: list[Optimizer] = []  # since the last boundary
        self._batch: Any = None  # inputs of the first forward pass since the last backward pass
        self._passes_in_step: int | None = None  # backward passes, while a closure may run
        self._evaluations = self._start_step = 0
        self._readings: list[Reading] = []  # of the loaders that were set up
        self._is_for_validation = False  # those that are set up now
        self._whole_epochs = WholeEpochs()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the strategy for spawned ranks by its two base classes.

        Its own class is made at runtime, so pickle cannot name it. Once a module is set up, the
        pickle is for a loader's worker or a file, and leaves out what is trained.
        """
        state = dict(vars(self))
        if self._modules:
            lists = ("_modules", "_optimizers", "_schedulers", "_stepped", "_loaders", "_readings")
            state |= {name: [] for name in lists} | {"options": self.options.for_copies()}
            state |= dict.fromkeys(("_learner", "_restored", "_batch"))
        return _bare, type(self).__bases__, state

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """Copy the strategy, or return it as it is once a module is set up.

        Such a module holds its strategy, and copies of the module must share the one learner.
        """
        if self._modules:
            return self
        other = memo[id(self)] = object.__new__(type(self))
        vars(other).update(copy.deepcopy(vars(self), memo))
        return other

    # ------------------------------------------------------------------ what a script may ask

    @property
    def learner(self) -> Learner:
        """The script's `Learner`, which is available after `fabric.setup`.

        Use it for `done`, `steps`, `data_slot`, `paused()` and `load_global()`.

        Raises:
            RuntimeError: no model and optimizer are set up.
        """
        if self._learner is None:
            self._learner = self._make_learner()
        return self._learner

    @property
    def start_step(self) -> int:
        """The step of a plain training's checkpoint, as in `Learner`. Set it after loading that."""
        return self._start_step

    @start_step.setter
    def start_step(self, step: int) -> None:
        self._start_step = step
        if self._learner is not None:
            self._learner.continue_at(step)

    def load_global(self, module: nn.Module | None = None) -> None:
        """Upload the last work, and put the global weights into the model. All ranks call it."""
        self.learner.load_global(module)

    @contextlib.contextmanager
    def unsharded(self) -> Iterator[None]:
        """Leave the loaders whole that are set up in this block, as a validation needs."""
        before = self._is_for_validation
        self._is_for_validation = True
        try:
            yield
        finally:
            self._is_for_validation = before

    # ------------------------------------------------------------------ setting up

    def _configure_launcher(self) -> None:
        """Configure the launcher, now that Fabric has chosen the devices.

        With `inner="auto"` and one process, become a single-device strategy, as plain Fabric would.
        """
        this: Any = self
        package = _fabric_classes(self)[0].__module__.partition(".strategies.")[0]
        given = locals_of_caller(sys.modules[package].Fabric)
        places = Places.begin(self.options)
        if (fabric := given.get("self")) is not None:
            fabric.rank_zero_first = functools.partial(_rank_zero_first, fabric)
        loggers = given.get("loggers") or []
        loggers = loggers if isinstance(loggers, list) else [loggers]
        if this.world_size > 1 and this.cluster_environment.creates_processes_externally:
            self._loggers = loggers  # rank 0 may wait for the syncer, longer than a rendezvous does
        elif this.is_global_zero:
            for logger in loggers:
                places.place_logger(logger)
        if not self._is_auto or this.num_nodes * this.num_processes > 1:
            self._inner._configure_launcher()
            relay_to_spawned_ranks(this.launcher)
            return
        strategies = sys.modules[_fabric_classes(self)[0].__module__.rpartition(".")[0]]
        single = strategies.SingleDeviceStrategy(
            this.root_device, this.accelerator, this._checkpoint_io, this._precision
        )
        kind: Any = type(single)
        self.__class__ = _combined(type(self).__bases__[0], kind)
        vars(self).update(vars(single))

    def setup_environment(self) -> None:
        """Once the ranks have met, all take rank 0's id."""
        self._inner.setup_environment()
        self.options = self.options.named(self._inner.broadcast(self.options.identity.learner))
        loggers = self._loggers
        self._loggers = []

        def place_loggers() -> None:
            for logger in loggers:
                Places.of(self.options).place_logger(logger)

        self._of_rank_zero(place_loggers, types.NoneType)

    def _of_rank_zero(self, compute: Callable[[], T], kind: type[T]) -> T:
        is_group = _fabric_classes(self)[0].__name__ != _WORKS[0]
        return of_rank_zero(compute, kind) if is_group else compute()

    def add_scheduler(self, scheduler: Any, begins_at: int | None = None) -> None:
        """Make a scheduler follow the run. Call this before the scheduler's first step.

        It is for schedulers that were not given to `fabric.setup`. `begins_at` is as in
        `Learner.use`.
        """
        self._schedulers.append(scheduler)
        self._add_optimizers(begins_at=begins_at)

    def setup_module_and_optimizers(
        self, module: nn.Module, optimizers: list[Optimizer], scheduler: Any = None
    ) -> Any:
        if scheduler is not None:
            self._schedulers.append(scheduler)
        result = self._inner.setup_module_and_optimizers(module, optimizers, scheduler)
        self._add_optimizers(*result[1])  # FSDP does not come by `setup_optimizer`
        return result

    def setup_module(self, module: nn.Module) -> nn.Module:
        wrapped: nn.Module = self._inner.setup_module(module)
        if not self._modules:
            # Fabric's wrapper calls it before every forward pass, outside of what is compiled
            precision = self._inner.precision
            precision.convert_input = functools.partial(self._forward, precision.convert_input)
        if wrapped not in self._modules:
            self._modules.append(wrapped)
        return wrapped

    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        optimizer = self._inner.setup_optimizer(optimizer)
        self._add_optimizers(optimizer)
        return optimizer

    def _add_optimizers(self, *optimizers: Optimizer, begins_at: int | None = None) -> None:
        """Register optimizers.

        During training, a new one replaces those that share its parameters.
        """
        learner = self._learner
        new = [optimizer for optimizer in optimizers if optimizer not in self._optimizers]
        if learner is None:
            self._optimizers += new
            return
        taken = set[int]().union(*map(parameter_ids, new))
        if new and taken.isdisjoint(map(id, learner.model.parameters())):
            raise RuntimeError(
                "an optimizer of another model is set up after the learner has joined its run; "
                "allowed: before the first batch. A new model needs a new Fabric and its own run."
            )
        old = [
            optimizer
            for optimizer in self._optimizers
            if not taken.isdisjoint(parameter_ids(optimizer))
        ]
        kept = [optimizer for optimizer in self._optimizers if optimizer not in old]
        self._optimizers = kept + new
        self._schedulers = [
            scheduler for scheduler in self._schedulers if _optimizer_of(scheduler) not in old
        ]
        learner.use(self._optimizers, self._schedulers, begins_at=begins_at)

    def process_dataloader(self, dataloader: Any) -> Any:
        """Set up a loader whose samples are dealt. The learner joins when one is first iterated."""
        loader = self._inner.process_dataloader(dataloader)
        learner = self._learner
        if not self.options.identity.syncer or (learner is not None and learner.has_finished):
            return loader
        if not self._is_for_validation:
            slot = DataSlot(0, 1)
            if self.options.deals or hasattr(loader, "dealt"):
                slot = ask_slot(self.options) if learner is None else learner.slot
            # A loop's `max_steps` may have been counted in whole epochs.
            divides = not (
                self._max_steps or self._whole_epochs.are_needed(loader, self._optimizers)
            )
            loader = for_training(
                loader, self.options, slot, divides=divides, copies=True, beside=self._readings
            )
            if self.options.data == "auto":
                self._whole_epochs.wait_for_use(loader, lambda: self._optimizers)
        if learner is None or not learner.own_steps:
            self._loaders.append(loader)
        if self._is_for_validation:
            return loader
        if learner is not None and learner.counter is not None:
            learner.take(loader)
        elif (reading := reading_of(loader)) is not None:
            reading.before_pass = self._take_loaders
        return loader

    def _take_loaders(self) -> None:
        """Join, and let the loaders that were set up so far take part."""
        if self._trains:
            for loader in self._loaders:
                if (reading := reading_of(loader)) is not None:
                    reading.before_pass = None
                    self.learner.take(loader)

    @property
    def _trained(self) -> list[nn.Module]:
        """The modules that have parameters in an optimizer."""
        stepped = set[int]().union(*map(parameter_ids, self._optimizers))
        return [
            module
            for module in self._modules
            if not stepped.isdisjoint(map(id, module.parameters()))
        ]

    def _make_learner(self) -> Learner:
        this: Any = self
        trained = self._trained
        if not trained:
            raise RuntimeError(
                "the learner is asked for before a model and its optimizer are set up; allowed: "
                "after `fabric.setup(model, optimizer)`."
            )
        model = trained[0] if len(trained) == 1 else nn.ModuleList(map(unwrapped, trained))
        scaler = getattr(this.precision, "scaler", None)
        mesh = getattr(self, "_device_mesh", None)
        adapter = Adapter(
            self.options,
            f"Fabric {type(self).__bases__[1].__name__}",
            is_group=_fabric_classes(self)[0].__name__ != _WORKS[0],
            root=model,
            timeout=getattr(self, "_timeout", None),
            counts_tokens=mesh is None or mesh["tensor_parallel"].get_local_rank() == 0,
            most_skipped=None if scaler is None else MOST_SKIPPED,
            companions=[module for module in self._modules if module not in trained],
        )
        learner = Learner(
            model,
            self._optimizers,
            scheduler=self._schedulers,
            max_steps=self._max_steps,
            scaler=scaler,
            adapter=adapter,
            start_step=self._start_step,
        )
        if self._restored is not None:
            learner.load_state_dict(self._restored)
        at_end_of_script(functools.partial(end_with_script, lambda: learner))
        return learner

    # ------------------------------------------------------------------ training

    def _forward(self, convert_input: Callable[[Any], Any], inputs: Any) -> Any:
        learner = self._learner
        if not torch.is_grad_enabled():
            if learner is not None and not unwrapped(learner.model).training:
                self._evaluations += 1
                if self._evaluations == EVALUATION_PASSES:
                    learner.pause()
        elif self._batch is None and self._trains:
            self._start()
            self._batch = batch_of(*inputs)
        return convert_input(inputs)

    @property
    def _trains(self) -> bool:
        return bool(self._trained) if self._learner is None else not self._learner.has_finished

    def _start(self) -> None:
        learner = self.learner
        self._evaluations = 0
        if learner.counter is None:
            learner.join()
            if learner.refits.broken_off:  # the next fold's Fabric is no late learner
                learner.refits.require_same_model(learner.group)
            self._take_loaders()
            self._plan(learner)
            learner.start()
        if len(self._loaders) > 1:  # the longest is for training
            learner.data_report.hold_out(sorted(self._loaders, key=length_of)[-2])
        self._loaders = []
        learner.resume()

    def _plan(self, learner: Learner) -> None:
        """Give a late learner the run's `max_steps` if it has none, so that all end together.

        If the run has no `max_steps` either, warn and leave the schedulers to the script.
        """
        if learner.is_late and learner.max_steps is None:
            learner.max_steps = learner.welcome.config.get("max_steps")
        if learner.is_late and learner.max_steps is None:
            learner.schedulers = []
            warnings.warn(
                f"the others are at step {learner.first_step}, but this learner's loop and "
                "schedule run from their beginning: begin at `fabric.strategy.learner.steps`, or "
                "give the strategy max_steps.",
                stacklevel=2,
            )

    def backward(self, tensor: Tensor, module: Any, *args: Any, **kwargs: Any) -> None:
        """Count the batch and run the backward pass. A closure that is repeated counts once."""
        if self._trains and not self._passes_in_step:
            self._start()
            self.learner.saw(self._batch, tensor)
        if self._passes_in_step is not None:
            self._passes_in_step += 1
        self._batch = None
        self._inner.backward(tensor, module, *args, **kwargs)

    def optimizer_step(self, optimizer: Any, **kwargs: Any) -> Any:
        """Step the optimizer, and run the step boundary if the training step is complete.

        The step is complete once every optimizer has stepped, or one optimizer has stepped twice.
        """
        learner = self.learner
        if learner.has_finished and learner.session is None:
            raise RuntimeError(
                "training goes on after the learner has left its run, by `fabric.load` or `end()`: "
                "to go back to a checkpoint, start the script again."
            )
        if learner.has_finished and not (learner.spare_steps and self._loop_ends_soon):
            log.warning("the run is over for this learner at step %d: it ends", learner.steps)
            learner.leave()
            raise SystemExit(0)
        self._start()
        self._count_open_batch()
        self._passes_in_step = 0
        try:
            output = self._inner.optimizer_step(optimizer, **kwargs)
        finally:
            self._passes_in_step = None
        self._count_open_batch()  # of a closure
        is_again = optimizer in self._stepped
        self._stepped.append(optimizer)
        if is_again or len(self._stepped) == len(self._optimizers):
            waiting = [other for other in self._optimizers if other not in self._stepped]
            self._stepped = []
            with _open_graphs_kept(waiting):
                learner.boundary()
            if learner.done:
                learner.finish()
        return output

    @functools.cached_property
    def _loop_ends_soon(self) -> bool:
        """Whether a loop that counts its own steps will end within `timeouts.finish` of the run.

        Such a loop may make its remaining steps, so that the rest of the script runs.
        """
        learner = self.learner
        assert learner.session is not None  # it has not left
        made = max(1, learner.own_steps - learner.restored.get("step", 0))
        left_s = learner.spare_steps * learner.session.clock.seconds_stepping / made
        is_soon = bool(left_s <= learner.session.config.timeouts.finish)
        if learner.group is None:
            return is_soon
        return bool(learner.group.all_gather([is_soon])[0][0])  # rank 0 decides for all

    def _count_open_batch(self) -> None:
        """Count a batch for which the script called `loss.backward()`, not `fabric.backward`."""
        if self._batch is not None:
            self.learner.saw(self._batch)
        self._batch = None

    # ------------------------------------------------------------------ checkpoints

    def save_checkpoint(self, path: Any, state: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Save Fabric's checkpoint, and add the learner's state if it includes an optimizer."""
        learner = self._learner
        if learner is not None and _has_optimizer(state):
            state = state | {CHECKPOINT_KEY: learner.state_dict()}
        with contextlib.ExitStack() as stack:
            if self._inner.is_global_zero:  # sharded strategies take rank 0's path
                path = stack.enter_context(Places.of(self.options).saving(path))
            if not is_url(path) and self._uses_torch_files:
                path = stack.enter_context(self._appearing(Path(path)))
            self._inner.save_checkpoint(path, state, *args, **kwargs)

    @property
    def _uses_torch_files(self) -> bool:
        """Whether checkpoints are written by Fabric, and not by a plugin of the user's."""
        plugin = getattr(self, "_checkpoint_io", None)
        homes = tuple(f"{package}." for package in FABRICS)
        return plugin is None or type(plugin).__module__.startswith(homes)

    @contextlib.contextmanager
    def _appearing(self, path: Path) -> Iterator[Path]:
        """Yield the path for Fabric to write to, so that the checkpoint appears whole."""
        this: Any = self
        is_sharded = getattr(self, "_state_dict_type", "") == "sharded"
        if is_sharded or getattr(self, "_save_distributed_checkpoint", False):
            path = Path(this.broadcast(path))
            with checkpoints.replaced(path, this.is_global_zero, this.broadcast) as folder:
                yield folder
        elif not this.is_global_zero:
            yield path
        elif _fabric_classes(self)[0].__name__ in _WORKS[:2]:
            # Fabric's own holds the file in memory, and writes it in the temporary folder first.
            vars(this.checkpoint_io)["save_checkpoint"] = _write_file
            try:
                yield path
            finally:
                del vars(this.checkpoint_io)["save_checkpoint"]
        else:  # these call `torch.save` themselves
            path.parent.mkdir(parents=True, exist_ok=True)
            remove_partials(path)
            with appearing(path) as partial:
                yield partial

    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Load Fabric's checkpoint. Before training, the learner resumes from it.

        After training, the learner first uploads its work and leaves, since the checkpoint replaces
        the trained weights.
        """
        learner = self._learner
        if learner is not None and learner.counter is not None:
            if not learner.counter.has_seen:
                raise RuntimeError(
                    "`fabric.load` comes after the learner has taken over the global weights; "
                    "allowed: before the first forward pass, and before `done` or `steps` is read."
                )
            learner.end()
        path = Places.of(self.options).to_load(path)
        if self._uses_torch_files:
            self._verify(path)
        rest = self._inner.load_checkpoint(path, state, *args, **kwargs)
        own = rest.pop(CHECKPOINT_KEY, None)
        if learner is not None and learner.has_finished:
            return rest
        if own is not None and (not state or _has_optimizer(state)):
            self._restored = own
        elif _has_optimizer(state):
            self._restored = {}
        if learner is not None and self._restored is not None:
            learner.load_state_dict(self._restored)
        return rest

    def _verify(self, path: Any) -> None:
        """Raise CheckpointRefused for a damaged checkpoint. Rank 0 reads the shards of all."""

        def verify_folder() -> None:
            if not checkpoints.is_distributed(path):
                checkpoints.tidy(Path(path))
            checkpoints.require_whole(path)

        if isinstance(path, str | Path) and Path(path).is_dir():
            self._of_rank_zero(verify_folder, types.NoneType)
        else:
            checkpoints.require_whole(path)

    @property
    def _inner(self) -> Any:
        """The hooks of the user's own strategy."""
        return super()


def _open_graphs_kept(optimizers: list[Optimizer]) -> contextlib.AbstractContextManager[Any]:
    """Let a merge write these optimizers' parameters between a forward and its backward pass.

    A GAN's generator is there when its discriminator steps. That one gradient then uses the merged
    weights, where autograd would refuse it.
    """
    whole = tuple(weight for weight in held_by(optimizers).values() if not is_sharded(weight))
    return torch.autograd._unsafe_preserve_version_counter(whole)


@contextlib.contextmanager
def _rank_zero_first(fabric: Any, local: bool = False) -> Iterator[None]:
    """Run Fabric's block, in which the first ranks of learners that share a folder take turns."""
    turn = contextlib.nullcontext() if fabric.local_rank else one_at_a_time()
    with type(fabric).rank_zero_first(fabric, local), turn:
        yield


def _write_file(checkpoint: Any, path: Any, storage_options: Any = None) -> None:
    if storage_options is not None:
        raise TypeError("`storage_options` needs a `CheckpointIO` of your own.")
    checkpoints.write_file(checkpoint, Path(path))


def _optimizer_of(scheduler: Any) -> Any:
    """Return a scheduler's optimizer, without Fabric's wrapper."""
    optimizer = getattr(scheduler, "optimizer", None)
    return getattr(optimizer, "optimizer", optimizer)


def _has_optimizer(state: Any) -> bool:
    return isinstance(state, dict) and any(
        isinstance(value, Optimizer) or (isinstance(value, dict) and "param_groups" in value)
        for value in state.values()
    )


def _by_name(name: str, package: str | None) -> Any:
    package = package or next(
        (candidate for candidate in FABRICS if candidate in sys.modules), FABRICS[0]
    )
    registry = importlib.import_module(f"{package}.strategies").STRATEGY_REGISTRY
    known = [key for key in registry if isinstance(registry[key]["strategy"], type)]
    if name != "auto" and name not in known:
        raise SettingError(f"inner is {name!r}; allowed: auto | {' | '.join(known)}, or an object.")
    return registry.get("ddp" if name == "auto" else name)


@functools.cache
def _combined(ours: Any, inner: Any) -> type:
    # Fabric refuses `torch.autograd.grad` and `loss.backward()` under a strategy with a `backward`
    # of its own. Ours only counts, so it passes for the inner strategy's.
    @functools.wraps(inner.backward)
    def backward(*args: Any, **kwargs: Any) -> None:
        ours.backward(*args, **kwargs)

    def fill(namespace: dict[str, Any]) -> None:
        namespace["__module__"] = __name__
        if ours.backward is FabricStrategy.backward:
            namespace["backward"] = backward

    return types.new_class(f"{ours.__name__}Over{inner.__name__}", (ours, inner), exec_body=fill)


def _bare(ours: type, inner: type) -> Any:
    return object.__new__(_combined(ours, inner))
