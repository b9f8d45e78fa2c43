"""Two syncers and two sites, each in a network namespace and with a folder of its own."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import time
from pathlib import Path

import pytest
import torch

import dd_lightning
from dd_lightning import cli
from dd_lightning.records import read_tape
from tests.forked import FORKS
from tests.netns.namespaces import inside, ip, unavailable
from tests.syncer_process import until

pytestmark = [pytest.mark.netns, pytest.mark.patient, pytest.mark.slow, pytest.mark.timeout(900)]
MACHINES = ("syncer0", "syncer1", "a", "b")  # machine k is 10.78.0.(k + 1)
ADDRESSES = ("tcp://10.78.0.1:29400", "tcp://10.78.0.2:29400")
STEPS, SYNC_EVERY, STEP_S, UNIT = 300, 12, 0.2, 1e-3
SETTINGS = (
    *(f"max_steps={STEPS}", f"algorithm.sync_every={SYNC_EVERY}", "algorithm.fragments=4"),
    *("algorithm.merge=average", "algorithm.outer.lr=1", "algorithm.outer.momentum=0"),
    *("learners=2", "checkpoint_every_s=5", "mirror_every_s=5"),
)


def train(name):
    """Each step adds `UNIT` to every weight, so that a tensor tells how many steps it holds."""
    model = torch.nn.ParameterList(torch.ones(192) for _ in range(4))
    optimizer = torch.optim.SGD(model.parameters(), lr=UNIT)
    options = {"syncer": ",".join(ADDRESSES), "learner": name, "max_steps": STEPS}
    options["key"] = f"../keys/learner-{name}.key"
    with dd_lightning.Learner(model, optimizer, **options) as learner:
        while not learner.done:
            time.sleep(STEP_S)
            (-sum(weights.sum() for weights in model)).backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(tokens=10, loss=1.0)
            with open("steps", "ab") as steps:
                steps.write(b".")
    torch.save(model.state_dict(), "final.pt")


def run_on(namespace, folder, function, argument):
    os.chdir(folder)
    with open(f"{folder}.log", "ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    with inside(namespace):
        sys.exit(function(argument))


class World(contextlib.ExitStack):
    """The machines hang on one bridge, which leads nowhere else."""

    def __init__(self, folder: Path):
        super().__init__()
        self.folder, self.processes = folder, {}

    def connect(self):
        hub = self._add("hub")
        ip("-n", hub, "link", "add", "name", "bridge0", "up", "type", "bridge")
        for number, machine in enumerate(MACHINES, 1):
            own, port = self._add(machine), f"port{number}"
            ip("-n", hub, "link", "add", port, "type", "veth", "peer", "name", "eth", "netns", own)
            ip("-n", hub, "link", "set", port, "master", "bridge0", "up")
            ip("-n", own, "address", "add", f"10.78.0.{number}/24", "dev", "eth")
            ip("-n", own, "link", "set", "eth", "up")

    def _add(self, machine):
        name = f"ddy{os.getpid()}-{machine}"
        ip("netns", "add", name)
        self.callback(ip, "netns", "del", name)
        ip("-n", name, "link", "set", "lo", "up")
        return name

    def start(self, machine):
        """Start the machine's one command, which is the same every time."""
        work = (train, machine)
        if machine.startswith("syncer"):
            index = int(machine[-1])
            words = ["syncer", "--shard", f"{index}/2", "--listen", ADDRESSES[index], *SETTINGS]
            words += ["--run-dir", "run", "--auto-resume"]
            words += ["--key", "../keys/syncer.key", "--allow", "../keys/allowed.yaml"]
            words += [] if index else ["--mirror", str(self.folder / "mirror")]
            work = (cli.main, words)
        (self.folder / machine).mkdir(exist_ok=True)
        where = (f"ddy{os.getpid()}-{machine}", self.folder / machine)
        process = self.processes[machine] = FORKS.Process(target=run_on, args=(*where, *work))
        process.start()
        self.callback(process.kill)

    def lose(self, machine):
        self.processes[machine].kill()
        self.processes[machine].join()
        shutil.rmtree(self.folder / machine)

    def let_train(self, site, steps):
        made = self.folder / site / "steps"
        until(made.exists)
        goal = made.stat().st_size + steps
        until(lambda: made.stat().st_size >= goal)

    def has_merged(self, epoch):
        """Whether that start has merged every fragment twice, with both sites."""
        tape = self.folder / "syncer0/run/shard-0-of-2/tape.jsonl"
        merged = [
            row["fragment"]
            for row in (read_tape(tape) if tape.exists() else ())
            if row["event"] == "merge" and row["epoch"] >= epoch and len(row["contributors"]) == 2
        ]
        return all(merged.count(fragment) >= 2 for fragment in range(4))


@pytest.mark.skipif(bool(unavailable()), reason=unavailable())
def test_each_syncer_loses_its_disk_while_a_site_is_killed(tmp_path):
    assert cli.main(["keys", "new", f"--dir={tmp_path}/keys", "--learners=a,b"]) == 0
    with World(tmp_path) as world:
        world.connect()
        for machine in MACHINES:
            world.start(machine)
        for epoch, (syncer, victim, survivor) in enumerate(("1ab", "0ba"), 1):
            until(lambda epoch=epoch: world.has_merged(epoch))
            world.lose(f"syncer{syncer}")
            world.let_train(survivor, 20)
            world.lose(victim)
            world.let_train(survivor, 30)
            world.start(f"syncer{syncer}")
            world.start(victim)
        for process in world.processes.values():
            process.join(300)
        assert [process.exitcode for process in world.processes.values()] == [0] * 4
    out = tmp_path / "model.pt"
    words = ["export", str(tmp_path / "syncer0/run"), "--format=state_dict", f"--out={out}"]
    assert cli.main(words) == 0
    exported = torch.load(out)
    held = [round((weights.mean().item() - 1) / UNIT) for weights in exported.values()]
    print("steps in each tensor:", held)
    # Each outage has cost 50 steps, had the survivor's weights been passed over in some tensor.
    assert len(held) == 4 and max(held) - min(held) <= 2 * SYNC_EVERY and min(held) > 0.7 * STEPS
    for site in "ab":
        torch.testing.assert_close(torch.load(tmp_path / site / "final.pt"), dict(exported))
