"""Virtual time, and threads that live in it.

`VirtualTime` plays events in order. An `Actor` is a thread that runs ordinary blocking code, such
as a `Trainer.fit`; where that code would wait, it parks, and the next event is played. Only one of
them runs at any moment, so a run depends on nothing but its settings and its seed.
"""

from __future__ import annotations

import heapq
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from itertools import count
from queue import SimpleQueue
from typing import Any, NoReturn

import numpy as np
import torch

# The order of what happens at one instant: messages arrive before the syncer looks at them, and the
# syncer looks before any learner comes to a boundary.
MESSAGES_FIRST, SYNCER_NEXT, BOUNDARIES_LAST = 0, 1, 2
Action = Callable[[], None]


class Event:
    """Something that is to happen, as asyncio's `call_at` returns it."""

    __slots__ = ("_when_s", "action")

    def __init__(self, when_s: float, action: Action) -> None:
        self._when_s = when_s
        self.action: Action | None = action

    def when(self) -> float:
        """Its time."""
        return self._when_s

    def cancel(self) -> None:
        """It will not happen."""
        self.action = None


class VirtualTime:
    """Seconds since the run's start; they pass only in `play`."""

    def __init__(self) -> None:
        self.now = 0.0
        self._events: list[tuple[float, int, int, Event]] = []
        self._numbers = count()  # events of one instant and order happen as they were asked for

    def clock(self) -> float:
        """Now, as a function that stands in for `time.monotonic`."""
        return self.now

    def at(self, when: float, action: Action, order: int = MESSAGES_FIRST) -> Event:
        """Let `action` happen at `when` (at once if that is past)."""
        event = Event(when, action)
        heapq.heappush(self._events, (max(when, self.now), order, next(self._numbers), event))
        return event

    def play(self, until: float, is_over: Callable[[], bool] = lambda: False) -> None:
        """Play what happens up to `until`, or until `is_over()`."""
        while not is_over():
            if not self._events or self._events[0][0] > until:
                self.now = max(self.now, until)
                return
            self.now, _, _, event = heapq.heappop(self._events)
            if event.action is not None:
                event.action()


@dataclass(slots=True)
class RandomState:
    """States of Python's, numpy's and torch's global generators, and of the GPU's if it is in use.

    The learners of a simulated run share a process, but each must draw as if it were alone in one.
    """

    _states: tuple[Any, Any, torch.Tensor]
    _of_gpu: torch.Tensor | None = None

    @classmethod
    def current(cls) -> RandomState:
        """As they are now."""
        of_numpy = np.random.get_state()
        if isinstance(of_numpy, tuple):  # numpy restores a list much faster than an array
            of_numpy = (of_numpy[0], of_numpy[1].tolist(), *of_numpy[2:])
        of_gpu = torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None
        return cls((random.getstate(), of_numpy, torch.get_rng_state()), of_gpu)

    def restore(self) -> None:
        """Put them in place."""
        of_python, of_numpy, of_torch = self._states
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        torch.set_rng_state(of_torch)
        if self._of_gpu is not None:
            torch.cuda.set_rng_state(self._of_gpu)

    @contextmanager
    def used(self) -> Iterator[None]:
        """Draw from these states within the block, and go on from there the next time."""
        others = RandomState.current()
        self.restore()
        try:
            yield
        finally:
            reached = RandomState.current()
            self._states = reached._states
            self._of_gpu = reached._of_gpu
            others.restore()


def open_gpu(accelerator: str | None) -> None:
    """Start CUDA before the first actor, which otherwise would share its generator with others."""
    if accelerator in ("gpu", "cuda"):
        torch.cuda.init()


# -------------------------------------------------------------------------------------------------
# Threads that take turns.


class Killed(BaseException):
    """Raised in an actor that was killed, where it was parked."""


