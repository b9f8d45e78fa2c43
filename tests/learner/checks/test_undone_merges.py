"""A learner ends if its merges are undone, but not if a noisy step undoes one now and then."""

import pytest
import torch

from dd_lightning.learner.checks.undone import MergesAreUndone, UndoCheck

pytestmark = pytest.mark.unit


def train(undone_every):
    """Merges move a parameter by 1, and ordinary steps are too long to tell whether that lasts."""
    parameters = {name: torch.nn.Parameter(torch.zeros(4)) for name in "ab"}
    check = UndoCheck([torch.optim.SGD(parameters.values())], parameters.__getitem__, 2)
    for merge in range(UndoCheck.TRIALS):
        name = "ab"[merge % 2]
        with check.merging([name].copy):
            parameters[name].data += 1
        for step in (-1, 0.1) if merge % undone_every == 0 else (2, 2):
            parameters[name].data += step
            check.after_step()
    return check


def test_merges_that_are_all_undone_end_the_learner():
    with pytest.raises(MergesAreUndone, match="puts a, b back"):
        train(undone_every=1)


@pytest.mark.parametrize("undone_every", [3, 21])
def test_merges_that_are_undone_by_chance_do_not(undone_every):
    assert train(undone_every)._judged == UndoCheck.TRIALS
