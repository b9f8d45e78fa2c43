"""A site that is killed again and again trains what its uninterrupted twin does.

The sites and their syncers are real processes. Two steps may differ at each restart:

- A kill may come before the report of the last step has left, so that step's batch is read again.
- After the loss of a disk, the first step cannot know how often the script steps its scheduler.
  If that step ends an epoch, the second cannot know it either.
"""

import contextlib
import dataclasses
import json
import os
import shutil
import signal
import socket
from typing import NamedTuple

import pytest

from dd_lightning.records import read_tape
from tests.forked import Forked
from tests.support.preempted_site import EPOCH_STEPS, MAX_STEPS, Script
from tests.syncer_process import RUN_S, Syncer

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(600)]
SETTINGS = ("learners=2", "seed=3", "algorithm.min_learners=1", "algorithm.quorum=1")
STEP_SCHEDULERS = ("plain", "fabric", "manual")  # loops in which the script does that itself


class Life(NamedTuple):
    """One process of the site. Before it starts, another site makes `away` steps."""

    steps: int
    signal: int = signal.SIGKILL
    away: int = 0
    has_disk: bool = True


LIVES = (
    Life(EPOCH_STEPS + 3),
    Life(2 * EPOCH_STEPS - 3, away=17),  # it is killed between two epochs
    Life(6, signal.SIGTERM),
    Life(1),  # it is killed again before it has saved
    Life(2),
    Life(EPOCH_STEPS + 7, away=9, has_disk=False),
    Life(2 * EPOCH_STEPS + 5),
)


@contextlib.contextmanager
def run_in(folder):
    folder.mkdir()
    syncer = Syncer(folder / "run", "--listen", "tcp://127.0.0.1:0", *SETTINGS)
    try:
        yield syncer.address
    finally:
        syncer.kill()


def live(script, address, name, folder, steps, number=signal.SIGKILL):
    """Run the site's ranks until they have ended."""
    folder.mkdir(exist_ok=True)
    environment = os.environ | {"DD_SYNCER": address, "DD_LEARNER": name}
    with socket.create_server(("127.0.0.1", 0)) as probe:
        meeting = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(probe.getsockname()[1])}
    size = str(script.ranks)
    meeting |= {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "TORCHELASTIC_RUN_ID": "test"}
    arguments = json.dumps(dataclasses.asdict(script)), str(folder), str(steps), str(int(number))
    ranks = []
    with open(folder / "log", "a") as log:
        for rank in map(str, range(script.ranks)):
            place = meeting | {"RANK": rank, "LOCAL_RANK": rank, "GROUP_RANK": "0"}
            given = environment | place if script.ranks > 1 else environment
            module = "tests.support.preempted_site"
            ranks.append(Forked(module, *arguments, stdout=log, stderr=log, env=given))
    try:
        for process in ranks:
            process.wait(RUN_S)
    finally:
        for process in ranks:
            process.kill()


def steps_of(folder, rank):
    file = folder / f"rank-{rank}.jsonl"
    assert file.exists(), (folder / "log").read_text()
    return [json.loads(line) for line in file.read_text().splitlines()]


def slow(*arguments, **options):
    return pytest.param(Script(*arguments, **options), marks=pytest.mark.slow)


@pytest.mark.parametrize(
    "script",
    [
        Script("trainer", "shard"),
        Script("plain", accumulated=2),
        slow("trainer", "shard", workers=1),
        slow("manual"),
        slow("trainer", interval="step", accumulated=2),
        slow("trainer", validates=True),
        slow("trainer", ranks=2),
        slow("manual", "shard", ranks=2, validates=True),
        slow("plain", "shard", interval="step"),
        slow("plain", workers=2),
        slow("plain", "shard", ranks=2),
        slow("plain", ranks=2),
        slow("fabric", interval="step"),
        slow("fabric", "shard", workers=1),
        slow("fabric", ranks=2),
        slow("hugging_face", accumulated=2),
        slow("hugging_face", "shard", workers=1),
        slow("hugging_face", "shard", ranks=2),
    ],
    ids=str,
)
def test_a_killed_site_trains_the_samples_and_rates_of_its_twin(script, tmp_path):
    twin = tmp_path / "whole" / "site"
    with run_in(twin.parent) as address:
        live(script, address, "tokyo", twin, MAX_STEPS)
    site = tmp_path / "killed" / "site"
    with run_in(site.parent) as address:
        for life in LIVES:
            if life.away:
                alone = dataclasses.replace(script, workers=0)
                live(alone, address, "paris", site.with_name("other"), life.away)
            if not life.has_disk:
                shutil.rmtree(site / "disk")
            live(script, address, "tokyo", site, life.steps, life.signal)

    for rank in range(script.ranks):
        expected = steps_of(twin, rank)
        batches = [step["ids"] for step in expected]
        rates = {step["position"]: step["rate"] for step in expected}
        steps = steps_of(site, rank)
        assert sum(step["is_first"] for step in steps) == len(LIVES), (site / "log").read_text()
        is_stepped_by_epochs = script.interval == "epoch" and script.loop in STEP_SCHEDULERS
        lives = iter(LIVES)
        index = 0  # of the twin's next step
        furthest = 0
        unknown_until = 0  # the step from which it must know how its scheduler is stepped
        for number, step in enumerate(steps):
            if step["is_first"]:
                earliest = max(0, furthest - 1)
                assert step["ids"] in batches[earliest : furthest + 1], number
                index = batches.index(step["ids"], earliest)
                if not next(lives).has_disk and is_stepped_by_epochs:
                    ends_an_epoch = (index + 1) % EPOCH_STEPS == 0
                    unknown_until = number + (2 if ends_an_epoch else 1)
            assert step["ids"] == batches[index], number
            if number >= unknown_until:
                assert step["rate"] == pytest.approx(rates[step["position"]]), number
            index += 1
            furthest = max(furthest, index)
        assert steps[-1]["position"] > index + EPOCH_STEPS  # the run has gone on without it

    rows = read_tape(site.with_name("run") / "tape.jsonl")
    warnings = [row["text"] for row in rows if row["event"] == "warning"]
    warnings = [text for text in warnings if "tokyo" in text]
    assert not [text for text in warnings if "begins again" in text or "scheduler" in text]
