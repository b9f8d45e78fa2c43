"""The settings `network.*`: a network's regions, the links between them, and their outages.

In `lab/network/`, `link.py` computes how long bytes take, and `proxy.py` delays real connections.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import Annotated, Any, Literal, Self

import msgspec
from msgspec.structs import replace

from dd_lightning.errors import SettingError
from dd_lightning.settings.fields import FINITE, AtLeast1, Derived, fields_of
from dd_lightning.settings.reading import check_keys, read_struct

MIB = 2**20
SEGMENT_BYTES = 1448  # payload of one 1500-byte packet of a TCP with timestamps
INITIAL_WINDOW_BYTES = 10 * SEGMENT_BYTES  # RFC 6928
NotNegative = Annotated[float, msgspec.Meta(ge=0, le=FINITE)]
Positive = Annotated[float, msgspec.Meta(gt=0, le=FINITE)]


class Link(msgspec.Struct, frozen=True):
    """The path between two regions; `up` leads from the first (a learner's) to the second (the
    syncer's)."""

    rtt_ms: NotNegative
    """The round-trip time. Each direction takes half of it."""
    up_mbit_s: Positive
    """The bandwidth from a learner to the syncer."""
    down_mbit_s: Positive
    """The bandwidth from the syncer to a learner."""
    jitter_ms: NotNegative = 0.0
    """Each chunk gets a half-normal extra delay of this scale, but keeps its order."""
    loss: NotNegative = 0.0
    """This share of the packets is lost. What that costs depends on `tcp`."""
    tcp: Literal["reno", "cubic", "bbr", "none"] = "bbr"
    """The congestion control is `bbr`, as learners take it where the kernel allows, or `cubic` or
    `reno`. With `none`, there is no window and no slow start."""
    window_mib: Positive = 24.0
    """The largest TCP window, of a payload's connections together. Measured pairs of cloud regions
    have 24 to 27 MiB."""
    slow_start: bool = True
    """Whether a connection begins with ten packets. Under `reno` and `cubic`, it also does after an
    idle time."""
    scale: Annotated[Positive, Derived()] = 1.0
    """The `bandwidth_scale` by which the rates and the window are multiplied already."""
    connections: Annotated[AtLeast1, Derived()] = 1
    """The connections that carry a payload side by side."""

    def __post_init__(self) -> None:
        if self.loss >= 1:
            raise SettingError(f"a link's loss is {self.loss:g}; allowed: below 1 (1 % is 0.01).")

    def reversed(self) -> Self:
        """The same path seen from its other end."""
        return replace(self, up_mbit_s=self.down_mbit_s, down_mbit_s=self.up_mbit_s)

    def scaled(self, factor: float) -> Self:
        """Rates and window times `factor`; round trip, jitter and packet size stay.

        A fragment of `factor` times the size then takes as long as the large one did, and a small
        message still takes one round trip.
        """
        return replace(
            self,
            up_mbit_s=self.up_mbit_s * factor,
            down_mbit_s=self.down_mbit_s * factor,
            window_mib=max(self.window_mib * factor, INITIAL_WINDOW_BYTES / MIB),
            scale=self.scale * factor,
        )


SAME_REGION = Link(rtt_ms=0.5, up_mbit_s=10_000.0, down_mbit_s=10_000.0)  # as network=lan
LINK_SETTINGS = tuple(name for name, field in fields_of(Link).items() if not field.mark(Derived))


class Outage(msgspec.Struct, frozen=True):
    """Times at which a region, or the path between two, delivers nothing."""

    start_s: NotNegative  # since the network's start
    seconds: Positive
    every_s: Positive | None = None  # it comes back with this period; None: once
    region: str | None = None  # all of its paths, or:
    pair: str | None = None  # as a-b

    def __post_init__(self) -> None:
        if (self.region is None) == (self.pair is None):
            raise SettingError(
                f"an outage's region is {self.region!r} and its pair {self.pair!r}; it must name "
                "either a region or a pair (a-b)."
            )
        if self.every_s is not None and self.every_s <= self.seconds:
            raise SettingError(
                f"an outage's every_s is {self.every_s:g}; allowed: more than its seconds "
                f"({self.seconds:g}), or it would never end."
            )

    @property
    def regions(self) -> frozenset[str]:
        """The region, or both of the pair."""
        return frozenset(_read_pair("network.outages", self.pair) if self.pair else (self.region,))

    def hits(self, region: str, other: str) -> bool:
        """Whether it cuts the path between the two regions."""
        return self.regions <= {region, other}

    def first_overlap(self, begin_s: float, end_s: float) -> tuple[float, float] | None:
        """The first window (from, to) that shares a moment with [begin_s, end_s]."""
        start = self.start_s
        if self.every_s is not None and begin_s >= start + self.seconds:
            start += ((begin_s - start - self.seconds) // self.every_s + 1) * self.every_s
            if begin_s >= start + self.seconds:  # at a window's very end the quotient rounds down
                start += self.every_s
        over = begin_s >= start + self.seconds or end_s < start
        return None if over else (start, start + self.seconds)


class WanProfile(msgspec.Struct, frozen=True):
    """By default, no network is emulated, and learners connect straight to the syncer."""

    name: str
    """The name of this network in reports."""
    regions: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    """The regions in which the learners and the syncer can be."""
    syncer_region: str
    """The region of the syncer."""
    learner_regions: tuple[str, ...] = ()
    """A region for each learner. Without any, the learners take all regions in turn."""
    links: dict[tuple[str, str], Link] = {}  # `up` of ("a", "b") leads from a to b
    """The link between each pair of regions, such as `{a-b: {rtt_ms: 66, mbit_s: 1050}}`. An entry
    `default` fills in what the others leave out."""
    rtt_ms: NotNegative | None = None
    """The emulated latency of every link, as its round-trip time. With `null`, the chosen network's
    value holds."""
    mbit_s: Positive | None = None
    """The emulated bandwidth of every link, in each direction. With `null`, the chosen network's
    value holds."""
    connections: Annotated[int, msgspec.Meta(ge=1, le=1024)] | None = 8
    """The most TCP connections over which a large payload is spread, as the real transport does.
    With `null` there is one, and links that name no `tcp` have CUBIC."""
    syncer_mbit_s: Positive | None = None
    """The bandwidth of the syncer's own connection in each direction, which all links share."""
    bandwidth_scale: Positive = 1.0
    """All bandwidths are multiplied by this. Below 1, a tiny model's transfers take as long as a
    larger one's."""
    outages: tuple[Outage, ...] = ()
    """Planned outages, such as `[{region: a, start_s: 20, seconds: 10, every_s: 60}]`. Write
    `pair: a-b` for a single link."""
    assumed: tuple[str, ...] = ()
    """The figures that are assumed, because the source does not give them."""
    source: str = ""
    """Where the figures come from."""

    def __post_init__(self) -> None:
        where = f"network {self.name}"
        if len(set(self.regions)) < len(self.regions):
            raise SettingError(f"{where}: a region is named twice in {', '.join(self.regions)}.")
        mentioned = {self.syncer_region, *self.learner_regions}
        mentioned.update(*self.links, *(outage.regions for outage in self.outages))
        for region in sorted(mentioned - set(self.regions)):
            raise SettingError(
                f"{where}: region {region!r} is unknown; the regions are {', '.join(self.regions)}."
            )
        if self.needs_proxy:
            self._check_gaps(where)
        elif len(self.regions) > 1 or self.outages:
            raise SettingError(
                f"{where} has no links, so several regions or outages would have no effect; give "
                "it links."
            )
        elif self.syncer_mbit_s is not None:
            raise SettingError(
                f"{where} has no links, so network.syncer_mbit_s={self.syncer_mbit_s:g} would have "
                "no effect; choose a network with links, such as network=lan."
            )
        elif self.bandwidth_scale != 1:  # no error: sweeps over networks set it for all of them
            warnings.warn(
                f"{where} has no links: bandwidth_scale={self.bandwidth_scale:g} has no effect",
                stacklevel=2,
            )

    def _check_gaps(self, where: str) -> None:
        """Refuse outages that come so often that no round trip fits between them."""
        for region in self.learner_regions:
            rtt_s = self.link(region).rtt_ms / 1e3  # raises where a link is missing
            for outage in self.outages_of(region):
                if outage.every_s is not None and outage.every_s - outage.seconds <= rtt_s:
                    raise SettingError(
                        f"{where}: {outage} leaves no round trip of {rtt_s:g} s between two "
                        "windows: nothing would ever arrive; raise every_s."
                    )

    @property
    def needs_proxy(self) -> bool:
        """Whether anything is shaped; else learners connect straight to the syncer."""
        return bool(self.links) or self._sets_every_link

    @property
    def _sets_every_link(self) -> bool:
        return self.rtt_ms is not None or self.mbit_s is not None

    @property
    def syncer_line_mbit_s(self) -> float | None:
        """The scaled rate of the syncer's own line; None if it has no limit."""
        return self.syncer_mbit_s and self.syncer_mbit_s * self.bandwidth_scale

    def region_of(self, learner_index: int) -> str:
        """Region of the learner with this index, from 0."""
        return self.learner_regions[learner_index % len(self.learner_regions)]

    def link(self, region: str) -> Link:
        """The scaled path from a learner's region to the syncer's."""
        pair = (region, self.syncer_region)
        if pair in self.links:
            found = self.links[pair]
        elif pair[::-1] in self.links:
            found = self.links[pair[::-1]].reversed()
        elif region == self.syncer_region and self.needs_proxy:
            found = self.unnamed(SAME_REGION)  # two machines of one region are not one machine
        elif self._sets_every_link and not self.links:
            found = self.unnamed(SAME_REGION)
        else:
            raise SettingError(
                f"network {self.name} has no link between {region!r} and the syncer's region "
                f"{self.syncer_region!r}; add network.links.{region}-{self.syncer_region}."
            )
        if self.rtt_ms is not None:
            found = replace(found, rtt_ms=self.rtt_ms)
        if self.mbit_s is not None:
            found = replace(found, up_mbit_s=self.mbit_s, down_mbit_s=self.mbit_s)
        return found.scaled(self.bandwidth_scale)

    def unnamed(self, link: Link) -> Link:
        """Return the link with the congestion control that it has if the profile names none."""
        return replace(link, tcp=_usual_tcp(self.connections))

    def outages_of(self, region: str) -> tuple[Outage, ...]:
        """The outages that cut a learner of this region off the syncer."""
        return tuple(o for o in self.outages if o.hits(region, self.syncer_region))

    @classmethod
    def from_config(cls, config: Mapping[str, Any]) -> Self:
        """From the plain mapping of the Hydra group `network`.

        The names are those of the fields above, but `links` are as people write them (see
        `_read_links`), and `learner_regions` may be null: all regions.
        """
        check_keys(config, cls.__struct_fields__, "network.")
        values = {name: value for name, value in config.items() if value is not None}
        values["connections"] = config.get("connections", fields_of(cls)["connections"].default)
        for name in ("regions", "learner_regions", "outages"):
            if not isinstance(values.get(name, ()), list | tuple):
                raise SettingError(
                    f"network.{name} is {values[name]!r}; allowed: a list, as [a, b]."
                )
        for region in values.get("regions", ()):
            if not isinstance(region, str) or not region or "-" in region:
                raise SettingError(
                    f"network.regions: {region!r} must be a name without '-', which joins a pair."
                    " Write us-east-1 as us_east_1."
                )
        values["learner_regions"] = values.get("learner_regions") or values.get("regions")
        tcp = _usual_tcp(values["connections"])
        values["links"] = _read_links(values.get("links") or {}, _needed_pairs(values), tcp)
        values["outages"] = tuple(
            read_struct(Outage, outage, "network.outages.")
            for outage in values.get("outages") or ()
        )
        return read_struct(cls, values, "network.")


# --- Links as they are written in YAML ------------------------------------------------------------


def _usual_tcp(connections: int | None) -> Literal["cubic", "bbr"]:
    return "cubic" if connections is None else "bbr"


def _needed_pairs(network: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the pairs for which `links.default` stands if they are not listed."""
    regions = network.get("regions") or ()
    links = network.get("links")
    if isinstance(links, Mapping) and list(links) == ["default"]:
        # The syncer's region is the second of a pair, so that `up` leads to it.
        regions = sorted(regions, key=lambda region: region == network.get("syncer_region"))
        return list(combinations(regions, 2)) or [(region, region) for region in regions]
    syncer = network.get("syncer_region")
    learners = [region for region in regions if region in network["learner_regions"]]
    return [(region, syncer) for region in learners if region != syncer and syncer in regions]


def _read_links(
    config: Mapping[str, Any], needed: Iterable[tuple[str, str]] = (), tcp: str = "bbr"
) -> dict[tuple[str, str], Link]:
    """`a-b: {rtt_ms: 80, mbit_s: 100}`, one entry for both directions of a pair.

    `mbit_s` stands for `up_mbit_s` and `down_mbit_s`. The entry `default` fills in what the others
    leave out. If it is a whole link, it also stands for the `needed` pairs that are not listed.
    """
    example = "a-b: {rtt_ms: 80, mbit_s: 100}"
    if not isinstance(config, Mapping):
        raise SettingError(f"network.links is {config!r}; allowed: a mapping, as {example}.")
    for key, own in config.items():
        if not isinstance(own, Mapping | None):
            raise SettingError(f"network.links.{key} is {own!r}; allowed: a mapping, as {example}.")
    default = config.get("default") or {}
    if "rtt_ms" in default and default.keys() & {"mbit_s", "up_mbit_s"}:
        unlisted = {f"{a}-{b}": None for a, b in needed if f"{b}-{a}" not in config}
        config = {**config, **{key: None for key in unlisted if key not in config}}
    links: dict[tuple[str, str], Link] = {}
    for key, own in config.items():
        where = f"network.links.{key}"
        check_keys(own or {}, (*LINK_SETTINGS, "mbit_s"), f"{where}.")
        if key == "default":
            continue
        pair = _read_pair("network.links", key)
        if pair in links or pair[::-1] in links:
            raise SettingError(
                f"{where}: this pair is given twice; one entry holds both directions."
            )
        values = {"tcp": tcp}
        for place, given in (("network.links.default", default), (where, own or {})):
            if "mbit_s" in given and given.keys() & {"up_mbit_s", "down_mbit_s"}:
                raise SettingError(f"{place}: give mbit_s, or up_mbit_s and down_mbit_s, not both.")
            values |= given
            if "mbit_s" in values:
                values["up_mbit_s"] = values["down_mbit_s"] = values.pop("mbit_s")
        links[pair] = read_struct(Link, values, f"{where}.")
    for name in default:
        if all(name in (own or {}) for own in config.values()):
            advice = f" network.{name} sets it for every link." * (name in ("rtt_ms", "mbit_s"))
            warnings.warn(
                f"network.links.default.{name} has no effect, since no link takes it from there."
                + advice,
                stacklevel=3,
            )
    return links


def _read_pair(where: str, text: Any) -> tuple[str, str]:
    first, dash, second = str(text).partition("-")
    if not dash or "-" in second:
        raise SettingError(
            f"{where}: {text!r} must be two regions joined by '-', as us_east-eu_west."
        )
    return first, second
