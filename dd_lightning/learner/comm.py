"""How a learner's process talks to the syncer beside its training.

`Comm` connects `LearnerLink`, which decides, to a channel, which carries bytes: it decodes what
comes, encodes what goes, and hands messages to the training side. `CommThread` does so over real
channels in a thread of its own; the training thread puts commands in and takes deliveries out, and
never waits for the network. That thread also sends the heartbeats, so it leaves encoding, decoding
and logging to workers. A simulation has a `Comm` in virtual time.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import queue
import sys
import threading
import time
import uuid
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import msgspec
from torch import Tensor

from dd_lightning.crash_points import reach
from dd_lightning.errors import SettingError
from dd_lightning.host.cores import usable_cores
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.exchange.workers import Worker, WorkerThread
from dd_lightning.learner.options import check_codec
from dd_lightning.learner.process.machine import codec_threads
from dd_lightning.learner.transfers import Copies, Staging, as_packed
from dd_lightning.protocol.config import SyncerConfig, Timeouts
from dd_lightning.protocol.donations import CHUNK_BYTES
from dd_lightning.protocol.layout import as_cut
from dd_lightning.protocol.learner_link import (
    ATTACHED,
    Deliver,
    Fail,
    LearnerLink,
    Reconnect,
    SendToSyncer,
)
from dd_lightning.protocol.messages import (
    MOST_REMARK_CHARACTERS,
    Attach,
    Contributed,
    Contribution,
    ContributionHeader,
    Extra,
    Fragment,
    Goodbye,
    Initial,
    Message,
    Pong,
    Remark,
    RoundKey,
    TensorInfo,
    Version,
    Welcome,
)
from dd_lightning.protocol.safeguards.merge_watch import MergeWatch
from dd_lightning.settings.masking import mask_arguments, mask_text
from dd_lightning.transport.addresses import each_syncer, locate
from dd_lightning.transport.bundle import ChannelBundle
from dd_lightning.transport.keys import load_dial_keys
from dd_lightning.transport.learner_channel import KeyRefused, LearnerChannel
from dd_lightning.transport.own_weights import with_own_bytes
from dd_lightning.transport.payload import WIDEST_BYTES, Encoded, PayloadCodec
from dd_lightning.transport.pieces import KeptPayloads
from dd_lightning.transport.rendezvous import ProtocolMismatch, Rendezvous, lookup
from dd_lightning.transport.tcp import Pace
from dd_lightning.transport.versions import ReceivedVersions

log = logging.getLogger(__name__)

BACKOFF_S = (0.05, 1.0)  # first and longest pause between two attempts to connect
FIRST_S = 5.0  # the first connection's whole handshake, of which nothing is known yet
SHORTEST_S, LONGEST_S = 0.5, 1.0  # TCP connection of a later attempt
TIMES_MEASURED = 3.0  # a handshake may take so many times what the fastest one took
MOST_S = 2.0  # or, after attempts without an answer (a busy machine), so long
GENEROUS_EVERY = 30  # attempts without an answer: one is as patient as the first, and looks anew
MOST_PATIENCE_S = 10.0
MOST_WAITING = 2  # payloads behind the one that is decoded; further ones stay in the network
PACE = "DD_PACE"  # "true": `Pace` holds uploads below the link's rate
GIVE_ALL = (
    "give it those of all, number 0 first (DD_SYNCER=tcp://A:29400,tcp://B:29400), or the run's "
    "folder"
)


class Channel(Protocol):
    """What is needed of `LearnerChannel`."""

    def poll(self, timeout_s: float) -> list[Any]: ...
    def send(self, message: Message, payload: Any = None) -> bool: ...
    def can_upload(self) -> bool: ...
    def wake(self) -> None: ...
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Delivery:
    """A message for the training side.

    `payload`: of a fragment its tensors by name, of a welcome the run's configuration, of a piece
    of donated state its bytes.
    """

    message: Message
    payload: Any
    arrived_s: float


@dataclass(frozen=True, slots=True)
class _Decoded:
    """A fragment in host memory, the same on its way to the device, and the time that both took."""

    message: Fragment
    tensors: Mapping[str, Tensor]
    staged: Mapping[str, Tensor]
    seconds: float


class Inbox:
    """Deliveries in their order; of the versions of a fragment that wait, the newest alone.

    So a learner that validates for hours holds one model, not one for each merge of the others.
    """

    def __init__(self) -> None:
        self._slots: queue.SimpleQueue[list[Delivery]] = queue.SimpleQueue()  # each of one, or none
        self._newest: dict[int, list[Delivery]] = {}  # by fragment
        self.put_back: deque[Delivery] = deque()  # by the taker, which gets them again first

    @property
    def is_empty(self) -> bool:
        """Whether nothing waits."""
        return self._slots.empty() and not self.put_back

    def put(self, delivery: Delivery) -> None:
        """Add one; in one thread."""
        slot, message = [delivery], delivery.message
        self._slots.put(slot)
        if isinstance(message, Fragment):
            before = self._newest.get(message.fragment, [])
            self._newest[message.fragment] = slot
            if any(one.message.version < message.version for one in before):
                before.clear()

    def take(self, timeout_s: float = 0.0) -> Delivery | None:
        """The next one, waiting at most so long; in one other thread."""
        if self.put_back:
            return self.put_back.popleft()
        while True:
            try:
                return self._slots.get(block=timeout_s > 0, timeout=timeout_s).pop()
            except IndexError:  # a newer version has come
                continue
            except queue.Empty:
                return None


class Comm(ABC):
    """Between link and channel. Subclasses drive it: they say what happens and call `turn()` after.

    Args:
        tensors: of the module.
        clock: seconds, monotonic; the training side uses the same.
    """

    def __init__(
        self, link: LearnerLink, tensors: tuple[TensorInfo, ...], clock: Callable[[], float]
    ) -> None:
        self.link = link
        self.inbox = Inbox()
        self.now = clock
        self.traffic = Traffic()
        self.channel: Channel | None = None
        self.staging = Staging()  # the module's, once it is known
        self.dial_at_s = 0.0  # not before
        self.failed = ""  # why this learner cannot take part
        self.extra: dict[str, Extra] = {}  # the newest records that came; replaced, not changed
        self.own: dict[int, Mapping[str, Any]] = {}  # its first weights, until the global ones come
        self._tensors = tensors
        self._codec: PayloadCodec | None = None
        self._theta = ReceivedVersions()
        self._watch = MergeWatch(link)
        self._threads = 1  # among which a worker divides a fragment
        self._encoder = self._decoder = self._logger = Worker()
        self._events: deque[Any] = deque()  # of the channel, behind the fragment that is decoded
        self._backoff_s = BACKOFF_S[0]

    # ------------------------------------------------------------------ the training side

    @abstractmethod
    def start(self) -> None:
        """Begin to connect."""

    @abstractmethod
    def call(self, command: Callable[..., None], *arguments: Any, **options: Any) -> None:
        """Run `command(*arguments)`, a method of the link or of a plug-in of it, soon."""

    @abstractmethod
    def next(self, timeout_s: float) -> Delivery | None:
        """The next delivery, waiting at most so long. Raises as `check`."""

    @abstractmethod
    def stop(self, timeout_s: float) -> bool:
        """End after the commands given so far; False if that takes longer."""

    def check(self) -> None:
        """Raise CannotTakePart if this learner cannot."""
        if self.failed:
            raise CannotTakePart(self.failed)

    @property
    def has_news(self) -> bool:
        """Whether `next(0.0)` would return a delivery or raise."""
        return bool(self.failed) or not self.inbox.is_empty

    def has_more_at(self, step: int) -> bool:
        """Of a replay: whether the learner stood still after that step, and is not done there."""
        return False

    @property
    def codec(self) -> PayloadCodec:
        """The run's; known from the first welcome on."""
        assert self._codec is not None
        return self._codec

    # ------------------------------------------------------------------ what happens

    def connected(self, channel: Channel) -> None:
        """There is a new channel."""
        self.channel = channel
        self.link.connected(self.now())
        self._carry_out()

    def not_connected(self, error: OSError) -> None:
        """An attempt at a channel came to nothing."""
        if isinstance(error, TimeoutError):  # it has waited: the next try may be the one
            self.dial_at_s = self.now() + BACKOFF_S[0]
        else:
            self._back_off()
        cause = f"{type(error).__name__}: {error}"
        if isinstance(error, PermissionError | ProtocolMismatch):  # trying again will hardly help
            self.link.key_refused(cause, self.now())
            self._warn_of(str(error))
        else:
            self.link.connection_failed(cause, self.now())
        self._carry_out()

    def receive(self, event: Any) -> None:
        """The channel has a message, or has ended. Events keep their order, except pongs."""
        if isinstance(getattr(event, "message", None), Pong):  # it measures the round trip
            self._take(event)
        else:
            self._events.append(event)
            self._take_events()

    def _take_events(self) -> None:
        while self._events and not self._decoder.is_busy:
            self._take(self._events.popleft())

    def _take(self, event: Any) -> None:
        message = getattr(event, "message", None)
        if message is None:
            self._log(logging.INFO, f"reconnecting: {event.reason}")
            self._lose_channel(event.reason)
        else:
            self._watch.heard(message, self.now())
            self.link.receive(message, event.payload, self.now())
        self._carry_out()

    def turn(self) -> None:
        """Do what is due: what the link wants, then uploads as far as the channel takes them."""
        self._take_events()
        self.link.tick(self.now())
        self._carry_out()
        if alarm := self._watch.check(self.now()):
            self._log(logging.WARNING, alarm.text)
            if alarm.redial:
                self._lose_channel("dialled again, since nothing was merged")
        if self.staging.has_device and not self._decoder.is_busy:
            self._decoder.run(self.staging.go_on)
        self._upload()

    def close_channel(self) -> None:
        channel, self.channel = self.channel, None
        self._events.clear()
        if channel is not None:
            channel.close()

    # ------------------------------------------------------------------ pieces

    def _carry_out(self) -> None:
        for action in self.link.take():
            if isinstance(action, SendToSyncer):
                if self.channel is not None:
                    self.channel.send(_without_arguments(action.message))
            elif isinstance(action, Deliver):
                self._hand_over(action.message, action.payload)
            elif isinstance(action, Reconnect):
                self._warn_of(action.reason)
                self.close_channel()
                self._back_off()
            elif isinstance(action, Fail):
                self.failed = action.reason

    def _warn_of(self, reason: str) -> None:
        """Why this learner is out of its run for now. One that never was in raises instead."""
        if self.link.generation and self._watch.is_news(reason, self.now()):
            self._log(logging.WARNING, f"this learner trains on alone and dials again: {reason}")

    def _log(self, level: int, text: str) -> None:
        self._logger.run(partial(log.log, level, "%s", text))  # its disk or pipe may hang

    def _hand_over(self, message: Message, payload: Any) -> None:
        if isinstance(message, Welcome):
            config: SyncerConfig = payload
            names = [name for fragment in message.fragments for name in fragment]
            frozen = set(message.frozen)
            tensors = [one.of_run(frozen) for one in as_cut(self._tensors, names)]
            tensors += message.buffers  # the last of a name counts
            check_codec(config.algorithm.codec)
            self._codec = PayloadCodec(
                tensors, message.fragments, config.algorithm.codec, self._threads
            )
            self._backoff_s = BACKOFF_S[0]
        elif isinstance(message, Fragment):
            self.traffic.counts["bytes_received"] += message.payload.num_bytes
            own = self.own.pop(message.fragment, None)
            decode = partial(self._decode, message, payload, own)
            self._decoder.run(decode, partial(self._deliver, message.fragment))
            return
        self.inbox.put(Delivery(message, payload, self.now()))

    def _decode(
        self, message: Fragment, data: memoryview | None, own: Mapping[str, Any] | None
    ) -> _Decoded | ValueError:
        """Decode a fragment and begin its copy to the device; in the decoder."""
        began_s = self.now()
        try:
            message, data = with_own_bytes(message, data, own)
            tensors = as_packed(self._theta.take(self.codec, message, data))
        except ValueError as error:
            return error
        return _Decoded(message, tensors, self.staging.add(tensors), self.now() - began_s)

    def _deliver(self, fragment: int, decoded: _Decoded | ValueError) -> None:
        if isinstance(decoded, ValueError):
            self.link.spoilt(fragment)
            self._lose_channel(str(decoded))
            return
        message = decoded.message
        self.link.progress.decode_seconds.append(decoded.seconds)
        self.traffic.came(message, decoded.tensors)
        if message.payload.extra:
            self.extra = self.extra | {one.name: one for one in message.payload.extra}
        self.inbox.put(Delivery(message, decoded.staged, self.now()))

    def _upload(self) -> None:
        while self.channel is not None and self._codec is not None and self.channel.can_upload():
            if self._encoder.is_busy:
                return
            contribution = self.link.next_upload()
            if contribution is None:
                extra = self.link.next_extra()
                if extra is None or not self.channel.send(*extra):
                    return
                continue
            if isinstance(contribution.header, Initial):
                self.own[contribution.header.fragment] = contribution.values
            send = partial(self._send, contribution, self.channel, self.link.generation)
            self._encoder.run(partial(self._encode, contribution), send)

    def _encode(self, contribution: Contribution) -> tuple[Encoded, float]:
        """Return a contribution's bytes, and the seconds that they took; in the encoder."""
        if isinstance(contribution.values, Copies):
            contribution.values.wait()  # the device may be a step behind, which does not count
        began_s = self.now()
        return self.codec.encode(contribution), self.now() - began_s

    def _send(
        self,
        contribution: Contribution,
        channel: Channel,
        generation: int,
        result: tuple[Encoded, float],
    ) -> None:
        """Send what was encoded. If it is lost, here or on its way, the syncer asks again."""
        link, (encoded, seconds) = self.link, result
        if isinstance(contribution.header, ContributionHeader):
            link.progress.encode_seconds.append(seconds)
        reach("learner.upload_encoded")
        if channel is not self.channel or (link.phase, link.generation) != (ATTACHED, generation):
            return
        header = link.header(contribution, encoded.payload)
        if channel.send(header, encoded.data):
            self.traffic.sent(header)
            reach("learner.upload_sent")

    def _lose_channel(self, cause: str) -> None:
        self.close_channel()
        self._back_off()
        self.link.disconnected(cause)

    def _back_off(self) -> None:
        self.dial_at_s = self.now() + self._backoff_s
        self._backoff_s = min(2 * self._backoff_s, BACKOFF_S[1])


