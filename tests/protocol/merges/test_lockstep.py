"""Under the synchronous baselines every learner waits for its round."""

import pytest

from tests.fleet import Fleet, Spec

pytestmark = pytest.mark.unit
DILOCO = {"preset": "diloco", "sync_every": 12}


def test_a_late_learner_waits_although_it_is_asked_before_its_own_step():
    specs = [Spec(steps=48, transfer=15.0), Spec(steps=48, transfer=15.0, start=30.0)]
    fleet = Fleet(specs, algorithm=DILOCO).run()
    assert [rows[0]["merged"] for rows in fleet.finish().values()] == [480, 480]


def test_the_wait_is_long_enough_for_a_large_model():
    specs = [Spec(steps=24), Spec(steps=24, transfer=100.0, down=1.0)]
    fleet = Fleet(specs, algorithm=DILOCO, stands_for=10**9)
    fleet.bytes_of = lambda *_: 0
    assert [row["contributors"] for row in fleet.run().events("merge")] == [["0", "1"]] * 2
