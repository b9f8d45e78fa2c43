"""`estimate` on thin links and with learners that wait: by hand, and beside simulated runs."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from dd_lightning.cli import main
from dd_lightning.lab.simulate.estimate import estimate_run
from dd_lightning.launch.commands.run import to_overrides
from tests.fleet import of_a_large_model
from tests.protocol.bandwidth.test_links import GOOD, fleet_of
from tests.support.stand_in_runs import FAST, play, settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
NEED = 356  # Mbit/s: a twelfth of a billion parameters in 4 bits, every second
STEPS = 120


def estimated(links, overrides="", steps=None, **network):
    settings = settings_of(links, f"trainer.max_steps={steps or STEPS} {overrides}", **network)
    config = replace(settings.syncer, merge_threads=settings.experiment.simulate.syncer_cores)
    return estimate_run(10**9, config, settings.network, 1.0, steps, device="gpu"), settings


def test_each_direction_gets_the_bits_and_turns_that_fit():
    found, _ = estimated([FAST, (0.6 * NEED, 2 * NEED), (0.15 * NEED, 0.3 * NEED)])
    plans = [(one.bits_up, one.turns_up, one.bits_down) for one in found.learners]
    assert plans == [(4.125, 1, 4.125), (2.125, 1, 4.125), (1.125, 0.5, 1.125)]
    # a prompt result overwrites at most a third of the steps
    assert all(one.merged_share >= 2 / 3 and one.link_share < 1 for one in found.learners)


def test_the_merged_share_rises_gradually_where_merges_become_late():
    """A merge overwrites up to two of twelve steps, and later ones are rebased."""
    speeds = (2.5, 2.1, 1.7, 1.1)
    shares = [estimated([FAST, (n * NEED,) * 2])[0].learners[1].merged_share for n in speeds]
    assert 10 / 12 < shares[0] < shares[1] < shares[2] < shares[3] == 1


def test_a_named_codec_leaves_a_thin_site_out():
    found, _ = estimated([FAST, (NEED / 4, NEED)], "algorithm.codec=int4")
    assert (found.learners[1].merged_share, found.learners[1].overwrite_cost) == (0, 1)
    assert "algorithm.codec=auto" in found.advice[-1]


def test_a_download_that_would_take_much_of_the_run_is_named():
    short, long = (estimated([FAST, (100, 100)], steps=steps)[0] for steps in (200, 20_000))
    assert "to download the weights, in a run of 200 s" in short.advice[-1]
    assert not any("download" in sentence for sentence in long.advice)
    assert short.learners[1].bytes_down_per_step * 200 < 4e9  # it is taken to hold them


def test_a_first_upload_that_would_take_much_of_the_run_is_named():
    found, _ = estimated([(100, 1000)] * 2, steps=200)
    (sentence,) = [one for one in found.advice if "first weights" in one]
    assert int(sentence.split("at least ")[1].split()[0]) == pytest.approx(4e9 * 8 / 100e6, rel=0.1)


def test_the_syncers_line_can_be_the_bottleneck():
    found, _ = estimated([FAST] * 4, "algorithm.codec=int4", syncer_mbit_s=2 * NEED)
    divided, _ = estimated([(NEED / 2, NEED / 2)] * 4, "algorithm.codec=int4")
    assert (found.binding, divided.binding) == ("syncer's line", "link")
    assert 24 <= found.steady_h == pytest.approx(divided.steady_h, rel=0.01)


def test_learners_that_wait_lose_time_and_no_work():
    found, _ = estimated([FAST, (1000, 1000)], "algorithm=diloco")
    assert found.steady_h == pytest.approx(24) and found.learners[1].merged_share == 1
    assert found.waiting_share == pytest.approx(66 / (66 + 24), abs=0.02)  # 4 GB up and down


def test_any_codec_is_asked_for_its_size():
    found, _ = estimated([FAST], "algorithm.codec=topk")
    assert found.learners[0].bits_up < 1 and found.learners[0].bits_down == 32


def test_egress_in_money_and_the_disks_traffic(capsys):
    given = "estimate --json --parameters 1e9 --steps -1 checkpoint.every_s=3600 --egress-price"
    assert main([*given.split(), "0.1"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["egress_cost_per_day"] == pytest.approx(0.1 * 8 * 0.5156 * 3600, rel=0.002)
    assert found["disk_bytes_per_day"] == 24 * 8e9
    assert main([*given.split(), "-1"]) == 2 and "--egress-price is" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("bandwidth", [10, 0.9, 0.25, 0.06, 0.03])
def test_a_merged_share_is_within_ten_points_of_a_fleets(bandwidth, monkeypatch):
    of_a_large_model(monkeypatch)
    monkeypatch.setattr("tests.fleet.MOST_EVENTS", 10**6)
    fleet = fleet_of(GOOD, (1 / bandwidth,) * 2, steps=10**6, size=24).run(40 / bandwidth + 100)
    account = fleet.core.run.members["1"].account
    merged, lost = sum(account.merged), sum(account.lost)
    fleet.advance(480)
    merged, lost = sum(account.merged) - merged, sum(account.lost) - lost
    share = merged / (merged + lost)
    found, _ = estimated([FAST, (bandwidth * NEED / 2,) * 2], "trainer.max_steps=1000")
    assert found.learners[1].merged_share == pytest.approx(share, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("links", "overrides"),
    [
        ([FAST, (0.6 * NEED, 0.6 * NEED), (NEED / 4, NEED / 4), (NEED / 8, 2 * NEED)], ""),
        ([(NEED / 8, NEED / 8)] * 2, ""),
        ([FAST, (1.3 * NEED, 1.3 * NEED), (NEED / 4, 2 * NEED)], "algorithm.codec=int4"),
    ],
    ids=["unequal", "all thin", "named codec"],
)
def test_merged_shares_are_within_ten_points_of_a_run(links, overrides, tmp_path):
    found, settings = estimated(links, overrides, steps=2 * STEPS)
    sites = play(settings, tmp_path).summary["per_learner"].values()
    shares = [one["tokens_merged"] / one["tokens"] for one in sites]
    assert [one.merged_share for one in found.learners] == pytest.approx(shares, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mbit_s", "overrides"),
    [
        (1000, "algorithm=diloco"),
        (NEED / 2, "algorithm=streaming algorithm.fragments=12 algorithm.sync_every=12"),
    ],
    ids=["diloco", "streaming"],
)
def test_the_time_spent_waiting_is_within_ten_points_of_a_run(mbit_s, overrides, tmp_path):
    found, settings = estimated([FAST, (mbit_s, mbit_s)], overrides)
    run = play(settings, tmp_path)
    waiting = 1 - STEPS / (run.summary["seconds"] - run.began_s["0"])
    assert found.waiting_share == pytest.approx(waiting, abs=0.1)


@pytest.mark.parametrize("loss", [pytest.param(0, marks=pytest.mark.slow), 0.02])
def test_a_far_sites_traffic_is_that_of_a_run(loss, tmp_path):
    """Without loss it has 4 bits, and with it 1. It never fetches a peer's state."""
    far = {"tcp": "bbr", "rtts_ms": [1, 250], "loss": loss}
    found, settings = estimated([FAST, (400, 400)], steps=200, **far)
    summary = play(settings, tmp_path).summary
    assert found.effective_h == pytest.approx(summary["effective_h"], rel=0.1)
    sent = summary["per_learner"]["1"]["wire_bytes"]["up"]
    assert 200 * found.learners[1].bytes_up_per_step == pytest.approx(sent, rel=0.35)


def test_estimate_and_run_take_an_own_network_file(tmp_path, capsys):
    (tmp_path / "my conf" / "network").mkdir(parents=True)
    text = "{name: own, regions: [a, b], syncer_region: a, links: {b-a: {rtt_ms: 9, mbit_s: 9}}}"
    (tmp_path / "my conf" / "network" / "own.yaml").write_text(text)
    words = [
        "--config-dir",
        str(tmp_path / "my conf"),
        "network=own",
        "network.links.b-a.mbit_s=60",
    ]
    assert main(["estimate", "--parameters=1e9", "--json", "learners=2", *words]) == 0
    assert [int(one["bits_up"]) for one in json.loads(capsys.readouterr().out)["learners"]] == [
        4,
        1,
    ]
    assert set(words) <= set(to_overrides([*words, "train.py"]))
