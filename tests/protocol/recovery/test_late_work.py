"""What a learner has trained while it was cut off is merged, at whichever moment it returns."""

import math

import pytest

from tests.fleet_learner import Spec
from tests.support.fleet_churn import Churn
from tests.support.fleet_links import LinkFleet

pytestmark = pytest.mark.virtual
SYNC_EVERY = 6


def cut_off(*tokens):
    """Return a fleet with these batches, in which all but learner 0 have just lost their links."""
    specs = [Spec(steps=1000, latency=0.01, tokens=batch) for batch in tokens]
    fleet = LinkFleet(specs, algorithm={"fragments": 2, "sync_every": SYNC_EVERY})
    fleet.merge_s = 0.5
    fleet.advance(2 * SYNC_EVERY + 2.5)
    for name in list(fleet.specs)[1:]:
        fleet.cut(name, math.inf)
    return fleet


def bring_back(fleet, name, when):
    deadline = fleet.now + 2 * SYNC_EVERY
    while not when(fleet.core.run):
        assert fleet.now < deadline
        fleet.advance(0.01)
    fleet.current[name].cut_until = fleet.now
    fleet.current[name].connect(fleet.now)


def merged_soon(fleet, name, steps):
    """Return the fragments of which three more rounds merge at least so many steps at once."""
    fleet.advance(3 * SYNC_EVERY)
    uploads = [one for one in fleet.events("contribution") if one["learner"] == name]
    return {e["fragment"] for e in uploads if e["verdict"] == "accepted" and e["steps"] >= steps}


MOMENTS = {
    "between rounds": lambda run: not run.book.in_flight,
    "in a round": lambda run: run.book.open,
    "in a merge": lambda run: run.book.merging,
}


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("missed", [1, 3])
def test_no_merge_that_is_under_way_overwrites_it(missed, moment):
    fleet = cut_off(10, 10)
    fleet.advance(missed * SYNC_EVERY)
    bring_back(fleet, "1", MOMENTS[moment])
    assert merged_soon(fleet, "1", missed * SYNC_EVERY) == {0, 1}


@pytest.mark.parametrize("seconds", range(17 * SYNC_EVERY, 22 * SYNC_EVERY, 2))
def test_at_the_limit_of_max_stale_it_enters_all_fragments_or_none(seconds):
    fleet = cut_off(10, 10)
    fleet.advance(seconds)
    bring_back(fleet, "1", lambda run: True)
    merged = merged_soon(fleet, "1", 17 * SYNC_EVERY)
    missed = seconds / SYNC_EVERY  # a fragment has missed up to one merge more or less
    assert merged == {0, 1} or (not merged and missed > 19)
    assert not merged or missed < 21.5


def test_a_round_that_has_asked_its_old_connection_takes_it():
    specs = [Spec(steps=1000, step_s=0.1, latency=0.001)] * 2
    algorithm = {"fragments": 2, "sync_every": SYNC_EVERY, "grace_cap": 4}
    fleet = LinkFleet(specs, algorithm=algorithm)
    fleet.advance(1.5)
    fleet.cut("1", math.inf, silent=True)
    fleet.advance(1.2)
    number = fleet.core.run.book.next_round
    fleet.current["1"].session = ""  # only the learner gives the connection up
    fleet.current["1"].link.disconnected()
    bring_back(fleet, "1", lambda run: run.book.next_round > number)
    fleet.advance(0.5)
    (upload,) = (e for e in fleet.events("contribution") if e["round"] == number and e["bits"])
    assert (upload["learner"], upload["verdict"]) == ("1", "accepted") and upload["steps"] >= 12


@pytest.mark.parametrize("links", [[1.5], [1.5, 1.5], [0.05, 1.5]], ids=str)
def test_thin_links_lose_nothing_if_all_sites_were_cut_off_together(links):
    churn = Churn(links, steps=300).run(100)
    for site in churn.sites:
        churn.cut_link(site, 100)
    without_fault = Churn(links, steps=300).run().syncer.worth
    assert min(churn.run().check().syncer.worth) >= min(without_fault)


@pytest.mark.parametrize("fragment", [0, 1])
def test_an_upload_that_misses_its_round_is_asked_for_again(fragment):
    fleet = cut_off(10, 10)
    fleet.advance(8 * SYNC_EVERY)
    bring_back(fleet, "1", MOMENTS["in a merge"])
    while fragment not in fleet.core.run.book.open:
        fleet.advance(0.005)
    fleet.specs["1"].transfer = 2.5
    fleet.advance(2)
    fleet.specs["1"].transfer = 0.0
    assert merged_soon(fleet, "1", 8 * SYNC_EVERY) == {0, 1}
    assert any(one["verdict"] == "late" for one in fleet.events("contribution"))


def test_a_round_of_its_old_connection_takes_no_upload_that_cannot_be_merged():
    specs = [Spec(steps=1000, step_s=0.1, latency=0.001)] * 2
    fleet = LinkFleet(specs, algorithm={"fragments": 2, "sync_every": SYNC_EVERY, "quorum": 2})
    fleet.advance(1.5)
    fleet.cut("1", math.inf, silent=True)
    fleet.advance(3.5)
    fleet.current["1"].session = ""
    fleet.current["1"].link.disconnected()
    bring_back(fleet, "1", lambda run: run.book.open)
    fleet.advance(3)
    first = next(one for one in fleet.events("contribution") if one["generation"] == 2)
    assert first["verdict"] == "accepted" and first["steps"] >= 35
