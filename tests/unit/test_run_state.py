"""The run's totals are made once per merge, however often they are asked for."""

from __future__ import annotations

import pytest

from dd_lightning.protocol import run_state
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import build_layout
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.protocol.run_state import RunState

pytestmark = pytest.mark.unit


def test_tokens_merged_are_added_up_once_per_merge(monkeypatch):
    sums = []
    real = run_state.element_weighted
    monkeypatch.setattr(run_state, "element_weighted", lambda *args: sums.append(1) or real(*args))
    config = SyncerConfig.load({"algorithm": {"fragments": 2}, "learners": 1})
    run = RunState(config, "r", 1)
    run.set_layout(build_layout([TensorInfo("a", (3,)), TensorInfo("b", (1,))], config.algorithm))
    assert run.tokens_merged == run.tokens_merged == 0.0
    run.lineage.restore(run.lineage.state() | {"line_tokens": [[8, 0, 0], [0, 0, 0]]}, step=1)
    run.merges += 1
    assert run.tokens_merged == run.tokens_merged == 6.0
    assert len(sums) == 2
