"""Calls a `Learner` from the events of Hugging Face's Trainer."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import IterableDataset
from torch.utils.hooks import RemovableHandle
from transformers import Trainer, TrainerCallback

from dd_lightning.errors import SettingError
from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.checkpoints import CHECKPOINT_KEY, is_of_another
from dd_lightning.learner.checks.foreign_weights import DEEPSPEED
from dd_lightning.learner.counting import batch_of
from dd_lightning.learner.data.dividing import for_training
from dd_lightning.learner.data.sharding import shard_dataset
from dd_lightning.learner.data.slots import as_on_rank_zero, ask_slot
from dd_lightning.learner.data.watched import reading_of
from dd_lightning.learner.folders import Places
from dd_lightning.learner.group import of_rank_zero
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.huggingface_checkpoints import checkpoint_to_resume, force_to_disk
from dd_lightning.learner.loops.huggingface_clock import StateClock, without_last_epoch
from dd_lightning.learner.options import Options
from dd_lightning.learner.process.stopping import LEFT_CODE, Terminated, at_end_of_script
from dd_lightning.learner.wrappers import UncopiedHook, locals_of_caller

RESUME = "resume_from_checkpoint"


class _Adapter(Adapter):
    def must_exit(self) -> bool:
        """Return False, because the callback ends the training once the Trainer has saved."""
        return False


class DecoupledDiLoCoCallback(TrainerCallback):
    """Makes a `transformers.Trainer` one learner of a Decoupled DiLoCo run::

        Trainer(model, args, ..., callbacks=[DecoupledDiLoCoCallback()])

    The learner's state is in the Trainer's checkpoints, so `resume_from_checkpoint` works. Nobody
    waits for a learner that evaluates or saves. Tokens are counted in the inputs of the model.

    Args:
        **options: the options of `Learner`.

    Raises:
        ValueError: an argument that is not allowed.
    """

    def __init__(
        self, syncer: str | None = None, learner: str | int | None = None, **options: Any
    ) -> None:
        self.options = Options.of(syncer, learner, **options)
        self._learner: Learner | None = None
        self._folder = ""  # the `output_dir` that it has chosen
        self._makes_loader = False  # for training
        self._exit: Terminated | None = None  # after SIGTERM, until the Trainer has saved
        self._hook: RemovableHandle | None = None
        self._clock: StateClock | None = None  # from `on_train_begin` on

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, such as a loader's spawned worker gets with the Trainer."""
        if self._learner is None:
            return dict(vars(self))
        return vars(self) | {"options": self.options.for_copies(), "_hook": None, "_clock": None}

    @property
    def learner(self) -> Learner:
        """The `Learner`, which has `data_slot` and `steps`. It exists once `train` has begun."""
        if self._learner is None:
            raise RuntimeError(
                "the learner is asked for before `trainer.train()` has begun; its part of the data "
                "is known sooner, by `dd_lightning.data_slot()`."
            )
        return self._learner

    def load_global(self, module: nn.Module | None = None) -> None:
        """Put the global weights into the model. Call this on all ranks, after `train`."""
        self.learner.load_global(module)

    def on_init_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Choose the output folder, and arrange to divide the data.

        This must happen before the Trainer looks for a checkpoint and counts its steps.
        """
        given = args.output_dir
        self._choose_folder(args)
        if trainer := locals_of_caller(Trainer).get("self"):
            trainer.train = functools.partial(_train, trainer, Path(given))
            make = trainer.get_train_dataloader
            trainer.get_train_dataloader = functools.partial(self._divided_loader, trainer, make)
            count = trainer.set_initial_training_values
            trainer.set_initial_training_values = functools.partial(without_last_epoch, count)

    def _choose_folder(self, args: Any) -> None:
        self.options = as_on_rank_zero(self.options)
        places = Places.begin(self.options)
        self._folder = of_rank_zero(lambda: str(places.folder(args.output_dir)), str)
        args.output_dir = self._folder

    def _divided_loader(self, trainer: Any, make: Callable[[], Any]) -> Any:
        """Build the training loader. A stream is divided before accelerate wraps it."""
        if not (self.options.deals and self.options.identity.syncer):
            return make()
        self._makes_loader = True
        whole = trainer.train_dataset
        learner = self._learner
        has_joined = learner is not None and learner.session is not None
        slot = self.learner.slot if has_joined else ask_slot(self.options)
        options = self.options
        if options.data == "shard" and isinstance(whole, IterableDataset):
            trainer.train_dataset = shard_dataset(whole, slot, trainer.args.dataloader_num_workers)
            options = dataclasses.replace(options, data="none")
        try:
            return for_training(make(), options, slot)
        finally:
            trainer.train_dataset = whole

    def _adapter(self, args: Any, parts: dict[str, Any]) -> Adapter:
        options = self.options
        model = parts["model"]
        if options.data == "shard" and not self._makes_loader:
            raise SettingError(
                'data="shard" needs the callback in `Trainer(callbacks=[...])`. Else use '
                'data="seed", which keeps whole epochs.'
            )
        if options.tokenizer is None:
            options = dataclasses.replace(options, tokenizer=parts.get("processing_class"))
        adapter = _Adapter.of(model, options, "Hugging Face Trainer")
        adapter.draws_batches = True
        # neighbouring ranks share a batch, as accelerate deals them
        adapter.counts_tokens &= args.process_index % (getattr(model, "_tp_size", None) or 1) == 0
        return adapter

    def on_train_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Join the run, resuming from the Trainer's checkpoint if one was loaded."""
        if args.deepspeed:
            raise SettingError(DEEPSPEED)
        if args.output_dir != self._folder:  # the callback was added later
            self._choose_folder(args)
        model = parts["model"]
        learner = self._learner = Learner(
            model,
            parts["optimizer"],
            scheduler=parts["lr_scheduler"],
            max_steps=state.max_steps,
            scaler=getattr(parts["optimizer"], "scaler", None),
            adapter=self._adapter(args, parts),
            start_step=state.global_step,
        )
        if args.max_steps <= 0:
            learner.data.is_by_epochs = learner.data.ends_by_epochs = True
            learner.horizons.schedulers = list(learner.schedulers)
            learner.data_report.steps = 0 if state.global_step else state.max_steps
        if state.global_step:
            own = state.stateful_callbacks.get(CHECKPOINT_KEY, {})
            learner.load_state_dict(own)
        learner.join()
        if args.max_steps <= 0 and not learner.shares_clock:
            learner.count_own_steps()
        if state.global_step and learner.restored.get("learner") == self.options.identity.learner:
            # the Trainer restores the random states that go with this seed
            learner.streams.keep(own.get("seed"))
        at_end_of_script(learner.leave)  # the Trainer tells its callbacks of no exception
        learner.reseed(parts["train_dataloader"])
        if state.global_step:
            self._choose_who_skips(args, parts["train_dataloader"])
        trainer = locals_of_caller(Trainer)["self"]
        learner.data_report.hold_out(trainer.eval_dataset)
        learner.adapter.companions = [model, *trainer.callback_handler.callbacks, trainer]
        self._clock = StateClock(trainer, learner, parts["train_dataloader"])
        if self.options.start_weights == "global":
            learner.show_global_weights()
        self._stop_watching()

    def _choose_who_skips(self, args: Any, loader: Any) -> None:
        """Let a resumed Trainer find its place in the data by its step, wherever that is right.

        It is not if the data is dealt, if the step is another learner's, or if its step or its data
        has been moved.
        """
        position = self.learner.data_position
        restored = self.learner.restored
        reading = reading_of(loader)
        is_moved = (
            position.loader.was_moved
            or restored.get("start_step", 0) != self.learner.start_step
            or is_of_another(restored, self.options.identity.learner)
        )
        if is_moved or (reading is not None and reading.draws):
            args.ignore_data_skip = True
        elif not args.ignore_data_skip:
            position.leave_to_script()

    def on_step_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Count the micro-batches of this step as the model gets them."""
        learner = self.learner
        model = parts["model"]
        if learner.done:  # it came back after the last step
            learner.finish()
            learner.rates.is_idle = True
            return
        self._stop_watching()
        self._hook = model.register_forward_pre_hook(UncopiedHook(self._count), with_kwargs=True)

    @torch.compiler.disable
    def _count(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if torch.is_grad_enabled():
            self.learner.saw(batch_of(args, kwargs))

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Run the step boundary, and move `global_step` toward the run's."""
        self._stop_watching()
        learner = self.learner
        if self._clock is not None and not learner.has_finished:
            made = learner.own_steps
            learner.boundary()
            self._clock.after_step(learner.own_steps > made)

    def on_step_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Stop when the run ends, and keep the learner's state ready for a checkpoint."""
        learner = self.learner
        if self._clock is not None and self._clock.is_repeated:
            control.should_log = control.should_evaluate = control.should_save = False
        own = learner.position() | {"seed": torch.initial_seed()}
        state.stateful_callbacks[CHECKPOINT_KEY] = own
        if not learner.done and Adapter.must_exit(learner.adapter):
            self._exit = Terminated(LEFT_CODE)
            learner._depart(self._exit)
            control.should_training_stop = True
            control.should_save |= args.save_strategy != "no"
            control.should_evaluate = False
            return
        if learner.done:
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"  # as after its own last step
            if args.eval_strategy == "steps" and args.eval_delay <= learner.steps:
                control.should_evaluate = True
        self._before_evaluation(state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """An evaluation or a save may follow."""
        self._before_evaluation(state, control)

    def _before_evaluation(self, state: Any, control: Any) -> None:
        """Upload the last steps if training stops, or else pause for an evaluation or a save.

        The upload must precede the last evaluation and the loading of the best checkpoint.
        """
        if (error := self._exit) is not None:
            self._exit = None
            self.learner._terminate(error)
        if control.should_training_stop:
            self.learner.finish(has_stopped=state.global_step < state.max_steps)
        elif control.should_evaluate or control.should_save:
            self.learner.pause()

    def on_log(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Record the Trainer's mean loss for the syncer, and finish at the training's last log."""
        learner = self._learner
        logs = parts.get("logs") or {}
        if learner is None or learner.counter is None:
            return
        if (loss := logs.get("loss")) is not None:
            learner.counter.saw_loss(torch.tensor(float(loss), device="cpu"))
        # Early stopping may decide after `on_epoch_end`. The summary of the training is the last
        # event before the best checkpoint is loaded.
        if control.should_training_stop and "train_runtime" in logs:
            learner.finish()

    def on_save(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Force the checkpoint to the disk, and tell the syncer of it."""
        if args.should_save:
            force_to_disk(Path(args.output_dir), state.global_step)
        if (session := self.learner.session) is not None:
            session.checkpointed()

    def on_train_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        """Hand in the best checkpoint if the Trainer has loaded that, and leave the run."""
        if self.learner.has_finished and self.learner.session is not None:
            self.learner.hand_in_result()
            self.learner.leave()
        self.learner.end()

    def _stop_watching(self) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._hook = None


def _train(trainer: Any, shared: Path, *args: Any, **kwargs: Any) -> Any:
    """Call `train` with a checkpoint that is this learner's own, and is whole."""

    def resumed(given: Any) -> Any:
        if not given or (given is True and not any(shared.glob("**/checkpoint-*"))):
            return given  # the Trainer says that there is none
        own = Path(trainer.args.output_dir)
        if trainer.args.save_on_each_node:  # rank 0 does not see the files of other nodes
            return checkpoint_to_resume(shared, own, given) or None
        return of_rank_zero(lambda: checkpoint_to_resume(shared, own, given), str) or None

    if RESUME in kwargs:
        kwargs[RESUME] = resumed(kwargs[RESUME])
    return type(trainer).train(trainer, *map(resumed, args[:1]), *args[1:], **kwargs)
