"""A site's file: its key, the syncer's address and its resolved settings. It is also a key file."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import yaml

from dd_lightning.errors import SettingError
from dd_lightning.experiment.run_files import KEYS
from dd_lightning.experiment.running.configs import make_folders
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.launcher import AT_HOME
from dd_lightning.experiment.settings.overrides import check_site
from dd_lightning.experiment.settings.permissions import keys_with, permissions_of
from dd_lightning.experiment.settings.site_settings import (
    LOOPBACK,
    RUN_DATASET,
    Share,
    Site,
    read_site,
    shares_of,
    sites_of,
)
from dd_lightning.experiment.settings.task import OPTIMIZER, is_streamed
from dd_lightning.experiment.training.steering import has_one_rate
from dd_lightning.files import write_atomically
from dd_lightning.settings.fields import May
from dd_lightning.settings.nested import merged, value_at
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import checksum_line, read_checked
from dd_lightning.stored.site_file import FORMAT, KNOWN_FORMATS, migrate_site_file
from dd_lightning.syncer.parts import syncer_folders
from dd_lightning.transport.addresses import (
    EVERYWHERE,
    Address,
    Ports,
    all_addresses,
    parse_address,
)
from dd_lightning.transport.keys import (
    LEARNER,
    fingerprint,
    key_file,
    load_dial_keys,
    make_private_folder,
)
from dd_lightning.version import __version__

FOLDER = "sites"
SUFFIX = ".site"
OF_A_PLAN = keys_with(May.PLAN)
HEAD = """\
# SECRET: the key and settings of one site of a dd_lightning run. Copy it to that site alone, by a
# way you trust, and keep it readable by its user only (chmod 600). There: dd-lightning join FILE
"""


class SiteFile(msgspec.Struct, frozen=True, kw_only=True):
    """The file's contents; the fields from `kind` to `syncer` are a learner's key file."""

    format: int = FORMAT
    version: str = __version__  # of the writer
    kind: str
    name: str
    public: str
    secret: str
    syncer: str
    address: str  # of several syncers, with commas between them
    proxy: str | None = None  # DD_PROXY comes first, unless this is ""
    own: dict[str, Any] = {}  # the settings that `join` was given; the run's changes leave them
    settings: dict[str, Any]

    @classmethod
    def read(cls, path: Path) -> SiteFile:
        """Read and check a site's file.

        Raises SettingError for another kind of file, a newer format, or a key that others can
        read.
        """
        values = read_checked(path)
        if not isinstance(values, dict) or not {"format", "name", "settings"} <= values.keys():
            raise SettingError(
                f"{path} is no site's file; allowed: RUN/{FOLDER}/NAME{SUFFIX}, which "
                "`dd-lightning launch launcher=sites` writes."
            )
        read_site(values["name"], {})
        try:
            if values["format"] not in KNOWN_FORMATS:
                raise SettingError(
                    f"its file needs dd-lightning {values.get('version')} or later, and this site "
                    f"has {__version__}; install the run's version here."
                )
            load_dial_keys(path)
            return read_struct(cls, migrate_site_file(values))
        except ValueError as error:
            raise SettingError(f"site {values['name']}: {error} ({path})") from error

    def write(self, path: Path) -> None:
        """Replace the file at `path`."""
        write_private(path, msgspec.to_builtins(self), HEAD)

    @property
    def stem(self) -> str:
        """The name of the site's folder, which differs from run to run."""
        return f"{self.name}-{fingerprint(self.syncer.encode())[:8]}"

    @property
    def experiment(self) -> Experiment:
        """The site's settings, checked on this machine."""
        return read_struct(Experiment, self.settings)

    @property
    def share(self) -> Share:
        """The part of its data files that the site reads."""
        return read_struct(Share, self.settings["learner"].get("share"), "learner.share.")

    @property
    def share_clause(self) -> str:
        """A clause that names the site's part, or "" if the user's code decides what it reads."""
        division = self.settings["learner"].get("data")
        if "script" in self.settings["task"] or division in ("seed", "none"):
            return ""
        return f"; it reads {self.share}"

    def changed(self, site: Site) -> SiteFile:
        """Return a copy in which the settings of `site` replace the file's own."""
        values = with_site(self.settings, self.name, site)
        proxy = self.proxy if site.proxy is None else site.proxy
        address = site.address or self.address
        if "://" in address:  # a tunnel's is a folder
            address = all_addresses(address, values.get("syncers", 1), self.address)
        return msgspec.structs.replace(self, settings=values, address=address, proxy=proxy)

    def overridden(self, entry: Mapping[str, Any]) -> SiteFile:
        """Check the settings of a command line, and return a copy that has them.

        The keys of a plan describe the site for the syncer's machine, and change nothing here.
        """
        entry = {key: value for key, value in entry.items() if key not in OF_A_PLAN}
        site = read_site(self.name, entry)
        for key, value in entry.items():
            if value is not None and May.JOIN not in permissions_of(key):
                raise SettingError(
                    f"site {self.name}: {key} is a setting of `launch` and `add-site`."
                )
        check_site(self.settings, self.name, site)
        if (rate := value_at(entry, f"{OPTIMIZER}.lr")) and has_one_rate(self.settings):
            entry = merged({"task": {"module": {"optimizer": {"muon_lr": rate}}}}, entry)
        file = self.changed(read_site(self.name, entry))
        return msgspec.structs.replace(file, own=merged(self.own, entry))


