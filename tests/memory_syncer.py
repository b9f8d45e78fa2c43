"""A syncer without sockets: the real core and merger behind channels in memory.

For tests of the learner's side with real Trainers as threads; the wire's encoding is real too.
"""

from __future__ import annotations

import contextlib
import threading
import time
from contextlib import contextmanager

from dd_lightning.algorithm.outer import build_outer_optimizer
from dd_lightning.protocol import actions as act
from dd_lightning.protocol.cuts import Cuts
from dd_lightning.protocol.donations import Donations
from dd_lightning.protocol.messages import (
    ContributionHeader,
    Initial,
    decode_at_learner,
    decode_at_syncer,
    encode,
)
from dd_lightning.protocol.syncer_core import SyncerCore
from dd_lightning.syncer.module import Merger, Theta
from dd_lightning.transport.frames import Arrival, Disconnected
from dd_lightning.transport.payload import PayloadCodec, PayloadError, encode_values, require_finite

TICK_S = 0.002
LAST_DOWNLOAD_S = 60.0


class MemoryChannel:
    """What `LearnerChannel` is for the comm thread."""

    def __init__(self, syncer, session):
        self.syncer, self.session = syncer, session
        self._events, self._condition, self._woken = [], threading.Condition(), False

    def poll(self, timeout_s):
        with self._condition:
            self._condition.wait_for(lambda: self._events or self._woken, timeout_s)
            events, self._events, self._woken = self._events, [], False
            return events

    def put(self, event):
        with self._condition:
            self._events.append(event)
            self._condition.notify()

    def send(self, message, payload=None):
        return self.syncer.receive(self, encode(message), payload)

    def can_upload(self):
        return True

    def wake(self):
        with self._condition:
            self._woken = True
            self._condition.notify()

    def close(self):
        self.syncer.closed(self)


class MemorySyncer:
    """`addresses` of channels are what `peer_address` says; `reachable = False` refuses dials,
    which are counted."""

    def __init__(self, config, peer_address="127.0.0.1", run_id="run"):
        self.core = SyncerCore(config, run_id=run_id, epoch=1, plugins=(Cuts(), Donations()))
        self.config, self.peer_address = config, peer_address
        self.tape, self.done, self.reachable, self.refused = [], False, True, 0
        self.uploaded = []  # (message type, bytes of its payload)
        self.downloaded = []  # bytes of each fragment that was sent
        self.merger = self.theta = None
        self.initial, self._channels, self._sessions = {}, {}, 0
        self._lock, self._stop = threading.RLock(), threading.Event()
        self._started = time.monotonic()
        self._ticker = threading.Thread(target=self._tick, daemon=True)

    @contextmanager
    def running(self):
        self._ticker.start()
        try:
            yield self
        finally:
            self._stop.set()
            self._ticker.join(5)

    def now(self):
        return time.monotonic() - self._started

    def dial(self):
        if not self.reachable:
            self.refused += 1
            raise ConnectionRefusedError("nobody listens")
        with self._lock:
            self._sessions += 1
            channel = MemoryChannel(self, str(self._sessions))
            self._channels[channel.session] = channel
            return channel

    def cut(self):
        """End every connection."""
        with self._lock:
            for channel in list(self._channels.values()):
                channel.put(Disconnected(channel.session, "cut"))
                self.closed(channel)

    def _has_last_download(self):
        with self._lock:
            return not self.done and any(one.released for one in self.core.run.live)

    def events(self, kind):
        # A busy machine can look like a thin link, whose last download goes on after the fit.
        deadline = time.monotonic() + LAST_DOWNLOAD_S
        while kind == "ledger" and self._has_last_download():
            assert time.monotonic() < deadline, "a released learner does not leave"
            time.sleep(TICK_S)
        with self._lock:
            return [fields for event, fields in self.tape if event == kind]

    def receive(self, channel, header, payload):
        with self._lock:
            if channel.session not in self._channels:
                return False
            message = decode_at_syncer(header)
            if payload is not None:
                self.uploaded.append((type(message).__name__, memoryview(payload).nbytes))
            try:
                payload = self._decode(message, payload)
            except PayloadError as error:
                self.core.refuse_payload(channel.session, message, error.reason, self.now())
            else:
                self.core.receive(channel.session, message, self.now(), payload, self.peer_address)
            self._carry_out()
            return True

    def closed(self, channel):
        with self._lock:
            if self._channels.pop(channel.session, None) is not None:
                self.core.disconnected(channel.session, self.now())
                self._carry_out()

    def _tick(self):
        while not self._stop.wait(TICK_S):
            with self._lock:
                self.core.tick(self.now())
                self._carry_out()

    def _decode(self, message, payload):
        if not isinstance(message, ContributionHeader | Initial):
            return payload  # of a piece of inner state
        layout, whole = self.core.run.layout, isinstance(message, Initial)
        codec = PayloadCodec(layout.tensors, layout.fragments, self.config.algorithm.codec)
        values = codec.open(message.fragment, message.payload, payload, whole=whole)
        require_finite(values)
        return values

    def _carry_out(self):
        while actions := self.core.take():
            for action in actions:
                getattr(self, "_" + type(action).__name__.lower())(action)

    def _send(self, action, payload=None):
        channel = self._channels.get(action.session)
        if channel is not None:
            message = decode_at_learner(encode(action.message))
            channel.put(Arrival(action.session, message, payload, 0))

    def _sendfragment(self, action):
        message, sent = self.merger.published[action.fragment].message(action)
        self.downloaded.append(sent.data.nbytes)
        self._send(act.Send(action.session, message), sent.data)

    def _merge(self, job):
        merged = self.merger.merge(job, self.optimizer)
        self.core.merged(job, merged.result, self.now())

    def _setinitial(self, action):
        self.initial |= action.values
        layout = self.core.run.layout
        expected = {name for names in layout.fragments for name in names} - {*layout.frozen}
        if expected <= self.initial.keys():
            self.theta = Theta(layout, self.initial)
            self.merger = Merger(
                self.theta,
                self.config.algorithm,
                list(self.core.run.versions),
                lambda: True,
            )
            self.optimizer = build_outer_optimizer(
                self.theta.root.parameters(), self.config.algorithm.outer
            )
        digest = encode_values(action.values).payload.digest
        self.core.initialized(action.fragment, self.now(), digest)

    def _forget(self, action):
        self.merger.published[action.fragment].forget(action.version)

    def _storeresult(self, action):
        """Tests of the export have a real syncer."""

    def _relaystate(self, action):
        self._send(act.Send(action.session, action.message), action.payload)

    def _record(self, action):
        self.tape.append((action.event, action.fields))

    def _writecheckpoint(self, action):
        self.core.checkpointed(action.state, self.now())

    def _warn(self, action):
        self.tape.append(("warning", {"text": action.text}))

    def _done(self, action):
        self.done = True

    def parameters(self):
        """Copies of Θ by name."""
        with self._lock:
            return {n: p.detach().clone() for n, p in self.theta.root.named_parameters()}


@contextmanager
def memory_syncers(monkeypatch):
    """A function that makes a syncer of a configuration; every strategy then reaches it."""
    with contextlib.ExitStack() as stack:

        def start(config, **options):
            running = MemorySyncer(config, **options)
            dialer = "dd_lightning.learner.comm.Dialer"
            monkeypatch.setattr(dialer, lambda *_: running.dial)
            return stack.enter_context(running.running())

        yield start