class CommThread(Comm):
    """Driven in a thread, over channels that `dial` makes.

    Args:
        dial: raises OSError where there is none.
    """

    POLL_S = 0.5  # at most; deadlines and `wake` make it shorter
    UPLOAD_POLL_S = 0.005  # while a contribution waits for the data channel to be free

    def __init__(
        self, link: LearnerLink, dial: Callable[[], Channel], tensors: tuple[TensorInfo, ...]
    ) -> None:
        super().__init__(link, tensors, time.monotonic)
        self._dial = dial
        self._threads = codec_threads(usable_cores())
        self._commands: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._stop = threading.Event()
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="dd-lightning-comm", daemon=True)

    # ------------------------------------------------------------------ training thread

    def start(self) -> None:
        self._thread.start()

    def call(self, command: Callable[..., None], *arguments: Any, **options: Any) -> None:
        self._commands.put(lambda: command(*arguments, **options))
        channel = self.channel
        if channel is not None:
            channel.wake()  # does nothing if it is closed meanwhile

    def check(self) -> None:
        """Raises RuntimeError too, for what went wrong in the thread."""
        super().check()
        if self._error is not None:
            raise RuntimeError(
                f"the comm thread of this learner failed: {self._error!r}"
            ) from self._error

    def next(self, timeout_s: float) -> Delivery | None:
        self.check()
        delivery = self.inbox.take(timeout_s)
        if delivery is None:
            self.check()
        return delivery

    @property
    def has_news(self) -> bool:
        return self._error is not None or super().has_news

    def stop(self, timeout_s: float) -> bool:
        self._stop.set()
        self.call(lambda: None)
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    # ------------------------------------------------------------------ the thread itself

    def _run(self) -> None:
        try:
            self._start_workers()
            while not (self._stop.is_set() or self.failed):
                self._connect_if_due()
                if self.channel is None:
                    until_dial_s = max(0.0, self.dial_at_s - self.now())
                    self._run_commands(min(self._wait_s(), until_dial_s))
                elif sum(bool(getattr(one, "payload", 0)) for one in self._events) >= MOST_WAITING:
                    self._run_commands(self._wait_s())
                else:
                    for event in self.channel.poll(self._wait_s()):
                        self.receive(event)
                    self._run_commands()
                self.turn()
            self._run_commands()
            self.turn()
        except BaseException as error:
            self._error = error
            log.debug("comm thread failed", exc_info=True)
        finally:
            self.close_channel()
            for worker in (self._encoder, self._decoder, self._logger):
                worker.close()

    def _start_workers(self) -> None:
        self._encoder = WorkerThread("encode", self.call)
        self._decoder = WorkerThread("decode", self.call)
        self._logger = WorkerThread("log", self.call)
        self.staging.threads = self._threads
        self.staging.claim_device()  # this thread, too, may drop the last tensor of a copy
        for worker in (self._encoder, self._decoder):
            worker.run(self.staging.claim_device)

    def _wait_s(self) -> float:
        if self.link.has_uploads and not self._encoder.is_busy:
            return self.UPLOAD_POLL_S
        deadline = self.link.next_deadline()
        until = self.POLL_S if deadline is None else deadline - self.now()
        return max(0.0, min(self.POLL_S, until))

    def _connect_if_due(self) -> None:
        if self.channel is not None or self.failed or self.now() < self.dial_at_s:
            return
        try:
            channel = self._dial()
        except OSError as error:
            self.not_connected(error)
        else:
            self.connected(channel)

    def _run_commands(self, wait_s: float = 0.0) -> None:
        """Those that were given; the first is waited for so long."""
        while True:
            try:
                command = self._commands.get(timeout=wait_s)
            except queue.Empty:
                return
            command()
            wait_s = 0.0


