"""`Learner`: all that a learner does, for any training loop. Needs only torch.

A loop of one's own uses it directly. Lightning's Trainer (`hooks.py`), Fabric (`fabric.py`) and
Hugging Face's Trainer (`huggingface.py`) call it from their hooks, as `Adapter` describes.

This file has the order of events: join, start, step, finish, leave. The work is done by the session
(`session.py`), `Pacing` (`clock/`), `LearnerData` (`data/`) and `TrainingWatch` (`checks/`).
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NoReturn, Self

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from dd_lightning.errors import SettingError
from dd_lightning.learner import checkpoints
from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.announcement import Announcement, tell
from dd_lightning.learner.checks.base import Closure, Training
from dd_lightning.learner.checks.foreign_weights import require_reachable_weights
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.checks.last_weights import Trail, Uploaded
from dd_lightning.learner.checks.ranks import RanksAgree
from dd_lightning.learner.checks.refits import Refits
from dd_lightning.learner.checks.steps import StepWatch
from dd_lightning.learner.checks.watch import TrainingWatch
from dd_lightning.learner.clock.pacing import Pacing
from dd_lightning.learner.counting import StepCounter, TokenCounter
from dd_lightning.learner.data.dividing import for_training
from dd_lightning.learner.data.horizons import Horizons, WholeEpochs
from dd_lightning.learner.data.learner_data import Earlier, LearnerData
from dd_lightning.learner.data.position import DataPosition
from dd_lightning.learner.data.randomness import RandomStreams
from dd_lightning.learner.data.report import DataReport
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.data.slots import as_on_rank_zero
from dd_lightning.learner.exchange import saved_weights
from dd_lightning.learner.exchange.compiling import compile_codecs
from dd_lightning.learner.exchange.first_download import load_weights, origin_of_weights
from dd_lightning.learner.exchange.joining import Joining
from dd_lightning.learner.exchange.last_download import LastDownload
from dd_lightning.learner.exchange.logged import LoggedValues
from dd_lightning.learner.exchange.result import Result
from dd_lightning.learner.folders import Places, explain_missing, explain_uncaught
from dd_lightning.learner.group import Group
from dd_lightning.learner.group_session import Session
from dd_lightning.learner.inner_state import GroupInnerState, InnerState
from dd_lightning.learner.optimizers import mark_plateaus, members_of, share_muon
from dd_lightning.learner.options import Options
from dd_lightning.learner.process import interrupts
from dd_lightning.learner.process.past_files import PastFiles
from dd_lightning.learner.process.replaced_files import ReplacedFiles
from dd_lightning.learner.process.stopping import (
    LEFT_CODE,
    SPAWNED,
    Terminated,
    at_end_of_script,
    goodbye_after,
    quiet_on_sigterm,
)
from dd_lightning.learner.process.whole_saves import make_saves_whole
from dd_lightning.learner.session import LearnerSession
from dd_lightning.learner.shards import is_sharded, reshard
from dd_lightning.learner.state.copies import variables_of_script
from dd_lightning.learner.state.entries import stepping
from dd_lightning.learner.state.epoch_hooks import EpochHooks
from dd_lightning.learner.state.global_weights import load_shared
from dd_lightning.learner.wrappers import unwrapped
from dd_lightning.protocol.messages import (
    BY_STEPS,
    MOST_REMARK_CHARACTERS,
    STOPPED_EARLY,
    Remark,
    Welcome,
)
from dd_lightning.stored.learner_state import STATE_VERSION
from dd_lightning.version import __version__

log = logging.getLogger(__name__)

IDLE = (
    "the run has ended, but this learner's loop goes on, since it counts its own steps. These "
    "change nothing: end the loop when `learner.done`."
)
A_COPY = "this is a copy of a learner. Only the original takes part in the run."
NOT_REPEATED = (
    "its loop has ended at step {position} of {length} after {cause}, so the other steps are "
    "missing from its training. A loop repeats undone steps if only `max_steps` or `learner.done` "
    "ends it, and no number of epochs or batches."
)


class Learner(Pacing):
    """Makes a training loop one learner of a Decoupled DiLoCo run::

        with Learner(model, optimizer, max_steps=300) as learner:
            while not learner.done:
                ...
                optimizer.step()
                learner.step(tokens=n)

    Entering joins the run. The model takes over the global weights when `done` or `steps` is first
    read, or at its first forward pass; the run's first learner uploads its own then. Leaving
    uploads the work that is not merged yet. Where `torch.distributed` is initialized all its
    ranks are one learner, and each makes the same calls.

    While the syncer is offline, the learner keeps training. A learner that is killed loses the work
    since its last upload.

    Args:
        model: It may be plain, compiled, wrapped in DDP, or sharded by FSDP2.
        optimizer: Give one optimizer, or an iterable of several that step together.
        scheduler: Give one or several learning-rate schedulers, and step them as usual. The learner
            keeps them at the position `steps`.
        max_steps: Give the optimizer steps of the whole schedule. The learner then follows the
            run's progress and ends with the others, and the syncer's defaults fit the run's length.
        scaler: Give the loop's `GradScaler`, so that skipped steps of a fused optimizer are
            noticed.
        adapter: A framework that calls the learner from hooks passes this instead of `options`.
        start_step: Give the steps that the model has trained without dd_lightning. They count
            toward `max_steps`, and the run begins there. A loaded `state_dict` overrides this.
        **options: `syncer`, `learner`, `key`, `tokens`, `data_slot`, `connect_timeout`, `takeover`,
            `own_randomness`, `own_order`, `start_weights`, `tokenizer`, `meaning` and `may_differ`
            are as in `DecoupledDiLoCoStrategy`. The other options follow.

    Keyword Args:
        data: This is as in the strategy, for the loaders that `prepare` is given. With `max_steps`,
            their epochs stay whole unless it is "shard".
        skip_to: After a restart, this function is called with the number of batches that the
            learner has already drawn. A stream then need not read its way back.
        batch_size: Give the samples in a rank's batch, so that `skip_to` finds the right place even
            if that size changes.
        prefix: This is put before the names of the model's tensors. Use it to share a run with
            learners whose model is an attribute, as in a LightningModule.
        sets_rates: Pass True if the script changes its learning rates, optimizers or schedulers
            itself, according to `steps`. This turns off the warnings about such changes.

    Raises:
        ValueError: An argument has a value that is not allowed.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        scheduler: Any = None,
        max_steps: int | None = None,
        scaler: Any = None,
        adapter: Adapter | None = None,
        start_step: int = 0,
        **options: Any,
    ) -> None:
        if max_steps is not None and (not isinstance(max_steps, int) or max_steps < 1):
            raise SettingError(f"max_steps is {max_steps!r}; allowed: an integer above 0, or None.")
        chosen = adapter or Adapter.of(model, as_on_rank_zero(Options.of(**options)))
        chosen.options.require_syncer()
        super().__init__(chosen, members_of(optimizer), members_of(scheduler), max_steps)
        self.continue_at(start_step)
        if adapter is None:
            Places.of(chosen.options)  # for `own_path`
        self.model = model
        self._bare = unwrapped(model)
        self._scaler = scaler
        self.logged = LoggedValues()
        self.announcement = Announcement()
        self.counter: StepCounter | None = None  # from `start` to `leave`
        self.data = LearnerData(self.adapter)
        self._watch = TrainingWatch()
        self.horizons = Horizons()
        self._whole_epochs = WholeEpochs()
        self._module = self._named(self._bare)
        self.epoch_hooks = EpochHooks(self._module, self._keep_schedules)
        self.past_files = PastFiles(ReplacedFiles(self._warn))
        self._has_stepped = False  # in this process
        self._block = contextlib.ExitStack()
        self._is_in_block = False
        self.refits = Refits(self.adapter, self._module, self._bare)
        self._has_new_optimizers = False  # that have not stepped yet
        self._step_watch = StepWatch(self._module, self._warn)
        self._hooks: list[RemovableHandle] = []
        self._observers: list[Callable[[], None]] = []
        self._is_plain = adapter is None
        self._shared: set[int] = set()  # the ids of the model's tensors as it joined
        self._is_sharded = False  # the model, as its training ended
        self._has_loaded = False  # any global weights
        self._cannot_join = ""  # the reason, in a copy or in a learner that was replaced
        self._has_departed = False  # at SIGTERM, ahead of `leave`
        self._generation = 0  # of its connection, at the last step
        self._inner: InnerState | None = None  # from `start` on
        self._global: LastDownload | None = None  # from `finish` on
        self._uploaded: Uploaded | None = None  # likewise, on rank 0
        self.result: Result | None = None  # likewise, until it leaves
        self._batch_size = 0  # of all ranks together
        self._last_state: dict[str, Any] = {}
        self._last_welcome: Welcome | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, such as a loader's worker gets with the script's objects.

        The copy of a learner that has joined knows its position and data slot, and cannot train.
        """
        welcome = self._last_welcome if self.session is None else self.session.welcome
        if welcome is None:
            return vars(self)
        adapter = Adapter(self.adapter.options.for_copies(), self.adapter.name)
        other = Learner(nn.Module(), [], max_steps=self.max_steps, adapter=adapter)
        other._last_state = self.position()
        other._last_welcome = welcome
        other.own_steps = self.own_steps
        other.has_finished = self.has_finished
        other._cannot_join = A_COPY
        return vars(other) | {"_step_watch": None, "epoch_hooks": None, "past_files": None}

    # ------------------------------------------------------------------ a loop of one's own

    def __enter__(self) -> Self:
        self._is_in_block = True
        self.join()
        if self.adapter.options.data != "shard":  # else `prepare` comes before the first batch
            self.streams.make_own()
        self._block.enter_context(self.streams.common_splits())
        self.data_report.watch(self.model, self.start)
        return self

    def __exit__(self, kind: Any, error: BaseException | None, trace: Any) -> None:
        self._block.close()
        self.end(error)

    @property
    def done(self) -> bool:
        """True once the learner has reached `max_steps`, or the run was told to stop."""
        if self.has_finished:
            return True
        if self.has_left:
            return 0 < (self.max_steps or 0) <= self.steps
        self.start()
        return self.is_done_at(self._joined.steps)

    @property
    def steps(self) -> int:
        """The run's position in the learning-rate schedule.

        It skips numbers in a slow or late learner, repeats them in a fast one, and goes back at a
        rollback, or if a crash has lost steps.
        """
        if self.has_left:
            return int(self._last_state["step"] + self._last_state["start_step"])
        self.start()
        if self.shown_position is not None and not self.has_finished:
            return self.shown_position()
        return self.read_position()

    @property
    def data_slot(self) -> int:
        """The number of this learner's part of the data, the same after a restart."""
        return self.slot.index

    @property
    def num_data_slots(self) -> int:
        """The number of parts into which the data is divided."""
        return self.welcome.num_data_slots

    @property
    def slot(self) -> DataSlot:
        """This learner's part of the data."""
        welcome = self.welcome
        planned = welcome.config["learners"] or 0
        seed = welcome.config["seed"]
        return DataSlot(welcome.data_slot, self.num_data_slots, seed, planned, welcome.divides)

    @torch.compiler.disable
    def step(
        self,
        tokens: int | Tensor | None = None,
        *,
        loss: Tensor | float | None = None,
        batch: Any = None,
    ) -> None:
        """Send what the syncer asked for, and apply what it sent. Call it after `optimizer.step()`.

        It may be called after every micro-batch. Only steps that the optimizer really made count.

        Args:
            tokens: how many this rank has processed since the last call. Learners count in a merge
                by their tokens. Default: those of `batch`, and 1 without one.
            loss: the loss to show in `dd-lightning status` and the report. The learner does not
                wait for an accelerator to compute it.

        Raises:
            SystemExit: the process got SIGTERM.
        """
        self.start()
        if isinstance(loss, int | float):
            loss = torch.tensor(loss, dtype=torch.float64, device="cpu")
        self.saw(batch, loss, tokens=1 if tokens is None and batch is None else tokens)
        self.boundary()
        if self.spare_steps:  # the others wait for its last work, whenever this loop ends
            self.finish()

    def use(
        self,
        optimizer: Optimizer | Sequence[Optimizer],
        scheduler: Any = None,
        *,
        begins_at: int | None = None,
    ) -> None:
        """Go on with other optimizers and schedulers, as in a second phase of training.

        Call it before their first step, with all that the loop steps from then on.

        Args:
            begins_at: The new schedulers begin at this position, by default at `steps`. Give all
                learners the same number, so that their learning rates agree.
        """
        if optimizer == self.optimizers and scheduler == self.schedulers:
            return  # Lightning's Trainer asks in every step
        optimizers = members_of(optimizer)
        schedulers = members_of(scheduler)
        is_same = optimizers == list(self.optimizers)
        if is_same and schedulers == self.schedulers:
            return
        if not is_same:
            require_reachable_weights(self._module, optimizers)
        self.optimizers = optimizers
        self.schedulers = schedulers
        if self.counter is None or self._inner is None:
            return
        stepped = [stepping(given) for given in optimizers]
        schedules = self.rates.schedules
        schedules.replace(self._as_schedules(schedules.all), stepped, *self._counts(), begins_at)
        if is_same:
            return
        self._joined.copies.settle()
        self._has_new_optimizers = True
        self._joined.use_optimizers(stepped)
        self._inner.use(self._module, stepped)
        for hook in self._hooks:
            hook.remove()
        self.counter.watch(stepped)
        self._hook_into(stepped)
        self.rates.watch(stepped)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keep the run from waiting for this learner during a `with` block.

        Use it around a validation or a long save. Nothing is exchanged meanwhile, so the model may
        hold other weights. One rank may use it alone.
        """
        self.pause()
        try:
            yield
        finally:
            self.resume()

    def prepare(self, loader: Any) -> Any:
        """Return the training loader to iterate over, whose samples the syncer deals.

        After a restart it goes on behind the last batch that was trained on. All ranks call this.
        """
        self.join()
        # A loop's `max_steps` may have been counted in whole epochs, and would never be reached.
        is_whole = self.max_steps or self._whole_epochs.are_needed(loader, self.optimizers)
        options = self.adapter.options
        loader = for_training(
            loader, options, self.slot, divides=not is_whole, beside=self.data.prepared
        )
        self.take(loader)
        if options.data == "auto":
            retake = functools.partial(self.data.measure, loader, self.group)
            self._whole_epochs.wait_for_use(loader, lambda: self.optimizers, retake)
        return loader

    def take(self, loader: Any) -> None:
        """Let a loader take part that `for_training` has returned."""
        self.join()
        self.data.take(loader, self.slot, self._joined, self.group)

    def reseed(self, loader: Any) -> None:
        """Do to a loader itself what `prepare` does, without dividing its epochs."""
        options = self.adapter.options
        if options.data == "shard":  # that would make a copy
            options = dataclasses.replace(options, data="seed")
        self.take(for_training(loader, options, self.slot, divides=False))

    def state_dict(self) -> dict[str, Any]:
        """Return the state that this learner needs to resume. Save it with model and optimizer.

        The call makes no collective, and gives the same result on all ranks. For a learner of one
        process, the state includes the random generators.
        """
        state = self.position()
        if self.session is not None and self.counter is not None:
            self.session.checkpointed()
        if self.adapter.is_group:
            return state
        return state | {"rng": checkpoints.rng_states()} | self.order_state()

    def order_state(self) -> dict[str, Any]:
        """Return the entry of a checkpoint from which the present pass's order is drawn again."""
        mark = self.data_position.mark
        return {} if mark is None else {checkpoints.ORDER: mark}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a checkpoint. Call it before the first step, ideally before the `with` block.

        Raises:
            RuntimeError: training has begun.
            ValueError: a newer version wrote it.
        """
        if self.counter is not None or self.has_finished:
            raise RuntimeError(
                "load_state_dict is called after training has begun; allowed: before the first "
                "forward pass, and before `done` or `steps` is read."
            )
        whole = {checkpoints.CHECKPOINT_KEY: dict(state)}
        self.restored = checkpoints.take_out(whole, self.adapter.options.identity.learner)
        self.has_checkpoint = True
        self.was_interrupted = False
        interrupts.forget_state(self.optimizers)
        if self.adapter.is_group:
            self.restored.pop("rng", None)
        checkpoints.begin_rng(self.restored, 0, 1)
        former = self.session
        if former is not None:  # a join says where the learner goes on
            self.session = None
            try:
                self.join(takeover=True)
            finally:
                former.close("")

    def load_global(self, module: nn.Module | None = None) -> None:
        """Put the global weights into the model after the last step. All ranks must call this.

        A model that has trained to the run's end has them already. They are the last weights that
        this learner has received; other learners may still be training. Over a thin link they are
        downloaded after the last step, and this call waits for them.

        Args:
            module: the module to load them into; default: the model that was trained.

        Raises:
            ValueError: nothing was trained, or the module is another kind or in FSDP1's shards.
        """
        if self.counter is not None:
            self.finish()
        if self._global is None:
            raise SettingError(
                "load_global: no fit has finished; allowed: after training. "
                "`dd-lightning export RUN` reads the global weights of any run."
            )
        target = self._module if module is None else self._named(unwrapped(module))
        load_shared(target, self._global.weights(), self.group)
        self.refits.note_weights(target, self.group)
        if self._uploaded is not None and module in (None, self._bare):
            self._uploaded.run(self._uploaded.look)

    # ------------------------------------------------------------------ beginning

    def join(self, takeover: bool = False) -> None:
        """Join the run, unless that is done.

        Raises:
            CannotTakePart: no syncer was reached in time, or it refused.
        """
        if self.session is not None:
            return
        if self._cannot_join:
            raise RuntimeError(self._cannot_join)
        if self.has_finished:
            raise RuntimeError("this Learner has left its run; make a new one to train on.")
        require_reachable_weights(self._module, self.optimizers)
        adapter = self.adapter
        options = self.adapter.options
        if adapter.is_group and self.group is None:
            self.group = Group(adapter.timeout, adapter.stop, self._module)
        adapter.stop.listen()
        self._shared = set(map(id, (*self._bare.parameters(), *self._bare.buffers())))
        if self.group is None or self.group.rank == 0:
            compile_codecs(self._module)
        LastDownload.end_earlier(options.identity)
        former = self._take_up_interrupted()
        if self.restored:
            self.start_step = int(self.restored.get("continued_at", 0))
        elif self.start_step:
            self.has_checkpoint = True
        joining = Joining(
            self._module,
            adapter,
            self.group,
            self.restored,
            self.max_steps,
            wants_state=not (self.has_checkpoint or self.refits.is_same_module),
            takeover=takeover or options.takeover or former is not None,
            optimizers=self.optimizers,
            bound=self.bound,
            start_step=self.start_step,
            is_refit=self.refits.has_finished_before or SPAWNED.have_trained,
        )
        try:
            with quiet_on_sigterm():
                session = self.session = joining.open()
        except BaseException:
            adapter.stop.release()
            raise
        if former is not None:  # only now, since a syncer ends when its last learner leaves
            former.leave(says_goodbye=False)
            former._cannot_join = interrupts.REPLACED
        interrupts.JOINED.learners[options.identity] = self
        interrupts.forget_state(self.optimizers)
        explain_uncaught()
        make_saves_whole()
        self.past_files.began_ms = self.welcome.first_started
        Places.of(options).joined(self.welcome.run_id)
        self._place(session)
        self._batch_size = joining.batch_size
        name = options.identity.learner
        steps = self.first_step - self.start_step, session.steps - self.start_step
        is_first = self.slot.index == 0 and (name == "0" or session.config.learners == 1)
        rank = 0 if self.group is None else self.group.rank
        self.data.streams = RandomStreams.of_learner(
            name, is_first, steps, "rng" in self.restored, options.own_randomness, rank
        )
        has_ended = self.refits.earlier is None and not self.was_interrupted
        notes = self.saved_notes()
        self.data.place(session, Earlier(has_ended, self.has_checkpoint, self.restored, notes))
        if self._is_plain:
            self.data_report.watch(self.model, self.start)

    def _take_up_interrupted(self) -> Learner | None:
        """Go on from where a training with the same optimizer was interrupted, if one was.

        Returns:
            The earlier learner of this script that is still in the run, if there is one.
        """
        former: Learner | None = interrupts.JOINED.learners.get(self.adapter.options.identity)
        if former is not None and former.has_finished:
            former.leave()
        if former is not None and former.session is None:
            former = None
        if former is not None:
            interrupts.keep_state(former.optimizers, former.position())
        state = None if self.has_checkpoint else interrupts.kept_state(self.optimizers)
        if state:
            self.restored = state
            self.has_checkpoint = True
            self.was_interrupted = True
        return former

    def _place(self, session: Session) -> None:
        """Set the step at which this learner begins. A second training starts its own schedule."""
        self.refits.joined(
            self.welcome,
            is_resumed=self.has_checkpoint and not self.was_interrupted,
            was_interrupted=self.was_interrupted,
            is_alone=session.config.learners == 1,
        )
        if self.refits.earlier is not None:
            self.count_own_steps()
            for syncer in session.syncers:
                syncer.start_step = 0
            if self.group is not None and not self.group.leads:
                session.steps = int(self.restored.get("step", 0))  # type: ignore[misc]
        self.own_steps = int(self.restored.get("step", 0))
        self.first_step = session.steps
        if self.own_steps:
            self.first_step = self.restored.get("first_step", 0)

    def skip_batches(self, batches: int) -> None:
        """Count the batches that a restart has skipped as steps, so that the rates fit the data.

        A learner that follows the run has been placed by the syncer already, unless its checkpoint
        is only a few steps behind.
        """
        size = self.data_position.loader.batches_per_step
        if batches <= 0 or not size or not self.has_checkpoint:
            return
        session = self._joined
        steps = batches // size
        if self.bound == BY_STEPS:
            algorithm = session.config.algorithm
            is_at_checkpoint = session.steps == self.own_steps + self.restored.get("start_step", 0)
            is_near = is_at_checkpoint and steps <= algorithm.sync_every
            if not (algorithm.shares_clock and is_near):
                return
            if self.max_steps is not None:
                steps = min(steps, max(0, self.max_steps - 1 - session.steps))
        for syncer in session.syncers:
            syncer.start_step += steps
        if self.group is not None and not self.group.leads:
            session.steps += steps  # type: ignore[misc]

    @quiet_on_sigterm()
    def show_global_weights(self) -> None:
        """Load the weights of a run that has trained, for hooks that come before `start`.

        `start` writes them once more, since these hooks may initialize the model.
        """
        is_new = not (self.has_checkpoint or self.was_interrupted or self.refits.earlier)
        has_trained = self.welcome.initialized and (self.is_late or self.welcome.clock)
        if is_new and has_trained and not self._has_loaded:
            self._before_load()
            self._joined.fetch()

    def _before_load(self) -> None:
        """Find the script's copies of the model, as long as they equal it."""
        if self.group is not None:  # a validation may have left whole parameters, which FSDP frees
            reshard(self.adapter.root or self._module)
        self.refits.require_same_model(self.group)
        if not (self._has_loaded or self.has_checkpoint):
            variables = [] if self.adapter.draws_batches else variables_of_script()
            places = self._bare, self.adapter.companions, variables, self._shared
            guarded("copies of the model", None, self._copies.find, *places)
        if self.adapter.companions and not self._has_loaded:
            self.epoch_hooks.begin()  # a buffer that the run's weights change is no schedule
        for syncer in self._joined.syncers:
            syncer.values.passes_epochs = self.adapter.passes_epochs
        self._has_loaded = True

    def hold_weights(self) -> None:
        """Let `epoch_hooks` copy the weights, before the loop passes through epochs."""
        if self.group is not None:
            reshard(self.adapter.root or self._module)
        self.epoch_hooks.hold()

    def _keep_schedules(self, names: Collection[str]) -> None:
        for syncer in () if self.session is None else self.session.syncers:
            syncer.values.keep_schedules(names)

    def _has_first_weights(self) -> bool:
        """Return whether no merge is in the weights that were loaded. All ranks call it."""
        syncers = self._joined.syncers
        is_first = all(part.version[1] == 0 for own in syncers for part in own.core.fragments)
        return is_first if self.group is None else bool(self.group.all_gather([is_first])[0][0])

    @quiet_on_sigterm()
    def start(self) -> None:
        """Begin training, unless that is done. Call it right before the first forward pass.

        The learner uploads the run's first weights or loads the global ones. If it has no optimizer
        state, it takes over another learner's.
        """
        if self.counter is not None:
            return
        self.join()
        session = self._joined
        adapter = self.adapter
        module = self._module
        self._before_load()
        optimizers = [stepping(optimizer) for optimizer in self.optimizers]
        adapter.stop.listen()
        algorithm = session.config.algorithm
        if self.group is not None:
            root = adapter.root
            self._watch.ranks = RanksAgree(
                module, root, optimizers, algorithm, self.group, self._warn
            )
        remark = load_weights(session, module, optimizers, is_resumed=bool(self.restored))
        if remark is not None:
            self._remark(remark)
        self._copies.after_load(self._has_first_weights())
        self.announcement.step = session.steps
        self.announcement.weights = origin_of_weights(self.welcome)
        mark_plateaus(self.schedulers)
        if self.group is None:
            self._inner = InnerState(module, optimizers)
        else:
            self._inner = GroupInnerState(module, optimizers, self.group)
        session.exchange(self._inner)
        self._watch.begin(module, optimizers)
        if session.syncers:  # only rank 0 has any
            tensors = session.syncers[0].join.tensors
            is_first = self.refits.earlier is None
            found = session.syncers[0].values.set_by_script
            training = Training(module, optimizers, tensors, algorithm, is_first, self._say, found)
            self._watch.add_checks(training)
        self.counter = StepCounter(
            TokenCounter(self._bare, adapter.options.tokens),
            optimizers,
            self._scaler,
            automatic=adapter.needs_loss,
        )
        self._hook_into(optimizers)
        self._begin_schedules(optimizers)
        self._observers = adapter.observers(self)
        self.streams.make_own()
        if self._is_plain and not self._is_in_block:  # the script may never call `end`
            at_end_of_script(functools.partial(end_with_script, weakref.ref(self)))
        session.clock.begin(session.now())

    def _announce(self) -> None:
        """Say how this learner has begun. Only after a step has every loop shown its loader."""
        self.announcement.is_made = True
        options = self.adapter.options
        remark = self.data.repetition_remark()
        if remark is not None:
            self._remark(remark)
        data = self.data.description(self.slot)
        files = Places.of(options).used
        for line in self.announcement.lines(options.identity.learner, data, files):
            if self.adapter.runtime is None:
                tell(line)
            else:  # simulated learners share the launcher's terminal
                log.debug("%s", line)

    def _hook_into(self, optimizers: Sequence[Optimizer]) -> None:
        self._hooks = self.adapter.hook_steps(optimizers, self.before_step)
        if self.group is not None and self.group.size > 1:
            local_tensors = self._joined.config.algorithm.local_tensors
            self._hooks += share_muon(self._module, optimizers, local_tensors)

    # ------------------------------------------------------------------ training

    def saw(self, batch: Any, output: Any = None, *, tokens: int | Tensor | None = None) -> None:
        """Count a micro-batch that was trained on.

        `output` is its loss, or a mapping with the loss.
        """
        assert self.counter is not None  # started
        if self.counter.in_the_middle and not self.counter.step_is_open:
            self._step_watch.look_for_optimizer(self.optimizers)
        self.counter.saw(batch, output, tokens)
        self.data_position.saw()
        # A restart loses accumulated gradients, so a loader goes on behind the last whole step.
        if self.counter.step_is_open or self.data_position.reading is None:
            self.data.settle(self._joined)
        self.data_report.saw(batch)

    def before_step(self, closure: Closure | None = None) -> Closure | None:
        """Wait for pending copies of the weights and run the checks, before an optimizer steps.

        Returns:
            The closure that the step is to use.
        """
        self._joined.copies.settle()
        self.check_data()
        if self._has_new_optimizers:
            self.refits.require_same_trial(self.trail, self.welcome, self.group)
            self._has_new_optimizers = False
        return self._watch.before_step(closure)

    def check_data(self, batch: Any = None) -> None:
        """Before the first step, raise SettingError if the run refuses this learner's data."""
        if self.refits.earlier is None:
            self.data.check(self._joined, self.group, batch)

    @torch.compiler.disable
    def boundary(self) -> None:
        """Run the step boundary: count the step, send what the syncer asked for, and apply merges.

        If the optimizer has made no step, the session is only polled.
        """
        session = self._joined
        assert self.counter is not None  # started
        has_stepped = self.counter.has_stepped()
        if self.has_finished and self.spare_steps > 0:
            if has_stepped and not self._idle_steps:
                log.warning(IDLE)
            if has_stepped:
                self._idle_steps += 1
            if self._uploaded is not None:  # what such a step does to buffers is no result
                self._uploaded.run(self._uploaded.look)
        elif self.has_finished:
            raise RuntimeError("training goes on after this learner has made its last upload.")
        elif has_stepped:
            self._count_and_exchange(session, self.counter)
            self._after_step(session)
        else:
            session.poll()
            self._step_watch.look_for_replays(self.trail)
            self._step_watch.skipped(self.adapter.most_skipped, self._scaler is not None)
        self._reset_after_reload()
        if self.adapter.must_exit():
            self._terminate()

    def _terminate(self, error: SystemExit | None = None) -> NoReturn:
        """Leave the run because of SIGTERM, and raise SystemExit. All ranks call it."""
        error = error or Terminated(LEFT_CODE)
        self._depart(error)
        self.leave(error)
        if (group := self.group) is not None:
            at_end_of_script(lambda _: group.wait_for_all())
        raise error

    def _count_and_exchange(self, session: Session, counter: StepCounter) -> None:
        has_batch = self.adapter.sees_every_batch or counter.in_the_middle
        self._step_watch.stepped(has_batch)
        if not has_batch:  # work without tokens would never be merged
            self.saw(None, tokens=1)
        # Reading a count from a GPU would stall it, so tokens may be booked with a later step.
        # The last step has no later one, and a distributed checkpoint needs the exact count.
        is_last = self.is_done_at(session.steps + 1)
        tokens, loss = counter.take(wait=is_last or session.cut_is_ordered)
        self._watch.after_step()  # while the weights are still the optimizer's own result
        self.own_steps += 1
        self.data_position.stepped()
        self.data.settle(session)
        session.rate = self.rates.rate
        for syncer in session.syncers:
            syncer.core.rate_factor = self.rates.factor
        session.step(tokens if self.adapter.counts_tokens else 0, loss)

    def _after_step(self, session: Session) -> None:
        if session.syncers and not self.announcement.is_made:
            self._announce()
        is_compared = session.syncers and session.config.learners != 1 and not self.refits.earlier
        for message in self.data.news(session, bool(is_compared)):
            self._say(message)
        self.horizons.after_step(self.data)
        if self.adapter.companions and not self._has_stepped:
            self.epoch_hooks.begin()
        self._has_stepped = True
        self._watch.after_merges()
        self._copies.look()
        self.streams.make_own()
        if session.cut_is_ordered:
            self.adapter.answer_cut(session.syncers)
        for observer in self._observers:
            observer()
        for syncer in session.syncers[:1]:
            generation = syncer.link.generation
            has_reconnected = self._generation not in (0, generation)
            if has_reconnected:
                for text in self.rates.schedules.said:  # they may have met no connection
                    syncer.say(Remark(generation=0, text=text[:MOST_REMARK_CHARACTERS]))
            self._generation = generation

    def pause(self) -> None:
        """Tell the syncer not to wait for this learner until `resume`."""
        if self.session is not None and self.counter is not None and not self.has_finished:
            self.session.stand_aside()

    def resume(self) -> None:
        """Take part in the run again after `pause`."""
        if self.session is not None:
            self.session.resume()

    # ------------------------------------------------------------------ end

    def finish(self, has_stopped: bool | None = None) -> None:
        """Upload the work that is not merged yet, unless that is done. Weights that have taken the
        place of the trained ones are not uploaded.

        Args:
            has_stopped: the loop ends before its schedule does, so others need not end with it.
                Default: `max_steps` is known and not reached.
        """
        if self.has_finished:
            return
        self.start()
        session = self._joined
        counter = self.counter
        assert counter is not None  # started
        if counter.is_behind:
            tokens, _ = counter.take(wait=True)
            session.poll(tokens if self.adapter.counts_tokens else 0)
        if has_stopped is None:
            has_stopped = self.max_steps is not None
        is_early = has_stopped and not self.is_done_at(session.steps)
        leads = self.group is None or self.group.leads
        if counter.in_the_middle and not counter.step_is_open:
            self._step_watch.ends_without_step(lambda: self.trail.has_moved, leads)
        for syncer in session.syncers if is_early else ():
            if syncer.follower.was_sent_back or (syncer.rollbacks and self.extra_steps):
                cause = "a rollback" if syncer.rollbacks else "its schedule has gone back"
                self._warn(
                    NOT_REPEATED.format(position=session.steps, length=self.max_steps, cause=cause)
                )
        withholds = self.holds_other_weights()
        self._is_sharded = any(map(is_sharded, self._module.parameters()))
        session.finish(session.finish_reason or (STOPPED_EARLY if is_early else "done"), withholds)
        self._global = LastDownload(session, self.group, self.adapter.options.identity)
        self.has_finished = True
        if self._rates is not None:
            self._rates.is_idle = self.spare_steps > 0
        self.refits.note_finish(self.welcome, self.group)
        if isinstance(session, LearnerSession):  # on rank 0
            self._uploaded = Uploaded.of(self._module)
            if self.adapter.runtime is None:  # a simulation exports the merged weights
                self.result = Result(session, self._global, self._uploaded, withholds)

    def hand_in_result(self, ranks_wait: bool = True) -> None:
        """Give `export` the model as it is now, if the script has changed it since its last step.

        All ranks call it, between `finish` and `leave`.

        Args:
            ranks_wait: False if the ranks may come at very different times. Rank 0 then acts alone,
                unless it needs their shards.
        """
        session = self._joined
        is_collective = (ranks_wait or self._is_sharded) and dist.is_initialized()
        if self.group is None or not is_collective:
            if self.result is not None:
                self.result.hand_in()
            return
        reshard(self.adapter.root or self._module)
        if not isinstance(session, LearnerSession):
            session.follow()
            return
        with self.group.section(lambda: (0, session.steps)):
            if self.result is not None:
                self.result.hand_in(self.group.still_waits)

    def holds_other_weights(self) -> bool:
        """Return whether the weights were replaced since the last step. All ranks call it."""
        if self.group is None:
            return self.trail.is_replaced
        reshard(self.adapter.root or self._module)
        return any(row[0] for row in self.group.all_gather([self.trail.is_replaced]))

    def end(self, error: BaseException | None = None) -> None:
        """Leave the run. Unless an error has ended the loop, first upload the last work, and the
        model itself if the script has changed it since its last step."""
        is_in_order = error is None or (isinstance(error, SystemExit) and not error.code)
        if self.session is not None and is_in_order:
            is_training = not self.has_finished
            try:
                self.finish()
                self.hand_in_result(ranks_wait=is_training)
            except BaseException as failure:
                self.leave(failure)
                raise
        self.leave(None if is_in_order else error)

    def _depart(self, error: SystemExit) -> None:
        """At SIGTERM, finish the uploads and say goodbye, but keep all that a checkpoint needs.

        This comes before the save, which may take longer than the scheduler allows.
        """
        if self.session is None or self._has_departed:
            return
        self._has_departed = True
        self.session.await_uploads()
        reason = goodbye_after(error, is_group=self.group is not None)
        if self._global is None or not self._global.goes_on:
            self.session.close(reason)

    def leave(self, error: BaseException | None = None, says_goodbye: bool = True) -> None:
        """Leave the run and say why, within `timeouts.shutdown`; idempotent.

        A `Terminated` gets the exit code that tells a scheduler whether the learner is moved.
        """
        explain_missing(error)
        session = self.session
        if session is None:
            return
        reason = "finished" if self.has_finished else "teardown"
        if self._has_departed:
            self._has_departed = False
        elif error is not None:
            reason = goodbye_after(error, is_group=self.group is not None)
        elif self.has_finished:
            self.refits.note_weights(self._module, self.group)
        if self.has_finished:
            self.refits.forget_break()
        elif self._has_loaded and (self._has_stepped or self.refits.broken_off):
            self.refits.note_break(self.welcome, self.trail, self.group is not None, error is None)
        self._watch.close()
        self.epoch_hooks.release()
        self._last_state = self.position()
        if error is not None and not self.has_finished and self.own_steps:
            interrupts.keep_state(self.optimizers, self._last_state)
            self.has_checkpoint = False  # a loaded one is out of date
        if interrupts.JOINED.learners.get(self.adapter.options.identity) is self:
            del interrupts.JOINED.learners[self.adapter.options.identity]
        for hook in self._hooks:
            hook.remove()
        self.data.close()
        self.loop_notes = dict
        self.shown_position = None
        if self.counter is not None:
            self.counter.close()
        if self._rates is not None:
            self._rates.watch(())
        self._last_welcome = session.welcome
        self.session = None
        self.counter = None
        self.adapter.stop.release()
        result = self.result
        self.result = None
        self._uploaded = result.uploaded if result and result.is_put_off else None
        if result is not None and result.is_put_off:
            return
        if result is not None:
            result.drop()
        if self._global is None or not self._global.goes_on:
            session.close(reason if says_goodbye else "")

    # ------------------------------------------------------------------ pieces

    @property
    def welcome(self) -> Welcome:
        """The syncer's answer to this learner's join. Reading it joins the run if necessary."""
        if self.session is None and self._last_welcome is not None:
            return self._last_welcome
        self.join()
        assert self._joined.welcome is not None  # an open session has one
        return self._joined.welcome

    @property
    def streams(self) -> RandomStreams:
        """The state of the global random generators: common to all learners, or this one's own."""
        return self.data.streams

    @property
    def data_report(self) -> DataReport:
        """What the loop has shown of its data."""
        return self.data.report

    @property
    def data_position(self) -> DataPosition:
        """How far the training loader is read."""
        return self.data.position

    def _notes(self) -> dict[str, Any]:
        return super()._notes() | self.data.state()

    def _steps_of_a_pass(self) -> int:
        is_moved = self.skipped_steps or self.data.has_drawn_before
        return self.data_position.steps_of_a_pass() if is_moved else 0

    def _steps_into_pass(self) -> int:
        return self.data_position.steps_into_pass()

    @property
    def trail(self) -> Trail:
        """Samples of the trained weights, which show if others have replaced them."""
        return self._watch.trail

    @property
    def has_left(self) -> bool:
        """Whether this learner was in a run, and is not now."""
        return self.session is None and self._last_welcome is not None

    @property
    def is_retired(self) -> bool:
        """Whether this learner has finished, was replaced, or is a copy."""
        return self.has_finished or bool(self._cannot_join)

    def position(self) -> dict[str, Any]:
        """Return `state_dict` without the random states, which leaves only numbers and strings."""
        session = self.session
        if session is None and self._last_state:
            return dict(self._last_state)
        state = {"run_id": "", "step": 0, "start_step": self.start_step, "data_position": 0}
        state["batch_size"] = 0
        state |= {key: self.restored[key] for key in state if key in self.restored}
        if session is not None:
            state["run_id"] = self.welcome.run_id
            state["data_position"] = session.data_position
            state["step"] = self.own_steps
            state["start_step"] = session.steps - self.own_steps
            state |= self.schedule_state() | {"batch_size": self._batch_size}
            # A checkpoint from before a rollback loses its optimizer's state when it is loaded.
            # The ranks of a group know only the syncer's start at which they have joined.
            state["epoch"] = self.welcome.epoch
            core = session.syncers[0].core if self.group is None else None
            if core is not None and not core.reloading:
                state |= {"epoch": core.epoch} | saved_weights.record(session.syncers)
        name = self.adapter.options.identity.learner
        return state | {
            "version": STATE_VERSION,
            "release": __version__,
            "learner": name,
        }

    def _named(self, module: nn.Module) -> nn.Module:
        for name in reversed(self.adapter.options.prefix.split(".")):
            module = nn.ModuleDict({name: module}) if name else module
        return module


def end_with_script(reference: Callable[[], Learner | None], error: BaseException | None) -> None:
    """End a learner that is still in its run when the script exits.

    If the script has already destroyed the process group, an unfinished learner warns and leaves
    the run without uploading its last steps.
    """
    learner = reference()
    if learner is None or learner.session is None:
        return
    if learner.group is not None and not dist.is_initialized() and not learner.has_finished:
        log.warning(
            "the process group is destroyed, so the last work cannot be uploaded: call the "
            "learner's `end()` before that, under Fabric as `fabric.strategy.learner.end()`"
        )
        learner.leave()
    else:
        learner.end(error)
