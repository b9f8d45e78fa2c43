"""Calls a `Learner` from the hooks that Lightning's Trainer gives every strategy.

The order of a fit: the learner joins when all is set up and restored (Lightning's "run-stage"), and
starts right before the first `training_step`, after all hooks of the user's. After every
`optimizer_step` comes a step boundary. The last work is handed in before callbacks hear of the end.
Searches of the `Tuner` run the same loops without the Trainer's callbacks, and take no part.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from dd_lightning.crash_points import reach
from dd_lightning.errors import SettingError
from dd_lightning.learner import checkpoints
from dd_lightning.learner.adapter import MOST_SKIPPED, MOST_WITHOUT_STEP, TrainerAdapter
from dd_lightning.learner.clock.milestones import with_plain_counts
from dd_lightning.learner.clock.schedulers import has_negative_length
from dd_lightning.learner.comm import Runtime
from dd_lightning.learner.cuts import CutRecorder, ShardFiles
from dd_lightning.learner.data.dividing import for_training, has_plain_sampler
from dd_lightning.learner.data.preparing import SharedData, note_own
from dd_lightning.learner.data.randomness import mixed, seeded
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.data.slots import ask_slot
from dd_lightning.learner.data.watched import has_indices
from dd_lightning.learner.exchange import saved_weights
from dd_lightning.learner.exchange.meaning import with_datamodule
from dd_lightning.learner.folders import Places
from dd_lightning.learner.group import Group
from dd_lightning.learner.group_session import Session
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.lightning import (
    SIGTERMException,
    Strategy,
    TorchCheckpointIO,
    TrainerFn,
)
from dd_lightning.learner.loops import (
    trainer_end,
    trainer_folders,
    trainer_global,
    trainer_place,
    trainer_result,
)
from dd_lightning.learner.loops.trainer_clock import accumulation_ramp, steps_of_epochs
from dd_lightning.learner.loops.trainer_idle import has_hook, is_ours
from dd_lightning.learner.loops.trainer_loops import FirstCallback, Origin, TrainerLoops
from dd_lightning.learner.loops.trainer_return import Beginning, SecondFit
from dd_lightning.learner.optimizers import mark_plateaus
from dd_lightning.learner.options import Identity, Options
from dd_lightning.learner.process import interrupts
from dd_lightning.learner.process.stopping import LEFT_CODE, TrainerStop, relay_to_spawned_ranks
from dd_lightning.learner.state.epoch_hooks import EpochHooks
from dd_lightning.protocol.messages import BY_STEPS
from dd_lightning.version import __version__

OF_TUNER = (".lr_find_", ".scale_batch_size_")  # checkpoints by which a search is undone
STREAM_LEFT_WHOLE = (
    'data="shard" leaves the training stream whole, because the script has read `given_slot`. If '
    'the script divides the stream itself, say data="none". If it does not, read '
    "`trainer.strategy.slot.index` instead."
)
EPOCHS_END_FIRST = (
    "max_epochs={epochs} would end the training at step {steps}, before max_steps={most}, because "
    'an epoch is divided among the {learners} learners. Pass data="seed" to keep whole epochs, or '
    "raise max_epochs."
)
NEGATIVE_LENGTH = (
    "its {name} has a negative length, so the learning rate does not decay as intended. If that "
    "comes from `trainer.max_epochs`, give the Trainer its `max_epochs` beside `max_steps`."
)
IMPLICIT_EPOCHS = 1000  # Lightning's, for a script that names no length


class StreamedCheckpointIO(TorchCheckpointIO):
    """Lightning's own holds a checkpoint twice in memory before it writes. This writes it at once,
    and a reader finds the old file or the new one."""

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None
    ) -> None:
        if "://" in str(path):  # a store for objects
            super().save_checkpoint(checkpoint, path, storage_options)
            return
        checkpoints.write_file(checkpoint, Path(path))


class LearnerHooks(Strategy):
    """Stands before the user's own strategy in the MRO, so that `super()` calls the user's hooks.

    The attributes without a value are set by the constructor of `DecoupledDiLoCoStrategy`.
    """

    inner_class: type[Strategy]  # of the user's own
    options: Options
    _extend: Callable[[type[Strategy]], None]  # become a strategy over that class instead
    validate_global: bool
    ckpt_weights_only: bool | None

    # These depend on the user's own strategy:
    _is_group = False  # whether this learner has a process group
    _writes_folder = False  # whether a checkpoint is a directory into which every rank writes
    _counts_tokens = True  # whether this rank's batches are not another rank's too

    runtime: Runtime | None = None  # None: the real clock, and sockets
    _places_log_dir = False
    _learner: Learner | None = None  # of the fit that runs, or of the last one
    _finished: Learner | None = None  # of the fit before, until this one begins to train
    _restored: dict[str, Any] | None = None  # our part of a checkpoint that was loaded, maybe empty
    _restored_step = 0  # of that checkpoint
    _data_restored = False  # it has changed the state of the LightningDataModule
    _interrupted: tuple[dict[str, Any], Origin] | None = None  # of the last fit
    _second_fit: SecondFit | None = None  # after that fit
    _beginning: Beginning | None = None  # of this fit, from "post_setup" on
    _only_searches = False  # this `fit` is a call of the `Tuner`, and ends with its search
    _may_join = False  # the model is made, and a checkpoint is loaded if there is one
    _first: FirstCallback | None = None  # the first callback, from "run-stage" on
    _cuts: CutRecorder | None = None
    _trainer_loops: TrainerLoops | None = None  # from "run-stage" on
    _shared_data = SharedData()  # of the Trainer's present call
    _scored: trainer_global.Scored | None = None
    _divides_streams = True  # under data="shard"
    _savers: Sequence[Any] | None = None  # that wait with `save_on_exception` until the fit trains
    _is_counted = False  # this batch; a closure may be called several times

    # ------------------------------------------------------------------ what others may ask

    @property
    def identity(self) -> Identity:
        """Where the syncer is, and who this learner is to it."""
        return self.options.identity

    @property
    def data(self) -> str:
        """How this learner's samples differ from the others': the option `data`."""
        return self.options.data

    @property
    def inner_name(self) -> str:
        """Class name of the Lightning strategy that trains inside this learner."""
        return self.inner_class.__name__

    @property
    def slot(self) -> DataSlot:
        """This learner's part of the data, as `index` of `count`."""
        return self._slot

    @property
    def given_slot(self) -> int:
        """The part of the data that the syncer gives this learner; 0 in a search of the `Tuner`.

        A script that reads it splits its streams itself, so `data="shard"` leaves those alone.
        """
        self._divides_streams = False
        return self.slot.index

    @property
    def num_data_slots(self) -> int:
        """Into how many parts the data is to be divided; 1 in a search of the `Tuner`."""
        return self._slot.count

    @property
    def schedule_step(self) -> int:
        """The run's step at which this learner trains next. Outside `fit`, it is `global_step`.

        Unlike `global_step`, it counts optimizers that step in the same batch only once.
        """
        if self._session is None:
            return self._trainer.global_step
        is_placed = self._trainer_loops is not None and self._loops.has_begun
        return self._loops.clock.next_step if is_placed else self._joined.read_position()

    @property
    def own_steps(self) -> int:
        """The steps that this learner has made itself, with those before its checkpoint."""
        if (learner := self._learner) is None:
            return self._trainer.global_step
        is_open = learner.counter is not None and learner.counter.step_is_open
        return learner.start_step + learner.own_steps + is_open

    @property
    def is_idle(self) -> bool:
        """Whether the present batch trains nothing, and runs only so that its hooks do."""
        return self._is_training and self._loops.is_idle

    @property
    def boundary_s(self) -> float | None:
        """Seconds that the last step boundary took, waits not counted; None before the first."""
        return None if self._session is None else self._session.boundary_s

    @property
    def traffic(self) -> dict[str, int]:
        """What has gone to the syncer and come from it, as `DecoupledDiLoCoMonitor` logs it; of a
        group, on rank 0."""
        return {} if self._session is None else self._session.traffic

    @property
    def group(self) -> Group | None:
        """The ranks of this learner, where it has a process group."""
        return None if self._learner is None else self._learner.group

    @property
    def places_log_dir(self) -> bool:
        """Whether reading `trainer.log_dir` marks that folder, since the reader may write there."""
        return self._places_log_dir or self._shared_data.is_preparing

    def load_global(self, module: nn.Module) -> None:
        """Load the global weights into `module`. Call this on all ranks after `fit`.

        A model that has trained to the run's end has them already. After an early stop, they are
        the last weights that this learner has received, and other learners may still be training.

        Raises:
            ValueError: No fit has finished, or the module is another model or is sharded by FSDP1.
        """
        learner = self._finished or self._learner  # Lightning skips a fit that has no steps left
        if learner is None or not learner.has_finished:
            raise SettingError(
                "load_global: no fit has finished; allowed: after `trainer.fit`. "
                "`dd-lightning export RUN` reads the global weights of any run."
            )
        learner.load_global(module)

    # ------------------------------------------------------------------ beginning

    @property
    def checkpoint_io(self) -> Any:
        """The user's plugin, or else one that writes a checkpoint without a copy in memory."""
        plugin = super().checkpoint_io
        return StreamedCheckpointIO() if type(plugin) is TorchCheckpointIO else plugin

    @checkpoint_io.setter
    def checkpoint_io(self, plugin: Any) -> None:
        self._checkpoint_io = plugin

    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        relay_to_spawned_ranks(self.launcher, trainer_end.in_spawned_rank)

    def setup_environment(self) -> None:
        """Keep copies of the script from each other's logs, checkpoints and half-made data."""
        self._only_searches = any(getattr(c, "_early_exit", False) for c in self._trainer.callbacks)
        if takes_part := self._is_fitting and not self._only_searches:
            self._hold_savers()
            self.options.require_syncer()
        super().setup_environment()
        self.options = self.options.named(self.broadcast(self.identity.learner))
        places = Places.begin(self.options) if takes_part else Places.of(self.options)
        if self.runtime is not None:  # it has no sockets
            places.ask_s = 0
        trainer_folders.place_logs(self._trainer, places)
        self._place_checkpoints()
        self._places_log_dir = bool(self._trainer.profiler.filename)  # any profiler reads it
        self._shared_data = SharedData(self.identity.syncer, self.options.prepare_data)
        if self.runtime is None:  # simulated learners take turns, so a lock would never be released
            for owner in (self._trainer.datamodule, self.lightning_module):
                self._shared_data.guard_hook(owner)

    def _hold_savers(self) -> None:
        """Let no exception write a checkpoint before this fit has trained.

        That file would replace a whole one, such as one that the run has just refused.
        """
        savers = self._trainer.checkpoint_callbacks
        self._savers = [saver for saver in savers if getattr(saver, "save_on_exception", False)]
        for saver in self._savers:
            saver.save_on_exception = False

    def _release_savers(self) -> None:
        for saver in self._savers or ():
            saver.save_on_exception = True
        self._savers = None

    def _place_checkpoints(self) -> None:
        if self._is_fitting and not (self._only_searches or self._trainer.fast_dev_run):
            trainer_folders.place_checkpoints(self._trainer, Places.of(self.options))

    def model_to_device(self) -> None:
        """From here on the learner joins as soon as somebody needs its data slot."""
        super().model_to_device()
        self._may_join = not self.restore_checkpoint_after_setup

    def setup_optimizers(self, trainer: Any) -> None:
        """Lightning's. A rollback needs their state from before a checkpoint is loaded."""
        if self._second_fit is not None and trainer.ckpt_path is None:
            self._second_fit.before_optimizers()
        super().setup_optimizers(trainer)
        if self._beginning is not None and self._first is None:
            self._beginning.note_optimizers(trainer)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Send a bool without waiting for the GPU: `train_time_interval` has one for each batch."""
        if self.group is None or not self.group.has_own_path:
            return super().broadcast(obj, src)
        flag = self.group.broadcast_flag(obj, src)
        return super().broadcast(obj, src) if flag is None else flag

    def barrier(self, name: str | None = None) -> None:
        """Lightning's barriers tell how far its setup has come."""
        super().barrier(name)
        if self._first is not None:
            return
        if name == "pre_setup":
            for owner in (self._trainer.datamodule, self.lightning_module):
                self._shared_data.release_hook(owner)
            self._places_log_dir = True
            if self._second_fit is not None and self._is_fitting:
                self._second_fit.before_setup(self._trainer)
        elif name == "post_setup":  # the callbacks have chosen their default folders
            self._place_checkpoints()
            self._beginning = Beginning(self._trainer) if self._is_fitting else None
        elif name == checkpoints.ALL_LOADED and self._restored and self._is_fitting:
            ranks = getattr(self, "world_size", 1)
            checkpoints.begin_rng(self._restored, self.global_rank, ranks)
            if self._session is not None and "rng" in self._restored:  # it has joined early
                self._joined.streams.seed = torch.initial_seed()
        elif name == "run-stage" and self._is_fitting:
            self._join()
            self._take_over_loops()

    @property
    def _slot(self) -> DataSlot:
        note_own()
        if self._only_searches or not self.identity.syncer:
            return DataSlot(0, 1)
        if self._session is None and not (self._may_join and self._is_fitting):
            if self._learner is not None and self._learner.is_retired:
                return self._learner.slot
            return ask_slot(self.options, self.runtime)
        self._join()
        return self._joined.slot

    def _join(self) -> None:
        if self._session is not None:
            return
        trainer, module = self._trainer, self._trainer.lightning_module
        scaler = getattr(self.precision_plugin, "scaler", None)
        adapter = TrainerAdapter(
            with_datamodule(self.options, module, trainer.datamodule),
            self.inner_name,
            self._is_group,
            root=self.model,
            timeout=getattr(self, "_timeout", None),
            stop=TrainerStop(trainer, self._is_group),
            runtime=self.runtime,
            counts_tokens=self._counts_tokens,
            needs_loss=self._automatic,
            keeps_global=self.validate_global,
            most_skipped=MOST_SKIPPED if self._automatic and scaler else MOST_WITHOUT_STEP,
            sees_every_batch=True,
            restores_data=self._data_restored,
            draws_batches=True,
            fetches_ahead=True,
            keeps_rates=True,
            companions=[module, *trainer.callbacks],
        )
        max_steps = trainer.max_steps if trainer.max_steps > 0 else None
        if self._learner is not None and self._learner.has_finished:
            self._finished = self._learner
        learner = self._learner = Learner(
            module, self.optimizers, max_steps=max_steps, scaler=scaler, adapter=adapter
        )
        learner.restored, learner.has_checkpoint = self._restored or {}, self._restored is not None
        learner.continue_at(self._restored_step * learner.has_checkpoint)
        if self._interrupted is not None and self._restored is None:
            learner.restored, learner.was_interrupted = self._interrupted[0], True
        if max_steps is None and trainer.max_epochs != -1:
            learner.bound = BY_STEPS  # their number is known once the loader is made
            learner.data.ends_by_epochs = True
        learner.join()
        if learner.bound and max_steps is None and not learner.shares_clock:
            learner.count_own_steps()
        self._tell_launcher()

    def _tell_launcher(self) -> None:
        """Call `on_joined` of the callbacks: the slot is known, and no data is made yet.

        Our own callbacks are not the script, so their reading of the slot changes nothing.
        """
        for callback in self._trainer.callbacks:
            if not hasattr(callback, "on_joined"):
                continue
            divided_streams = self._divides_streams
            callback.on_joined(self._trainer)
            if is_ours(callback):
                self._divides_streams = divided_streams

    def _take_over_loops(self) -> None:
        trainer, learner = self._trainer, self._joined
        learner.adapter.root = self.model
        learner.adapter.stop.listen()
        is_new = not (learner.own_steps or learner.start_step)
        origin = Origin(trainer.global_step, trainer.current_epoch) if is_new else Origin()
        if learner.was_interrupted and self._interrupted is not None:
            origin = self._interrupted[1]
        assert self._beginning is not None  # the Trainer is set up
        self._trainer_loops = TrainerLoops(
            trainer, learner, origin, self._beginning, lambda: self._is_training
        )
        self._trainer_loops.second_fit = self._second_fit if learner.was_interrupted else None
        # a loader that was made to count steps, or for a search, is of no use: it is made anew
        trainer.fit_loop._combined_loader = None
        self._first = FirstCallback(
            on_train_start=lambda *_: self._before_start_hooks(),
            on_train_batch_start=lambda *_: self._start_before_hooks(),
            on_train_epoch_end=lambda *_: self._hand_in() if self._is_last_step else None,
            on_train_end=lambda *_: self._hand_in(),
            on_exception=lambda _, __, exception: self._depart(exception),
        )
        shards = None
        if learner.group is not None and self.restore_checkpoint_after_setup:
            shards = ShardFiles(learner.group, getattr(self, "state_in_place", None))
        boundary = None if self._automatic else self._boundary
        self._cuts = CutRecorder(learner, boundary, shards, lambda: self._is_last_step)
        trainer.callbacks = [self._first, *trainer.callbacks, self._cuts]

    def process_dataloader(self, dataloader: object) -> object:
        """A training loader is about to be measured, and to draw its first random numbers."""
        trainer = self._trainer
        if self._is_fitting and trainer.training and not self._only_searches:
            dataloader = self._for_training(dataloader)
        if self._is_training and trainer.training:
            self._joined.take(dataloader)
        elif self._is_training:
            self._joined.data_report.hold_out(dataloader)
        return super().process_dataloader(dataloader)

    def _for_training(self, loader: object) -> object:
        trainer = self._trainer
        options = with_datamodule(self.options, self.lightning_module, trainer.datamodule)
        is_asked = self.data == "shard"
        if trainer.overfit_batches:
            options = dataclasses.replace(options, data="none")
        elif is_asked and not self._is_distributed:
            options = dataclasses.replace(options, data="seed" if has_indices(loader) else "none")
        elif is_asked and not (self._divides_streams or has_indices(loader)):
            options = dataclasses.replace(options, data="none")
            if self._session is not None:
                self._joined._warn(STREAM_LEFT_WHOLE)
        if not (options.deals or self._is_training):
            return loader
        # The number of steps that `configure_optimizers` asks for depends on the planned learners.
        divides = self._is_distributed or not has_plain_sampler(loader)  # as under DDP
        return for_training(loader, options, self._slot, divides=divides, copies=True)

    @property
    def _is_distributed(self) -> bool:
        """Whether DDP would divide the script's loader among its ranks."""
        return bool(self._trainer._accelerator_connector.use_distributed_sampler)

    def _reload(self, make_loader: Callable[[], Any]) -> Any:
        """Make the script's loader of a later epoch.

        DDP divides a data set that every rank has drawn alike, so all learners draw it alike too.
        """
        slot = self._joined.slot
        if not (self.options.deals and self._is_distributed and slot.learners != 1):
            return make_loader()
        with seeded(mixed(slot.seed, f"epoch {self._trainer.current_epoch}")):
            return make_loader()

    def _before_start_hooks(self) -> None:
        self._joined.streams.make_common()
        if self.options.start_weights == "global":
            self._joined.show_global_weights()

    def on_train_start(self) -> None:
        """Go on where the checkpoint or the other learners are."""
        super().on_train_start()
        if not self._is_training:
            if self._session is not None:  # a search in the middle of a fit
                self._session.copies.settle()
                self._joined.pause()
            return
        trainer, learner = self._trainer, self._joined
        self._finished = None
        if self._restored and (ramp := accumulation_ramp(trainer)):
            # Lightning forgets it in an epoch that it resumes, which then has more steps.
            trainer.accumulate_grad_batches = ramp(trainer.current_epoch)
        if learner.refits.broken_off:  # hooks of the epochs that it passes may change the weights
            learner.refits.require_same_model(learner.group)
        self._loops.begin()
        has_epochs = math.isfinite(trainer.num_training_batches)
        learner.adapter.passes_epochs = has_epochs and self.options.start_epoch != "run"
        if self._restored:
            checkpoints.go_on(learner.restored, trainer)
        learner.streams.make_own()
        self._count_epochs()
        self._loops.first_batch = trainer_place.go_on(trainer, learner)
        self._loops.plan_length()
        for config in trainer.lr_scheduler_configs:
            if has_negative_length(config.scheduler):
                learner._warn(NEGATIVE_LENGTH.format(name=type(config.scheduler).__name__))
        if learner.session.finish_reason and not self._loops.clock.is_over:  # type: ignore[union-attr]
            self._loops.end()
        elif learner.has_checkpoint and self._loops.clock.begins_idly:
            self._start()  # so that the hooks on its way see the global weights
            learner.epoch_hooks.hold()
        elif self._loops.clock.misses_an_epoch:
            self._loops.refuse_pruning()

    def _count_epochs(self) -> None:
        """Tell the learner what depends on the epochs, so that the run can compare their length."""
        trainer, learner = self._trainer, self._joined
        intervals = (config.interval for config in trainer.lr_scheduler_configs)
        learner.data.is_by_epochs = "epoch" in intervals
        learner.horizons.schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        learner.data.has_length = trainer.max_epochs not in (-1, IMPLICIT_EPOCHS)
        if trainer.max_epochs <= 0:
            return
        if math.isinf(trainer.num_training_batches):
            if trainer.max_steps < 0:
                learner.count_own_steps()
            return
        steps = steps_of_epochs(trainer, range(trainer.max_epochs))
        self._require_enough_epochs(steps)
        if steps < (learner.max_steps or math.inf):  # its epochs end first
            learner.data.is_by_epochs |= learner.data.has_length
            if not learner.shares_clock:
                learner.count_own_steps()
            if learner.data.has_length and not learner.has_checkpoint:
                learner.data_report.steps = steps

    def _require_enough_epochs(self, steps: float) -> None:
        """Refuse divided epochs that end before the `max_steps` which whole ones would reach."""
        trainer = self._trainer
        learners = self._joined.data.shortening
        limit = trainer.limit_train_batches
        is_limited = isinstance(limit, int) and limit <= trainer.num_training_batches
        if steps < trainer.max_steps <= steps * learners and not is_limited:
            numbers = {"epochs": trainer.max_epochs, "steps": steps, "most": trainer.max_steps}
            raise SettingError(EPOCHS_END_FIRST.format(learners=learners, **numbers))

    # ------------------------------------------------------------------ training

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """All hooks of the user's have run: the module holds the weights that it trains."""
        super().on_train_batch_start(batch, batch_idx)
        if not self._is_training:
            return
        learner, self._is_counted = self._joined, self.is_idle
        self._loops.clock.after_start_hooks()
        learner.epoch_hooks.undo(goes_on=self.is_idle)
        if self.is_idle:
            self._loops.hold_optimizers()
            return
        learner.check_data(batch)
        if learner.counter is None:
            self._start()
        elif not self._automatic and learner.counter.step_is_open:
            self._boundary()
        self._loops.read_optimizers()
        learner.streams.make_own()

    def _start_before_hooks(self) -> None:
        """The user's hooks of the first batch see the weights that it trains. The run's first
        learner hands in what they leave. Any other takes over the global weights before them, and
        again after them, from a copy in host memory: they may initialize the model."""
        learner = self._joined
        if learner.counter is not None or learner.welcome.send_initial:
            return
        if not has_hook(self._trainer, "on_train_batch_start"):
            return
        self._start()
        learner.epoch_hooks.hold()

    def _start(self) -> None:
        self._loops.read_optimizers()
        mark_plateaus(config.scheduler for config in self._trainer.lr_scheduler_configs)
        self._loops.scores.restore_rates()
        self._joined.announcement.epoch = self._trainer.current_epoch
        with self._shared_data.not_reading():
            self._joined.start()
        self._release_savers()

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Its batch is counted, once."""
        output = super().training_step(*args, **kwargs)
        if args and not self._is_counted and self._is_training:
            self._is_counted = True
            self._joined.saw(args[0], output)
            if self._session is not None and self._session.syncers:  # only rank 0 has any
                self._joined.logged.after_batch(self._trainer, self._session.syncers[0])
        return output

    def optimizer_step(
        self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        """Then the step boundary; under manual optimization that comes after the batch."""
        if self._session is None or not self._is_training or self.is_idle:
            return super().optimizer_step(optimizer, closure, model, **kwargs)
        self._loops.read_optimizers()
        if not self._automatic:
            closure = self._joined.before_step(closure) or closure
            output = super().optimizer_step(optimizer, closure, model, **kwargs)
            self._joined.trail.after_step()
            return output

        def with_copies_finished() -> Any:
            with self._joined.rates.in_closure():
                output = closure()  # forward and backward, beside which copies go on
            self._joined.before_step()
            return output

        output = super().optimizer_step(optimizer, with_copies_finished, model, **kwargs)
        self._boundary()
        return output

    def _after_batch(self) -> None:
        """Make the boundary of manual optimization, before the loop decides whether to go on."""
        if self.is_idle:
            if self._joined.counter is None and self._loops.clock.misses_an_epoch:
                self._joined.show_global_weights()
            elif self._joined.has_finished:  # no step will come that finds the script's averages
                self._joined._copies.look()
        elif not (self._automatic or (self._is_last_step and self._joined.holds_other_weights())):
            self._boundary()

    def _boundary(self) -> None:
        with self._shared_data.not_reading():
            self._joined.boundary()
        if self._session is not None and self._session.finish_reason:
            self._loops.end()

    def _validate(self, run: Callable[[], Any]) -> Any:
        """Lightning's validation loop, with all its hooks: these may swap other weights in."""
        if not self._is_training or self._trainer.sanity_checking:
            return run()
        with self._joined.paused():
            if self.validate_global and self._joined.counter is not None:
                self._scored = None  # so that memory never holds two copies
                session = self._joined._joined
                self._scored = trainer_global.validate_global(self._trainer, session, run)
            if self._is_last_step:  # the last merge changes the weights that a checkpoint will hold
                self._hand_in()
            return run()

    # ------------------------------------------------------------------ end

    @property
    def _is_last_step(self) -> bool:
        """Whether the fit is sure to end without another step."""
        trainer, loop = self._trainer, self._trainer.fit_loop
        is_last_epoch = trainer.current_epoch + 1 == self._loops.clock.epochs
        return not self._loops.must_go_back and (
            self._loops.has_ended
            or (trainer.should_stop and loop._can_stop_early)
            or (is_last_epoch and loop.epoch_loop._num_ready_batches_reached())
        )

    def _hand_in(self) -> None:
        """Before other callbacks hear that the epoch or the training ends: one may change the
        weights then, as `WeightAveraging` does, and what is handed in is what was trained."""
        learner = self._joined
        if learner.has_finished:
            return
        learner.epoch_hooks.undo()
        self._start()
        if not self._automatic and not learner.holds_other_weights():
            self._boundary()
        with self._shared_data.not_reading():  # the last merge may wait for a copy that prepares
            learner.finish(self._trainer.should_stop and not self._loops.has_ended)
        if self.is_idle and self._loops.clock.has_missed_epoch:
            learner.epoch_hooks.hold()

    def _after_epoch(self) -> None:
        if self._cuts is not None and self._is_training:
            self._cuts.after_epoch(self._trainer)

    def _after_loop(self) -> None:
        """Fetch the weights for `load_global` if the checkpoint has left this fit nothing to do.

        Lightning then calls no hook, and the module keeps the checkpoint's weights.
        """
        is_skipped = self._is_training and self._session is not None
        if is_skipped and self._restored and self._joined.welcome.initialized:
            restored = EpochHooks(self._trainer.lightning_module, lambda _: None)
            restored.hold()
            self._hand_in()
            self._close()
            restored.undo()

    def on_train_end(self) -> None:
        super().on_train_end()
        if self._is_training:
            trainer_result.hand_in(self._trainer, self._joined)
            self._close()
        elif self._learner is not None and self._learner.counter is not None:
            self._learner.counter.has_stepped()  # the steps of a search do not count

    def _depart(self, exception: BaseException) -> None:
        """At SIGTERM, leave the run before any callback saves."""
        if not isinstance(exception, SIGTERMException):
            return
        if exception.code is None:
            # No scheduler restarts on exit code 0. Ranks that Lightning has started need that code
            # all the same: it kills rank 0, which may be saving, when one of them fails.
            exception.code = 0 if self._is_started_by_lightning else LEFT_CODE
        if self._learner is not None:
            self._learner._depart(exception)

    def on_exception(self, exception: BaseException) -> None:
        """Leave the run, and say why."""
        super().on_exception(exception)
        self._depart(exception)  # a search of the `Tuner` has no callback of ours
        try:
            if isinstance(exception, SIGTERMException) and self._savers is None:  # it has trained
                trainer_end.save_last(self._trainer)
        finally:
            self._shared_data.close()
            self._close(exception)

    def teardown(self) -> None:
        """Whatever else went wrong: nothing of ours stays."""
        self._shared_data.close()
        self._close()
        super().teardown()

    def _close(self, error: BaseException | None = None) -> None:
        """Idempotent, within `timeouts.shutdown`."""
        self._release_savers()
        if self._cuts is not None:
            trainer, ours = self._trainer, (self._first, self._cuts)
            trainer.callbacks = [one for one in trainer.callbacks if one not in ours]
            self._cuts.close()
        if self._trainer_loops is not None:
            self._trainer_loops.release()
            self._interrupted = self._second_fit = None
            if error is not None and self._joined.own_steps and not self._joined.has_finished:
                state = interrupts.in_any_run(self._joined.position())
                if (counter := self._joined.counter) is not None and not self._automatic:
                    state["step"] += counter.step_is_open  # its boundary has not come
                self._interrupted = state, self._trainer_loops.origin
                by_hand = self._trainer_loops.clock.by_hand.were_ever_set
                self._second_fit = self._trainer_loops.beginning.second_fit(self._trainer, by_hand)
        self._first = self._cuts = self._restored = self._trainer_loops = self._scored = None
        self._may_join, self._beginning = False, None
        if self._learner is not None:
            self._learner.leave(error)

    # ------------------------------------------------------------------ checkpoints

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Lightning's. It is remembered, to tell later what the script's hooks have changed."""
        state = super().lightning_module_state_dict()
        if self._scored is not None:
            self._scored.dumped = dict(state)
        return state

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        """Lightning's, with what this learner needs to go on in its run."""
        if self._savers is not None and self._trainer.interrupted:  # as in `_hold_savers`
            return
        others = checkpoint.keys() - {"state_dict", "optimizer_states"}
        checkpoint.update({key: with_plain_counts(checkpoint[key]) for key in others})
        is_search = Path(filepath).name.startswith(OF_TUNER)
        session = None if is_search else self._session
        state = None if session is None else session.state()
        is_scored = self._scored and self._scored.put_into(checkpoint, self._trainer, filepath)
        if state is not None:  # rank 0's is written
            counter = self._joined.counter
            if counter is not None and counter.step_is_open and not self._automatic:
                state["step"] += 1  # its boundary comes after the hooks of this batch
            state |= self._joined.schedule_state() | self._joined.order_state()
            if not is_scored:  # else the file lacks this learner's unmerged training
                state |= saved_weights.record(session.syncers)
            checkpoint[checkpoints.CHECKPOINT_KEY] = state | {"release": __version__}
        reach("learner.checkpoint_begun")
        with contextlib.ExitStack() as stack:
            is_placed = is_search or trainer_folders.is_of_callback(self._trainer, filepath)
            if self.is_global_zero and not is_placed:
                filepath = stack.enter_context(Places.of(self.options).saving(filepath))
            if self._writes_folder:
                path, leads = Path(self.broadcast(filepath)), self.is_global_zero
                filepath = stack.enter_context(checkpoints.replaced(path, leads, self.broadcast))
            super().save_checkpoint(checkpoint, filepath, storage_options)
        reach("learner.checkpoint_written")
        if session is not None:
            session.checkpointed()

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove what this learner has saved under the path, and not another learner's file."""
        if self.is_global_zero:
            filepath = Places.of(self.options).to_load(filepath)
        super().remove_checkpoint(filepath)

    def load_checkpoint(
        self, checkpoint_path: Any, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Of any learner, sharded or not."""
        if Path(checkpoint_path).name.startswith(OF_TUNER):
            return checkpoints.read_with(super().load_checkpoint, checkpoint_path, weights_only)
        if self.ckpt_weights_only is not None:
            weights_only = self.ckpt_weights_only
        if checkpoint_path != self._trainer.ckpt_path:  # for that one, rank 0 has decided
            checkpoint_path = Places.of(self.options).to_load(checkpoint_path)
            if trainer_folders.reads_torch_files(self):
                checkpoints.require_whole(checkpoint_path)
        if checkpoints.is_distributed(checkpoint_path) and not self.restore_checkpoint_after_setup:
            checkpoint = checkpoints.load_in_one(checkpoint_path, weights_only)
        else:
            read = super().load_checkpoint
            checkpoint = checkpoints.read_with(read, checkpoint_path, weights_only)
        if self._trainer.state.fn not in (None, TrainerFn.FITTING):  # only the weights are used
            checkpoint.pop(checkpoints.CHECKPOINT_KEY, None)
        self._restored = checkpoints.take_out(checkpoint, self.identity.learner)
        if checkpoints.is_of_another(self._restored, self.identity.learner):
            checkpoints.forget_place(checkpoint, self._trainer.datamodule)
        self._restored_step = checkpoints.steps_of(checkpoint, self._automatic)
        self._data_restored = trainer_place.changes_datamodule(self._trainer, checkpoint)
        return checkpoint

    # ------------------------------------------------------------------ pieces

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, such as a loader's spawned worker gets with the module."""
        gone = ("_cuts", "_first", "_trainer_loops", "_may_join", "_restored")
        state = {name: one for name, one in super().__getstate__().items() if name not in gone}
        for name in ("_scored", "_savers", "_beginning", "_second_fit"):
            state.pop(name, None)
        if self._learner is not None:
            state |= {"options": self.options.for_copies(), "runtime": None}
            if self._session is None and not self._learner.has_left:  # it could not join
                del state["_learner"]
        return state

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None  # connected before any hook
        return self.lightning_module.trainer

    @property
    def _automatic(self) -> bool:
        return bool(self.lightning_module and self.lightning_module.automatic_optimization)

    @property
    def _joined(self) -> Learner:
        assert self._learner is not None
        return self._learner

    @property
    def _loops(self) -> TrainerLoops:
        assert self._trainer_loops is not None
        return self._trainer_loops

    @property
    def _session(self) -> Session | None:
        return None if self._learner is None else self._learner.session

    @property
    def _is_fitting(self) -> bool:
        return bool(self._trainer.state.fn == TrainerFn.FITTING)

    @property
    def _is_training(self) -> bool:
        """Whether the loops run the fit itself, and not a search, which takes all callbacks out."""
        return self._first is not None and self._first in self._trainer.callbacks

    @property
    def _is_started_by_lightning(self) -> bool:
        environment = getattr(self, "cluster_environment", None)
        return not self.is_global_zero and type(environment).__name__ == "LightningEnvironment"
