"""What `status`, its exit code and `/metrics` say of each state of a site, also after a resume."""

import contextlib
import re
import socket
import threading

import pytest

from dd_lightning.cli import main
from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.protocol.messages import Join, TensorInfo
from dd_lightning.records.site_reports import UNREACHED, SiteReport
from dd_lightning.transport import rendezvous
from dd_lightning.transport.addresses import free_pair, parse_address
from dd_lightning.transport.keys import load_dial_keys, new_keys
from dd_lightning.transport.learner_channel import LearnerChannel
from dd_lightning.transport.rendezvous import lookup
from tests.sites import status_of
from tests.support.servers import get
from tests.syncer_learner import ScriptedLearner
from tests.syncer_process import END_S, Syncer, until

pytestmark = pytest.mark.integration
STATES = {
    "new": "not joined",
    "waiting": "queued",
    "broken": "crashed",
    "wrong": "refused",
    "far": "unreachable",
    "cut1": "lost",
    "cut2": "lost",
    "old": "revoked",
}
SITES = ["here", *STATES]


class Run(contextlib.ExitStack):
    def __init__(self, folder, capsys):
        super().__init__()
        self.folder = folder
        self.keys = folder / "keys"
        self.capsys = capsys
        new_keys(self.keys, SITES, "operator")

    def start(self, *flags):
        self.metrics = f"127.0.0.1:{free_pair('127.0.0.1')}"
        self.syncer = Syncer(
            self.folder,
            *(f"--key={self.keys}/syncer.key", f"--allow={self.keys}/allowed.yaml"),
            *(f"--metrics={self.metrics}", *flags),
            *(f"learners={len(SITES)}", f"planned=[{','.join(SITES)}]"),
            *("algorithm.fragments=2", "algorithm.sync_every=24", "algorithm.codec=none"),
        )
        self.callback(self.syncer.kill)

    def key(self, site):
        return load_dial_keys(self.keys / f"learner-{site}.key")

    def connect(self, site):
        found = lookup(self.syncer.address, END_S)
        return contextlib.closing(
            LearnerChannel(found, most_bytes=1 << 20, connect_timeout_s=END_S, keys=self.key(site))
        )

    @contextlib.contextmanager
    def training(self, site):
        ended = threading.Event()

        def train():
            with self.connect(site) as channel:
                learner = ScriptedLearner(channel, site, 10**6)
                learner.join()
                while not (ended.is_set() or learner.released):
                    learner.turn()

        thread = threading.Thread(target=train)
        thread.start()
        try:
            until(lambda: status_of(self.folder)["learners"].get(site, {}).get("steps_per_s"))
            yield
        finally:
            ended.set()
            thread.join(END_S)

    def report(self, site, state, reason):
        uplink = Uplink(lambda: self.syncer.address, self.key(site), self.folder, SiteReport)
        uplink.quote("Connection refused")
        uplink.report(END_S, reason=reason, state=state)

    def command(self, *words):
        self.capsys.readouterr()
        code = main([*map(str, words)])
        return code, "".join(self.capsys.readouterr())

    def check(self, states, code):
        def absent():
            return {name: row["state"] for name, row in status_of(self.folder)["absent"].items()}

        until(lambda: absent() == states)
        found, text = self.command("status", self.folder, f"--timeout={END_S}")
        assert found == code, text
        metrics = get(f"http://{self.metrics}/metrics").decode()
        for site, state in states.items():
            assert re.search(rf"^{site} +{state} ", text, re.MULTILINE), text
            assert f'dd_learner_absent{{learner="{site}",state="{state}"}} 1' in metrics
        assert ("dd_problems 0" in metrics) == (code == 0)
        for reason in ("pending (Priority)", "out of memory", "not the run's", "No route"):
            assert reason in text
        assert "Connection refused" not in text


def test_every_state_of_a_site_before_and_after_a_resume(tmp_path, capsys):
    with Run(tmp_path / "run", capsys) as run:
        run.start()
        with run.training("here"):
            with run.training("cut1"), run.training("cut2"), run.training("broken"):
                run.command("keys", "revoke", "--dir", run.keys, "--learner", "old")
            run.report("waiting", "queued", "pending (Priority)")
            run.report("broken", "crashed", "out of memory")
            (run.folder / "sites").mkdir()
            (run.folder / UNREACHED.format("far")).write_text("No route to host")
            with run.connect("wrong") as channel:
                channel.send(Join("wrong", "a", 1, tensors=(TensorInfo("other", (1,)),)))
                run.check(STATES, 3)
            assert run.command("stop", run.folder, f"--timeout={END_S}")[0] == 0
        run.syncer.end(END_S)
        code, text = run.command("status", run.folder, "--timeout=0.2")
        assert code == 1 and text.startswith("the run has stopped at step")

        run.start("--resume")
        run.check(STATES | {"here": "not back"}, 3)
        with run.training("here"):
            run.check(STATES, 3)
            run.command("keys", "revoke", "--dir", run.keys, "--learners", "cut1")
            with run.training("cut2"):
                states = STATES | {"cut1": "revoked"}
                del states["cut2"]
                run.check(states, 0)
        with socket.create_connection(("127.0.0.1", parse_address(run.syncer.address).port)) as old:
            old.sendall(rendezvous._GET_KEYS)  # it does not say its protocol
            until(lambda: "an unknown protocol" in str(status_of(run.folder)["refused"]))
