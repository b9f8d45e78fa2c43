"""Checkpoints take a small share of the run at any size, unless the user sets an interval."""

import pytest

from dd_lightning.protocol.actions import WriteCheckpoint
from dd_lightning.protocol.saving.checkpoints import Checkpoints
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit
DAY_S = 86400


def core_of(parameters, **config):
    return ScriptedCore(1, {"stands_for": int(parameters), **config}).started("0").core


def play(core, write_s, until_s=DAY_S, tick_s=10):
    """Return when checkpoints began, where checkpoint number n takes `write_s(n)` seconds."""
    run, checkpoints, began, now = core.run, Checkpoints(core.run, core.rounds), [], 0.0
    while now < until_s:
        run.merges += 1
        checkpoints.request_if_due(now)
        checkpoints.hand_out(now)
        for job in [one for one in run.actions if isinstance(one, WriteCheckpoint)]:
            began.append(now)
            now += write_s(len(began))
            checkpoints.written(job.state, now)
        run.actions.clear()
        now += tick_s
    return began


@pytest.mark.parametrize("parameters", [124e6, 1e9, 7e9])
@pytest.mark.parametrize("disk_rate", [20e6, 200e6, 2e9])
def test_writing_takes_at_most_a_twentieth_of_the_time(parameters, disk_rate):
    write_s = 8 * parameters / disk_rate
    first, second, *_ = play(core_of(parameters), lambda _: write_s)
    assert write_s / (second - first) <= 0.05
    assert disk_rate < 200e6 or second - first < 2 * 3600


def test_the_run_says_once_what_a_crash_would_cost():
    core = core_of(124e6)
    assert (
        sum("up to 15 minutes of training are lost" in one for one in core.run.notices.notes) == 1
    )
    assert len(play(core, lambda _: 10)) * 8 * 124e6 < 0.1e12  # bytes a day


@pytest.mark.parametrize(("parameters", "every_s", "apart_s"), [(1e6, "auto", 30), (1e9, 60, 60)])
def test_a_small_model_or_a_given_interval(parameters, every_s, apart_s):
    core = core_of(parameters, checkpoint_every_s=every_s)
    assert play(core, lambda _: 0, 200)[:3] == [0, apart_s, 2 * apart_s]


def test_a_disk_that_hung_once_does_not_make_checkpoints_rare():
    _, second, third, *_ = play(core_of(124e6), lambda number: 3600 if number == 1 else 5)
    assert second < 3700 and third - second < 1000


def test_a_resumed_run_saves_once_every_fragment_has_been_merged():
    run = core_of(124e6).run
    resumed = SyncerCore(run.config, run_id="r", epoch=2, restored=run.state())
    assert play(resumed, lambda _: 0, 100, tick_s=1) == [len(run.versions) - 1]


def test_a_finished_learner_does_not_wait_for_the_merges_of_others():
    core = ScriptedCore(2).started("0", "1").core
    core.run.exits.finished.add("0")
    assert core.checkpoints.request_for("0")
    core.checkpoints.hand_out(5.0)
    (job,) = [one for one in core.take() if isinstance(one, WriteCheckpoint)]
    core.run.merges += 1  # while it is written
    core.checkpoints.written(job.state, 6.0)
    assert not core.checkpoints.request_for("0")