# --------------------------------------------------------------------- what the monitor shows


class Traffic:
    """What went to the syncer and came from it in this process. The training thread may read while
    the comm thread writes.

    `keeps_theta`: hold on to the newest Θ that came, one model in host memory.
    """

    def __init__(self) -> None:
        self.counts = {
            "contributions": 0,  # sent, each as often as it was
            "merged": 0,  # of them, known to be merged: their round's fragment came back
            "fragments": 0,  # of Θ that came
            "bytes_sent": 0,  # of payloads
            "bytes_received": 0,
        }
        self.staleness: int | None = None  # merges between base and round of the last one merged
        self.keeps_theta = False
        self.theta: dict[int, Mapping[str, Tensor]] = {}
        self._versions: dict[int, Version] = {}  # of `theta`, by fragment
        self._bases: dict[int, tuple[RoundKey, Version]] = {}  # of what was sent last

    def sent(self, header: ContributionHeader | Initial | Contributed) -> None:
        """A contribution, or the first values of a run, has left."""
        if isinstance(header, ContributionHeader):
            self._bases[header.fragment] = (header.key, header.base)
            self.counts["contributions"] += 1
        self.counts["bytes_sent"] += header.payload.num_bytes

    def came(self, message: Fragment, tensors: Mapping[str, Tensor]) -> None:
        """A fragment of Θ has come."""
        fragment = message.fragment
        self.counts["fragments"] += 1
        round_, base = self._bases.get(fragment, (None, None))
        if base is not None and round_ == message.round == message.merged_upto:
            del self._bases[fragment]
            self.counts["merged"] += 1
            self.staleness = max(0, message.version[1] - 1 - base[1])
        if self.keeps_theta and message.version > self._versions.get(fragment, (-1, -1)):
            self.theta[fragment], self._versions[fragment] = tensors, message.version


