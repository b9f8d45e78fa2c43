"""Attempts at a channel: short, where the syncer was; patience with a silent path. What came."""

from __future__ import annotations

import weakref
from types import SimpleNamespace

import pytest
import torch

from dd_lightning.learner import comm
from dd_lightning.learner.comm import (
    FIRST_S,
    GENEROUS_EVERY,
    LONGEST_S,
    MOST_PATIENCE_S,
    MOST_S,
    SHORTEST_S,
    Bounds,
    Delivery,
    Dialer,
    Inbox,
)
from dd_lightning.protocol.config import Timeouts
from dd_lightning.protocol.messages import FinishNow, Fragment, Payload

pytestmark = pytest.mark.unit


class Place(str):
    """What a rendezvous tells of a run's only syncer."""

    part = (0, 1)


class World:
    """A rendezvous and a syncer; `error` is what the next attempts end with."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.handshake_s = 0.0, 0.2
        self.looked: list[float] = []  # the time it was given
        self.bounds: list[Bounds] = []
        self.where: list[str] = []
        self.at = self.named = Place("here")
        self.error: OSError | None = None
        monkeypatch.setattr(comm, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(comm, "locate", lambda _: self.named)
        monkeypatch.setattr(comm, "lookup", self._look_up)
        monkeypatch.setattr(comm, "LearnerChannel", self._open)
        self.dialer = Dialer("the run's folder", (), "", Timeouts)

    def _look_up(self, _, timeout_s):
        self.looked.append(timeout_s)
        return self.at

    def _open(self, found, dial_timeout_s, connect_timeout_s, **_):
        self.where.append(found)
        self.bounds.append(Bounds(dial_timeout_s, connect_timeout_s))
        if self.error is not None:
            raise self.error
        if found != self.at:
            raise ConnectionRefusedError
        self.now += self.handshake_s
        return SimpleNamespace(was_silent=False, close=lambda: None)

    def attempts(self, count: int, error: OSError) -> None:
        self.error = error
        for _ in range(count):
            with pytest.raises(type(error)):
                self.dialer()
        self.error = None


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)


def test_the_first_attempt_is_patient_and_later_ones_are_short(world) -> None:
    world.handshake_s = 0.1
    world.dialer()
    world.attempts(5, TimeoutError())
    assert world.bounds[0] == Bounds(FIRST_S, FIRST_S)
    assert len(world.looked) == 1  # not again: the rendezvous may be as dead as the path
    assert world.bounds[1] == Bounds(SHORTEST_S, SHORTEST_S)
    assert [one.dial_s for one in world.bounds[1:]] == [SHORTEST_S, *[LONGEST_S] * 4]
    assert [one.whole_s for one in world.bounds[1:]] == [SHORTEST_S, LONGEST_S, *[MOST_S] * 3]


def test_a_long_way_gets_the_time_its_handshake_takes_but_no_longer_for_tcp(world) -> None:
    world.handshake_s = 0.9
    world.dialer()
    world.attempts(1, TimeoutError())
    assert world.bounds[1] == Bounds(LONGEST_S, pytest.approx(2.7))


def test_whoever_closes_is_not_the_syncer_any_more(world) -> None:
    world.dialer()
    world.at = Place("there")
    world.dialer()
    assert world.where == ["here", "here", "there"]
    assert len(world.looked) == 2


def test_after_many_attempts_without_an_answer_the_rendezvous_is_asked(world) -> None:
    world.dialer()
    world.attempts(GENEROUS_EVERY - 1, TimeoutError())
    assert len(world.looked) == 1
    world.at = Place("there")
    world.dialer()
    assert len(world.looked) == 2 and world.where[-1] == Place("there")
    assert world.bounds[-1] == Bounds(FIRST_S, FIRST_S)


def test_where_the_address_has_changed_the_syncer_is_looked_up_at_once(world) -> None:
    world.dialer()
    world.attempts(2, TimeoutError())  # its machine is gone, and nobody says so
    assert len(world.looked) == 1
    world.at = world.named = Place("there")
    world.dialer()
    assert len(world.looked) == 2 and world.where[-1] == Place("there")


def test_a_refused_key_is_not_looked_up_again(world) -> None:
    world.dialer()
    world.attempts(1, PermissionError())
    assert len(world.looked) == 1


def test_patience_doubles_with_each_false_alarm_until_an_alarm_was_true(world) -> None:
    world.dialer.attempts.timeouts = lambda: Timeouts(silence=3.0)
    seen = []
    for _ in range(4):
        channel = world.dialer()
        seen.append(world.dialer.attempts.patience_s())
        channel.was_silent = True  # the path answers the next attempt at once
    assert seen == [3.0, 6.0, MOST_PATIENCE_S, MOST_PATIENCE_S]
    world.attempts(1, TimeoutError())
    world.dialer()
    assert world.dialer.attempts.patience_s() == 3.0


def test_a_connection_that_ended_otherwise_is_no_false_alarm(world) -> None:
    world.dialer()
    world.dialer()
    assert world.dialer.attempts.patience_s() == Timeouts().silence


def test_a_folder_that_is_away_for_a_while_is_no_wrong_address(world, monkeypatch) -> None:
    def away(_):
        raise ValueError("neither an address nor a folder")

    there = comm.locate
    monkeypatch.setattr(comm, "locate", away)
    with pytest.raises(ValueError, match="neither"):
        world.dialer()  # it never was there
    monkeypatch.setattr(comm, "locate", there)
    world.dialer()
    monkeypatch.setattr(comm, "locate", away)
    with pytest.raises(ConnectionError, match="away for now"):
        world.dialer()


def test_of_the_versions_that_wait_only_the_newest_is_kept() -> None:
    """Nobody reads while a learner validates."""

    def fragment(number, version):
        message = Fragment(
            generation=1,
            fragment=number,
            version=(1, version),
            round=(1, version),
            merged_upto=None,
            payload=Payload(codec="none", kind="values", parts=(), num_bytes=0, digest=""),
        )
        return Delivery(message, torch.zeros(1), 0.0)

    inbox, told = Inbox(), Delivery(FinishNow(generation=1, reason=""), None, 0.0)
    held = [fragment(0, 1), fragment(1, 1), told, fragment(0, 2), fragment(0, 3), fragment(1, 0)]
    gone = weakref.ref(held[3].payload)
    for one in held:
        inbox.put(one)
    expected = [held[1], told, held[4], held[5]]
    del held, one
    assert gone() is None
    assert [inbox.take() for _ in expected] == expected
    assert inbox.is_empty and inbox.take() is None and inbox.take(0.001) is None
