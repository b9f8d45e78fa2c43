"""Builds the network between the sites of a plan, for `dd-lightning estimate`.

A *place* is a region of the network's profile, or else a single site with a line of its own. Every
assumption about a link is also returned as a sentence for the user.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from dd_lightning.algorithm.checks import refuse
from dd_lightning.experiment.settings.network import SAME_REGION, Link, WanProfile
from dd_lightning.experiment.settings.site_settings import Site
from dd_lightning.settings.reading import did_you_mean

# To a site without a region. These are about the medians of `network=eight_regions`.
ASSUMED = Link(rtt_ms=140.0, up_mbit_s=500.0, down_mbit_s=500.0)
AWS_NAMES = {  # of the regions in `network=eight_regions`
    "us_east_1": "us_east",
    "us_east_2": "us_east2",
    "us_west_2": "us_west",
    "eu_west_1": "eu_west",
    "eu_central_1": "eu_central",
    "ap_northeast_1": "ap_northeast",
    "ap_southeast_1": "ap_southeast",
    "ap_southeast_2": "ap_sydney",
}


class Places(NamedTuple):
    """A network whose `learner_regions` are the sites' places. Traffic within a place is free."""

    network: WanProfile
    assumptions: list[str]


def region_of(name: str, site: Site, network: WanProfile) -> str:
    """Return the network's name for a site's region. Raises SettingError."""
    typed = str(site.region).strip().lower().replace("-", "_")
    for spelling in (site.region, typed, AWS_NAMES.get(typed)):
        if spelling in network.regions:
            return str(spelling)
    allowed = f"{' | '.join(network.regions)}, of network={network.name}"
    fix = "In a plan, a site elsewhere gives no region, and its bandwidth as `mbit_s`."
    raise refuse(
        f"site {name}: region", site.region, allowed, fix + did_you_mean(typed, network.regions)
    )


def places_of(sites: Mapping[str, Site], network: WanProfile) -> Places:
    """Put each site into its region. One without a region, or with `mbit_s`, is its own place."""
    regions = {name: region_of(name, site, network) for name, site in sites.items() if site.region}
    assumptions = []
    if network.needs_proxy:
        assumptions.append(f"Links between regions are those of network={network.name}.")
    if network.needs_proxy and not regions:
        regions = {name: network.region_of(index) for index, name in enumerate(sites)}
        assumptions.append(
            f"The sites name no region, and are put into {', '.join(regions.values())}."
        )
    places = {
        name: regions[name] if name in regions and not site.mbit_s else f"site {name}"
        for name, site in sites.items()
    }
    # By place: its region, and the bandwidth of its own line. Either may be unknown.
    ends: dict[str, tuple[str | None, float | None]] = {
        region: (region, None) for region in network.regions
    }
    ends |= {places[name]: (regions.get(name), site.mbit_s) for name, site in sites.items()}
    links = dict(network.links)
    for a, b in itertools.combinations(ends, 2):
        if b not in network.regions and (link := _link(network, ends[a], ends[b])):
            links[a, b] = link
    assumptions += _about_places(places, regions)
    with_places = replace(
        network, regions=(*ends,), links=links, learner_regions=(*places.values(),)
    )
    return Places(with_places, assumptions)


def _about_places(places: Mapping[str, str], regions: Mapping[str, str]) -> list[str]:
    """Say what the plan assumes of sites that have no region, or that share a place."""
    assumptions = []
    if nowhere := [name for name in places if name not in regions]:
        assumptions.append(
            f"There is no region for {', '.join(nowhere)}, so the plan assumes round trips of "
            f"{ASSUMED.rtt_ms:g} ms, and {ASSUMED.up_mbit_s:g} Mbit/s unless a site gives `mbit_s`."
        )
    for place in dict.fromkeys(places.values()):
        together = [name for name in places if places[name] == place]
        if len(together) > 1:
            assumptions.append(
                f"{', '.join(together)} count as one data centre, with fast links and free traffic "
                "inside it. If they are apart, give each its bandwidth as `mbit_s`."
            )
    return assumptions


def _link(network: WanProfile, *ends: tuple[str | None, float | None]) -> Link | None:
    """Return the link between two places, each given by its region and its own bandwidth."""
    (a, _), (b, _) = ends
    stated = (mbit_s if region else mbit_s or ASSUMED.up_mbit_s for region, mbit_s in ends)
    max_mbit_s = min(rate for rate in stated if rate)
    if a is None or b is None:
        return replace(network.unnamed(ASSUMED), up_mbit_s=max_mbit_s, down_mbit_s=max_mbit_s)
    if a == b:
        link = network.links.get((a, a), network.unnamed(SAME_REGION))
    elif (a, b) in network.links or (b, a) in network.links:
        link = network.links.get((a, b)) or network.links[b, a].reversed()
    else:
        return None
    return replace(
        link,
        up_mbit_s=min(max_mbit_s, link.up_mbit_s),
        down_mbit_s=min(max_mbit_s, link.down_mbit_s),
    )
