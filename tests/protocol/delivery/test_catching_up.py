"""A learner that joins, or has fallen behind, gets the present weights and never a backlog.

The fleets decode every download with the real codecs, so a wrong copy fails its checksum.
"""

import pytest

from tests.protocol.bandwidth.test_links import GOOD, change_link, fleet_of, late_since, link_of

pytestmark = pytest.mark.property
SIZE = 8
JUST_ENOUGH, THIN = (0.1, 0.85), (0.1, 1.5)
EVENTS = {
    "replaced": lambda fleet: fleet.kill("1", back_after=2),
    "short outage": lambda fleet: fleet.cut("1", 2 * SIZE),
    "long outage": lambda fleet: fleet.cut("1", 5 * SIZE),
    "restart": lambda fleet: fleet.kill_syncer(2),
    "rollback": lambda fleet: fleet.roll_back(2, older=0),
}


def played(link, event, **algorithm):
    fleet = fleet_of(GOOD, link, size=SIZE, steps=130, **algorithm)
    fleet.at(18, fleet.core.request_checkpoint)
    fleet.at(20, lambda _: EVENTS[event](fleet))
    return fleet.run()


def codecs_of(fleet, learner, after_s):
    return [codec for at_s, who, codec in fleet.downloads if who == learner and at_s > after_s]


@pytest.fixture(autouse=True)
def no_model_is_small(monkeypatch):
    monkeypatch.setattr("dd_lightning.protocol.delivery.downlinks.SMALL_MODEL", 0)


@pytest.mark.parametrize("event", EVENTS)
def test_a_link_with_nothing_to_spare_returns_to_the_main_copy_without_exact_weights(event):
    fleet = played(JUST_ENOUGH, event)
    sent = codecs_of(fleet, "1", 20)
    assert "none" not in sent and sent.count("int8") <= 1.5 * SIZE
    assert 0 < codecs_of(fleet, "0", 20).count("keyframe") <= 2 * SIZE
    assert set(codecs_of(fleet, "1", 105)) == {"int4"} and not late_since(fleet, 105)
    assert not link_of(fleet, "1").part.kept and fleet.lives[-1].together


def test_a_thin_joiner_enters_its_group_and_leaves_the_main_copy_alone():
    fleet = played(THIN, "replaced")
    sent = codecs_of(fleet, "1", 21)
    assert sent[:SIZE] == ["int8"] * SIZE and set(sent[SIZE:]) == {"keyframe", "int2"}
    assert set(codecs_of(fleet, "0", 1)) == {"int4"}


@pytest.mark.parametrize(("link", "codec"), [(GOOD, "auto"), (JUST_ENOUGH, "int4")])
def test_a_fast_link_and_a_named_codec_get_exact_weights(link, codec):
    fleet = played(link, "replaced", codec=codec)
    assert {codec for _, _, codec in fleet.downloads} == {"none", "int4"}


def test_a_link_that_recovers_only_just_needs_no_exact_weights():
    fleet = fleet_of(GOOD, THIN, size=SIZE, steps=90)
    change_link(fleet, 30, "1", 0.1, 0.8)
    assert "none" not in codecs_of(fleet.run(), "1", 1) and fleet.lives[1].together


def test_rounded_weights_are_not_uploaded_as_values_after_an_outage():
    fleet = fleet_of(GOOD, JUST_ENOUGH, size=SIZE, steps=110)
    fleet.at(20, lambda _: fleet.kill("1", back_after=2))
    fleet.at(38, lambda _: fleet.cut("1", 4 * SIZE))
    rounded = {(row["fragment"], *row["version"]) for row in fleet.run().events("rounded")}
    own = [row for row in fleet.events("contribution") if row["generation"] > 2]
    kinds = {row["kind"] for row in own if (row["fragment"], *row["base_version"]) in rounded}
    assert kinds == {"delta"}
