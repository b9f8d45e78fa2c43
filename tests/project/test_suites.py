"""The rule that says which `make` target runs a test."""

from types import SimpleNamespace

import pytest

from tests import suites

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