# --------------------------------------------------------------------- connecting


@dataclass(frozen=True, slots=True)
class Bounds:
    """Of one attempt, seconds: its TCP connections, and all of it."""

    dial_s: float
    whole_s: float


class Attempts:
    """What former attempts teach the next: how long it may take, and for how long a channel may be
    silent before it counts as dead.

    After an outage nobody should wait for the kernel. A connection that lived through it is used
    again only at TCP's next retransmission, and a SYN is sent again after 1, 3 and 7 s. Hence short
    attempts.

    Args:
        timeouts: the run's, as far as they are known.
    """

    def __init__(self, timeouts: Callable[[], Timeouts]) -> None:
        self.timeouts = timeouts
        self._took_s = FIRST_S / TIMES_MEASURED  # the fastest handshake so far
        self._unanswered = 0  # attempts in a row
        self._last: Any = None  # channel
        self._false_alarms = 0  # in a row: slow paths that were taken for dead

    def patience_s(self) -> float:
        """How long a channel may be silent. It doubles with each false alarm: a path that answers
        the first attempt at once was only slow, and dropping it costs the upload under way."""
        silence_s = self.timeouts().silence
        return min(silence_s * 2**self._false_alarms, max(MOST_PATIENCE_S, silence_s))

    @property
    def is_generous(self) -> bool:
        """Whether the next is as patient as the first, and looks the syncer up anew."""
        return self._unanswered % GENEROUS_EVERY == GENEROUS_EVERY - 1

    def bounds(self, known: bool) -> Bounds:
        """A SYN is sent again after a second, so no attempt waits longer for its connections. What
        was accepted by a proxy or tunnel may still be a SYN beyond it: not much longer either.

        Args:
            known: the syncer was there before.
        """
        if not known or self.is_generous:
            return Bounds(FIRST_S, FIRST_S)
        expected_s = max(TIMES_MEASURED * self._took_s, SHORTEST_S)
        grown_s = max(expected_s, min(SHORTEST_S * 2 ** min(self._unanswered, 8), MOST_S))
        return Bounds(min(grown_s, LONGEST_S), min(grown_s, FIRST_S))

    def succeeded(self, channel: Any, took_s: float) -> None:
        """The attempt has made this channel, with a handshake that took so long."""
        self._took_s = min(self._took_s, took_s)
        if self._last is not None and self._last.was_silent:
            self._false_alarms += 1
        self._unanswered = 0
        self._last = channel

    def failed(self, error: OSError) -> None:
        """The attempt came to nothing: no answer (a TimeoutError), or one that nobody is there."""
        self._last = None
        if isinstance(error, TimeoutError):
            self._unanswered += 1
            self._false_alarms = 0


