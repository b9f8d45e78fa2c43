"""Addresses: how they are written, where a run's folder keeps its syncer's, who can reach them."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import secrets
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

import msgspec

from dd_lightning.checksums import DamagedFile, read_json, write_json
from dd_lightning.errors import SettingError

EXAMPLE = "Write it as tcp://host:port, for example tcp://127.0.0.1:29400."
PORTS = "ports.json"  # in a run's `syncer/`: where its syncer listens
EVERYWHERE = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # to what is dialled on the same machine
PAIR_TRIES = 20
# Below the ports that the kernel gives to outgoing connections (from 32768 on Linux): one of those
# could take a syncer's port while it restarts, and holds it for a minute after it is closed.
PORTS_A_SYNCER = 2  # the one that learners dial, and the next
PAIR_PORTS = range(20_000, 29_000, 2)


@dataclass(frozen=True, slots=True)
class Address:
    """A host (without brackets) and a TCP port; prints as `tcp://host:port`."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"tcp://{host}:{self.port}"


def parse_address(text: str) -> Address:
    """Raises ValueError that shows what was given and how to write it."""
    try:
        parts = urlsplit(text)
        port = parts.port
    except ValueError as error:
        raise SettingError(f"The address {text!r} cannot be read: {error}. {EXAMPLE}") from None
    if parts.scheme != "tcp":
        raise SettingError(f"The address {text!r} does not begin with tcp://. {EXAMPLE}")
    if not parts.hostname:
        raise SettingError(f"The address {text!r} has no host. {EXAMPLE}")
    if port is None:
        raise SettingError(f"The address {text!r} has no port. {EXAMPLE}")
    if parts.path or parts.query or parts.fragment or parts.username:
        raise SettingError(f"The address {text!r} has more than a host and a port. {EXAMPLE}")
    return Address(parts.hostname, port)


class Ports(msgspec.Struct, frozen=True):
    """Where a syncer listens."""

    address: str  # as it was told to listen, with the real port; the channel is at the next one
    host: str = ""  # the name by which other machines know its machine; "": this one
    pid: int = msgspec.field(default_factory=os.getpid)

    def write(self, folder: Path) -> None:
        """Into a run's `syncer/`. Raises OSError."""
        write_json(folder / PORTS, self)

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Of a run's `syncer/`. Raises FileNotFoundError: no syncer has listened there yet, or the
        file is damaged, which the syncer's next start mends."""
        try:
            return read_json(folder / PORTS, cls, "A resume of the run writes it again.")
        except DamagedFile as error:
            raise FileNotFoundError(str(error)) from error


def part_name(index: int, count: int) -> str:
    """Return the name of the folder of one of several syncers."""
    return f"shard-{index}-of-{count}"


def part_folder(run: Path, index: int, count: int) -> Path:
    """Return a syncer's own folder. That is the run's for a single syncer, and for the first of
    several if a launcher has made `syncer/` there."""
    own = run / part_name(index, count)
    is_first_of_launch = index == 0 and not own.is_dir() and (run / "syncer").is_dir()
    return run if count == 1 or is_first_of_launch else own


def whole_run(own: Path) -> Path:
    """Return the run's folder, given a syncer's own as `part_folder` returns it."""
    return own.parent if re.fullmatch(r"shard-\d+-of-\d+", own.name) else own


def with_later_port(address: str, later: int) -> str:
    """Return the address with a port that is so much higher. Port 0, for any free one, stays."""
    before, _, port = address.rpartition(":")
    return f"{before}:{int(port) + later}" if port.isdecimal() and int(port) else address


