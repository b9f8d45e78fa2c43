"""Lightning's features under `algorithm=auto`, with nothing else set.

Nobody waits for a merge there, so no reference can give the weights bit for bit. What does not
depend on timing is compared: what the script sees, the counts, and the weights at the end.
"""

from __future__ import annotations

import math
import threading

import pytest
import torch

from dd_lightning.experiment.training.callbacks import StepFloor
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.conformance import group_runs
from tests.conformance.cells import FEATURES, INNER, cells
from tests.conformance.feature import Run
from tests.conformance.live_syncer import LiveSyncer
from tests.conformance.runs import end, fit, side_by_side
from tests.trainers import StartTogether

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]
KEEP_OWN_WEIGHTS = ("weight_averaging", "early_stopping")  # an average; it leaves before the end
CELLS = [
    pytest.param(
        row, inner, marks=[*map(pytest.mark.filterwarnings, row.ignore)], id=f"{row.name}-{inner}"
    )
    for row, inner, is_chosen in cells(FEATURES)
    if is_chosen or inner == INNER[0]
]


def live(feature, folder, settings):
    barrier = threading.Barrier(feature.learners)
    with LiveSyncer(folder / "run", settings) as syncer:

        def learner(index, module):
            strategy = DecoupledDiLoCoStrategy(syncer.address, learner=str(index), data="none")
            where, data = folder / f"live{index}", feature.data(index, feature.batches)
            callbacks = [StartTogether(barrier), StepFloor(0.03)]
            trainer = fit(feature, module, index, where, strategy, callbacks, data)
            return end(module, module, feature.observe(trainer, module, where))

        ends = side_by_side(feature, learner)
    return Run(ends, syncer.events, syncer.theta, syncer.uploaded, held=syncer.held)


@pytest.mark.parametrize(("feature", "inner"), CELLS)
def test_a_feature_with_default_settings(feature, inner, request, tmp_path):
    settings = SyncerConfig.load({"algorithm": {"preset": "auto"}, "learners": feature.learners})
    if inner in group_runs.GROUPS:
        run = group_runs.live(feature, inner, request.getfixturevalue("ranks"), tmp_path, settings)
    else:
        run = live(feature, tmp_path, settings)
    assert run.events("run_end")[0]["status"] == "finished" and not run.events("guard")
    steps = {s["learner"]: s["step"] for s in run.events("state") if s["state"] == "finishing"}
    assert len(steps) == len(run.events("ledger")) == feature.learners
    assert sum(steps.values()) >= feature.steps
    # On a busy machine a learner skips steps. It then has only the counters and rates of the run.
    has_kept_pace = {learner: made == feature.steps for learner, made in steps.items()}
    for name, expected in feature.expected.items():
        if has_kept_pace["0"] or name in ("global_step", "lr"):
            assert run.ends[0].seen[name] == expected
    for ledger in run.events("ledger"):
        tokens = feature.tokens * run.ranks
        if not has_kept_pace[ledger["learner"]]:  # a step may be short, or may be dropped
            share = steps[ledger["learner"]] / feature.steps
            tokens = pytest.approx(tokens * share, abs=tokens / 2)
        for row in ledger["fragments"]:
            assert row["processed"] == row["merged"] + row["lost"] == tokens
        assert any(row["merged"] for row in ledger["fragments"])
    if feature.name not in KEEP_OWN_WEIGHTS:
        assert min(distance(one.weights, run.held) for one in run.ends) == 0
        # What 4 bits leave out follows the merges' length, which depends on the learners' timing.
        moved = math.hypot(*(merge["outer_norm"] for merge in run.events("merge")))
        assert distance(run.held, run.theta) < 0.15 * moved


def distance(weights, theta):
    """Return how far the weights are from the global ones, in their own precision."""
    names = sorted(weights.keys() & theta.keys())
    gaps = [weights[name] - theta[name].to(weights[name].dtype) for name in names]
    return torch.cat([gap.detach().flatten() for gap in gaps]).norm()
