"""What a learner does in the hooks that Lightning gives every strategy.

The order of a fit: `model_to_device` joins the run (of a sharded learner the "run-stage" barrier,
since its checkpoint is loaded later). `on_train_start` loads the global weights, Θ. After every
`optimizer_step` comes a step boundary, `session.step`: copy what the syncer has asked for, apply
what it has sent. `on_train_end` hands in the work that is not merged yet, and leaves.
"""

from __future__ import annotations

import itertools
import os
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from torch import Tensor, nn
from torch.optim import Optimizer

from dd_lightning.crash_points import reach
from dd_lightning.learner import checkpoints
from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.comm import Runtime, SocketRuntime
from dd_lightning.learner.counting import StepCounter, TokenCounter
from dd_lightning.learner.cuts import CutRecorder, ShardFiles
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.group import Group, SharedStop
from dd_lightning.learner.group_session import FollowingSession, LeadingSession
from dd_lightning.learner.inner_state import GroupInnerState, InnerState
from dd_lightning.learner.lightning import (
    Callback,
    LambdaCallback,
    Strategy,
    TorchCheckpointIO,
    TrainerFn,
)
from dd_lightning.learner.session import LearnerSession
from dd_lightning.learner.values import GroupValues, ModelValues
from dd_lightning.protocol import (
    STOPPED_EARLY,
    CutLink,
    Join,
    LearnerLink,
    StateLink,
    Welcome,
    join_of_cut,
)
from dd_lightning.scheduler import is_started_again
from dd_lightning.theta import load_theta
from dd_lightning.transport import each_syncer

MOST_SKIPPED = 100  # steps in a row, by the gradient scaler; about 15 are normal at the start


@dataclass(frozen=True, slots=True)
class Identity:
    """Where the syncer is, and who this learner is to it."""

    syncer: str  # tcp://HOST:PORT, of several syncers with commas, or the run's folder
    learner: str
    via: str  # the proxy that the address belongs to, "" for none
    key: str = ""  # path of its key file, "" for a plain channel


def sampler_kwargs(
    inner: dict[str, Any], mode: str, *, training: bool, slot: int, slots: int, seed: int
) -> dict[str, Any]:
    """Arguments of `DistributedSampler` for this learner; validation is the same for all.

    Args:
        inner: those of the inner strategy (num_replicas and rank inside the learner).
        slot: data slot of the learner, of `slots` in the run.
        seed: of the run.
    """
    if mode == "none" or not training:
        return inner
    if mode == "shard":
        ranks = inner["num_replicas"]
        return {
            **inner,
            "num_replicas": ranks * slots,
            "rank": slot * ranks + inner["rank"],
            "seed": seed,
        }
    # slots are far fewer than the stride, so no two learners of neighbouring seeds share an order
    return {**inner, "seed": seed + 100_003 * (slot + 1)}


class GlobalValidation:
    """Evaluates the newest Θ that a learner has, before its own weights, at every validation of a
    fit: it runs the validation loop a second time.

    Callbacks take no part in it, so none is called twice and none saves Θ; loggers and
    `callback_metrics` get what the module logs, as "global/NAME". They get it first: a callback
    that watches "global/val_loss" finds it in the validation of the learner's own weights.
    """

    def __init__(self, trainer: Any, session: LearnerSession | FollowingSession) -> None:
        self.is_running = False
        self._trainer, self._session = trainer, session
        self._loop = trainer.fit_loop.epoch_loop.val_loop
        self._run = self._loop.run
        self._loop.run = self._run_both

    def close(self) -> None:
        """Leave the loop as it was."""
        vars(self._loop).pop("run", None)

    def _run_both(self) -> Any:
        trainer, module = self._trainer, self._trainer.lightning_module
        callbacks, log = trainer.callbacks, module.log

        def log_global(name: str, *arguments: Any, **options: Any) -> None:
            log(f"global/{name}", *arguments, **options)

        self.is_running = True
        self._session.pause()  # what the syncer asks for is answered with the learner's own weights
        self._session.swap_theta()
        trainer.callbacks, module.log = [], log_global
        try:
            self._run()
        finally:
            trainer.callbacks = callbacks
            vars(module).pop("log", None)
            self._session.swap_theta()
            self.is_running = False
        return self._run()


