"""`estimate`: by hand on round numbers, against a measured run, and what it refuses."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import msgspec
import pytest

from dd_lightning.cli import main
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.lab.simulate import merge_time
from dd_lightning.lab.simulate.estimate import estimate_run
from dd_lightning.lab.simulate.estimate_links import (
    HEADER_BYTES_DOWN,
    HEADER_BYTES_UP,
    REPORT_BYTES,
    slow_start_s,
)
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import Pong, Size, TensorInfo

pytestmark = pytest.mark.unit
MEGABYTE_A_SECOND = 8 * 1500 / 1448  # Mbit/s, with what packets add
LINK = {"rtt_ms": 1000.0, "mbit_s": MEGABYTE_A_SECOND, "tcp": "none"}


def network(**link) -> WanProfile:
    return WanProfile.from_config(
        {
            "name": "test",
            "connections": None,
            "regions": ["here", "there"],
            "syncer_region": "here",
            "learner_regions": ["there"],
            "links": {"there-here": LINK | link},
        }
    )


DEMO = ("estimate", "experiment=demo")


def config(learners: int = 1, **algorithm) -> SyncerConfig:
    settings = {"fragments": 10, "sync_every": 10, "grace_rule": "none", "codec": "none"}
    return SyncerConfig.load({"learners": learners, "algorithm": settings | algorithm})


def pong(learners):
    """Return the bytes of the syncer's real answer to a report."""
    sizes = (Size(0, "0", 1.0, 1.0),) * learners
    return len(msgspec.msgpack.encode(Pong(generation=1, ping=1, sizes=sizes)))


def test_a_learner_by_hand():
    # ten fragments of 100 kB; a step takes a second
    found = estimate_run(250_000, config(), network(), 1.0)
    (learner,) = found.learners
    assert learner.transfer_up_s == pytest.approx(0.1, rel=0.01)
    assert learner.rho_s == pytest.approx(1.1, rel=0.01)
    assert found.effective_h == pytest.approx(10.0)
    assert learner.bytes_up_per_step == 100_000 + HEADER_BYTES_UP + REPORT_BYTES
    assert learner.bytes_down_per_step == 100_000 + HEADER_BYTES_DOWN + pong(1)
    assert learner.latency_steps == pytest.approx(0.9 + 1.0 + 0.2, rel=0.01)
    assert found.step_s == learner.step_s == pytest.approx(1 + 2 * 100_000 / 2e9)  # two copies
    assert found.bytes_per_hour == pytest.approx(found.bytes_per_step * 3600 / found.step_s)
    assert found.egress_per_day == pytest.approx((100_320 + pong(1)) * 86400 / found.step_s)


def test_a_run_of_so_many_steps_has_a_start_and_an_end():
    endless, run = (estimate_run(250_000, config(), network(), 1.0, steps) for steps in (None, 100))
    assert endless.effective_h == endless.steady_h == run.steady_h == 10.0
    # ten merges of each fragment and a last one; the first learner hands in Θ, and gets its headers
    assert run.effective_h == pytest.approx(100 / 11)
    assert run.learners[0].bytes_down_per_step == pytest.approx(
        1.1 * 100_320 + 32 + pong(len(run.learners))
    )
    up = 1.1 * (100_000 + HEADER_BYTES_UP) + REPORT_BYTES + 0.1 * 100_000
    assert run.learners[0].bytes_up_per_step == pytest.approx(up)


def test_a_flow_that_was_idle_starts_slowly():
    # a window of ten segments; 100 kB take 1 + 2 + 4 of them: two round trips more
    link = network(tcp="cubic", mbit_s=1000.0, window_mib=24).link("there")
    assert slow_start_s(link, 100_000) == pytest.approx(2.0, rel=0.01)
    assert slow_start_s(link, 14_000) == 0.0


def test_the_slower_the_link_the_rarer_the_rounds():
    hs = [estimate_run(250_000, config(), network(mbit_s=rate * MEGABYTE_A_SECOND), 1.0).effective_h
          for rate in (1, 0.1, 0.05, 0.025)]  # fmt: skip
    assert hs == sorted(hs) and hs[0] == 10.0
    # 100 kB at 50 and 25 kB/s take 2 and 4 s: a round every so many steps of a second, ten a cycle
    assert hs[2:] == pytest.approx([20.0, 40.0], rel=0.03)


