"""The comm thread goes on reporting while a fragment is encoded or decoded, or its log hangs."""

import queue
import threading
import time

import pytest
import torch
from msgspec.structs import replace

from dd_lightning.learner import comm as comm_module
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.learner_link import LearnerLink
from dd_lightning.protocol.messages import (
    Contribution,
    Fragment,
    Initial,
    Join,
    Progress,
    Pull,
    Rejoin,
    TensorInfo,
    Welcome,
)
from dd_lightning.transport.frames import Arrival, Disconnected
from dd_lightning.transport.payload import PayloadCodec, encode_values
from dd_lightning.transport.versions import ReceivedVersions
from tests.unit.test_learner_link import JOIN, WELCOME

pytestmark = pytest.mark.unit
WAIT_S = 30
CONFIG = SyncerConfig.load({"timeouts": {"heartbeat": 0.01}}).to_dict()


class Syncer:
    """A channel that welcomes every join under a new generation."""

    def __init__(self):
        self.events, self.sent = queue.SimpleQueue(), queue.SimpleQueue()
        tensors = (TensorInfo("a", (2,)), TensorInfo("b", (2,)))
        link = LearnerLink(JOIN, now=time.monotonic())
        self.comm = comm_module.CommThread(link, lambda: self, tensors)

    def poll(self, timeout_s):
        try:
            return self.events.get(timeout=timeout_s)
        except queue.Empty:
            return []

    def send(self, message, payload=None):
        if isinstance(message, Join):
            self.say(
                replace(WELCOME, number=message.number, generation=message.number, config=CONFIG)
            )
        self.sent.put(message)
        return True

    def can_upload(self):
        return True

    def wake(self):
        self.events.put([])

    close = wake

    def say(self, message, payload=None):
        self.events.put([Arrival("s", message, payload, 0)])

    def next_sent(self, kind):
        deadline = time.monotonic() + WAIT_S
        while not isinstance(message := self.sent.get(timeout=WAIT_S), kind):
            assert time.monotonic() < deadline
        return message

    def hears_heartbeats(self):
        return all(self.next_sent(Progress) for _ in range(self.sent.qsize() + 5))

    def upload(self, fragment):
        values = {"ab"[fragment]: torch.ones(2)}
        initial = Contribution(Initial(generation=0, fragment=fragment), values)
        self.comm.call(self.comm.link.contribute, initial)


@pytest.fixture
def syncer():
    syncer = Syncer()
    syncer.comm.start()
    assert isinstance(syncer.comm.next(WAIT_S).message, Welcome)
    yield syncer
    assert syncer.comm.stop(WAIT_S)


@pytest.fixture
def stall(monkeypatch, syncer):
    """Make a method hang. Returns the events that it has begun, and that it may go on."""
    has_begun, may_go_on = threading.Event(), threading.Event()

    def stall(owner, name):
        method = getattr(owner, name)

        def hanging(*arguments):
            has_begun.set()
            may_go_on.wait(2 * WAIT_S)
            return method(*arguments)

        monkeypatch.setattr(owner, name, hanging)
        return has_begun, may_go_on

    yield stall
    may_go_on.set()


@pytest.mark.parametrize("rejoins", [False, True])
def test_an_upload_leaves_after_its_encoding_unless_its_generation_is_over(syncer, stall, rejoins):
    has_begun, may_go_on = stall(PayloadCodec, "encode")
    syncer.upload(0)
    assert has_begun.wait(WAIT_S) and syncer.hears_heartbeats()
    if rejoins:
        syncer.say(Rejoin(generation=1))
        assert syncer.comm.next(WAIT_S).message.generation == 2
    syncer.upload(1)
    may_go_on.set()
    assert syncer.next_sent(Initial).fragment == (1 if rejoins else 0)


def test_nothing_overtakes_a_fragment_that_is_decoded_and_few_wait_behind_it(syncer, stall):
    has_begun, may_go_on = stall(ReceivedVersions, "take")
    whole, about = encode_values({"a": torch.ones(2)}), {"generation": 1, "merged_upto": None}
    fragment = Fragment(fragment=0, version=(2, 1), round=(2, 1), payload=whole.payload, **about)
    pull = Pull(epoch=2, round=2, fragment=0, base=(2, 1), **about)
    for _ in range(6):
        syncer.say(fragment, whole.data)
        syncer.say(pull)
    assert has_begun.wait(WAIT_S) and syncer.hears_heartbeats()
    assert not syncer.comm.has_news and syncer.events.qsize() > 6
    may_go_on.set()
    assert [syncer.comm.next(WAIT_S).message for _ in range(12)] == 6 * [fragment, pull]
    assert syncer.hears_heartbeats() and syncer.next_sent(Progress).codec_s > 0


def test_a_log_that_hangs_keeps_no_learner_from_its_run(syncer, stall):
    has_begun, _ = stall(comm_module.log, "log")
    syncer.events.put([Disconnected("s", "reset")])
    assert has_begun.wait(WAIT_S) and syncer.hears_heartbeats()


def test_the_error_of_a_codec_reaches_training(syncer, monkeypatch):
    monkeypatch.setattr(PayloadCodec, "encode", lambda *_: 1 / 0)
    syncer.upload(0)
    with pytest.raises(RuntimeError, match="ZeroDivisionError"):
        for _ in range(100 * WAIT_S):
            syncer.comm.next(0.01)
