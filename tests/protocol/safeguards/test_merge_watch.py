"""A learner that is not merged says so with the cause, ever more rarely, and dials again."""

import logging
from unittest.mock import Mock

import pytest

from dd_lightning.learner.comm import CommThread, Dialer
from dd_lightning.protocol.config import Timeouts
from dd_lightning.protocol.learner_core import JoinState
from dd_lightning.protocol.messages import Pong, Refused, Verdict
from dd_lightning.transport.frames import Arrival, Disconnected
from dd_lightning.transport.learner_channel import KeyRefused
from dd_lightning.transport.rendezvous import ProtocolMismatch
from tests.unit.test_learner_link import WELCOME, attached, new_link

pytestmark = pytest.mark.unit
ROUND_S = int(Timeouts().round)


@pytest.fixture(autouse=True)
def only_warnings(caplog):
    """An earlier test of this process may have lowered the level."""
    caplog.set_level(logging.WARNING, logger="dd_lightning.learner.comm")


class Driven(CommThread):
    """Without its thread, on a clock of its own."""

    def __init__(self, link):
        super().__init__(link, Mock(), ())
        self.time_s, self.channel = 2.0, Mock()
        self.now = lambda: self.time_s
        link.has_all_fragments()

    def hear(self, message):
        self.receive(Arrival("s", message, None, 0))

    def live(self, seconds, *messages, trains=True):
        """The syncer says these every second."""
        for _ in range(seconds):
            self.time_s += 1
            self.link.held = JoinState(self.link.held.step + trains, 0, (), ())
            for message in messages:
                self.hear(message)
            self.turn()


def pong(stalled=""):
    return Pong(generation=WELCOME.generation, ping=0, stalled=stalled)


def test_a_learner_that_is_merged_says_nothing(caplog):
    Driven(attached()).live(5 * ROUND_S, pong())
    assert caplog.messages == []


def test_where_uploads_do_not_arrive_it_warns_with_the_cause_and_dials_again(caplog):
    comm = Driven(attached())
    channel = comm.channel
    comm.live(1, pong("its uploads do not arrive"))
    (warning,) = caplog.messages
    assert "merges none of its work: its uploads do not arrive" in warning
    assert channel.close.called and not comm.link.is_connected


def test_where_uploads_are_turned_down_it_stays_and_warns_ever_more_rarely(caplog):
    comm = Driven(attached())
    late = Verdict(generation=WELCOME.generation, epoch=2, round=1, fragment=0, reason="late")
    warnings = []
    for _ in range(8):
        comm.live(ROUND_S, late, pong("too late"))
        warnings.append(len(caplog.messages))
    assert warnings == [1, 2, 2, 3, 3, 3, 3, 4]
    assert comm.link.is_connected


@pytest.mark.parametrize("trains", [True, False])
def test_without_a_syncer_it_warns_after_a_round_if_it_trains(caplog, trains):
    comm = Driven(attached())
    comm.live(1, pong())
    comm.receive(Disconnected("s", "a dead path"))
    comm.live(ROUND_S - 1, trains=trains)
    assert caplog.messages == []
    comm.live(1, trains=trains)
    said = (
        "has trained 60 steps in 60 s without its syncer at tcp://h:1, and keeps dialling: a dead"
    )
    assert [said in message for message in caplog.messages] == [True] * trains


@pytest.mark.parametrize("error", [KeyRefused("revoked"), ProtocolMismatch("protocol 10")])
def test_a_refusal_ends_a_new_learner_at_once_and_warns_one_that_trains(caplog, error):
    new = Driven(new_link())
    new.not_connected(error)
    assert str(error) in new.failed and caplog.messages == []
    trains = Driven(attached())
    for _ in range(3):
        trains.not_connected(error)
    assert not trains.failed
    assert caplog.messages == [f"this learner trains on alone and dials again: {error}"]


def test_a_syncer_that_is_the_wrong_one_is_named_at_once(caplog):
    comm = Driven(attached())
    comm.connected(Mock())
    comm.hear(Refused(number=2, reason="its epoch is older", fatal=False))
    assert caplog.messages == ["this learner trains on alone and dials again: its epoch is older"]


@pytest.mark.parametrize(("given", "paces"), [("", False), ("True", True), ("0", False)])
def test_uploads_are_paced_only_on_request(monkeypatch, given, paces):
    monkeypatch.setenv("DD_PACE", given)
    monkeypatch.setattr("dd_lightning.learner.comm.LearnerChannel", channel := Mock())
    Dialer("tcp://h:1", (), "", Timeouts)._open(Mock(), session="")
    assert (channel.call_args.kwargs["pace"] is not None) == paces
