"""A learner of a simulated run: a real `Trainer.fit` in an actor.

`VirtualLearner` is one process of it. Its connection to the syncer is `VirtualComm`: the product's
own `Comm`, driven by events instead of a thread.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.callbacks import Callback, Checkpoint
from lightning.pytorch.utilities.exceptions import SIGTERMException

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.run_files import SPANS
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.experiment.training.checkpoints import CHECKPOINTS
from dd_lightning.experiment.training.faults.callback import FaultCallback
from dd_lightning.experiment.training.learner import train
from dd_lightning.lab.simulate.network import Session, VirtualNetwork
from dd_lightning.lab.simulate.processes import VirtualProcess
from dd_lightning.lab.simulate.start_barrier import StartBarrier
from dd_lightning.lab.simulate.time import Action, Actor, Event
from dd_lightning.learner.comm import Attempts, Comm, Delivery
from dd_lightning.learner.process.stopping import Terminated
from dd_lightning.learner.session import SLICE_S
from dd_lightning.protocol.learner_link import LearnerLink
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.transport.frames import DATA

LAST = "last.ckpt"
LOADING_SLICE_S = 30.0  # a learner that loads need not poll: messages and signals wake it
ADDRESS = "tcp://127.0.0.1:1"  # nobody dials it: the channel is virtual


class VirtualComm(Comm):
    """Lets a learner's comm take a turn at every event: a message, a command, a deadline.

    Where the learner waits for a delivery, its actor parks.

    Args:
        index: of the learner, for its region.
        on_loaded: called once in the learner's thread, when it has loaded the global weights.
    """

    def __init__(
        self,
        link: LearnerLink,
        tensors: tuple[TensorInfo, ...],
        network: VirtualNetwork,
        actor: Actor,
        index: int,
        on_loaded: Action | None = None,
    ) -> None:
        super().__init__(link, tensors, network.time.clock)
        self._on_loaded = on_loaded
        self._network, self._time, self._actor, self._index = network, network.time, actor, index
        self._attempts = Attempts(lambda: link.config.timeouts)
        self._session: Session | None = None
        self._dialling = self._over = self._is_waiting = self._waits_to_upload = False
        self._next_turn: Event | None = None
        self._frozen = False  # as a stopped process
        self._held: list[Action] = []  # events that came meanwhile

    # Called by the learner.

    def start(self) -> None:
        self._turn()

    def call(self, command: Callable[..., None], *arguments: Any, **options: Any) -> None:
        command(*arguments, **options)
        if not self._over:
            self._turn()
        if self._on_loaded is not None and command == self.link.report:  # the first follows a load
            on_loaded, self._on_loaded = self._on_loaded, None
            on_loaded()

    def next(self, timeout_s: float) -> Delivery | None:
        self.check()
        if timeout_s > 0 and not self.has_news:
            if self._on_loaded is not None and timeout_s >= SLICE_S:
                timeout_s = LOADING_SLICE_S
            self._is_waiting = True
            self._actor.park(self._time.now + timeout_s)
            self._is_waiting = False
            self.check()
        return self.inbox.take()

    def stop(self, timeout_s: float) -> bool:
        self.turn()
        self.drop()
        return True

    def drop(self) -> None:
        """Drop the connection where it stands, as a killed process does."""
        self._over = True
        self.close_channel()

    def interrupt(self) -> None:
        """End a wait for a delivery, as a signal does."""
        if self._is_waiting:
            self._actor.wake()

    # A process that is stopped.

    def freeze(self) -> None:
        """Read nothing and look at no clock until `thaw`."""
        self._frozen = True
        if self._session is not None:
            self._session.stop()

    def thaw(self) -> None:
        """Go on with what has come meanwhile, in order."""
        held, self._held = self._held, []
        self._frozen = False
        if self._session is not None:
            self._session.go_on()
        for event in held:
            self._happens(event)

    # Events.

    def _happens(self, event: Action) -> None:
        """Take an event, and a turn after it; once the process goes on, where it is stopped."""
        if self._frozen:
            self._held.append(event)
        elif not self._over:
            event()
            self._turn()

    def _turn(self) -> None:
        """Do what the comm thread does in a turn, and plan the next one."""
        if self.channel is None and not self._dialling and not self.failed:
            if self._time.now >= self.dial_at_s:
                self._dialling = True
                self._dial()
            else:
                self._come_back(self.dial_at_s)
        self.turn()
        if (deadline := self.link.next_deadline()) is not None:
            self._come_back(deadline)
        is_busy = self.channel is not None and not self.channel.can_upload()
        if is_busy and not self._waits_to_upload:
            self._waits_to_upload = True
            payloads = self.channel.flows["up", DATA]
            payloads.when_free(lambda: self._happens(self._may_upload))
        if self._is_waiting and self.has_news:
            self._actor.wake()

    def _may_upload(self) -> None:
        self._waits_to_upload = False

    def _come_back(self, when: float) -> None:
        """Take a turn at `when`, or earlier where one is planned, which will plan the next."""
        if self._next_turn is not None:
            if self._next_turn.when() <= when:
                return
            self._next_turn.cancel()
        self._next_turn = self._time.at(when, lambda: self._happens(self._is_back))

    def _is_back(self) -> None:
        self._next_turn = None

    def _dial(self) -> None:
        """Make one attempt, as patient as one of a real learner."""
        known, attempts = self._session is not None, self._attempts
        self._network.dial(
            self._index,
            lambda event: self._happens(lambda: self.receive(event)),
            self._dialled,
            attempts.bounds(known),
            ask_s=None if known and not attempts.is_generous else attempts.timeouts().store,
            patience_s=attempts.patience_s,
        )

    def _dialled(self, found: Session | OSError) -> None:
        if not self._over:
            self._happens(lambda: self._connected(found))
        elif isinstance(found, Session):
            found.close()

    def _connected(self, found: Session | OSError) -> None:
        self._dialling = False
        if isinstance(found, OSError):
            self._attempts.failed(found)
            self.not_connected(found)
            return
        self._session = found
        self._waits_to_upload = False
        self._attempts.succeeded(found, found.handshake_s)
        self.connected(found)


# -------------------------------------------------------------------------------------------------
# What the Trainer is told through callbacks.


def record_step(folder: Path, began_s: float, ended_s: float) -> None:
    """Append a step to the learner's record, which is over all its lives. The file is closed after
    each line, so that a kill loses no step but the one in progress."""
    with open(folder / SPANS, "a") as file:
        file.write(f"{began_s:.6f},{ended_s:.6f}\n")


class VirtualCheckpoint(Checkpoint):
    """Lightning's checkpoint every `every_s` of virtual time and on leaving, as `last.ckpt`."""

    def __init__(self, folder: Path, every_s: float, now: Callable[[], float]) -> None:
        self._file, self._every_s, self._now = folder / LAST, every_s, now
        self._due_s: float | None = None

    def on_train_batch_end(self, trainer: pl.Trainer, *_: Any) -> None:
        if self._due_s is None:
            self._due_s = self._now() + self._every_s
        elif self._now() >= self._due_s:
            self._due_s += self._every_s
            trainer.save_checkpoint(self._file, weights_only=False)

    def on_exception(self, trainer: pl.Trainer, module: Any, exception: BaseException) -> None:
        if isinstance(exception, SIGTERMException):
            trainer.save_checkpoint(self._file, weights_only=False)