def _wants_pace() -> bool:
    given = os.environ.get(PACE) or "false"
    if given.lower() not in ("true", "false", "1", "0"):
        raise SettingError(f"{PACE} is {given!r}; allowed: true | false.")
    return given.lower() in ("true", "1")


class Dialer:
    """Call it for a channel. It tries where the syncer was, else where the rendezvous says it is
    now, and raises OSError where there is none (a TimeoutError where nothing answered).

    Of several syncers it dials all, and returns their channels as one.

    Args:
        address: of the rendezvous, or a run's folder that names it. Those of several syncers have
            commas between them.
        tensors: of the module; no message is larger than all of them together, or a chunk of state.
        key: path of this learner's key file; "" for the user's own.
        timeouts: the run's, as far as they are known.
    """

    def __init__(
        self,
        address: str,
        tensors: tuple[TensorInfo, ...],
        key: str,
        timeouts: Callable[[], Timeouts],
    ) -> None:
        self.attempts = Attempts(timeouts)
        self._given = address
        self._address = address.partition(",")[0] if "://" in address else address
        self._make_other = partial(Dialer, tensors=tensors, key=key, timeouts=timeouts)
        self._others: dict[str, Dialer] = {}  # by address
        self._keys = load_dial_keys(Path(key)) if key else None
        elements = sum(math.prod(tensor.shape) for tensor in tensors)
        self._most_bytes = max(WIDEST_BYTES * elements, CHUNK_BYTES)
        self._kept = KeptPayloads()
        self._paces = _wants_pace()
        self._known: Rendezvous | None = None  # of the last channel
        self._was_at: Any = None  # the rendezvous's address then

    def __call__(self) -> LearnerChannel | ChannelBundle:
        with contextlib.ExitStack() as on_error:
            channels = [self._dial()]
            on_error.callback(channels[0].close)
            addresses = self._addresses()
            self._require(0, len(addresses))
            for index, address in enumerate(addresses[1:], 1):
                channels.append(self._dial_other(address, channels[0].session))
                on_error.callback(channels[-1].close)
                self._others[address]._require(index, len(addresses))
            on_error.pop_all()
        if len(channels) == 1:
            return channels[0]
        dialers = [self, *(self._others[address] for address in addresses[1:])]
        reached = tuple(str(dialer._was_at) for dialer in dialers)
        for index, channel in enumerate(channels):
            channel.send(Attach(syncer=index, addresses=reached, most_bytes=self._most_bytes))
        return ChannelBundle(channels)

    def _addresses(self) -> list[str]:
        """Return an address or a folder for each syncer, once the first has told their number."""
        assert self._known is not None  # it was just dialled
        count = self._known.part[1]
        if count == 1:
            return [self._address]
        addresses = each_syncer(self._given, count)
        if len(addresses) == 1:
            addresses += self._known.other_shards
        if len(addresses) != count:
            self._known = None
            raise ProtocolMismatch(
                f"the run has {count} syncers, this learner was given the addresses of "
                f"{len(addresses)} ({self._given}); {GIVE_ALL}"
            )
        return addresses

    def _require(self, index: int, count: int) -> None:
        """Raise ProtocolMismatch unless the syncer that was just dialled has this place."""
        assert self._known is not None
        found = self._known.part
        if found != (index, count):
            self._known = None  # the right one may come to this address
            raise ProtocolMismatch(
                f"the syncer at {self._was_at} is number {found[0]} of {found[1]}, counted from 0, "
                f"but this learner takes it for number {index} of {count}; {GIVE_ALL}"
            )

    def _dial_other(self, address: str, session: str) -> LearnerChannel:
        if "://" not in address and not Path(address).is_dir():
            raise ConnectionError(f"{address} is missing: that syncer has not started yet")
        if address not in self._others:
            self._others[address] = self._make_other(address)
        try:
            return self._others[address]._dial(session)
        except KeyRefused as error:  # it gets the allow-list from the first, which has let us in
            raise ConnectionError(str(error)) from error

    def _dial(self, session: str = "") -> LearnerChannel:
        try:
            return self._attempt(session)
        except OSError as error:
            self.attempts.failed(error)
            raise

    def _attempt(self, session: str) -> LearnerChannel:
        try:
            where = locate(self._address)
        except ValueError as error:
            if self._known is None:
                raise
            raise ConnectionError(f"the run's folder is away for now: {error}") from error
        if self._known is not None and where == self._was_at and not self.attempts.is_generous:
            try:
                return self._open(self._known, session)
            except (TimeoutError, PermissionError):
                raise
            except OSError:
                log.debug("nobody is where the syncer was; asking the rendezvous", exc_info=True)
        found = lookup(str(where), self.attempts.timeouts().store)
        channel = self._open(found, session)
        self._known, self._was_at = found, where
        return channel

    def _open(self, found: Rendezvous, session: str) -> LearnerChannel:
        began_s = time.monotonic()
        bounds = self.attempts.bounds(known=self._known is not None)
        channel = LearnerChannel(
            found,
            most_bytes=self._most_bytes,
            kept=self._kept,
            keys=self._keys,
            silence_s=self.attempts.patience_s,
            dial_timeout_s=bounds.dial_s,
            connect_timeout_s=bounds.whole_s,
            pace=Pace() if self._paces else None,
            session=session,
        )
        self.attempts.succeeded(channel, time.monotonic() - began_s)
        return channel


