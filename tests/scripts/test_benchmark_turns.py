"""Loops that take turns: their order, whose time a turn has, and failures."""

import multiprocessing
import platform
import threading
import time
from functools import partial

import pytest
import turns
from turns import in_turns

pytestmark = [
    pytest.mark.unit,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the benchmarks need glibc"),
]


def writes(file, letter, count, end_turn):
    for _ in range(count):
        with file.open("a") as opened:
            opened.write(letter)
        end_turn()


def test_loops_alternate_and_the_warm_up_is_left_out(tmp_path):
    file = tmp_path / "order"
    found = in_turns([partial(writes, file, "a", 3), partial(writes, file, "b", 5)], warm_up=2)
    assert file.read_text() == "abababbb"
    assert [len(one) for one in found] == [1, 3]


def test_a_background_thread_runs_only_in_the_turns_of_its_loop():
    ticks = multiprocessing.get_context("fork").RawValue("q")

    def tick():
        while True:
            ticks.value += 1

    def with_thread(end_turn):
        threading.Thread(target=tick, daemon=True).start()
        for _ in range(3):
            before = ticks.value
            while ticks.value == before:
                time.sleep(0.001)
            end_turn()

    def watches(end_turn):
        seen = 0
        for _ in range(3):
            assert ticks.value > seen
            seen = ticks.value
            time.sleep(0.02)
            assert ticks.value == seen
            end_turn()

    assert [len(one) for one in in_turns([with_thread, watches], warm_up=0)] == [3, 3]


@pytest.mark.parametrize(
    ("fault", "longest_s", "status"),
    [(partial(int, "x"), 60, "1"), (partial(time.sleep, 60), 1, "-14")],
)
def test_a_loop_that_fails_or_hangs_ends_all(tmp_path, monkeypatch, fault, longest_s, status):
    monkeypatch.setattr(turns, "LONGEST_TURN_S", longest_s)

    def fails(end_turn):
        end_turn()
        fault()

    before = set(multiprocessing.active_children())
    with pytest.raises(RuntimeError, match=f"status {status};"):
        in_turns([partial(writes, tmp_path / "order", "a", 9), fails], warm_up=0)
    assert set(multiprocessing.active_children()) <= before
