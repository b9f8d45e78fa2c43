"""A learner compiles its codecs before it connects, where no timeout runs."""

import pytest
import torch

from dd_lightning import Learner
from dd_lightning.algorithm import few_bits, rounding
from dd_lightning.algorithm.sums import PIECE
from dd_lightning.learner.exchange.joining import Joining

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


@pytest.mark.parametrize("rows", [8, PIECE // 512])
def test_a_large_model_has_its_codecs_when_it_dials(rows, monkeypatch):
    for module in (few_bits, rounding):
        module._compiled.cache_clear()

    def dial(_):
        raise ConnectionError(
            [module._compiled.cache_info().currsize for module in (few_bits, rounding)]
        )

    monkeypatch.setattr(Joining, "open", dial)
    model = torch.nn.Linear(512, rows)
    learner = Learner(
        model, torch.optim.SGD(model.parameters()), syncer="tcp://127.0.0.1:1", learner="0"
    )
    with pytest.raises(ConnectionError) as dialled:
        learner.join()
    assert dialled.value.args[0] == ([0, 0] if rows == 8 else [1, 1])
