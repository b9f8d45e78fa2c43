"""A learner's channels to the several syncers of a run, which it uses as one channel.

A fragment's bytes travel to and from the syncer that stores it, and all else to and from the first
one. The end of any channel ends the session, so a learner belongs to all of the run or to none.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

import zmq

from dd_lightning.protocol.layout import syncer_of
from dd_lightning.protocol.messages import OF_A_FRAGMENT, Message
from dd_lightning.transport.frames import Arrival, Buffer, Disconnected
from dd_lightning.transport.learner_channel import LearnerChannel


class ChannelBundle:
    """Offers what a `LearnerChannel` does.

    Args:
        channels: one to each syncer, in their order and all with the same session.
    """

    def __init__(self, channels: Sequence[LearnerChannel]) -> None:
        self._channels = channels
        self._first = channels[0]

    def poll(self, timeout_s: float) -> list[Arrival | Disconnected]:
        """Return what has come, after at most `timeout_s` or when woken."""
        deadline = time.monotonic() + timeout_s
        poller = zmq.Poller()
        for channel in self._channels:
            channel.go_on()
            channel.register(poller)
        poller.poll(math.ceil(1000 * min(channel.wait_s(deadline) for channel in self._channels)))
        events = [event for channel in self._channels for event in channel.poll(0.0)]
        # An end comes last, since the first syncer's last word may be a release.
        ends = [event for event in events if isinstance(event, Disconnected)]
        return [*(event for event in events if isinstance(event, Arrival)), *ends[:1]]

    def send(self, message: Message, payload: Buffer | None = None) -> bool:
        """Send the message to the syncer that it is for, as `LearnerChannel.send` does."""
        if not isinstance(message, OF_A_FRAGMENT):
            return self._first.send(message, payload)
        index = syncer_of(message.fragment, len(self._channels))
        return self._channels[index].send(message, payload)

    def can_upload(self) -> bool:
        """Return whether the last payload has left. They share one uplink, so they go in turns."""
        return all(channel.can_upload() for channel in self._channels)

    def wake(self) -> None:
        """Make `poll` return; thread-safe."""
        self._first.wake()

    def close(self) -> None:
        """Close all channels, beginning with the one that carries a goodbye."""
        for channel in self._channels:
            channel.close()
