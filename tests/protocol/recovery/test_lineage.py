"""Which weights a merge takes, and how many tokens its version contains."""

from dataclasses import replace

import pytest

from dd_lightning.protocol import Contribution, ContributionHeader, Merge
from dd_lightning.protocol.messages import Contents
from dd_lightning.protocol.recovery.lineage import Lineage, Weights
from dd_lightning.syncer.history import CheckpointInfo, thinned

pytestmark = pytest.mark.unit
H, ROUND = 10, 100  # steps between two merges, and a large site's tokens in them


def restored():
    """The second start of a syncer, from a checkpoint of 0.6.0 with five merges."""
    lineage = Lineage(2, H, [(1, 5)])
    lineage.restore({"lines": [[[1, 5], [1, 4]]]}, [5 * ROUND], 5 * H)
    return lineage


def upload(base, steps, tokens, inherited=None):
    header = ContributionHeader(1, 2, 1, 0, 0, steps, tokens, tokens, base)
    return Contribution(header, {}, contents=inherited and Contents(inherited, 0))


def merge(lineage, *uploads):
    made = lineage.next(0, uploads)
    used = tuple(one for one, is_taken in zip(uploads, made.takes, strict=True) if is_taken)
    lineage.merged(Merge(2, 1, 0, (2, made.number), used, bool(made.source)), used, 0)
    return made


def test_a_version_contains_the_tokens_of_its_base_and_of_all_contributions():
    lineage = restored()
    assert not merge(lineage, upload((1, 5), H, ROUND), upload((1, 4), H, 7)).source
    assert lineage.contents(0).tokens == 6 * ROUND + 7


def test_a_recovery_merge_leaves_out_weights_that_lag_behind_the_best():
    lineage = restored()
    made = merge(lineage, *(upload((1, number), H, ROUND) for number in (9, 8, 7)))
    assert made.takes == (True, True, False) and not made.replaces
    assert lineage.contents(0).tokens == 11 * ROUND


def test_a_site_that_has_lost_the_syncer_first_is_taken_in_all_fragments_if_it_brings_more():
    lineage = restored()
    best = upload((1, 9), 5 * H, 5 * ROUND)
    early = replace(upload((1, 7), 5 * H, 3 * ROUND), learner="early")  # it lacks two rounds
    made = lineage.next(0, [best, early])
    assert made.takes == (True, True)
    lineage.closed([best, early], made)
    further_behind = replace(upload((1, 5), 5 * H, 3 * ROUND), learner="early")
    assert lineage.next(0, [best, further_behind]).takes == (True, True)
    assert restored().next(0, [best, further_behind]).takes == (True, False)


def test_survivors_of_two_starts_are_averaged_if_both_have_trained_on_the_checkpoint():
    lineage = Lineage(3, H, [(1, 5)])
    lineage.restore({"lines": [[[1, 5], [1, 4]]]}, [5 * ROUND], 5 * H)
    first, second = (upload((start, 5), 9 * H, 9 * ROUND) for start in (1, 2))
    assert lineage.next(0, [first, second]).takes == (True, True)
    assert lineage.next(0, [first, upload((2, 7), 9 * H, 9 * ROUND)]).takes == (False, True)


@pytest.mark.parametrize("is_source", [False, True])
def test_older_weights_of_a_source_need_only_be_richer_to_complete_a_recovery(is_source):
    """They hold three rounds more than the checkpoint's five, and others need a lead of four."""
    lineage = restored()
    older = Weights((1, 2), 2 * ROUND, 6 * H, 6 * ROUND)
    lineage.challenge({0: older}, ROUND, is_source)
    assert lineage.leads(0, older) == is_source


def test_many_small_steps_do_not_replace_the_round_of_a_large_newcomer():
    made = merge(restored(), upload((1, 5), 50 * H, ROUND // 2), upload((2, 5), H, ROUND))
    assert made.takes == (True, True) and not made.source


@pytest.mark.parametrize(
    ("steps", "tokens", "leads"),
    [(10_000, 1000, False), (1250, 12_500, False), (100, 20_000, True)],
    ids=["quick and small", "has kept pace", "slow and large"],
)
def test_only_many_more_tokens_replace_merged_work(steps, tokens, leads):
    lineage = restored()
    for number in range(5, 105):
        merge(lineage, upload((2, number), H, ROUND))
    assert lineage.challenge({0: Weights((1, 5), 5 * ROUND, steps, tokens)}, ROUND) == leads
    made = merge(lineage, upload((1, 5), steps, tokens, 5 * ROUND), upload((2, 105), H, ROUND))
    assert made.takes == (leads, not leads) and made.replaces == leads and made.number > 105


@pytest.mark.parametrize(("rounds", "may_enter"), [(1, True), (30, False)])
def test_a_small_site_that_has_missed_one_long_merge_cannot_undo_it(rounds, may_enter):
    lineage = restored()
    merge(lineage, upload((2, 5), rounds * H, rounds * ROUND))
    assert lineage.may_enter(upload((2, 5), rounds * H, rounds)) == may_enter


def test_the_last_three_replaced_checkpoints_are_not_thinned():
    history = [CheckpointInfo(f"step-1-{n}.ckpt", n, is_replaced=n < 6) for n in range(1, 50)]
    assert [one.step for one in thinned(history, 1, 0)] == [49, 5, 4, 3]
