"""The two rules of style that `make lint` adds to ruff's."""

import pytest
from check_style import findings

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    "source",
    [
        "names = [one.name for one in members]",
        "def size(one): ...",
        "key = lambda one: one.step",
        "run, now = self.run, clock()",
        "self.steps, self.tokens = 0, 0",
    ],
)
def test_a_habit_is_found(source):
    assert [line for line, _ in findings(f"import os\n{source}")] == [2]


@pytest.mark.parametrize(
    "source",
    [
        "a, b = b, a",
        "taken, self.queue = self.queue, []  # a pair",
        "self.queue, taken = [], self.queue",
        "host, port = address",
        "first, *others = 1, 2, 3",
        "phone = settings.one",
    ],
)
def test_swaps_pairs_and_unpacking_pass(source):
    assert not list(findings(source))
