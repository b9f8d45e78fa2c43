"""ZeroMQ's monitor names a connection by its descriptor, which may be another file's by then."""

import socket

import pytest
import zmq

from dd_lightning.transport.syncer_channel import Connections, shut_down

pytestmark = pytest.mark.unit


def test_a_local_socket_in_the_place_of_a_closed_connection_is_left_alone():
    one, other = socket.socketpair()
    with one, other:
        connections = Connections()
        connections.feed([(zmq.Event.ACCEPTED, one.fileno())])
        (connection,) = connections.open
        shut_down(connection)
        assert connection.peer == "unknown" and one.send(b"x") == 1
