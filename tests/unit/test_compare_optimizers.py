"""How scripts/studies/compare_optimizers.py finds the learning rate of a row."""

from __future__ import annotations

import importlib.util
import math
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.unit
SCRIPT = Path(__file__).parents[2] / "scripts" / "studies" / "compare_optimizers.py"


@pytest.fixture(scope="module")
def script():
    spec = importlib.util.spec_from_file_location("compare_optimizers", SCRIPT)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(
        spec
    )  # dataclasses look there
    spec.loader.exec_module(module)
    yield module
    del sys.modules[spec.name]


@pytest.mark.parametrize(("best", "found"), [(1.0, 1.0), (4.0, 4.0), (0.25, 0.25), (1000.0, 16.0)])
def test_the_rate_is_doubled_or_halved_as_long_as_it_helps(script, tmp_path, best, found):
    asked = []

    class Row(script.Row):
        def run(self, factor, seed, half):
            asked.append((seed, half))
            return abs(math.log(factor / best)), 0.0

    assert Row("compare_text", "alone", "muon", tmp_path).tuned() == found
    assert set(asked) == {(script.TUNING_SEED, "tune")}  # what is reported decides nothing
    assert len(asked) <= script.MOST_FACTORS and script.TUNING_SEED not in script.SEEDS