def _without_arguments(message: Message) -> Message:
    """Return the message without what a warning or an error quotes of the script's arguments."""
    if not isinstance(message, Remark | Goodbye):
        return message
    mask_arguments(sys.argv[1:])
    if isinstance(message, Goodbye):
        return msgspec.structs.replace(message, reason=mask_text(message.reason))
    return msgspec.structs.replace(message, text=mask_text(message.text)[:MOST_REMARK_CHARACTERS])


# --------------------------------------------------------------------- a learner's runtime


class Runtime(Protocol):
    """What a learner needs of the machine it runs on; a simulation brings its own."""

    def now(self) -> float:
        """Seconds, monotonic."""
        ...

    def incarnation(self) -> str:
        """A new name for this process."""
        ...

    def make_comm(self, link: LearnerLink, tensors: tuple[TensorInfo, ...]) -> Comm:
        """Drives `link`; not started."""
        ...


class SocketRuntime:
    """The real one. `key`: path of this learner's key file; "" for the user's own."""

    def __init__(self, key: str) -> None:
        self._key = key

    def now(self) -> float:
        return time.monotonic()

    def incarnation(self) -> str:
        return uuid.uuid4().hex

    def make_comm(self, link: LearnerLink, tensors: tuple[TensorInfo, ...]) -> CommThread:
        dial = Dialer(link.address, tensors, self._key, lambda: link.config.timeouts)
        return CommThread(link, dial, tensors)
