"""`simulate.start=together`: the planned learners make their first step at the same moment.

Joining and loading the first weights take longer over a distant link. That hardly matters in a run
of days, but a short simulated run would measure little else.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from dd_lightning.lab.simulate.time import Actor


class StartBarrier:
    """Holds learners until each of `learners` has loaded the first weights or has ended.

    The wait is bounded, because a learner ends when its first weights do not come in time.
    """

    def __init__(self, learners: Iterable[int] = ()) -> None:
        self._missing = set(learners)
        self._waiting: dict[int, Actor] = {}

    def wait(self, learner: int, actor: Actor, is_leaving: Callable[[], bool]) -> None:
        """Block this learner until all learners are ready, or until `is_leaving()` is true."""
        self.stop_expecting(learner)
        self._waiting[learner] = actor
        try:
            while self._missing and not is_leaving():
                actor.park()
        finally:
            del self._waiting[learner]

    def stop_expecting(self, learner: int) -> None:
        """Wait no longer for this learner."""
        self._missing.discard(learner)
        for actor in self._waiting.values():
            actor.wake()
