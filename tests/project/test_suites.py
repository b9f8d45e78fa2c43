"""The rule that says which `make` target runs a test."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests import suites
from tests.draws import each_seed, in_turn

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("file", "name", "markers", "suite", "is_imported"),
    [
        ("new/test_a.py", "test_x", "unit", "short", True),
        ("new/test_a.py", "test_x", "integration", "long", True),
        ("new/test_a.py", "test_x", "", "long", True),
        ("heavy/test_a.py", "test_x", "unit", "long", False),
        ("heavy/test_b.py", "test_x[1]", "integration", "short", True),
        ("heavy/test_b.py", "test_x[2]", "integration slow", "slow", True),
        ("heavy/test_b.py", "test_xy", "unit", "long", True),
    ],
)
def test_the_most_exact_entry_decides(monkeypatch, file, name, markers, suite, is_imported):
    monkeypatch.setattr(suites, "LISTED", {"heavy": "long", "heavy/test_b.py::test_x": "short"})
    marks = [SimpleNamespace(name=one) for one in markers.split()]
    item = SimpleNamespace(path=suites.TESTS / file, name=name, iter_markers=lambda: marks)
    assert suites.suite_of(item) == suite
    assert suites.has_no_short_test(item.path) != is_imported


def test_what_is_listed_exists():
    for entry, suite in suites.LISTED.items():
        file, _, function = entry.partition("::")
        assert suite in ("short", "long") and (suites.TESTS / file).exists(), entry
        assert not function or f"def {function}(" in (suites.TESTS / file).read_text(), entry


def test_one_variable_draws_more_slow_cases_and_a_seed_that_failed_stays(monkeypatch):
    def slow_seeds(factor):
        monkeypatch.setenv("TEST_DRAWS", factor)
        quick, *slow = each_seed(quick=1, slow=2, once_failed=(4, 77)).args[1]
        assert quick == 0 and {one.marks[0].name for one in slow} == {"slow"}
        return [one.values[0] for one in slow]

    assert slow_seeds("") == [1, 2, 4, 77]
    assert slow_seeds("3") == [1, 2, 3, 4, 5, 6, 77]
    with pytest.raises(pytest.UsageError, match="TEST_DRAWS is '0'"):
        slow_seeds("0")


def test_every_value_has_a_pair_and_more_draws_give_all_pairs(monkeypatch):
    monkeypatch.setenv("TEST_DRAWS", "1")
    assert in_turn("abc", (1, 2)) == [("a", 1), ("b", 2), ("c", 1)]
    monkeypatch.setenv("TEST_DRAWS", "10")
    assert sorted(in_turn("abc", (1, 2))) == [(one, other) for one in "abc" for other in (1, 2)]


def test_hypothesis_takes_the_weekly_seed_on_a_ci_server():
    code = "import tests.conftest, hypothesis; print(hypothesis.settings.default.derandomize)"
    environment = os.environ | {"CI": "true", "TEST_SEED": "7"}
    printed = subprocess.check_output(
        [sys.executable, "-c", code], cwd=suites.TESTS.parent, env=environment, timeout=120
    )
    assert printed.split() == [b"False"]
