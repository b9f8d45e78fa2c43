"""A launcher waits for a large checkpoint for as long as bytes move."""

import os

import pytest

from dd_lightning.supervision.patience import Patience, bytes_moved

pytestmark = pytest.mark.unit
HOUR_S = 3600


def given_up_at(moved):
    now = 0
    patience = Patience(60, lambda: [moved(now)], clock=lambda: now)
    while not patience.is_over():
        now += 1
        assert now < 10 * HOUR_S
    return now


def test_it_ends_a_timeout_after_the_last_progress():
    assert given_up_at(lambda now: (10**8 * min(now, HOUR_S), 0)) == HOUR_S + 61


def test_a_log_is_no_progress():
    assert given_up_at(lambda now: (0, 10**4 * now)) == 61


def test_what_was_written_may_take_long_to_reach_the_disk():
    assert given_up_at(lambda now: (0, 10**10 * min(now, 10))) == 10 + 500 + 61


def test_the_kernel_tells_what_a_process_writes(tmp_path):
    _, before = bytes_moved(os.getpid())
    (tmp_path / "file").write_bytes(bytes(10**6))
    assert bytes_moved(os.getpid())[1] >= before + 10**6