def with_site(settings: Mapping[str, Any], name: str, site: Site) -> dict[str, Any]:
    """Return a site file's settings, with those of `site` in place of their own."""
    values = site.applied_to(settings)
    share = read_struct(Share, settings["learner"].get("share"), "learner.share.")
    if (dataset := site.dataset_of(name, share.dataset)) != share.dataset:
        share = Share(dataset=dataset, slot=share.slot)
    values["learner"]["share"] = msgspec.to_builtins(share)
    launcher = values["launcher"] = dict(values["launcher"])
    for engine, options in (("slurm", site.slurm), ("ray", site.ray)):
        if options is not None:
            before = launcher["learner"] if launcher["name"] == engine else {}
            launcher |= {"name": engine, "learner": before | options}
    if site.setup is not None:
        launcher["setup"] = site.setup
    validates = values["trainer"].get("limit_val_batches") != 0
    data = site.task.get("data", {})
    has_own_files = dataset != RUN_DATASET and ("train" in data or site.dataset is not None)
    if is_streamed(values) and has_own_files and not validates:  # nothing of them is held out
        held_out = data.get("validation", False)
        values["task"]["data"] = values["task"]["data"] | {"validation": held_out}
    return values


def site_path(run: Path, name: str) -> Path:
    """Return the path of a site's file in the run's folder."""
    return run / FOLDER / f"{name}{SUFFIX}"


def settings_of_site(values: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return a site's settings. They omit the other sites, and what only the syncer's side uses."""
    launcher = values["launcher"]
    loggers = values["logger"] or {}
    for_site = {key: value for key, value in launcher.items() if key not in AT_HOME}
    settings = {
        **{key: value for key, value in values.items() if key not in ("syncer", "study")},
        "launcher": for_site | {"name": "local", "listen": LOOPBACK},
        "logger": {"csv": loggers["csv"]} if "csv" in loggers else None,
        "learner": values["learner"] | {"share": msgspec.to_builtins(shares_of(values)[name])},
    }
    return with_site(settings, name, sites_of(values)[name])


def write_site_file(run: Path, values: Mapping[str, Any], name: str) -> SiteFile:
    """Write one site's file. The syncer must have started, so that its address is known."""
    launcher = values["launcher"]
    settings = settings_of_site(values, name)
    key = load_dial_keys(key_file(run / KEYS, LEARNER, name))
    address = launcher.get("address") or ",".join(map(_own_address, syncer_folders(run)))
    if "," not in address:
        address = ",".join([address, *(launcher.get("other_syncers") or ())])
    file = SiteFile(
        kind=LEARNER,
        name=name,
        public=key.public.decode(),
        secret=key.secret.decode(),
        syncer=key.syncer.decode(),
        address=address,
        settings=settings,
    )
    file = file.changed(sites_of(values)[name])
    make_private_folder(run / FOLDER)
    file.write(site_path(run, name))
    return file


class FileWatch:
    """Notices when a site's file is replaced. `read` is how that file is read."""

    def __init__(self, path: Path, read: Callable[[Path], SiteFile] = SiteFile.read) -> None:
        self._path = path
        self._read = read
        self._seen_ns = 0

    def new_file(self) -> SiteFile | None:
        """Return the file if it has changed since the last call. Raises SettingError."""
        try:
            changed_ns = self._path.stat().st_ctime_ns
        except OSError:  # a site may run on without it
            return None
        is_new = changed_ns != self._seen_ns
        self._seen_ns = changed_ns
        return self._read(self._path) if is_new else None


def write_addresses(folder: Path, addresses: Sequence[str]) -> None:
    """Put the syncers' addresses into a site's folder, where its learner looks at every dial."""
    (folder / "syncer").mkdir(exist_ok=True)
    make_folders(folder, len(addresses))
    for syncer_folder, address in zip(syncer_folders(folder), addresses, strict=True):
        Ports(address).write(syncer_folder)


def _own_address(folder: Path) -> str:
    try:
        bound = parse_address(Ports.read(folder).address)
    except FileNotFoundError as error:
        raise SettingError(f"The syncer's port is not known. {error}") from error
    return str(Address(socket.gethostname(), bound.port) if bound.host in EVERYWHERE else bound)


class _Dumper(yaml.SafeDumper):
    """Quotes text that YAML 1.2 would read as a number, as a script's argument `1e-3`."""

    def represent_text(self, text: str) -> yaml.ScalarNode:
        style = None if text[:1].isalpha() or text[:1] in ("_", "/") else '"'
        return self.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _Dumper.represent_text)


def write_private(path: Path, values: Mapping[str, Any], head: str = "") -> None:
    """Replace a YAML file that only its user can read. Ranks on several nodes may do so at once."""
    text = yaml.dump(dict(values), Dumper=_Dumper, sort_keys=False)
    write_atomically(path, head + checksum_line(text) + text, private=True)