def test_learners_of_one_region_share_its_pipe():
    one, four = (estimate_run(250_000, config(m), network(), 1.0).learners[0] for m in (1, 4))
    assert four.transfer_up_s == pytest.approx(4 * one.transfer_up_s)


def test_bf16_halves_what_goes_up_and_nothing_else():
    raw, half = (estimate_run(250_000, config(codec=c), network(), 1.0).learners[0]
                 for c in ("none", "bf16"))  # fmt: skip
    assert raw.bytes_up_per_step - half.bytes_up_per_step == pytest.approx(50_000)
    assert half.bytes_down_per_step == raw.bytes_down_per_step


def test_few_bits_go_both_ways():
    raw, few = (estimate_run(256_000, config(codec=c), network(), 1.0).learners[0]
                for c in ("none", "int4"))  # fmt: skip
    one = 25_600 / 2 + 4 * 100  # a fragment, with a scale for each 256 elements
    assert few.bytes_up_per_step == pytest.approx(one + HEADER_BYTES_UP + REPORT_BYTES)
    assert few.bytes_down_per_step == pytest.approx(one + HEADER_BYTES_DOWN + pong(1))
    assert raw.bytes_down_per_step == 4 * 25_600 + HEADER_BYTES_DOWN + pong(1)
    run = estimate_run(256_000, config(2, codec="int4"), network(), 1.0, 100).learners[1]
    whole = 0.1 * (4 * 25_600 + HEADER_BYTES_DOWN)  # Θ comes whole once
    assert run.bytes_down_per_step == pytest.approx(
        1.1 * (one + HEADER_BYTES_DOWN) + whole + pong(2)
    )


def test_a_slow_link_binds_and_the_advice_says_what_would_help():
    found = estimate_run(25_000_000, config(max_in_flight=2), network(), 1.0)
    assert found.binding == "link"
    assert any("codec=auto" in sentence for sentence in found.advice)
    assert any("apply=auto" in sentence for sentence in found.advice)


def test_large_fragments_in_float32_have_one_round_at_a_time_unless_more_are_allowed():
    one, two = (
        estimate_run(10**8, config(max_in_flight=most), network(mbit_s=400.0), 1.0)
        for most in ("auto", 2)
    )
    assert (one.in_flight, two.in_flight) == (1, 2) and one.steady_h > 1.9 * two.steady_h
    assert any("max_in_flight" in sentence for sentence in one.advice)


def test_a_machine_with_too_little_memory_binds():
    local = WanProfile.from_config({"name": "none", "regions": ["local"], "syncer_region": "local"})
    found = estimate_run(10**9, config(), local, 100.0, memory=10e9)
    assert found.binding == "syncer memory" and found.syncer_memory_share > 1
    assert any("--memory-gb" in sentence for sentence in found.advice)


def test_rounds_come_no_faster_than_the_syncer_merges():
    local = WanProfile.from_config({"name": "none", "regions": ["local"], "syncer_region": "local"})
    one, two = (estimate_run(10**9, config(8), local, 0.1, device="gpu", syncers=n) for n in (1, 2))
    assert one.steady_h == pytest.approx(10 * one.merge_s / 0.1) == 2 * two.steady_h
    assert one.binding == "syncer CPU" and "merge_threads" in one.advice[0]


def test_two_syncers_need_half_the_memory_each():
    one, two = (
        estimate_run(10**9, config(2), network(mbit_s=1e5), 1.0, syncers=count) for count in (1, 2)
    )
    needed = [found.syncer_memory - found.syncer_memory_empty for found in (one, two)]
    assert needed[1] == pytest.approx(needed[0] / 2, rel=0.1)
    assert two.bytes_per_step == one.bytes_per_step
    with pytest.raises(ValueError, match="--shards is 11; allowed: from 1 to"):
        estimate_run(10**9, config(), network(), 1.0, syncers=11)


