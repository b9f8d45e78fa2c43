"""A simulated run is the same run with any number of syncers."""

import json

import pytest

from dd_lightning.cli import main
from dd_lightning.errors import SettingError
from dd_lightning.records import read_tape
from dd_lightning.records.tape import read_evaluations
from tests.simulated_runs import settings_of, simulate

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
slow = pytest.mark.slow
FIXED = ("algorithm.merge=average", "algorithm.fragments=5", "trainer.max_steps=40")
FIXED += ("algorithm.sync_every=10",)
SHAKY = ("network=us_eu", "simulate.distribution=normal", "simulate.jitter=0.1")


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return tmp_path_factory.mktemp("data")


def events(folder, kind):
    return [row for row in read_tape(folder / "tape.jsonl") if row["event"] == kind]


def bits(folder):
    """Return the checksum of each merge and of the last weights, and the validation losses."""
    merges = {(row["epoch"], row["round"]): row["digest"] for row in events(folder, "merge")}
    (end,) = events(folder, "run_end")
    return merges, end["parameters_sha256"], [row["loss"] for row in read_evaluations(folder)]


@pytest.mark.parametrize(
    "settings",
    [
        (*SHAKY, "algorithm.codec=int4"),
        pytest.param((), marks=slow),
        pytest.param(("algorithm.wait=overlap", "algorithm.overlap=1"), marks=slow),
        pytest.param((*SHAKY, "algorithm.codec=auto", "algorithm.merge=rda"), marks=slow),
    ],
)
def test_one_two_and_three_syncers_give_the_same_bits(data, tmp_path, settings):
    found = []
    for syncers in (1, 2, 3):
        simulate(data, tmp_path / str(syncers), *FIXED, *settings, f"syncers={syncers}")
        found.append(bits(tmp_path / str(syncers)))
    merges, last, _ = found[0]
    assert len(set(merges.values())) > 10 and last
    assert found[1] == found[0] and found[2] == found[0]


@pytest.mark.parametrize("target", ["syncer_2", pytest.param("syncer", marks=slow)])
def test_chaos_kills_any_syncer_and_the_run_is_replayed(data, tmp_path, capsys, target):
    kill = ("chaos=kill_syncer", f"chaos.target={target}", "chaos.at_step=15")
    simulate(data, tmp_path, *FIXED, *SHAKY, "syncers=3", *kill)
    (fault,) = events(tmp_path, "fault")
    assert fault["fired"] and fault["target"] == target.replace("_", " ")
    after = [row for row in events(tmp_path, "merge") if row["epoch"] == 2]
    assert {row["fragment"] for row in after} == set(range(5))
    capsys.readouterr()
    assert main(["replay", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["equal"]


def test_chaos_refuses_a_syncer_that_the_run_lacks(data):
    with pytest.raises(SettingError, match="one of the run's 2 syncers"):
        settings_of(data, "syncers=2", "chaos=kill_syncer", "chaos.target=syncer_2")
