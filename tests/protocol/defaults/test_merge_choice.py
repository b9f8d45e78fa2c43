"""`algorithm.merge=auto` whitens under Adam, in the widest strips that the syncer has time for."""

from __future__ import annotations

import re
from dataclasses import replace
from itertools import groupby

import pytest

from dd_lightning.algorithm.merge import Average, Whitened, WhitenedAverage
from dd_lightning.protocol.actions import MergeResult
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.defaults import merge_choice, merge_cost
from dd_lightning.protocol.defaults.merge_choice import Choice, expected_s, rule_of
from dd_lightning.protocol.defaults.merge_cost import MergeCost
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit
LARGE = (TensorInfo("a", (4096, 4096)), TensorInfo("b", (4096, 4096), "embedding"))
SMALL = (TensorInfo("a", (64, 64)), TensorInfo("b", (64, 64)))


@pytest.fixture(autouse=True)
def _costs_of_float32(monkeypatch):
    """The slowdowns below are those of one kind of processor, whichever runs the tests."""
    monkeypatch.setattr(merge_cost, "has_int8_products", lambda: False)


def started(merge="auto", threads=1, stands_for=None, **join):
    core = ScriptedCore(1, {"merge_threads": threads, "stands_for": stands_for}, merge=merge)
    core.join("0", **join)
    return core.started("0")


def next_merge(core):
    number = len(core.merges) + 1
    core.opened(number).receive("0", core.contribution("0", number), payload={})
    assert core.events("merge")[number - 1]["rule"] == core.merges[-1].rule
    return core.merges[-1]


def strips_of(core, slowdowns, cosine=0.3, whole_s=0.0):
    """Return the strips of merges of two learners that take so many times as long as expected,
    and `whole_s` longer if they whiten whole matrices."""
    first, choice, found = next_merge(core), core.core.rounds.choice, []
    cost = MergeCost.of_run(core.config, core.core.run.layout)
    for slowdown in slowdowns:
        merge = replace(first, contributions=2 * first.contributions, rule=choice.rule())
        found.append(Choice.parse(merge.rule).strips)
        seconds = slowdown * expected_s(cost, merge) + whole_s * (found[-1] == 1)
        choice.merged(merge, MergeResult("d", 0.8, seconds, cosine=cosine))
    core.carry_out()
    return found


def said(core):
    return " ".join(row["text"] for row in core.events("note"))


def test_only_adam_is_whitened():
    assert rule_of(next_merge(started(tensors=SMALL))) == WhitenedAverage(tile=64)
    core = started(uses_adam=False)
    assert all(rule_of(next_merge(core)) == Average() for _ in range(2))
    assert said(core).count("Adam or AdamW") == 1


def test_matrices_without_elements_change_nothing_in_the_choice():
    empty = (TensorInfo("c", (0, 4)), TensorInfo("d.experts", (2, 4, 0)))
    assert rule_of(next_merge(started(tensors=SMALL + empty))) == WhitenedAverage(tile=64)


def test_a_slower_syncer_takes_narrower_strips_before_it_gives_up():
    slowdowns = [1.4**power for power in range(12) for _ in range(3)]
    found = strips_of(started(threads=8, tensors=LARGE), slowdowns)
    assert [strips for strips, _ in groupby(found)] == [1, 2, 4, 8, 0]


def test_the_threads_that_the_note_asks_for_whiten_whole_matrices():
    core = started(threads=8, tensors=LARGE)
    assert strips_of(core, [3] * 9)[-1] == 2 and "strips of 2,048 rows" in said(core)
    threads = int(re.search(r"merge_threads=(\d+)", said(core))[1])
    assert set(strips_of(started(threads=threads, tensors=LARGE), [3] * 9)) == {1}


def test_a_machine_that_is_faster_than_expected_widens_its_strips():
    found = strips_of(started(threads=2, tensors=LARGE), [0.2] * 6)
    assert found[0] > 1 and found[-1] == 1


def test_whitening_returns_after_a_passing_load_and_ignores_single_slow_merges():
    core = started(threads=8, tensors=LARGE)
    assert set(strips_of(core, [1, 1, 100] * 3)) == {1}
    found = strips_of(core, [100] * 6 + [1] * 9)
    assert found[5] == 0 and found[-1] == 1 and "now has time" in said(core)


def test_strips_that_keep_failing_are_tried_ever_more_rarely():
    found = strips_of(started(threads=8, tensors=LARGE), [1] * 900, whole_s=0.5)
    assert 0 < found[450:].count(1) <= 9


def test_a_small_model_is_whitened_on_a_busy_machine():
    assert set(strips_of(started(tensors=SMALL), [300] * 9)) == {1}


def test_a_stand_in_takes_as_many_strips_as_the_large_model():
    core = started(threads=16, stands_for=10**9, tensors=SMALL)
    large = MergeCost.of_size(core.config, 10**9).strips(1, 1.0)
    assert large > 1 and set(strips_of(core, [1] * 9)) == {large}
    assert rule_of(next_merge(core)).tile == 64 // large


@pytest.mark.parametrize(("tensors", "int8"), [(LARGE, True), (SMALL, False)])
def test_a_replay_takes_int8_from_the_tape_and_not_from_its_cpu(monkeypatch, tensors, int8):
    monkeypatch.setattr(merge_choice, "has_int8_products", lambda: True)
    merge = next_merge(started(threads=8, tensors=tensors))
    monkeypatch.setattr(merge_choice, "has_int8_products", lambda: False)
    assert bool(rule_of(merge).int8_rows) == int8


@pytest.mark.parametrize("bf16", [False, True])
def test_a_replay_follows_the_bf16_of_an_older_tape(bf16):
    merge = next_merge(started(tensors=SMALL))
    rule = rule_of(replace(merge, rule=f"average strips=2 tile=512 bf16={bf16:d}"))
    assert (rule.tile, rule.bf16, rule.int8_rows) == (512, bf16, 0)


@pytest.mark.parametrize(("cosine", "merges", "notes"), [(0.9, 60, 1), (0.9, 12, 0), (0.5, 60, 0)])
def test_learners_that_agree_for_long_are_told_once(cosine, merges, notes):
    core = started()
    strips_of(core, [1] * merges, cosine)
    assert said(core).count("nearly coincide") == notes


def test_a_rule_that_was_given_stays():
    assert rule_of(next_merge(started("whitened", tensors=LARGE, uses_adam=False))) == Whitened()


@pytest.mark.parametrize("merge", ["auto", "rda_rows"])
def test_a_resumed_run_keeps_its_setting(merge):
    core = started(merge, uses_adam=False)
    next_merge(core)
    values = core.config.to_dict()
    values["algorithm"]["merge"] = "auto"
    again = SyncerCore(SyncerConfig.load(values), run_id="r", epoch=2, restored=core.core.state())
    assert again.config.algorithm.merge == merge
