"""Descriptors that are used again: which connection a first frame belongs to."""

from __future__ import annotations

import socket

import pytest
from zmq import Event

from dd_lightning.transport.frames import OTHER_MECHANISM, WRONG_KEY
from dd_lightning.transport.syncer_channel import Connections

pytestmark = pytest.mark.unit
FAILURES = {
    "no greeting": [(Event.HANDSHAKE_FAILED_NO_DETAIL, 104)],
    "another key": [(Event.HANDSHAKE_FAILED_PROTOCOL, WRONG_KEY)],
    "no key": [(Event.HANDSHAKE_FAILED_PROTOCOL, OTHER_MECHANISM)],
    "not allowed": [(Event.HANDSHAKE_FAILED_AUTH, 400)],
}


@pytest.fixture
def descriptor():
    with socket.socket() as one:
        yield one.fileno()


@pytest.mark.parametrize("failure", FAILURES)
def test_a_frame_is_not_of_one_whose_handshake_failed(descriptor, failure):
    connections = Connections()
    connections.feed([(Event.ACCEPTED, descriptor), *FAILURES[failure]])
    connections.feed([(Event.DISCONNECTED, descriptor), (Event.ACCEPTED, descriptor)])
    learner = connections.bind(b"identity", descriptor, lambda: True)
    assert learner is not None and not learner.closed
    (stranger,) = connections.take_unnamed()
    assert stranger.closed and not stranger.identity
    assert connections.feed([(Event.DISCONNECTED, descriptor)]) == [learner]


def used_twice(descriptor):
    connections = Connections()
    connections.feed([(Event.ACCEPTED, descriptor), (Event.DISCONNECTED, descriptor)])
    connections.feed([(Event.ACCEPTED, descriptor)])
    return connections


@pytest.mark.parametrize("order", [(b"gone", b"there"), (b"there", b"gone"), (b"there",)])
def test_the_frames_of_two_on_one_descriptor_come_in_any_order(descriptor, order):
    connections = used_twice(descriptor)
    for identity in order:
        found = connections.bind(identity, descriptor, lambda name=identity: name == b"there")
        assert found.closed == (identity == b"gone")
    assert len(connections.take_unnamed()) == 2 - len(order)


def test_a_late_frame_of_an_ended_session_does_not_name_the_next_connection(descriptor):
    connections = Connections()
    connections.feed([(Event.ACCEPTED, descriptor)])
    connections.bind(b"gone", descriptor, lambda: True)
    connections.feed([(Event.DISCONNECTED, descriptor), (Event.ACCEPTED, descriptor)])
    assert connections.bind(b"gone", descriptor, lambda: False) is None
    assert connections.open == [connections.bind(b"there", descriptor, lambda: True)]


def test_a_connection_that_two_seem_to_be_on_is_closed(descriptor):
    connections = used_twice(descriptor)
    mistaken = connections.bind(b"gone", descriptor, lambda: True)  # ZeroMQ did not know yet
    assert connections.bind(b"there", descriptor, lambda: True) is None
    assert mistaken.verdict


@pytest.mark.parametrize("denied", [1, 3])
def test_a_denial_is_of_one_that_closes_later_whichever(denied):
    connections = Connections()
    with socket.socket() as one, socket.socket() as other:
        descriptors = one.fileno(), other.fileno()
        connections.feed([(Event.ACCEPTED, fd) for fd in descriptors])
        connections.feed([(Event.HANDSHAKE_FAILED_AUTH, 400)] * denied)
        connections.feed([(Event.DISCONNECTED, fd) for fd in descriptors])
        failed = [connection.fault is not None for connection in connections.take_unnamed()]
    assert failed == [True, denied > 1]