# -------------------------------------------------------------------------------------------------
# The learner.


class VirtualLearner(VirtualProcess, Callback):
    """One process of a learner; if it comes back later, that is a new object.

    As a callback of its Trainer it lets virtual time pass in each optimizer step.

    Args:
        index: of the learner.
        life: 1 for its first process.
        folder: the run folder.
        durations: of its steps; the learner's later processes go on with them.
        barrier: where it waits for the other learners before its first step.
    """

    def __init__(
        self,
        index: int,
        life: int,
        settings: Settings,
        folder: Path,
        network: VirtualNetwork,
        durations: Iterator[float],
        barrier: StartBarrier | None = None,
    ) -> None:
        super().__init__(f"learner {index}", life)
        self._barrier = barrier or StartBarrier()
        self._index, self._settings, self._durations = index, settings, durations
        self._run_folder, self._folder = folder, folder / "learners" / str(index)
        self._network, self._time = network, network.time
        self._trainer: pl.Trainer | None = None
        self._shall_leave = False
        self._comm: VirtualComm | None = None
        self._code = ExitCode.FINISHED  # once it has ended
        self._folder.mkdir(parents=True, exist_ok=True)
        self._actor = Actor(self.name, self._play, network.time)
        self._actor.start()

    # As the launcher handles processes.

    @property
    def error(self) -> BaseException | None:
        return self._actor.error

    def exit_code(self) -> int | None:
        if not self._actor.ended:
            return None
        return self._code if self.error is None else 1

    def kill(self) -> None:
        """End it where it stands, as SIGKILL does. It may do so itself."""
        if self._actor.ended:
            return
        self._code = -signal.SIGKILL
        self._barrier.stop_expecting(self._index)
        if self._comm is not None:
            self._comm.drop()
        if self._actor.is_current:
            self._actor.die()
        self._actor.kill()

    def terminate(self) -> None:
        """Tell it to leave in order: at its next step it writes its state and says goodbye.

        Done as by Lightning's own signal handler; a signal would reach all learners at once.
        """
        self._shall_leave = True
        self._barrier.stop_expecting(self._index)
        if self._trainer is not None:
            self._trainer._signal_connector.received_sigterm = True
        if self._comm is not None:
            self._comm.interrupt()

    def pause(self, seconds: float) -> None:
        """Stop it where it stands, comm and all, for so long. It may do so itself."""
        self._actor.freeze()
        if self._comm is not None:
            self._comm.freeze()
        self._time.at(self._time.now + seconds, self.resume)
        if self._actor.is_current:
            self._actor.park(self._time.now)

    def resume(self) -> None:
        """Let it go on, first with what has come meanwhile."""
        if self._actor.ended:
            return
        if self._comm is not None:
            self._comm.thaw()
        self._actor.thaw()

    # Called by its Trainer.

    def setup(self, trainer: pl.Trainer, *_: Any, **__: Any) -> None:
        self._trainer = trainer

    def on_train_batch_start(self, *_: Any) -> None:
        if self._shall_leave:  # told perhaps before Lightning began to look
            self.terminate()

    def on_before_optimizer_step(self, trainer: pl.Trainer, module: Any, optimizer: Any) -> None:
        if module.automatic_optimization:
            self._make_step()

    def on_train_batch_end(self, trainer: pl.Trainer, module: Any, *_: Any) -> None:
        if not module.automatic_optimization:
            self._make_step()  # its boundary comes before the next batch

    def _make_step(self) -> None:
        """One step takes its time."""
        began_s = self._time.now
        self._actor.work(next(self._durations))
        if self._settings.launcher.step_log:
            record_step(self._folder, began_s, self._time.now)

    # The thread.

    def _play(self) -> None:
        now, plan = self._time.clock, self._settings.faults
        callbacks: list[Callback] = [self]
        if plan.kinds:
            callbacks.append(
                FaultCallback(
                    plan,
                    str(self._index),
                    self._run_folder,
                    clock=now,
                    sleep=self._actor.work,
                    kill=lambda *_: self.kill(),
                    stop=lambda _, seconds: self.pause(seconds),
                    wall=now,
                )
            )
        experiment = self._settings.experiment
        every_s = experiment.learner_checkpoint_s(experiment.simulate.parameters or 0)
        callbacks.append(VirtualCheckpoint(self._folder / CHECKPOINTS, every_s, now))
        try:
            train(
                self._settings.values,
                str(self._index),
                self._folder,
                ADDRESS,
                runtime=self,
                callbacks=callbacks,
            )
        except (SIGTERMException, Terminated):  # the second: while joining
            self._code = ExitCode.INTERRUPTED
        finally:
            self._barrier.stop_expecting(self._index)

    def _wait_for_others(self) -> None:
        self._barrier.wait(self._index, self._actor, lambda: self._shall_leave)

    # The runtime that its strategy is given.

    def now(self) -> float:
        return self._time.now

    def incarnation(self) -> str:
        return f"{self._index}.{self.pid}"

    def make_comm(self, link: LearnerLink, tensors: tuple[TensorInfo, ...]) -> VirtualComm:
        self._comm = VirtualComm(
            link, tensors, self._network, self._actor, self._index, self._wait_for_others
        )
        return self._comm