def all_addresses(given: str, count: int, before: str = "") -> str:
    """Return the addresses of so many syncers, with commas between them. Raises SettingError.

    Args:
        given: all addresses, or only the first, if the others have the ports that follow its own.
        before: all addresses so far. Those on another host than the first stay as they are.
    """
    addresses = [one.strip() for one in given.split(",")]
    if len(addresses) == 1:
        addresses = [with_later_port(given, PORTS_A_SYNCER * index) for index in range(count)]
        known = [parse_address(one) for one in before.split(",")] if "://" in before else []
        for index, address in enumerate(known[:count]):
            if address.host != known[0].host:
                addresses[index] = str(address)
    if len(addresses) != count:
        raise SettingError(
            f"address is {given!r}; allowed: that of the first syncer, or those of all {count} "
            "with commas between them."
        )
    for one in addresses:
        parse_address(one)
    return ",".join(addresses)


def parts_in(run: Path) -> int:
    """How many syncers the run in that folder has, as far as any of them has been started."""
    parts = [path.name.rpartition("-")[2] for path in run.glob("shard-*-of-*")]
    return max(map(int, parts), default=1)


def each_syncer(where: str, count: int | None = None) -> list[str]:
    """An address or folder for each syncer of a run, that of the first one first.

    Args:
        where: addresses with commas between them, or the run's folder.
        count: how many there are; None: as many as have been started in the folder.
    """
    if "://" in where:
        return where.split(",")
    run = Path(where)
    count = parts_in(run) if count is None else count
    return [str(part_folder(run, index, count)) for index in range(count)]


def locate(where: str) -> Address:
    """The address to dial now: `where` itself, or that of the (first) syncer of the run in that
    folder.

    A folder on storage that several machines share stays right when the syncer moves.

    Raises:
        ValueError: `where` is neither an address nor an existing folder.
        FileNotFoundError: no syncer of that run has listened yet.
    """
    if "://" in where or not Path(where).is_dir():
        return parse_address(where)
    ports = Ports.read(Path(each_syncer(where)[0]) / "syncer")
    found = parse_address(ports.address)
    if found.host not in EVERYWHERE:
        return found
    is_here = ports.host in ("", socket.gethostname())
    return Address(EVERYWHERE[found.host] if is_here else ports.host, found.port)


def family_of(host: str) -> socket.AddressFamily:
    """IPv6 for an IPv6 address and for a name that has no other; else IPv4."""
    try:
        found = {family for family, *_ in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    except (OSError, UnicodeError):  # whoever uses the host will say so
        return socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.AF_INET if socket.AF_INET in found else socket.AF_INET6


def unmapped(host: str) -> str:
    """An IPv4 peer of a socket that listens on `[::]`, as IPv4 writes it."""
    return host.removeprefix("::ffff:") if "." in host else host


def host_and_port(name: tuple[Any, ...]) -> str:
    """A socket's own or peer's name as `host:port`."""
    return f"{unmapped(name[0])}:{name[1]}"


def is_loopback(host: str) -> bool:
    """Whether only this machine can connect to a socket bound to `host`."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def require_loopback(host: str, allowed: bool) -> None:
    """Raises ValueError for a host that others can reach, unless `allowed` (keys, `insecure`)."""
    if not allowed and not is_loopback(host):
        raise SettingError(
            f"Listening on {host} without keys would let anybody who reaches this machine read and "
            "change the run. Make keys with `dd-lightning keys new` and give the syncer --key and "
            "--allow; or, on a network you trust, set `insecure: true`."
        )


def free_pair(host: str) -> int:
    """A port that is free like the one after it.

    Raises:
        ValueError: none was found, or `host` is not one of this machine's.
    """
    with held_pair(host) as port:
        return port


@contextlib.contextmanager
def held_pair(host: str) -> Iterator[int]:
    """Yield a port as `free_pair` finds it, and keep others from taking the pair meanwhile."""
    family = family_of(host)
    error: OSError | None = None
    for _ in range(PAIR_TRIES):
        port = secrets.choice(PAIR_PORTS)  # not `random`: runs with one seed would all meet
        with socket.socket(family) as first, socket.socket(family) as second:
            try:
                first.bind((host, port))
                second.bind((host, port + 1))
            except OSError as refused:
                error = refused
            else:
                yield port
                return
    raise SettingError(f"The syncer cannot listen on {host}: {error}. Give a host of this machine.")
