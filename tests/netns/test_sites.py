"""Sites in network namespaces with private folders, behind Debian's sshd, tinyproxy and socat.

The syncer listens on its namespace's loopback only, so no site has another way to it than its own.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import signal
import subprocess
from pathlib import Path

import psutil
import pytest
import yaml

from dd_lightning.cli import main
from dd_lightning.records import read_tape
from dd_lightning.records.data_account import Account, read_account
from tests.netns.namespaces import ip, unavailable
from tests.pages import EXAMPLES
from tests.sites import BIN, commands, status_of
from tests.support.apt_packages import unpack_packages
from tests.support.streamed_data import pair, put, tar_of

pytestmark = [pytest.mark.netns, pytest.mark.patient, pytest.mark.slow, pytest.mark.timeout(1500)]
PACKAGES = ("openssh-server", "libwrap0", "tinyproxy-bin", "socat")
JOIN_AND_LEARNER = ("dd_lightning.cli", "dd_lightning.experiment.training.learner")
SITES = ("mapped", "proxied", "tunnelled")  # site k is 10.77.k.2, and home is 10.77.k.1 to it
WORKDIR = "it's a $(folder)"
# Each machine sees only its own folder, as $WORLD. sshd needs a user and a folder of its own.
PRIVATE = """\
mount --bind "$WORLD/$0" "$WORLD" && cd "$WORLD" && mount --bind "$WORLD/../passwd" /etc/passwd &&
mount -t tmpfs -o mode=755 none /run && mkdir /run/sshd && exec "$@"
"""
VLM = (
    "task=vlm",
    "task.data.validation=val.tar",
    "task.data.batch_size=2",
    "task.data.validation_samples=8",
    "task.data.shuffle_buffer=8",
    "task.module.caption_length=8",
    "task.module.optimizer.warmup_steps=0",
    "trainer.max_steps=150",
    "algorithm.fragments=2",
    "algorithm.sync_every=8",
    "launcher.step_floor_s=1",
    "checkpoint.every_s=10",
    "logger=aim",
)


@pytest.fixture(scope="module")
def debian(tmp_path_factory):
    """The root of the unpacked packages."""
    if reason := unavailable():
        pytest.skip(reason)
    root = tmp_path_factory.mktemp("debian")
    unpack_packages(PACKAGES, root)
    return root


class World:
    """Home and three sites, each joined to home alone."""

    def __init__(self, folder: Path, debian: Path, close: contextlib.ExitStack) -> None:
        self.folder, self.disks, self._debian = folder, folder / "world", debian
        self._names = {one: f"dds{os.getpid()}-{one}" for one in ("home", *SITES)}
        self._start = close.enter_context(commands())
        for machine, name in self._names.items():
            (self.disks / machine / WORKDIR).mkdir(parents=True)
            ip("netns", "add", name)
            close.callback(ip, "netns", "del", name)
            close.callback(self.kill, machine, "")
            ip("-n", name, "link", "set", "lo", "up")
        key = folder / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        put(folder / "passwd", f"root:*:0:0::{self.disks}:/bin/sh\nsshd:*:99:99::/:/bin/false\n")
        put(folder / "known", f"* {(folder / 'key.pub').read_text()}")
        put(folder / "sshd", f"HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\n")
        config = f"IdentityFile {key}\nIdentityAgent none\nUserKnownHostsFile {folder}/known\n"
        for number, site in enumerate(SITES):
            self._link(site, number)
            config += f"Host {site}\nHostName 10.77.{number}.2\n"
            sshd = self.serve(site, "sbin/sshd", "-De", "-f", folder / "sshd")
            sshd.until(lambda sshd=sshd: "listening" in sshd.output)
        put(folder / "ssh", config)

    def _link(self, site: str, number: int) -> None:
        ends = (self._names["home"], self._names[site])
        peer = ("peer", "name", site, "netns", ends[1])
        ip("-n", ends[0], "link", "add", "name", site, "type", "veth", *peer)
        for host, name in enumerate(ends, 1):
            ip("-n", name, "address", "add", f"10.77.{number}.{host}/24", "dev", site)
            ip("-n", name, "link", "set", "dev", site, "up")

    def start(self, machine: str, *words: object, **env: str):
        inside = ("ip", "netns", "exec", self._names[machine], "unshare", "--mount")
        private = ("sh", "-c", PRIVATE, machine)
        return self._start(self.folder, *inside, *private, *words, WORLD=str(self.disks), **env)

    def serve(self, machine: str, program: str, *words: object):
        libraries = str(next(self._debian.glob("usr/lib/*-linux-gnu")))
        path = self._debian / "usr" / program
        return self.start(machine, path, *words, LD_LIBRARY_PATH=libraries)

    def launch(self, sites: dict, *overrides: str):
        common = {"workdir": f"~/{WORKDIR}", "setup": f"PATH={shlex.quote(str(BIN))}:$PATH"}
        entries = {name: common | {"ssh": name} | own for name, own in sites.items()}
        put(self.disks / "home" / "sites.yaml", yaml.safe_dump(entries))
        words = ("launcher=sites", "launcher.sites=sites.yaml", "hydra.run.dir=run")
        ssh = f"launcher.ssh_command='ssh -F {self.folder}/ssh'"
        return self.start("home", "dd-lightning", "launch", *overrides, *words, ssh)

    def processes(self, machine: str, *words: str) -> list[int]:
        """Those of the machine with one of these words in their command; "": all."""
        found = []
        for pid in subprocess.check_output(["ip", "netns", "pids", self._names[machine]]).split():
            with contextlib.suppress(psutil.NoSuchProcess):
                found += [int(pid)] * bool({"", *psutil.Process(int(pid)).cmdline()} & set(words))
        return found

    def kill(self, machine: str, *words: str) -> list[int]:
        for pid in (pids := self.processes(machine, *words)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return pids


@pytest.fixture
def world(tmp_path, debian):
    with contextlib.ExitStack() as close:
        yield World(tmp_path, debian, close)


@pytest.mark.aim
def test_one_command_trains_at_three_sites_through_cuts_and_a_kill(world, tmp_path):
    from transformers import AutoModelForImageTextToText, AutoProcessor

    run = world.disks / "home" / "run"
    put(run.parent / "val.tar", tar_of(map(pair, range(8))))
    for number, site in enumerate(SITES):
        samples = [*map(pair, range(40 + 10 * number)), pair(100 + number, jpg=b"damaged")]
        put(world.disks / site / WORKDIR / "own.tar", tar_of(samples))
    world.serve("home", "bin/socat", "TCP-LISTEN:443,bind=10.77.0.1,fork", "TCP:127.0.0.1:29400")
    config = put(tmp_path / "proxy", "Listen 10.77.1.1\nPort 3128\nConnectPort 29400\n")
    proxy = world.serve("home", "bin/tinyproxy", "-d", "-c", config)
    own = {"task.data.train": "own.tar"}
    sites = {
        "mapped": own | {"address": "tcp://10.77.0.1:443"},
        "proxied": own | {"proxy": "http://10.77.1.1:3128", "task.data.batch_size": 3},
        "tunnelled": own | {"tunnel": True},
    }
    home = world.launch(sites, *VLM, "launcher.listen=tcp://127.0.0.1:29400")
    for site in SITES:
        home.until(lambda s=site: status_of(run)["learners"].get(s, {}).get("tokens_merged"))
    home.until(lambda: any(world.disks.glob("mapped/*/outputs/*/learners/*/checkpoints/last.ckpt")))
    proxy.kill()
    world.serve("home", "bin/tinyproxy", "-d", "-c", config)
    assert len(world.kill("home", "ssh")) == 3
    assert len(world.kill("mapped", *JOIN_AND_LEARNER)) == 2
    assert "site tunnelled: lost" in home.ends_with(0)

    summary, total = json.loads((run / "summary.json").read_text()), Account()
    joins = [event for event in read_tape(run / "tape.jsonl") if event["event"] == "join"]
    for site in SITES:
        lives = [join["incarnation"] for join in joins if join["learner"] == site]
        assert len(lives) > 1 and len(set(lives)) == (2 if site == "mapped" else 1)
        for row in summary["per_learner"][site]["ledger"]:
            assert row["processed"] == row["merged"] + row["lost"] and row["merged"]
        total.add(read_account(*(world.disks / site / WORKDIR).glob("outputs/*")))
        assert not world.processes(site, *JOIN_AND_LEARNER)
    assert summary["data"]["read"] == total.read
    assert Account.from_dict(summary["data"]).count("skipped") == total.count("skipped") >= 3
    assert summary["loss"]["validation"] < summary["loss"]["initial"]
    assert (run.parent / ".aim").is_dir() and (run / "report.html").is_file()
    assert main(["export", str(run), "--format=hf", f"--out={tmp_path / 'hf'}"]) == 0
    assert AutoModelForImageTextToText.from_pretrained(tmp_path / "hf").num_parameters()
    assert AutoProcessor.from_pretrained(tmp_path / "hf").tokenizer("hello")["input_ids"]


def test_a_sweep_through_a_tunnel(world):
    script = (EXAMPLES / "train.py").read_text()
    put(world.disks / "tunnelled" / WORKDIR / "train.py", script)
    sweep = ("-m", "seed=1,2", "hydra.sweep.dir=sweep", "launcher.mirror=mirror")
    sites = {"tunnelled": {"tunnel": True}}
    output = world.launch(sites, *sweep, "task=script", "task.script=train.py").ends_with(0)
    assert output.count("listens at tcp://127.0.0.1:") == output.count("\nfinished: ") == 2
    assert len(list(world.disks.glob("home/mirror/[01]-*"))) == 2


def test_sites_that_are_not_ready_are_one_line_each(world):
    world.kill("mapped", "")
    sites = {"mapped": {}, "proxied": {"setup": "PATH=/nowhere"}, "tunnelled": {"tunnel": True}}
    lines = world.launch(sites, "task=script", "task.script=train.py").ends_with(1).splitlines()
    for begin in (
        "site mapped: ssh: connect to host 10.77.0.2 port 22: Connection refused",
        "site proxied: dd-lightning is not on the PATH",
        "site tunnelled: there is no program 'train.py'",
    ):
        assert sum(line.startswith(begin) for line in lines) == 1, lines
