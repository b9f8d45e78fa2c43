"""`algorithm.codec=auto_int2` has half the traffic of `auto`, and adapts and recovers like it."""

import pytest

from tests.integration.test_replay import replayed
from tests.protocol.bandwidth.test_thin_links import RUN, rows_of
from tests.support.stand_in_runs import FAST, play, settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
TWO_BITS = "algorithm.codec=auto_int2"


def test_on_good_links_it_is_int2_bit_for_bit(simulate):
    """So the study's runs with `int2` stand for it."""
    _, adaptive = simulate("algorithm=auto", TWO_BITS)
    _, fixed = simulate("algorithm=auto", "algorithm.codec=int2")
    assert adaptive["parameters_sha256"] == fixed["parameters_sha256"]


def test_a_thin_direction_gets_one_bit_and_the_run_is_replayed(simulate, capsys):
    folder, summary = simulate(*RUN.split(), TWO_BITS, "trainer.max_steps=96")
    chosen = {row["learner"]: (row["up_bits"], row["down_bits"]) for row in rows_of(folder, "link")}
    assert chosen.keys() == {"1", "2"}
    assert chosen["1"][0] == 1 and chosen["2"] == (2, 1)
    for learner in summary["per_learner"].values():
        assert learner["tokens_merged"] > 0.55 * learner["tokens"]
    assert len(rows_of(folder, "join")) == 3  # no download has failed its checksum
    code, result = replayed(capsys, folder)
    assert code == 0, result


def test_what_a_learner_has_trained_during_an_outage_is_merged(simulate):
    outage = "network.outages=[{region: eu_west, start_s: 20, seconds: 10}]"
    words = f"network=us_eu simulate.step_s=1.0 trainer.max_steps=45 {TWO_BITS}"
    folder, _ = simulate(outage, *words.split())
    first = next(row for row in rows_of(folder, "contribution") if row["generation"] == 2)
    assert (first["verdict"], first["bits"]) == ("accepted", 2)
    assert first["steps"] > 10


@pytest.mark.parametrize(
    ("links", "speeds"),
    [([FAST, FAST], "[1,0.3]"), ([(40, 40), (40, 40)], "[1,1]")],
    ids=["a slow machine", "all links thin"],
)
def test_it_merges_as_much_as_auto_and_never_asks_for_four_bits(links, speeds, tmp_path):
    tokens = []
    for codec in ("auto", "auto_int2"):
        words = f"trainer.max_steps=150 simulate.speeds={speeds} algorithm.codec={codec}"
        rows = play(settings_of(links, words), tmp_path / codec).events("contribution")
        tokens.append(sum(row["tokens"] for row in rows if row["verdict"] == "accepted"))
    assert tokens[1] == pytest.approx(tokens[0], rel=0.03)
    assert max(row["bits"] for row in rows) == 2
