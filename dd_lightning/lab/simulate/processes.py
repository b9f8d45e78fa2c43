"""Processes and disk of a simulated run, as the launcher and `chaos` handle real ones.

The syncer is the product's own `SyncerRun`, given a machine in virtual time. Learners have a file
of their own.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import traceback
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor

from dd_lightning.experiment.running.roles import syncer_role
from dd_lightning.experiment.training.evaluator import Evaluator
from dd_lightning.lab.simulate.network import VirtualNetwork, VirtualSyncerChannel
from dd_lightning.lab.simulate.shards import FirstChannel, FurtherChannel, Rack, VirtualLink
from dd_lightning.lab.simulate.time import SYNCER_NEXT, Actor, RandomState
from dd_lightning.protocol.actions import Done
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.defaults.merge_choice import expected_s
from dd_lightning.protocol.defaults.merge_cost import MergeCost
from dd_lightning.protocol.layout import Layout
from dd_lightning.supervision.processes import Process
from dd_lightning.syncer.command import EXIT_CODES
from dd_lightning.syncer.folder import Disk
from dd_lightning.syncer.module import Bell, Merged
from dd_lightning.syncer.run import SyncerRun
from dd_lightning.syncer.runtime import Listening, SyncerRuntime
from dd_lightning.syncer.settings import SyncerSettings
from dd_lightning.syncer.shards.further import FurtherSyncer

IDLE_S = 20.0  # the run of a large model lasts hours, in which polling would cost most of the CPU
LOOK_S = 0.05  # of virtual time: how often one actor looks whether the other has ended


class VirtualProcess(Process):
    """One life of a process, which begins at once. Subclasses say how it ends.

    `pid` is a number that only its role's lives are told apart by.
    """

    error: BaseException | None = None  # what ended it, if that was an error

    def __init__(self, name: str, life: int) -> None:
        self.name, self.pid = name, life

    @property
    def log(self) -> Path:
        """It has no log: messages show its error instead."""
        return Path(f"what {self.name} raised")

    @log.setter
    def log(self, _: object) -> None:
        """Ignore the module's `log` method, which Lightning gives to each of its callbacks."""

    def reason(self) -> str:
        """Its error, in one line; "" without one."""
        return "" if self.error is None else repr(self.error).splitlines()[0]

    def tail(self, lines: int = 15) -> str:
        """The last lines of its error."""
        if self.error is None:
            return "nothing"
        text = "".join(traceback.format_exception(self.error))
        return "\n".join(text.splitlines()[-lines:])


class VirtualEvaluator:
    """The launcher's `Evaluator`, which draws random numbers of its own."""

    def __init__(self, values: Mapping[str, Any], folder: Path) -> None:
        self._values, self._folder = values, folder
        self._evaluator: Evaluator | None = None  # made when it is first needed
        self._random = RandomState.current()

    def evaluate(
        self,
        theta: Mapping[str, Tensor],
        name: str,
        initial: bool = False,
        final: bool = False,
        **position: Any,
    ) -> None:
        """Evaluate the values of the checkpoint `name`."""
        with self._random.used():
            self._made().evaluate_theta(theta, name, initial, final, **position)

    def count_weights(self) -> int:
        """Return the size of the model that it evaluates."""
        with self._random.used():
            return self._made().count_weights()

    def _made(self) -> Evaluator:
        if self._evaluator is None:
            self._evaluator = Evaluator(self._values, self._folder)
        return self._evaluator


class VirtualDisk(Disk):
    """The disk under the syncer's checkpoints: takes them at once, or refuses them while it is
    full. Its files are in the run folder anyway."""

    def __init__(self) -> None:
        self._is_full = False

    # What `chaos` does to it.

    def mount(self) -> None:
        """It is there."""

    def unmount(self) -> None:
        """What was on it stays."""

    def fill(self) -> None:
        """Take all space that is left."""
        self._is_full = True

    def free(self) -> None:
        """Give it back."""
        self._is_full = False

    # What the syncer asks of it.

    def check(self) -> None:
        """Raises OSError, as the system does where no space is left."""
        if self._is_full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def free_bytes(self, folder: Path) -> int:
        """For the message about a full disk; the real disk is no part of a simulated run."""
        return 0

    def write_beside(self, write: Callable[[], None]) -> None:
        """Write now, where a real syncer would leave it to a thread."""
        write()


# -------------------------------------------------------------------------------------------------
# The syncer.


class ActorBell(Bell):
    """Parks an actor until it rings."""

    def __init__(self, actor: Actor, clock: Callable[[], float]) -> None:
        super().__init__()
        self._actor, self._clock = actor, clock

    def ring(self) -> None:
        if not self._actor.ended:
            self._actor.wake()

    def wait(self, most_s: float | None = None) -> None:
        self._actor.park(None if most_s is None else self._clock() + most_s)


class ServerThread(Actor):
    """The server's thread as an actor; the syncer's main thread, `waiter`, waits for its end."""

    waiter: Actor
    draws = False

    def join(self, timeout_s: float) -> None:
        until = self._time.now + timeout_s
        while not self.ended and self._time.now < until:
            self.waiter.park(min(until, self._time.now + LOOK_S))

    def is_alive(self) -> bool:
        return not self.ended


