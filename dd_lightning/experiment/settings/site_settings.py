"""`launcher.sites`: how each site is reached and started, and which part of the data it reads."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Annotated, Any

from msgspec import Meta, Struct

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.phases import without_own
from dd_lightning.experiment.settings.site_gpus import GPUS_PER_NODE, Gpus, nodes_of, read_gpus
from dd_lightning.files import is_url
from dd_lightning.protocol.config import GpuMemory
from dd_lightning.settings.fields import OF_A_SITE, May, Positive
from dd_lightning.settings.masking import ARGUMENTS, bare_url
from dd_lightning.settings.nested import merged
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import parse_yaml, read_text
from dd_lightning.transport.addresses import parse_address

SITES = "sites"  # launcher.name
PRESET_DEVICES = (1, 2)  # of the groups in conf/learner
RANKS = ("name", "devices")  # the keys of `learner` that a site's `gpus` can choose
OVERRIDABLE = ("trainer", "task", "learner")  # the groups in which learners may differ
DATA_FILES = ("train", "text", "path", "source")  # those of `task.data` that say what is trained on
RUN_DATASET = "run"  # the files that the experiment itself names
NAME = re.compile(r"\w[\w.-]{0,63}")
OPEN_PORT = "tcp://0.0.0.0:29400"
LOOPBACK = "tcp://127.0.0.1:0"
MOST_FAULTS = 20  # that one message names
NEEDED_BESIDE: dict[str, dict[str, Any]] = {  # so that a key can be checked without the others
    "gpus": {"gpu_memory_gb": 1},
    "gpu_memory_gb": {"gpus": "H100:1"},
    "tunnel": {"ssh": "host"},
    "workdir": {"ssh": "host"},
}
CURRENCY = "[$€£]"
MONEY = re.compile(rf"{CURRENCY}? ?(\d*\.?\d+) ?{CURRENCY}?")
Price = Annotated[float, Meta(ge=0, le=1e12)]


class Site(Struct, frozen=True, kw_only=True):
    """One entry of `launcher.sites`."""

    ssh: Annotated[str | None, May.RESUME_SITE] = None
    """The destination, as `ssh` takes it. With `null`, somebody runs `join` there."""
    tunnel: Annotated[bool, OF_A_SITE] = False
    """Whether the learner reaches the syncer through the SSH connection."""
    workdir: Annotated[str | None, OF_A_SITE] = None
    """The folder in which SSH starts the learner. `null` means the home directory."""
    setup: Annotated[str | None, OF_A_SITE] = None
    """The site's own `launcher.setup`."""
    address: Annotated[str | None, OF_A_SITE] = None
    """The site's own `launcher.address`."""
    proxy: Annotated[str | None, OF_A_SITE] = None
    """The proxy through which the learner connects, as in `DD_PROXY`."""
    slurm: Annotated[dict[str, Any] | None, OF_A_SITE] = None
    """The options of `sbatch`."""
    ray: Annotated[dict[str, Any] | None, OF_A_SITE] = None
    """The options of a Ray task."""
    dataset: Annotated[str | None, OF_A_SITE] = None
    """Sites with the same label hold the same files, and divide them."""
    task: dict[str, Any] = {}
    trainer: dict[str, Any] = {}
    learner: dict[str, Any] = {}
    gpus: Annotated[str | None, May.PLAN] = None
    """The kind and the number of all the site's GPUs, as `H100:8`."""
    gpu_memory_gb: Annotated[GpuMemory | None, May.PLAN] = None
    """The memory of one GPU. `null` means that of its kind."""
    # Only `estimate` reads these.
    region: Annotated[str | None, May.PLAN] = None
    """One of `network.regions`."""
    mbit_s: Annotated[Annotated[float, Meta(ge=0.01, le=1e9)] | None, May.PLAN] = None
    """The bandwidth of the site's own connection, in each direction."""
    step_s: Annotated[Positive | None, May.PLAN] = None
    """The seconds of a step. With `null`, they follow from the GPUs' figures."""
    price: Annotated[Price | None, May.PLAN] = None
    """The price of an hour of all its machines."""
    egress_price: Annotated[Price | None, May.PLAN] = None
    """The price of a GB that leaves its region."""

    def __post_init__(self) -> None:
        if self.own_gpus is None and self.gpu_memory_gb is not None:
            raise refuse("gpu_memory_gb", self.gpu_memory_gb, "only beside `gpus: KIND:COUNT`")
        if self.ssh is not None and not re.fullmatch(r"\w[\w.@:/%\[\]-]*", self.ssh):
            fix = "Options belong in ~/.ssh/config or launcher.ssh_command."
            raise refuse("ssh", self.ssh, "HOST, USER@HOST or ssh://USER@HOST:PORT", fix)
        for name in ("tunnel", "workdir"):
            if self.ssh is None and getattr(self, name):
                raise refuse(name, getattr(self, name), "only beside `ssh: HOST`")
        for name in ("address", "proxy", "slurm", "ray"):
            if self.tunnel and getattr(self, name) is not None:
                fix = "A tunnel is the whole way to the syncer, for the machine that SSH reaches."
                raise refuse("tunnel", True, f"false beside `{name}`", fix)
        if self.slurm is not None and self.ray is not None:
            raise SettingError("slurm and ray are both given; allowed: one of them.")
        if "@" in (self.proxy or ""):
            raise SettingError(
                "proxy has a user or password, which belongs to the site alone; allowed: "
                "http://HOST:PORT or socks5://HOST:PORT. Set DD_PROXY at the site instead."
            )
        if not isinstance(self.task.get("data", {}), Mapping):
            raise refuse("task.data", self.task["data"], "a mapping, as {train: PATH}")
        if self.address is not None:
            for address in self.address.split(","):
                parse_address(address.strip())

    @property
    def own_gpus(self) -> Gpus | None:
        """`gpus` with its figures."""
        return None if self.gpus is None else read_gpus(self.gpus, self.gpu_memory_gb)

    @property
    def job(self) -> dict[str, Any] | None:
        """Its options for a scheduler, if it has one."""
        return self.ray if self.slurm is None else self.slurm

    @property
    def nodes(self) -> int:
        """The number of machines over which its `gpus` are spread."""
        count = self.own_gpus.number if self.own_gpus else 1
        return -(-count // GPUS_PER_NODE) if self.job is None else min(nodes_of(self.job), count)

    @property
    def overrides(self) -> dict[str, Any]:
        """The site's settings that replace the experiment's."""
        return {group: getattr(self, group) for group in OVERRIDABLE}

    def applied_to(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the configuration with the site's overrides.

        The site's data files replace the experiment's; the two mixtures are not merged. A task
        gets a rank for each of the site's `gpus`, unless the site's `learner` says otherwise.
        """
        result = without_own(merged(values, self.overrides), self.overrides)
        for key in self.task.get("data", {}).keys() & {*DATA_FILES, "validation"}:
            result["task"]["data"][key] = self.task["data"][key]
        if (gpus := self.own_gpus) and "script" not in result["task"]:
            name = values["learner"]["name"]
            name = self.learner.get("name", "ddp" if name == "single" and gpus.number > 1 else name)
            devices = 1 if name == "single" else gpus.number // self.nodes
            result["learner"] |= {"name": name, "devices": devices} | self.learner
        return result

    def dataset_of(self, name: str, default: str = RUN_DATASET) -> str:
        """Return the label of the site's data set.

        Equal URLs at two sites count as the same data, but equal local paths do not.
        """
        data = self.task.get("data", {})
        files = [data[key] for key in DATA_FILES if data.get(key)]
        if self.dataset is not None or not files:
            return self.dataset or default
        are_urls = all(isinstance(file, str) and is_url(file) for file in files)
        if not are_urls:
            return f"site {name}"
        return " ".join(bare_url(file).partition("?")[0] for file in files)


class Share(Struct, frozen=True, kw_only=True):
    """`learner.share`: a site reads part `index` of `count` of its files."""

    dataset: str
    index: Annotated[int, Meta(ge=0)] = 0
    count: Annotated[int, Meta(ge=1)] = 1
    slot: int | None = None  # the data slot that it asks the syncer for

    def __str__(self) -> str:
        part = "all" if self.count == 1 else f"part {self.index + 1} of {self.count}"
        owner = "the run" if self.dataset == RUN_DATASET else self.dataset
        return f"{part} of the files of {owner}"


def read_site(name: object, entry: object) -> Site:
    """Check one site's name and settings. Raises SettingError, which names the site."""
    if not isinstance(name, str) or not NAME.fullmatch(name):
        fix = "Quote a name that YAML reads as true or false."
        raise refuse("a site's name", name, "up to 64 letters, digits and _ . -", fix)
    try:
        return read_struct(Site, entry)
    except ValueError as error:
        # Check each key alone, so that one message names all the wrong ones.
        with all_faults() as noted:
            for key, value in entry.items() if isinstance(entry, Mapping) else ():
                with noted(f"site {name}: "):
                    read_struct(Site, NEEDED_BESIDE.get(key, {}) | {key: value})
            with noted(f"site {name}: "):
                raise error
        raise


@contextmanager
def all_faults() -> Iterator[Callable[..., AbstractContextManager[None]]]:
    """Yield a context manager that notes a wrong setting. At the end, one error names them all."""
    faults: dict[str, None] = {}

    @contextmanager
    def noted(prefix: str = "") -> Iterator[None]:
        try:
            yield
        except ValueError as error:
            faults[f"{prefix}{error}"] = None

    yield noted
    if faults:
        raise SettingError(" ".join(list(faults)[:MOST_FAULTS]))


def sites_of(values: Mapping[str, Any]) -> dict[str, Site]:
    """Return the sites of a run's configuration: the planned ones, then those that were added."""
    entries = values["launcher"].get("sites") or {}
    return {name: read_site(name, entry) for name, entry in entries.items()}


def shares_of(values: Mapping[str, Any]) -> dict[str, Share]:
    """Return each site's share of its data set.

    Adding a site changes no other share. Unless `algorithm.max_learners` has reserved a part for
    the new site, it helps with that of a planned one, or reads all of files that none has.
    """
    planned = values["learners"]
    slots = values["algorithm"].get("max_learners") or planned
    datasets = {name: site.dataset_of(name) for name, site in sites_of(values).items()}
    of_slots = [*datasets.values()][:planned] + [RUN_DATASET] * (slots - planned)
    shares = {}
    for slot, (name, dataset) in enumerate(datasets.items()):
        same = [number for number, other in enumerate(of_slots) if other == dataset]
        count = max(1, len(same))
        index = same.index(slot) if slot in same else slot % count
        wanted = slot if slot < slots else None
        shares[name] = Share(dataset=dataset, index=index, count=count, slot=wanted)
    return shares


def with_sites(values: dict[str, Any], typed: Iterable[str] = ()) -> dict[str, Any]:
    """Return the configuration with `launcher.sites` as a mapping.

    The number of learners and the default address to listen on are derived from the sites.

    Args:
        typed: the overrides of the command line.
    """
    launcher = values["launcher"]
    if launcher.get("name") != SITES or (launcher.get("resume") and not launcher.get("sites")):
        return values
    entries = _entries(launcher.get("sites"))
    for name, overrides in (values["learner"].get("overrides") or {}).items():
        if str(name) not in entries or not isinstance(overrides, Mapping):
            raise refuse(
                f"learner.overrides.{name}", overrides, f"settings of {' | '.join(entries)}"
            )
        entries[str(name)] = merged(overrides, entries[str(name)])
    tunnels = []
    with all_faults() as noted:
        for name, entry in entries.items():
            with noted():
                tunnels.append(read_site(name, entry).tunnel)
    if chosen := _chosen_ranks(values, typed):
        launcher = launcher | {"ranks": chosen}  # for sites that are added later
    with_choice = values | {"launcher": launcher}
    entries = {name: with_ranks(entry, with_choice) for name, entry in entries.items()}
    listen = launcher["listen"] or (LOOPBACK if all(tunnels) else OPEN_PORT)
    return values | {
        "learners": len(entries),
        "launcher": launcher | {"sites": entries, "listen": listen},
        "learner": values["learner"] | {"overrides": None},
    }


def with_ranks(entry: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a site's settings with the ranks that the user has chosen for the whole run.

    A site that has too few GPUs for these ranks keeps a rank for each GPU.
    """
    chosen = _chosen_ranks(values)
    site_learner = entry.get("learner") or {}
    if not chosen or not entry.get("gpus") or "devices" in site_learner:
        return dict(entry)
    site = read_struct(Site, entry)
    gpus_per_node = site.own_gpus.number // site.nodes if site.own_gpus else 1
    if isinstance(chosen["devices"], int) and chosen["devices"] > gpus_per_node:
        return dict(entry)
    if "name" in site_learner:
        is_single = site_learner["name"] == "single"
        if is_single != (chosen["name"] == "single"):  # The chosen ranks do not suit its strategy.
            return dict(entry)
    return {**entry, "learner": chosen | site_learner}


def _chosen_ranks(values: Mapping[str, Any], typed: Iterable[str] = ()) -> dict[str, Any]:
    """Return the ranks that the user has chosen, which win over a site's `gpus`."""
    if "script" in values["task"]:
        return {}
    if noted := values["launcher"].get("ranks"):
        return dict(noted)
    keys = {word.partition("=")[0].lstrip("+") for word in typed}
    name = values["learner"]["name"]
    devices = values["learner"].get("devices")
    if name == "single":
        is_chosen = bool(keys & {"learner", "learner.name", "learner.devices"})
    else:
        is_chosen = "learner.devices" in keys or devices not in PRESET_DEVICES
    return {"name": name, "devices": devices} if is_chosen else {}


def _entries(given: object) -> dict[str, dict[str, Any]]:
    """Read `launcher.sites` (a file, a list of names or a mapping) as each site's settings."""
    parsed = parse_yaml(read_text(given), given, ARGUMENTS) if isinstance(given, str) else given
    if isinstance(given, str) and isinstance(parsed, Mapping) and list(parsed) == ["sites"]:
        parsed = parsed["sites"]
    if isinstance(parsed, list) and len({*map(str, parsed)}) == len(parsed):
        parsed = dict.fromkeys(map(str, parsed))
    if not isinstance(parsed, Mapping) or not parsed:
        allowed = "different names, as [tokyo,paris], or a YAML file of names and their settings"
        raise refuse("launcher.sites", given, allowed, "See docs/sites.md.")
    entries = {}
    for name, entry in parsed.items():
        if not isinstance(entry, Mapping | None):
            raise refuse(f"site {name}", entry, "a mapping of settings, as {ssh: HOST}")
        entries[str(name) if type(name) is int else name] = _nested((entry or {}).items())
    return entries


def parse_entry(words: Iterable[str]) -> dict[str, Any]:
    """Parse a site's settings from the `KEY=VALUE` words of a command line."""
    pairs = []
    for word in words:
        key, equals, value = word.lstrip("+").partition("=")
        if not equals or not key:
            raise refuse("a setting", word, "KEY=VALUE, as task.data.train=/data")
        is_text = not value.startswith(tuple("[{'\"")) and re.search(r"[\s*]", value)
        if key == f"task.{ARGUMENTS}" and value.startswith("["):
            pairs += parse_yaml(f"{key}: {value}", key, ARGUMENTS).items()
        else:
            pairs.append((key, parse_yaml(json.dumps(value) if is_text else value, key, ARGUMENTS)))
    return _nested(pairs)


def _nested(pairs: Iterable[tuple[Any, Any]]) -> dict[str, Any]:
    """Turn pairs of a dotted key and a value into nested mappings."""
    nested: dict[str, Any] = {}
    for key, value in pairs:
        if key in ("slurm", "ray") and value is None:  # `slurm:` alone: with its defaults
            value = {}
        elif key == "learner" and isinstance(value, str):
            value = {"name": value}
        elif key in ("price", "egress_price") and isinstance(value, str):
            amount = MONEY.fullmatch(value)
            value = float(amount[1]) if amount else value
        for part in reversed(str(key).split(".")):
            value = {part: value}
        nested = merged(nested, value)
    return nested
