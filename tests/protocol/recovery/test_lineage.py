"""Which weights a merge may take, and how many tokens its version contains."""

import pytest

from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.messages import Contents, Contribution, ContributionHeader
from dd_lightning.protocol.recovery.lineage import Lineage, Weights
from dd_lightning.syncer.history import CheckpointInfo, thinned

pytestmark = pytest.mark.unit
H, ROUND = 10, 100  # steps between two merges, and a large site's tokens in them


def restored():
    """The second start of a syncer, from a checkpoint with five merges."""
    lineage = Lineage(2, H, [(1, 5)])
    state = {"lines": [[[1, 5], [1, 4]]], "line_tokens": [[5 * ROUND, 4 * ROUND, 0]]}
    lineage.restore(state, 5 * H)
    return lineage


def upload(base, steps, tokens, inherited=None):
    header = ContributionHeader(1, 2, 1, 0, 0, steps, tokens, tokens, base)
    return Contribution(header, {}, contents=inherited and Contents(inherited, 0))


def outer_step(lineage, *uploads, adds_late_work=False):
    made = lineage.outer_step(0, uploads)
    assert all(made.takes)
    merge = Merge(2, 1, 0, (2, made.number), uploads, False)
    lineage.merged(merge, uploads, 0, adds_late_work=adds_late_work)


def test_a_version_contains_the_tokens_of_its_base_and_of_all_contributions():
    lineage = restored()
    outer_step(lineage, upload((1, 5), H, ROUND), upload((1, 4), H, 7))
    assert lineage.contents(0).tokens == 6 * ROUND + 7


@pytest.mark.parametrize(
    ("number", "rounds", "leads"),
    [(5, 1, False), (5, 2, True), (6, 1, True)],
    ids=["in step", "after an outage", "on a later version"],
)
def test_weights_call_for_a_recovery_if_an_outer_step_would_overshoot(number, rounds, leads):
    weights = Weights((1, number), number * ROUND, rounds * H, rounds * ROUND)
    assert restored().leads(0, weights) == leads


@pytest.mark.parametrize("may_replace", [False, True])
def test_older_weights_of_a_source_need_only_be_richer_to_complete_a_recovery(may_replace):
    """They hold three rounds more than the checkpoint's five, and others need a lead of four."""
    lineage = restored()
    older = Weights((1, 2), 2 * ROUND, 6 * H, 6 * ROUND)
    assert not lineage.challenge({0: older}, ROUND)
    assert lineage.leads(0, older, may_replace) == may_replace
    assert lineage.reanchor(0, older, (True,)).replaces


@pytest.mark.parametrize(
    ("steps", "tokens", "wins"),
    [(10_000, 1000, False), (1250, 12_500, False), (100, 20_000, True)],
    ids=["quick and small", "has kept pace", "slow and large"],
)
def test_only_many_more_tokens_replace_merged_work(steps, tokens, wins):
    lineage = restored()
    for number in range(5, 105):
        outer_step(lineage, upload((2, number), H, ROUND))
    weights = Weights((1, 5), 5 * ROUND, steps, tokens)
    assert lineage.challenge({0: weights}, ROUND) == wins
    assert lineage.reanchor(0, weights, (True,)).number > 105


def test_a_late_survivor_is_compared_with_the_weights_that_are_still_to_come():
    lineage = restored()
    late, coming = (Weights((1, 5), 5 * ROUND, 50 * H, rounds * ROUND) for rounds in (50, 40))
    assert lineage.challenge({0: late}, ROUND)
    assert not lineage.challenge({0: late}, ROUND, {0: coming})


@pytest.mark.parametrize(("rounds", "is_admitted"), [(1, True), (30, False)])
@pytest.mark.parametrize(("batch", "adds_late_work"), [(1, False), (2 * ROUND, True)])
def test_a_site_that_has_missed_one_long_merge_cannot_undo_it(
    batch, adds_late_work, rounds, is_admitted
):
    """A larger site may do so only where its work would be lost otherwise."""
    lineage = restored()
    outer_step(lineage, upload((2, 5), rounds * H, rounds * ROUND), adds_late_work=adds_late_work)
    late = lineage.uploaded(upload((2, 5), rounds * H, rounds * batch))
    assert lineage.admits(0, late) == is_admitted


def test_the_last_three_replaced_checkpoints_are_not_thinned():
    history = [CheckpointInfo(f"step-1-{n}.ckpt", n, is_replaced=n < 6) for n in range(1, 50)]
    assert [one.step for one in thinned(history, 1, 0)] == [49, 5, 4, 3]
