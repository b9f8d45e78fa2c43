"""A gloo group between the nodes of one learner, on the network interface that connects them.

Gloo announces the address of its host name, which on many systems is 127.0.1.1. NCCL does not, so
a job that runs under plain DDP would fail here. GLOO_SOCKET_IFNAME, where it is set, decides.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import cast

import psutil
import torch.distributed as dist

from dd_lightning.transport.addresses import is_loopback

VARIABLE = "GLOO_SOCKET_IFNAME"
Route = tuple[str, str]  # a rank's own address on the way to MASTER_ADDR, and that address


def gloo_group(timeout: timedelta | None) -> dist.ProcessGroup:
    """Make a gloo group of all ranks; every rank calls it.

    Raises:
        RuntimeError: the ranks cannot connect. The text names the remedy.
    """
    routes = _routes_of_all_ranks()
    interface = os.environ.get(VARIABLE) or interface_of(own_address(routes, dist.get_rank()))
    try:
        with _variable(interface):
            return cast(dist.ProcessGroup, dist.new_group(backend="gloo", timeout=timeout))
    except RuntimeError as error:
        raise RuntimeError(
            "the ranks of this learner cannot connect by gloo, which they need beside NCCL; this "
            f"one tried {interface or 'the address of its host name'}. Set {VARIABLE} on every "
            f"node to the interface that connects the nodes (`ip -brief address`). {error}"
        ) from error


def _routes_of_all_ranks() -> list[Route | None]:
    """Exchange the routes through the store. A collective of NCCL would take the current GPU, which
    is GPU 0 on all ranks of a script that does not call `set_device`."""
    store = dist.PrefixStore("dd_lightning/routes", dist.distributed_c10d._get_default_store())
    store.set(str(dist.get_rank()), json.dumps(route_to(os.environ.get("MASTER_ADDR", ""))))
    found = (json.loads(store.get(str(rank))) for rank in range(dist.get_world_size()))
    return [route and (route[0], route[1]) for route in found]


def route_to(host: str) -> Route | None:
    """Look up the route in the kernel's table, without sending.

    Return None if there is no route.
    """
    try:
        family, *_, target = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)
            return probe.getsockname()[0], str(target[0])
    except OSError:
        return None


def own_address(routes: Sequence[Route | None], rank: int) -> str:
    """Return the address at which the other nodes reach this rank; "" on a single node.

    On the first node MASTER_ADDR may be a name for loopback. Its ranks take the address that the
    other nodes know it by.
    """
    route = routes[rank]
    if route is None or len({route[0] for route in routes if route}) == 1:
        return ""
    if not is_loopback(route[0]):
        return route[0]
    return next((route[1] for route in routes if route and not is_loopback(route[1])), "")


def interface_of(address: str) -> str:
    """Return the name of the interface that has this address; "" if unknown."""
    for name, addresses in psutil.net_if_addrs().items():
        # A link-local IPv6 address is listed with "%" and its interface.
        if address and any(own.address.partition("%")[0] == address for own in addresses):
            return name
    return ""


@contextlib.contextmanager
def _variable(interface: str) -> Iterator[None]:
    """Set gloo's interface variable during the `with` block, unless the user has set it."""
    if not interface or os.environ.get(VARIABLE):
        yield
        return
    os.environ[VARIABLE] = interface
    try:
        yield
    finally:
        del os.environ[VARIABLE]
