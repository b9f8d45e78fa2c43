"""The link of a learner that asks for its data slot, and does not join yet."""

from __future__ import annotations

from typing import Any

from dd_lightning.protocol.learner_link import ENDED, Deliver, LearnerLink
from dd_lightning.protocol.messages import Message, SlotGiven


class SlotLink(LearnerLink):
    """Sends a `Join` with `asks_slot` until the syncer answers, delivers the answer, and ends."""

    def receive(self, message: Message, payload: Any, now: float) -> None:
        if isinstance(message, SlotGiven):
            self._actions.append(Deliver(message))
            self._drop(ENDED)
        else:
            super().receive(message, payload, now)