class VirtualMachine(SyncerRuntime):
    """Virtual time, actors for threads, a simulated network and disk.

    Args:
        actor: the syncer's main thread.
        channel: its end of the connections.
        rack: the run's other syncers, if it has several.
    """

    def __init__(
        self,
        network: VirtualNetwork,
        disk: VirtualDisk,
        actor: Actor,
        channel: Any,
        rack: Rack | None = None,
    ) -> None:
        self.disk = disk
        self.server = actor  # until there is one
        self._network, self._time, self._actor = network, network.time, actor
        self._channel = channel
        self._rack = rack

    def timer(self) -> float:
        """Real seconds are no part of a simulated run."""
        return 0.0

    def after_merge(self, merged: Merged, layout: Layout, config: SyncerConfig) -> Merged:
        """Let the time of the large model's merge pass. Without one, merges take no time."""
        if config.stands_for is None:
            return merged
        seconds = expected_s(MergeCost.of_run(config, layout), merged.job)
        until_s = self._time.now + seconds
        while self._time.now < until_s:  # each new job wakes the actor
            self._actor.park(until_s)
        return replace(merged, result=replace(merged.result, seconds=seconds))

    def run_clock(self, began_wall_s: float, least_s: float) -> Callable[[], float]:
        """Virtual time, which does not begin anew with a later start."""
        return self._time.clock

    def bell(self) -> Bell:
        return ActorBell(self._actor, self._time.clock)

    def thread(self, work: Callable[[], None], name: str) -> Any:
        self.server = ServerThread(f"syncer's {name}", work, self._time, SYNCER_NEXT)
        self.server.waiter = self._actor
        self._channel.actor = self.server
        return self.server

    def link(self, part: tuple[int, int], *_: Any, **__: Any) -> VirtualLink:
        assert self._rack is not None  # only the first of several syncers makes one
        return VirtualLink(part[0], self._rack)

    def listen(
        self, settings: SyncerSettings, config: SyncerConfig, close: contextlib.ExitStack
    ) -> Listening:
        close.callback(self._channel.close)
        return Listening(self._channel, "")


class VirtualSyncer(VirtualProcess):
    """One process of the (first) syncer; if it is started again, that is a new object.

    Args:
        life: 1 for the run's first process.
        rack: the run's other syncers, if it has several.
    """

    def __init__(
        self,
        settings: SyncerSettings,
        life: int,
        network: VirtualNetwork,
        disk: VirtualDisk,
        rack: Rack | None = None,
    ) -> None:
        super().__init__(syncer_role(settings.config.part[0]), life)
        self._outcome: Done | None = None
        self._close = contextlib.ExitStack()
        self._actor = Actor(self.name, self._play, network.time, SYNCER_NEXT)
        self._network = network
        self._disk = disk
        self._rack = rack
        self._killed = False
        self._start(settings)
        self._actor.start()

    def _start(self, settings: SyncerSettings) -> None:
        network, rack = self._network, self._rack
        channel = VirtualSyncerChannel(network) if rack is None else FirstChannel(network, rack)
        self._machine = VirtualMachine(network, self._disk, self._actor, channel, rack)
        if settings.config.stands_for is not None:
            self._machine.idle_s = IDLE_S
        self.run = SyncerRun(settings, self._close, self._machine)
        if isinstance(channel, FirstChannel):
            channel.outgoing = self.run.server.fragments.outgoing

    def record_learners(self) -> None:
        """Make the next row with each learner's loss and bytes due now."""
        for member in self.run._core.run.live:
            member.stats_s = float("-inf")

    def kill(self) -> None:
        if self.ended:
            return
        self._killed = True
        for actor in (self._actor, self._machine.server):
            actor.kill()
        self._close.close()

    @property
    def ended(self) -> bool:
        return self._actor.ended and self._machine.server.ended

    @property
    def error(self) -> BaseException | None:
        return self._actor.error

    def exit_code(self) -> int | None:
        if not self.ended:
            return None
        if self._killed:
            return -signal.SIGKILL
        return EXIT_CODES["failed" if self._outcome is None else self._outcome.status]

    def terminate(self) -> None:
        self.run.server.request_stop("SIGTERM")
        self._machine.server.wake()

    def _play(self) -> None:
        try:
            outcome = self.run.execute()
            while self.run.server.needs_new_start and (settings := self.run.next_start()):
                self._close.close()
                self._start(settings)
                outcome = self.run.execute()
            self._outcome = outcome
        finally:
            self._close.close()


class VirtualFurtherSyncer(VirtualSyncer):
    """One process of a syncer after the first."""

    def _start(self, settings: SyncerSettings) -> None:
        assert self._rack is not None
        index = settings.config.part[0]
        channel = FurtherChannel(index, self._rack, self._network, settings.run_dir)
        self._machine = VirtualMachine(self._network, self._disk, self._actor, channel)
        self._machine.idle_s = IDLE_S  # all that concerns it wakes it
        self.syncer = FurtherSyncer(settings, self._close, self._machine)
        channel.open(self.syncer)

    def said(self, key: str) -> dict[str, Any] | None:
        """That it listens, which it does from its start."""
        return {key: "virtual"}

    def terminate(self) -> None:
        self.syncer.request_stop("SIGTERM")
        self._machine.server.wake()

    def _play(self) -> None:
        try:
            self._outcome = self.syncer.execute()
        finally:
            self._close.close()
