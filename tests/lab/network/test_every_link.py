"""`network.rtt_ms`, `network.mbit_s` and `links.default`, for learners and for the baseline."""

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.lab.simulate.data_parallel_time import Ring

pytestmark = pytest.mark.unit


def network(*words):
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        return WanProfile.from_config(OmegaConf.to_container(compose("config", words).network))


@pytest.mark.parametrize("name", ["none", "lan", "us_eu", "home"])
def test_one_setting_holds_for_every_link(name):
    profile = network(f"network={name}", "network.rtt_ms=400", "network.mbit_s=8")
    for region in profile.learner_regions:
        link = profile.link(region)
        assert (link.rtt_ms, link.up_mbit_s, link.down_mbit_s) == (400, 8, 8)
    # Four members need six phases, in each of which 1 MB takes a second and half a round trip.
    assert Ring(profile, 1).all_reduce(0.0, range(4), 10**6).ended_s >= 6 * 1.2


def test_the_latency_leaves_the_profiles_bandwidth():
    assert network("network=us_eu", "network.rtt_ms=0").link("eu_west").up_mbit_s == 1050


@pytest.mark.parametrize("regions", ["[local]", "[local,far]", "[far,local,near]"])
def test_a_default_alone_makes_the_links(regions):
    default = "+network.links.default={rtt_ms: 500, up_mbit_s: 1, down_mbit_s: 9}"
    profile = network(default, f"network.regions={regions}")
    link = profile.link(profile.regions[-1])
    assert (link.rtt_ms, link.up_mbit_s, link.down_mbit_s) == (500, 1, 9)


def test_a_default_that_no_link_takes_is_named():
    with pytest.warns(UserWarning, match=r"default.rtt_ms has no effect.*network.rtt_ms sets it"):
        profile = network("network=us_eu", "+network.links.default.rtt_ms=500")
    assert profile.link("eu_west").rtt_ms == 66


def test_homes_still_reach_each_other_by_way_of_the_cloud():
    assert all("cloud" in pair for pair in network("network=home").links)
