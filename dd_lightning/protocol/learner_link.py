"""The learner's side of the conversation with the syncer, without sockets, clock or threads.

Joins and re-joins, heartbeats and progress reports, the queue of uploads, and which messages are of
an ended generation or epoch. Its driver (the comm thread, or a simulation) passes in what happens,
carries out `take()` in order, and asks `next_upload()` whenever the data channel is free.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from msgspec.structs import replace

from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import first_fragment_wait_s, whole_state_s
from dd_lightning.protocol.learner_core import NOTHING_HELD, JoinState
from dd_lightning.protocol.messages import (
    Applied,
    ApplyDone,
    Clock,
    Closed,
    Contents,
    Contributed,
    Contribution,
    ContributionHeader,
    DataVerdict,
    Finish,
    FinishNow,
    Fragment,
    Freeze,
    Goodbye,
    Initial,
    Installed,
    Join,
    Lease,
    Message,
    Payload,
    Pong,
    Progress,
    Pull,
    Received,
    Refused,
    Rejoin,
    Released,
    ResultWanted,
    RoomUpTo,
    RoundKey,
    SendInitial,
    Staged,
    Stay,
    Verdict,
    Version,
    Welcome,
)

OFFLINE, JOINING, ATTACHED, ENDED = "offline", "joining", "attached", "ended"
SPACING_S = 0.004  # reports of faster steps are put together
PING_EVERY_S = 0.5
MOST_STEPS_KEPT = 1000  # durations, while the syncer is away
LOSSES = 20
CODEC_TIMES = 5  # fragments, of which the median time is reported
ROUND_TRIPS = 64
FOR_TRAINING = (
    SendInitial | Clock | FinishNow | RoomUpTo | Stay | Lease | DataVerdict | ResultWanted
)

# --------------------------------------------------------------------- what the driver is to do


@dataclass(frozen=True, slots=True)
class SendToSyncer:
    """Send on the control channel; losing it costs time only."""

    message: Message


@dataclass(frozen=True, slots=True)
class Deliver:
    """Hand to the training side. `payload`: what came beside it; of a welcome, the run's
    configuration."""

    message: Message
    payload: Any = None


@dataclass(frozen=True, slots=True)
class Reconnect:
    """Close the channel and make a new one, with back-off."""

    reason: str


@dataclass(frozen=True, slots=True)
class Fail:
    """The learner cannot take part: raise `reason` in the training thread."""

    reason: str


LinkAction = SendToSyncer | Deliver | Reconnect | Fail


class LinkPlugin:
    """An optional power of the link, such as donating optimizer state. Each method is a moment at
    which it may act; here, nothing happens.

    `messages`: the syncer's messages that it cares for, a type or a union.
    """

    messages: Any = ()

    def joining(self, join: Join, first: Join) -> Join:
        """The join that is about to be sent; `first`: as this process was made with it."""
        return join

    def welcomed(self, link: LearnerLink, welcome: Welcome) -> None:
        """The syncer has admitted this learner."""

    def receive(self, message: Message) -> bool:
        """One of its messages: whether to hand it to the training side too."""
        return True

    def detached(self) -> None:
        """The connection is gone."""

    def next_upload(self, generation: int) -> tuple[Message, memoryview] | None:
        """Something to send while no contribution waits."""
        return None

    @property
    def has_upload(self) -> bool:
        """Whether `next_upload` has something."""
        return False


# --------------------------------------------------------------------- the link


class LearnerLink:
    """One learner process's link, over all its connections.

    Args:
        join: what does not change from join to join; the rest is filled in.
        address: of the syncer, for messages.
        connect_timeout_s: bound on the first connection; and, with the time that the model may
            travel, on each first fragment after it.
        via: the address that this learner must be seen at (that of its proxy), "" for any.
        plugins: optional powers.
    """

    def __init__(
        self,
        join: Join,
        *,
        now: float,
        address: str = "",
        connect_timeout_s: float = 60.0,
        via: str = "",
        plugins: Sequence[LinkPlugin] = (),
    ) -> None:
        self.phase = OFFLINE
        self.generation = 0
        self.epoch = 0
        self.run_id = join.run_id
        self.fingerprint = ""
        self.config = SyncerConfig()  # the run's, from the first welcome on
        self.attempts = 0
        self.last_error = ""
        self.first_join = join
        self.sizes = join.sizes
        self.held = JoinState(join.step, join.odometer, join.versions, join.pending)
        self.progress = ProgressReport()
        self._applies = UnacknowledgedApplies()
        self._plugins = plugins
        self._number = 0
        self._started = 0  # of the last welcome, like the settings
        self._settings: dict[str, Any] = {}
        self.address, self._via = address, via
        self._elements = elements = sum(math.prod(tensor.shape) for tensor in join.tensors)
        if join.state_from == "checkpoint":  # the syncer may be reading its own too
            connect_timeout_s = max(connect_timeout_s, whole_state_s(elements))
        self._connect_timeout_s = connect_timeout_s
        self._first_values_s = connect_timeout_s  # for each first fragment; the welcome adds to it
        self._connect_by_s: float | None = now + connect_timeout_s  # None: all has come
        self._prepares = False
        self._digests: tuple[str, ...] = ()
        self._given_up: tuple[Contents | None, ...] = ()  # see `Join.contents`
        self._missing: set[int] | None = None  # fragments that have not come once; None: unknown
        self._received: dict[int, Version] = {}  # newest that came, by fragment
        self._ahead: dict[int, tuple[Fragment, Any]] = {}  # may have overtaken the welcome
        self._join_sent_s = self._heard_s = now
        self._retry = JoinRetry()
        self._finish: Finish | None = None
        self._installed: Installed | None = None  # said with each report, until it is answered
        self._uploads: dict[tuple[type[Message], int], Contribution] = {}  # by kind and fragment
        self._actions: list[LinkAction] = []

    # ------------------------------------------------------------------ from the channel

    @property
    def is_connected(self) -> bool:
        """Whether a channel stands, or is needed no more; any thread may ask."""
        return self.phase != OFFLINE

    def connected(self, now: float) -> None:
        """A channel stands."""
        self._retry = JoinRetry()  # a restarted syncer's waits begin anew
        self._heard_s = now
        if self.phase != ENDED:
            self._join(now)

    def connection_failed(self, cause: str, now: float) -> None:
        """An attempt at a channel (rendezvous included) came to nothing."""
        self.attempts += 1
        self.last_error = cause
        self.tick(now)

    def key_refused(self, cause: str, now: float) -> None:
        """The syncer does not know this learner's key. That ends a first attempt at once. One that
        was in before goes on training and trying: nothing proves who gave this answer."""
        if self.generation == 0:
            self._fail(f"could not join at {self.address}: {cause}")
        else:
            self.connection_failed(cause, now)

    def disconnected(self, cause: str = "connection closed") -> None:
        """The channel is gone; what was queued is asked for again after the next join."""
        self.last_error = cause
        if self.phase != ENDED:
            self._drop(OFFLINE)

    def receive(self, message: Message, payload: Any, now: float) -> None:
        """A message has come from the syncer."""
        self._heard_s = now
        if isinstance(message, Welcome):
            self._welcomed(message, now)
        elif isinstance(message, Refused):
            self._refused(message, now)
        elif self.phase == JOINING and isinstance(message, Fragment):  # it has its own connection
            self._ahead[message.fragment] = (message, payload)
        elif self.phase != ATTACHED or message.generation != self.generation:  # type: ignore[attr-defined]
            return  # of an ended generation, or a join of our own is under way
        elif isinstance(message, Rejoin):
            self._join(now)
        elif isinstance(message, Pong):
            self.progress.pong(message.ping, now)
            self._applies.answered(message.ping)
            self.sizes = message.sizes or self.sizes
        elif self._is_for_training(message, now):
            self._actions.append(Deliver(message, payload))

    def _welcomed(self, welcome: Welcome, now: float) -> None:
        if self.phase != JOINING or welcome.number != self._number:
            return
        if welcome.epoch < self.epoch:
            self._reconnect(f"a syncer of epoch {welcome.epoch}, older than {self.epoch}, answered")
            return
        if self.run_id and welcome.run_id != self.run_id:
            self._fail(
                f"the syncer at {self.address} runs {welcome.run_id!r}; this learner belongs to "
                f"{self.run_id!r}. Start a new learner for the new run."
            )
            return
        seen_at = welcome.peer_address.rpartition(":")[0] or welcome.peer_address
        if self._via and seen_at != self._via:
            self._fail(
                f"connected past its proxy: the syncer sees this learner at "
                f"{welcome.peer_address!r}, DD_VIA says {self._via!r}. Give it the proxy's address."
            )
            return
        if not self.generation and welcome.position is not None:
            shift = welcome.position - self.first_join.step
            self.first_join = replace(self.first_join, start_step=shift)
        elif not self.generation and not self.first_join.step:
            self.first_join = replace(self.first_join, start_step=welcome.start_step)
        if welcome.resumes and (saved := self.first_join.saved):
            held = (saved.odometer, saved.versions, saved.pending)
            self.held = JoinState(self.held.step, *held, contents=saved.contents)
            self.has_all_fragments()
        elif (saved := self.first_join.saved) and saved.rollbacks == welcome.rollbacks:
            self._given_up = saved.totals
        elif self.first_join.rollbacks != welcome.rollbacks:
            self._given_up = ()
        # for a syncer that has lost its records
        self.first_join = replace(
            self.first_join,
            data_slot=welcome.data_slot,
            rollbacks=welcome.rollbacks,
            rolled_back_to=welcome.rolled_back_to,
            saved=None,
        )
        if welcome.reload:  # the syncer was away on purpose
            self.last_error = ""
        self._started, self._settings = welcome.started, welcome.config
        self.phase, self.generation, self.epoch = ATTACHED, welcome.generation, welcome.epoch
        self._retry = JoinRetry()
        self.run_id, self.fingerprint = welcome.run_id, welcome.fingerprint
        self.config = SyncerConfig.load(welcome.config)
        elements, count = self.config.stands_for or self._elements, len(welcome.fragments)
        self._first_values_s = self._connect_timeout_s + first_fragment_wait_s(elements, count)
        if self._missing is None:
            self._missing = set(range(len(welcome.fragments)))
        if self._connect_by_s is not None:
            self._connect_by_s = now + self._first_values_s
        self._applies.stated(self.progress.pings)
        self._actions.append(Deliver(welcome, self.config))
        for plugin in self._plugins:
            plugin.welcomed(self, welcome)
        self._send_progress(now)
        ahead, self._ahead = self._ahead, {}
        for fragment, payload in ahead.values():
            self.receive(fragment, payload, now)

    def spoilt(self, fragment: int) -> None:
        """What came of that fragment is of no use, nor what came before: it is to come whole."""
        self._received.pop(fragment, None)

    def prepares(self, is_busy: bool, now: float) -> None:
        """Between its join and its first weights a learner runs the user's hooks, for as long as
        they take. Meanwhile the wait for the first fragments does not run out."""
        self._prepares = is_busy
        if self._connect_by_s is not None:
            self._connect_by_s = now + self._first_values_s

    def report_digests(self, digests: Sequence[str], now: float) -> None:
        """Answer `Welcome.compare`: now, and in each report until a fragment has come."""
        self._digests = tuple(digests)
        if self.phase == ATTACHED:
            self._send_progress(now)

    def has_all_fragments(self) -> None:
        """No first fragments are to come."""
        self._missing, self._connect_by_s = set(), None

    def withdraw_weights(self, now: float) -> None:
        """The module lacks the weights that were offered: join again, and get the global ones."""
        self.held = JoinState(self.held.step, self.held.odometer, (), ())
        self._missing, self._connect_by_s = None, now + self._first_values_s
        if self.phase in (JOINING, ATTACHED):
            self._join(now)

    def _refused(self, refused: Refused, now: float) -> None:
        if self.phase != JOINING or refused.number != self._number:
            return
        self.last_error = refused.reason
        if not refused.fatal and not refused.retry_s:  # the right syncer may come to this address
            self._reconnect(refused.reason)
        elif refused.fatal or not self._retry.refused(self._join_sent_s, refused.retry_s, now):
            self._fail(f"the syncer at {self.address} refused it: {refused.reason}")

    def _is_for_training(self, message: Message, now: float) -> bool:
        """Do what the link has to do with a message; whether the training side is to have it."""
        if isinstance(message, Fragment | Freeze | Pull) and not isinstance(message, Staged):
            self._installed = None
        if isinstance(message, Fragment):
            if message.version[0] < self.epoch:
                return False
            if self._connect_by_s is not None and self._missing is not None:
                self._missing.discard(message.fragment)
                self._connect_by_s = now + self._first_values_s if self._missing else None
            self.send(Received(generation=0, fragment=message.fragment, version=message.version))
            self._received[message.fragment] = message.version
            self._drop_closed(message.fragment, message.round)
            # the run has its first weights, perhaps from a faster learner
            self._uploads = {key: one for key, one in self._uploads.items() if key[0] != Initial}
        elif isinstance(message, Stay) and self._connect_by_s is not None:
            self._connect_by_s = now + self._first_values_s  # their upload has advanced
            return False
        elif isinstance(message, Pull | Freeze):
            return message.epoch >= self.epoch
        elif isinstance(message, Closed):
            self._drop_closed(message.fragment, message.round)
        elif isinstance(message, Verdict):
            self.last_error = f"round {message.round}: {message.reason}"
            self._drop_closed(message.fragment, message.key)
        elif isinstance(message, Released):
            self._drop(ENDED)
        elif not isinstance(message, FOR_TRAINING):
            plugins = [one for one in self._plugins if isinstance(message, one.messages)]
            return any([plugin.receive(message) for plugin in plugins])
        return True

    # ------------------------------------------------------------------ from the training side

    def report(self, held: JoinState, now: float, **progress: Any) -> None:
        """What the learner holds after a boundary, and its `progress`: see `ProgressReport.add`."""
        self.held = held
        if held.versions:
            self._given_up = ()
        urgent = self.progress.add(**progress)
        if self.phase == ATTACHED and (urgent or self.progress.is_due(now)):
            self._send_progress(now)

    def contribute(self, contribution: Contribution) -> None:
        """Queue for upload, in place of an older one of its kind and fragment. Word of a
        contribution waits behind it."""
        if self.phase != ATTACHED:
            return
        header = contribution.header
        kind = ContributionHeader if isinstance(header, ContributionHeader) else type(header)
        key = (kind, header.fragment)
        self._uploads.pop(key, None)  # the new one goes behind all others
        self._uploads[key] = contribution

    def say(self, message: Message) -> None:
        """Send now. While detached it is left out: the next join states what is held."""
        if isinstance(message, Applied):
            self._applies.said(message, self.progress.pings)
        elif isinstance(message, Installed):
            self._installed = message
        self.send(message)

    def send(self, message: Any) -> None:
        """Send under the current generation, if there is one."""
        if self.phase == ATTACHED:
            self._actions.append(SendToSyncer(replace(message, generation=self.generation)))

    def finish(self, held: JoinState, reason: str, now: float) -> None:
        """The last inner step is done. Said again with every report: one may be lost."""
        self.held = held
        self._finish = Finish(generation=0, step=held.step, odometer=held.odometer, reason=reason)
        if self.phase == ATTACHED:
            self._send_progress(now)

    def goodbye(self, reason: str) -> None:
        """The learner leaves now. It first reports its last steps, so that its successor does not
        draw their batches again."""
        if self.progress.fresh and self._finish is None:
            self._send_progress(self.progress.due_s(heartbeat_s=0.0))
        self.send(Goodbye(generation=0, reason=reason))
        self._drop(ENDED)

    # ------------------------------------------------------------------ uploads

    @property
    def has_uploads(self) -> bool:
        """Whether something waits for the data channel."""
        return bool(self._uploads) or any(plugin.has_upload for plugin in self._plugins)

    def next_upload(self) -> Contribution | None:
        """The next contribution to encode and send; ask only when the data channel is free."""
        if self.phase != ATTACHED or not self._uploads:
            return None
        return self._uploads.pop(next(iter(self._uploads)))

    def next_extra(self) -> tuple[Message, memoryview] | None:
        """What a plug-in sends while no contribution waits: the message and its bytes."""
        found = (plugin.next_upload(self.generation) for plugin in self._plugins)
        return next((one for one in found if one is not None), None)

    def header(
        self, contribution: Contribution, payload: Payload
    ) -> ContributionHeader | Initial | Contributed:
        """The header to send, under the current generation and with its payload described."""
        fields: dict[str, Any] = {"generation": self.generation, "payload": payload}
        if isinstance(contribution.header, ContributionHeader):
            fields["fingerprint"] = self.fingerprint
        return replace(contribution.header, **fields)

    def _drop_closed(self, fragment: int, upto: RoundKey) -> None:
        """Drop the queued contribution to that fragment, if its round takes no more."""
        waiting = self._uploads.get((ContributionHeader, fragment))
        if waiting is not None and waiting.header.key <= upto:
            del self._uploads[ContributionHeader, fragment]

    # ------------------------------------------------------------------ time

    def tick(self, now: float) -> None:
        """Do what is due: repeat a join, report, notice silence, give up at the deadline."""
        if self.phase == ENDED:
            return
        if self._prepares:
            self.prepares(True, now)
        if self._connect_by_s is not None and now >= self._connect_by_s:
            self._fail(self._why_it_gives_up())
        elif self.phase != OFFLINE and now >= self._heard_s + self._silence_s:
            self._reconnect(f"nothing heard for {self._silence_s:g} s")
        elif self.phase == JOINING and now >= self._join_due_s:
            if self._retry.again_s is None:
                self._send_join(now)
            else:
                self._join(now)  # it was refused: asked anew
        elif self.phase == ATTACHED and now >= self._progress_due_s:
            self._send_progress(now)

    def _why_it_gives_up(self) -> str:
        if self.phase == ATTACHED:
            return (
                f"the syncer at {self.address} answers, but its fragments did not come within "
                f"{self._first_values_s:.0f} s. Look at the syncer's log and at the network, and "
                "raise timeouts.connect if the link is only slow (in a script: connect_timeout)"
            )
        return (
            f"no syncer at {self.address}: not connected within {self._connect_timeout_s:g} s, "
            f"{self.attempts} attempts. Start it (with --stay for more than one fit), or "
            f"correct the address (DD_SYNCER). Last error: {self.last_error or 'no answer'}"
        )

    def next_deadline(self) -> float | None:
        """When `tick` is to be called at the latest; None: nothing is due."""
        if self.phase == ENDED:
            return None
        times = [] if self._connect_by_s is None else [self._connect_by_s]
        if self.phase != OFFLINE:
            times.append(self._heard_s + self._silence_s)
        if self.phase == JOINING:
            times.append(self._join_due_s)
        if self.phase == ATTACHED:
            times.append(self._progress_due_s)
        return min(times, default=None)

    def take(self) -> list[LinkAction]:
        """What is to be done now, in order; each is handed out once."""
        actions, self._actions = self._actions, []
        return actions

    @property
    def _silence_s(self) -> float:
        """After how much silence to connect anew. An unanswered join may have met a dead path. Once
        attached, answers may stand behind a large fragment for long, and the channel's own
        heartbeats notice a dead path."""
        timeouts = self.config.timeouts
        return timeouts.lease if self.phase == JOINING else timeouts.round

    @property
    def _join_due_s(self) -> float:
        return self._retry.due_s(self._join_sent_s, self.config.timeouts.heartbeat)

    @property
    def _progress_due_s(self) -> float:
        return self.progress.due_s(self.config.timeouts.heartbeat)

    # ------------------------------------------------------------------ pieces

    def _join(self, now: float) -> None:
        self._drop(JOINING)
        self._retry.again_s = None
        self._number += 1
        self._send_join(now)

    def _send_join(self, now: float) -> None:
        self._join_sent_s = now
        first, held = self.first_join, self.held
        continues = bool(held.versions)
        join = replace(
            first,
            number=self._number,
            run_id=self.run_id,
            generation=self.generation,
            epoch=self.epoch,
            started=self._started,
            config=self._settings,
            continues=continues,
            step=held.step,
            odometer=held.odometer,
            data_position=max(first.data_position, held.data_position),
            versions=held.versions,
            contents=held.contents if continues else self._given_up,
            sizes=self.sizes,
            received=tuple(
                self._received.get(index, NOTHING_HELD)
                for index in range(max(self._received, default=-1) + 1)
            ),
            pending=held.pending if continues else (),
            unheard=self._applies.all if continues else (),
            state_from="self" if continues else first.state_from,
        )
        for plugin in self._plugins:
            join = plugin.joining(join, first)
        self._actions.append(SendToSyncer(join))

    def _send_progress(self, now: float) -> None:
        report = self.progress.message(self.held, self.last_error, now)
        self.send(report if self._received else replace(report, digests=self._digests))
        for repeated in filter(None, (self._installed, self._finish)):
            self.send(repeated)

    def _drop(self, phase: str) -> None:
        self.phase, self._installed = phase, None
        self._uploads.clear()
        self._ahead.clear()
        for plugin in self._plugins:
            plugin.detached()

    def _reconnect(self, reason: str) -> None:
        self.last_error = reason
        self._drop(OFFLINE)
        self._actions.append(Reconnect(reason))

    def _fail(self, reason: str) -> None:
        self._drop(ENDED)
        self._actions.append(Fail(reason))


# --------------------------------------------------------------------- joins that are refused


@dataclass(slots=True)
class JoinRetry:
    """A join is refused where another process holds the id. That one may be dead, and the syncer
    not know it yet; by the end of its lease it does. Until then the join is tried again."""

    PAUSES_S = (0.25, 2.0)  # first and longest

    again_s: float | None = None  # when to join again; None: not refused
    until_s: float | None = None  # the lease that the first refusal found is over
    pause_s: float = PAUSES_S[0]

    def due_s(self, sent_s: float, repeat_s: float) -> float:
        """When the join sent at `sent_s` is repeated for want of an answer, or made anew."""
        return sent_s + repeat_s if self.again_s is None else self.again_s

    def refused(self, sent_s: float, retry_s: float, now: float) -> bool:
        """The join sent at `sent_s` was refused, to be tried again for `retry_s`. False: it was
        sent after all that time, so a living process holds the id."""
        if self.until_s is None:
            self.until_s = now + retry_s
        if sent_s >= self.until_s:
            return False
        self.again_s = min(now + self.pause_s, self.until_s)
        self.pause_s = min(2 * self.pause_s, self.PAUSES_S[1])
        return True


# --------------------------------------------------------------------- progress reports


@dataclass(slots=True)
class ProgressReport:
    """What has not been reported yet; some reports ask for an answer, to measure the round trip."""

    state: str = "training"
    seconds_stepping: float = 0.0
    fresh: bool = False  # something happened since the last report
    step_seconds: deque[float] = field(default_factory=lambda: deque(maxlen=MOST_STEPS_KEPT))
    boundary_seconds: deque[float] = field(default_factory=lambda: deque(maxlen=MOST_STEPS_KEPT))
    losses: deque[float] = field(default_factory=lambda: deque(maxlen=LOSSES))
    round_trips: deque[float] = field(default_factory=lambda: deque(maxlen=ROUND_TRIPS))
    round_trip_s: float = 0.0  # the latest, which any thread may read
    pings: int = 0  # reports that ask for an answer, numbered from 1
    _sent_s: float = float("-inf")
    _pinged_s: float = float("-inf")
    _unanswered: dict[int, float] = field(default_factory=dict)  # ping: when it was sent
    schedule: dict[str, Any] = field(default_factory=dict)  # fields of `Progress` about it
    logged: tuple[tuple[str, float], ...] = ()
    encode_seconds: deque[float] = field(default_factory=lambda: deque(maxlen=CODEC_TIMES))
    decode_seconds: deque[float] = field(default_factory=lambda: deque(maxlen=CODEC_TIMES))

    def add(
        self,
        state: str = "training",
        step_seconds: float | None = None,
        seconds_stepping: float = 0.0,
        loss: float | None = None,
        boundary_s: float | None = None,
        schedule: dict[str, Any] | None = None,
    ) -> bool:
        """Take in a boundary, and the step before it if there was one; True when the report is to
        be sent at once.

        `boundary_s`: what the boundary before that step took, without waits.
        """
        urgent = state != self.state
        self.schedule = schedule or self.schedule
        self.state, self.seconds_stepping, self.fresh = state, seconds_stepping, True
        if step_seconds is not None:
            self.step_seconds.append(step_seconds)
            if boundary_s is not None:
                self.boundary_seconds.append(boundary_s)
        if loss is not None:
            self.losses.append(loss)
        return urgent

    def is_due(self, now: float) -> bool:
        """Whether the last report is long enough ago for the next."""
        return now >= self._sent_s + SPACING_S

    def due_s(self, heartbeat_s: float) -> float:
        """When the next report is to go out."""
        return self._sent_s + (SPACING_S if self.fresh else heartbeat_s)

    def message(self, held: JoinState, last_error: str, now: float) -> Progress:
        """Everything since the last report."""
        ping = 0
        if now >= self._pinged_s + PING_EVERY_S:
            self.pings += 1
            ping, self._pinged_s = self.pings, now
            self._unanswered[ping] = now
            self._unanswered.pop(ping - ROUND_TRIPS, None)  # lost
        report = Progress(
            generation=0,
            step=held.step,
            odometer=held.odometer,
            data_position=held.data_position,
            state=self.state,
            step_seconds=tuple(self.step_seconds),
            boundary_seconds=tuple(self.boundary_seconds),
            seconds_stepping=self.seconds_stepping,
            losses=tuple(self.losses),
            logged=self.logged,
            ping=ping,
            rtt_ms=1000.0 * median(self.round_trips) if self.round_trips else None,
            last_error=last_error,
            **self.schedule,
            reloading=not held.versions,
            codec_s=max(median(self.encode_seconds or [0.0]), median(self.decode_seconds or [0.0])),
        )
        self.step_seconds.clear()
        self.boundary_seconds.clear()
        self.fresh, self._sent_s, self.logged = False, now, ()
        return report

    def pong(self, ping: int, now: float) -> None:
        """The answer to a ping."""
        sent_s = self._unanswered.pop(ping, None)
        if sent_s is not None:
            self.round_trip_s = now - sent_s
            self.round_trips.append(self.round_trip_s)


class UnacknowledgedApplies:
    """Applies that the syncer may not have heard of: the next join states them for its tape, which
    otherwise would lack what changed the parameters, and no replay could be exact.

    Control messages arrive in order. So what was said before a numbered report has come in when
    that report is answered.
    """

    MOST = 512  # while nothing is heard no fragment comes either, so it is never so many

    def __init__(self) -> None:
        self._said: deque[tuple[int, ApplyDone]] = deque(maxlen=self.MOST)

    def said(self, applied: Applied, ping: int) -> None:
        """It was sent (or could not be) after the report numbered `ping`."""
        self._said.append((ping, (applied.step, applied.fragment, applied.version)))

    def answered(self, ping: int) -> None:
        """The answer to that report has come, on the connection it was sent on."""
        while self._said and self._said[0][0] < ping:
            self._said.popleft()

    def stated(self, ping: int) -> None:
        """A join with all of them was answered; a syncer that dies now may still forget them."""
        self._said = deque(((ping, done) for _, done in self._said), self.MOST)

    @property
    def all(self) -> tuple[ApplyDone, ...]:
        """In the order in which they were done."""
        return tuple(done for _, done in self._said)
