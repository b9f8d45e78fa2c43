"""Which weights a merge may take, and how many tokens its version contains."""

import pytest

from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.lineage import Lineage
from dd_lightning.protocol.messages import Contents, Contribution, ContributionHeader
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
    assert all(lineage.admits(0, lineage.uploaded(held)) for held in uploads)
    merge = Merge(2, 1, 0, (2, 6), uploads, False)
    lineage.merged(merge, uploads, 0, adds_late_work=adds_late_work)


def test_a_version_contains_the_tokens_of_its_base_and_of_all_contributions():
    lineage = restored()
    outer_step(lineage, upload((1, 5), H, ROUND), upload((1, 4), H, 7))
    assert lineage.contents(0).tokens == 6 * ROUND + 7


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