class Actor:
    """One thread, with random numbers of its own. `error` is what its function raised.

    Args:
        run: what it does.
        order: when its turns come among what happens at one instant.
    """

    draws = True  # False saves the time of swapping random states, for code that draws nothing

    def __init__(
        self, name: str, run: Callable[[], None], time: VirtualTime, order: int = BOUNDARIES_LAST
    ) -> None:
        self.name = name
        self.error: BaseException | None = None
        self.ended = False
        self._run, self._time, self._order = run, time, order
        self._its_turn, self._our_turn = SimpleQueue(), SimpleQueue()
        self._random = RandomState.current()
        self._killed = self._frozen = self._missed_turn = False
        self._frozen_at_s = self._frozen_s = 0.0  # since when; how long in all
        self._next_turn: Event | None = None
        self._thread = threading.Thread(target=self._main, name=f"simulate {name}", daemon=True)

    # Called by others, while it is parked.

    def start(self) -> None:
        """Its first turn comes now."""
        self._thread.start()
        self.wake()

    def wake(self) -> None:
        """Let it go on at this instant, if it is parked."""
        self._wake_at(self._time.now)

    def go(self) -> None:
        """Give it a turn now, outside of any schedule; returns when it parks or ends."""
        if self._thread.ident is None:
            self._thread.start()
        self._switch()

    def kill(self) -> None:
        """End it where it stands; returns once its thread has left its code."""
        if self.ended or self._thread.ident is None:
            self.ended = True
            return
        self._killed = True
        self._switch()

    def freeze(self) -> None:
        """No more turns until `thaw`, as for a stopped process."""
        if not self._frozen:
            self._frozen, self._frozen_at_s = True, self._time.now

    def thaw(self) -> None:
        """A turn that was missed comes now."""
        if not self._frozen:
            return
        self._frozen = False
        self._frozen_s += self._time.now - self._frozen_at_s
        if self._missed_turn:
            self._missed_turn = False
            self.wake()

    def _wake_at(self, when: float | None) -> None:
        """Its next turn comes then, and not when it was to come before."""
        if self._next_turn is not None:
            self._next_turn.cancel()
        planned = None if when is None else self._time.at(when, self._take_turn, self._order)
        self._next_turn = planned

    def _take_turn(self) -> None:
        if self.ended:
            return
        if self._frozen:
            self._missed_turn = True
        else:
            self._switch()

    def _switch(self) -> None:
        """Give it the turn, and take it back when it parks or ends."""
        self._wake_at(None)
        with self._random.used() if self.draws else nullcontext():
            self._its_turn.put(None)
            self._our_turn.get()

    # Called in its own thread.

    @property
    def is_current(self) -> bool:
        """Whether this is its own thread."""
        return threading.current_thread() is self._thread

    def park(self, until: float | None = None) -> None:
        """Give the turn back until `until`, or until `wake`; None: until `wake`.

        Raises:
            Killed: it was killed meanwhile.
        """
        assert self.is_current, f"{self.name} parks in another's thread"
        if self._killed:
            raise Killed(self.name)
        self._wake_at(until)
        self._our_turn.put(None)
        self._its_turn.get()
        if self._killed:
            raise Killed(self.name)

    def work(self, seconds: float) -> None:
        """Be busy for so long; while it is frozen nothing gets done. Raises Killed, as `park`."""
        lost_s = 1.0
        while seconds > 0 and lost_s > 0:
            began_s, frozen_s = self._time.now, self._frozen_s
            self.park(began_s + seconds)
            lost_s = self._frozen_s - frozen_s
            seconds -= self._time.now - began_s - lost_s

    def die(self) -> NoReturn:
        """End here and now, by its own hand."""
        self._killed = True
        raise Killed(self.name)

    def _main(self) -> None:
        self._its_turn.get()
        try:
            if not self._killed:
                self._run()
        except Killed:
            pass  # what it held is gone with it
        except BaseException as error:
            self.error = error
        finally:
            self.ended = True
            self._our_turn.put(None)