def test_of_syncers_with_unequal_parts_the_largest_is_estimated():
    """Of ten fragments the first of nine syncers has two, as each of five."""
    five, nine = (estimate_run(10**9, config(), network(), 1.0, syncers=n) for n in (5, 9))
    assert nine == replace(five, syncers=9)


def test_threads_that_the_advice_asks_for_can_be_given(capsys):
    found = []
    for threads in "14":
        assert main(["estimate", "--parameters", "12e9", "--merge-threads", threads, "--json"]) == 0
        found.append(json.loads(capsys.readouterr().out)["merge_s"])
    assert found[1] == pytest.approx(found[0] / 4, rel=0.05)


def test_the_threads_are_also_a_setting_of_a_launch(capsys):
    for given in ("--merge-threads=4", "merge_threads=4"):
        assert main(["estimate", "--parameters", "12e9", given, "--json"]) == 0
    by_flag, by_setting = capsys.readouterr().out.splitlines()
    assert by_flag == by_setting


@pytest.mark.parametrize("given", [[], ["algorithm.grace_cap=12"]])
def test_a_slow_site_is_advised_one_h_after_which_nothing_is_left(given, capsys):
    def advice(*more):
        run = "--parameters 1e9 --step-s 2 --json learners=2 algorithm.codec=int4 merge_threads=32"
        sites = "network.regions=[hq,far] network.syncer_region=hq"
        link = "+network.links={hq-far:{rtt_ms:300,mbit_s:10}}"
        assert main(["estimate", *f"{run} {sites} {link}".split(), *more]) == 0
        return json.loads(capsys.readouterr().out)["advice"]

    others = advice(*given)
    (about_start,) = [one for one in others if "to download the weights" in one]  # no H helps
    others.remove(about_start)
    (every,) = {re.search(r"raise \S+ to (\d+)", one)[1] for one in others}
    assert advice(f"algorithm.sync_every={every}") == [about_start]


def test_a_fragment_that_arrives_after_the_next_merge_is_stale():
    near, far = (estimate_run(250_000, config(), network(rtt_ms=rtt), 1.0).learners[0]
                 for rtt in (1000.0, 25_000.0))  # fmt: skip
    assert near.staleness == 0 and far.staleness == 1  # 26.1 steps, a merge every 25


def test_without_a_network_nothing_is_far():
    local = WanProfile.from_config({"name": "none", "regions": ["local"], "syncer_region": "local"})
    (learner,) = estimate_run(250_000, config(), local, 1.0).learners
    assert learner.rho_s < 1e-3 and learner.overwrite_cost == pytest.approx(0.09, rel=0.01)


@pytest.mark.parametrize(("parameters", "step_s"), [(0, 1.0), (10, 0.0), (10, float("nan"))])
def test_nonsense_is_refused_by_name(parameters, step_s):
    with pytest.raises(ValueError, match=r"--(parameters|step-s) is"):
        estimate_run(parameters, config(), network(), step_s)


