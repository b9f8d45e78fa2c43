"""Networks as clouds have them: a firewall that forgets idle connections, IPv6, a host name that
stands for loopback."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path

import pytest

from dd_lightning.transport.addresses import Address, free_pair
from dd_lightning.transport.frames import Arrival
from dd_lightning.transport.learner_channel import LearnerChannel
from dd_lightning.transport.rendezvous import Rendezvous, StoreServer, lookup, rendezvous_values
from dd_lightning.transport.syncer_channel import SyncerChannel
from tests.netns.namespaces import ADDRESSES, Shape, inside, joined_namespaces, unavailable
from tests.transport_samples import BOUND_S, all_bound, contribution, count, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.integration,
    pytest.mark.netns,
    pytest.mark.skipif(bool(unavailable()), reason=unavailable()),
]
MOST_BYTES = 3 << 20
FORGETS_S, IDLE_S = 7, 12.0
FIREWALL = """
table inet firewall {
    chain input {
        type filter hook input priority 0; policy drop;
        ct state established accept
        ct state new tcp flags syn accept
    }
}
"""


@pytest.mark.skipif(not shutil.which("nft"), reason="needs nftables")
def test_an_upload_passes_a_connection_tracker_after_a_long_pause() -> None:
    with joined_namespaces(Shape()) as link, ExitStack() as close:
        with inside(link.names[1]):
            subprocess.run(["nft", "-f", "-"], input=FIREWALL, text=True, check=True)
            settings = Path("/proc/sys/net/netfilter")
            (settings / "nf_conntrack_tcp_timeout_established").write_text(str(FORGETS_S))
            (settings / "nf_conntrack_tcp_loose").write_text("0")
            syncer = close.enter_context(closing(SyncerChannel(ADDRESSES[1], insecure=True)))
            listener = close.enter_context(socket.create_server((ADDRESSES[1], 0)))
        with inside(link.names[0]):
            where = Rendezvous(ADDRESSES[1], syncer.port)
            learner = LearnerChannel(where, most_bytes=MOST_BYTES, silence_s=lambda: 2.0)
            close.callback(learner.close)
            plain = close.enter_context(socket.create_connection(listener.getsockname(), BOUND_S))
        accepted = close.enter_context(listener.accept()[0])
        until(syncer, lambda _: all_bound(syncer, learner))
        syncer.trust(learner.session, MOST_BYTES)
        assert learner.poll(IDLE_S) == []
        plain.sendall(b"forgotten")
        accepted.settimeout(1.0)
        with pytest.raises(TimeoutError):  # so this firewall does forget
            accepted.recv(1)
        assert learner.send(contribution(data := bytes(MOST_BYTES)), data)
        (arrival,) = until(syncer, lambda events: learner.poll(0) or count(Arrival, 1)(events))
        assert arrival.payload == data


# --------------------------------------------------------------------- machines with names


def start_on(namespace: str, hosts: Path, call: str, **variables: str) -> subprocess.Popen[str]:
    """A call of a function of this file on a machine named `node`, with its own /etc/hosts."""
    prepare = 'mount --bind "$0" /etc/hosts && hostname node && exec "$@"'
    python = [sys.executable, "-c", f"from tests.netns.test_networks import *; {call}"]
    command = ["ip", "netns", "exec", namespace, "unshare", "--mount", "--uts", "sh", "-c", prepare]
    environment = {k: v for k, v in os.environ.items() if k != "GLOO_SOCKET_IFNAME"} | variables
    return subprocess.Popen(
        [*command, hosts, *python], env=environment, stdout=subprocess.PIPE, text=True
    )


def output_of(*processes: subprocess.Popen[str]) -> list[str]:
    with ExitStack() as close:
        for process in processes:
            close.enter_context(process)
            close.callback(process.kill)
        return [process.communicate(timeout=100)[0].strip() for process in processes]


def print_peers(listen: str, *dialled: str) -> None:
    """As which address a syncer on `listen` sees a learner that dials each of these hosts."""
    port = free_pair(listen)
    syncer = SyncerChannel(listen, port + 1, insecure=True)
    StoreServer(str(Address(listen, port)), rendezvous_values("run", port + 1), insecure=True)
    for host in dialled:
        learner = LearnerChannel(lookup(str(Address(host, port)), BOUND_S), most_bytes=1)
        until(syncer, lambda _, learner=learner: all_bound(syncer, learner))
        print(syncer.peer_address(learner.session), end=" ")
        learner.close()
    syncer.close()


def test_ipv6_names_work_and_a_syncer_on_all_addresses_takes_both_families(tmp_path: Path) -> None:
    (hosts := tmp_path / "hosts").write_text("::1 six both\n127.0.0.1 four both\n")
    calls = "print_peers('six', 'six'); print_peers('::', 'six', 'four'); "
    calls += "print_peers('0.0.0.0', 'both')"
    with joined_namespaces(Shape()) as link:
        (said,) = output_of(start_on(link.names[0], hosts, calls))
    assert said.split() == ["::1", "::1", "127.0.0.1", "127.0.0.1"]


def print_sum_of_ranks(rank: int, interface: str) -> None:
    """Gloo under another name stands in for NCCL, which finds its interface by itself."""
    import torch
    import torch.distributed as dist

    from dd_lightning.learner.process.interfaces import VARIABLE, gloo_group

    timeout = timedelta(seconds=60)
    os.environ[VARIABLE] = interface
    dist.init_process_group("cpu:gloo", rank=rank, world_size=2, timeout=timeout)
    del os.environ[VARIABLE]
    total = torch.tensor(rank + 1)
    dist.all_reduce(total, group=gloo_group(timeout))
    print(total.item(), VARIABLE in os.environ)
    dist.destroy_process_group()


def test_ranks_on_two_nodes_connect_although_host_names_stand_for_loopback(tmp_path: Path) -> None:
    tables = ["127.0.1.1 node first\n", f"127.0.1.1 node\n{ADDRESSES[0]} first\n"]
    with joined_namespaces(Shape()) as link:
        ranks = []
        for rank, (name, table) in enumerate(zip(link.names, tables, strict=True)):
            (hosts := tmp_path / name).write_text(table)
            call = f"print_sum_of_ranks({rank}, {name!r})"  # the device has its namespace's name
            ranks.append(start_on(name, hosts, call, MASTER_ADDR="first", MASTER_PORT="29500"))
        assert [said.splitlines()[-1] for said in output_of(*ranks)] == ["3 False"] * 2