class LearnerHooks(Strategy):
    """Stands before the user's own strategy in the MRO, so that `super()` calls the user's hooks.

    The attributes without a value are set by the constructor of `DecoupledDiLoCoStrategy`, whose
    arguments they are.
    """

    inner_class: type[Strategy]  # of the user's own
    identity: Identity
    data: str
    tokens: Callable[[Any], int] | None
    connect_timeout_s: float
    takeover: bool
    data_slot: int | None
    validate_global: bool
    ckpt_weights_only: bool | None

    # These depend on the user's own strategy:
    _is_group = False  # whether this learner has a process group
    _writes_folder = False  # whether a checkpoint is a directory into which every rank writes
    _counts_tokens = True  # whether this rank's batches are not another rank's too

    runtime: Runtime | None = None  # None: the real clock, and sockets
    group: Group | None = None  # the ranks of this learner, where it has a process group
    _session: LearnerSession | FollowingSession | None = None
    _restored: dict[str, Any] = {}  # noqa: RUF012 (our part of the checkpoint that was loaded)
    _loaded_checkpoint = False  # a checkpoint was loaded, ours or plain Lightning's
    _data_restored = False  # a LightningDataModule had a state in it
    _without_folder: tuple[Any, ...] = ()  # checkpoint callbacks that were given no folder
    _counter: StepCounter | None = None
    _skipped = 0  # steps in a row, by the gradient scaler
    _global: GlobalValidation | None = None
    _flush_callback: Callback | None = None
    _theta: Mapping[str, Tensor] | None = None  # the global weights after a fit
    _cuts: CutRecorder | None = None

    # ------------------------------------------------------------------ what others may ask

    @property
    def inner_name(self) -> str:
        """Class name of the Lightning strategy that trains inside this learner."""
        return self.inner_class.__name__

    @property
    def given_slot(self) -> int:
        """The part of the data that the syncer gave this learner, once it has joined."""
        return self._welcome.data_slot

    @property
    def boundary_s(self) -> float | None:
        """Seconds that the last step boundary took, waits not counted; None before the first."""
        return self._joined.boundary_s

    @property
    def traffic(self) -> dict[str, int]:
        """What has gone to the syncer and come from it, as `DecoupledDiLoCoMonitor` logs it; of a
        group, on rank 0."""
        return self._joined.traffic

    def load_global(self, module: nn.Module) -> None:
        """After `fit`: put the global weights into `module`, which else keeps this learner's own.

        They are as this learner got them last; others may train on. All ranks call it.

        Raises:
            ValueError: no fit has finished, or the module is another one or in shards.
        """
        theta = self.broadcast(self._theta) if self._is_group else self._theta
        if not theta or self.restore_checkpoint_after_setup:
            why = "this learner is in shards" if theta else "no fit has finished"
            raise ValueError(
                f"load_global: {why}; allowed: after `trainer.fit`, with whole parameters. "
                "`dd-lightning export RUN` reads the global weights of any run."
            )
        load_theta(module, theta)

    # ------------------------------------------------------------------ beginning

    def setup_environment(self) -> None:
        """Choose folders for logs, and remember which checkpoint callbacks were given none, before
        Lightning chooses."""
        if type(self.checkpoint_io) is TorchCheckpointIO:  # not the user's choice
            self.checkpoint_io = checkpoints.StreamedCheckpointIO()
        self._without_folder = checkpoints.without_folder(self._trainer)
        super().setup_environment()
        if self.global_rank == 0:
            checkpoints.number_logs(self._trainer)

    def model_to_device(self) -> None:
        """Then join: the last moment before optimizers (and with them the sampler) are set up."""
        super().model_to_device()
        if not self.restore_checkpoint_after_setup:
            self._join()

    def barrier(self, name: str | None = None) -> None:
        """Checkpoints of sharded learners are loaded after the optimizers were set up, so they
        join at Lightning's "run-stage"."""
        super().barrier(name)
        if name == "run-stage" and self.restore_checkpoint_after_setup:
            self._join()
        goes_on = name == checkpoints.ALL_LOADED and self._restored
        if goes_on and self._trainer.state.fn == TrainerFn.FITTING:
            ranks = getattr(self, "world_size", 1)
            checkpoints.begin_rng(self._restored, self.global_rank, ranks)

    def _join(self) -> None:
        trainer = self._trainer
        if trainer.state.fn != TrainerFn.FITTING:
            return
        if self._is_group:
            self.group = Group(getattr(self, "_timeout", None), SharedStop(trainer))
            self.group.stop.listen()
        checkpoints.claim(trainer, self.identity.learner, self._without_folder)
        session = self._make_session()
        try:
            session.open()
        except BaseException as error:
            session.close(f"{type(error).__name__} while joining")
            if isinstance(error, ConnectionError):
                self._explain(error)
            raise
        self._session = session
        session.data_position = checkpoints.position_of(
            trainer.datamodule, session.data_position, self._welcome.data_position
        )
        for callback in trainer.callbacks:
            if hasattr(callback, "on_joined"):  # data slot and position are known, no data is made
                callback.on_joined(trainer)
        # a loader that was made only to count steps is of no use now: Lightning makes another
        trainer.fit_loop._combined_loader = None

    def _make_session(self) -> LearnerSession | FollowingSession:
        """Make the session of this rank; it has not joined yet."""
        group, restored = self.group, self._restored
        if group is not None and not group.leads:
            position = int(restored.get("data_position", 0))
            return FollowingSession(self._make_values(), group, self._runtime.now, position)
        values = self._make_values()
        join = self._join_message(values)
        part = restored["cut"] if join.cut else None
        address = self.identity.syncer.partition(",")[0]
        first = self._attach(address, join, values, part)
        if group is not None:
            return LeadingSession(first, self._attach_others, group)
        trainer = self._trainer
        return LearnerSession(first, self._attach_others, lambda: trainer.received_sigterm)

    @property
    def _runtime(self) -> Runtime:
        return self.runtime or SocketRuntime(self.identity.key)

    def _make_values(self, is_first: bool = True) -> Any:
        """For one syncer: ModelValues, of a group GroupValues."""
        module = self.lightning_module
        assert module is not None  # connected before any hook
        if self.group is None:
            return ModelValues(module)
        return GroupValues(module, self.group, self.model, is_first)

    def _attach(
        self,
        address: str,
        join: Join,
        values: ModelValues,
        part: Mapping[str, Any] | None = None,
    ) -> Attachment:
        """To the syncer at this address; it is not dialled yet."""
        states = StateLink(join.wants_state)
        link = LearnerLink(
            join,
            now=self._runtime.now(),
            address=address,
            connect_timeout_s=self.connect_timeout_s,
            via=self.identity.via,
            plugins=(states, CutLink()),
        )
        comm = self._runtime.make_comm(link, values.infos)
        comm.traffic.keeps_theta = self.validate_global
        comm.staging = values.staging
        return Attachment(comm, states, values, part)

    def _attach_others(self, first: Attachment) -> list[Attachment]:
        """To the other syncers of the run, as the first one tells how many there are."""
        _, count = first.config.part
        where, welcome = self.identity.syncer, first.welcome
        addresses = each_syncer(where, count)
        if len(addresses) == 1:
            addresses += first.config.other_shards
        if len(addresses) != count:
            raise CannotTakePart(
                f"the run has {count} syncers, this learner was given the addresses of "
                f"{len(addresses)} ({where}); give it those of all, in their order "
                "(DD_SYNCER=tcp://A:29400,tcp://B:29400), or the run's folder"
            )
        assert welcome is not None  # it is admitted there
        join = msgspec.structs.replace(
            first.join,
            run_id="",
            first_run=welcome.run_id,
            data_slot=welcome.data_slot,
            wants_state=False,
        )
        parts = self._restored["cut"].get("others", ()) if join.cut else ()
        attached = []
        for address, part in itertools.zip_longest(addresses[1:], parts):
            held = join_of_cut(part["ledger"]) if part else {}
            own, values = msgspec.structs.replace(join, **held), self._make_values(is_first=False)
            attached.append(self._attach(address, own, values, part))
        return attached

    def _join_message(self, values: ModelValues) -> Join:
        trainer, restored = self._trainer, self._restored
        step = int(restored.get("step", 0))
        held: dict[str, Any] = {"step": step}
        if "cut" in restored and restored["learner"] == self.identity.learner:
            held = join_of_cut(restored["cut"]["ledger"])
            held |= {"cut": restored["cut"]["id"], "former": restored["incarnation"]}
        return Join(
            learner=self.identity.learner,
            incarnation=self._runtime.incarnation(),
            number=0,
            takeover=self.takeover,
            run_id=str(restored.get("run_id", "")),
            tensors=values.infos,
            dtype=values.main_dtype,
            frozen=values.frozen_digests(),
            **held,
            start_step=int(restored.get("start_step", 0)),
            state_from="checkpoint" if restored else "cold",
            state_step=step,
            wants_state=not self._loaded_checkpoint,
            data_position=int(restored.get("data_position", 0)),
            skips=checkpoints.can_skip(trainer.datamodule),
            data_slot=self.data_slot,
            strategy=self.inner_name,
            ranks=getattr(self, "world_size", 1),
            max_steps=trainer.max_steps if trainer.max_steps > 0 else None,
            host=socket.gethostname(),
            pid=os.getpid(),
        )

    def _explain(self, error: ConnectionError) -> None:
        """Of a learner whose checkpoint is of a run that is not the syncer's."""
        run_id = self._restored.get("run_id")
        if run_id and run_id in str(error):
            raise CannotTakePart(
                f"{error}. Its checkpoint is of run {run_id}: to take part in another one, fit "
                "without ckpt_path (or load the weights alone), or join the run it is of."
            ) from error

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """Lightning asks for them where it replaces a loader's sampler by `DistributedSampler`."""
        inner = super().distributed_sampler_kwargs  # type: ignore[misc] (of a ParallelStrategy)
        if self._session is None or self._is_alone:
            return inner
        return sampler_kwargs(
            inner,
            self.data,
            training=self._trainer.training,
            slot=self._welcome.data_slot,
            slots=self._welcome.num_data_slots,
            seed=self._session.config.seed,
        )

    def on_train_start(self) -> None:
        """Load Θ, and a copy of another learner's optimizer state if this one has lost its own."""
        super().on_train_start()
        trainer, session = self._trainer, self._joined
        module, shards = trainer.lightning_module, None
        if self.group is not None:
            self.group.stop.listen()
            if self.restore_checkpoint_after_setup:  # else one rank can write all
                shards = ShardFiles(self.group, getattr(self, "state_in_place", None))
        self._counter = StepCounter(
            TokenCounter(module, self.tokens),
            self.optimizers,
            getattr(self.precision_plugin, "scaler", None),
            automatic=self._automatic,
            batches=session.data_position,
        )
        self._cuts = CutRecorder(
            session,
            self._counter,
            self.identity.learner,
            boundary=None if self._automatic else self._boundary,
            shards=shards,
        )
        # Before any other callback hears that training ends: one may change the weights then, as
        # WeightAveraging does, and what is handed in is to be what this learner has trained.
        self._flush_callback = LambdaCallback(on_train_end=lambda *_: self._hand_in())
        trainer.callbacks.append(self._cuts)
        trainer.callbacks.insert(0, self._flush_callback)
        if self.validate_global:
            self._global = GlobalValidation(trainer, session)
        session.load()
        if self.group is None:
            session.exchange(InnerState(module, self.optimizers))
        else:
            session.exchange(GroupInnerState(module, self.optimizers, self.group))
        if self._restored:
            checkpoints.go_on(self._restored, trainer, self._data_restored)
        elif not self._loaded_checkpoint:
            checkpoints.advance(trainer, session.steps)
        self._stop_if_done()

    # ------------------------------------------------------------------ training

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Its batch is counted."""
        output = super().training_step(*args, **kwargs)
        if self._counter is not None and args:
            self._counter.saw(args[0], output)
            self._joined.data_position = self._counter.batches
        return output

    def optimizer_step(
        self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        """Then the step boundary; under manual optimization that comes before the next batch."""
        session = self._joined
        if not self._automatic:
            session.copies.settle()
            return super().optimizer_step(optimizer, closure, model, **kwargs)

        def with_copies_finished() -> Any:
            output = closure()  # forward and backward, beside which copies go on
            session.copies.settle()
            return output

        output = super().optimizer_step(optimizer, with_copies_finished, model, **kwargs)
        self._boundary()
        return output

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """The first one begins the clock of the inner steps."""
        super().on_train_batch_start(batch, batch_idx)
        if not self._automatic:
            self._boundary()
        session = self._joined
        session.clock.begin(session.now())

    def _boundary(self) -> None:
        """Between two inner steps: all that learner and syncer have for each other."""
        session, counter = self._joined, self._counter
        assert counter is not None  # made in on_train_start
        if counter.has_stepped():
            self._skipped = 0
            is_last = bool(session.finish_reason) or self._has_done(session.steps + 1)
            tokens, loss = counter.take(wait=is_last or session.cut_is_ordered)
            session.step(tokens if self._counts_tokens else 0, loss)
        else:
            session.poll()
            self._end_if_overflowed()
        if session.reset_inner:
            for optimizer in self.optimizers:
                optimizer.state.clear()
            session.reset_inner = False
        self._stop_if_done()

    def _end_if_overflowed(self) -> None:
        """Raises RuntimeError if the gradient scaler skips every step: the fit would never end."""
        if not self._automatic or getattr(self.precision_plugin, "scaler", None) is None:
            return
        self._skipped += 1
        if self._skipped >= MOST_SKIPPED:
            raise RuntimeError(
                f"{self._skipped} steps in a row were skipped, since their gradients overflowed in "
                "16 bits: the weights of this learner are of no use any more. Start it again "
                "without its checkpoint, and it takes over the global ones; precision=bf16-mixed "
                "does not overflow."
            )

    def _stop_if_done(self) -> None:
        session = self._joined
        if session.finish_reason or self._has_done(session.steps):
            self._trainer.should_stop = True

    def _has_done(self, steps: int) -> bool:
        """Whether these are all steps of the schedule."""
        return 0 < self._trainer.max_steps <= steps

    def on_validation_start(self) -> None:
        """Nobody waits for a learner that validates."""
        super().on_validation_start()
        if self._is_training:
            self._joined.pause()

    def on_validation_end(self) -> None:
        super().on_validation_end()
        if self._is_training:
            self._joined.resume()

    # ------------------------------------------------------------------ end

    def _hand_in(self) -> None:
        """The last step is done; callbacks and module have not heard of the end yet."""
        session = self._joined
        if not self._automatic:
            self._boundary()
        if self._counter is not None and self._counter.is_behind:
            session.poll(self._counter.take(wait=True)[0])
        has_stopped = self._trainer.should_stop and not self._has_done(session.steps)
        session.finish(session.finish_reason or (STOPPED_EARLY if has_stopped else "done"))
        self._theta = session.theta

    def on_train_end(self) -> None:
        super().on_train_end()
        self._close("finished")

    def on_exception(self, exception: BaseException) -> None:
        """Leave the run, and say why."""
        super().on_exception(exception)
        said = f"{type(exception).__name__}: {exception}"[:200]
        # One that comes back says no goodbye, so that the syncer expects it: it is moved by its
        # scheduler, or has crashed. (When one rank dies, the others get a RuntimeError.)
        has_died = self.group is not None and isinstance(exception, RuntimeError)
        is_ended_by_user = isinstance(exception, KeyboardInterrupt)
        returns = not is_ended_by_user and is_started_again(default=False)
        self._close("" if has_died or returns else said)

    def teardown(self) -> None:
        """Whatever else went wrong: nothing of ours stays."""
        self._close("teardown")
        super().teardown()

    def _close(self, reason: str) -> None:
        """Idempotent, within `timeouts.shutdown`; without a reason nothing is said."""
        session, self._session = self._session, None
        if self._cuts is not None and session is not None:
            self._trainer.callbacks.remove(self._flush_callback)
            self._trainer.callbacks.remove(self._cuts)
            self._cuts.close(session.config.timeouts.shutdown)
            self._cuts = None
        if self._counter is not None:
            self._counter.close()
            self._counter = None
        if self._global is not None:
            self._global.close()
            self._global = None
        self._restored, self._loaded_checkpoint = {}, False
        if session is not None:
            session.close(reason)

    # ------------------------------------------------------------------ checkpoints

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        """Lightning's, with what this learner needs to go on in its run."""
        state = None if self._session is None else self._session.state()
        if state is not None:  # rank 0's is written
            if self._counter is not None and self._counter.step_is_open:
                state["step"] += 1  # manual optimization: its boundary comes with the next batch
            checkpoint[checkpoints.CHECKPOINT_KEY] = state
        reach("learner.checkpoint_begun")
        if self._writes_folder:
            path = Path(self.broadcast(filepath))
            with checkpoints.replaced(path, self.is_global_zero, self.barrier) as partial:
                super().save_checkpoint(checkpoint, partial, storage_options)
        else:
            super().save_checkpoint(checkpoint, filepath, storage_options)
        reach("learner.checkpoint_written")
        if self._session is not None:
            self._session.checkpointed()

    def load_checkpoint(
        self, checkpoint_path: Any, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Of any learner, sharded or not."""
        if self.ckpt_weights_only is not None:
            weights_only = self.ckpt_weights_only
        read = super().load_checkpoint
        if checkpoints.is_distributed(checkpoint_path) and not self.restore_checkpoint_after_setup:
            read = checkpoints.load_in_one
        checkpoint = read(checkpoint_path, weights_only=weights_only)
        self._loaded_checkpoint = True
        self._restored = checkpoints.take_out(checkpoint, self.identity.learner)
        self._data_restored = type(self._trainer.datamodule).__qualname__ in checkpoint
        return checkpoint

    # ------------------------------------------------------------------ pieces

    def __getstate__(self) -> dict[str, Any]:
        """Without threads and sockets."""
        gone = ("_session", "_counter", "_cuts", "_flush_callback", "_global", "group")
        return {name: value for name, value in self.__dict__.items() if name not in gone}

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None  # connected before any hook
        return self.lightning_module.trainer

    @property
    def _automatic(self) -> bool:
        return bool(self.lightning_module and self.lightning_module.automatic_optimization)

    @property
    def _joined(self) -> LearnerSession | FollowingSession:
        assert self._session is not None  # joined in model_to_device, left in on_train_end
        return self._session

    @property
    def _welcome(self) -> Welcome:
        welcome = self._joined.welcome
        assert welcome is not None  # an open session has one
        return welcome

    @property
    def _is_alone(self) -> bool:
        """One planned learner: data and random numbers are to be those of a plain run."""
        return self._joined.config.learners == 1

    @property
    def _is_training(self) -> bool:
        """Or validating within it, on the learner's own weights."""
        on_theta = self._global is not None and self._global.is_running
        return self._session is not None and not self._trainer.sanity_checking and not on_theta