def test_the_demo_as_it_was_measured(capsys):
    # `experiment=demo`, seed 1: steps of 95.5 ms, 164.4 MB in 500 steps, effective H 22.9, rho of
    # Ireland and Tokyo 74 and 150 ms (the lowest recent)
    measured_with = ["algorithm.codec=none", "algorithm.clock=own"]
    measured_with += ["algorithm=short_run", "algorithm.grace_cap=4", "trainer.max_steps=500"]
    assert main([*DEMO, *measured_with, "--step-s", "0.0955", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["bytes_per_step"] * 500 == pytest.approx(164.4e6, rel=0.1)
    assert found["effective_h"] == pytest.approx(22.9, rel=0.1)
    assert found["learners"][1]["rho_s"] == pytest.approx(0.0736, rel=0.15)
    assert found["learners"][2]["rho_s"] == pytest.approx(0.1497, rel=0.15)


def test_a_merge_is_timed_on_this_machine_with_a_large_fragment_made_smaller(monkeypatch, capsys):
    monkeypatch.setattr(merge_time, "PAUSE_S", 0.0)
    monkeypatch.setattr(merge_time, "MOST_ELEMENTS", 1 << 19)
    monkeypatch.setattr(merge_time, "median", lambda seconds: 0.01 if min(seconds) > 0 else None)
    tensors = [TensorInfo(name, (2048, 1024)) for name in "ab"]
    found = merge_time.measure_merge_s(tensors, config(2, fragments=2, codec="bf16"))
    assert found == pytest.approx(4 * 0.01 * merge_time.IN_A_RUN)
    assert main(["estimate", "--parameters", "400", "--measure", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["merge_s"]
    assert found == pytest.approx(0.01 * merge_time.IN_A_RUN, rel=1e-3)  # whitening comes on top


def test_the_table_names_what_binds(capsys):
    arguments = ["--parameters", "1e9", "network=three_continents", "learners=3", "--chips", "3000"]
    assert main(["estimate", *arguments, "algorithm.codec=bf16"]) == 0
    said = capsys.readouterr().out
    assert "binding: link" in said and "is hardly merged" in said
    assert "goodput under failures: 99" in said


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--parameters", "0"], "--parameters is 0"),
        (["--parameters", "nan"], "--parameters is nan; allowed"),
        (["algorithm=data_parallel", "mode=simulate"], "algorithm is 'data_parallel'; allowed"),
        (["--chips", "0"], "chips is 0; allowed:"),
        (["--memory-gb", "0"], "--memory-gb is 0"),
        (["--merge-threads", "0"], "--merge-threads is 0"),
        (["algorithm.fragments=200", "algorithm.sync_every=200", "--shards", "100"], "--shards is"),
        (["--steps", "0"], "--steps is 0"),
        (["--step", "1"], "ambiguous option"),
        (["--peers", "1"], "unrecognized arguments"),
    ],
)
def test_nought_is_refused_and_not_taken_for_nothing_given(arguments, said, capsys):
    assert main(["estimate", *arguments]) == 2
    assert said in capsys.readouterr().err


def test_an_unknown_network_is_one_line(capsys):
    assert main(["estimate", "network=nowhere"]) == 2
    assert "network is 'nowhere'; allowed: " in capsys.readouterr().err


def test_a_failure_rate_without_a_fleet_has_no_effect_and_says_so(capsys):
    assert main(["estimate", "--parameters", "1e6", "--mtbi-years", "3"]) == 0
    assert capsys.readouterr().err == "warning: --mtbi-years: no effect without --chips.\n"


def test_whitening_counts_where_the_syncer_has_the_threads_for_it(capsys):
    def estimated(threads, merge):
        given = ["--parameters", "7e9", "--step-s", "5", "--merge-threads", str(threads), "--json"]
        assert main(["estimate", *given, f"algorithm.merge={merge}"]) == 0
        return json.loads(capsys.readouterr().out)

    few = estimated(1, "auto")
    needed = int(re.search(r"merge_threads=(\d+)", few["advice"][0])[1])
    enough = estimated(needed, "auto")
    assert (few["merge"], enough["merge"]) == ("not whitened", "whitened")
    assert "strips" in estimated(needed - 1, "auto")["merge"]
    assert "whitened" not in str(enough["advice"])
    assert few["merge_s"] == estimated(1, "rda")["merge_s"]
    assert enough["merge_s"] > estimated(needed, "rda")["merge_s"]


def test_rounds_are_no_more_frequent_than_a_learner_can_encode_and_decode():
    def estimated(sync_every=24, **options):
        settings = {"learners": 2, "merge_threads": 32, "algorithm": {"sync_every": sync_every}}
        fast = network(rtt_ms=1.0, mbit_s=1e5)
        options |= {"memory": 1e12, "device": "gpu"}
        return estimate_run(8 * 10**9, SyncerConfig.load(settings), fast, 0.4, **options)

    found = estimated()
    assert found.binding == "learner CPU" and found.steady_h > 40
    assert "link" not in str(found.advice) and found.learner_cpu_share == pytest.approx(1)
    advised = int(found.advice[-1].split()[-1])
    assert estimated(advised).steady_h == pytest.approx(advised)
    assert estimated(learner_cores=4).steady_h == pytest.approx(24)
    with pytest.raises(ValueError, match="--learner-cores is 0"):
        estimated(learner_cores=0)
