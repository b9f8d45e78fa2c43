"""Under the defaults, merges come twice as often while links and machines have the room."""

from statistics import median

import pytest

from dd_lightning.protocol.bandwidth.link_plan import FULL
from dd_lightning.protocol.config import SyncerConfig
from tests.draws import each_seed
from tests.fleet_learner import Spec
from tests.support.fleet_churn import drawn_churn
from tests.support.fleet_draws import play
from tests.support.fleet_links import LinkFleet

pytestmark = pytest.mark.property
STEPS = 720  # the shortest run whose H is 24


def fleet_of(*own, seed=0, steps=STEPS, **algorithm):
    """Each learner has a good link and steps of 1 s, unless its `own` values say otherwise."""
    usual = {"steps": steps, "latency": 0.02, "transfer": 0.1, "down": 0.1, "jitter": 0.05}
    specs = [Spec(**usual | values) for values in own]
    return LinkFleet(specs, seed, max_steps=steps, algorithm={"preset": "auto", **algorithm})


def steps_between_merges(fleet, since_s):
    rows = [row for row in fleet.events("merge") if row["t_s"] > since_s]
    last, gaps = {}, []
    for row in rows:
        if row["fragment"] in last:
            gaps.append(row["progress"] - last[row["fragment"]])
        last[row["fragment"]] = row["progress"]
    return median(gaps)


def test_good_links_are_merged_every_twelve_steps():
    fleet = fleet_of({}, {}, {"step_s": 1.2}).run(90)
    assert steps_between_merges(fleet, 50) == 12
    merges = [row for row in fleet.events("merge") if row["t_s"] > 50]
    assert sum(len(row["contributors"]) for row in merges) > 0.95 * 3 * len(merges)
    assert fleet.warnings == []


@pytest.mark.parametrize(
    "other",
    [{"transfer": 0.6}, {"down": 0.9}, {"latency": 2.0}, {"step_s": 2.5}],
    ids=["uplink", "downlink", "far", "slow"],
)
def test_one_learner_without_room_keeps_the_planned_merges_and_its_bits(other):
    fleet = fleet_of({}, other).run(90)
    assert steps_between_merges(fleet, 50) == pytest.approx(24, abs=1)
    assert not fleet.events("link")


@pytest.mark.parametrize(
    "algorithm",
    [{"sync_every": 24}, {"halves_interval": False}, {"codec": "auto_int2"}, {"codec": "int4"}],
    ids=str,
)
def test_a_chosen_interval_or_codec_is_kept(algorithm):
    assert steps_between_merges(fleet_of({}, {}, **algorithm).run(90), 50) == 24


def test_a_busy_syncer_a_lone_learner_and_a_short_run_keep_their_interval():
    busy = fleet_of({}, {})
    busy.merge_s = 0.3
    assert steps_between_merges(busy.run(90), 50) == 24
    assert steps_between_merges(fleet_of({}).run(90), 50) == 24
    assert steps_between_merges(fleet_of({}, {}, steps=STEPS - 1).run(80), 30) == 12


def test_the_merges_follow_a_link_that_loses_its_room_and_gets_it_back():
    fleet = fleet_of({}, {})
    for at_s, seconds in ((50, 0.8), (100, 0.1)):
        fleet.at(at_s, lambda _, seconds=seconds: vars(fleet.specs["1"]).update(transfer=seconds))
    assert steps_between_merges(fleet.run(100), 60) == 24
    assert steps_between_merges(fleet.run(160), 135) == 12
    link = fleet.core.run.links.of(fleet.core.run.members["1"])
    assert link.up.allowance == FULL and not fleet.events("link")


def test_a_resumed_run_keeps_what_it_began_with():
    config = SyncerConfig.load({"algorithm": {"preset": "auto"}})
    begun = config.for_steps(STEPS).to_dict()
    assert config.as_before(begun).algorithm.halves_interval
    del begun["algorithm"]["halves_interval"]  # as an earlier release has stored it
    assert not config.as_before(begun).algorithm.halves_interval


@each_seed(slow=4, once_failed=[5, 1799428125, 1799564895, 1799564909])
def test_the_strict_judge_holds_between_frequent_merges(seed):
    play(drawn_churn(seed, steps=STEPS, most_link_s=0.05))
