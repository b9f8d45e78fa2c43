"""The operator is told when the last learner's merges alone make the final weights."""

from __future__ import annotations

import pytest

from tests.fleet import Fleet, Spec

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(("steps", "notes"), [((20, 60), 1), ((60, 60), 0), ((60,), 0)])
def test_a_long_end_with_one_contributor_is_named_once(steps, notes):
    specs = [Spec(steps=count) for count in steps]
    fleet = Fleet(specs, algorithm={"fragments": 2, "sync_every": 6}).run()
    said = [row["text"] for row in fleet.tape if row["event"] == "note"]
    assert sum("learner 1 trains on after the others" in text for text in said) == notes
